"""A trace follows each path by which the framework passes an event on, and says what it did not read."""

from __future__ import annotations

import datetime
import operator
from collections.abc import Iterable
from pathlib import Path

import pytest
from tests.support import naming

from sixfold import Context, Event, PermanentError, Retry, Run, TemporaryError, Tumbling, function, workflow
from sixfold.bus import open_bus
from sixfold.bus.base import Bus, NewRecord, TopicPartition, TopicSpec
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation import request_reply
from sixfold.operations.search.trace import FunctionInfo, Trace, Tracer
from sixfold.process import Process
from sixfold.testing import Harness
from sixfold.testing.harness import ManualClock
from sixfold.worker.failures.dead_letters import DeadLetters, create_placeholder
from sixfold.workflows.client import RunControl, RunNotFoundError, open_workflow
from sixfold_events.records.type_registry import TypeRegistry


class Placed(Event, topic="placed", key="order", format="json"):
    order: str
    customer: str


class Billed(Event, topic="billed", key="customer"):
    customer: str


class Reminded(Event, topic="reminded", key="customer"):
    customer: str


class Totalled(Event, topic="totalled"):
    count: int


@function(on=Placed, key_by={Placed: "customer"}, emits=[Billed, Reminded], timers=True)
async def bill(placed: Placed, ctx: Context) -> None:
    ctx.emit(Billed(customer=placed.customer))
    ctx.schedule(datetime.timedelta(hours=1), Reminded(customer=placed.customer))


@function(on=Reminded, retry=Retry(attempts_max=2, backoff_s=60, mode="topic"))
async def remind(reminded: Reminded, ctx: Context) -> None:
    raise TemporaryError("no mail today")


@function(on=Placed, replies=Totalled)
async def quote(placed: Placed, ctx: Context) -> Totalled:
    if placed.customer == "eve":
        raise PermanentError("no price")
    return Totalled(count=1)


HOURS = Tumbling(
    name="hours",
    size_s=3600,
    grace_s=0,
    idle_s=0,
    initial=0,
    add=operator.add,
    result=lambda window: Totalled(count=window.value),
)


@function(on=Billed, windows=HOURS, emits=Totalled)
async def total(billed: Billed, ctx: Context) -> None:
    await ctx.window(HOURS).add(billed.customer, ctx.record.timestamp_ms, 1)


async def trace(harness: Harness, subject: str, functions: Iterable[AnyFunction], timeout_s: float = 60) -> Trace:
    await harness.until_idle()
    infos = [
        FunctionInfo(declared.name, declared.topics, declared.output_topics, [spec.name for spec in declared.windows])
        for declared in key_by.expand(functions)
    ]
    return await Tracer(harness.process, await harness.bus.topics(), infos, timeout_s=timeout_s).trace(subject)


def outline(result: Trace) -> list[str]:
    return [
        f"{'.' * node.depth}{node.record.topic if node.record and node.kind == 'event' else node.kind} {node.function}"
        for node in result.nodes
    ]


@pytest.mark.parametrize("is_foreign", [False, True])
async def test_every_id_and_position_leads_to_the_same_tree(is_foreign: bool) -> None:
    functions = (bill, remind)
    async with Harness(*functions, allow_dead_letters=True) as harness:
        if is_foreign:
            await harness.publish_records(NewRecord("placed", b'{"order": "o-1", "customer": "ada"}', b"o-1"))
        else:
            await harness.publish(Placed(order="o-1", customer="ada"))
        await harness.publish(Placed(order="o-2", customer="bob"))
        start = ["placed " if is_foreign else "placed /test", ".copy bill", ".billed bill"]
        assert sorted(outline(await trace(harness, "o-1", functions))) == sorted([*start, ".timer bill"])
        await harness.advance(4000)
        async with DeadLetters(harness.bus, remind) as letters:
            await letters.redrive(None, rate_per_s=1000)
        await harness.advance(1)
        await harness.advance(100)
        result = await trace(harness, "o-1", functions)
        failures = [f"..{kind} remind" for kind in ("retry", "dead letter", "redrive", "retry", "dead letter")]
        assert sorted(outline(result)) == sorted([*start, ".reminded bill", *failures])
        assert [node.detail for node in result.nodes if node.kind == "dead letter"] == [
            "TemporaryError: no mail today (attempt 2); redriven or discarded since",
            "TemporaryError: no mail today (attempt 2)",
        ]
        assert result.gaps == []
        for node in result.nodes:
            assert node.record is not None
            for subject in (node.ids[0], f"{node.record.topic}:{node.record.partition}:{node.record.offset}"):
                assert sorted(outline(await trace(harness, subject, functions))) == sorted(outline(result)), subject


async def test_replies_follow_their_requests() -> None:
    async with Harness(quote, allow_dead_letters=True) as harness:
        await harness.client.request(Placed(order="o-1", customer="ada"))
        headers = [(request_reply.HEADER, b"0")]
        await harness.publish_records(NewRecord("placed", b'{"order": "o-2", "customer": "eve"}', b"o-2", headers))
        assert outline(await trace(harness, "o-1", [quote])) == ["placed /test", ".system.replies quote"]
        failed = outline(await trace(harness, "o-2", [quote]))
        assert sorted(failed) == [".dead letter quote", ".system.replies quote", "placed "]


async def test_an_event_leads_to_the_result_of_its_window() -> None:
    async with Harness(bill, total) as harness:
        for order in ("o-1", "o-2"):
            await harness.publish(Placed(order=order, customer="ada"), Placed(order="o-3", customer="bob"))
            await harness.until_idle()
            await harness.advance(7200)
        results = []
        for order in ("o-1", "o-2"):
            result = await trace(harness, order, [bill, total])
            assert [line for line in outline(result) if "total" in line] == ["..window total", "...totalled total"]
            results += [node.ids[0] for node in result.nodes if node.depth == 3]
        assert results[0] != results[1]
        assert outline(await trace(harness, results[0], [bill, total])) == ["window total", ".totalled total"]


class Approved(Event, topic="approved"):
    order: str


async def reserve(placed: Placed) -> None:
    pass


@workflow(on=Billed, by="customer", emits=[Reminded])
async def notify(billed: Billed, run: Run) -> None:
    run.emit(Reminded(customer=billed.customer))


@workflow(on=Placed, by="order", steps=[reserve], signals=[Approved], emits=[Totalled], children=[notify])
async def fulfil(placed: Placed, run: Run) -> None:
    await run.step(reserve, placed)
    await run.receive(Approved)
    run.emit(Totalled(count=1))
    await run.child(notify, Billed(customer=placed.customer))
    await run.step(reserve, placed)
    await run.receive(Approved)


async def test_a_run_is_one_node_with_its_signals_effects_and_children() -> None:
    async with Harness(fulfil) as harness:
        await harness.publish(Placed(order="o-1", customer="ada"), Placed(order="o-2", customer="bob"))
        await harness.until_idle()
        await harness.advance(1)
        [signal] = await harness.publish(Approved(order="o-1"))
        for subject in ("o-1", "ada", "approved:{}:{}".format(*signal[1:])):
            result = await trace(harness, subject, [])
            effects = ["..run notify", "...reminded notify", "..totalled fulfil"]
            expected = ["placed /test", ".run fulfil", *effects, "approved /test", ".run fulfil"]
            assert sorted(outline(result)) == sorted(expected)
            details = [node.detail for node in result.nodes if node.kind == "run"]
            assert details == ["running", "completed", f"gets signal {Approved.__event__.type}"]
            assert result.gaps == []


def list_details(result: Trace, kind: str) -> list[str]:
    return [node.detail for node in result.nodes if node.kind == kind]


@workflow(on=Placed, by="order", signals=[Approved])
async def approve(placed: Placed, run: Run) -> None:
    await run.receive(Approved)


async def test_a_signal_that_no_run_got_says_why() -> None:
    signal = f"signal {Approved.__event__.type}"
    async with Harness(approve) as harness:
        await harness.publish(Approved(order="o-1"))
        assert f"{signal} waits for the start" in list_details(await trace(harness, "o-1", []), "run")
        with pytest.raises(RunNotFoundError, match=rf"wait for its start: {Approved.__event__.type} \(1\)"):
            await RunControl(await open_workflow(harness.process, "approve"), "o-1").read()
        for event in (Placed(order="o-1", customer="ada"), Approved(order="o-1")):
            await harness.publish(event)
            await harness.until_idle()
        details = list_details(await trace(harness, "o-1", []), "run")
        assert sorted(details) == [
            "completed",
            f"gets {signal}",
            f"{signal} is not received, because the run has ended",
        ]
        assert len(list_details(await trace(harness, "o-1", []), "dead letter")) == 1
        assert len(await harness.dead_letters(approve)) == 1


async def test_dead_letters_with_another_key_are_inferred_from_their_values_or_named() -> None:
    async with Harness(approve, allow_dead_letters=True) as harness:
        await harness.publish(Placed(order="26", customer="ada"))
        values = (b'{"order": 26}', b'{"order": 126}', b"\xff\x34")
        await harness.publish_records(*(NewRecord("approved", value, b"payment") for value in values))
        result = await trace(harness, "26", [])
        [detail] = list_details(result, "dead letter")
        assert detail.endswith("contains '26'")
        [gap] = result.gaps
        assert "dead letters of approve.route that may belong here: 1;" in gap.message
        assert len(list_details(await trace(harness, "126", []), "dead letter")) == 1, "also without a run"
        async with DeadLetters(harness.bus, create_placeholder("approve.route", (), None)) as letters:
            await letters.drop(None)
        result = await trace(harness, "26", [])
        assert (list_details(result, "dead letter"), result.gaps) == ([], [])


@function(on=Placed, emits=[Billed, Reminded], timers=True)
async def charge(placed: Placed, ctx: Context) -> None:
    ctx.emit(Billed(customer=placed.customer))
    ctx.schedule(datetime.timedelta(days=1), Reminded(customer=placed.customer))


async def test_a_record_does_not_inherit_the_effects_of_an_earlier_one_at_its_position(tmp_path: Path) -> None:
    """Both records are ahead of the workers' clock, as those of a producer with a wrong clock are."""
    clock = ManualClock()
    for order, customer in (("o-1", "eve"), ("o-2", "ada")):
        clock.advance(60)
        async with Harness(charge, quote, approve, data_dir=tmp_path, clock=clock, allow_dead_letters=True) as harness:
            value = f'{{"order": "{order}", "customer": "{customer}"}}'.encode()
            await harness.publish_records(NewRecord("placed", value, b"shop", (), 0, round(clock.now() + 30) * 1000))
            await harness.until_idle()
            if order == "o-2":
                new, old = [await trace(harness, subject, [charge]) for subject in ("o-2", "o-1")]
        async with open_bus("embedded:", data_dir=tmp_path) as log:
            await log.delete_topic("placed")
    assert sorted(outline(new)) == [".billed charge", ".run approve", ".timer charge", "placed "]
    assert sorted(outline(old)) == [".billed charge", ".dead letter quote", ".run approve", "missing "]


async def test_ids_of_other_producers_are_followed_and_gaps_are_named(bus: Bus, names: naming.Names) -> None:
    """These events have causes but no correlation id. One is a duplicate, and two are each other's cause."""
    spec = TopicSpec(name=names("t"), partitions=1)
    await bus.create_topics([spec])
    for event_id, cause in ("a-", "ba", "cb", "cb", "dc", "xy", "yx"):
        headers = [("ce_id", event_id.encode()), ("ce_causationid", cause.strip("-").encode())]
        await bus.publish([NewRecord(spec.name, b"{}", None, headers)])
    process = Process(name="trace", data_dir=Path(), registry=TypeRegistry(), bus=bus)

    async def run(subject: str, functions: list[FunctionInfo], timeout_s: float = 600) -> tuple[list[str], list[str]]:
        result = await Tracer(process, {spec.name: spec}, functions, timeout_s=timeout_s).trace(subject)
        lines = [f"{node.depth} {node.kind} {''.join(node.ids[:1])}".strip() for node in result.nodes]
        return lines, [gap.reason for gap in result.gaps]

    effects = ["1 event b", "2 event c", "3 duplicate c", "3 event d"]
    assert await run("b", []) == (["0 event a", *effects], [])
    assert await run("b", [], timeout_s=0) == ([], ["limit"])
    reader = FunctionInfo(names("f"), [spec.name], ["hidden"], [])
    assert await run("x", [reader]) == (["0 event x", "1 event y", "2 waiting", "1 waiting"], ["unreadable"])
    await bus.delete_records(TopicPartition(spec.name, 0), 1)
    assert await run("d", []) == (["0 missing a", *effects], ["retention"])
    unreadable = await Tracer(process, {names("gone"): TopicSpec(name=names("gone"))}, [], timeout_s=600).trace("a")
    assert [gap.reason for gap in unreadable.gaps] == ["unreadable"]
