"""The list of what needs attention. The dashboard's overview, `sixfold status` and `sixfold doctor` all show it.

It is about work that does not succeed. Processes come last, because a stopped one may be harmless. Capabilities add to
it with `Capability.work_checks`.
"""

from __future__ import annotations

import asyncio
import functools
import typing
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import structlog

from sixfold import capability, errors
from sixfold.capability import Problem, WorkStatus
from sixfold.catalog import Catalog
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.gateway import function_problems
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.dead_letter_counter import DeadLetterCounter
from sixfold.gateway.function_monitor import FunctionMonitor
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.process import Process
from sixfold.supervisor import control

RESTARTS_MAX = 3
"""A process that was restarted more often gets a warning."""
WAIT_S = 7.0
"""How long a reader waits for a check that has no recent result."""
CACHE_TTL_S = 2.0
_CACHE_TTL_S_MAX = 15.0
_TTL_PER_DURATION = 5
"""A slow check is repeated less often, so that polling cannot keep the gateway busy."""
_RESULT_AGE_S_MAX = 30.0
_CHECK_TIMEOUT_S = 60.0
_URGENCY = typing.get_args(WorkStatus)

Check = Callable[[], AsyncIterator[Problem]]


@dataclass
class _Result:
    """The last result of a check, and the task that repeats it."""

    problems: list[Problem] = field(default_factory=list)
    found_s: float = float("-inf")
    expires_s: float = float("-inf")
    task: asyncio.Task[None] | None = None


class AttentionList:
    """Runs the checks of work when somebody asks, and caches their results. All readers of a gateway share one."""

    def __init__(
        self,
        process: Process,
        catalog: Catalog,
        monitor: FunctionMonitor,
        list_own_processes: Callable[[], Sequence[control.ProcessStatus]] | None = None,
    ) -> None:
        """`list_own_processes` is that of `Gateway`."""
        self.dead_letters = DeadLetterCounter(process, catalog, monitor)
        self._process = process
        self._catalog = catalog
        self._monitor = monitor
        self._list_own_processes = list_own_processes
        self._results: dict[str, _Result] = {}

    async def read(self, *, refresh_wait_s: float = WAIT_S) -> list[Problem]:
        """Returns the list, the most urgent problem first. A check that fails or is slow is a problem too.

        If a check has a recent result, that is used unless the next one arrives within `refresh_wait_s`.
        """
        checks = self._list_checks()
        lists = await asyncio.gather(*(self._read(name, check, refresh_wait_s) for name, check in checks.items()))
        problems = (problem for problems in lists for problem in problems if problem.status)
        return sorted(problems, key=lambda problem: (problem.panel == "processes", _URGENCY.index(problem.status)))

    def expire(self) -> None:
        """Makes the next reader repeat the checks. Call it after a change."""
        self.dead_letters.expire()
        for result in self._results.values():
            result.expires_s = float("-inf")

    async def close(self) -> None:
        """Cancels the running checks."""
        await cancel_and_wait(*(result.task for result in self._results.values() if result.task))

    def _list_checks(self) -> dict[str, Check]:
        checks: dict[str, Check] = {
            "functions": self._check_functions,
            "dead-letters": self.check_dead_letters,
            "workflows": self.check_workflows,
            "processes": self._check_processes,
        }
        is_outside_home = bool(zones.get_home_url(self._process.data_dir))
        for installed in self._catalog.capabilities:
            if installed.in_every_zone or not is_outside_home:
                for name, reference in installed.work_checks.items():
                    checks[name] = functools.partial(self._run_work_check, reference)
        return checks

    def _run_work_check(self, reference: str) -> AsyncIterator[Problem]:
        problems: AsyncIterator[Problem] = capability.resolve(reference)(self._process)
        return problems

    async def _read(self, name: str, check: Check, refresh_wait_s: float) -> list[Problem]:
        clock = self._process.clock
        result = self._results.setdefault(name, _Result())
        if result.task is None and clock.monotonic() >= result.expires_s:
            result.task = asyncio.create_task(self._refresh(name, check, result), name=f"check {name}")
        is_recent = clock.monotonic() - result.found_s <= _RESULT_AGE_S_MAX
        if (task := result.task) is not None:
            await asyncio.wait([task], timeout=refresh_wait_s if is_recent else WAIT_S)
            if not (is_recent or task.done()):
                return [_describe_failed_check(name, TimeoutError())]
        return result.problems

    async def _refresh(self, name: str, check: Check, result: _Result) -> None:
        clock = self._process.clock
        started_s = clock.monotonic()
        problems = []
        try:
            async with asyncio.timeout(_CHECK_TIMEOUT_S):
                async for problem in check():
                    problems.append(problem)
        except Exception as error:  # one broken check must not hide the others
            problems.append(_describe_failed_check(name, error))
        finally:
            result.task = None
        result.problems = problems
        result.found_s = clock.monotonic()
        ttl_s = max(CACHE_TTL_S, _TTL_PER_DURATION * (result.found_s - started_s))
        result.expires_s = result.found_s + min(ttl_s, _CACHE_TTL_S_MAX)

    async def _check_functions(self) -> AsyncIterator[Problem]:
        """Finds functions that do not run or cannot continue, and the keys and partitions that fail."""
        statuses, _ = await self._monitor.get_statuses()
        processes = await self.list_processes() if any(status.ended_at_ms for status in statuses) else ()
        now_ms = clocks.now_ms(self._process.clock)
        for status in statuses:
            for problem in function_problems.find(status, now_ms, processes):
                yield problem

    async def check_dead_letters(self) -> AsyncIterator[Problem]:
        """Finds the waiting dead letters, also of functions that no longer run."""
        for name, letters in (await self.dead_letters.read()).items():
            yield function_problems.describe_letters(letters, has_page=name in self._catalog.functions)

    async def check_workflows(self) -> AsyncIterator[Problem]:
        """Finds stuck runs. No worker needs to run."""
        from sixfold.workflows import store  # slow to import

        bus = self._process.require_bus()
        for name in await store.list_workflows(bus):
            if self._monitor.is_scoped and name not in self._catalog.functions:
                continue
            runs = store.RunReader(bus, self._process.clock, name)
            run_ids = await runs.list_stuck_ids()
            if run_ids and (first := await runs.read_info(run_ids[0])) and first.failure:
                cause = function_problems.shorten(first.failure.message)
                yield Problem(
                    f"{name} has stuck runs: {len(run_ids):,}; the run {first.id!r} cannot continue: {cause}",
                    f"correct the code and start it again, or correct the cause and run `sixfold workflows resume {name} "
                    f"--all`; `sixfold workflows list {name} --status stuck` shows all causes",
                    status="stuck",
                    subject=name,
                    consequence="these runs never end; they keep their messages",
                    since_ms=first.updated_ms,
                    count=len(run_ids),
                    panel="workflows",
                    query={"name": name, "status": "stuck"},
                )

    async def _check_processes(self) -> AsyncIterator[Problem]:
        """Finds the processes of this machine that crash or are stopped."""
        for problem in find_process_problems(await self.list_processes()):
            yield problem

    async def list_processes(self) -> Sequence[control.ProcessStatus]:
        """Returns the processes of `sixfold up` and `sixfold run --detach`, or else those of `sixfold run --port`."""
        if self._list_own_processes is not None:
            return self._list_own_processes()
        supervisors = await control.list_supervisors(self._process.data_dir)
        return [process for supervisor in supervisors.values() for process in supervisor.processes]


def find_process_problems(processes: Iterable[control.ProcessStatus]) -> Iterator[Problem]:
    """Finds processes that crash or are stopped."""
    for process in processes:
        name = process.name
        query = {"name": name}
        create = functools.partial(
            Problem, subject=name, since_ms=process.down_since_ms, panel="processes", query=query
        )
        crash = f"{name} has ended unexpectedly ({process.reason}); restarts: {process.restarts}"
        crash_fix = f"correct the cause, which is in {process.log or 'its output'}"
        if process.state == "waiting" or (process.state == "starting" and process.crashes > 0):
            consequence = "it is restarted again and again, and its work waits"
            yield create(crash, crash_fix, status="failing", consequence=consequence)
        elif process.state == "stopped" and not process.is_in_first_start:
            consequence = "it stays stopped until the next `sixfold up`"
            fix = f"`sixfold start {name}`"
            yield create(f"{name} is stopped", fix, is_warning=True, status="stopped", consequence=consequence)
        elif process.restarts > RESTARTS_MAX:
            yield Problem(crash, crash_fix, is_warning=True)


def describe_error(error: Exception) -> str:
    """Returns why a check or a part of the overview has no result. Logs an unexpected error."""
    if isinstance(error, AwsError | errors.SixfoldError | TimeoutError):
        return str(error) or "no response"
    structlog.get_logger().error("a check failed", action="check.failed", exc_info=error)
    return "internal error; see the log"


def _describe_failed_check(name: str, error: Exception) -> Problem:
    return Problem(
        f"the check {name} has no result: {describe_error(error)}",
        "`sixfold doctor` waits longer, and checks the bus",
        status="unknown",
        subject=name,
        consequence="its problems are missing from this list",
    )
