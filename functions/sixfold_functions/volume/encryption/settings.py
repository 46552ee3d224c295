"""Settings for encryption: the KMS key of a volume, and the role that requests data keys."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from sixfold import errors
from sixfold_functions.shared import role_variables

KMS_KEY_VARIABLE = "SIXFOLD_VOLUME_KMS_KEY"
"""For writers and `rotate-key`: id, ARN or alias of the KMS key that new data keys are made under. Without it a new
volume is not encrypted, and an encrypted one stays encrypted."""


@dataclass(frozen=True, kw_only=True)
class KeySettings:
    """Settings for getting a volume's data keys from KMS. The variables in `read_settings` describe the fields."""

    kms_key: str = ""
    role: str = ""
    token_file: Path | None = None
    gateway_url: str = ""
    data_dir: Path | None = None
    """Has the operator's credential and the gateway's address. By default that of the command line."""


def read_settings(
    options: Mapping[str, str], environment: Mapping[str, str], data_dir: Path | None = None
) -> KeySettings:
    """Reads the settings from a service's `options` or, if they are not there, from the environment.

    Raises UsageError if only one of role and token file is set.
    """
    role = options.get("kms-role") or environment.get(role_variables.ROLE, "")
    token_file = options.get("kms-token-file") or environment.get(role_variables.TOKEN_FILE, "")
    if bool(role) != bool(token_file):
        raise errors.UsageError(
            f"--kms-role and --kms-token-file ({role_variables.ROLE} and {role_variables.TOKEN_FILE}) must be used "
            f"together, because the token proves who may assume the role; found only {'a role' if role else 'a token file'}"
        )
    return KeySettings(
        kms_key=options.get("kms-key") or environment.get(KMS_KEY_VARIABLE, ""),
        role=role,
        token_file=Path(token_file) if token_file else None,
        gateway_url=options.get("gateway-url") or environment.get(role_variables.GATEWAY_URL, ""),
        data_dir=data_dir,
    )
