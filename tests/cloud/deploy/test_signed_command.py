"""Commands to agents: signed by the system, for one instance, for a while."""

from __future__ import annotations

import itertools
import stat
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from sixfold_functions.deploy.instances import signed_command

COMMAND = signed_command.Command(
    command_id="d1/i-1",
    instance="i-1",
    group_id="g1",
    group="production",
    deployment_id="d1",
    application="web",
    revision="abc",
    artifact="0" * 64,
    appspec="appspec.yml",
    events=("Install",),
    expires_at_ms=61_000,
)


def test_a_command_with_any_bit_changed_is_rejected() -> None:
    key = Ed25519PrivateKey.generate()
    payload, signature = signed_command.sign(COMMAND, key)
    assert signed_command.verify(payload, signature, key.public_key()) == COMMAND
    for index in itertools.chain(range(0, len(payload) * 8, 7), range(len(payload) * 8, (len(payload) + 64) * 8, 5)):
        tampered = bytearray(payload + signature)
        tampered[index // 8] ^= 1 << index % 8
        with pytest.raises(
            signed_command.CommandRejectedError, match="signature does not match this system's public key"
        ):
            signed_command.verify(bytes(tampered[: len(payload)]), bytes(tampered[len(payload) :]), key.public_key())
    with pytest.raises(signed_command.CommandRejectedError):
        signed_command.verify(payload, key.sign(payload), key.public_key())  # signed for another purpose


@pytest.mark.parametrize(
    ("instance", "now_ms", "message"),
    [
        ("i-2", 2_000, "the command is for instance 'i-1'; this is 'i-2'"),
        ("i-1", 65_000, "the command expired 4 s ago"),
    ],
)
def test_a_command_for_another_target_or_time_is_rejected(instance: str, now_ms: int, message: str) -> None:
    with pytest.raises(signed_command.CommandRejectedError, match=message):
        signed_command.check_target_and_expiry(COMMAND, instance, now_ms)


def test_the_signing_key_is_made_once_and_kept_to_its_owner(tmp_path: Path) -> None:
    public = signed_command.ensure_key_pair(tmp_path).read_bytes()
    private = tmp_path / "deploy" / "signing.key"
    assert stat.S_IMODE(private.stat().st_mode) == 0o600
    assert signed_command.ensure_key_pair(tmp_path).read_bytes() == public
    private.chmod(0o644)
    with pytest.raises(signed_command.SigningKeyError, match="chmod 600"):
        signed_command.read_private_key(private)
