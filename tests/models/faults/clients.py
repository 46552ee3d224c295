"""Clients as a process of their own: `python -m tests.models.faults.clients DATA_DIR BUS HISTORY SEED NAME`; SIGTERM lets each session end its operation."""

from __future__ import annotations

import asyncio
import dataclasses
import random
import signal
import sys
from pathlib import Path

from tests.models.faults.history import Recorder

from sixfold.bus import open_bus
from sixfold.bus.base import BusError
from sixfold.catalog import load_catalog
from sixfold.machine import clock as clocks
from sixfold_functions.volume.client import QuorumLostError, RequestRejectedError, VolumeClient
from sixfold_functions.volume.nodes.node_client import CorruptLogError, NodeUnavailableError
from sixfold_functions.volume.protocol import placement

SESSIONS = 4
APPEND_TIMEOUT_S = 4.0
PAUSE_S_MAX = 0.06
PADS = (0, 0, 0, 40, 300, 3000)


@dataclasses.dataclass
class Session:
    """Appends to the log and reads it in order, with one operation at a time, and records both."""

    name: str
    client: VolumeClient
    recorder: Recorder
    rng: random.Random
    count: int = 0
    read_lsn: int = 0

    async def run(self, stopping: asyncio.Event, clock: clocks.Clock) -> None:
        while not stopping.is_set():
            await (self.append() if self.rng.random() < 0.7 else self.read())
            await clock.sleep(self.rng.uniform(0.0, PAUSE_S_MAX))

    async def append(self) -> None:
        records = [self._record() for _ in range(self.rng.randint(1, 4))]
        invoked = self.recorder.invoke(self.name, "append", records)
        try:
            result = await self.client.append([record.encode() for record in records], timeout_s=APPEND_TIMEOUT_S)
        except RequestRejectedError:
            self.recorder.complete(invoked, "fail")
        except QuorumLostError, BusError:
            self.recorder.complete(invoked, "info")
        else:
            self.recorder.complete(invoked, "ok", result.first_lsn)

    async def read(self) -> None:
        invoked = self.recorder.invoke(self.name, "read")
        node = self.rng.choice(placement.NODES)
        try:
            reply = await self.client.read(self.read_lsn + 1, 50, node=node, timeout_s=2.0)
        except NodeUnavailableError, CorruptLogError, BusError:
            self.recorder.complete(invoked, "fail")
            return
        self.recorder.complete(invoked, "ok", self.read_lsn + 1, [payload.decode() for payload in reply.payloads])
        self.read_lsn += len(reply.payloads)

    def _record(self) -> str:
        self.count += 1
        return f"{self.name}-{self.count}{'.' * self.rng.choice(PADS)}"


async def main(data_dir: str, bus_url: str, history: str, seed: str, name: str) -> None:
    """Operate until told to stop. `name` is unlike that of any process before."""
    clock = clocks.SystemClock()
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    try:
        async with (
            open_bus(bus_url, data_dir=Path(data_dir)) as bus,
            VolumeClient(bus, registry=load_catalog().registry) as client,
        ):
            recorder = Recorder(Path(history), clock)
            async with asyncio.TaskGroup() as group:
                for number in range(SESSIONS):
                    session_name = f"{name}.{number}"
                    work = Session(session_name, client, recorder, random.Random(f"{seed} {session_name}")).run(
                        stopping, clock
                    )
                    group.create_task(work)
    except BusError as error:
        sys.exit(f"the bus is away: {error}")  # the runner starts it again


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
