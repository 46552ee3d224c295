"""The checks before a release. They change nothing on the bus or in the catalog.

Those that need the code run in its sandbox (`sandboxed/checks`). The code can forge their reports, so nothing
that protects other applications is decided there. A new version is imported twice: without access to the bus, to learn
what it declares, and after the checks `names` and `permissions` with read access to that.
"""

from __future__ import annotations

import contextlib
import tempfile

import msgspec

from sixfold import errors
from sixfold.bus.acls import AccessList
from sixfold.bus.base import BusUnavailableError
from sixfold.concurrency import commands
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold.telemetry import logs
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless.build import installation
from sixfold_functions.serverless.isolation import permissions
from sixfold_functions.serverless.isolation.limits import Limits
from sixfold_functions.serverless.launch import open_launch
from sixfold_functions.serverless.model import Version
from sixfold_functions.serverless.requests import checking
from sixfold_functions.serverless.requests.checking import Checked, OnResult
from sixfold_functions.serverless.sandboxed.checks import protocol
from sixfold_functions.serverless.sandboxed.checks.protocol import Report
from sixfold_functions.shared.programs import sandbox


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
    results = checking.Results(on_result)
    stage = "dependencies"
    is_new = not candidate.declarations
    try:
        detail = "as locked"
        if not candidate.code.manifest_digest and is_new:
            candidate, detail = await installation.lock_dependencies(process, candidate, live)
        await installation.install(process, candidate)
        await results.add(stage, detail=detail)
        stage = "code"
        code = Report()
        version = candidate
        if is_new:
            candidate, code = await _import(process, candidate, live)
            await results.add(stage, code.problems, code.detail)
            if code.problems:
                return results.finish(candidate)
            stage = "permissions"
            version = await _declare(process, candidate, code)
        await results.add("names", await checking.check_names(process, version, code))
        await results.add("permissions", await _check_permissions(call, version))
        if results.has_problems():  # the code must not read what it has declared
            return results.finish(candidate)
        stage = "code"
        reports = await _run_in_sandbox(process, version, live)
    except BusUnavailableError, errors.TemporaryError:
        raise
    except errors.SixfoldError as error:
        errors.raise_if_transient(error)
        await results.add(stage, [str(error)])
        return results.finish(candidate)

    for name, report in zip(protocol.NAMES, reports, strict=False):
        if name != "code" or report.problems or not is_new:
            await results.add(name, report.problems, report.detail)
    if results.has_problems():
        return results.finish(candidate)
    return results.finish(await checking.add_manifest(process, version, reports[0]))


async def _import(process: Process, candidate: Version, live: Version | None) -> tuple[Version, Report]:
    """Runs only the check `code`, without any ACL. Returns the candidate with its final lock, and the report."""
    [code] = await _run_in_sandbox(process, candidate, live, is_import_only=True)
    if code.needs_services:  # for encrypted fields, which only the import shows
        candidate, _ = await installation.lock_dependencies(process, candidate, live, ["services"])
        [code] = await _run_in_sandbox(process, candidate, live, is_import_only=True)
    return candidate, code


async def _declare(process: Process, candidate: Version, code: Report) -> Version:
    declarations = checking.list_declarations(code)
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


async def _run_in_sandbox(
    process: Process, version: Version, live: Version | None, *, is_import_only: bool = False
) -> list[Report]:
    """Returns the reports in the order of `protocol.NAMES`. If there are fewer, the last one has a problem."""
    installed = await installation.install(process, version)
    request = await checking.build_request(
        process, version.application, version.code.entry_point, live, is_import_only=is_import_only
    )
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
                (*launch.command, "-m", "sixfold_functions.serverless.sandboxed.checks", str(report_file.fileno())),
                directory=launch.directory,
                environment=launch.environment,
                timeout_s=checking.compute_timeout_s(request),
                stdin=request_file,
                pass_fds=[report_file.fileno()],
                on_start=limit.watch,
            )
            report_file.seek(0)
            data = report_file.read(checking.REPORT_BYTES_MAX)
    code_prefix = f"{installed.code_dir}/"  # the user knows only the rest of a path
    data = data.replace(msgspec.json.encode(code_prefix)[1:-1], b"")
    code = outcome.exit_code
    ending = "its time limit" if code is None else sandbox.describe_exit(code, sandboxed=launch.is_sandboxed)
    output = logs.hide_secrets(outcome.output.replace(code_prefix, ""), launch.environment)[-1000:]
    problem = f"the process has {limit.reason or f'ended with {ending}'}"
    reports = checking.parse_reports(data, request, problem + (output and f": {output}"))
    return [
        msgspec.structs.replace(report, problems=tuple(map(launch.hide_variables, report.problems)))
        for report in reports
    ]
