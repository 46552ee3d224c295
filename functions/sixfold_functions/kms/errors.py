"""Errors of the KMS API."""

from __future__ import annotations

from sixfold.gateway.aws.errors import AwsError


def validation_error(message: str) -> AwsError:
    """Creates the error for an invalid parameter."""
    return AwsError("ValidationException", message)
