"""`sixfold doctor --upgrade`, and what `up` and `run` do with a directory of another version."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import apsw
import msgspec
import pytest
from tests.framework.cli.commands import Sixfold, protect_root_key, read_until, running
from tests.support import disks
from tests.support.waiting import eventually_sync

from sixfold import bus
from sixfold.bus.embedded import integrity
from sixfold.files import json_checksum
from sixfold.supervisor import formats, unreadable_events
from sixfold_functions.backup import settings as backup_settings
from sixfold_functions.volume.storage import frames

FOREIGN_ID = 12345
TOPIC = "volume.redo.orders"
EVENT_TYPE = "volume.restored"

pytestmark = pytest.mark.slow  # the data comes from a whole system


@pytest.fixture(scope="module")
def template_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with every format, in which this version ran."""
    root = tmp_path_factory.mktemp("upgrade")
    cli = Sixfold(root / "data")
    store = root / "store"
    copy = root / "copy"
    with (
        mock.patch.dict(os.environ, CREDENTIALS_DIRECTORY=str(protect_root_key(cli))),
        running(cli, "up", "--port", "0", "--only", "backup", ready="Next"),
    ):
        cli.run_ok("volume", "append", "--data", "one")
        eventually_sync(lambda: any(cli.data_dir.glob("backups/default/redo/*/0*")), "a backup of the volume")
        cli.run_ok("backup", "start", str(store))
        eventually_sync(lambda: any(store.glob("system/points/0*")), "a restore point")
        assert cli.json("doctor", "--upgrade")["readable"], "while it runs"
    shutil.copytree(cli.data_dir, copy, ignore=shutil.ignore_patterns("*.sock"))
    shutil.copytree(store, copy / "store")
    return copy


@pytest.fixture
def directory(template_dir: Path, sixfold: Sixfold) -> Path:
    """A copy of it, with the store of its backup inside."""
    shutil.copytree(template_dir, sixfold.data_dir)
    stored = backup_settings.SETTINGS.verify(sixfold.data_dir / "backup" / "settings.json")
    backup_settings.write(sixfold.data_dir, msgspec.structs.replace(stored, url=(sixfold.data_dir / "store").as_uri()))
    return sixfold.data_dir


def edit_json(path: Path, **fields: Any) -> None:
    path.write_text(json.dumps({**json.loads(path.read_bytes()), **fields}))


def sql(data_dir: Path, statement: str, *values: Any) -> Any:
    with contextlib.closing(
        apsw.Connection(str(data_dir / "bus" / "log.sqlite"), vfs=integrity.load_vfs())
    ) as connection:
        return connection.execute(statement, values).get


def get_verdicts(sixfold: Sixfold) -> dict[str, dict[str, str]]:
    result = sixfold.run("doctor", "--upgrade", "--json")
    report = json.loads(result.stdout)
    assert result.returncode == (not report["readable"])
    return {finding["format"]: finding for finding in report["formats"]}


def write_stamp(data_dir: Path, *, schemas: tuple[int, ...] = (), **versions: int) -> None:
    """As another version leaves the stamp."""
    stamp = formats.read(data_dir)
    assert stamp is not None
    changed = {"formats": {**stamp.formats, **versions}, "schemas": [*stamp.schemas, *schemas]}
    document = json.dumps({"release": "9.0", "added_later": True, **changed})
    (data_dir / formats.FILE).write_bytes(json_checksum.add(document.encode()))


def newer_tables(sixfold: Sixfold) -> None:
    write_stamp(sixfold.data_dir, tables=4)


def log_of_format(number: int) -> Callable[[Sixfold], None]:
    return lambda sixfold: sql(sixfold.data_dir, f"PRAGMA user_version = {number}")


def newer_log_after_a_crash(sixfold: Sixfold) -> None:
    """The new version number is only in the write-ahead log."""
    path = sixfold.data_dir / "bus" / "log.sqlite"
    with contextlib.closing(apsw.Connection(str(path))) as connection:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        connection.execute("PRAGMA locking_mode=EXCLUSIVE; PRAGMA user_version = 5").fetchall()
    assert path.read_bytes()[63] == 4


def topic_with(**settings: Any) -> Callable[[Sixfold], None]:
    def change(sixfold: Sixfold) -> None:
        spec = msgspec.msgpack.decode(sql(sixfold.data_dir, "SELECT spec FROM topics WHERE name = 'kms.replies'"))
        changed = msgspec.msgpack.encode({**spec, **settings})
        sql(sixfold.data_dir, "UPDATE topics SET spec = ? WHERE name = 'kms.replies'", changed)

    return change


def foreign_event(sixfold: Sixfold) -> None:
    """Between events with a known schema."""
    known_id = next(number for number, name in unreadable_events.load_frozen_schemas().items() if name == EVENT_TYPE)
    values = [b"\0" + number.to_bytes(4) for number in (known_id, FOREIGN_ID, known_id)]
    records = [bus.NewRecord(topic=TOPIC, value=value, headers=[("ce_type", EVENT_TYPE.encode())]) for value in values]
    sixfold.create_topics(bus.TopicSpec(name=TOPIC, partitions=1), records=records)


def newer_event(sixfold: Sixfold) -> None:
    foreign_event(sixfold)
    write_stamp(sixfold.data_dir, schemas=(FOREIGN_ID,))


def event_of_an_unknown_version(sixfold: Sixfold) -> None:
    foreign_event(sixfold)
    (sixfold.data_dir / formats.FILE).unlink()


def root_key_with(**fields: str) -> Callable[[Sixfold], None]:
    return lambda sixfold: edit_json(sixfold.data_dir / "kms" / "root", **fields)


def segment_with(kind: Any, about: bytes) -> Callable[[Sixfold], None]:
    def add(sixfold: Sixfold) -> None:
        segment = sixfold.data_dir / "volume" / "default" / "c2" / "00000002.seg"
        segment.write_bytes(frames.encode(1, [frames.FrameEntry(kind, -1, about)]))

    return add


def replaced(pattern: str, old: bytes, new: bytes) -> Callable[[Sixfold], None]:
    def replace(sixfold: Sixfold) -> None:
        for path in sixfold.data_dir.glob(pattern):
            path.write_bytes(path.read_bytes().replace(old, new, 1))

    return replace


CASES = [
    (newer_tables, "tables", "Sixfold 9.0 has used tables in format 4, expected 3"),
    (lambda sixfold: write_stamp(sixfold.data_dir, layout=3), "layout", "format 3, expected 4"),
    (log_of_format(5), "bus.log", "has format 5, expected 4; use a newer version"),
    (log_of_format(1), "bus.log", "has format 1, expected 4; use an older version"),
    (newer_log_after_a_crash, "bus.log", "has format 5"),
    (topic_with(cleanup="tiered"), "bus.topics", "'tiered'"),
    (topic_with(encrypted=True), "bus.topics", "the setting encrypted"),
    (topic_with(partitions=99), "bus.topics", "exists with 99 partitions"),
    (newer_event, "bus.events", f"{TOPIC}:0:1 ({EVENT_TYPE}) has schema {FOREIGN_ID}"),
    (event_of_an_unknown_version, "bus.events", f"{TOPIC}:0:1"),
    (root_key_with(format="sixfold-root-v2"), "root_key", "has format 2"),
    (root_key_with(seal="tpm"), "root_key", "the seal 'tpm'"),
    (segment_with(frames.EntryKind.SEGMENT, b'{"format": 4}'), "volume.segments", "has format 4, expected 2"),
    (segment_with(200, b""), "volume.segments", "unknown kind 200"),
    (replaced("backups/default/redo/*/0*", b"S6BACKUP\0\1", b"S6BACKUP\0\2"), "volume.backups", "has format 2"),
]


def test_the_data_of_this_version_is_readable_and_each_probe_finds_it(sixfold: Sixfold, directory: Path) -> None:
    """So the versions that capabilities declare are those that their code writes."""
    before = disks.contents(directory)
    findings = get_verdicts(sixfold)
    assert {finding["verdict"] for finding in findings.values()} == {"ok"}, findings
    for name in ("bus.log", "root_key", "volume.segments", "volume.backups", "backup"):
        assert findings[name]["detail"].startswith("found "), name
    assert "This version can use" in sixfold.run_ok("doctor", "--upgrade")
    assert disks.contents(directory) == before


@pytest.mark.parametrize(("change", "name", "detail"), CASES, ids=[case[2] for case in CASES])
def test_data_of_another_version_is_rejected_before_anything_is_changed(
    sixfold: Sixfold, directory: Path, change: Callable[[Sixfold], None], name: str, detail: str
) -> None:
    change(sixfold)
    before = disks.contents(directory)
    rejected = [finding for finding in get_verdicts(sixfold).values() if finding["verdict"] == "rejected"]
    assert [finding["format"] for finding in rejected] == [name]
    assert detail in rejected[0]["detail"]
    assert detail in sixfold.run_failing("up", "--port", "0", code=1)
    assert disks.contents(directory) == before


@pytest.mark.parametrize("command", ["up --detach --port 0", "run volume.storage --node a1", "run volume.tracker"])
def test_every_way_to_start_rejects_the_directory_of_a_newer_version(
    sixfold: Sixfold, directory: Path, command: str
) -> None:
    newer_tables(sixfold)
    before = disks.contents(directory)
    assert "has changed nothing" in sixfold.run_failing(*command.split(), code=1)
    assert disks.contents(directory) == before


def test_a_newer_backup_outside_the_directory_is_found(sixfold: Sixfold, directory: Path) -> None:
    """`up` does not wait for a store, which may be far away."""
    replaced("store/system/points/0*", b"sixfold backup 1", b"sixfold backup 2")(sixfold)
    assert get_verdicts(sixfold)["backup"]["verdict"] == "rejected"
    formats.require_readable(directory, "embedded:")


def test_damage_and_foreign_records_do_not_prevent_a_start(sixfold: Sixfold, directory: Path) -> None:
    """A storage node repairs its segment, and functions that need no key work without the root key."""
    foreign_event(sixfold)
    replaced("volume/default/a1/*.seg", b'"format"', b"damaged!")(sixfold)
    (directory / "kms" / "root").write_bytes(b"\xff")
    assert {name for name, finding in get_verdicts(sixfold).items() if finding["verdict"] != "ok"} == {"root_key"}
    formats.require_readable(directory, "embedded:")


def test_a_version_can_follow_a_newer_one_that_wrote_nothing_new(sixfold: Sixfold, directory: Path) -> None:
    """It notes that it uses the directory, and keeps what the stamp says about formats that it does not know."""
    write_stamp(directory, schemas=(FOREIGN_ID,), search=4)
    assert get_verdicts(sixfold)["search"]["verdict"] == "warning"
    read_until(sixfold.start("run", f"{sixfold.app}:accept"), "ready")
    assert formats.is_current(directory)
    assert json.loads((directory / formats.FILE).read_bytes())["formats"]["search"] == 4


def test_a_damaged_stamp_is_reported_with_what_to_do(sixfold: Sixfold) -> None:
    sixfold.data_dir.mkdir()
    (sixfold.data_dir / formats.FILE).write_text("{")
    assert "delete it if" in sixfold.run_failing("doctor", "--upgrade", code=1)


def test_a_directory_without_data_is_not_approved(sixfold: Sixfold) -> None:
    (sixfold.data_dir / ".sixfold").mkdir(parents=True)
    assert "--data-dir" in sixfold.run_failing("doctor", "--upgrade", code=2)
