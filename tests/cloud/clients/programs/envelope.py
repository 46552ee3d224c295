"""Tink's AWS KMS client and its envelope encryption; its client is boto3's, told by the environment."""

from __future__ import annotations

import sys

import boto3
import tink
from tink import aead
from tink.integration import awskms

uri = f"aws-kms://{sys.argv[1]}"
aead.register()
client = awskms.new_client(boto3_client=boto3.client("kms"))
assert client.does_support(uri)
remote = client.get_aead(uri)
envelope = aead.KmsEnvelopeAead(aead.aead_key_templates.AES256_GCM, remote)
sys.stdout.buffer.write(envelope.decrypt(envelope.encrypt(b"hello\n", b"topic"), b"topic"))
try:
    remote.decrypt(remote.encrypt(b"hello", b"topic"), b"another topic")
except tink.TinkError as error:
    sys.stdout.write(str(error))
