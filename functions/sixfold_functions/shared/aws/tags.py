"""Checks of resource tags. The rules are the same in all of AWS's services, but the errors differ."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from sixfold.gateway.aws.errors import AwsError

TAGS_MAX = 50
"""Maximum number of tags on a resource."""
RESERVED_PREFIX = "aws:"


class ErrorTemplate(NamedTuple):
    """A service's error code, and its message as a template for `str.format`."""

    code: str
    message: str

    def to_error(self, **fields: object) -> AwsError:
        """Returns the error with `fields` in its message."""
        return AwsError(self.code, self.message.format(**fields))


class TagRules(NamedTuple):
    """How one service checks tags."""

    reserved_key: ErrorTemplate
    """Its message may use `{key}`."""
    too_many: ErrorTemplate
    """Its message may use `{count}`, `{limit}` and `{resource}`."""
    duplicate_key: ErrorTemplate = ErrorTemplate("ValidationException", "Duplicate tag key: {key}")
    """Its message may use `{key}`. A service whose requests have tags as a map cannot get duplicates."""
    ignores_case: bool = False
    """Whether keys that differ only in case are the same key."""

    def parse(self, pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
        """Returns a request's (key, value) pairs as a dict. Raises AwsError for a reserved or duplicate key."""
        tags: dict[str, str] = {}
        normalized_keys: set[str] = set()
        for key, value in pairs:
            if key.lower().startswith(RESERVED_PREFIX):
                raise self.reserved_key.to_error(key=key)
            if self._normalize(key) in normalized_keys:
                raise self.duplicate_key.to_error(key=key)
            normalized_keys.add(self._normalize(key))
            tags[key] = value
        return tags

    def merge(self, existing: Mapping[str, str], added: Mapping[str, str], *, resource: str = "") -> dict[str, str]:
        """Adds or replaces tags. Raises AwsError if there would be too many.

        A replaced tag keeps its position, unless the spelling of its key changes.
        """
        new_keys = [key for key in added if key not in existing]
        tags = self.remove(existing, new_keys) | dict(added)
        if len(tags) > TAGS_MAX:
            raise self.too_many.to_error(count=len(tags), limit=TAGS_MAX, resource=resource)
        return tags

    def remove(self, existing: Mapping[str, str], keys: Iterable[str]) -> dict[str, str]:
        """Removes tags by key. Ignores keys that do not exist."""
        removed_keys = {self._normalize(key) for key in keys}
        return {key: value for key, value in existing.items() if self._normalize(key) not in removed_keys}

    def _normalize(self, key: str) -> str:
        return key.casefold() if self.ignores_case else key
