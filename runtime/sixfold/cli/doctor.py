"""`sixfold doctor` and `sixfold upgrade --check` examine a set-up. Capabilities add checks with `Capability.checks`.

No check changes anything. So the embedded bus is opened only while another process owns it: the first process that
opens it becomes its owner, and writes to it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import shlex
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import typer
from rich.table import Table

from sixfold import bus, capability, errors, platform, topics
from sixfold import clock as clocks
from sixfold.bus import reader
from sixfold.capability import Problem
from sixfold.cli import base, functions, output, progress
from sixfold.files import credentials, system_file
from sixfold.supervisor import control, formats, listener, plan
from sixfold.waits import Wait
from sixfold_events import Event
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.system import ProcessMetricsReported

FREE_BYTES_MIN = 100_000_000
FREE_BYTES_LOW = 2_000_000_000
"""Free space below which there is a warning. A busy system writes this much in some minutes."""
FREE_FILES_MIN = 1000
RESTARTS_MAX = 3
"""A process that was restarted more often gets a warning."""
REPORT_AGE_MS_MAX = 24 * 3600 * 1000
"""Older reports are ignored, because their function may have been removed."""
CHECK_S = 60.0
"""Time limit of a check that waits for another process."""

Check = Callable[[], Iterable[Problem] | AsyncIterator[Problem]]


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check."""

    check: str
    status: Literal["ok", "warning", "fault", "skipped"]
    problems: list[Problem] = []
    note: str = ""
    """Why it was skipped."""


class _SkippedError(Exception):
    """A check cannot run. The message says why."""


async def examine(settings: base.Settings, port: int) -> list[Result]:
    """Runs all checks of `sixfold doctor`. `port` is where the gateway will listen.

    Raises UnknownNameError if the option `--only` names an unknown capability.
    """
    installed = capability.installed(only=settings.only)
    async with contextlib.AsyncExitStack() as stack:
        system = _System(settings, installed, stack)
        checks: dict[str, Check] = {
            "data-folder": functools.partial(data_folder, settings.data_dir),
            "disk": functools.partial(disk, settings.data_dir),
            "formats": functools.partial(_formats, settings),
            "processes": system.processes,
            "port": functools.partial(system.port, port),
            "bus": system.connection,
            "functions": system.functions,
            "topics": system.topics,
            "platform": functools.partial(_platform, installed),
            "sandbox": functools.partial(_sandbox, installed),
        }
        for each in installed.capabilities:
            for name, reference in each.checks.items():
                checks.setdefault(name, functools.partial(_contributed, reference, settings.data_dir))
        return [await _result(name, check) for name, check in checks.items()]


async def _result(name: str, check: Check) -> Result:
    problems: list[Problem] = []
    try:
        found = check()
        if isinstance(found, AsyncIterator):
            async with asyncio.timeout(CHECK_S):
                async for each in found:
                    problems.append(each)
        else:
            problems.extend(found)
    except _SkippedError as skipped:
        if not problems:
            return Result(check=name, status="skipped", note=str(skipped))
    except TimeoutError:
        problems.append(Problem(f"no answer within {CHECK_S:g} s", "see `sixfold status` and `sixfold logs`"))
    except Exception as error:  # one broken check must not hide the others
        problems.append(Problem.of(output.as_failure(error) or f"{type(error).__name__}: {error}"))
    if not problems:
        return Result(check=name, status="ok")
    is_warning = all(each.is_warning for each in problems)
    return Result(check=name, status="warning" if is_warning else "fault", problems=problems)


def _contributed(reference: str, data_dir: Path) -> Iterator[Problem]:
    yield from capability.resolve(reference)(data_dir)


def _nearest(path: Path) -> Path:
    """Returns `path`, or its nearest parent that exists."""
    return next(each for each in (path, *path.parents) if os.path.lexists(each))


def data_folder(data_dir: Path) -> Iterator[Problem]:
    """Finds files that this user cannot write, secrets that others can read, and an unfinished restore."""
    nearest, quoted = _nearest(data_dir), shlex.quote(str(data_dir))
    if not nearest.is_dir():
        yield Problem(f"{nearest} is not a folder", "choose another data folder with --data-dir")
        return
    if nearest != data_dir:
        if not os.access(nearest, os.W_OK | os.X_OK):
            yield Problem(f"this user cannot create {data_dir}", "choose another data folder with --data-dir")
        return
    # A command under sudo leaves files of root in these places.
    patterns = ("*", "bus/*", "credentials/*", "logs/*", "run/*")
    paths = [data_dir, *(path for each in patterns for path in data_dir.glob(each) if path.name != "lost+found")]
    closed = [path for path in paths if not os.access(path, os.R_OK | os.W_OK) and os.path.lexists(path)]
    if closed:
        fix = f"run Sixfold as the owner, or take the folder over: sudo chown -R {os.geteuid()} {quoted}"
        yield Problem(f"this user cannot read and write {closed[0]}", fix)
        return
    if os.geteuid() == 0 and (owner := data_dir.stat().st_uid) != 0:
        found = f"{data_dir} belongs to user {owner}, who could not use files that root creates there"
        yield Problem(found, f"run commands as that user: sudo -u '#{owner}' sixfold …", is_warning=True)
    for token in sorted((data_dir / credentials.FOLDER).glob("*.token")):
        if token.stat().st_mode & 0o077:
            yield Problem(f"the mode of {token} lets other users read it", f"chmod 600 {shlex.quote(str(token))}")
    if (data_dir / system_file.RESTORING_FILE).exists():
        yield Problem(f"the restore of {data_dir} has not finished", "run `sixfold restore` again")


def disk(data_dir: Path) -> Iterator[Problem]:
    """Finds a file system that is full, or nearly full."""
    found = os.statvfs(_nearest(data_dir))
    free_bytes = found.f_bavail * found.f_frsize
    fix = f"free some space, or enlarge the disk; `du -sh {shlex.quote(str(data_dir))}/*` shows what Sixfold uses"
    if free_bytes < FREE_BYTES_LOW:
        text = f"the disk of {data_dir} has {free_bytes / 1e6:,.0f} MB free; a full disk accepts no events"
        yield Problem(text, fix, is_warning=free_bytes >= FREE_BYTES_MIN)
    if found.f_files and found.f_favail < FREE_FILES_MIN:  # file systems without a limit report no inodes
        yield Problem(f"the disk of {data_dir} has room for {found.f_favail} more files", fix)


def _formats(settings: base.Settings) -> Iterator[Problem]:
    for each in formats.check(settings.data_dir, settings.bus_url):
        if each.verdict == "refused":
            yield Problem.of(each.detail)


def _platform(installed: capability.Catalog) -> Iterator[Problem]:
    if warning := capability.platform_warning(installed.capabilities):
        yield Problem.of(warning, is_warning=True)


def _sandbox(installed: capability.Catalog) -> Iterator[Problem]:
    if not platform.has_procfs():
        raise _SkippedError("only Linux runs builds and deployment scripts")
    for each in installed.capabilities:
        if each.unprotected and (text := capability.resolve(each.unprotected)()):
            yield Problem.of(text, is_warning=True)


class _System:
    """The checks of processes, port, bus, functions and topics.

    Later checks use what earlier ones found, so they must run in the order of their definition.
    """

    def __init__(self, settings: base.Settings, known: capability.Catalog, stack: contextlib.AsyncExitStack) -> None:
        self._settings = settings
        self._known = known
        self._stack = stack
        self._status: control.SystemStatus | None = None
        self._bus: bus.Bus | None = None
        self._topics: Mapping[str, bus.TopicSpec] | None = None

    async def processes(self) -> AsyncIterator[Problem]:
        """Finds processes that crash or are stopped, and a system that was killed."""
        data_dir = self._settings.data_dir
        try:
            self._status = await control.ask(data_dir, "status", timeout_s=CHECK_S / 2)
        except control.NoSystemError:
            if (recorded := system_file.read(data_dir)) is None:
                raise _SkippedError("no system of `sixfold up` runs") from None
            yield Problem(
                f"the system (pid {recorded.pid}) ended without a shutdown: it was killed, or the machine restarted",
                "start it with `sixfold up`; if it ran out of memory, the kernel's log (dmesg) says so",
            )
            return
        for each in self._status.processes:
            if each.state == "waiting" or each.restarts > RESTARTS_MAX:
                found = f"{each.name} has ended unexpectedly ({each.reason}); restarts: {each.restarts}"
                yield Problem(found, f"the cause is in {each.log}", is_warning=each.state == "running")
            elif each.state == "stopped":
                yield Problem(f"{each.name} is stopped", f"sixfold start {each.name}", is_warning=True)

    def port(self, port: int) -> Iterator[Problem]:
        """Reports a problem if `port` is not available for the gateway. Skips the check while Sixfold is running."""
        if self._status is None:
            try:
                with listener.listening(plan.HOST, port):
                    pass
            except errors.SixfoldError as error:
                yield Problem.of(error)

    async def connection(self) -> AsyncIterator[Problem]:
        """Reports a problem if Kafka is unreachable or denies access, or if the embedded log cannot be opened."""
        url, data_dir = self._settings.bus_url, self._settings.data_dir
        try:
            if url.startswith("embedded:") and not bus.log_has_owner(data_dir):
                log = bus.inspect_log(data_dir)
                self._topics = log.topics if log else {}
            else:
                opened = await self._stack.enter_async_context(bus.open_bus(url, data_dir=data_dir))
                self._topics, self._bus = await opened.topics(), opened
        except errors.SixfoldError as error:
            yield Problem.of(error)

    async def functions(self) -> AsyncIterator[Problem]:
        """Finds code that cannot be imported, functions that do not work, and dead letters."""
        try:
            self._known = base.catalog(self._settings)
            _ = self._known.functions
        except errors.SixfoldError as error:
            self._known = capability.installed(only=self._settings.only)
            yield Problem(str(error), "correct the code or --app, or install what it imports into this Python")
        if self._bus is None:
            if self._settings.apps:
                return
            raise _SkippedError("none runs, and there is no --app")
        for name, status in (await _halted(self._bus) | await self._unhealthy()).items():
            fix = "correct the cause, and start it again; its log has more"
            yield Problem(f"{name} is {status}", fix)
        for topic in sorted(name for name in self._topics or () if name.endswith(".dlq")):
            is_used = (await self._bus.offsets(bus.TopicPartition(topic, 0))).end
            if is_used and any((await self._bus.lag(f"{topic}.handled", [topic])).values()):
                fix = "`sixfold dlq list` shows their errors; correct the cause, then use `sixfold dlq redrive`"
                yield Problem(f"dead letters wait in {topic}", fix, is_warning=True)

    async def _unhealthy(self) -> dict[str, str]:
        """Returns the gateway's status of each unhealthy function, by name. Only the gateway notices a stalled one."""
        status = self._status
        if status is None or status.bus_url != self._settings.bus_url or not _has_gateway(status):
            return {}
        import httpx

        from sixfold.files.gateway_client import OperatorSignature

        signature = OperatorSignature(self._settings.data_dir)
        client = httpx.AsyncClient(base_url=status.gateway_url, auth=signature, timeout=CHECK_S, trust_env=False)
        async with client:
            found = (await functions.ask_gateway(client)).functions
        return {each.name: f"{each.status}: {each.reason}" for each in found if not each.well}

    def topics(self) -> Iterator[Problem]:
        """Yields a problem for each topic that differs from its declaration.

        Also yields one for each user function that keeps state by key, if its topics have different partition counts.
        """
        existing = self._topics
        if existing is None:
            raise _SkippedError("the bus cannot be read")
        declared = {spec.name: spec for spec in self._known.topics_on(existing)}
        for step in topics.plan(declared.values(), existing).steps:
            if step.action != "create":
                changes = [f"{name} is {old}, expected {new}" for name, (old, new) in step.changes.items()]
                # Without compaction, retention deletes the state of a service.
                is_harmless = step.action == "change" and "cleanup" not in step.changes
                fix = step.why or "sixfold topics apply --all"
                yield Problem(f"topic {step.topic}: {', '.join(changes)}", fix, is_warning=is_harmless)
        specs = {**declared, **existing}
        for each in self._known.user_functions:
            sources = set(each.sources_among(specs)) - {each.retry_topic, topics.TICKS.name}
            counts = {name: specs[name].partitions for name in sorted(sources) if name in specs}
            if each.has_keyed_state and len(set(counts.values())) > 1:
                found = ", ".join(f"{name} has {count}" for name, count in counts.items())
                yield Problem(
                    f"{each.name} keeps state by key, but its topics have different numbers of partitions: {found}",
                    "give them the same number while they are empty; otherwise see docs/guides/co-partitioning.md",
                )


def _has_gateway(status: control.SystemStatus) -> bool:
    return any(each.name.startswith(plan.GATEWAY.name) and each.state == "running" for each in status.processes)


async def _halted(opened: bus.Bus) -> dict[str, str]:
    """Returns the reason for each function that has halted according to its last metrics report, by function name.

    A function halts when its code contradicts its declaration. Usually its process has ended too.
    """
    clock, reports = clocks.SystemClock(), dict[str, ProcessMetricsReported]()

    def add(event: Event) -> None:
        assert isinstance(event, ProcessMetricsReported)
        reports[event.process] = event

    view = reader.TopicView(opened, TypeRegistry([ProcessMetricsReported]), clock, topics.REPORTS.name, add)
    try:
        with contextlib.suppress(bus.UnknownTopicError):
            await view.catch_up()
    finally:
        await view.close()
    recent = [each for each in reports.values() if clocks.now_ms(clock) - each.reported_at_ms < REPORT_AGE_MS_MAX]
    recent.sort(key=lambda each: each.reported_at_ms)
    last = {each.function: each.halted for report in recent for each in report.functions}
    return {name: f"halted: {reason}" for name, reason in last.items() if reason}


# The commands: their options and their output.

_COLOURS = {"ok": "green", "skipped": "dim", "warning": "yellow", "fault": "red", "refused": "red"}


def doctor(
    ctx: typer.Context,
    port: Annotated[
        int, typer.Option("--port", min=0, max=65535, help="Port on which you will start the gateway.")
    ] = plan.PORT,
    only: base.OnlyOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Find frequent faults of a set-up, and say how to mend each. Changes nothing, and needs no running system.

    The exit code is 1 if there is a fault. Warnings do not change it.

    Example:  sixfold doctor --json
    """
    with Wait("running the checks"):
        results = base.run(examine(base.settings(ctx), port))
    output.show(results, as_json=as_json, render=lambda: _report(results))
    if any(each.status == "fault" for each in results):
        raise typer.Exit(1)


def _report(results: Sequence[Result]) -> str:
    lines = []
    for result in results:
        note = f": {output.literal(result.note)}" if result.note else ""
        lines.append(f"{_coloured(result.status)} {output.literal(result.check)}{note}")
        for problem in result.problems:
            lines.append(f"        {output.literal(problem.found)}")
            lines.append(f"        [bold]To mend it:[/bold] {output.literal(problem.fix)}")
    warnings = [each.is_warning for result in results for each in result.problems]
    return "\n".join([*lines, "", f"faults: {warnings.count(False)}, warnings: {warnings.count(True)}"])


def _coloured(status: str) -> str:
    return f"[{_COLOURS[status]}]{status:<7}[/]"


def upgrade(
    ctx: typer.Context,
    check: Annotated[bool, typer.Option("--check", help="Check the data, and change nothing.")] = False,
    only: base.OnlyOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Check whether this version can read the data that another version wrote. The other one may still run.

    The exit code is 1 if it cannot. `sixfold up` refuses such a folder.

    Example:  sixfold upgrade --check
    """
    if not check:
        raise errors.UsageError("no data has to be converted for this version; run `sixfold upgrade --check`")
    chosen = base.settings(ctx)
    if not chosen.data_dir.is_dir():
        raise errors.UsageError(f"there is no data folder {chosen.data_dir}; name it with --data-dir")
    with progress.reporting(), Wait("reading the data directory"):
        findings = formats.check(chosen.data_dir, chosen.bus_url, base.known(ctx), outside=True)
    stamp = formats.read(chosen.data_dir)
    is_readable = all(each.verdict != "refused" for each in findings)
    if as_json:
        output.line({"readable": is_readable, "last_release": stamp and stamp.release, "formats": findings})
    else:
        table = Table("Data", "Result", "Details")
        for each in findings:
            name = output.literal(f"{each.summary} ({each.format})")
            table.add_row(name, _coloured(each.verdict), output.literal(each.detail))
        output.draw(table)
        last = f", which Sixfold {stamp.release} used last" if stamp else ""
        output.draw(output.literal(f"This version {'can' if is_readable else 'cannot'} use {chosen.data_dir}{last}."))
    if not is_readable:
        raise typer.Exit(1)
