"""Acknowledged appends of 300 bytes: ours on Kafka and on the embedded bus, beside etcd, MariaDB and six bare files."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path

from bench.runtime import rounds
from bench.runtime.lab import Lab
from bench.runtime.outcome import Outcome
from bench.runtime.sides import start_process
from bench.volume import etcd, mariadb, turns
from bench.volume.job import Job
from bench.volume.measured import SECONDS, measure_loads, to_figures
from bench.volume.volumes import Volume, volume, volume_name
from sixfold.bus import open_bus

CLIENTS = (1, 128, 1000)
WARM_CLIENTS = (128, 1)
WARM_TURNS_MAX = 8
WARM_SECONDS = 12.0
WARM_ENOUGH = 0.9
"""A turn that costs this part of the one before it found a broker that was warm."""

RATIOS: dict[str, tuple[str, str]] = {
    "append_128_vs_etcd": ("kafka_128", "etcd_128"),
    "append_1000_vs_etcd": ("kafka_1000", "etcd_1000"),
    "append_128_vs_etcd_python": ("kafka_128", "etcd_python_128"),
    "append_1000_vs_etcd_python": ("kafka_1000", "etcd_python_1000"),
    "append_128_vs_mariadb": ("kafka_128", "mariadb_128"),
    "append_128_vs_mariadb_python": ("kafka_128", "mariadb_python_128"),
    "embedded_128_vs_bare": ("embedded_128", "bare_128"),
}
"""Our rate over theirs; each is named by its side and its number of clients."""
PLAIN: dict[str, str] = {
    "append_p50_ms_1": "kafka_p50_ms_1",
    "fsyncs_per_append_1": "kafka_fsyncs_1",
    "fsyncs_per_append_128": "kafka_fsyncs_128",
}
FIGURES: dict[str, tuple[str, ...]] = {**{name: (figure,) for name, figure in PLAIN.items()}, **RATIOS}
"""What each result is made of."""
RESULTS = tuple(FIGURES)


async def appends(lab: Lab, broker: int | None) -> Outcome:
    """Every result that is wanted; sides that none of them needs have no turn."""
    sides: dict[str, turns.Turn] = {
        "kafka": functools.partial(_kafka, lab, broker),
        "etcd": functools.partial(_etcd, lab, etcd.Cluster.fastest),
        "etcd_python": functools.partial(_etcd, lab, etcd.Cluster.python),
        "mariadb": functools.partial(_mariadb, lab, mariadb.Server.fastest),
        "mariadb_python": functools.partial(_mariadb, lab, mariadb.Server.python),
        "embedded": functools.partial(_embedded, lab),
        "bare": functools.partial(_bare, lab),
    }
    result_names = [name for name in RESULTS if lab.scale.wants(name)]
    needed = {parse_side(figure) for name in result_names for figure in FIGURES[name]}
    if "kafka" in needed and broker is not None:
        await warm(lab, broker)
    values, missing = await turns.run_rounds({name: sides[name] for name in sides if name in needed}, lab.scale.rounds)
    return build_outcome(result_names, values, missing)


async def warm(lab: Lab, broker: int) -> None:
    """Have a broker that was started for this run compile what appends need, until they get no cheaper by it.

    Java's machine interprets what is new to it: an append costs a broker of a minute's age seven times what it costs
    one that has served for some minutes, as those of production have.
    """
    before = dict.fromkeys(WARM_CLIENTS, math.inf)
    for turn in range(WARM_TURNS_MAX):
        async with _temporary_volume(lab, broker, f"warm{turn}") as test_volume:
            figures = await measure_loads(test_volume, WARM_CLIENTS, seconds=WARM_SECONDS * lab.scale.share)
        costs = {clients: figures[f"cpu_us_{clients}"] for clients in WARM_CLIENTS}
        summary = " and ".join(f"{cost:,.0f} us with {clients} clients" for clients, cost in costs.items())
        print(f"  warming the broker: an append takes the processors {summary}", flush=True)
        if all(cost > before[clients] * WARM_ENOUGH for clients, cost in costs.items()):
            return
        before = costs


def build_outcome(
    result_names: Iterable[str], values: Mapping[str, Sequence[float]], missing: Mapping[str, str]
) -> Outcome:
    """The results of the rounds; `missing` says by side why it had no turn."""
    outcome = Outcome()
    for name in result_names:
        lacking = [missing[parse_side(figure)] for figure in FIGURES[name] if parse_side(figure) in missing]
        if lacking:
            outcome.add_missing(name, lacking[0])
        elif name in RATIOS:
            outcome.add_ratio(name, *(values[figure] for figure in FIGURES[name]))
        else:
            outcome.add(name, rounds.figure(values[PLAIN[name]]))
    outcome.details["appends"] = {name: round(rounds.figure(samples).value, 4) for name, samples in values.items()}
    return outcome


def parse_side(figure: str) -> str:
    """Whose turn gives it: its name up to what is measured."""
    side = figure.rpartition("_")[0]
    return side.removesuffix("_p50_ms").removesuffix("_fsyncs")


def _temporary_volume(lab: Lab, broker: int | None, label: str) -> contextlib.AbstractAsyncContextManager[Volume]:
    """A volume of one turn, its topics as in production.

    With little redo kept a broker closes small segments one after the other, and syncs each beside the nodes' own
    fsyncs.
    """
    return volume(lab.bus, lab.directory, volume_name(lab, label), broker=broker, redo_bytes=None)


async def _kafka(lab: Lab, broker: int | None) -> dict[str, float]:
    async with _temporary_volume(lab, broker, "kafka") as test_volume:
        return await measure_loads(test_volume, CLIENTS)


async def _embedded(lab: Lab) -> dict[str, float]:
    """This process owns the bus, as the supervisor does under `sixfold up`; the writer reaches it through its socket."""
    async with (
        _directory(lab) as directory,
        open_bus("embedded:", data_dir=directory) as bus,
        volume(bus, directory, "embedded", broker=os.getpid()) as test_volume,
    ):
        return await measure_loads(test_volume, (128,))


async def _bare(lab: Lab) -> dict[str, float]:
    async with _directory(lab) as directory:
        job = Job(data_dir=str(directory), clients=(128,), seconds=SECONDS, syncs=str(directory / "syncs"))
        async with start_process(job.command()) as running:
            return to_figures(await running.read_report())


async def _etcd(lab: Lab, client: Callable[[etcd.Cluster, int, float], Awaitable[float]]) -> dict[str, float]:
    async with _directory(lab) as directory, etcd.cluster(directory) as cluster:
        return {str(clients): await client(cluster, clients, SECONDS) for clients in CLIENTS[1:]}


async def _mariadb(lab: Lab, client: Callable[[mariadb.Server, int, float], Awaitable[float]]) -> dict[str, float]:
    async with _directory(lab) as directory, mariadb.server(directory) as server:
        return {"128": await client(server, 128, SECONDS)}


@contextlib.asynccontextmanager
async def _directory(lab: Lab) -> AsyncIterator[Path]:
    with tempfile.TemporaryDirectory(dir=lab.directory) as directory:
        yield Path(directory)
