"""The variables that change Lambda's own runtime, and would have no effect here."""

from __future__ import annotations

from collections.abc import Mapping


def find_unsupported(variables: Mapping[str, str]) -> str:
    """Returns a message about the first such variable; empty if there is none."""
    if variables.get("AWS_LAMBDA_EXEC_WRAPPER"):
        return "AWS_LAMBDA_EXEC_WRAPPER is not supported; remove it, and do the wrapper's work in the handler's module"
    if variables.get("AWS_LAMBDA_LOG_FORMAT", "").upper() == "JSON":
        return "AWS_LAMBDA_LOG_FORMAT=JSON is not supported; remove it, and set a formatter in the handler's module"
    return ""
