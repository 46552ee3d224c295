"""The checks before a release. They change nothing on the bus or in the catalog.

Those that need the code run in its sandbox (`sixfold.release.checks`). The code can forge their reports, so nothing
that protects other applications is decided there.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import msgspec

from sixfold import errors
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold.release.checks import protocol
from sixfold.release.checks.protocol import FunctionInfo, Manifest, Report, Request
from sixfold.telemetry import logs
from sixfold_functions import sandbox
from sixfold_functions.serverless import catalog, changes
from sixfold_functions.serverless.build import commands, installation
from sixfold_functions.serverless.build.objects import build_owner
from sixfold_functions.serverless.isolation.launch import open_launch
from sixfold_functions.serverless.isolation.memory import MemoryLimit
from sixfold_functions.serverless.model import LIVE, CheckResult, Declaration, Version

IMPORT_TIMEOUT_S = 60.0
TIMEOUT_S = 300.0
"""The time limit of each check after the import."""
FUNCTIONS_MAX = 200
REPORT_BYTES_MAX = 8 << 20
_PROBLEM_CHARS_MAX = 2000
_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,199}", re.ASCII)

OnResult = Callable[[CheckResult], Awaitable[None]]


class Checked(NamedTuple):
    """The outcome of the checks."""

    version: Version
    """If all have passed, it has its lock, its manifest and its declarations."""
    results: tuple[CheckResult, ...]
    """Checks that could not run after a failure are missing."""

    @property
    def has_passed(self) -> bool:
        return not any(result.problems for result in self.results)


async def check(
    process: Process, candidate: Version, live: Version | None, on_result: OnResult | None = None
) -> Checked:
    """Checks whether `candidate` can replace `live`. A version that was checked before keeps its lock.

    A failed check is a result. Raises only errors after which the call can be repeated, such as BusError and OSError.
    """
    results: list[CheckResult] = []

    async def add(name: str, problems: Sequence[str] = (), detail: str = "") -> None:
        shortened = tuple(problem[:_PROBLEM_CHARS_MAX] for problem in problems[: protocol.PROBLEMS_MAX + 1])
        results.append(CheckResult(name=name, problems=shortened, detail=detail[:_PROBLEM_CHARS_MAX]))
        if on_result is not None:
            await on_result(results[-1])

    stage = "dependencies"
    try:
        detail = "as locked"
        if not candidate.declarations:
            candidate, detail = await installation.lock_dependencies(process, candidate, live)
        await installation.install(process, candidate)
        await add(stage, detail=detail)
        stage = "code"
        reports = await _run_in_sandbox(process, candidate, live)
        if reports[0].needs_services:  # for encrypted fields, which only the import shows
            candidate, _ = await installation.lock_dependencies(process, candidate, live, ["services"])
            reports = await _run_in_sandbox(process, candidate, live)
    except errors.SixfoldError as error:
        errors.raise_if_transient(error)
        await add(stage, [str(error)])
        return Checked(candidate, tuple(results))

    code = reports[0]
    for name, report in zip(protocol.NAMES, reports, strict=False):
        await add(name, report.problems, report.detail)
        if report is code and not code.problems:
            await add("names", await _check_names(process, candidate, code.functions))
    if any(result.problems for result in results):
        return Checked(candidate, tuple(results))
    digest = await process.objects.put(build_owner(candidate.application_id), msgspec.json.encode(code.manifest))
    version = msgspec.structs.replace(
        candidate,
        code=msgspec.structs.replace(candidate.code, manifest_digest=digest),
        declarations=tuple(msgspec.convert(info, Declaration, from_attributes=True) for info in code.functions),
    )
    return Checked(version, tuple(results))


async def _build_request(process: Process, candidate: Version, live: Version | None) -> Request:
    entries = await catalog.STORE.read(process)
    aliases = [alias for alias in entries[catalog.ALIASES].values() if alias.name == LIVE]
    others = [
        entries.get_version(alias.application, number)
        for alias in aliases
        for number in (alias.number, *([alias.canary.number] if alias.canary else []))
        if alias.application != candidate.application
    ]
    return Request(
        entry_point=candidate.code.entry_point,
        live=await _read_manifest(process, live),
        others=[(other.application, await _read_manifest(process, other)) for other in others if other],
        import_timeout_s=IMPORT_TIMEOUT_S,
        timeout_s=TIMEOUT_S,
    )


async def _read_manifest(process: Process, version: Version | None) -> Manifest:
    if version is None or not version.code.manifest_digest:
        return Manifest()
    data = await process.objects.get(build_owner(version.application_id), version.code.manifest_digest)
    return msgspec.json.decode(data, type=Manifest)


async def _run_in_sandbox(process: Process, version: Version, live: Version | None) -> list[Report]:
    """Returns the reports in the order of `protocol.NAMES`. If there are fewer, the last one has a problem."""
    installed = await installation.install(process, version)
    request = await _build_request(process, version, live)
    async with open_launch(process, version, installed, is_temporary=True) as launch:
        limit = MemoryLimit(process.clock, version.configuration.memory_mb)
        with (
            tempfile.TemporaryFile() as request_file,
            tempfile.TemporaryFile() as report_file,
            contextlib.closing(limit),
        ):
            request_file.write(msgspec.json.encode(request))
            request_file.seek(0)
            outcome = await commands.run(
                (*launch.command, "-m", "sixfold.release.checks", str(report_file.fileno())),
                directory=launch.directory,
                environment=launch.environment,
                # For code that keeps the process from enforcing its own limits.
                timeout_s=2 * request.import_timeout_s + (len(protocol.NAMES) - 1) * request.timeout_s,
                stdin=request_file,
                pass_fds=[report_file.fileno()],
                on_start=limit.watch,
            )
            report_file.seek(0)
            data = report_file.read(REPORT_BYTES_MAX)
    code_prefix = f"{installed.code_dir}/"  # the user knows only the rest of a path
    lines = data.replace(msgspec.json.encode(code_prefix)[1:-1], b"").splitlines()
    reports = []
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        for line in lines[: len(protocol.NAMES)]:
            reports.append(msgspec.json.decode(line, type=Report))
    if len(reports) < len(protocol.NAMES) and not (reports and reports[-1].problems):
        code = outcome.exit_code
        ending = "its time limit" if code is None else sandbox.describe_exit(code, sandboxed=launch.is_sandboxed)
        output = logs.hide_secrets(outcome.output.replace(code_prefix, ""), launch.environment)[-1000:]
        problem = f"the process has {limit.reason or f'ended with {ending}'}"
        reports.append(Report(problems=(problem + (output and f": {output}"),)))
    return [
        msgspec.structs.replace(report, problems=tuple(map(launch.hide_variables, report.problems)))
        for report in reports
    ]


async def _check_names(process: Process, version: Version, functions: Sequence[FunctionInfo]) -> list[str]:
    """Returns a problem for each function that would share its consumer group with another one."""
    if not 0 < len(functions) <= FUNCTIONS_MAX:
        return [f"expected 1 to {FUNCTIONS_MAX} functions, found {len(functions)}; split the application"]
    entries = await catalog.STORE.read(process)
    owners = {
        name: f"the application {name}" for name, item in entries[catalog.APPLICATIONS].items() if item.kind == "lambda"
    }
    owners |= {
        name: f"the application {owner}"
        for name, owner in changes.map_functions(entries).items()
        if owner != version.application
    }
    owners |= dict.fromkeys(await asyncio.to_thread(_list_built_in_names), "Sixfold")
    problems = []
    for function in functions:
        position = f" ({function.position})" if function.position else ""
        if not _NAME.fullmatch(function.name):
            problems.append(f"{function.name!r} is not a valid name of a function{position}")
        elif function.name in owners:
            problems.append(
                f"{owners[function.name]} has a function {function.name}; rename yours with name={position}"
            )
    return problems


def _list_built_in_names() -> list[str]:
    installed = load_catalog()
    return [*installed.functions, *installed.services]
