"""From the primary's stream to records and back, elections and routes: the decisions, without a server."""

from __future__ import annotations

import asyncio
import io
import struct
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from sixfold_events.types.mysql import DatabaseServerReported
from sixfold_functions.mysql import election
from sixfold_functions.mysql.endpoint import endpoint
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.errors import DatabaseError, PositionError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import binlog, binlog_server, log, recorder, tables
from sixfold_functions.mysql.replication.binlog import START, Gtid
from sixfold_functions.mysql.rows import transactions
from sixfold_functions.mysql.server.server import Server

KEYS = Keys(bytes(32))
ROWS = 23


def event(kind: int, body: bytes = b"", *, server: int = 7, position: int = 0) -> bytes:
    return binlog.HEADER.pack(0, kind, server, binlog.HEADER.size + len(body) + 4, position, 0) + body + bytes(4)


def gtid_event(sequence: int, *, server: int = 7, standalone: bool = False) -> bytes:
    return event(binlog.GTID, struct.pack("<QIB", sequence, 0, standalone), server=server)


def query(text: bytes, position: int = 0) -> bytes:
    return event(binlog.QUERY, bytes(14) + text, position=position)


def transaction(sequence: int, size: int = 10, server: int = 7) -> bytes:
    return gtid_event(sequence, server=server) + event(ROWS, bytes(size)) + event(binlog.XID)


def gtid(sequence: int, server: int = 7) -> Gtid:
    return Gtid(0, server, sequence)


def assemble(*events: bytes, ack_at: tuple[int, ...] = ()) -> tuple[bytes, Gtid | None, int]:
    """What a recorder appends and acknowledges after `events`. The primary asks at those with an index in `ack_at`."""
    assembler = recorder.BinlogAssembler(START)
    assembler.add(b"\0\xef\0" + event(binlog.ROTATE, bytes(8) + b"binlog.1"))
    for index, binlog_event in enumerate(events):
        assembler.add(b"\0\xef" + bytes([index in ack_at]) + binlog_event)
    appended, last, acknowledgement = assembler.pop_ready()
    assert acknowledgement[9:] in (b"", b"binlog.1")
    return appended, last, int.from_bytes(acknowledgement[1:9], "little")


@pytest.mark.parametrize(
    ("events", "ends"),
    [
        ([gtid_event(1), event(ROWS), event(binlog.XID, position=90)], True),
        ([gtid_event(1), event(ROWS), event(binlog.XA_PREPARE, position=90)], True),
        ([gtid_event(1), event(ROWS), query(b"COMMIT", 90)], True),
        ([gtid_event(1, standalone=True), query(b"DROP TABLE t", 90)], True),
        ([gtid_event(1), event(ROWS), query(b"SAVEPOINT before_COMMIT", 90)], False),
        ([gtid_event(1), event(ROWS, position=90)], False),
    ],
)
def test_only_whole_transactions_are_acknowledged(events: list[bytes], ends: bool) -> None:
    expected = (b"".join(events), gtid(1), 90) if ends else (b"", None, 0)
    assert assemble(*events, ack_at=(len(events) - 1,)) == expected


@pytest.mark.parametrize(
    ("positions", "expected"), [((2**32 - 10, 50), 2**32 + 50), ((500, 400), 500), ((3 << 30, 0), 3 << 30)]
)
def test_an_acknowledgement_counts_beyond_4_gib_and_is_never_ahead(positions: tuple[int, int], expected: int) -> None:
    events = gtid_event(1), event(ROWS, position=positions[0]), event(binlog.XID, position=positions[1])
    assert assemble(*events, ack_at=(2,))[2] == expected


def test_a_large_transaction_is_stored_in_parts_and_a_gtid_that_goes_back_is_rejected() -> None:
    part = gtid_event(1), event(ROWS, bytes(recorder.APPEND_BYTES))
    assert assemble(*part, ack_at=(1,)) == (b"".join(part), None, 0)
    with pytest.raises(DatabaseError, match="expected a transaction after 0-7-2"):
        assemble(gtid_event(2), event(binlog.XID), gtid_event(2))


def test_row_events_are_made_only_of_subscribed_tables_also_if_an_id_is_used_again(tmp_path: Path) -> None:
    def change(table_id: int, table: bytes) -> list[bytes]:
        header = struct.pack("<Q", table_id)
        return [event(tables.TABLE_MAP, header + b"\4shop\0\6" + table + b"\0"), event(ROWS, header + table)]

    assembler = transactions.TransactionAssembler([("shop", "orders")], KEYS, tmp_path)
    for changes, expected in [
        ([*change(1, b"orders"), *change(2, b"secret")], change(1, b"orders")),
        (change(1, b"secret"), []),
    ]:
        *_, last = map(assembler.add, [gtid_event(1), *changes, event(binlog.XID)])
        assert last is not None
        assert list(last.events or ()) == expected


def history() -> list[bytes]:
    """Records of transactions 1 to 7. A recorder dies in the middle of one with the number 5."""
    first = log.Encoder(KEYS, START)
    second = log.Encoder(KEYS, gtid(4))
    large = transaction(4, 2 * log.EVENT_BYTES_MAX)
    return [
        *first.encode(transaction(1), gtid(1), 0),
        *first.encode(transaction(2) + transaction(3), gtid(3), 0),
        *first.encode(large[:700_000], None, 0),
        *first.encode(large[700_000:], gtid(4), 0),
        *first.encode(transaction(5)[:-10], None, 0),
        *second.encode(transaction(5, server=8), gtid(5, 8), 0),
        *second.encode(transaction(6, server=8) + transaction(7, server=8), gtid(7, 8), 0),
    ]


class Nodes:
    """Storage nodes that have deleted the first `deleted` records."""

    def __init__(self, records: list[bytes], deleted: int) -> None:
        self.records = records
        self.deleted = deleted

    async def read_one(self, lsn: int, **_: int) -> bytes | None:
        return self.records[lsn - 1] if lsn > self.deleted else None


async def follow(after: Gtid, records: list[bytes], deleted: int = 0) -> list[str]:
    nodes: Any = Nodes(records, deleted)
    lsn, position = await log.TransactionLog(nodes, "volume", KEYS).search(nodes, 1, len(records), after)
    assert lsn >= deleted
    decoder = log.Decoder(KEYS, position, after, io.BytesIO())
    events = [
        binlog_event for record in records[lsn:] for batch in decoder.decode(record, 0) for binlog_event in batch.events
    ]
    assert [binlog_event[4] for binlog_event in events] == [binlog.GTID, ROWS, binlog.XID] * (len(events) // 3)
    return [str(binlog.parse_gtid_event(binlog_event)) for binlog_event in events[::3]]


ALL = ["0-7-1", "0-7-2", "0-7-3", "0-7-4", "0-8-5", "0-8-6", "0-8-7"]


@pytest.mark.parametrize("count", range(len(ALL) + 1))
async def test_a_reader_gets_exactly_the_whole_transactions_after_its_gtid(count: int) -> None:
    after = binlog.parse_gtid(["", *ALL][count])
    assert await follow(after, history()) == ALL[count:]
    assert await follow(after, history(), deleted=2 if count >= 3 else 0) == ALL[count:]


@pytest.mark.parametrize(("after", "deleted"), [(gtid(5), 0), (gtid(6), 0), (gtid(7), 0), (gtid(2), 2), (START, 1)])
async def test_a_reader_with_another_past_or_behind_the_log_is_rejected(after: Gtid, deleted: int) -> None:
    with pytest.raises(PositionError, match="re-create this server"):
        await follow(after, history(), deleted)


@pytest.mark.parametrize("index", [40, -1], ids=["header", "events"])
async def test_a_changed_record_is_rejected(index: int) -> None:
    changed = bytearray(history()[0])
    changed[index] ^= 1
    with pytest.raises(DatabaseError, match="not made with its key"):
        await follow(START, [bytes(changed)])


async def test_a_replica_gets_the_batches_of_one_turn_in_one_write_of_limited_size() -> None:
    connection = mock.Mock(drain=mock.AsyncMock(), **{"writer.is_closing.return_value": False})
    sender = binlog_server.EventSender(connection, b"+")
    large = bytes(binlog_server.WRITE_BYTES)
    for events in ([b"a"], [large], [b"b", b"c"], [], [b"d"]):
        await sender.send(events)
    await asyncio.sleep(0)
    assert [call.args for call in connection.send.call_args_list] == [(b"+a", b"+" + large), (b"+b", b"+c", b"+d")]


def report(text: str) -> DatabaseServerReported:
    """`SERVER ROLE [EPOCH [LAG_MS]]`."""
    server, role, epoch, lag_ms, *_ = *text.split(), "0", "0"
    return DatabaseServerReported(server=server, role=role, at_ms=0, epoch=int(epoch), lag_ms=int(lag_ms))


RUNNING = ["a primary 1", "b replica", "c replica"]


@pytest.mark.parametrize(
    ("reports", "claims"),
    [
        (RUNNING * 20, ""),
        (RUNNING + ["b replica", "c replica"] * 3, ""),
        (RUNNING + ["b replica", "c replica"] * 4, "b"),
        ([*RUNNING, "a stopped"], "b"),
        ([*RUNNING, "b replica 0 5000", "a stopped"], "c"),
        ([*RUNNING, "b unverified", "a stopped"], "c"),
        ([*RUNNING, "prefer c", "a stopped"], "c"),
        ([*RUNNING, "prefer b", "a stopped", "b primary 2", "b replica", "a replica"], "a"),
        ([*RUNNING, "a stopped"] + ["c replica"] * 4, "bc"),
        ([*RUNNING, *["c replica"] * 3, "b promoting", "c replica"], ""),  # b has noticed the silence first
        (["b replica", "c replica"], ""),
        (["a starting", "b unverified", "c starting"], "b"),
    ],
)
def test_one_replica_claims_when_the_primary_is_gone_and_the_bus_is_not(reports: list[str], claims: str) -> None:
    views = [election.Election(name, "abc", 4 * election.REPORT_MS) for name in "abc"]
    for view in views:
        for text in reports:
            view.prefer(text[-1]) if text.startswith("prefer") else view.on_status(report(text))
    assert "".join(view.name for view in views if view.should_claim()) == claims


def test_of_two_claims_the_first_wins_until_the_other_has_the_volume() -> None:
    view = election.Election("b", "abc", 1000)
    for text, leader in [("c promoting", "c"), ("b promoting", "c"), ("a primary 1", "a"), ("c promoting 2", "c")]:
        view.on_status(report(text))
        assert view.leader == leader


@pytest.mark.parametrize(
    ("reports", "primary", "replicas"),
    [
        (RUNNING, "a", "bc"),
        ([*RUNNING, "b replica 0 9000"], "a", "c"),
        ([*RUNNING, "b unverified", "c stopped"], "a", "a"),
        ([*RUNNING, "b promoting 2", "a primary 1"], "", "c"),
        ([*RUNNING, "b primary 2", "a primary 1"], "b", "c"),
        (RUNNING + ["c replica"] * 30, "a", "c"),
    ],
)
def test_connections_go_to_the_newest_primary_and_to_current_replicas(
    reports: list[str], primary: str, replicas: str
) -> None:
    routes = endpoint.Routes(silence_s=5.0)
    for number, text in enumerate(reports):
        routes.on_status(report(text), number * election.REPORT_MS / 1000)
    assert ("".join(routes.targets("primary")), "".join(routes.targets("replicas"))) == (primary, replicas)


async def test_after_a_crash_a_server_rejects_an_empty_volume_and_names_the_files_that_it_keeps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sixfold_functions.mysql.backup.snapshots.unpack_newest", mock.AsyncMock(return_value=True))
    monkeypatch.setattr("sixfold_functions.mysql.backup.gaps.load_open", mock.AsyncMock(return_value=None))
    monkeypatch.setattr("sixfold_functions.mysql.backup.primary.PrimarySnapshots.shorten_replay", mock.AsyncMock())
    member = mock.Mock()
    directory = tmp_path / "mysql/shop/servers/a"
    member.configure_mock(name="a", **{"database.name": "shop", "process.data_dir": tmp_path})
    member.database.volume = "mysql-shop"
    member.process.options = {"backup-url": (tmp_path / "other").as_uri()}
    ends = [(9, gtid(3)), (5, gtid(2)), (9, gtid(3)), (0, START)]  # the end of the log and its start, twice
    member.log.find = mock.AsyncMock(side_effect=[(0, START), *ends])
    (directory / "data/sixfold").mkdir(parents=True)
    server = Server(member, Engine(mock.Mock(), directory, KEYS, mock.Mock()))
    with pytest.raises(DatabaseError, match=r"is empty, but .* restore the volume, or delete"):
        await server._rebuild()
    with pytest.raises(DatabaseError, match=r"expected a snapshot in file:.*/other.*--backup-url"):
        await server._rebuild()
    await server._rebuild()
    assert (Path(member.logger.warning.call_args.kwargs["directory"]) / "sixfold").is_dir()
