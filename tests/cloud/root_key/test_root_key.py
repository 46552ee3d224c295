"""The root key: its file, its passphrase, its protection in memory."""

from __future__ import annotations

import json
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import structlog
from tests.support import disks

from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.shared.root_key import root_key, vault
from sixfold_functions.shared.root_key.seals.seal import UnsealSecret

CHEAP = root_key.Cost(memory_kib=64, iterations=1, lanes=1)
PASSPHRASE = "correct horse battery"
SEAL_PARAMETERS = {"salt": "AAAAAAAAAAAAAAAAAAAAAA==", "memory_kib": "64", "iterations": "1", "lanes": "1"}
BAD_SEAL_PARAMETERS = [
    ("salt", "AAAA"),
    ("salt", "!!"),
    ("memory_kib", "1000000000"),
    ("memory_kib", "1"),
    ("iterations", "1000000"),
    ("iterations", "x"),
    ("lanes", "0"),
]
"""Another salt, costs that would exhaust the machine, or that cannot be."""


def open_or_create(data_dir: Path) -> root_key.KeySet:
    """The root key as a start opens it: the first one makes a key file."""
    root_key.ensure(data_dir)
    return root_key.open_root(data_dir)


def test_the_first_start_makes_a_private_root_key_and_later_ones_open_it(tmp_path: Path) -> None:
    """The log says once which file to back up."""
    with structlog.testing.capture_logs() as logs:
        first = open_or_create(tmp_path)
        again = open_or_create(tmp_path)
    path = root_key.get_file_path(tmp_path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert list(path.parent.iterdir()) == [path]
    assert (again.id, again.derive("sts")) == (first.id, first.derive("sts"))
    assert first.derive("sts") != first.derive("session")
    [log_line] = logs
    assert (log_line["action"], log_line["log_level"], log_line["path"]) == ("kms.root.created", "warning", str(path))
    assert json.loads(path.read_text())["facts"]["key"] not in str(log_line)


async def test_start_that_cannot_write_its_root_key_continues_sealed(tmp_path: Path) -> None:
    """A full disk at the first start: nothing is left half-made, and a later start makes the key."""
    with disks.small(tmp_path / "data", size="64k") as data_dir:
        root_key.get_file_path(data_dir).parent.mkdir()
        disks.fill(data_dir / "ballast")
        process = Process(name="test", data_dir=data_dir, registry=TypeRegistry([]))
        sealed = await vault.open_vault(process)
        with pytest.raises(root_key.RootKeyError, match=r"cannot be written: No space left .*start this process again"):
            sealed.get_session_keys()
        assert list(root_key.get_file_path(data_dir).parent.iterdir()) == []
        (data_dir / "ballast").unlink()
        later = await vault.open_vault(process)
        assert later.get_session_keys()
        await sealed.close()
        await later.close()


@pytest.mark.parametrize("mark", ["", "\ufeff"], ids=["today", "0.1.0"])
def test_a_passphrase_in_a_file_with_a_byte_order_mark_opens_the_key(mark: str, tmp_path: Path) -> None:
    root_key.create(tmp_path, passphrase=mark + PASSPHRASE, cost=CHEAP)
    file = tmp_path / "passphrase"
    file.write_text(PASSPHRASE + "\r\n", encoding="utf-8-sig")
    file.chmod(0o600)
    secret = UnsealSecret(passphrase=root_key.read_passphrase(file))
    assert root_key.decrypt_file(tmp_path, root_key.load(tmp_path), secret)


def test_a_passphrase_opens_what_it_sealed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Given, or from a private file that the environment names; without one no other key is made."""
    monkeypatch.delenv(root_key.PASSPHRASE_FILE, raising=False)
    with pytest.raises(root_key.RootKeyError, match="expected at least 12"):
        root_key.create(tmp_path, passphrase="short", cost=CHEAP)
    path = root_key.create(tmp_path, passphrase=PASSPHRASE, cost=CHEAP)
    before = path.read_bytes()
    root = root_key.decrypt_file(tmp_path, root_key.load(tmp_path), UnsealSecret(passphrase=PASSPHRASE))
    with pytest.raises(root_key.RootKeyError, match="sixfold kms unseal"):
        open_or_create(tmp_path)
    file = tmp_path / "passphrase"
    file.write_text(PASSPHRASE + "\n")
    monkeypatch.setenv(root_key.PASSPHRASE_FILE, str(file))
    file.chmod(0o644)
    with pytest.raises(root_key.RootKeyError, match="expected 0600"):
        root_key.open_root(tmp_path)
    file.chmod(0o600)
    assert root_key.open_root(tmp_path).id == root.id
    assert path.read_bytes() == before


@pytest.mark.parametrize(
    "changes",
    [
        {"format": "sixfold-root-v3"},
        {"seal": "vault"},
        {"seal": "key-file"},
        {"more": 1},
        {"wrapped": ""},
        {"wrapped": "!!!!"},
        {"wrapped": "AAAA"},
        {"facts": {}},
        {"clear": {"epoch": 2}},
        {"clear": {"epoch_since_ms": 1}},
        *({"facts": {**SEAL_PARAMETERS, name: value}} for name, value in BAD_SEAL_PARAMETERS),
    ],
)
def test_a_changed_file_does_not_open(tmp_path: Path, changes: dict[str, Any]) -> None:
    path = root_key.create(tmp_path, passphrase=PASSPHRASE, cost=CHEAP)
    path.write_text(json.dumps({**json.loads(path.read_text()), **changes}))
    with pytest.raises(root_key.RootKeyError):
        root_key.decrypt_file(tmp_path, root_key.load(tmp_path), UnsealSecret(passphrase=PASSPHRASE))


@pytest.mark.parametrize("content", [b"", b"{}", b"\xff\xfe", b'{"format":"sixfold-root-v1","seal":"none"}'])
def test_a_broken_file_does_not_open_and_is_not_replaced(tmp_path: Path, content: bytes) -> None:
    open_or_create(tmp_path)
    root_key.get_file_path(tmp_path).write_bytes(content)
    with pytest.raises(root_key.RootKeyError):
        open_or_create(tmp_path)
    assert root_key.get_file_path(tmp_path).read_bytes() == content


def test_a_process_that_opens_the_root_key_leaves_no_core(tmp_path: Path) -> None:
    code = """
import asyncio, ctypes, pathlib, resource, sys
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.shared.root_key import vault
async def main(directory):
    opened = await vault.open_vault(Process(name="test", data_dir=pathlib.Path(directory), registry=TypeRegistry([])))
    await opened.close()
    print(ctypes.CDLL(None).prctl(3, 0, 0, 0, 0), resource.getrlimit(resource.RLIMIT_CORE)[0])
asyncio.run(main(sys.argv[1]))
"""
    completed = subprocess.run([sys.executable, "-c", code, str(tmp_path)], capture_output=True, check=True, text=True)
    assert completed.stdout.split()[-2:] == ["0", "0"]
