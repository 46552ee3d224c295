"""Only a function with `timers=True` gets changelogs for timers. Stored timers do not need the declaration."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from tests.framework.sample_events import Bill, Order

from sixfold import Batch, Context, Retry, Run, function, topics, workflow
from sixfold.bus.base import TopicSpec
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.errors import DeclarationError
from sixfold.operations.replay import invoke
from sixfold.testing import Harness
from sixfold.topics import plan

pytestmark = pytest.mark.integrity

MINUTE = datetime.timedelta(minutes=1)
DAY = datetime.timedelta(days=1)
TIMERS = "remind.sixfold-timers.changelog"
NAMED_TIMERS = "remind.sixfold-named-timers.changelog"


def declare(use: Callable[[Context], None] = lambda ctx: None, **options: Any) -> AnyFunction:
    async def remind(event: Any, ctx: Any) -> None:
        use(ctx[0] if "batch" in options else ctx)

    defaults: dict[str, Any] = {"on": Order, "emits": Bill, "ordering": "partition"}
    return function(**defaults | options)(remind)


@pytest.mark.parametrize("use", [lambda ctx: ctx.schedule(DAY, Bill(number=1)), lambda ctx: ctx.unschedule("1")])
@pytest.mark.parametrize("options", [{}, {"batch": Batch(size=1)}, {"every": DAY}])
async def test_an_undeclared_timer_stops_the_function_and_fails_an_invocation(
    use: Callable[[Context], None], options: dict[str, Any]
) -> None:
    remind = declare(use, delivery="at-least-once", **options)
    async with Harness(remind) as harness:
        await harness.until_idle()
        invocation = await invoke.invoke(remind, Order(number=1), process=harness.process)
        assert "add timers=True" in str(invocation.error)
        await harness.publish(Order(number=1))
        with pytest.raises(DeclarationError, match="add timers=True"):
            await harness.until_idle()
        assert await harness.dead_letters(remind) == []
        assert sum((await harness.bus.lag("remind", ["shop.orders"])).values()) == 1


@pytest.mark.parametrize("delay", [MINUTE, DAY])
@pytest.mark.parametrize("is_named", [False, True])
async def test_stored_timers_fire_without_the_declaration_and_allow_no_new_one(
    delay: datetime.timedelta, is_named: bool, tmp_path: Path
) -> None:
    def schedule(ctx: Context) -> None:
        ctx.schedule(delay, Bill(number=1), **({"name": "1"} if is_named else {}))

    async with Harness(declare(schedule, delivery="at-least-once", timers=True), data_dir=tmp_path) as harness:
        await harness.publish(Order(number=1))
        await harness.until_idle()

    remind = declare(schedule, delivery="at-least-once")
    async with Harness(remind, data_dir=tmp_path) as harness:
        await harness.advance(2 * delay.total_seconds())
        assert len(await harness.emitted(Bill)) == 1
        await harness.publish(Order(number=1))
        with pytest.raises(DeclarationError, match="add timers=True"):
            await harness.until_idle()


def plan_on_kafka(functions: Sequence[AnyFunction], *existing_specs: TopicSpec) -> plan.TopicPlan:
    existing = {spec.name: spec for spec in existing_specs}
    specs = topics.collect_required_topics(functions, {}, existing) | topics.collect_operator_topics(functions)
    specs |= topics.collect_changelogs(functions, Topology(functions), specs | existing)
    return plan.plan(specs.values(), existing)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, set()),
        ({"timers": True}, {TIMERS, NAMED_TIMERS}),
        ({"every": DAY}, {TIMERS}),
        ({"retry": Retry(mode="topic")}, {TIMERS}),
    ],
)
def test_changelogs_are_created_only_for_declared_timers(options: dict[str, Any], expected: set[str]) -> None:
    steps = plan_on_kafka([declare(**options)]).steps
    assert {step.topic for step in steps if step.topic.endswith(".changelog")} == expected


def test_an_existing_changelog_of_undeclared_timers_is_repaired_and_counted() -> None:
    without = plan_on_kafka([declare()])
    topic_plan = plan_on_kafka([declare()], TopicSpec(name=TIMERS, partitions=2))
    assert [step.action for step in topic_plan.steps if step.topic == TIMERS] == ["change", "grow"]
    assert topic_plan.totals.compacted_partitions == without.totals.compacted_partitions + 6


def test_ten_small_functions_fit_into_the_120_compacted_partitions_of_msk_serverless() -> None:
    @workflow(start="earliest")
    async def fulfil(order: Order, run: Run) -> None: ...

    kinds: list[dict[str, Any]] = [{"tables": "totals"}] * 3
    kinds += [{"emits": ()}] * 3
    kinds += [{}, {}, {"timers": True}]
    functions = [declare(name=f"f{number}", **options) for number, options in enumerate(kinds)]
    assert plan_on_kafka([*functions, *fulfil.list_functions()]).totals.compacted_partitions == 94
