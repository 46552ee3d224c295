"""Errors of the schema registry, with the error codes of Confluent's API.

The first three digits of a code are the HTTP status. Source: Confluent Schema Registry API Reference, Errors.
"""

from __future__ import annotations

from collections.abc import Iterable


class RejectedError(Exception):
    """The registry rejects a request. `code` is the error code of Confluent's API."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code

    @property
    def status(self) -> int:
        """HTTP status of the response."""
        return int(str(self.code)[:3])


def subject_not_found_error(subject: str) -> RejectedError:
    return RejectedError(40401, f"Subject '{subject}' not found.")


def version_not_found_error(version: object) -> RejectedError:
    return RejectedError(40402, f"Version {version} not found.")


def schema_not_found_error(identifier: object = "") -> RejectedError:
    return RejectedError(40403, f"Schema {identifier} not found" if identifier != "" else "Schema not found")


def subject_deleted_error(subject: str) -> RejectedError:
    return RejectedError(40404, f"Subject '{subject}' was soft deleted. Set permanent=true to delete permanently")


def subject_not_deleted_error(subject: str) -> RejectedError:
    return RejectedError(40405, f"Subject '{subject}' was not deleted first before being permanently deleted")


def version_deleted_error(subject: str, version: int) -> RejectedError:
    return RejectedError(
        40406, f"Subject '{subject}' Version {version} was soft deleted. Set permanent=true to delete permanently"
    )


def version_not_deleted_error(subject: str, version: int) -> RejectedError:
    return RejectedError(
        40407, f"Subject '{subject}' Version {version} was not deleted first before being permanently deleted"
    )


def no_compatibility_error(subject: str) -> RejectedError:
    return RejectedError(40408, f"Subject '{subject}' does not have subject-level compatibility configured")


def no_mode_error(subject: str) -> RejectedError:
    return RejectedError(40409, f"Subject '{subject}' does not have subject-level mode configured")


def invalid_schema_error(reason: str) -> RejectedError:
    return RejectedError(42201, f"Invalid schema: {reason}")


def invalid_version_error(version: str) -> RejectedError:
    return RejectedError(
        42202,
        f"The specified version '{version}' is not a valid version id. Allowed values are between [1, 2^31-1] "
        'and the string "latest"',
    )


def invalid_level_error(level: object, valid_values: Iterable[str]) -> RejectedError:
    return RejectedError(42203, f"Invalid compatibility level {level!r}. Valid values are {', '.join(valid_values)}")


def invalid_mode_error(mode: object, valid_values: Iterable[str]) -> RejectedError:
    return RejectedError(42204, f"Invalid mode {mode!r}. Valid values are {', '.join(valid_values)}")


def not_permitted_error(reason: str) -> RejectedError:
    return RejectedError(42205, reason)


def referenced_error(subject: str, version: int, schema_ids: list[int]) -> RejectedError:
    return RejectedError(
        42206, f"One or more references exist to version {version} of '{subject}', in the schemas {schema_ids}"
    )


def invalid_subject_error(subject: str) -> RejectedError:
    return RejectedError(42208, f"The specified subject '{subject}' is not a valid subject")


def incompatible_error(subject: str, reasons: Iterable[object]) -> RejectedError:
    return RejectedError(
        409,
        f'Schema being registered is incompatible with an earlier schema for subject "{subject}": '
        + "; ".join(map(str, reasons)),
    )
