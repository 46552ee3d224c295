"""A pattern reads each topic that belongs to no function, and a cycle that only patterns close ends visibly."""

from __future__ import annotations

import asyncio
import dataclasses
import re
from pathlib import Path

import pytest
from tests.support import naming
from tests.support.waiting import eventually

from sixfold import App, Batch, BatchContext, Context, Retry, function
from sixfold.bus.base import Bus, Cleanup, NewRecord, TopicPartition, TopicSpec
from sixfold.declaration.functions import AnyFunction
from sixfold.process import Process
from sixfold.testing import Harness
from sixfold.testing.harness import LIMITS as DEFAULT_LIMITS
from sixfold.worker import lifecycle
from sixfold.worker.control import topic_monitor
from sixfold_events.records.type_registry import TypeRegistry

pytestmark = pytest.mark.integrity
LIMITS = dataclasses.replace(DEFAULT_LIMITS, topics_s=0.05)


async def list_sources(bus: Bus, pattern: str) -> set[str]:
    reader = function(on=pattern, name="reader")(lambda value: None)
    return set(reader.resolve_sources(await topic_monitor.list_source_candidates(bus, reader)))


async def test_a_pattern_matches_topics_that_only_end_like_those_of_a_function(bus: Bus, names: naming.Names) -> None:
    topics = [f"{names('pay')}.{suffix}" for suffix in ("card", "retry", "dlq", "by-key", "orders.changelog")]
    cleanups = [Cleanup.COMPACT if topic.endswith("changelog") else Cleanup.DELETE for topic in topics]
    await bus.create_topics(
        [TopicSpec(name=name, partitions=1, cleanup=cleanup) for name, cleanup in zip(topics, cleanups, strict=True)]
    )
    await bus.publish([NewRecord(topic, b"{}", b"key") for topic in topics])
    assert await list_sources(bus, f"{names('pay')}.*") == set(topics)


@pytest.mark.parametrize("options", [{}, {"tables": "rows", "key_by": "id"}], ids=["stateless", "state"])
async def test_a_pattern_skips_the_topics_of_another_application_s_function(
    bus: Bus, names: naming.Names, tmp_path: Path, options
) -> None:
    name = names("pay")

    async def pay(order: dict, ctx: Context) -> None:
        if order["id"] == "bad":
            raise RuntimeError("fails")
        if options:
            ctx.table("rows").put(ctx.key, 1)

    retry = Retry(mode="in_place" if options else "topic", attempts_max=2, backoff_s=0.01)
    declared = function(on=f"{name}.in", name=name, retry=retry, ordering="partition", **options)(pay)
    await bus.create_topics([TopicSpec(name=f"{name}.in", partitions=1)])
    await bus.publish([NewRecord(f"{name}.in", b'{"id": "%b"}' % key, key) for key in (b"good", b"bad")])
    process = Process(name="test", data_dir=tmp_path / "pay", registry=TypeRegistry([]), bus=bus)
    await lifecycle.create_topics(bus, [declared])
    assert await list_sources(bus, f"{name}.*") == {f"{name}.in"}
    task = asyncio.create_task(lifecycle.run_functions(process, [declared], stopping=process.stopping, tunes_gc=False))

    async def has_dead_letter() -> bool:
        return (await bus.offsets(TopicPartition(f"{name}.dlq", 0))).end > 0

    await eventually(has_dead_letter, "the bad order is a dead letter")
    process.stopping.set()
    await task
    await process.resources.close()
    assert await list_sources(bus, f"{name}.*") == {f"{name}.in"}


async def test_a_topic_with_such_an_ending_is_read_from_its_first_record() -> None:
    topics = []

    @function(on="pay.*")
    async def audit(value: dict, ctx: Context) -> None:
        topics.append(ctx.record.topic)

    async with Harness(audit, limits=LIMITS, topics=[TopicSpec(name="pay.retry")]) as harness:
        for topic in ("pay.card", "pay.retry", "pay.dlq"):
            await harness.publish({}, topic=topic)
            await harness.until_idle()
    assert topics == ["pay.card", "pay.retry", "pay.dlq"]


def forward(
    name: str, on: object, calls: list[int], *, step: int = 0, rounds: int = 10**9, kind: str = "async"
) -> AnyFunction:
    """Writes each number, increased by `step`, to `logs.NAME`."""

    def handle(number: int, ctx: Context) -> None:
        calls.append(number)
        assert len(calls) < 1_000
        if kind == "timer":
            ctx.schedule(0.001, number + step)
        elif number < rounds:
            ctx.emit(number + step)

    async def handle_async(number: int, ctx: Context) -> None:
        handle(number, ctx)

    async def handle_batch(numbers: list[int], ctx: BatchContext) -> None:
        for index, number in enumerate(numbers):
            handle(number, ctx[index])

    options = {"batch": Batch(window_s=0), "delivery": "at-least-once"} if kind == "batch" else {}
    options |= {"timers": True} if kind == "timer" else {}
    handler = {"plain": handle, "batch": handle_batch}.get(kind, handle_async)
    return function(on=on, emits=f"logs.{name}", name=name, retry=Retry(attempts_max=1), **options)(handler)


async def run_cycle(*functions: AnyFunction) -> list[str]:
    """Returns the errors of the dead letters."""
    async with Harness(*functions, limits=LIMITS) as harness:
        await harness.publish(0, topic="logs.web")
        await harness.until_idle()
        return [letter.error_message for declared in functions for letter in await harness.dead_letters(declared)]


@pytest.mark.parametrize(
    ("inputs", "options"),
    [
        (["logs.*", "logs.*"], {}),
        (["logs.*", "logs.*"], {"step": 1}),
        (["logs.*", "logs.*"], {"kind": "plain"}),
        (["logs.*", "logs.*"], {"kind": "batch"}),
        (["logs.*", re.compile(r"logs\..*"), "logs.*"], {}),
        (["logs.*", "logs.f0"], {"step": 1}),
    ],
)
async def test_a_cycle_through_patterns_ends_in_a_dead_letter(inputs, options) -> None:
    calls = []
    errors = await run_cycle(*(forward(f"f{index}", on, calls, **options) for index, on in enumerate(inputs)))
    assert errors
    assert all("return to it in a cycle" in error for error in errors)


async def test_a_cycle_through_patterns_and_timers_ends_too() -> None:
    functions = [forward(name, "logs.*", [], kind="timer") for name in ("errors", "slow")]
    async with Harness(*functions, limits=LIMITS) as harness:
        await harness.publish(0, topic="logs.web")
        for _ in range(8):
            await harness.until_idle()
            await harness.advance(1)
        errors = [letter.error_message for declared in functions for letter in await harness.dead_letters(declared)]
    assert errors
    assert all("return to it in a cycle" in error for error in errors)


async def test_a_cycle_through_two_applications_ends_too(tmp_path: Path) -> None:
    calls = []
    for name in ["errors", "slow"] * 4:
        async with Harness(
            App(name, [forward(name, "logs.*", calls)]), data_dir=tmp_path, limits=LIMITS, allow_dead_letters=True
        ) as harness:
            if not calls:
                await harness.publish(0, topic="logs.web")
            await harness.until_idle()
            letters = await harness.records(f"{name}.dlq")
    assert len(calls) == 10
    assert len(letters) == 1


@pytest.mark.parametrize(
    ("inputs", "rounds", "count"),
    [
        (["logs.*", "logs.*"], 10, 22),
        ([["logs.*", "logs.f1"], "logs.f0"], 100, 101),
        ([["logs.*", "logs.f1"], "logs.*"], 100, 202),
        ([["logs.web", "logs.f1"], "logs.f0"], 100, 101),
        (["logs.web", "logs.*"], 100, 3),
    ],
    ids=["short", "named beside the pattern", "named in one of two", "only names", "only its inputs"],
)
async def test_a_loop_that_ends_is_not_cut(inputs, rounds: int, count: int) -> None:
    calls = []
    assert not await run_cycle(
        *(forward(f"f{index}", on, calls, step=1, rounds=rounds) for index, on in enumerate(inputs))
    )
    assert len(calls) == count
