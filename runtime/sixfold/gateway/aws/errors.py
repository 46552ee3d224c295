"""The error of all AWS APIs. This module imports nothing that does I/O, so pure code can raise it."""

from __future__ import annotations

from typing import Any


class AwsError(Exception):
    """Rejects a call with AWS's `code` and `message`. `members` are added to the error's structure.

    If `status` is None, the HTTP status comes from the service's model.
    """

    def __init__(self, code: str, message: str = "", *, status: int | None = None, **members: Any) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message
        self.status = status
        self.members = members
