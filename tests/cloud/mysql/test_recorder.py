"""The recorder stores each transaction once, a commit group in one append, and acknowledges only what is durable."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import random
import socket
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tests.cloud.mysql.test_replication import KEYS, ROWS, event, gtid_event
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.concurrency.tasks import race
from sixfold.machine import clock as clocks
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.errors import ProtocolError
from sixfold_functions.mysql.replication import binlog, log, protocol, recorder
from sixfold_functions.mysql.replication.binlog import START
from sixfold_functions.shared.programs import debian

NOT_STORED = ("Format_desc", "Start_encryption", "Gtid_list", "Binlog_checkpoint", "Rotate", "Annotate_rows")


class Volume:
    """Takes the place of the volume's writer. An append is durable after a random time."""

    clock = clocks.SystemClock()

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.records: list[bytes] = []

    async def append(self, records: Sequence[bytes], timeout_s: float) -> None:
        await asyncio.sleep(self._rng.choice([0, 0.001, 0.01]))
        self.records += records

    def read_events(self) -> list[bytes]:
        decoder = log.Decoder(KEYS, START, START, io.BytesIO())
        return [stored for record in self.records for batch in decoder.decode(record, 0) for stored in batch.events]


@contextlib.asynccontextmanager
async def split_at_random(
    primary: protocol.Connection, rng: random.Random, bytes_max: int
) -> AsyncIterator[protocol.Connection]:
    """Yields a connection that passes on what `primary` sends in random pieces, and ends after `bytes_max`."""
    near, far = socket.socketpair()
    connection = protocol.Connection(*await asyncio.open_connection(sock=near))
    reader, writer = await asyncio.open_connection(sock=far)

    async def pass_events() -> None:
        remaining = bytes_max
        while data := await primary._reader.read(min(remaining, rng.randint(1, 1 << rng.randint(1, 20)))):
            remaining -= len(data)
            writer.write(data)
            await writer.drain()
            await asyncio.sleep(0)

    async def pass_acknowledgements() -> None:
        while data := await reader.read(1024):
            primary.writer.write(data)

    task = asyncio.create_task(race(pass_events(), pass_acknowledgements()))
    task.add_done_callback(lambda _: writer.transport.abort())
    try:
        yield connection
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        connection.close()


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_real_stream_that_is_split_and_cut_at_random_is_stored_once_before_commits_return(
    mariadb: debian.Programs, tmp_path: Path
) -> None:
    rng = random.Random(0)
    volume: Any = Volume(rng)
    engine = Engine(mariadb, tmp_path, KEYS, volume.clock)
    recording = recorder.Recorder(volume, KEYS, START)
    small = [
        "INSERT INTO t (body) VALUES ('row')",
        "SET STATEMENT binlog_annotate_row_events=1 FOR INSERT INTO t (body) VALUES ('row')",  # an event is not sent
        "SET STATEMENT binlog_format=STATEMENT FOR INSERT INTO t (body) VALUES (RAND())",
        "CREATE OR REPLACE VIEW v AS SELECT 1",
        "FLUSH BINARY LOGS",
    ]
    large = [
        "INSERT INTO t (body) SELECT REPEAT('x', 100000) FROM seq_1_to_100",  # several appends
        f"INSERT INTO t (body) VALUES (REPEAT('x', {protocol.PACKET_BYTES_MAX}))",  # several packets
    ]

    async def record() -> None:
        for bytes_max in [*(rng.randint(100, 1 << bits) for bits in (10, 11, 12, 12, 13, 22)), 1 << 40]:
            with contextlib.closing(await engine.connect()) as primary, pytest.raises(ProtocolError):
                async with split_at_random(primary, rng, bytes_max) as connection:
                    await recording.run(connection, engine.data, mock.AsyncMock())

    async def commit(statements: list[str]) -> None:
        with contextlib.closing(await engine.connect()) as client:
            await client.execute("USE mysql" if "DATABASE" in statements[0] else "USE shop")
            for statement in statements:
                await client.execute(statement)
                committed = binlog.parse_gtid((await client.values("SELECT @@last_gtid"))[0])
                assert committed.sequence <= log.parse_header(volume.records[-1]).after.sequence

    async def write() -> None:
        await commit(["CREATE DATABASE shop", "CREATE TABLE shop.t (id SERIAL, body LONGBLOB)"])
        await asyncio.gather(*(commit([small[0], *rng.choices(small, [9, 3, 3, 1, 1], k=30)]) for _ in range(6)))
        await asyncio.gather(commit(large), commit(small))

    with engine.replace_data_dir() as data:
        await engine.install(data)
    try:
        await engine.start()
        await engine.admin.execute("SET GLOBAL rpl_semi_sync_master_enabled=1")
        async with asyncio.timeout(HANG_TIMEOUT_S):
            await race(record(), write())
        logged = [
            int(row["End_log_pos"])
            for file in await engine.admin.query("SHOW BINARY LOGS")
            for row in await engine.admin.query(f"SHOW BINLOG EVENTS IN '{file['Log_name']}'")
            if row["Event_type"] not in NOT_STORED
        ]
    finally:
        await engine.kill()
    assert [binlog.HEADER.unpack_from(stored)[4] for stored in volume.read_events()] == logged


def build_packets(*events: bytes) -> bytes:
    return b"".join(protocol.build_packet(b"\0\xef\1" + sent, 0) for sent in events)


@contextlib.asynccontextmanager
async def receiving(
    directory: Path, file_bytes: int
) -> AsyncIterator[tuple[recorder.BinlogReceiver, recorder.BinlogAssembler, asyncio.Transport]]:
    """Yields a receiver that has got the first transaction, of 100 bytes, from a binlog file of `file_bytes`."""
    (directory / "binlog.1").touch()
    os.truncate(directory / "binlog.1", file_bytes)
    assembler = recorder.BinlogAssembler(START)
    (near, far) = socket.socketpair()
    with contextlib.closing(recorder.BinlogReceiver(assembler, directory)) as receiver, far:
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: receiver, sock=near)
        rotate = event(binlog.ROTATE, bytes(8) + b"binlog.1")
        receiver.data_received(build_packets(rotate, gtid_event(1), event(binlog.XID, position=100)))
        with contextlib.closing(transport):
            async with asyncio.timeout(HANG_TIMEOUT_S):
                yield receiver, assembler, transport


async def test_the_recorder_waits_for_the_end_of_a_commit_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "GROUP_WAIT_S", 2 * HANG_TIMEOUT_S)
    async with receiving(tmp_path, 200) as (receiver, assembler, _):
        second = build_packets(gtid_event(2), event(binlog.XID, position=200))
        asyncio.get_running_loop().call_soon(receiver.data_received, second)
        await receiver.wait_for_group()
        assert str(assembler.pop_ready()[1]) == "0-7-2"


async def test_a_wait_for_events_that_never_come_ends(tmp_path: Path) -> None:
    async with receiving(tmp_path, 200) as (receiver, assembler, _):
        await receiver.wait_for_group()
        assert str(assembler.pop_ready()[1]) == "0-7-1"


async def test_the_recorder_stops_reading_while_a_full_append_waits(tmp_path: Path) -> None:
    async with receiving(tmp_path, 100) as (receiver, _, transport):
        assert transport.is_reading()
        receiver.data_received(build_packets(gtid_event(2), event(ROWS, bytes(recorder.APPEND_BYTES))))
        assert not transport.is_reading()
