"""Canaries of real workers: the verdict on each kind of bad version, and releases under load with `kill -9`."""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from bench.serverless import canaries, ledger_checker, releases
from bench.serverless.ledger import Entry, Posted
from tests.cloud.serverless.hosts import Host
from tests.support import naming, waiting
from tests.support.records import create_topic

from sixfold.bus.base import Bus, NewRecord
from sixfold.machine import clock as clocks
from sixfold.worker.control import pause
from sixfold_functions.serverless.canary import duration
from sixfold_functions.serverless.canary.watch import Verdict, watch
from sixfold_functions.serverless.model import Canary, CanaryTime, Comparison, Declaration

SOURCE = """
import asyncio, datetime, os
from sixfold import Context, Event, PermanentError, function

class Placed(Event, topic="{topic}", format="json"):
    pass

@function(name="{function}", on=Placed)
async def count(order: Placed, ctx: Context) -> None:
    {statement}
"""
embedded_only = pytest.mark.parametrize("bus_location", ["embedded"], indirect=True)


@contextlib.asynccontextmanager
async def publishing(bus: Bus, topic: str, partitions: range) -> AsyncIterator[None]:
    async def publish() -> None:
        while True:
            await bus.publish([NewRecord(topic, b"{}", partition=number) for number in partitions])
            await asyncio.sleep(0.02)

    task = asyncio.create_task(publish())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def run_canary(
    host: Host, names: naming.Names, statement: str, *, partitions: int = 3, first_used: int = 0, canary_s: int = 100
) -> Verdict:
    """Returns the verdict on a version whose handler is `statement`. It gets partition 0."""
    bus = host.process.require_bus()
    function = names("count")
    topic = await create_topic(bus, names("orders"), partitions)
    declarations = [Declaration(name=function, topics=(topic,))]
    stable, candidate = [
        await host.publish_version(SOURCE.format(topic=topic, function=function, statement=body), declarations)
        for body in ("pass", statement)
    ]

    async def on_progress(comparisons: tuple[Comparison, ...]) -> None:
        assert [comparison.function for comparison in comparisons] == [function]

    async with publishing(bus, topic, range(first_used, partitions)):
        await host.release(stable)
        await waiting.eventually(lambda: has_handled(bus, function, 100), "the old version has a past")
        started_at_ms = clocks.now_ms(host.process.clock)
        await host.move_alias(
            stable, Canary(number=candidate.number, weight=0.3, partitions=(0,), stops_at_dead_letter=(function,))
        )
        period = duration.Trial(canary_s, CanaryTime())
        return await watch(host.process, "shop", started_at_ms=started_at_ms, trial=period, on_progress=on_progress)


async def has_handled(bus: Bus, function: str, count: int) -> bool:
    return sum((await bus.committed(function)).values()) >= count


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("statement", "partitions", "reason"),
    [
        ("raise PermanentError('a bug')", 3, "would become a dead letter: PermanentError: a bug"),
        ("raise KeyError('a bug')", 1, "keeps failing|events failed"),
        ("os._exit(3)", 3, "crashed 3 times"),
        ("await asyncio.sleep(0.2)", 3, "each takes"),
        ("await asyncio.sleep(1000)", 3, "no event was finished|events failed"),
    ],
)
async def test_a_worse_canary_fails(
    host: Host, names: naming.Names, statement: str, partitions: int, reason: str
) -> None:
    """One case for each kind of evidence. `test_verdict.py` covers the rules."""
    assert re.search(reason, (await run_canary(host, names, statement, partitions=partitions)).reason)


@pytest.mark.slow
@embedded_only
async def test_a_canary_without_events_is_untested(
    host: Host, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(duration, "EVIDENCE_S", 0)
    verdict = await run_canary(host, names, "os._exit(3)", first_used=1, canary_s=1)
    assert (verdict.is_untested, "waited in vain for 5 successful events" in verdict.reason) == (True, True)


@pytest.mark.slow
@embedded_only
async def test_a_canary_does_not_pass_while_it_cannot_run_or_before_it_has_tried_the_waiting_events(
    host: Host, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    bus = host.process.require_bus()
    clock = host.process.clock
    function = names("count")
    topic = await create_topic(bus, names("orders"), 2)
    declarations = [Declaration(name=function, topics=(topic,))]
    stable, candidate = [
        await host.publish_version(SOURCE.format(topic=topic, function=function, statement=body), declarations)
        for body in ("pass", "await asyncio.sleep(1); raise PermanentError('a bug')")
    ]
    await host.release(stable, Canary(number=candidate.number, weight=0.5, stops_at_dead_letter=(function,)))

    async def judge(obstacle: str | None = None) -> str:
        """Returns the verdict on a canary whose time is up. Its wait ends once the trial reports `obstacle`."""
        monkeypatch.setattr(duration, "LOST_S_MAX", 100)
        period = duration.Trial(0, CanaryTime())

        async def on_progress(comparisons: tuple[Comparison, ...]) -> None:
            if obstacle is not None and obstacle in period.time.obstacle:
                monkeypatch.setattr(duration, "LOST_S_MAX", 1)

        verdict = await watch(host.process, "shop", started_at_ms=0, trial=period, on_progress=on_progress)
        return verdict.reason

    await pause.write(bus, function, pause.Pause(since_ms=clocks.now_ms(clock)))
    assert re.search("could not be tested.*is paused", await judge("is paused"))
    await host.stop(kill=True)
    await pause.resume(bus, function)
    await waiting.wait_until_equal(lambda: bus.list_members(function), [])
    assert re.search("could not be tested.*no worker", await judge("no worker"))
    await bus.publish([NewRecord(topic, b"{}", partition=0)])
    await host.start()
    assert "a bug" in await judge()


@pytest.mark.slow
@pytest.mark.long
@embedded_only
async def test_events_before_the_start_of_a_function_do_not_hold_back_its_canary(
    host: Host, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    bus = host.process.require_bus()
    function = names("count")
    topic = await create_topic(bus, names("orders"), 2)
    await bus.publish([NewRecord(topic, b"{}", partition=0)])
    start = f"start=datetime.datetime.fromtimestamp({host.process.clock.now() + 0.002}, datetime.UTC)"
    source = SOURCE.format(topic=topic, function=function, statement="pass").replace("on=Placed", f"on=Placed, {start}")
    declarations = [Declaration(name=function, topics=(topic,))]
    stable, candidate = [await host.publish_version(source, declarations) for _ in range(2)]
    await host.release(stable, Canary(number=candidate.number, weight=0.5))
    monkeypatch.setattr(duration, "LOST_S_MAX", 20)
    period = duration.Trial(2, CanaryTime(), allow_untested=True)
    verdict = await watch(host.process, "shop", started_at_ms=0, trial=period, on_progress=lambda _: asyncio.sleep(0))
    assert verdict.reason == ""


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
async def test_a_rollback_lets_a_call_end_that_outlasts_the_stop_timeout(host: Host, names: naming.Names) -> None:
    bus = host.process.require_bus()
    function = names("count")
    topic = await create_topic(bus, names("orders"), 2)
    await host.stop()
    host.variables["SIXFOLD_STOP_TIMEOUT_S"] = "0.1"
    await host.start()
    declarations = [Declaration(name=function, topics=(topic,))]
    slow = "print('it starts')\n    await asyncio.sleep(3)\n    print('it ends')"
    stable, candidate = [
        await host.publish_version(SOURCE.format(topic=topic, function=function, statement=body), declarations)
        for body in ("print('it is repeated')", slow)
    ]
    await host.release(stable, Canary(number=candidate.number, weight=0.5))
    await bus.publish([NewRecord(topic, b"{}", partition=0)])
    await waiting.eventually(lambda: "it starts" in host.read_logs(), "the canary has the event")
    await host.release(stable)
    await waiting.eventually(lambda: has_handled(bus, function, 1), "it is handled")
    assert re.findall("it (starts|ends|is repeated)", host.read_logs()) == ["starts", "ends"]


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
async def test_releases_and_rollbacks_under_load_and_kills_lose_nothing_and_keep_the_order(tmp_path: Path) -> None:
    outcome = await releases.run_releases(tmp_path, "embedded:", releases.plan_steps(3, 4, random.Random(1)), 1)
    assert [outcome.values[name] for name in releases.VIOLATIONS] == [0, 0, 0, 0]
    assert outcome.details["redriven"] > 0
    assert len(outcome.details["kills"]) == len(releases.TARGETS)


@pytest.mark.parametrize(
    ("handled", "redriven", "violations"),
    [
        ([(0, 1), (1, 2), (2, 3)], (), {}),
        ([(0, 1), (2, 2)], (), {"lost": 1}),
        ([(0, 1), (2, 2), (1, 3)], (), {"out_of_order": 1}),
        ([(0, 1), (2, 2), (1, 3)], (1,), {}),
        ([(0, 1), (1, 1), (2, 2)], (), {"wrong_totals": 1}),
        ([(0, 1), (1, 2), (1, 3), (2, 4)], (), {"wrong_totals": 1}),
    ],
)
def test_the_benchmark_notices_each_violation(
    handled: list[tuple[int, int]], redriven: tuple[int, ...], violations: dict[str, int]
) -> None:
    """`handled` has the sequence number and the total of each result."""
    entries = [Entry(account="a", sequence=number, amount=1, is_poison=False, published_s=0) for number in range(3)]
    results = [
        Posted(account="a", function="clean", sequence=number, total=total, version=1, handled_s=0)
        for number, total in handled
    ]
    assert +ledger_checker.count_violations(entries, results, redriven) == violations


@pytest.mark.parametrize(
    ("phases", "violations"),
    [
        ("start end", {}),
        ("start end start end", {"calls_cancelled": 1}),
        ("start start end end", {"calls_cancelled": 1, "ran_twice_at_once": 1}),
    ],
)
def test_the_benchmark_notices_a_repeated_call(phases: str, violations: dict[str, int]) -> None:
    lines = [canaries.CallLine(0, phase, at_s) for at_s, phase in enumerate(phases.split())]
    assert +canaries.count_call_violations(lines) == violations
