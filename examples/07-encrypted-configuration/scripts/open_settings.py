#!/usr/bin/env python3
"""Open the service's settings, for its user alone. boto3 finds the instance's role, the endpoint and the region."""

import os
from pathlib import Path

import boto3

home = Path(os.environ["INSTANCE_ROOT"]) / "srv" / "greeter"
response = boto3.client("kms").decrypt(
    CiphertextBlob=(home / "settings.sealed").read_bytes(), EncryptionContext={"application": "greeter"}
)
settings = home / "settings.json"
settings.unlink(missing_ok=True)
with open(os.open(settings, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
    file.write(response["Plaintext"])
print(f"opened {len(response['Plaintext'])} bytes of settings with {response['KeyId']}")
