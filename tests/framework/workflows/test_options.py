"""The options that workflows share with functions: `start=`, `filter=` and hooks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.support.workflow_driver import Approved, Order

from sixfold import App, Event, Retry, Run, step, workflow
from sixfold.bus.base import GroupConflictError
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.errors import DeclarationError
from sixfold.publisher import create_record
from sixfold.testing import Harness, ManualClock
from sixfold.worker.takeover import declaration_check

pytestmark = pytest.mark.integrity


def declare(name: str = "notify", on: Any = Order, **options: Any) -> Any:
    async def notify(event: Any, run: Run) -> None:
        pass

    return workflow(on=on, name=name, **options)(notify)


async def list_run_ids(flow: Any, directory: Path, *events: Event) -> list[str]:
    async with Harness(flow, data_dir=directory) as harness:
        await harness.publish(*events)
        await harness.until_idle()
        return [info.id for info in await harness.client.list_runs(flow)]


@pytest.mark.parametrize(("start", "run_ids"), [("earliest", ["new", "old"]), ("latest", ["new"])])
async def test_a_new_workflow_needs_start_if_its_topic_has_events(
    start: str, run_ids: list[str], tmp_path: Path
) -> None:
    assert await list_run_ids(declare(), tmp_path, Order(order_id="old")) == ["old"]
    with pytest.raises(
        DeclarationError, match=r'renamed\.route: the topic driver\.order already has 1 event.*start="earliest"'
    ):
        await list_run_ids(declare("renamed"), tmp_path)
    assert await list_run_ids(declare("renamed", start=start), tmp_path, Order(order_id="new")) == run_ids
    assert await list_run_ids(declare("renamed"), tmp_path) == run_ids


async def test_a_workflow_that_has_seen_its_topic_empty_needs_no_start(tmp_path: Path) -> None:
    async with Harness(declare(), data_dir=tmp_path) as harness:
        await harness.stop()
        await harness.publish(Order())
    assert await list_run_ids(declare(), tmp_path) == ["o-1"]


async def test_an_event_between_the_start_and_the_first_worker_is_new(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_start = declaration_check.check_start

    async def publish_and_check(bus: Any, declared: Any, *args: Any) -> None:
        if declared.guarded_topics:
            await bus.publish([create_record(Order(), source="/test", clock=ManualClock())])
        await check_start(bus, declared, *args)

    monkeypatch.setattr(declaration_check, "check_start", publish_and_check)
    assert await list_run_ids(declare(), tmp_path) == ["o-1"]


async def test_a_renamed_entity_does_not_repeat_its_signals(tmp_path: Path) -> None:
    await list_run_ids(declare(signal_with_start=Approved), tmp_path, Approved())
    with pytest.raises(DeclarationError, match=r"the topic driver\.approved already has 1 event"):
        await list_run_ids(declare("renamed", signal_with_start=Approved), tmp_path)


class UserMade(Event, key="order_id", partitions=2):
    order_id: str


async def test_two_workflows_with_one_name_report_the_clash(tmp_path: Path) -> None:
    async with Harness(declare(on=UserMade), data_dir=tmp_path) as harness:
        assert await harness.bus.count_partitions(["user.made"]) == {"user.made": 2}
        with pytest.raises(GroupConflictError):
            await list_run_ids(declare(), tmp_path)


async def test_a_filter_selects_starts_and_no_signals() -> None:
    @workflow(signals=[Approved], filter={"value": {"cents": [{"numeric": [">", 100]}]}})
    async def review(order: Order, run: Run) -> None:
        await run.receive(Approved)

    async with Harness(review) as harness:
        await harness.publish(Order(order_id="small"), Order(cents=500), Approved())
        await harness.until_idle()
        assert [(info.id, info.status) for info in await harness.client.list_runs(review)] == [("o-1", "completed")]
    with pytest.raises(FunctionDefinitionError, match=r"filter: .*note"):
        declare(signals=[Approved], filter={"value": {"note": ["a"]}})


async def test_hooks_run_around_each_attempt_and_not_around_the_router() -> None:
    calls: list[Any] = []
    threads: set[int] = set()

    async def trace(argument: int, ctx: Any) -> AsyncIterator[None]:
        calls.append((argument, ctx.attempt))
        yield

    def use_transaction(argument: int, ctx: Any) -> Iterator[None]:
        threads.add(threading.get_ident())
        try:
            yield
        except ConnectionError:
            calls.append("rollback")
        else:
            calls.append("commit")

    @step(retry=Retry(attempts_max=2))
    def save(cents: int, ctx: Any) -> None:
        assert threading.get_ident() in threads
        if ctx.attempt == 1:
            raise ConnectionError

    @workflow(steps=[save], around=use_transaction)
    async def keep(order: Order, run: Run) -> None:
        await run.step(save, order.cents)

    async with Harness(App("shop", functions=[keep], around=trace)) as harness:
        await harness.publish(Order())
        await harness.until_idle()
    assert calls == [(5, 1), "rollback", (5, 2), "commit"]
    assert threading.get_ident() not in threads
    with pytest.raises(FunctionDefinitionError, match="cannot be around the async hook"):
        declare(steps=[save], around=[use_transaction, trace])


async def test_an_error_that_arrives_as_its_base_class_is_logged() -> None:
    async def look_up() -> None:
        await asyncio.sleep(0)
        raise KeyError

    @workflow(steps=[look_up], raises=[LookupError])
    async def find(order: Order, run: Run) -> None:
        await run.step(look_up)

    with capture_logs() as logs:
        async with Harness(find) as harness:
            await harness.publish(Order())
            await harness.until_idle()
    assert any("`except KeyError` does not catch it" in log["event"] for log in logs)


async def test_a_hook_that_yields_twice_does_not_repeat_a_step_that_has_succeeded(tmp_path: Path) -> None:
    calls: list[str] = []

    async def hook(argument: Any, ctx: Any) -> AsyncIterator[None]:
        yield
        yield

    async def charge() -> None:
        calls.append("charge")

    @workflow(steps=[charge], around=hook)
    async def pay(order: Order, run: Run) -> None:
        await run.step(charge)

    for events in ([Order()], []):
        async with Harness(pay, data_dir=tmp_path) as harness:
            await harness.publish(*events)
            await harness.until_idle()
            assert "must yield exactly once" in str(await harness.client.get_run(pay, Order().order_id).describe())
    assert calls == ["charge"]
