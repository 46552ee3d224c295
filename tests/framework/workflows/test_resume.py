"""An operator has a way out of each stuck or failed run, and no step that has succeeded runs again by itself."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import decimal
from pathlib import Path
from typing import Any

import pytest
from tests.support.workflow_driver import Approved, Driver, Order

from sixfold import ChildError, PermanentError, Run, RunNotResumableError, StepContext, StepError, workflow
from sixfold.bus import TopicSpec
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.testing import LIMITS, Harness
from sixfold.workflows import redrive, transition
from sixfold.workflows.failures import StuckError

pytestmark = pytest.mark.integrity
DAY_S = 86400
CALLS: list[str] = []
KEYS: dict[str, set[str]] = {}
BROKEN: set[str] = set()


@pytest.fixture(autouse=True)
def forget_calls() -> None:
    for container in (CALLS, KEYS, BROKEN):
        container.clear()


async def act(name: str, ctx: StepContext) -> str:
    CALLS.append(name)
    KEYS.setdefault(name, set()).add(ctx.event_id)
    if name in BROKEN:
        raise PermanentError("down")
    return name


async def test_a_failed_run_continues_from_its_failed_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transition, "TAIL_BYTES_MAX", 0)
    monkeypatch.setattr(transition, "ROWS_MAX", 2)

    @workflow(steps=[act], signals=[Approved])
    async def ship(order: Order, run: Run) -> list[str]:
        names = [await run.step(act, f"item {number}") for number in range(3)]
        async with asyncio.TaskGroup() as group:
            sleep = group.create_task(asyncio.sleep(20 * DAY_S))
            tasks = [group.create_task(run.step(act, name)) for name in ("charge", "label", "pack")]
        await sleep
        return [*names, *(task.result() for task in tasks), (await run.receive(Approved)).note]

    BROKEN.update(["charge", "pack"])
    async with Harness(ship) as harness:
        handle = await harness.client.start(ship, Order())
        await harness.until_idle()
        await harness.publish(Approved(note="late"))
        await harness.advance(6 * DAY_S)
        BROKEN.clear()
        assert await handle.resume()
        await harness.advance(13 * DAY_S)  # beyond the retention of the failed run
        assert (await handle.describe()).status == "running"
        await harness.advance(2 * DAY_S)
        assert await handle.result() == ["item 0", "item 1", "item 2", "charge", "label", "pack", "late"]
        assert sum(bool(entry.started_ms) for entry in await handle.history()) == len(CALLS)
    assert sorted(CALLS[3:]) == ["charge", "charge", "label", "pack", "pack"]
    assert all(len(keys) == 1 for keys in KEYS.values())


@workflow(steps=[act])
async def pay(order: Order, run: Run) -> None:
    try:
        await run.step(act, run.id)
    except StepError:
        if order.cents == 0:
            async with run.compensation():
                await run.step(act, "release")
        raise


async def test_only_the_runs_of_a_period_continue_and_none_after_a_compensation() -> None:
    BROKEN.update(["old", "new", "saga", "later"])
    async with Harness(pay) as harness:
        moments = []
        for orders in (
            [Order(order_id="old")],
            [Order(order_id="new"), Order(order_id="saga", cents=0)],
            [Order(order_id="later")],
        ):
            moments.append(times.to_datetime(clocks.now_ms(harness.clock)))
            await harness.publish(*orders)
            await harness.advance(datetime.timedelta(hours=1))
        BROKEN.clear()
        CALLS.clear()
        new, saga = await harness.client.resume_failed_runs(pay, since=moments[1], until=moments[2])
        await harness.until_idle()
        assert (new, saga.run_id, CALLS) == (("new", ""), "saga", ["new"])
        assert "after act failed, it started the step act" in saga.problem


class Batch(Order, type="resume.batch"):
    pass


@pytest.mark.parametrize(("cents", "status"), [(5, "completed"), (0, "failed")])
async def test_a_parent_resumes_its_child(cents: int, status: str) -> None:
    @workflow(children=[pay], by="order_id")
    async def parent(batch: Batch, run: Run) -> None:
        await run.child(pay, Order(order_id="child", cents=cents))

    BROKEN.add("child")
    async with Harness(parent) as harness:
        handle = await harness.client.start(parent, Batch())
        await harness.until_idle()
        BROKEN.clear()
        with pytest.raises(RunNotResumableError, match="resume parent/o-1"):
            await harness.client.get_run(pay, "child").resume()
        if status == "failed":
            with pytest.raises(RunNotResumableError, match="its child pay/child cannot continue: after act failed"):
                await handle.resume()
            await handle._send("resume")  # the child rejects it too, and its parent does not wait forever
        else:
            assert await handle.resume()
        await harness.until_idle()
        assert (await handle.describe()).status == status


async def test_a_parent_resumes_all_children_that_an_outage_has_failed() -> None:
    @workflow(children=[pay], by="order_id")
    async def parent(batch: Batch, run: Run) -> None:
        await asyncio.gather(*(run.child(pay, Order(order_id=name)) for name in "ab"))

    BROKEN.update("ab")
    async with Harness(parent, topics=[TopicSpec(name="pay.inbox", partitions=1)]) as harness:
        handle = await harness.client.start(parent, Batch())
        await harness.until_idle()
        BROKEN.clear()
        assert await handle.resume()
        await handle.result()
    assert sorted(CALLS) == ["a", "a", "b", "b"]


async def test_a_compensation_gets_the_error_of_a_child_that_cannot_continue() -> None:
    @workflow(children=[pay], by="order_id")
    async def parent(batch: Batch, run: Run) -> str:
        async with run.compensation():
            with pytest.raises(ChildError) as raised:
                await run.child(pay, Order(order_id="child"))
        return raised.value.error_message

    BROKEN.add("child")
    async with Harness(parent) as harness:
        handle = await harness.client.start(parent, Batch())
        await harness.advance(8 * DAY_S)
        assert await handle.resume()
        assert "has expired" in await handle.result()


@pytest.mark.parametrize("is_compensation", [False, True])
async def test_the_timeouts_around_a_repeated_step_begin_again(*, is_compensation: bool) -> None:
    @workflow(steps=[act], signals=[Approved])
    async def refund(order: Order, run: Run) -> None:
        async with run.compensation() if is_compensation else contextlib.nullcontext(), asyncio.timeout(60):
            await asyncio.gather(run.step(act, "refund"))
            await run.receive(Approved)

    BROKEN.add("refund")
    async with Harness(refund, limits=dataclasses.replace(LIMITS, cached_runs_max=0)) as harness:
        handle = await harness.client.start(refund, Order())
        await harness.advance(3600)
        BROKEN.clear()
        assert await handle.resume()
        await harness.advance(50)
        await handle.signal(Approved())
        await handle.result()


def test_a_run_that_has_replied_since_its_failure_cannot_continue() -> None:
    @workflow(steps=[act], signals=[Approved])
    async def decide(order: Order, run: Run) -> None:
        signal = await run.receive(Approved)
        try:
            await run.step(act, "pay")
        finally:
            run.reply(signal, "rejected")

    driver = Driver(decide)
    driver.start()
    driver.apply("signal", name="driver.approved", data=decide.encode_event(Approved()), is_request=True)
    driver.fail("act", PermanentError())
    with pytest.raises(RunNotResumableError, match="replied to a request"):
        redrive.plan(driver.entries)


@dataclasses.dataclass
class Receipt:
    amount: decimal.Decimal


def declare_charge(annotation: Any, result: Any) -> Any:
    async def charge() -> Any:
        CALLS.append("charge")
        return result

    charge.__annotations__["return"] = annotation

    @workflow(steps=[charge])
    async def bill(order: Order, run: Run) -> str:
        return repr(await run.step(charge))

    return bill


async def run_until_idle(flow: Any, directory: Path, *orders: Order, **resumption: Any) -> dict[str, Any]:
    """Deploys `flow`. Returns the result of each run that has completed, and the failure or the status of the others."""
    async with Harness(flow, data_dir=directory) as harness:
        await harness.publish(*orders)
        await harness.until_idle()
        for info in await harness.client.list_runs(flow, status="stuck") if resumption else ():
            await harness.client.get_run(flow, info.id).resume(**resumption)
        await harness.until_idle()
        return {
            info.id: flow.result_codec.decode(info.result) if info.result else str(info.failure or info.status)
            for info in await harness.client.list_runs(flow)
        }


@pytest.mark.parametrize("annotation", [None, dict, int])
async def test_a_result_of_another_type_is_kept_for_the_corrected_code(annotation: Any, tmp_path: Path) -> None:
    receipt = Receipt(decimal.Decimal("1.10"))
    for orders in ([Order()], []):
        assert (
            "correct the annotation"
            in (await run_until_idle(declare_charge(annotation, receipt), tmp_path, *orders))["o-1"]
        )
    assert await run_until_idle(declare_charge(Receipt, None), tmp_path) == {"o-1": repr(receipt)}
    assert CALLS == ["charge"]


@pytest.mark.parametrize("result", [object(), "x" * 600_000], ids=["object", "large"])
async def test_a_step_whose_result_is_lost_runs_again_only_after_resume(result: object, tmp_path: Path) -> None:
    await run_until_idle(declare_charge(Any, result), tmp_path, Order())
    assert "only after `sixfold workflows resume`" in (await run_until_idle(declare_charge(Any, 1), tmp_path))["o-1"]
    assert CALLS == ["charge"]
    assert await run_until_idle(declare_charge(Any, 1), tmp_path, version=None) == {"o-1": "1"}


def declare_checkout(version: int, checks_from: int) -> Any:
    @workflow(steps=[act], version=version)
    async def checkout(order: Order, run: Run) -> None:
        if run.version >= checks_from:
            await run.step(act, "check")
        await asyncio.sleep(DAY_S)

    return checkout


async def test_runs_with_two_histories_under_one_version_can_be_separated(tmp_path: Path) -> None:
    await run_until_idle(declare_checkout(1, checks_from=2), tmp_path, Order(order_id="old"))
    statuses = await run_until_idle(declare_checkout(1, checks_from=1), tmp_path, Order(order_id="new"))
    assert (statuses["new"], "resume --version" in statuses["old"]) == ("running", True)  # found at the start
    fixed = declare_checkout(2, checks_from=2)
    assert "version 3 is rejected, so it keeps 1" in (await run_until_idle(fixed, tmp_path, version=3))["new"]
    assert await run_until_idle(fixed, tmp_path, version=2) == {"old": "running", "new": "running"}
    statuses = await run_until_idle(declare_checkout(1, checks_from=2), tmp_path)
    assert (statuses["old"], "needs version 2, but this code has version=1" in statuses["new"]) == ("running", True)


def test_a_run_of_another_type_is_stuck() -> None:
    with pytest.raises(StuckError, match=r"started by user\.made, but this code has on=driver\.order"):
        Driver(pay).apply("start", name="user.made", data=pay.encode_event(Order()))
