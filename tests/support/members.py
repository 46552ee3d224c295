"""Members of a group in other processes, which a test can kill."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import os
import pickle
import resource
import signal
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import structlog
from aiokafka.consumer.group_coordinator import CoordinatorGroupRebalance
from tests.support import buses, waiting

from sixfold.bus import changelog_topics
from sixfold.bus.base import Consumer, NewRecord, TopicPartition
from sixfold.bus.kafka.client.raw_protocol import ProduceRequest

ROOT = Path(__file__).parent.parent.parent
LINE_BYTES_MAX = 64 * 1024 * 1024


class Member:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @property
    def pid(self) -> int:
        return self._process.pid

    async def call(self, operation: str, **arguments: Any) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(_encode((operation, arguments)))
        await self._process.stdin.drain()
        return await self.read_reply()

    async def read_reply(self) -> Any:
        assert self._process.stdout is not None
        line = await self._process.stdout.readline()
        if not line:
            raise AssertionError(f"the member is gone (exit code {await self._process.wait()})")
        reply = _decode(line)
        if isinstance(reply, dict) and "failed" in reply:
            raise AssertionError(f"the member failed: {reply['failed']}")
        return reply

    async def fetch(self, count: int) -> dict[int, list[int]]:
        offsets: dict[int, list[int]] = await self.call("fetch", count=count)
        return offsets

    async def wait_for_assignment(self, count: int) -> list[int]:
        """Its partitions, once there are `count`."""

        async def numbers() -> list[int]:
            partitions = await self.call("assignment")
            return partitions if len(partitions) == count else []

        return await waiting.eventually(numbers, f"{count} partitions assigned")

    async def commit(
        self,
        offsets: Mapping[TopicPartition, int],
        *,
        records: Sequence[tuple[str, str]] = (),
        state: Sequence[tuple[str, int, str, str]] = (),
        atomic: bool = False,
    ) -> None:
        """Like `Consumer.commit`, with records as (topic, value) and state as (table, partition, key, value)."""
        rows: dict[tuple[str, int], dict[bytes, bytes]] = {}
        for table, number, key, value in state:
            rows.setdefault((table, number), {})[key.encode()] = value.encode()
        published = [NewRecord(topic, value.encode()) for topic, value in records]
        await self.call("commit", offsets=offsets, records=published, state=rows, atomic=atomic)

    async def wait_until_stopped(self) -> None:
        stat = Path(f"/proc/{self.pid}/stat")
        await waiting.eventually(lambda: stat.read_text().rpartition(")")[2].split()[0] == "T", "the member is stopped")

    async def kill(self) -> None:
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._process.pid, signal.SIGKILL)
        await self._process.wait()


@contextlib.asynccontextmanager
async def join_group(
    place: buses.BusLocation,
    group: str,
    topics: Sequence[str],
    *,
    member: str | None = None,
    own_bytes_max: int | None = None,
    predecessor: Member | None = None,
) -> AsyncIterator[Member]:
    """A member of a group in another process, which is killed at the end. `own_bytes_max` limits its private memory.

    `predecessor` is killed just before it joins. On a busy machine, the start of a process takes longer than a session.
    """
    options = _encode((place, group, topics, member, own_bytes_max)).decode().strip()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.support.members", options),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        cwd=ROOT,
        limit=LINE_BYTES_MAX,
    )
    handle = Member(process)
    try:
        assert await handle.read_reply() == "started"
        if predecessor is not None:
            await predecessor.kill()
        assert await handle.call("join") == "joined"
        yield handle
    finally:
        await handle.kill()
        assert process.stdin is not None
        process.stdin.close()
        with contextlib.suppress(ConnectionError):
            await process.stdin.wait_closed()


class _Operations:
    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer

    async def fetch(self, count: int) -> dict[int, list[int]]:
        offsets: dict[int, list[int]] = {}
        while sum(map(len, offsets.values())) < count:
            for partition, records in (await self._consumer.fetch(wait_s=0.2)).items():
                offsets.setdefault(partition.partition, []).extend(record.offset for record in records)
        return offsets

    async def copy(self, output: str) -> None:
        """Copy each record to `output` forever and count it in a table, with one atomic commit for each."""
        while True:
            for partition, records in (await self._consumer.fetch(records_max=20, wait_s=0.2)).items():
                before = await self._consumer.get_row("count", partition.partition, b"records")
                count = int(before or b"0") + len(records)
                await self._consumer.commit(
                    records=[NewRecord(output, record.value, partition=0) for record in records],
                    state={("count", partition.partition): {b"records": b"%d" % count}},
                    offsets={partition: records[-1].offset + 1},
                    atomic=True,
                )

    async def stop_at_next_row(self) -> None:
        """Stop this process (SIGSTOP) just before its next row is sent to the broker."""
        encode = ProduceRequest.encode

        def stopping(request: ProduceRequest) -> list[bytes]:
            parts = encode(request)  # includes the last check of ownership
            if any(topic.endswith(changelog_topics.SUFFIX) for topic, _ in request.batches):
                patch.stop()
                signal.raise_signal(signal.SIGSTOP)  # after `os.kill`, this thread could run on for a while
            return parts

        patch = mock.patch.object(ProduceRequest, "encode", stopping)
        patch.start()

    async def never_rejoin(self) -> None:
        """Stay out of the group after losing the membership. A rebalance would fence the successor too."""

        async def wait_forever(rebalance: Any) -> None:
            await asyncio.Event().wait()

        CoordinatorGroupRebalance.perform_group_join = wait_forever

    async def own_bytes(self) -> int:
        text = await asyncio.to_thread(Path("/proc/self/status").read_text)
        status = dict(line.split(":", 1) for line in text.splitlines())
        return int(status["VmData"].split()[0]) * 1024

    async def get(self, table: str, partition: int, keys: list[str]) -> list[str | None]:
        rows = [await self._consumer.get_row(table, partition, key.encode()) for key in keys]
        return [None if row is None else row.decode() for row in rows]

    async def assignment(self) -> list[int]:
        return sorted(partition.partition for partition in self._consumer.assignment())


def _encode(value: object) -> bytes:
    return base64.b64encode(pickle.dumps(value)) + b"\n"


def _decode(line: str | bytes) -> Any:
    return pickle.loads(base64.b64decode(line))


async def _main(options: str) -> None:
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))  # stdout is for replies
    place, group, topics, member, own_bytes_max = _decode(options)
    if own_bytes_max is not None:
        resource.setrlimit(resource.RLIMIT_DATA, (own_bytes_max, own_bytes_max))
    loop = asyncio.get_running_loop()
    async with buses.open_bus(place) as bus:
        _send_reply("started")
        await loop.run_in_executor(None, sys.stdin.readline)
        async with bus.subscribe(group, topics, member=member) as consumer:
            operations = _Operations(consumer)
            _send_reply("joined")
            while line := await loop.run_in_executor(None, sys.stdin.readline):
                operation, arguments = _decode(line)
                try:
                    call = getattr(operations, operation, None) or getattr(consumer, operation)
                    _send_reply(await call(**arguments))
                except Exception as error:
                    _send_reply({"failed": repr(error)})


def _send_reply(reply: object) -> None:
    sys.stdout.buffer.write(_encode(reply))
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1]))
