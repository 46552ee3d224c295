"""`sixfold volume …` as typed, against a running system: six storage processes, the writer, the supervisor."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

import pytest
from tests.framework.cli.commands import Sixfold, running
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold_functions.volume.client import Snapshots
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.storage.node import StorageNode

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]
UP = "up", "--port", "0", "--without", "gateway", "--without", "deploy.agent"


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands run in this process."""
    for name in ("SIXFOLD_DATA_DIR", "SIXFOLD_BUS", "SIXFOLD_APP"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(sys, "path", [*sys.path])


@pytest.fixture
def sixfold(tmp_path: Path) -> Iterator[Sixfold]:
    """The command line, with the volume's part of the system up."""
    cli = Sixfold(tmp_path / "data")
    with running(cli, *UP, ready="Sixfold is up"):
        yield cli


@pytest.mark.integrity
def test_the_volume_from_the_command_line(sixfold: Sixfold, tmp_path: Path) -> None:
    _appends_and_reads(sixfold)
    _follows(sixfold)
    _many_records(sixfold, tmp_path)
    _wrong_input_changes_nothing(sixfold, tmp_path)
    _a_zone_stops(sixfold)
    _the_quorum_is_lost(sixfold, tmp_path)
    _all_start_again(sixfold)
    _backups_are_restored(sixfold, tmp_path)
    _damage_to_a_backup_is_named(sixfold, tmp_path)
    _snapshots_are_stored_and_a_lost_volume_comes_back(sixfold, tmp_path)


def _appends_and_reads(sixfold: Sixfold) -> None:
    """In words and as JSON."""
    stdout = sixfold.run_ok("volume", "append", "--data", "hello", "--timeout", "60")
    assert re.fullmatch(r"1 record durable, LSN 1 to 1, in \d+\.\d\d s\n", stdout)
    report = sixfold.json("volume", "append", "--file", "-", text="two\nthree\n")
    assert report["acknowledged"] == [{"first_record": 1, "last_record": 2, "first_lsn": 2, "last_lsn": 3}]
    eventually_sync(lambda: len(sixfold.json("volume", "read")["records"]) == 3, "all is durable for readers")
    read = sixfold.json("volume", "read", "--from", "2", "--count", "1", "--node", "b1")
    assert read == {"node": "b1", "records": [{"lsn": 2, "data": "dHdv"}]}
    rows = [line.split() for line in sixfold.run_ok("volume", "read", "--from", "2").splitlines()]
    assert rows[0][:2] == ["from", "node"]
    assert rows[1:] == [["LSN", "Record"], ["2", "two"], ["3", "three"]]
    assert "no durable records from LSN 4 on" in sixfold.run_ok("volume", "read", "--from", "4")


def _follows(sixfold: Sixfold) -> None:
    """As a replica sees them; a replica that runs is shown with its lag until it stops."""
    followed = sixfold.run_ok("volume", "read", "--follow", "--from", "2", "--count", "2", "--json")
    assert [json.loads(line)["data"] for line in followed.splitlines()] == ["dHdv", "dGhyZWU="]
    process = sixfold.start("volume", "read", "--follow", "--from", "3")
    try:

        def replica_positions() -> list[tuple[int, int]]:
            return [
                (replica["applied_lsn"], replica["lag"]) for replica in sixfold.json("volume", "status")["replicas"]
            ]

        eventually_sync(lambda: replica_positions() == [(3, 0)], "the replica has caught up")
        assert ": at LSN 3, level, lag" in sixfold.run_ok("volume", "status")
    finally:
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=HANG_TIMEOUT_S)
    assert sixfold.json("volume", "status")["replicas"] == []


def _many_records(sixfold: Sixfold, tmp_path: Path) -> None:
    """Far more than a table could show, made up and read back."""
    assert sixfold.json("volume", "append", "--count", "3000", "--size", "1", "--timeout", "60")["last_lsn"] == 3003
    eventually_sync(lambda: sixfold.json("volume", "read", "--from", "3003")["records"], "all is durable for readers")
    lines = sixfold.run_ok("volume", "read", "--from", "4", "--count", "1000000").splitlines()
    assert [line.split() for line in lines[1:]] == [[str(lsn), "0"] for lsn in range(4, 3004)]


def _wrong_input_changes_nothing(sixfold: Sixfold, tmp_path: Path) -> None:
    """Exit code 2, what was expected, and the volume is as before."""
    (tmp_path / "binary").write_bytes(b"\x96\n\x01\n")
    for args, message in (
        ((), "use one of --data"),
        (("--data", "x", "--count", "1"), "use one of --data"),
        (("--file", "-"), "is empty"),
        (("--file", str(tmp_path / "none")), "cannot read"),
        (("--file", str(tmp_path / "binary")), "use --binary"),
        (("--file", str(tmp_path / "binary"), "--binary", "--skip", "9"), "skips all 2 records"),
        (("--data", "x", "--skip", "9"), "--skip 9 skips all 1 records"),
    ):
        assert message in sixfold.run_failing("volume", "append", *args, code=2)
    assert sixfold.json("volume", "status")["durable_lsn"] == 3003


def _a_zone_stops(sixfold: Sixfold) -> None:
    """It is drawn as down, and appends continue."""
    assert sixfold.json("stop", "volume.storage.a") == {"volume.storage.a1": "stopped", "volume.storage.a2": "stopped"}
    assert sixfold.json("volume", "append", "--data", "without zone a", "--timeout", "60")["last_lsn"] == 3004
    status = sixfold.json("volume", "status")
    assert (status["responding_nodes"], status["writable"], status["durable_lsn"]) == (4, True, 3004)
    lines = sixfold.run_ok("volume", "status").splitlines()
    states = next(line for line in lines if "down" in line)
    assert states.replace("│", " ").split() == ["down", "down", "up", "up", "up", "up"]


def _the_quorum_is_lost(sixfold: Sixfold, tmp_path: Path) -> None:
    """Nothing is called unchanged that may be there: exit code 1, which nodes respond, where to continue; as JSON too."""
    assert "volume.storage.b1" in sixfold.run_ok("stop", "volume.storage.b1", "volume.storage.c")
    failed = sixfold.run("volume", "append", "--count", "900", "--timeout", "1", "--json")
    assert failed.returncode == 1
    report = json.loads(failed.stdout)
    assert (report["records"], report["acknowledged"], report["skip"]) == (0, [], 0)
    assert report["unknown"][0] == {"first_record": 1, "last_record": 200}
    assert "sixfold start volume.storage.a volume.storage.b1 volume.storage.c" in report["error"]
    assert "--skip 0" in failed.stderr
    assert sixfold.json("volume", "read", "--from", "3003", "--count", "1")["node"] == "b2"


def _all_start_again(sixfold: Sixfold) -> None:
    """They catch up by themselves, and a run behind what was acknowledged continues."""
    started = sixfold.json("start", "volume.storage")
    assert started == {f"volume.storage.{node}": "running" for node in placement.NODES}
    report = sixfold.json("volume", "append", "--file", "-", "--skip", "1", "--timeout", "60", text="one\ntwo\nthree\n")
    assert (report["records"], report["acknowledged"][0]["first_record"], report["skip"]) == (2, 2, 3)

    def is_caught_up() -> bool:
        nodes = sixfold.json("volume", "status")["nodes"]
        return all(node["state"] == "up" and node["complete_lsn"] >= report["last_lsn"] for node in nodes)

    eventually_sync(is_caught_up, "all six copies are level")


def _backups_are_restored(sixfold: Sixfold, tmp_path: Path) -> None:
    """A clone has what was acknowledged just now, a volume restored to a moment what was there then."""
    last_lsn = sixfold.json("volume", "append", "--data", "newest", "--timeout", "60")["last_lsn"]
    eventually_sync(lambda: get_backed_up_lsn(sixfold) >= last_lsn, "the backup has the newest record")
    cloned = sixfold.json("volume", "clone", "experiment")
    assert (cloned["last_lsn"], cloned["shared"]) == (last_lsn, True)
    (listed,) = sixfold.json("volume", "list-backups")
    assert (listed["volume"], listed["gap"], listed["clones"]) == ("default", False, ["experiment"])
    created = sixfold.json("volume", "restore", "yesterday", "--to", listed["earliest"])
    assert (created["last_lsn"], created["at"], len(created["directories"])) == (
        1,
        listed["earliest"],
        len(placement.NODES),
    )
    assert "yesterday already exists" in " ".join(sixfold.run_failing("volume", "restore", "yesterday", code=1).split())
    wrong: list[tuple[tuple[str, ...], str]] = [
        (("restore", "x.g1"), "volume 'x.g1': expected 1 to 64 lower-case letters"),
        (("restore", "x", "--to", "noon"), "'noon' is not a time; expected for example 2026-11-25T12:00:03Z"),
        (("restore", "x", "--to", "2026-11-25T12:00:03"), "end it with Z or an offset"),
        (("clone", "default"), "choose another name for the new one"),
        (("list-backups", "--from", "ftp://x/y"), "expected a directory or a URL"),
        (("serve", "default"), "sixfold up"),
    ]
    for args, message in wrong:
        assert message in " ".join(sixfold.run_failing("volume", *args, code=2).split())


def _snapshots_are_stored_and_a_lost_volume_comes_back(sixfold: Sixfold, tmp_path: Path) -> None:
    """A restore starts at the snapshot, under another name and on another machine under its own."""

    async def save(snapshots: Snapshots) -> None:
        async def chunks() -> AsyncIterator[bytes]:
            yield b"the state"

        await snapshots.save(3, chunks(), label="first")
        assert [snapshot.label for snapshot in await snapshots.all()] == ["first"]

    async def read(snapshots: Snapshots) -> None:
        snapshot = await snapshots.get(3)
        assert [part async for part in snapshots.read(snapshot)] == [b"the state"]

    async def delete(snapshots: Snapshots) -> None:
        await snapshots.delete(3)
        assert await snapshots.all() == []

    _use_snapshots(sixfold, "default", save)
    assert "and 1 snapshot are valid" in " ".join(sixfold.run_ok("volume", "verify").split())
    created = sixfold.json("volume", "restore", "third", "--to-lsn", "3")
    assert (created["first_lsn"], created["last_lsn"]) == (2, 3)
    _use_snapshots(sixfold, "third", read)
    shutil.copytree(tmp_path / "data" / "backups", tmp_path / "store")
    other = Sixfold(tmp_path / "other")
    assert "volume default is back" in other.run_ok("volume", "restore", "default", "--from", str(tmp_path / "store"))
    _use_snapshots(other, "default", delete)


def _use_snapshots(sixfold: Sixfold, volume: str, use: Callable[[Snapshots], Awaitable[None]]) -> None:
    """Calls `use` with the Python API for the snapshots of `volume`, on the system of `sixfold`."""

    async def run() -> None:
        registry = load_catalog().registry
        async with open_bus("embedded:", data_dir=sixfold.data_dir) as bus:
            process = Process(name="owner", data_dir=sixfold.data_dir, registry=registry, bus=bus)
            try:
                await use(Snapshots(process, volume))
            finally:
                await process.resources.close()

    asyncio.run(run())


def _damage_to_a_backup_is_named(sixfold: Sixfold, tmp_path: Path) -> None:
    """A sound one is the same as in the nodes; a flipped bit ends the command with 1 and the object's name."""
    report = sixfold.json("volume", "verify", "--deep")
    assert (report["findings"], report["nodes"]) == ([], list(placement.NODES))
    broken = next(path for path in (tmp_path / "data" / "backups" / "default").glob("redo/*/*") if "#" not in path.name)
    data = bytearray(broken.read_bytes())
    data[-3] ^= 1
    copied = tmp_path / "damaged"
    shutil.copytree(tmp_path / "data" / "backups", copied)
    next(copied.glob(f"default/redo/*/{broken.name}")).write_bytes(data)
    completed = sixfold.run("volume", "verify", "--from", str(copied), "--json")
    assert completed.returncode == 1
    findings = json.loads(completed.stdout)["findings"]
    assert any(
        broken.name in finding["object"] and "CRC-32 does not match" in finding["problem"] for finding in findings
    )
    assert "has no backup of volume nobody" in sixfold.run_failing("volume", "verify", "--volume", "nobody", code=1)


@pytest.mark.integrity
def test_a_volume_that_lost_four_directories_is_deleted_and_comes_back_from_its_backup(tmp_path: Path) -> None:
    sixfold = Sixfold(tmp_path / "data")
    with running(sixfold, *UP, ready="Sixfold is up"):
        sixfold.run_ok("volume", "append", "--data", "before", "--timeout", "60")
        eventually_sync(lambda: get_backed_up_lsn(sixfold) == 1, "it is backed up")
        assert "sixfold down" in sixfold.run_failing("volume", "delete", "default", "--yes", code=2)
        with running(sixfold, "volume", "serve", "other", ready="volume other is running"):
            assert "stop them first" in " ".join(
                sixfold.run_failing("volume", "delete", "other", "--yes", code=2).split()
            )
        assert "add --force" in " ".join(sixfold.run_failing("volume", "delete", "other", "--yes", code=2).split())
        assert sixfold.json("volume", "delete", "other", "--yes", "--force") == {"deleted": "other"}
        assert "there is no volume other" in sixfold.run_failing("volume", "delete", "other", "--yes", code=2)
    for node in placement.NODES[:4]:
        shutil.rmtree(tmp_path / "data" / "volume" / "default" / node)
    assert sixfold.run("volume", "delete", "default", text="n\n").returncode == 2
    assert "sixfold volume delete default" in " ".join(
        sixfold.run_failing("volume", "restore", "default", code=1).split()
    )
    sixfold.run_ok("volume", "delete", "default", "--yes")
    sixfold.run_ok("volume", "restore", "default")
    with running(sixfold, *UP, ready="Sixfold is up"):
        assert sixfold.json("volume", "append", "--data", "after", "--timeout", "60")["first_lsn"] == 2
        eventually_sync(lambda: get_backed_up_lsn(sixfold) == 2, "the backup continues")
        assert "before" in sixfold.run_ok("volume", "read")


@pytest.mark.integrity
def test_a_volume_is_not_deleted_with_records_that_its_backup_lacks(tmp_path: Path) -> None:
    sixfold = Sixfold(tmp_path / "data")
    with running(sixfold, *UP, ready="Sixfold is up"):
        sixfold.run_ok("volume", "append", "--data", "backed up", "--timeout", "60")
        eventually_sync(lambda: get_backed_up_lsn(sixfold) == 1, "it is backed up")
        sixfold.run_ok("stop", "volume.backup")
        sixfold.run_ok("volume", "append", "--data", "only on the nodes", "--timeout", "60")
    error = " ".join(sixfold.run_failing("volume", "delete", "default", "--yes", code=2).split())
    assert "has records up to LSN 2" in error
    assert disk.get_node_directory(sixfold.data_dir, "default", "a1").exists()
    sixfold.run_ok("volume", "delete", "default", "--yes", "--force")


def test_a_volume_is_not_deleted_under_a_node_that_does_not_respond(tmp_path: Path) -> None:
    sixfold = Sixfold(tmp_path / "data")
    directory = disk.get_node_directory(sixfold.data_dir, "other", "a1")
    node = StorageNode(disk.OsDisk(), directory, volume="other", name="a1", registry=load_catalog().registry)
    with contextlib.closing(node):
        node.open(now_ms=0)
        error = sixfold.run_failing("volume", "delete", "other", "--yes", "--force", code=2)
        assert "node a1 of volume other is running" in " ".join(error.split())
        assert directory.exists()
    sixfold.run_ok("volume", "delete", "other", "--yes", "--force")
    assert not directory.exists()


def test_without_a_running_system_the_commands_say_so(tmp_path: Path) -> None:
    cli = Sixfold(tmp_path / "data")
    assert "no node responds; start it: sixfold start volume.storage" in cli.run_failing("volume", "read", code=1)
    assert "sixfold up" in cli.run_failing("stop", "volume.storage.a", code=2)


def get_backed_up_lsn(sixfold: Sixfold) -> int:
    """The last LSN in the backup."""
    completed = sixfold.run("volume", "list-backups", "--json")
    summaries = json.loads(completed.stdout) if completed.returncode == 0 else []
    return int(summaries[0]["last_lsn"]) if summaries else 0
