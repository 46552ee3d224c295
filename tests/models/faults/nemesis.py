"""Carries out a round: strikes, waits as long as the plan says, and recovers."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tests.models.faults import database, links
from tests.models.faults.cell import Zones
from tests.models.faults.crew import DATABASE_NODES, ENDPOINT, SERVERS, TRACKER, Crew
from tests.models.faults.plan import Episode
from tests.support import brokers, disks
from tests.support.waiting import eventually

from sixfold.bus.embedded import get_socket_path
from sixfold.machine import clock as clocks
from sixfold_events.types.mysql import DatabaseServerReported
from sixfold_functions.volume.protocol import link, placement

KILL = signal.SIGKILL
TERM = signal.SIGTERM
STOP = signal.SIGSTOP
CONT = signal.SIGCONT

STARTS = 3
OWNER_S = 60.0


def _send(pid: int, signal_number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):  # another fault may have ended it
        os.kill(pid, signal_number)


@dataclasses.dataclass
class Nemesis:
    """Does harm. `left_out` says why some faults do not happen here."""

    crew: Crew
    data_dir: Path
    clock: clocks.Clock
    log: Callable[[str], None]
    left_out: Mapping[str, str]
    kafka: Path | None
    zones: Zones | None
    small_disk: Path
    hits: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    servers: Mapping[str, DatabaseServerReported] = dataclasses.field(default_factory=dict)
    """The database's `primary` and `replica` at the start of the round."""

    async def strike(self, episodes: Sequence[Episode]) -> None:
        """A round: all of these side by side. In the end all is repaired."""
        async with asyncio.TaskGroup() as group:
            for episode in episodes:
                group.create_task(self._episode(episode))

    async def _episode(self, episode: Episode) -> None:
        if reason := self.left_out.get(episode.fault):
            self.log(f"    {episode.text()}: left out, {reason}")
            return
        self.log(f"    {episode.text()}")
        await self.clock.sleep(episode.start_s)  # the moments are the seed's, not conditions
        self.hits[episode.fault] += 1
        async with contextlib.AsyncExitStack() as recovery:
            await self._strike(episode.fault, episode.victims, recovery)
            await self.clock.sleep(episode.duration_s)

    async def _strike(self, fault: str, victims: Sequence[str], recovery: contextlib.AsyncExitStack) -> None:
        if fault.startswith("broker"):
            await self._strike_broker(fault, recovery)
        elif fault == "zone cut off":
            assert self.zones is not None
            [zone] = {place.zone for place in placement.INITIAL_PLACEMENTS if place.node in victims}
            self.zones.cut(zone)
            recovery.callback(self.zones.join, zone)
        elif fault == "disk full":
            ballast = self.small_disk / "ballast"
            await asyncio.to_thread(disks.fill, ballast)
            recovery.callback(ballast.unlink)
        elif fault.startswith("link"):
            self._strike_links(victims, recovery, stall=fault.endswith("stalled"))
        elif "MariaDB" in fault:
            pid = self.servers[fault.partition("'")[0]].pid
            _send(pid, STOP if fault.endswith("paused") else KILL)
            recovery.callback(_send, pid, CONT)
        else:
            twins = [DATABASE_NODES[victim] for victim in victims if victim in DATABASE_NODES]
            victims = await self._processes(fault) or [*victims, *twins]
            if fault.endswith("paused"):
                self.crew.send(victims, STOP)
                recovery.callback(self.crew.send, victims, CONT)
                if fault == "writer followed while paused":
                    await self.crew.start_successor()
            else:
                self.crew.hold(victims)
                recovery.callback(self.crew.release, victims)
                await self.crew.end(victims, TERM if fault.endswith("in order") else KILL)

    async def _processes(self, fault: str) -> list[str]:
        """Whom it strikes, where the plan does not say."""
        if fault.startswith("owner"):
            # When one was killed just now, the next one takes the log in a moment.
            return await eventually(self._owner, "somebody owns the log", OWNER_S)
        if fault.startswith("writer"):
            return self.crew.writers()
        if server := self.servers.get(fault.partition("'")[0]):
            return [SERVERS[server.server]]
        by_fault = {"tracker killed": [TRACKER], "endpoint killed": [ENDPOINT], "everything killed": self.crew.names}
        return by_fault.get(fault, [])

    def _strike_links(self, nodes: Sequence[str], recovery: contextlib.AsyncExitStack, *, stall: bool) -> None:
        for node in nodes:
            for volume, name in ((placement.DEFAULT_VOLUME, node), (database.VOLUME, DATABASE_NODES[node])):
                if pid := self.crew.find_pid(name):
                    path = get_socket_path(self.data_dir / "bus", link.socket_name(volume, node))
                    self.hits["open link closed"] += recovery.enter_context(links.interrupt(pid, path, stall=stall))

    async def _strike_broker(self, fault: str, recovery: contextlib.AsyncExitStack) -> None:
        assert self.kafka is not None
        if fault == "broker paused":
            pid = int((self.kafka / "broker-1" / "pid").read_text())
            os.kill(pid, STOP)
            recovery.callback(os.kill, pid, CONT)
        else:
            end = brokers.kill_local if fault == "broker killed" else brokers.stop_local
            await asyncio.to_thread(end, self.kafka, 1)
            recovery.push_async_callback(self._start_broker, self.kafka)

    async def _start_broker(self, directory: Path) -> None:
        """A busy machine may take longer than one attempt waits; the next one finds the broker on its way."""
        for _ in range(STARTS - 1):
            with contextlib.suppress(brokers.NoBrokerError):
                await asyncio.to_thread(brokers.start_local, directory)
                return
        await asyncio.to_thread(brokers.start_local, directory)

    def _owner(self) -> list[str]:
        """Who holds the embedded bus's lock: by /proc/locks, whose sixth word is `major:minor:inode`."""
        path = self.data_dir / "bus" / "lock"
        inode = path.stat().st_ino
        for line in Path("/proc/locks").read_text().splitlines():
            fields = line.split()
            if "FLOCK" in fields and fields[5].rpartition(":")[2] == str(inode):
                name = self.crew.find_name(int(fields[4]))
                return [] if name is None else [name]
        return []
