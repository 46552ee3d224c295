"""Settings for encryption: the KMS key of a volume, and the role that requests data keys."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from sixfold import errors

PREFIX = "SIXFOLD_VOLUME_"
VARIABLES = {
    "KMS_KEY": "For writers and `rotate-key`: id, ARN or alias of the KMS key that new data keys are made under. Without it a "
    "new volume is not encrypted, and an encrypted one stays encrypted.",
    "KMS_ROLE": "Role that requests the data keys. Without it the operator does, with the credential in the data directory.",
    "KMS_TOKEN_FILE": "File that holds the web identity token for that role. It is read each time, so it can be replaced.",
    "GATEWAY_URL": "URL of the gateway that issues sessions. Without it the gateway of the data directory.",
}
"""Variables that stand for options of a service (`KMS_KEY` for `--kms-key`), with descriptions for the documentation."""


@dataclass(frozen=True, kw_only=True)
class KeySettings:
    """Settings for getting a volume's data keys from KMS. The constant `VARIABLES` describes each field."""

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
    values = {
        name: options.get(name.lower().replace("_", "-")) or environment.get(PREFIX + name, "") for name in VARIABLES
    }
    role = values["KMS_ROLE"]
    token_file = values["KMS_TOKEN_FILE"]
    if bool(role) != bool(token_file):
        raise errors.UsageError(
            "--kms-role and --kms-token-file must be used together, because the token proves who may assume "
            f"the role; found only {'a role' if role else 'a token file'}"
        )
    return KeySettings(
        kms_key=values["KMS_KEY"],
        role=role,
        token_file=Path(token_file) if token_file else None,
        gateway_url=values["GATEWAY_URL"],
        data_dir=data_dir,
    )
