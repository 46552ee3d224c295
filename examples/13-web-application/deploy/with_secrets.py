"""`with_secrets.py COMMAND…` runs a command with each file NAME.enc of this directory as the variable NAME.

KMS decrypts the files for the instance's role. boto3 finds that role by itself, and no plaintext reaches the disk.
"""

import os
import sys
from pathlib import Path

import boto3

kms = boto3.client("kms")
context = {"application": os.environ["APPLICATION_NAME"]}
for path in Path(__file__).parent.glob("*.enc"):
    response = kms.decrypt(CiphertextBlob=path.read_bytes(), EncryptionContext=context)
    os.environ[path.stem] = response["Plaintext"].decode().removesuffix("\n")
os.execvp(sys.argv[1], sys.argv[1:])
