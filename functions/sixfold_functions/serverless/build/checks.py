"""The checks before a release. They change nothing on the bus or in the catalog.

Those that need the code run in its sandbox (`sixfold.release.checks`). The code can forge their reports, so nothing
that protects other applications is decided there. A new version is imported twice: without access to the bus, to learn
what it declares, and after the checks `names` and `permissions` with read access to that.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from sixfold import errors
from sixfold.bus.acls import AccessList
from sixfold.bus.base import BusUnavailableError
from sixfold.catalog import load_catalog
from sixfold.concurrency import commands
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold.release.checks import protocol
from sixfold.release.checks.protocol import Report, Request
from sixfold.telemetry import logs
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless import catalog, changes
from sixfold_functions.serverless.build import installation
from sixfold_functions.serverless.build.objects import build_owner, read_manifest
from sixfold_functions.serverless.isolation import permissions
from sixfold_functions.serverless.isolation.launch import open_launch
from sixfold_functions.serverless.isolation.limits import Limits
from sixfold_functions.serverless.model import LIVE, CheckResult, Declaration, Version
from sixfold_functions.shared import sandbox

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
    """If all have passed, it has its lock, its manifest, its declarations and its ACLs."""
    results: tuple[CheckResult, ...]
    """Checks that could not run after a failure are missing."""

    @property
    def has_passed(self) -> bool:
        return not any(result.problems for result in self.results)


async def check(
    process: Process,
    candidate: Version,
    live: Version | None,
    on_result: OnResult | None = None,
    *,
    call: iam.ApiCall | None = None,
) -> Checked:
    """Checks whether `candidate` can replace `live`. A version that was checked before keeps its lock and its ACLs.

    `call` needs the permissions for what the code declares; None is the system itself. A failed check is a result.
    Raises only errors after which the checks can be repeated, such as BusError and OSError.
    """
    results: list[CheckResult] = []

    async def add(name: str, problems: Sequence[str] = (), detail: str = "") -> None:
        shortened = tuple(problem[:_PROBLEM_CHARS_MAX] for problem in problems[: protocol.PROBLEMS_MAX + 1])
        results.append(CheckResult(name=name, problems=shortened, detail=detail[:_PROBLEM_CHARS_MAX]))
        if on_result is not None:
            await on_result(results[-1])

    stage = "dependencies"
    is_new = not candidate.declarations
    try:
        detail = "as locked"
        if not candidate.code.manifest_digest and is_new:
            candidate, detail = await installation.lock_dependencies(process, candidate, live)
        await installation.install(process, candidate)
        await add(stage, detail=detail)
        stage = "code"
        positions: dict[str, str] = {}
        version = candidate
        if is_new:
            candidate, code = await _import(process, candidate, live)
            await add(stage, code.problems, code.detail)
            if code.problems:
                return Checked(candidate, tuple(results))
            stage = "permissions"
            positions = {function.name: function.position for function in code.functions}
            version = await _declare(process, candidate, code)
        await add("names", await _check_names(process, version, positions))
        await add("permissions", await _check_permissions(call, version))
        if any(result.problems for result in results):  # the code must not read what it has declared
            return Checked(candidate, tuple(results))
        stage = "code"
        reports = await _run_in_sandbox(process, version, live)
    except (BusUnavailableError, errors.TemporaryError):
        raise
    except errors.SixfoldError as error:
        errors.raise_if_transient(error)
        await add(stage, [str(error)])
        return Checked(candidate, tuple(results))

    for name, report in zip(protocol.NAMES, reports, strict=False):
        if name != "code" or report.problems or not is_new:
            await add(name, report.problems, report.detail)
    if any(result.problems for result in results):
        return Checked(candidate, tuple(results))
    digest = await process.objects.put(build_owner(candidate.application_id), msgspec.json.encode(reports[0].manifest))
    version = msgspec.structs.replace(version, code=msgspec.structs.replace(version.code, manifest_digest=digest))
    return Checked(version, tuple(results))


async def _import(process: Process, candidate: Version, live: Version | None) -> tuple[Version, Report]:
    """Runs only the check `code`, without any ACL. Returns the candidate with its final lock, and the report."""
    [code] = await _run_in_sandbox(process, candidate, live, is_import_only=True)
    if code.needs_services:  # for encrypted fields, which only the import shows
        candidate, _ = await installation.lock_dependencies(process, candidate, live, ["services"])
        [code] = await _run_in_sandbox(process, candidate, live, is_import_only=True)
    return candidate, code


async def _declare(process: Process, candidate: Version, code: Report) -> Version:
    declarations = tuple(msgspec.convert(info, Declaration, from_attributes=True) for info in code.functions)
    acls = await permissions.resolve_acls(process, code.acls, declarations)
    return msgspec.structs.replace(candidate, declarations=declarations, acls=acls)


async def _check_permissions(call: iam.ApiCall | None, version: Version) -> list[str]:
    try:
        if call is not None:
            await permissions.authorize(call, version)
    except AwsError as error:
        if error.code != "AccessDeniedException":
            raise errors.TemporaryError(error.message) from error
        return [f"{error.message}. The code declares it; allow that in a policy, or use another name"]
    return []


async def _build_request(process: Process, candidate: Version, live: Version | None, is_import_only: bool) -> Request:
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
        live=await read_manifest(process, live),
        others=[(other.application, await read_manifest(process, other)) for other in others if other],
        import_timeout_s=IMPORT_TIMEOUT_S,
        timeout_s=TIMEOUT_S,
        is_import_only=is_import_only,
    )


async def _run_in_sandbox(
    process: Process, version: Version, live: Version | None, *, is_import_only: bool = False
) -> list[Report]:
    """Returns the reports in the order of `protocol.NAMES`. If there are fewer, the last one has a problem."""
    installed = await installation.install(process, version)
    request = await _build_request(process, version, live, is_import_only)
    count = 1 if is_import_only else len(protocol.NAMES)
    access = AccessList(is_read_only=True) if is_import_only else permissions.build_check_access(version, live)
    async with open_launch(process, version, installed, is_temporary=True, access=access) as launch:
        limit = Limits(process.clock, version.configuration.memory_mb, launch.limited_directories)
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
                timeout_s=2 * request.import_timeout_s + (count - 1) * request.timeout_s,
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
        for line in lines[:count]:
            reports.append(msgspec.json.decode(line, type=Report))
    if len(reports) < count and not (reports and reports[-1].problems):
        code = outcome.exit_code
        ending = "its time limit" if code is None else sandbox.describe_exit(code, sandboxed=launch.is_sandboxed)
        output = logs.hide_secrets(outcome.output.replace(code_prefix, ""), launch.environment)[-1000:]
        problem = f"the process has {limit.reason or f'ended with {ending}'}"
        reports.append(Report(problems=(problem + (output and f": {output}"),)))
    return [
        msgspec.structs.replace(report, problems=tuple(map(launch.hide_variables, report.problems)))
        for report in reports
    ]


async def _check_names(process: Process, version: Version, positions: Mapping[str, str]) -> list[str]:
    """Returns a problem for each function that would share its consumer group with another one."""
    functions = version.declarations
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
        position = f" ({positions[function.name]})" if positions.get(function.name) else ""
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
