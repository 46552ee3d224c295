"""The error of this package."""

from __future__ import annotations

from sixfold import errors


class BuildError(errors.UsageError):
    """A project cannot be packed or installed. The message says what to change."""
