"""`sixfold kms` as it is typed: keys, data keys, and what an operator does with the root key."""

from __future__ import annotations

import asyncio
import base64
import functools
import os
import stat
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.cloud.kms.local_system import run_kms
from tests.cloud.root_key.test_root_key import CHEAP, PASSPHRASE
from tests.cloud.root_key.test_seals import PIN, softhsm_module
from tests.cloud.root_key.test_seals import softhsm as softhsm
from tests.framework.cli.commands import Sixfold
from tests.support import buses
from tests.support.waiting import eventually

from sixfold.bus import open_bus
from sixfold.bus.base import TopicPartition
from sixfold.errors import SixfoldError
from sixfold.files import system_file
from sixfold_functions.iam.client import Credentials, fetch_operator_credentials
from sixfold_functions.kms.audit import cli as audit_cli
from sixfold_functions.kms.audit import entries
from sixfold_functions.kms.client import KmsError
from sixfold_functions.shared.root_key import root_key, unseal_secrets
from sixfold_functions.shared.root_key.seals.passphrase import PassphraseSeal
from sixfold_functions.shared.root_key.seals.pkcs11 import TokenSeal
from sixfold_functions.shared.root_key.seals.seal import UnsealSecret
from sixfold_functions.shared.root_key.vault import open_vault


@pytest.fixture
def sixfold(tmp_path: Path) -> Sixfold:
    return Sixfold(tmp_path / "data")


@pytest.fixture
def cheap_passphrases(monkeypatch: pytest.MonkeyPatch) -> None:
    """The default cost takes a second for each use of a passphrase."""
    new = PassphraseSeal.new
    monkeypatch.setattr(PassphraseSeal, "new", lambda passphrase, cost=None: new(passphrase, CHEAP))


def write_secret(directory: Path, name: str, text: str) -> str:
    path = directory / name
    path.touch(0o600)
    path.write_text(text + "\n")
    return str(path)


async def test_data_key_is_written_only_to_the_requested_file(sixfold: Sixfold, tmp_path: Path) -> None:
    """Into a 0600 file, for a role that may have it; rejections are in the trail."""
    run_json: Callable[..., Awaitable[Any]] = functools.partial(asyncio.to_thread, sixfold.json)

    async def run_failing(*args: str, code: int) -> str:
        return await asyncio.to_thread(sixfold.run_failing, *args, code=code)

    async with run_kms(buses.BusLocation("embedded:", sixfold.data_dir)) as system:
        system_file.write(system.data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=system.url))
        await system.create_issuer()
        await system.put_role("payments", [{"Effect": "Allow", "Action": "kms:GenerateDataKey", "Resource": "*"}])
        local_key = await run_json("kms", "create-key", "--alias", "alias/a")
        assert [row["arn"] for row in await run_json("kms", "list-keys")] == [local_key["arn"]]
        regional_key = await run_json("kms", "create-key", "--alias", "alias/a", "--region", "eu-north-1")
        regional_data_key = await run_json("kms", "data-key", "--key", "alias/a", "--region", "eu-north-1")
        assert (regional_data_key["key_id"], regional_key["arn"].split(":")[3]) == (regional_key["arn"], "eu-north-1")
        explained = await run_json("iam", "policies", "explain", "role/payments", "kms:Encrypt", regional_key["arn"])
        assert explained["resource"] == regional_key["arn"]
        token, first, second, blob = (
            write_secret(tmp_path, "token", system.token()),
            *(tmp_path / name for name in "abc"),
        )
        role = ("--role", "payments", "--token-file", token)
        context = ("--context", "topic=payments")
        data_key = await run_json(
            "kms", "data-key", "--key", "alias/a", *role, *context, "--output", str(first), "--blob", str(blob)
        )
        assert (data_key["key_id"], "plaintext" in data_key) == (local_key["arn"], False)
        await run_json("kms", "decrypt", str(blob), *context, "--output", str(second))
        assert first.read_bytes() == second.read_bytes()
        assert {stat.S_IMODE(path.stat().st_mode) for path in (first, second)} == {0o600}
        assert (await run_json("kms", "decrypt", data_key["ciphertext_blob"], *context, "--show"))["bytes"] == 32
        assert "cannot write" in await run_failing(
            "kms", "data-key", "--key", "alias/a", "--blob", f"{blob}/none", code=2
        )
        assert "AccessDeniedException" in await run_failing("kms", "decrypt", str(blob), *role, *context, code=1)
        await system.wait_for_audit_record("Decrypt", "AccessDeniedException")
        assert "AccessDeniedException" in await asyncio.to_thread(sixfold.run_ok, "audit", "tail", "--json")
        status = await run_json("kms", "status")
        assert (status["root"]["seal"], status["keys"], status["aliases"]) == ("key-file", 2, 2)


async def test_decrypt_returns_what_encrypt_got_and_no_file_keeps_it(sixfold: Sixfold, tmp_path: Path) -> None:
    run_ok = functools.partial(asyncio.to_thread, sixfold.run_ok)
    run_failing = functools.partial(asyncio.to_thread, sixfold.run_failing)
    plain, blob, printed, result = (tmp_path / name for name in ("plain", "blob", "printed", "result"))
    options = ("--key", "alias/a", "--context", "app=web", "--region", "eu-north-1")
    marker = b"correct-horse-battery"
    async with run_kms(buses.BusLocation("embedded:", sixfold.data_dir)) as system:
        system_file.write(system.data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=system.url))
        await run_ok("kms", "create-key", "--alias", "alias/a", "--region", "eu-north-1")
        for secret in (marker + b"\r\n", b"\0\xff" * 2048):
            plain.write_bytes(secret)
            await run_ok("kms", "encrypt", str(plain), *options, "--output", str(blob))
            printed.write_text(await run_ok("kms", "encrypt", str(plain), *options))
            for form in (str(blob), str(printed), printed.read_text().strip(), "-"):
                await run_ok("kms", "decrypt", form, *options, "--output", str(result), text=printed.read_text())
                assert result.read_bytes() == secret
                result.unlink()
        assert "empty" in await run_failing("kms", "encrypt", *options, code=2)
        assert "too long" in await run_failing("kms", "encrypt", *options, code=2, text="x" * 4097)
        await system.create_issuer()
        await system.put_role("reader", [{"Effect": "Allow", "Action": "kms:Decrypt", "Resource": "*"}])
        role = ("--role", "reader", "--token-file", write_secret(tmp_path, "token", system.token()))
        assert "assumed-role/reader" in await run_failing("kms", "encrypt", *options, *role, code=1, text="x")
        await system.wait_for_audit_record("Encrypt", "AccessDeniedException")
    stored = b"".join(path.read_bytes() for path in sixfold.data_dir.rglob("*") if path.is_file())
    assert marker not in stored
    assert base64.b64encode(marker) not in stored


def test_invalid_input_is_reported_and_changes_nothing(sixfold: Sixfold, tmp_path: Path) -> None:
    """No system, no token, no keys in a JWKS: exit code and what to do."""
    for args, message in (
        (["iam", "roles", "create", "r", "--for-instances"], "sixfold up"),
        (["iam", "roles", "create", "r", "--trust", str(tmp_path / "none")], "cannot read"),
        (
            [
                "iam",
                "issuers",
                "create",
                "https://i",
                "--jwks",
                write_secret(tmp_path, "jwks", "{}"),
                "--audience",
                "a",
            ],
            "keys",
        ),
        (["iam", "issuers", "create-token", "--sub", "a"], "create-local"),
        (["kms", "create-key"], "sixfold up"),
        (["kms", "create-key", "--alias", "payments"], "expected alias/payments"),
        (["kms", "data-key", "--key", "alias/a", "--role", "r"], "--token-file"),
        (["audit", "verify", "--checkpoints", "x"], "can only be used with --file"),
        (["iam", "roles", "list"], "sixfold up"),
        (["kms", "decrypt", "a" * 700 + "%"], "neither a file nor base64"),
        (["kms", "decrypt", "\u00e4"], "neither a file nor base64"),
        (["kms", "decrypt", "A" * 700], "sixfold up"),
    ):
        assert message in sixfold.run_failing(*args, code=2), args

    async def list_nonempty_topics() -> list[str]:
        async with open_bus("embedded:", data_dir=sixfold.data_dir) as bus:
            return [name for name in await bus.topics() if (await bus.offsets(TopicPartition(name, 0))).end]

    assert asyncio.run(list_nonempty_topics()) == []


@pytest.mark.slow
def test_a_root_key_is_sealed_by_a_passphrase_from_a_file(sixfold: Sixfold, tmp_path: Path) -> None:
    passphrase = tmp_path / "passphrase"
    passphrase.write_text("correct horse battery")
    init = "kms", "init", "--passphrase-file", str(passphrase)
    assert "0600" in sixfold.run_failing(*init, code=1)
    passphrase.chmod(0o600)
    sealed = root_key.get_file_path(sixfold.data_dir)
    assert sixfold.json(*init) == {"path": str(sealed), "seal": "passphrase"}
    assert b"horse" not in sealed.read_bytes()
    assert "nothing was changed" in sixfold.run_failing(*init, code=1)
    sealed.chmod(0o644)
    unusable = sixfold.run("kms", "status", "--json")
    assert unusable.returncode == 1
    assert "0600" in msgspec.json.decode(unusable.stdout)["root"]["problem"]


@pytest.mark.usefixtures("cheap_passphrases")
def test_a_root_key_is_unsealed_sealed_and_rotated(sixfold: Sixfold, tmp_path: Path) -> None:
    """After a rotation, the old passphrase no longer opens the root key."""
    data_dir = sixfold.data_dir
    old_passphrase = write_secret(tmp_path, "old", PASSPHRASE + "!")
    assert sixfold.json("kms", "init", "--passphrase-file", old_passphrase)["seal"] == "passphrase"
    assert sixfold.json("kms", "status")["root"]["sealed"]
    with pytest.raises(root_key.SealedError):
        root_key.open_root(data_dir)
    assert sixfold.json("kms", "unseal", "--passphrase-file", old_passphrase) == {"sealed": False}
    before = root_key.open_root(data_dir)
    sixfold.json("kms", "seal")
    with pytest.raises(root_key.SealedError, match="an operator sealed"):
        root_key.open_root(data_dir)
    assert not unseal_secrets.get_secret_path(data_dir).exists()
    sixfold.json("kms", "unseal", "--passphrase-file", old_passphrase)

    passphrase = write_secret(tmp_path, "passphrase", PASSPHRASE)
    rotation = sixfold.json("kms", "rotate-root", "--seal", "passphrase", "--passphrase-file", passphrase)
    assert (rotation["seal"], rotation["epoch"]) == ("passphrase", 2)
    after = root_key.open_root(data_dir)
    assert (after.id, after.master, after.epochs[1]) == (before.id, before.master, before.epochs[1])
    sixfold.json("kms", "seal")
    assert "wrong passphrase" in sixfold.run_failing("kms", "unseal", "--passphrase-file", old_passphrase, code=1)
    assert sixfold.json("kms", "unseal", "--passphrase-file", passphrase)["sealed"] is False
    unseal_secrets.drop(data_dir)


def test_rotation_to_a_credential_needs_a_new_key(
    sixfold: Sixfold, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root_key.create(sixfold.data_dir)
    rotate = "kms", "rotate-root"
    monkeypatch.setenv(root_key.CREDENTIALS, str(tmp_path))
    for name in "ab":
        write_secret(tmp_path, name, name * 31)
        sixfold.json(*rotate, "--seal", "systemd-credential", "--credential", name)
        assert root_key.load(sixfold.data_dir).seal.parameters() == {"name": name}
    write_secret(tmp_path, "c", "b" * 31)
    assert "needs a new key" in sixfold.run_failing(*rotate, "--credential", "c", code=2)


def test_rotation_changes_nothing_if_its_secret_cannot_be_stored(
    sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = root_key.create(sixfold.data_dir).read_bytes()
    monkeypatch.setattr(unseal_secrets, "MEMORY_FILE_SYSTEMS", frozenset())
    assert "memory file system" in sixfold.run("kms", "rotate-root", "--seal", "passphrase").stderr
    assert root_key.get_file_path(sixfold.data_dir).read_bytes() == before


def test_a_caller_cannot_add_lines_to_the_tail_of_the_trail(capsys: pytest.CaptureFixture[str]) -> None:
    audit_cli._print_entry(entries.build_entry("chain", {"eventName": "one\ntwo", "eventID": "1"}), as_json=False)
    assert "one\\ntwo" in capsys.readouterr().out


@pytest.mark.slow
def test_the_root_key_moves_into_a_token_and_out_of_it(sixfold: Sixfold, tmp_path: Path, softhsm: Path) -> None:
    """The keyset is the same, keys that are left are destroyed."""
    pin = write_secret(tmp_path, "pin", PIN)
    root_key.create(sixfold.data_dir)
    before = root_key.open_root(sixfold.data_dir)
    in_token = ("--seal", "pkcs11", "--module", softhsm_module(), "--token", "sixfold", "--pin-file", pin)
    assert (sixfold.json("kms", "rotate-root", *in_token))["seal"] == "pkcs11"
    first = root_key.load(sixfold.data_dir).seal
    assert root_key.open_root(sixfold.data_dir).master == before.master
    sixfold.json("kms", "rotate-root")
    second = root_key.load(sixfold.data_dir).seal
    assert isinstance(first, TokenSeal)
    assert first.parameters() != second.parameters()
    with pytest.raises(root_key.RootKeyError, match="no key with the id"):
        first.open(UnsealSecret(pin=PIN))
    unseal_secrets.drop(sixfold.data_dir)
    with pytest.raises(root_key.SealedError, match="PIN"):
        root_key.open_root(sixfold.data_dir)
    assert (sixfold.json("kms", "unseal", "--pin-file", pin))["sealed"] is False
    assert (sixfold.json("kms", "rotate-root", "--seal", "key-file"))["seal"] == "key-file"
    assert root_key.open_root(sixfold.data_dir).master == before.master
    assert not unseal_secrets.get_secret_path(sixfold.data_dir).exists()


@pytest.mark.usefixtures("cheap_passphrases")
async def test_a_sealed_system_rejects_until_unsealed_and_credentials_outlive_a_rotation(sixfold: Sixfold) -> None:
    tmp_path = sixfold.data_dir
    place = buses.BusLocation("embedded:", tmp_path)
    root_key.create(tmp_path, seal=PassphraseSeal.new(PASSPHRASE, CHEAP))

    def unseal() -> None:
        document = root_key.load(tmp_path)
        document.decrypt(UnsealSecret(passphrase=PASSPHRASE))
        unseal_secrets.put(tmp_path, document.seal.get_shared_secret())
        unseal_secrets.get_marker_path(tmp_path).unlink(missing_ok=True)

    async with run_kms(place) as system:
        vault = await system.process.resources.get(open_vault)
        with pytest.raises(root_key.SealedError, match="sixfold kms unseal"):
            vault.get_session_keys()
        async with system.http(operator=True) as http:
            with pytest.raises(SixfoldError, match="root key"):
                await fetch_operator_credentials(http)
        stolen = Credentials(access_key_id="ASIA", secret_access_key="x", session_token="x", expires_at_s=2**40)
        async with system.client(stolen) as client:
            with pytest.raises(KmsError, match="KMSInternalException: The key service cannot open its root key"):
                await client.generate_data_key("alias/payments")
        unseal()
        credentials = await system.operator()
        async with system.client(credentials) as client:
            await client.create_key(alias="alias/payments")
            data_key = await client.generate_data_key("alias/payments")
        stored_secret = unseal_secrets.read_secret(tmp_path)
        unseal_secrets.drop(tmp_path)
        unseal_secrets.get_marker_path(tmp_path).touch(0o600)

        async def has_dropped_keys() -> bool:
            return isinstance(vault._keys, root_key.SealedError) and vault._shared_secret == b""

        await eventually(has_dropped_keys, "an idle process has forgotten its keys")
        with pytest.raises(root_key.SealedError, match="an operator sealed"):
            vault.get_domain_keys()
        unseal()
        assert unseal_secrets.read_secret(tmp_path) == stored_secret
        passphrase = write_secret(tmp_path, "new", PASSPHRASE + " staple")
        rotate = "kms", "rotate-root", "--passphrase-file", passphrase
        rotated = await asyncio.to_thread(sixfold.json, *rotate)
        assert rotated["epoch"] == 2
        assert unseal_secrets.read_secret(tmp_path) != stored_secret
        async with system.client(credentials) as client:
            assert await client.decrypt(data_key.ciphertext_blob) == data_key.plaintext
            await client.create_key(alias="alias/later")
    unseal_secrets.drop(tmp_path)


KILLED = """
import contextlib, io, itertools, os, pathlib, signal, sys
from sixfold.cli import main
from sixfold_functions.kms.cli import root_key as _
from sixfold_functions.shared.root_key import root_key
def dies_before(call):
    def called(*arguments, **named):
        global left
        left -= 1
        if not left:
            os.kill(os.getpid(), signal.SIGKILL)
        return call(*arguments, **named)
    return called
directory = pathlib.Path(sys.argv[1])
for left in itertools.count(1):
    child = os.fork()
    if not child:
        for name in ("replace", "link", "fsync", "open", "close"):
            setattr(os, name, dies_before(getattr(os, name)))
        with contextlib.redirect_stdout(io.StringIO()):
            main.main(["--data-dir", str(directory), "kms", "rotate-root"])
        os._exit(0)
    ended = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    found = root_key.open_root(directory)
    print(ended, root_key.read_status(directory).rotated_ms, found.id, found.master.hex(), found.epochs[1].hex(), flush=True)
    if ended != -signal.SIGKILL:
        break
"""


@pytest.mark.slow
@pytest.mark.integrity
def test_a_rotation_that_is_killed_leaves_a_root_key_that_opens(tmp_path: Path) -> None:
    """SIGKILL before each call that opens, syncs, replaces or closes a file, one rotation for each."""
    root_key.create(tmp_path)
    before = root_key.open_root(tmp_path)
    completed = subprocess.run(
        [sys.executable, "-c", KILLED, str(tmp_path)], capture_output=True, text=True, check=True
    )
    *killed, last = [line.split() for line in completed.stdout.splitlines()]
    assert {tuple(key_fields) for _, _, *key_fields in (*killed, last)} == {
        (before.id, before.master.hex(), before.epochs[1].hex())
    }
    assert len(killed) > 5
    assert killed[0][1] == "0", "killed before the file was replaced"
    assert (last[0], last[1] > "0") == ("0", True), "the last one was not killed"


def test_another_user_cannot_block_the_unseal_secret_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    other = os.geteuid() + 1
    (tmp_path / f"sixfold-{other}").mkdir()
    monkeypatch.setattr(unseal_secrets, "SHARED_MEMORY", tmp_path)
    monkeypatch.setattr(unseal_secrets, "_describe_file_system", lambda _: "tmpfs")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "own"))
    monkeypatch.setattr(os, "geteuid", lambda: other)
    assert unseal_secrets.get_secret_path(tmp_path).is_relative_to(tmp_path / "own")


def test_unseal_secret_is_stored_in_memory_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A runtime directory on a disk is rejected; a file or directory that others can read, too."""
    monkeypatch.setattr(unseal_secrets, "MEMORY_FILE_SYSTEMS", frozenset({"no such file system"}))
    with pytest.raises(root_key.RootKeyError, match="expected a memory file system"):
        unseal_secrets.put(tmp_path, b"held")
    monkeypatch.undo()
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    unseal_secrets.put(tmp_path, b"held")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    assert unseal_secrets.read_secret(tmp_path) == b"held", "a login and a service of one user see the same"
    path = unseal_secrets.get_secret_path(tmp_path)
    assert (path.stat().st_mode & 0o777, path.parent.stat().st_mode & 0o777) == (0o600, 0o700)
    path.chmod(0o644)
    with pytest.raises(root_key.RootKeyError, match="expected 0600"):
        unseal_secrets.read_secret(tmp_path)
    path.chmod(0o600)
    unseal_secrets.drop(tmp_path)
    assert unseal_secrets.read_secret(tmp_path) == b""
    assert os.fsencode(tmp_path) not in os.fsencode(path)
