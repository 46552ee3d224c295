"""The commands, as a user types them, on a real system: from an issuer to a data key and a verified trail."""

from __future__ import annotations

import asyncio
import json
import stat
from pathlib import Path

import msgspec
import pytest
from tests.functions.kms import sample_trails
from tests.functions.kms.local_system import document
from tests.runtime.cli.commands import Sixfold, running

from sixfold.bus import open_bus
from sixfold.bus.base import TopicPartition
from sixfold_functions.kms.audit import checkpoints, entries
from sixfold_functions.root_key import root_key

ISSUER = "https://local.sixfold.internal"
TRUST = {
    "Effect": "Allow",
    "Principal": {"Federated": ISSUER},
    "Action": "sts:AssumeRoleWithWebIdentity",
    "Condition": {"StringLike": {"local.sixfold.internal:sub": "*@example.com"}},
}
USES = {
    "Effect": "Allow",
    "Action": ["kms:GenerateDataKey", "kms:Decrypt"],
    "Resource": "*",
    "Condition": {"StringEquals": {"aws:PrincipalTag/team": "risk"}},
}


@pytest.fixture
def sixfold(tmp_path: Path) -> Sixfold:
    return Sixfold(tmp_path / "data")


@pytest.fixture
def role(tmp_path: Path) -> tuple[str, ...]:
    for name, statement in (("trust", TRUST), ("policy", USES)):
        (tmp_path / name).write_text(document(statement))
    return "--trust", str(tmp_path / "trust"), "--policy", str(tmp_path / "policy")


@pytest.mark.slow
def test_an_issuer_a_data_key_and_a_verified_trail(sixfold: Sixfold, role: tuple[str, ...], tmp_path: Path) -> None:
    """The plaintext lies in a 0600 file, and only where it was asked for."""
    with running(sixfold, "up", "--port", "0", "--without", "volume", "--without", "deploy", ready="Sixfold is up"):
        sixfold.json("issuer", "create-local")
        made_role = sixfold.json("role", "create", "payments", *role)
        assert [each["Arn"] for each in sixfold.json("role", "list")] == [made_role["Arn"]]
        assert [each["Url"] for each in sixfold.json("issuer", "list")] == [ISSUER]
        key = sixfold.json("kms", "create-key", "--alias", "alias/payments")
        assert [each["arn"] for each in sixfold.json("kms", "keys")] == [key["arn"]]
        there = sixfold.json("kms", "create-key", "--alias", "alias/payments", "--region", "eu-north-1")
        assert there["arn"].startswith("arn:aws:kms:eu-north-1:")
        far = sixfold.json("kms", "data-key", "--key", "alias/payments", "--region", "eu-north-1")
        assert far["key_id"] == there["arn"]
        explained = sixfold.json("policy", "explain", "role/payments", "kms:Encrypt", there["arn"])
        assert explained["resource"] == there["arn"]
        tokens = {team: tmp_path / f"{team}.jwt" for team in ("risk", "sales")}
        for team, path in tokens.items():
            token = "identity", "token", "--sub", "alice@example.com", "--claim", f"team={team}", "--out", str(path)
            assert sixfold.good(*token) == ""
        as_risk = ["--role", "payments", "--token-file", str(tokens["risk"]), "--context", "topic=payments"]
        first, second, blob = (tmp_path / name for name in ("first", "second", "blob"))
        asked = "kms", "data-key", "--key", "alias/payments", *as_risk
        made = sixfold.json(*asked, "--out", str(first), "--blob", str(blob))
        assert made["key_id"] == key["arn"]
        assert "plaintext" not in made
        sixfold.json("kms", "decrypt", str(blob), *as_risk, "--out", str(second))
        assert first.read_bytes() == second.read_bytes()
        assert {stat.S_IMODE(path.stat().st_mode) for path in (first, second, *tokens.values())} == {0o600}
        nowhere = tmp_path / "missing" / "blob"
        assert f"cannot write {nowhere}" in sixfold.bad(*asked, "--blob", str(nowhere), code=2)
        assert sixfold.json("kms", "decrypt", made["ciphertext_blob"], *as_risk, "--show")["bytes"] == 32
        as_sales = "--role", "payments", "--token-file", str(tokens["sales"])
        assert "AccessDeniedException" in sixfold.bad("kms", "decrypt", str(blob), *as_sales, code=1)
        audit_verifies(sixfold, tmp_path)
        status = sixfold.json("kms", "status")
        assert "epoch: 1\n" in sixfold.good("kms", "status")
        assert (status["root"]["seal"], status["keys"], status["aliases"]) == ("key-file", 2, 2)


def audit_verifies(sixfold: Sixfold, folder: Path) -> None:
    report = sixfold.json("audit", "verify")
    assert report["problems"] == []
    lines = sixfold.good("audit", "tail", "-n", "1000", "--json").splitlines()
    assert len(lines) == report["entries"]
    assert any(json.loads(line)["error_code"] == "AccessDeniedException" for line in lines)
    exported, saved = folder / "links", folder / "saved"
    exported.write_text("\n".join(lines))
    signer = checkpoints.signer(root_key.open_root(sixfold.data_dir))
    chains = checkpoints.chains(entries.parse(line.encode()) for line in lines)
    saved.write_text("\n".join(sample_trails.note(links, len(links), signer).note for links in chains.values()))
    sixfold.good("audit", "verify", "--file", str(exported), "--from-checkpoint", str(saved))


def test_bad_input_is_said_clearly_and_changes_nothing(sixfold: Sixfold, role: tuple[str, ...], tmp_path: Path) -> None:
    """No system, no token, no keys in a JWKS: exit code and what to do."""
    for words, message in (
        (["role", "create", "r", *role], "sixfold up"),
        (["role", "create", "r", "--trust", str(tmp_path / "none"), *role[2:]], "cannot read"),
        (["issuer", "create", "https://i", "--jwks", role[1], "--audience", "a"], "keys"),
        (["identity", "token", "--sub", "a"], "create-local"),
        (["kms", "create-key"], "sixfold up"),
        (["kms", "create-key", "--alias", "payments"], "expected alias/payments"),
        (["kms", "data-key", "--key", "alias/a", "--role", "r"], "--token-file"),
        (["audit", "verify", "--checkpoints", "x"], "can only be used with --file"),
        (["role", "list"], "sixfold up"),
        (["issuer", "list"], "sixfold up"),
        (["kms", "decrypt", "a" * 700 + "%"], "neither a file nor base64"),
        (["kms", "decrypt", "\u00e4"], "neither a file nor base64"),
        (["kms", "decrypt", "A" * 700], "sixfold up"),
    ):
        assert message in sixfold.bad(*words, code=2), words

    async def written() -> list[str]:
        async with open_bus("embedded:", data_dir=sixfold.data_dir) as bus:
            return [name for name in await bus.topics() if (await bus.offsets(TopicPartition(name, 0))).end]

    assert asyncio.run(written()) == []


def test_a_folder_that_cannot_be_written_to_is_one_clear_line(sixfold: Sixfold) -> None:
    """A root key or an issuer's key that cannot be made is the user's to mend, not a fault in Sixfold."""
    sixfold.data_dir.mkdir()
    for folder in ("kms", "identity"):
        (sixfold.data_dir / folder).write_text("in the way")
    for words, code in ((["kms", "init", "--key-file"], 1), (["issuer", "create-local"], 2)):
        said = sixfold.bad(*words, code=code)
        assert "cannot be written: " in said
        assert "Internal error" not in said


def test_a_root_key_is_sealed_by_a_passphrase_from_a_file(sixfold: Sixfold, tmp_path: Path) -> None:
    passphrase = tmp_path / "passphrase"
    passphrase.write_text("correct horse battery")
    init = "kms", "init", "--passphrase-file", str(passphrase)
    assert "0600" in sixfold.bad(*init, code=1)
    passphrase.chmod(0o600)
    sealed = root_key.path_of(sixfold.data_dir)
    assert sixfold.json(*init) == {"path": str(sealed), "seal": "passphrase"}
    assert b"horse" not in sealed.read_bytes()
    assert "nothing was changed" in sixfold.bad(*init, code=1)
    sealed.chmod(0o644)
    unusable = sixfold.run("kms", "status", "--json")
    assert unusable.returncode == 1
    assert "0600" in msgspec.json.decode(unusable.stdout)["root"]["problem"]
