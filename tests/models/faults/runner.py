"""One run: a volume of real processes, clients, faults by a plan, an end in which all is well, and what it was worth."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path

from bench.volume.etcd import free_ports
from tests.models.faults import cell, database, history, links, nemesis, plan
from tests.models.faults.cell import HUB, Zones
from tests.models.faults.crew import CLIENTS, Crew, ProcessExit
from tests.models.faults.history import Progress
from tests.support import brokers, disks
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.machine import clock as clocks
from sixfold_functions.volume import topics
from sixfold_functions.volume.client import VolumeClient
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.tracker import status

LEVEL_S = 120.0
READ_RECORDS = 2_000


async def read_all(data_dir: Path, bus_url: str) -> dict[str, list[bytes]]:
    """Each node's records up to one last append, once all six have that.

    Raises AssertionError where they do not become level, or the tracker does not hear of it.
    """
    registry = load_catalog().registry
    async with open_bus(bus_url, data_dir=data_dir) as bus, VolumeClient(bus, registry=registry) as client:
        last_lsn = (await client.append([b"last"], timeout_s=LEVEL_S)).last_lsn

        async def is_synced() -> bool:
            volume_status = await client.status()
            levels = [node.complete_lsn for node in volume_status.nodes]
            return volume_status.responding_nodes == len(placement.NODES) and min(levels) >= last_lsn

        await eventually(is_synced, f"all six copies have everything up to LSN {last_lsn}", LEVEL_S)

        async def is_tracked() -> bool:
            newest = await topics.read_last_records(bus, placement.topics(placement.DEFAULT_VOLUME).status, 1)
            events = [registry.decode(record.value, record.headers) for record in newest]
            return any(isinstance(event, status.Tracked) and event.durable_lsn >= last_lsn for event in events)

        await eventually(is_tracked, f"the tracker knows LSN {last_lsn} for durable", LEVEL_S)
        return {node: await _records(client, node, last_lsn) for node in placement.NODES}


async def _records(client: VolumeClient, node: str, last_lsn: int) -> list[bytes]:
    records: list[bytes] = []

    async def read_on() -> bool:
        while len(records) < last_lsn:
            count = min(last_lsn - len(records), READ_RECORDS)
            payloads = (await client.read(len(records) + 1, count, node=node, timeout_s=HANG_TIMEOUT_S)).payloads
            if not payloads:
                return False  # level already; that all of it is durable it may hear a moment later
            records.extend(payloads)
        return True

    await eventually(read_on, f"{node} gives everything up to LSN {last_lsn}", LEVEL_S)
    return records


SMALL_NODE = "c1"
SMALL_DISK = "64m"
KAFKA_DISK = "2g"
WARM_S = 120.0
"""Until clients have their first replies, on a busy machine."""
HEALED_S = 180.0
"""Until clients have replies again once all faults are repaired."""
LINK_SHARE_MIN = 0.25
"""With a smaller share of records, a run on the embedded bus says too little about links."""


@dataclasses.dataclass(frozen=True)
class Options:
    bus: str
    seed: int
    minutes: float
    """No round of faults starts after that."""
    rounds: int
    """There are no more than these."""
    directory: Path
    """Everything lies there, the history too; what is on disks of the run's own ends with its cell."""
    inside: bool
    """In a cell."""
    mutation: str
    mysql: bool
    """With a database and its clients."""

    @property
    def history(self) -> Path:
        """What clients saw."""
        return self.directory / "history.jsonl"


@dataclasses.dataclass
class Outcome:
    violations: list[str]
    operations: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """How many ended how."""
    hits: Mapping[str, int] = dataclasses.field(default_factory=dict)
    left_out: Mapping[str, str] = dataclasses.field(default_factory=dict)
    ended: Sequence[ProcessExit] = ()
    records: int = 0
    rounds: int = 0
    mysql: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """The result of `database.Workload.judge`."""
    link_shares: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """For each volume, the share of its records that went over links."""


async def run(options: Options, clock: clocks.Clock, log: Callable[[str], None]) -> Outcome:
    """Run it. Raises AssertionError or SideError where it does not come back once all faults are repaired."""
    data_dir = options.directory / "data"
    data_dir.mkdir(parents=True)
    rejection = "" if options.inside else cell.unavailable_reason() or "the run is not in a cell"
    left_out = {fault.name: rejection for fault in plan.FAULTS if fault.needs_cell and rejection}
    if options.inside and (rejection := _small_disk(options.directory, data_dir)):
        left_out["disk full"] = rejection
    if options.inside:
        cell.ip("link", "set", "lo", "up")
    async with _bus(options) as (url, kafka, zones):
        workload = (
            database.Workload(await database.create(data_dir, url), options.seed, clock) if options.mysql else None
        )
        gateway_port = free_ports(1)[0] if workload else 0
        enter = zones.enter if zones is not None else lambda zone: ()
        crew = Crew(data_dir, url, options.history, str(options.seed), clock, options.mutation, enter, gateway_port)
        injector = nemesis.Nemesis(crew, data_dir, clock, log, left_out, kafka, zones, options.directory / "small")
        try:
            await crew.open()
            progress = Progress(options.history, clock)
            await eventually(lambda: progress.has_all_replies(CLIENTS), "all clients have answers", WARM_S)
            async with workload.running() if workload else contextlib.nullcontext():
                round_count = await _rounds(options, injector, progress, workload, clock, log)
            progress.mark()
            await eventually(lambda: progress.has_all_replies(CLIENTS), "all clients have answers again", HEALED_S)
            await crew.dismiss(CLIENTS)
            records_by_node = await read_all(data_dir, url)
            mysql = await workload.judge() if workload else {}
            link_shares = await _measure_link_shares(options, data_dir, url)
        finally:
            await crew.close()
    operations = history.read(options.history)
    violations = [f"the database has {name} = {mysql[name]}" for name in database.FAULTS if mysql.get(name)]
    violations += [
        f"only {share:.0%} of the records of volume {volume} went over links"
        for volume, share in link_shares.items()
        if share < LINK_SHARE_MIN
    ]
    return Outcome(
        violations=[*violations, *history.find_violations(records_by_node, operations)],
        operations=collections.Counter(operation.outcome for operation in operations),
        hits=injector.hits,
        left_out=left_out,
        ended=crew.ended,
        records=len(records_by_node[placement.NODES[0]]),
        rounds=round_count,
        mysql=mysql,
        link_shares=link_shares,
    )


async def _rounds(
    options: Options,
    injector: nemesis.Nemesis,
    progress: Progress,
    workload: database.Workload | None,
    clock: clocks.Clock,
    log: Callable[[str], None],
) -> int:
    """Strike again and again; between two rounds there is a response. How many there were."""
    started_at_s = clock.monotonic()
    for number, episodes in enumerate(plan.rounds(options.seed, options.bus, mysql=options.mysql), 1):
        if workload:
            await workload.wait_for_commits()
            primary, replica = await workload.database.ready()
            injector.servers = {"primary": primary, "replica": replica}
        past_s = clock.monotonic() - started_at_s
        counts = progress.counts
        if number > options.rounds or past_s > 60 * options.minutes:
            return number - 1
        summary = f"{counts['ok']:,} ok, {counts['info']:,} not known, {counts['fail']:,} failed"
        summary += f"; {workload.commits:,} commits" if workload else ""
        log(f"  round {number}, {past_s:.0f} s of {60 * options.minutes:.0f}: {summary}")
        await injector.strike(episodes)
        progress.mark()
        await eventually(progress.has_any_reply, f"somebody has an answer after round {number}", HEALED_S)
    raise AssertionError("rounds have no end")


async def _measure_link_shares(options: Options, data_dir: Path, bus_url: str) -> dict[str, float]:
    if options.bus != "embedded":
        return {}
    volumes = [placement.DEFAULT_VOLUME, database.VOLUME] if options.mysql else [placement.DEFAULT_VOLUME]
    registry = load_catalog().registry
    async with open_bus(bus_url, data_dir=data_dir) as bus:
        return {volume: round(await links.measure_share(bus, registry, volume), 2) for volume in volumes}


def unmount(options: Options) -> None:
    """Take the run's own disks away, so that its directory can be removed; what lies on them is gone."""
    if options.inside:
        for name in ("small", "kafka"):
            subprocess.run(["umount", "-l", options.directory / name], check=False, capture_output=True)


def _small_disk(directory: Path, data_dir: Path) -> str:
    """Put one node's directory on a small disk. Why not; empty where it was done."""
    small = directory / "small"
    small.mkdir()
    if rejection := disks.mount(small, size=SMALL_DISK):
        return rejection
    (small / SMALL_NODE).mkdir()
    volume = data_dir / "volume" / placement.DEFAULT_VOLUME
    volume.mkdir(parents=True)
    (volume / SMALL_NODE).symlink_to(small / SMALL_NODE)
    return ""


@contextlib.asynccontextmanager
async def _bus(options: Options) -> AsyncIterator[tuple[str, Path | None, Zones | None]]:
    """The bus's URL; of a Kafka of the run's own its directory, and in a cell the zones."""
    if options.bus == "embedded":
        yield "embedded:", None, None
        return
    zones = Zones() if options.inside else None
    directory = options.directory / "kafka"
    directory.mkdir()
    if options.inside:
        disks.mount(directory, size=KAFKA_DISK)  # in memory: a killed broker finds there what it would find on a disk
    try:
        if zones is not None:
            await zones.open()
            os.environ["KAFKA_HOST"] = HUB
        bootstrap = await asyncio.to_thread(brokers.start_local, directory)
        yield f"kafka://{bootstrap}", directory, zones
    finally:
        os.environ.pop("KAFKA_HOST", None)
        await asyncio.to_thread(brokers.kill_local, directory)
        if zones is not None:
            await zones.close()
