"""Errors of the KMS API."""

from __future__ import annotations


class KmsApiError(Exception):
    """The request is rejected with AWS's error `code` and `message`."""

    def __init__(self, code: str, message: str = "") -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message


def validation_error(message: str) -> KmsApiError:
    """Creates the error for an invalid parameter."""
    return KmsApiError("ValidationException", message)
