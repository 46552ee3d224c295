"""`sixfold doctor` examines a set-up. Capabilities add checks with `Capability.checks`.

It also runs the checks of `gateway/attention.py`, which find work that does not succeed.

No check repairs anything. But the first process that opens the embedded log becomes its owner, and writes to it. So
only the check of functions opens a log without an owner, and only if the checks of its files have found nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
import shlex
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import typer

from sixfold import bus, capability, errors, topics, user_code
from sixfold.capability import Problem
from sixfold.catalog import Catalog, load_catalog, load_functions
from sixfold.cli import base, deep_checks, functions, output, progress
from sixfold.cli.command import Markup, Result, command, table
from sixfold.cli.problems import format_problem, may_have_work
from sixfold.clock_guard import ClockGuard
from sixfold.concurrency.waits import Wait
from sixfold.files import system_file
from sixfold.gateway import attention, function_problems
from sixfold.gateway.function_monitor import FunctionMonitor
from sixfold.gateway.function_status import FunctionStatus
from sixfold.machine import clock as clocks
from sixfold.machine import platform
from sixfold.network import credentials, zones
from sixfold.network.tls import settings as tls_settings
from sixfold.operations import storage_usage
from sixfold.process import Process
from sixfold.supervisor import control, formats, listener, plan
from sixfold.topics import checks as topic_checks
from sixfold.topics import plan as topic_plan
from sixfold.worker.takeover import truncated_inputs
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.zones import ZoneReported

FREE_BYTES_MIN = 100_000_000
FREE_BYTES_LOW = 2_000_000_000
"""Free space below which there is a warning. A busy system writes this much in some minutes."""
FREE_FILES_MIN = 1000
LISTED_BYTES_MIN = 10_000_000
"""A smaller store is listed only if it grows, or with `--stores`."""
CHECK_TIMEOUT_S = 60.0
"""Time limit of a check that waits for another process."""

Check = Callable[[], Iterable[Problem] | AsyncIterator[Problem]]


class CheckResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check."""

    check: str
    status: Literal["ok", "warning", "fault", "skipped"]
    problems: list[Problem] = []
    note: str = ""
    """Why it was skipped."""
    usage: list[storage_usage.Usage] = []
    """Only for the check `stores`."""


class _SkippedError(Exception):
    """A check cannot run. The message says why."""


async def run_checks(settings: base.Settings, port: int, *, deep: bool = False) -> list[CheckResult]:
    """Runs all checks of `sixfold doctor`. `port` is where the gateway will listen. `deep` reads all stored data.

    Raises UnknownNameError if the option `--only` names an unknown capability.
    """
    catalog = load_catalog(only=settings.only)
    async with contextlib.AsyncExitStack() as stack:
        system = _SystemChecks(settings, catalog, stack)
        checks: dict[str, Check] = {
            "data-directory": functools.partial(check_data_directory, settings.data_dir),
            "disk": functools.partial(check_disk, settings.data_dir),
            "clock": functools.partial(check_clock, settings.data_dir, clocks.SystemClock()),
            "formats": functools.partial(_check_formats, settings),
            "processes": system.check_processes,
            "port": functools.partial(system.check_port, port),
            "tls": functools.partial(check_certificates, settings.data_dir, clocks.SystemClock()),
            "bus": system.check_connection,
            "zones": system.check_zones,
            "functions": system.check_functions,
            "topics": system.check_topics,
            "stores": system.check_stores,
            "platform": functools.partial(_check_platform, catalog),
            "sandbox": functools.partial(_check_sandbox, catalog),
        }
        home_url = zones.get_home_url(settings.data_dir)
        for installed_capability in catalog.capabilities:
            if home_url and not installed_capability.in_every_zone:
                names = (
                    *installed_capability.checks,
                    *installed_capability.bus_checks,
                    *installed_capability.work_checks,
                )
                checks |= dict.fromkeys(names, functools.partial(_skip_outside_home, home_url))
            for name, reference in installed_capability.checks.items():
                checks.setdefault(name, functools.partial(_run_capability_check, reference, settings.data_dir))
            on_bus = (installed_capability.bus_checks, installed_capability.work_checks)
            for name in itertools.chain(*on_bus):  # both kinds can share a name
                references = [by_name[name] for by_name in on_bus if name in by_name]
                checks.setdefault(name, functools.partial(system.run_bus_checks, references))
        if deep:
            checks |= list_deep_checks(settings.data_dir, settings.bus_url, catalog)
        results = {}
        for name in sorted(checks, key=lambda name: name != "log"):  # the log is verified before it is opened
            results[name] = await run_check(name, checks[name])
            if name in ("log", "data-directory", "formats", "bus") and results[name].status != "ok":
                system.may_own_log = False
        results["stores"] = msgspec.structs.replace(results["stores"], usage=system.usage)
        return [results[name] for name in checks]


def list_deep_checks(data_dir: Path, bus_url: str, catalog: Catalog) -> dict[str, Check]:
    """Returns the checks that `--deep` adds, by name."""
    checks: dict[str, Check] = {
        "state-files": functools.partial(deep_checks.check_state_files, data_dir, catalog),
        "tokens": functools.partial(deep_checks.check_tokens, data_dir),
    }
    if bus_url.startswith("embedded:"):
        checks["log"] = functools.partial(deep_checks.check_log, data_dir)
    for installed_capability in catalog.capabilities:
        for name, reference in installed_capability.deep_checks.items():
            checks.setdefault(name, functools.partial(_run_capability_check, reference, data_dir))
    return checks


async def run_check(name: str, check: Check) -> CheckResult:
    """Runs one check. An error that it raises becomes a problem in the result."""
    problems: list[Problem] = []
    try:
        check_output = check()
        if isinstance(check_output, AsyncIterator):
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                async for problem in check_output:
                    problems.append(problem)
        else:
            problems.extend(check_output)
    except _SkippedError as skipped:
        if not problems:
            return CheckResult(check=name, status="skipped", note=str(skipped))
    except TimeoutError:
        problems.append(
            Problem(
                f"no response within {CHECK_TIMEOUT_S:g} s",
                "see `sixfold status` and `sixfold logs`, or for pods `kubectl logs`",
            )
        )
    except Exception as error:  # one broken check must not hide the others
        problems.append(Problem.from_error(output.as_failure(error) or f"{type(error).__name__}: {error}"))
    if not problems:
        return CheckResult(check=name, status="ok")
    is_warning = all(problem.is_warning for problem in problems)
    return CheckResult(check=name, status="warning" if is_warning else "fault", problems=problems)


def _skip_outside_home(home_url: str) -> Iterator[Problem]:
    raise _SkippedError(f"run `sixfold doctor` in the home zone too, on the machine of {home_url}")


def _run_capability_check(reference: str, data_dir: Path) -> Iterator[Problem]:
    yield from capability.resolve(reference)(data_dir)


def _find_nearest_existing(path: Path) -> Path:
    """Returns `path`, or its nearest parent that exists."""
    return next(candidate for candidate in (path, *path.parents) if os.path.lexists(candidate))


def check_data_directory(data_dir: Path) -> Iterator[Problem]:
    """Finds files that this user cannot write, secrets that others can read, and an unfinished restore."""
    nearest = _find_nearest_existing(data_dir)
    quoted = shlex.quote(str(data_dir))
    if not nearest.is_dir():
        yield Problem(f"{nearest} is not a directory", "choose another data directory with --data-dir")
        return
    if nearest != data_dir:
        if not os.access(nearest, os.W_OK | os.X_OK):
            yield Problem(f"this user cannot create {data_dir}", "choose another data directory with --data-dir")
        return
    # A command under sudo leaves files of root in these places.
    patterns = ("*", "bus/*", "credentials/*", "logs/*", "run/*")
    paths = [data_dir, *(path for pattern in patterns for path in data_dir.glob(pattern) if path.name != "lost+found")]
    inaccessible = [path for path in paths if not os.access(path, os.R_OK | os.W_OK) and os.path.lexists(path)]
    if inaccessible:
        fix = f"run Sixfold as the owner, or take the directory over: sudo chown -R {os.geteuid()} {quoted}"
        yield Problem(f"this user cannot read and write {inaccessible[0]}", fix)
        return
    if os.geteuid() == 0 and (owner := data_dir.stat().st_uid) != 0:
        description = f"{data_dir} belongs to user {owner}, who could not use files that root creates there"
        yield Problem(description, f"run commands as that user: sudo -u '#{owner}' sixfold …", is_warning=True)
    for token in sorted((data_dir / credentials.DIRECTORY).glob("*.token")):
        if token.stat().st_mode & 0o077:
            yield Problem(f"the mode of {token} lets other users read it", f"chmod 600 {shlex.quote(str(token))}")
    if (data_dir / system_file.RESTORING_FILE).exists():
        yield Problem(f"the restore of {data_dir} has not finished", "run `sixfold backup restore` again")


def check_disk(data_dir: Path) -> Iterator[Problem]:
    """Finds a file system that is full, or nearly full."""
    stats = os.statvfs(_find_nearest_existing(data_dir))
    free_bytes = stats.f_bavail * stats.f_frsize
    fix = f"free some space, or enlarge the disk; `du -sh {shlex.quote(str(data_dir))}/*` shows what Sixfold uses"
    if free_bytes < FREE_BYTES_LOW:
        text = f"the disk of {data_dir} has {free_bytes / 1e6:,.0f} MB free; a full disk accepts no events"
        yield Problem(text, fix, is_warning=free_bytes >= FREE_BYTES_MIN)
    if stats.f_files and stats.f_favail < FREE_FILES_MIN:  # file systems without a limit report no inodes
        yield Problem(f"the disk of {data_dir} has room for {stats.f_favail} more files", fix)


def check_certificates(data_dir: Path, clock: clocks.Clock) -> Iterator[Problem]:
    """Finds files of `--tls-cert` and `--tls-key` that cannot be used, and certificates that expire soon.

    Generated certificates need no check, because the gateway renews them.
    """
    system = system_file.read_if_running(data_dir)
    if system is None:
        tls = tls_settings.read({})
    else:
        tls = tls_settings.TlsSettings(certificate_file=system.tls_certificate_file, key_file=system.tls_key_file)
    if not tls.certificate_file:
        return
    from sixfold.network.tls import certificates  # slow to import

    chain = [] if system is None else [certificates.read_served_certificate(data_dir)]
    try:
        chain += certificates.read_chain(tls)
    except certificates.CertificateError as error:
        yield Problem.from_error(error)
    for description, is_valid in certificates.find_expiry_problems(chain, clock.now()):
        fix = f"put a valid one into {tls.certificate_file}; the gateway loads it without a restart"
        yield Problem(description, fix, is_warning=is_valid)


def check_clock(data_dir: Path, clock: clocks.Clock) -> Iterator[Problem]:
    """Finds a large step of the clock in the last day, or since the system last ran."""
    if step := ClockGuard(data_dir, clock, is_read_only=True).find_recent_step():
        fix = (
            "check `date`, and correct the clock if it is wrong. Nothing is deleted early because of the step; if that "
            "time has really passed, see `sixfold clock confirm --help`"
        )
        yield Problem(step.describe(), fix, is_warning=True)


def _check_formats(settings: base.Settings) -> Iterator[Problem]:
    for finding in formats.check(settings.data_dir, settings.bus_url):
        if finding.verdict == "rejected":
            yield Problem.from_error(finding.detail)


def _check_platform(catalog: Catalog) -> Iterator[Problem]:
    if warning := capability.format_platform_warning(catalog.capabilities):
        yield Problem.from_error(warning, is_warning=True)


def _check_sandbox(catalog: Catalog) -> Iterator[Problem]:
    if not platform.has_procfs():
        raise _SkippedError("only Linux runs builds and deployment scripts")
    for text in capability.list_security_warnings(catalog.capabilities):
        yield Problem.from_error(text, is_warning=True)


class _SystemChecks:
    """The checks of processes, port, bus, functions and topics.

    Later checks use what earlier ones found, so they must run in the order of their definition.
    """

    def __init__(self, settings: base.Settings, catalog: Catalog, stack: contextlib.AsyncExitStack) -> None:
        self._settings = settings
        self._catalog = catalog
        self._stack = stack
        self._status: control.SystemStatus | None = None
        self._bus: bus.Bus | None = None
        self._topics: Mapping[str, bus.TopicSpec] | None = None
        self._is_home_away = False
        self._processes: list[control.ProcessStatus] = []
        self.may_own_log = True
        self.usage: list[storage_usage.Usage] = []

    async def check_processes(self) -> AsyncIterator[Problem]:
        """Finds processes that crash or are stopped, and a system that was killed."""
        data_dir = self._settings.data_dir
        with contextlib.suppress(control.NoSystemError):
            self._status = await control.send_request(data_dir, "status", timeout_s=CHECK_TIMEOUT_S / 2)
        supervisors = list(filter(None, (self._status, await control.find_status(data_dir, control.DETACHED))))
        if self._status is None and (recorded := system_file.read(data_dir)) is not None:
            yield Problem(
                f"the system (pid {recorded.pid}) ended without a shutdown: it was killed, or the machine restarted",
                "start it with `sixfold up`; if it ran out of memory, the kernel's log (dmesg) says so",
            )
        elif not supervisors:
            raise _SkippedError("no system of `sixfold up` runs")
        self._processes = [process for supervisor in supervisors for process in supervisor.processes]
        for problem in attention.find_process_problems(self._processes):
            yield problem

    def check_port(self, port: int) -> Iterator[Problem]:
        """Reports a problem if `port` is not available for the gateway. Skips the check while Sixfold is running."""
        if self._status is None:
            try:
                with listener.open_listener(plan.HOST, port):
                    pass
            except errors.SixfoldError as error:
                yield Problem.from_error(error)

    async def check_connection(self) -> AsyncIterator[Problem]:
        """Reports a problem if Kafka is unreachable or denies access, or if the embedded log cannot be opened."""
        url = self._settings.bus_url
        data_dir = self._settings.data_dir
        try:
            if url.startswith("embedded:") and not bus.log_has_owner(data_dir):
                log = bus.inspect_log(data_dir)
                self._topics = log.topics if log else {}
            else:
                event_bus = await self._stack.enter_async_context(bus.open_bus(url, data_dir=data_dir))
                self._topics = await event_bus.topics()
                self._bus = event_bus
        except errors.SixfoldError as error:
            yield Problem.from_error(error)

    async def check_zones(self) -> AsyncIterator[Problem]:
        """Finds zones that are away, or cannot follow the stored definitions."""
        if self._bus is None or ZoneReported.__event__.topic not in (self._topics or ()):
            return
        process = Process(name="cli", data_dir=self._settings.data_dir, registry=TypeRegistry(()), bus=self._bus)
        problems, self._is_home_away = await capability.resolve_shared("zone_check")(process)
        for problem in problems:
            yield problem

    def _list_waiting_functions(self) -> set[str]:
        """Returns the functions that cannot run because the home zone is away."""
        if not self._is_home_away:
            return set()
        return {
            function.name
            for installed in self._catalog.capabilities
            for function in load_functions(installed)
            if not installed.in_every_zone or plan.matches_any(function.name, installed.home_only)
        }

    async def check_functions(self) -> AsyncIterator[Problem]:
        """Finds code that cannot be imported, functions that do not work, and dead letters."""
        try:
            self._catalog = base.load_catalog(self._settings)
            _ = self._catalog.functions
        except errors.SixfoldError as error:
            self._catalog = load_catalog(only=self._settings.only)
            yield Problem(str(error), "correct the code or --app, or install what it imports into this Python")
        event_bus = self._bus
        if event_bus is None and self.may_own_log and may_have_work(self._settings):
            opening = bus.open_bus(self._settings.bus_url, data_dir=self._settings.data_dir)
            event_bus = await self._stack.enter_async_context(opening)
        if event_bus is None:
            if not self.may_own_log:
                raise _SkippedError("the bus is not opened until the other problems are solved")
            if self._settings.apps:
                return
            raise _SkippedError("none has run, and there is no --app")
        for function in self._catalog.user_functions:
            for warning in await truncated_inputs.list_warnings(event_bus, function):
                yield Problem(f"{function.name}: {warning}", truncated_inputs.ADVICE, is_warning=True)
        process = self._create_process(event_bus)
        monitor = FunctionMonitor(process, self._catalog)
        await monitor.load()
        waiting = self._list_waiting_functions()
        for status in _merge_stalls((await monitor.get_statuses())[0], await self._fetch_statuses()):
            if status.name not in waiting:
                for problem in function_problems.find(status, clocks.now_ms(process.clock), self._processes):
                    yield problem
        attention_list = attention.AttentionList(process, self._catalog, monitor)
        for check in (attention_list.check_workflows, attention_list.check_dead_letters):
            async for problem in check():
                yield problem

    async def _fetch_statuses(self) -> list[FunctionStatus]:
        """Returns the gateway's status of each function; none if no gateway runs."""
        status = self._status
        if status is None or status.bus_url != self._settings.bus_url or not _has_gateway(status):
            return []
        from sixfold.network.gateway_client import OperatorSignature, open_client

        data_dir = self._settings.data_dir
        signature = OperatorSignature(data_dir)
        async with open_client(data_dir, status.gateway_url, signature, timeout_s=CHECK_TIMEOUT_S) as client:
            return (await functions.fetch_status(client)).functions

    def _create_process(self, event_bus: bus.Bus) -> Process:
        registry = self._catalog.events_only.registry
        process = Process(name="cli", data_dir=self._settings.data_dir, registry=registry, bus=event_bus)
        self._stack.push_async_callback(process.resources.close)
        return process

    async def run_bus_checks(self, references: Sequence[str]) -> AsyncIterator[Problem]:
        """Runs checks from `Capability.bus_checks` and `Capability.work_checks`."""
        if self._bus is None:
            raise _SkippedError("the bus does not run")
        process = self._create_process(self._bus)
        for reference in references:
            async for problem in capability.resolve(reference)(process):
                yield problem

    async def check_topics(self) -> AsyncIterator[Problem]:
        """Finds topics that differ from their declarations, have lost state, or have too few replicas.

        Also yields one for each user function that keeps state by key, if its topics have different partition counts.
        """
        existing = self._topics
        if existing is None:
            raise _SkippedError("the bus cannot be read")
        declared = {spec.name: spec for spec in self._catalog.resolve_topics(existing)}
        if self._bus is not None:
            all_functions = self._catalog.functions.values()
            topology = user_code.load_catalog_topology(self._catalog, self._settings.apps)
            declared, existing = await topic_checks.add_changelogs(
                self._bus, all_functions, topology, declared, existing
            )
            truncated: dict[str, Problem] = {}
            for function in all_functions:
                for problem in await topic_checks.find_truncated(self._bus, function, topology, existing):
                    truncated.setdefault(problem.description, problem)
            names = {*declared, *(name for function in all_functions for name in function.resolve_sources(existing))}
            descriptions = await self._bus.describe_topics(names & existing.keys())
            replica_problems = topic_checks.find_replica_problems(descriptions, self._catalog.topic_settings)
            for problem in (*truncated.values(), *replica_problems):
                yield problem
            allowed_specs = await topic_plan.adapt_to_cluster(self._bus, declared.values(), existing)
            declared = {spec.name: spec for spec in allowed_specs}
        for step in topic_plan.plan(declared.values(), existing).steps:
            if step.action != "create":
                changes = [f"{name} is {old}, expected {new}" for name, (old, new) in step.changes.items()]
                is_harmless = step.action == "change" and not topic_checks.loses_records(
                    step.spec, existing[step.topic]
                )
                fix = step.reason or "sixfold topics apply --all"
                yield Problem(f"topic {step.topic}: {', '.join(changes)}", fix, is_warning=is_harmless)
        specs = {**declared, **existing}
        for function in self._catalog.user_functions:
            sources = set(function.resolve_sources(specs)) - {function.retry_topic, topics.TICKS.name}
            counts = {name: specs[name].partitions for name in sorted(sources) if name in specs}
            if function.has_keyed_state and len(set(counts.values())) > 1:
                details = ", ".join(f"{name} has {count}" for name, count in counts.items())
                yield Problem(
                    f"{function.name} keeps state by key, but its topics have different numbers of partitions: {details}",
                    "give them the same number while they are empty; otherwise see docs/guides/co-partitioning.md",
                )

    def check_stores(self) -> Iterator[Problem]:
        """Measures each directory, topic and table. Finds those that grow, and are larger than the free space."""
        data_dir = self._settings.data_dir
        sizes = {}
        if self._topics and self._settings.bus_url.startswith("embedded:"):
            sizes = bus.measure_log(data_dir)
        self.usage = storage_usage.measure(data_dir, self._catalog, self._topics or {}, sizes)
        stats = os.statvfs(_find_nearest_existing(data_dir))
        for usage in self.usage:
            if usage.grows and (usage.size_bytes or 0) > stats.f_bavail * stats.f_frsize:
                description = f"the {usage.kind} {usage.name} grows, and is larger than the free space: {usage.rule}"
                yield Problem(description, "see docs/operations/disk-space.md", is_warning=True)


def _has_gateway(status: control.SystemStatus) -> bool:
    return any(
        process.name.startswith(plan.GATEWAY.name) and process.state == "running" for process in status.processes
    )


def _merge_stalls(own: Iterable[FunctionStatus], of_gateway: Iterable[FunctionStatus]) -> Iterable[FunctionStatus]:
    """One look cannot find a stall, so the gateway's status counts where only that is unhealthy."""
    statuses = {status.name: status for status in own}
    for status in of_gateway:
        if not status.is_healthy and (status.name not in statuses or statuses[status.name].is_healthy):
            statuses[status.name] = status
    return statuses.values()


# The commands: their options and their output.

_COLOURS = {"ok": "green", "skipped": "dim", "warning": "yellow", "fault": "red", "rejected": "red"}


@command()
def doctor(
    ctx: typer.Context,
    port: Annotated[
        int, typer.Option("--port", min=0, max=65535, help="Port on which you will start the gateway.")
    ] = plan.PORT,
    all_stores: Annotated[
        bool, typer.Option("--stores", help="List all directories, topics and tables, not only large and growing ones.")
    ] = False,
    deep: Annotated[bool, typer.Option("--deep", help="Also read all stored data, and verify its checksums.")] = False,
    upgrade: Annotated[
        bool, typer.Option("--upgrade", help="Only check whether this version can read the data of another one.")
    ] = False,
    only: base.OnlyOption = None,
) -> Result:
    """Find frequent faults of a set-up, and say how to fix each. Repairs nothing, and needs no running system.

    The exit code is 1 if there is a fault. Warnings do not change it.

    With --upgrade, the other version may still run. The exit code is 1 if this one cannot read its data. `sixfold up`
    rejects such a directory.

    Example:  sixfold doctor --json

    Example:  sixfold doctor --upgrade
    """
    if upgrade:
        if deep or all_stores:
            raise errors.UsageError("--upgrade checks only the formats; run it without --deep and --stores")
        return _check_upgrade(ctx)
    return base.run(_diagnose(base.get_settings(ctx), port, deep=deep, all_stores=all_stores))


async def _diagnose(settings: base.Settings, port: int, *, deep: bool, all_stores: bool) -> Result:
    with Wait("running the checks"):
        results = await run_checks(settings, port, deep=deep)
    has_fault = any(result.status == "fault" for result in results)
    return Result(results, Markup(_format_report(results, all_stores=all_stores)), exit_code=int(has_fault))


def _format_report(results: Sequence[CheckResult], *, all_stores: bool) -> str:
    lines = []
    for result in results:
        note = f": {output.escape_markup(result.note)}" if result.note else ""
        lines.append(f"{_colorize(result.status)} {output.escape_markup(result.check)}{note}")
        for usage in result.usage:
            size_bytes = usage.size_bytes or 0
            if all_stores or size_bytes >= LISTED_BYTES_MIN or (usage.grows and usage.size_bytes != 0):
                lines.append(f"        {output.escape_markup(_format_usage(usage))}")
        for problem in result.problems:
            label = "[yellow]warning:[/] " if problem.is_warning and result.status == "fault" else ""
            description, *advice = format_problem(problem)
            lines += [f"        {line}" for line in (label + description, *advice)]
    warnings = [problem.is_warning for result in results for problem in result.problems]
    return "\n".join([*lines, "", f"faults: {warnings.count(False)}, warnings: {warnings.count(True)}"])


def _format_usage(usage: storage_usage.Usage) -> str:
    size = "unknown" if usage.size_bytes is None else f"{usage.size_bytes / 1e6:,.1f} MB"
    return f"{size:>12}  {usage.kind} {usage.name}{' (grows)' if usage.grows else ''}: {usage.rule}"


def _colorize(status: str) -> str:
    return f"[{_COLOURS[status]}]{status:<7}[/]"


def _check_upgrade(ctx: typer.Context) -> Result:
    """Checks whether this version can read the data directory. Raises UsageError if there is none."""
    settings = base.get_settings(ctx)
    if not any((settings.data_dir / name).exists() for name in (formats.FILE, "bus")):
        raise errors.UsageError(
            f"expected a data directory, found neither {formats.FILE} nor a log in {settings.data_dir}; name it with "
            "--data-dir"
        )
    with progress.report_waits(), Wait("reading the data directory"):
        findings = formats.check(settings.data_dir, settings.bus_url, base.get_catalog(ctx), outside=True)
    stamp = formats.read(settings.data_dir)
    is_readable = all(finding.verdict != "rejected" for finding in findings)
    columns = {
        "Data": lambda finding: f"{finding.summary} ({finding.format})",
        "Result": lambda finding: Markup(_colorize(finding.verdict)),
        "Details": lambda finding: finding.detail,
    }
    last_use = f", which Sixfold {stamp.release} used last" if stamp else ""
    conclusion = f"This version {'can' if is_readable else 'cannot'} use {settings.data_dir}{last_use}."
    data = {"readable": is_readable, "last_release": stamp and stamp.release, "formats": findings}
    return Result(data, [table(findings, columns), conclusion], exit_code=0 if is_readable else 1)
