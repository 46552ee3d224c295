"""`Attempt`: one call of a step's handler, in the event loop or in a thread. `scheduler.py` decides when it starts."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import math
from collections.abc import Callable
from concurrent import futures
from typing import Any, NamedTuple

import structlog

from sixfold import errors, tracebacks
from sixfold.declaration.functions import is_async
from sixfold.invocation import unawaited
from sixfold.invocation.resources import FunctionResources
from sixfold.invocation.sync_context import Portal
from sixfold.process import Process
from sixfold.worker.calls import call_limits, handler_call
from sixfold.worker.calls.executor import OverdueThreads, WorkerSlot
from sixfold.worker.failures import retry
from sixfold.worker.failures.outage import OutageDetector
from sixfold.worker.partition import PartitionState
from sixfold.worker.processing.extension import WorkerParts
from sixfold.worker.processing.processor import to_attempt_error
from sixfold.workflows import failures
from sixfold.workflows.declaration import AnyStep, AnyWorkflow, encode_any_value
from sixfold.workflows.history import Failure
from sixfold.workflows.inbox import Ending
from sixfold.workflows.step_context import StepContext, SyncStepContext
from sixfold.workflows.store import Task


class AttemptResult(NamedTuple):
    """How an attempt has ended. The fields are those of `inbox.Message`."""

    ending: Ending
    data: bytes = b""
    failure: Failure | None = None
    delay_ms: int = 0


RELEASED = AttemptResult(
    "released", failure=Failure("ReleasedError", "the worker gave up its partition during the attempt")
)


class LeftoverThreads:
    """The threads of a process that outlive their attempts. Later steps of their runs wait for them."""

    def __init__(self, process: Process) -> None:
        self._history_ids: dict[futures.Future[Any], str] = {}

    def add(self, history_id: str, thread: futures.Future[Any]) -> None:
        self._history_ids[thread] = history_id

    async def wait(self, history_id: str) -> None:
        for thread, owner in list(self._history_ids.items()):
            if owner == history_id:
                await _wait_for_thread(thread)
            if thread.done():
                self._history_ids.pop(thread, None)


def _open_outage_detectors(process: Process) -> dict[tuple[str, str], OutageDetector]:
    """By workflow and step. The success of another step says nothing about what this one needs."""
    return {}


async def _wait_for_thread(thread: futures.Future[Any]) -> None:
    with contextlib.suppress(Exception, SystemExit):  # its attempt already has another result
        await asyncio.wrap_future(thread)


class Attempt:
    """A recorded attempt of a step, from before its commit until its result is in the inbox."""

    def __init__(self, workflow: AnyWorkflow, parts: WorkerParts, state: PartitionState, task: Task) -> None:
        self.state = state
        self.task = task
        self.step = workflow.steps.get(task.name)
        self.slot = WorkerSlot(timeout_s=None if self.step is None else self.step.timeout_s)
        self.deadline_s = math.inf
        """When the call exceeds its time limit, on the monotonic clock."""
        self._workflow = workflow
        self._parts = parts
        self._description = f"the step {task.name}"
        self._unawaited_calls: list[str] = []

    async def run(self, submit: handler_call.Submit, may_start: Callable[[], bool]) -> AttemptResult:
        """Calls the handler. `slot.task` must be the current task, and `slot.cancel_call` interrupts the call.

        After a wait for the handler's call limit, the attempt is released unless `may_start()` is true.
        """
        if self.step is None:
            problem = f"steps= has no step {self.task.name!r}; add it again, or give the renamed step name="
            return AttemptResult("unrunnable", failure=Failure("DeclarationError", problem))
        slot = self.slot
        process = self._parts.process
        leftovers = await process.resources.get(LeftoverThreads)
        detectors = await process.resources.get(_open_outage_detectors)
        outage = detectors.setdefault((self._workflow.name, self.step.name), OutageDetector(self.step.retry))
        permit = None
        try:
            if call_limits.has_limit(self.step.handler):
                slot.started_s = math.inf
                permit = await call_limits.acquire(self.step.handler, self._parts.function, process)
                if not may_start():
                    return AttemptResult("released")
            slot.started_s = process.clock.monotonic()
            self.deadline_s = slot.started_s + self.step.timeout_s
            await leftovers.wait(self.task.history_id)
            unawaited.CALLS.set(self._unawaited_calls)
            with unawaited.explain_failure(self._description, self._unawaited_calls):
                result = await self._call(self.step, submit)
            return self._complete(self.step, self._check_awaited(result))
        except BaseException as raised:
            error = to_attempt_error(slot, raised)
            if slot.interrupt is not None:
                error = slot.take_interrupt()
            self.deadline_s = math.inf
            if isinstance(error, retry.AttemptTimeoutError):
                await self._wait_for_timed_out_thread()
            return self._describe(error, outage)
        finally:
            slot.started_s = None
            self.deadline_s = math.inf
            if permit is not None:
                permit.release(slot.thread)
            if slot.thread is not None and not slot.thread.done():
                leftovers.add(self.task.history_id, slot.thread)
                self._create_context().log.error(
                    "a plain step cannot be cancelled, so its thread continues; later steps of its run wait for it in "
                    "this process, but another process may overtake it",
                    action="step.abandoned",
                )

    async def _call(self, step: AnyStep, submit: handler_call.Submit) -> Any:
        """Calls the handler inside its hooks, as `handler_call.call_handler` does for a function."""
        function = self._parts.function
        ctx = self._create_context()
        arguments = step.build_arguments(self.task.argument)
        argument = arguments[0] if arguments else None
        call = functools.partial(step.handler, *arguments, *[ctx] * step.takes_context)
        if inspect.iscoroutinefunction(step.handler):

            async def call_and_check() -> Any:
                return self._check_awaited(await call())  # before a hook commits the step's work

            return await handler_call.await_in_hooks(function, function.around, argument, ctx, call_and_check)

        def submit_and_note(call: Callable[[], Any]) -> futures.Future[Any]:
            self.slot.thread = submit(call)
            return self.slot.thread

        run_in_thread = functools.partial(handler_call.run_in_thread, submit_and_note)
        if is_async(step.handler):  # a plain wrapper around an async handler
            call = functools.partial(run_in_thread, call)
            return await handler_call.await_in_hooks(function, function.around, argument, ctx, call)
        portal = Portal(await self._parts.process.resources.get(FunctionResources))
        call = functools.partial(run_in_thread, self._call_plain, step, arguments, portal)
        try:
            return await handler_call.await_in_hooks(
                function, list(filter(is_async, function.around)), argument, ctx, call
            )
        finally:
            portal.close()

    def _call_plain(self, step: AnyStep, arguments: list[Any], portal: Portal) -> Any:
        """Calls a plain handler and the plain hooks, in its thread."""
        function = self._parts.function
        ctx = SyncStepContext(
            self.task, step.retry.attempts_max + self.task.excused, function, self._parts.process, portal
        )

        def call() -> Any:
            result = step.handler(*arguments, *[ctx] * step.takes_context)
            portal.check_open()  # a hook must not commit the work of an attempt that has timed out
            unawaited.check(self._description, self._unawaited_calls)
            return result

        hooks = [hook for hook in function.around if not is_async(hook)]
        return handler_call.call_in_hooks(function, hooks, arguments[0] if arguments else None, ctx, call)

    def _check_awaited(self, result: object) -> object:
        """Returns `result`. Raises DeclarationError if the step has dropped or returned a coroutine."""
        if inspect.iscoroutine(result):
            self._unawaited_calls.append(unawaited.get_name(result))
            result.close()
        unawaited.check(self._description, self._unawaited_calls)
        return result

    def _complete(self, step: AnyStep, result: object) -> AttemptResult:
        """The step has had its effect. So it has completed, even if its result is wrong or cannot be stored."""
        data = b""
        description = f"the result of the step {step.name}"
        try:
            data = encode_any_value(step.result_codec, result, description)
            step.result_codec.decode(data, description)
        except Exception as error:
            self._count_failure()
            return AttemptResult("completed", data, failures.to_failure(error))
        self._parts.counters.completed_steps[step.name] += 1
        return AttemptResult("completed", data)

    def _count_failure(self) -> None:
        self._parts.counters.failures += 1
        self._parts.counters.first_failures += self.task.attempt == 1
        self._parts.counters.failed_steps[self.task.name] += self.task.attempt == 1

    def _create_context(self) -> StepContext:
        assert self.step is not None
        attempts_max = self.step.retry.attempts_max + self.task.excused
        return StepContext(self.task, attempts_max, self._parts.function, self._parts.process)

    async def _wait_for_timed_out_thread(self) -> None:
        """Replaces the process if it can, because a thread cannot be cancelled. Otherwise, the step's end waits."""
        thread = self.slot.thread
        replace = self._parts.process.replace
        if thread is None or thread.done():
            return
        consequence = "its run waits for it" if replace is None else "the process will be replaced"
        self._create_context().log.error(
            f"a plain step exceeded timeout_s and cannot be cancelled; {consequence}", action="step.unstoppable"
        )
        reason = f"the step {self.task.name} of {self._workflow.name} did not return within its timeout_s"
        if replace is not None:
            replace(reason)
            return
        try:
            overdue_threads = await self._parts.process.resources.get(OverdueThreads)
            overdue_threads.add(thread, reason)
            await _wait_for_thread(thread)
        except asyncio.CancelledError:
            if self.slot.is_closed or self.slot.interrupt is None:
                raise
            self.slot.take_interrupt()  # the worker releases the partition

    def _describe(self, error: BaseException, outage: OutageDetector) -> AttemptResult:
        if isinstance(error, retry.AbandonedError):
            return RELEASED
        self._count_failure()
        failure = failures.to_failure(error, self._workflow.raises)
        failures.log_dropped_attributes(self._create_context().log, failure)
        if failure.declared not in ("", failure.type):
            _log_subclass(self._workflow.name, failure.type, failure.declared)
        if not failure.declared:
            self._create_context().log.warning(
                "an attempt of a step failed",
                action="step.failed",
                reason=str(failure),
                where=tracebacks.locate_user_code(error),
            )
        if isinstance(error, handler_call.HookError) and error.has_handler_returned:
            return AttemptResult("completed", failure=failure)  # the step has had its effect
        if isinstance(error, errors.DeclarationError):
            return AttemptResult("unrunnable", failure=failure)
        if not self._workflow.is_retryable(error):
            return AttemptResult("failed", failure=failure)
        delay_s = error.delay_s if isinstance(error, errors.TemporaryError) else None
        delay_ms = round(max(0.0, delay_s or 0.0) * 1000)
        task = self.task
        if outage.excuses(
            task.path,
            error,
            attempt=task.attempt - task.excused,
            excused=task.excused,
            successes=self._parts.counters.completed_steps[task.name],
            now_s=self._parts.process.clock.monotonic(),
        ):
            # A delay marks it as excused. Workers of each version know "released" as an end that does not count.
            return AttemptResult("released", failure=failure, delay_ms=max(1, delay_ms))
        return AttemptResult("retryable", failure=failure, delay_ms=delay_ms)


@functools.lru_cache(maxsize=1024)
def _log_subclass(workflow: str, error_type: str, declared: str) -> None:
    structlog.get_logger().warning(
        f"the body gets {error_type} as {declared}, so `except {error_type}` does not catch it; to keep its class, list it "
        "in raises=",
        action="error.subclass",
        workflow=workflow,
    )
