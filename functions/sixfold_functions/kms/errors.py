"""Errors of the KMS API."""

from __future__ import annotations

from sixfold.gateway.aws.errors import AwsError


def validation_error(message: str) -> AwsError:
    """Creates the error for an invalid parameter."""
    return AwsError("ValidationException", message)


def invalid_ciphertext_error() -> AwsError:
    """Creates the error for a failed decryption. No reason is given, so that an attacker learns nothing."""
    return AwsError("InvalidCiphertextException")


def incorrect_material_error(reason: str) -> AwsError:
    """Creates the error for imported key material that does not fit its key."""
    return AwsError("IncorrectKeyMaterialException", f"The key material cannot be imported: {reason}")
