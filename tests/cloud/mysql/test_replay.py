"""When a server that is re-created asks the primary for a snapshot, and when it applies the log instead."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from sixfold_events.types.mysql import DatabaseSnapshotRequested
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.backup import gaps, primary, snapshots
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.server.server import Server
from sixfold_functions.volume import client as volumes

BASE = 100
MB = 10**6
GB = 10**9


@pytest.mark.parametrize(
    ("transactions", "log_bytes", "snapshot_bytes", "leader", "requests", "start", "wait_s_max"),
    [
        (1000, MB, 100 * MB, "works", 0, "old", 0),
        (300_000, 100 * MB, 100 * GB, "works", 0, "old", 0),
        (300_000, 100 * MB, 100 * MB, "works", 1, "new", 5),
        (10, GB, 100 * MB, "works", 1, "new", 5),
        (10, GB, 100 * MB, "fails", 2, "old", 0),
        (10, GB, 100 * MB, "", 2, "old", primary.VACANT_S),
        (10, GB, 100 * MB, "hangs", 2, "old", 101),
    ],
)
async def test_a_long_log_is_replaced_by_a_snapshot_if_the_primary_takes_one_in_time(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    transactions: int,
    log_bytes: int,
    snapshot_bytes: int,
    leader: str,
    requests: int,
    start: str,
    wait_s_max: float,
) -> None:
    now_s = 0.0
    end = BASE + transactions
    stored = [mock.Mock(label=f"0-1-{BASE}", lsn=BASE, size_bytes=snapshot_bytes, age="old")]
    published: list[DatabaseSnapshotRequested] = []
    unpacked: list[str] = []

    async def sleep(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds
        if leader == "works" and published and now_s >= 5:
            stored.append(mock.Mock(label=f"0-1-{end + 1} from 0-1-{end + 1}", age="new"))

    async def unpack_newest(*_: object) -> bool:
        unpacked.append(stored[-1].age)
        return True

    backup = mock.AsyncMock(**{"all.return_value": stored, "measure_log_bytes.return_value": log_bytes})
    failure = DatabaseError("no space") if leader == "fails" else None
    monkeypatch.setattr(volumes, "Backup", lambda *_: backup)
    monkeypatch.setattr(gaps, "load", mock.AsyncMock(return_value=[]))
    monkeypatch.setattr(topics, "publish_to_backups", mock.AsyncMock(side_effect=lambda _, e: published.append(e)))
    monkeypatch.setattr(snapshots, "check_primary_attempt", mock.AsyncMock(side_effect=failure))
    monkeypatch.setattr(snapshots, "unpack_newest", unpack_newest)
    member = mock.Mock(**{"election.leader": leader, "database.volume": "mysql-shop"})
    member.process.clock = mock.Mock(monotonic=lambda: now_s, now=lambda: now_s, sleep=sleep)
    member.log.find = mock.AsyncMock(return_value=(end, Gtid(0, 1, end)))

    await Server(member, Engine(mock.Mock(), tmp_path, Keys(bytes(32)), mock.Mock()))._rebuild()

    assert unpacked == [start]
    assert [request.after for request in published] == [end, 0][:requests]
    assert now_s <= wait_s_max
