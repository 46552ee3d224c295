"""In a workflow's body, asyncio means what it says, and a replay reaches the same state (`Driver` checks that)."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import decimal
import gc
import math
from collections.abc import AsyncIterator, Callable
from typing import Any

import anyio
import msgspec
import pytest
import structlog.testing
import uvloop
from tests.support.workflow_driver import START_MS, Approved, Driver, Order

from sixfold import ChildError, PermanentError, Run, StepError, workflow
from sixfold.errors import UsageError
from sixfold.workflows import determinism, history, loop, stored_values
from sixfold.workflows.failures import StuckError
from sixfold.workflows.history import Entry, Failure


class DeclinedError(Exception):
    def __init__(self, code: int, *, amount: decimal.Decimal) -> None:
        super().__init__(f"code {code} for {amount}")
        self.code = code
        self.amount = amount


DECLINED = DeclinedError(51, amount=decimal.Decimal("1.50"))


async def charge(value: Any = None) -> Any: ...
async def pack(value: Any = None) -> Any: ...
async def release(value: Any = None) -> Any: ...


@workflow(on=Order)
async def ship(order: Order, run: Run) -> int:
    return order.cents


def drive(body: Callable[..., Any]) -> Driver:
    declare = workflow(
        on=Order,
        steps=[charge, pack, release],
        signals=[Approved],
        emits=[Approved],
        raises=[DeclinedError],
        children=[ship],
    )
    return Driver(declare(body))


async def cancel_anyio_scope(run: Run) -> None:
    with anyio.move_on_after(1) as scope:
        scope.cancel()
        async with run.compensation():
            await run.step(charge)


async def test_parallel_branches_get_their_own_results() -> None:
    @drive
    async def driver(order: Order, run: Run) -> list[Any]:
        return list(await asyncio.gather(run.step(charge), run.step(pack), asyncio.sleep(60, "slept")))

    assert driver.start() == ["step charge", "step pack", "timer"]
    assert driver.complete("pack", "packed") == driver.fire_timer() == []
    assert driver.complete("charge", "charged") == ["end completed"]
    assert driver.result == ["charged", "packed", "slept"]


def test_as_completed_and_wait_start_and_list_tasks_in_a_stable_order() -> None:
    @drive
    async def driver(order: Order, run: Run) -> list[int]:
        coroutines = [run.step(charge, number) for number in range(20)]
        results = [await future for future in asyncio.as_completed(coroutines[::2] + coroutines[1::2])]
        tasks = [asyncio.create_task(asyncio.sleep(0, number)) for number in range(20)]
        done, _ = await asyncio.wait(tasks)
        await run.step(pack, [task.result() for task in done])
        return results

    driver.start()
    arguments = [msgspec.msgpack.decode(action.data) for action in driver.execution.open_actions.values()]
    assert arguments == [*range(0, 20, 2), *range(1, 20, 2)]
    for number in range(20, 0, -1):
        driver.apply("result", number=number, data=msgspec.msgpack.encode(number))
    driver.complete("pack")
    assert driver.result == list(range(20, 0, -1))


def test_queues_locks_generators_and_context_variables_work_inside_uvloop() -> None:
    tenant = contextvars.ContextVar("tenant", default="none")

    @drive
    async def driver(order: Order, run: Run) -> list[str]:
        queue: asyncio.Queue[str] = asyncio.Queue()
        semaphore = asyncio.Semaphore(2)
        lock = asyncio.Lock()
        opened = asyncio.Event()

        async def produce(name: str) -> None:
            tenant.set(name)
            await opened.wait()
            async with semaphore:
                await run.step(charge)
            async with lock:
                queue.put_nowait(tenant.get())

        async def consume() -> AsyncIterator[str]:
            for _ in range(3):
                yield await queue.get()

        async with asyncio.TaskGroup() as group:
            for name in "abc":
                group.create_task(produce(name))
            opened.set()
            return [tenant.get(), *[name async for name in consume()]]

    async def main() -> None:
        tenant.set("worker")
        outer = asyncio.current_task()
        assert driver.start() == ["step charge"] * 2
        assert [driver.complete("charge") for _ in range(3)] == [["step charge"], [], ["end completed"]]
        await asyncio.sleep(0)
        assert asyncio.current_task() is outer

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())
    assert driver.result == ["none", "a", "b", "c"]


async def call_with_timeout(run: Run) -> None:
    async with asyncio.timeout(60):
        await run.step(charge)


async def call_with_wait_for(run: Run) -> None:
    await asyncio.wait_for(run.step(charge), 60)


async def call_in_gather(run: Run) -> None:
    async with asyncio.timeout(60):
        await asyncio.gather(run.receive(Approved), run.step(charge))


async def call_in_task_group(run: Run) -> None:
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        group.create_task(run.step(charge))


@pytest.mark.parametrize("call", [call_with_timeout, call_with_wait_for, call_in_gather, call_in_task_group])
@pytest.mark.parametrize("cause", ["timeout", "cancel"])
@pytest.mark.parametrize("ending", ["result", "error", "cancelled"])
def test_no_compensation_overtakes_a_running_step(call: Any, cause: str, ending: history.EntryKind) -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        try:
            await call(run)
        finally:
            await run.step(release)

    driver.start()
    commands = driver.fire_timer() if cause == "timeout" else driver.apply("cancel")
    assert [command for command in commands if command != "cancel_timer"] == ["cancel_step charge"]
    number = driver.find("charge").number
    assert driver.execution.waiting.cancelling == (number,)
    assert driver.apply(ending, number=number, data=b"\xc0", failure=Failure("OSError", ""))[-1] == "step release"
    assert driver.complete("release") == ["end failed" if cause == "timeout" else "end cancelled"]


def test_a_shielded_step_keeps_its_result() -> None:
    @drive
    async def driver(order: Order, run: Run) -> Any:
        task = asyncio.create_task(run.step(charge))
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.shield(task)  # noqa: TID251
        return await task

    driver.start()
    assert driver.apply("cancel") == []
    assert not driver.execution.accepts(Entry("cancel", START_MS))
    driver.complete("charge", "receipt")
    assert driver.result == "receipt"


def test_what_is_cancelled_before_the_next_entry_is_never_started() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        async with asyncio.timeout(60):
            task = asyncio.create_task(run.step(charge))
            await asyncio.sleep(0)
            task.cancel()

    assert driver.start() == ["end completed"]


def test_a_run_ends_after_its_tasks_and_generators_have_compensated() -> None:
    @drive
    async def driver(order: Order, run: Run) -> int:
        async def branch() -> None:
            try:
                await run.step(charge)
            finally:
                await asyncio.wait_for(run.step(release, "task"), 60)

        async def generate() -> AsyncIterator[int]:
            try:
                yield 1
            finally:
                await run.step(pack)

        tasks = [asyncio.create_task(branch()), asyncio.create_task(asyncio.sleep(math.inf))]
        asyncio.get_running_loop().call_later(3600, tasks.clear)
        await run.receive(Approved)
        return await anext(generate())

    driver.start()
    assert driver.signal(Approved()) == ["cancel_step charge"]
    assert driver.complete("charge") == ["timer", "step release"]
    assert driver.signal(Approved()) == []
    assert driver.complete("release") == ["cancel_timer", "step pack"]
    assert driver.signal(Approved()) == []
    assert driver.complete("pack") == ["cancel_timer", "end completed"]
    assert driver.result == 1


def test_a_cancelled_run_waits_for_the_compensations_of_all_branches() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        async def branch() -> None:
            try:
                await asyncio.sleep(60)
            finally:
                await run.step(release)

        await asyncio.gather(run.receive(Approved), branch())

    driver.start()
    assert driver.apply("cancel") == ["cancel_timer", "step release"]
    assert driver.complete("release") == ["end cancelled"]


def test_a_run_cancels_a_task_that_has_survived_a_failed_task_group() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        async def keep_trying() -> None:
            while True:
                with contextlib.suppress(ExceptionGroup):
                    async with asyncio.TaskGroup() as group:
                        group.create_task(run.step(charge))

        task = asyncio.create_task(keep_trying())
        await run.receive(Approved)
        assert not task.done()

    driver.start()
    assert driver.fail("charge", DECLINED) == ["step charge"]
    assert driver.signal(Approved()) == ["cancel_step charge"]
    assert driver.complete("charge") == ["end completed"]


def test_errors_arrive_as_their_declared_class_or_as_step_error() -> None:
    class ExpiredError(DeclinedError): ...

    @drive
    async def driver(order: Order, run: Run) -> list[str]:
        with pytest.raises(DeclinedError, match=r"^code 54 for 1\.50$") as declined:
            await run.step(charge)
        with pytest.raises(StepError, match=r"^pack: KeyError: 'box'$") as other:
            await run.step(pack)
        return [repr(declined.value.code), repr(declined.value.amount), other.value.error_type]

    driver.start()
    driver.fail("charge", ExpiredError(54, amount=decimal.Decimal("1.50")))
    driver.fail("pack", KeyError("box"))
    assert driver.result == ["54", "Decimal('1.50')", "KeyError"]


def test_a_declared_error_in_a_task_group_fails_the_run_after_the_other_steps() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(run.step(charge))
            group.create_task(run.step(pack))

    driver.start()
    assert driver.fail("charge", DECLINED) == ["cancel_step pack"]
    assert driver.complete("pack") == ["end failed"]
    assert str(driver.execution.outcome and driver.execution.outcome.failure).startswith("DeclinedError: code 51 for")


@pytest.mark.parametrize(
    ("error", "problem"),
    [
        (DECLINED, None),
        (PermanentError(), None),
        (TimeoutError(), None),
        (ExceptionGroup("", [TimeoutError(), ExceptionGroup("", [DECLINED])]), None),
        (ExceptionGroup("", [DECLINED, KeyError("k")]), "KeyError: 'k'"),
        (KeyError("k"), r"KeyError: 'k' \(.*test_execution.py:\d+\)"),
        (SystemExit(3), "SystemExit: 3"),
        (asyncio.CancelledError(), "the run was not cancelled"),
    ],
)
def test_expected_errors_fail_a_run_and_bugs_make_it_stuck(error: BaseException, problem: str | None) -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        raise error

    if problem is None:
        assert driver.start() == ["end failed"]
    else:
        with pytest.raises(StuckError, match=problem):
            driver.start()


def test_a_timeout_after_a_failed_task_group_fails_the_run() -> None:
    async def decline() -> None:
        raise DECLINED

    @drive
    async def driver(order: Order, run: Run) -> None:
        with contextlib.suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(decline())
        async with asyncio.timeout(0):
            await asyncio.Event().wait()

    assert driver.start() == ["end failed"]


def test_a_timeout_around_a_failed_task_group_raises_timeout_error() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        async with asyncio.timeout(None) as timeout:
            with contextlib.suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(run.step(charge))
            timeout.reschedule(0)
            await asyncio.Event().wait()

    driver.start()
    assert driver.fail("charge", DECLINED) == ["end failed"]


def test_a_timeout_after_a_caught_cancellation_fails_the_run() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        async with asyncio.timeout(0):
            await asyncio.Event().wait()

    assert driver.start() == ["end failed"]


async def divide() -> float:
    return 1 / 0


def restart(_: object = None) -> None:
    asyncio.create_task(asyncio.sleep(60)).add_done_callback(restart)


async def poll() -> None:
    while True:  # noqa: ASYNC110
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda run: run.step(divide), "uses the step divide, but steps= has charge, pack, release"),
        (lambda run: run.receive(Order), "uses the signal Order, but signals= has Approved"),
        (lambda run: run.receive(), "got no event type"),
        (lambda run: run.emit(Order()), "uses the event Order, but emits= has Approved"),
        (lambda run: run.child(divide, Order()), "uses the child divide, but children= has ship"),
        (lambda run: run.child(ship, Approved()), "ship starts with a Order, found Approved"),
        (lambda run: run.child(ship, Order(order_id="")), "expected a run id of 1 to 500 bytes"),
        (lambda run: run.again(Order(order_id="o-2")), "for the run 'o-2', expected 'o-1'"),
        (lambda run: run.step(charge, Order()), "argument of the step charge .*annotate its type"),
        (lambda run: run.step(charge, object()), "argument of the step charge: cannot store an instance of object"),
        (lambda run: run.reply(Order()), "run.reply got a Order"),
        (lambda run: asyncio.get_running_loop().stop(), r"calls loop.stop, which a workflow does not support"),
        (lambda run: cancel_anyio_scope(run), "AnyIO's cancel scopes poll"),
        (lambda run: run.step(charge, "x" * 500_000), "has 500,005 bytes, expected at most 500,000"),
        (lambda run: run.set_state("a", object()), "the state 'a' cannot be stored"),
        (lambda run: run.set_state("a", "x" * 100_000), "expected at most 100,000"),
        (lambda run: asyncio.to_thread(print), r"uses a thread .* in a step \(.*test_execution.py:\d+\)"),
        (lambda run: asyncio.open_connection("127.0.0.1", 9), "does I/O .* in a step"),
        (lambda run: asyncio.create_subprocess_exec("true"), "does I/O .* in a step"),
        (lambda run: asyncio.Event().wait(), "deadlock"),
        (lambda run: asyncio.wait([asyncio.create_task(divide())]), "ZeroDivisionError"),
        (lambda run: asyncio.sleep(0, asyncio.get_running_loop().call_soon(int, "x")), "ValueError"),
        (lambda run: restart(), "its tasks restart when they are cancelled"),
        (lambda run: poll(), "callbacks without waiting"),
        (lambda run: asyncio.gather(*(run.step(charge) for _ in range(300))), "300 commands at once"),
    ],
)
def test_misuse_makes_a_run_stuck_even_if_the_body_catches_the_error(
    call: Any, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop, "CALLBACKS_MAX", 1000)
    monkeypatch.setattr(history, "COMMANDS_BYTES_MAX", 1000)

    @drive
    async def driver(order: Order, run: Run) -> None:
        with contextlib.suppress(Exception):
            await call(run)

    with pytest.raises(StuckError, match=problem):
        driver.start()


async def test_objects_of_other_loops_and_runs_are_rejected() -> None:
    future = asyncio.get_running_loop().create_future()
    shared = asyncio.Event()
    runs = []

    @drive
    async def awaiting(order: Order, run: Run) -> None:
        await future

    @drive
    async def sharing(order: Order, run: Run) -> None:
        runs.append(run)
        await asyncio.gather(run.step(charge), shared.wait())

    with pytest.raises(StuckError, match="from outside its run"):
        awaiting.start()
    sharing.execution.apply(Entry("start", START_MS, data=sharing.flow.encode_event(Order())))
    with pytest.raises(UsageError, match="outside its body"):
        runs[0].emit(Approved())
    shared.set()
    with pytest.raises(StuckError, match="do not share events"):
        sharing.complete("charge")


def test_signals_wait_in_order_and_survive_timeouts_and_again() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        notes = [(await run.receive(Approved)).note]
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(run.receive(Approved), 60)
        await run.step(charge)
        notes.append((await run.receive(Approved)).note)
        run.set_state("notes", notes)
        run.again(Order(cents=6))

    driver.signal(Approved(note="early"))
    assert not driver.execution.accepts(Entry("cancel", START_MS))
    driver.start()
    assert driver.execution.waiting.signals == ("driver.approved",)
    driver.fire_timer()
    for note in ("late", "third", "fourth"):
        driver.signal(Approved(note=note))
    assert driver.complete("charge") == ["end again"]
    assert driver.execution.state["notes"] == ["early", "late"]
    outcome = driver.execution.outcome
    assert outcome is not None
    assert outcome.data == driver.flow.encode_event(Order(cents=6))
    assert [stored_values.to_json_data(entry.data)["note"] for entry in outcome.signals] == ["third", "fourth"]


def test_a_cancellation_prevents_a_pending_again() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        await asyncio.wait([asyncio.create_task(run.step(charge))], timeout=1)
        run.again(order)

    driver.start()
    assert driver.fire_timer() == ["cancel_step charge"]
    driver.apply("cancel")
    assert driver.complete("charge") == ["end cancelled"]


def test_entries_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "ENTRIES_MAX", 5)

    @drive
    async def driver(order: Order, run: Run) -> None:
        while True:
            await run.step(charge)

    driver.signal(Approved())
    driver.signal(Approved())
    driver.start()
    driver.complete("charge")
    with pytest.raises(StuckError, match=r"limit of 5 entries; call run\.again"):
        driver.complete("charge")


def test_a_child_passes_on_results_errors_and_cancellations() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        assert await run.child(ship, Order(order_id="c-1")) == 7
        with pytest.raises(DeclinedError):
            await run.child(ship, Order(order_id="c-2"))
        with pytest.raises(ChildError, match="ship/c-3: CancelledError"):
            await run.child(ship, Order(order_id="c-3"))
        await run.child(ship, Order(order_id="c-4"))

    assert driver.start() == ["child ship"]
    assert driver.find("ship").run_id == "c-1"
    driver.complete("ship", 7)
    driver.fail("ship", DECLINED)
    driver.apply("cancelled", number=3)
    assert driver.apply("cancel") == ["cancel_child ship"]
    assert driver.apply("cancelled", number=4) == ["end cancelled"]


def test_repeated_and_outdated_entries_are_not_accepted() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        await call_with_timeout(run)
        await run.step(pack)

    driver.start()
    assert driver.apply("retry", number=2, attempt=1) == []
    driver.complete("charge")
    outdated = [Entry("start", 0), Entry("timer", 0, 1), Entry("result", 0, 2), Entry("timer", 0, 3)]
    assert not any(map(driver.execution.accepts, outdated))


def test_time_randomness_and_logs_belong_to_the_history() -> None:
    async def body(order: Order, run: Run) -> tuple[float, str]:
        log = run.log.bind(part="main")
        await asyncio.sleep(90)
        log.info("awake")
        return run.now().timestamp(), str(run.uuid())

    first = drive(body)
    second = Driver(first.flow, seed="other")
    with structlog.testing.capture_logs() as lines:
        for driver in (first, second):
            driver.start()
            driver.execution = driver.replay(driver.flow)
            driver.fire_timer()
    assert first.result[0] == START_MS / 1000 + 90
    assert first.result[1] != second.result[1]
    assert [(line["event"], line["run_id"], line["part"]) for line in lines] == [("awake", "o-1", "main")] * 2


def test_a_dropped_run_has_no_effect_on_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(determinism, "WATCHED_ENTRIES", 0)  # `gc.collect` calls callbacks of other tests' libraries
    cleanups = []

    @drive
    async def dropped(order: Order, run: Run) -> None:
        try:
            await run.step(charge)
        finally:
            cleanups.append(asyncio.get_running_loop())
            await asyncio.sleep(1)

    dropped.start()
    garbage: list[Any] = [dropped.replay(dropped.flow)]
    garbage.append(garbage)
    holder = [garbage]
    del garbage
    cleanups.clear()

    @drive
    async def other(order: Order, run: Run) -> bool:
        holder.clear()
        gc.collect()
        return len(cleanups) == 1 and cleanups[0] is not asyncio.get_running_loop()

    assert other.start() == ["end completed"]
    assert other.result


def test_close_ends_a_body_that_catches_each_cancellation() -> None:
    has_ended = []

    @drive
    async def driver(order: Order, run: Run) -> None:
        try:
            while True:
                with contextlib.suppress(asyncio.CancelledError):
                    await run.step(charge)
        finally:
            has_ended.append(True)

    driver.start()
    has_ended.clear()
    driver.execution.close()
    assert has_ended
