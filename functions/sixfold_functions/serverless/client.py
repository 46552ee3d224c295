"""Starts, ends and describes the releases of applications, for commands, routes, pipelines and the dashboard.

A function that takes an `iam.ApiCall` checks the caller's permission for Lambda's action, and audits each change. It
raises AwsError if the call is denied, UnknownNameError, ConflictError, or another UsageError.
"""

from __future__ import annotations

import contextlib
import functools
import os
import uuid
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from sixfold import errors
from sixfold.bus import reader
from sixfold.concurrency.waits import Wait
from sixfold.files import system_file
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold.machine import clock as clocks
from sixfold.machine import extras
from sixfold.process import Process
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.build.archive import pack
from sixfold_functions.serverless.build.images import Image
from sixfold_functions.serverless.build.objects import store_code
from sixfold_functions.serverless.catalog import (
    APPLICATIONS,
    FUNCTIONS,
    RELEASES,
    STATUS,
    STORE,
    Catalog,
    ForeignCatalogError,
    find_controller,
)
from sixfold_functions.serverless.invocation.routing import find_application
from sixfold_functions.serverless.isolation.role import format_function_arn as format_arn
from sixfold_functions.serverless.model import (
    LATEST,
    LIVE,
    Alias,
    Application,
    Configuration,
    FunctionStatus,
    Release,
    ReleaseState,
    Secrets,
    TableExport,
    Version,
)
from sixfold_functions.serverless.pauses import list_paused
from sixfold_functions.serverless.requests import plan as plans
from sixfold_functions.serverless.requests import requests
from sixfold_functions.serverless.requests.plan import ConflictError, Options, Plan, derive_name, parse_duration_s
from sixfold_functions.serverless.requests.summary import summarize

__all__ = [
    "ConflictError",
    "Description",
    "Image",
    "Options",
    "Release",
    "ReleaseState",
    "abort",
    "check_release",
    "delete_application",
    "derive_name",
    "describe",
    "describe_release",
    "find_exports",
    "follow",
    "format_arn",
    "list_applications",
    "open_call",
    "pack",
    "parse_duration_s",
    "promote",
    "read_release",
    "read_tags",
    "require_system",
    "start_configuration",
    "start_release",
    "start_rollback",
    "summarize",
    "wait",
]

RELEASE_MODULE = "sixfold:ReleaseModule"
"""A module can declare the topics of each application. So Lambda's actions alone must not allow its release."""
_POLL_INTERVAL_S = 0.1


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """An application with all that belongs to it. Versions and releases are newest first."""

    application: Application
    aliases: list[Alias]
    """Without their encrypted secrets."""
    versions: list[Version]
    """Without their encrypted variables."""
    releases: list[Release]
    functions: list[FunctionStatus]
    paused: tuple[str, ...]
    """The names of those `functions` that are paused."""


def require_system(data_dir: Path) -> None:
    """Raises UsageError unless a system that carries out releases runs in `data_dir`."""
    system = system_file.read_if_running(data_dir)
    if system is None:
        raise errors.UsageError(f"no system runs on {data_dir}; start it with `sixfold up`, or check --data-dir")
    if not any(function.name == plans.WORKFLOW for function in system.functions):
        extras.require("services", "a system with released functions")
        raise errors.UsageError("this system runs no released functions; add serverless to `sixfold up --only`")


class _NoRecorder(iam.CallRecorder):
    """For the bus of a controller, which may have no IAM. Its topic of requests is the audit trail."""

    async def record(self, record: IamCallRecorded) -> None:
        pass


async def open_call(process: Process, call: Call) -> iam.ApiCall:
    """Returns the `call` of a command or of the dashboard for the other functions. Raises AwsError and BusError."""
    is_operator = call.principal is not None and call.principal.kind == "operator"
    is_unaudited = is_operator and await find_controller(process)
    recorder_type = _NoRecorder if is_unaudited else iam.CallRecorder
    return iam.ApiCall(process, call, recorder_type(process, "/serverless"))


async def start_release(
    call: iam.ApiCall,
    name: str,
    code: bytes | Image,
    options: Options,
    *,
    source: str = "",
    commit: str = "",
    is_default_name: bool = False,
    release_id: str = "",
    left_out: Sequence[str] = (),
    is_from_pipeline: bool = False,
) -> Release:
    """Starts the release of a ZIP archive or an image as the application `name`, and returns its first state.

    `source` says where the code comes from. With `is_default_name`, an application from another source is not replaced.
    A repeated call with the same `release_id` starts nothing. A new application needs lambda:CreateFunction. Another one
    needs lambda:UpdateFunctionCode, and lambda:UpdateFunctionConfiguration for settings. A role needs iam:PassRole.
    With `is_from_pipeline`, `options` replace all settings that a pipeline has set before.
    """
    process = call.process
    if release := await read_release(process, release_id):
        return release
    application = await check_release(call, name, options)
    catalog = await STORE.read(process)
    if catalog.controller and not isinstance(code, Image):
        raise ForeignCatalogError(catalog.controller)
    assert catalog.controller or not isinstance(code, Image), "only a controller runs images"
    previous = catalog.get_alias(name, LIVE) if application else None
    live = catalog.get_version(name, previous.number) if previous else None
    pipeline_settings = tuple(sorted(options.setting_names)) if is_from_pipeline else None
    if is_from_pipeline and live:
        options = options.add_removals(live)
        if options.has_settings and not pipeline_settings:  # otherwise `check_release` has done this
            await _authorize(call, catalog, name, "UpdateFunctionConfiguration")
    async with _audit_rejection(call, name):
        if application and live and is_default_name and application.source != source:
            raise errors.UsageError(
                f"the application {name} was released from {application.source or 'another place'}, not from {source}. "
                f"To replace it, name it (`--name {name}`, or `application: {name}` in a pipeline); or choose another name"
            )
        application_id = application.id if application else uuid.uuid4().hex
        configuration = live.configuration if live else Configuration()
        if isinstance(code, Image):
            stored = code.to_code(options.entry_point)
            configuration = Configuration(memory_mb=0, pod_template=code.pod_template or configuration.pod_template)
        else:
            stored = await store_code(process, application_id, code, options.entry_point)
        release = replace(_create_release(call, name, previous, release_id), left_out=tuple(left_out))
        draft = Version(
            id=uuid.uuid4().hex,
            application=name,
            application_id=application_id,
            number=LATEST,
            code=replace(stored, commit=commit),
            configuration=configuration,
            description=stored.image,
            secrets=live.secrets if live else Secrets(),
            created_at_ms=release.started_at_ms,
            created_by=release.started_by,
        )
        # A release by hand does not take the application from its pipeline. Only the source of a command is a path.
        is_of_pipeline = application is not None and application.source and not os.path.isabs(application.source)
        source = "" if is_of_pipeline and os.path.isabs(source) else source
        plan = Plan(release=release, candidate=draft, previous=previous, source=source)
        return await _start(call, await _apply_options(call, plan, live, options, pipeline_settings))


async def start_configuration(call: iam.ApiCall, name: str, options: Options) -> Release:
    """Starts a release of the live code of an application with other settings or secrets, and returns its first state.

    `name` may be that of one of its functions. Needs lambda:UpdateFunctionConfiguration. A role needs iam:PassRole.
    """
    name = _resolve_name(await STORE.read(call.process), name)
    await check_release(call, name, options, has_code=False)
    catalog = await STORE.read(call.process)
    async with _audit_rejection(call, name):
        previous = catalog.get_alias(_get_application(catalog, name).name, LIVE)
        live = catalog.get_version(name, previous.number) if previous else None
        if live is None:
            raise errors.UsageError(f"{name} has no live version; release its code with these settings")
        if options.entry_point or not options.has_settings:
            raise errors.UsageError("expected a memory limit, a role, a variable or a secret, and no entry point")
        release = _create_release(call, name, previous)
        draft = replace(
            live,
            id=uuid.uuid4().hex,
            number=LATEST,
            declarations=(),  # the code may compute them from its variables
            acls=(),
            created_at_ms=release.started_at_ms,
            created_by=release.started_by,
        )
        plan = Plan(release=release, candidate=draft, previous=previous)
        plan = await _apply_options(call, plan, live, options)
        if plan.canary_s and plan.candidate.secrets != live.secrets and changes.has_same_content(live, plan.candidate):
            raise errors.UsageError("a secret changes for all versions at once, so it cannot have a canary; omit that")
        return await _start(call, plan)


async def _apply_options(
    call: iam.ApiCall,
    plan: Plan,
    live: Version | None,
    options: Options,
    pipeline_settings: tuple[str, ...] | None = None,
) -> Plan:
    from sixfold_functions.serverless.requests import settings  # slow

    if plan.candidate.code.image and options.has_settings:
        raise errors.UsageError(
            "an image gets its memory, role, variables and secrets from its pod template; put them there, and run "
            "`sixfold release --image IMAGE --pod-template FILE`"
        )
    candidate = await settings.apply(call, plan.candidate, options, pipeline_settings)
    changed_settings = await settings.list_changes(call.process, live, candidate) if live else ()
    return replace(
        plan,
        release=replace(plan.release, changed_settings=changed_settings),
        candidate=candidate,
        checks="only" if options.check_only else "first",
        has_default_canary=options.canary_s is None,
        canary_s=options.canary_s or 0,
        canary_partitions=options.canary_partitions,
        allow_untested=options.allow_untested,
    )


async def check_release(call: iam.ApiCall, name: str, options: Options, *, has_code: bool = True) -> Application | None:
    """Raises the errors of `start_release` that need no archive. Returns the application, unless it is new."""
    plans.check_name(name)
    options.validate()
    catalog = await STORE.read(call.process)
    application = catalog[APPLICATIONS].get(name)
    if has_code:
        await _authorize(call, catalog, name, "UpdateFunctionCode" if application else "CreateFunction")
    await call.authorize(format_arn(name), action=RELEASE_MODULE, tags=application.tags if application else {})
    if not has_code or (application and options.has_settings):
        await _authorize(call, catalog, name, "UpdateFunctionConfiguration")
    async with _audit_rejection(call, name):
        if application is not None:
            _require_module(application)
        await _close_abandoned_release(call.process, name)
        plans.require_no_open_release(await STORE.read(call.process), name)
    return application


async def start_rollback(
    call: iam.ApiCall, name: str, *, number: int | None = None, force: bool = False, redrive: bool = False
) -> Release:
    """Returns the application `name`, or the one with the function `name`, to the version before, or to `number`.

    Without `number`, an open release is aborted and returned instead. `force` skips the checks. Needs lambda:UpdateAlias.
    `redrive` returns the dead letters of the replaced version to their functions, as an abort always does.
    """
    catalog = await STORE.read(call.process)
    name = _resolve_name(catalog, name)
    await _authorize(call, catalog, name, "UpdateAlias")
    async with _audit_rejection(call, name):
        await _close_abandoned_release(call.process, name)
        catalog = await STORE.read(call.process)
        running = plans.find_open_release(catalog, name)
        if running is not None and not running.is_rollback and number is None:
            await call.record(details={"release": running.id}, resource=format_arn(name))
            return await abort(call.process, running.id, f"{_format_caller(call)} requested a rollback")
        plans.require_no_open_release(catalog, name)
        _require_module(_get_application(catalog, name))
        previous = catalog.get_alias(name, LIVE)
        candidate = _select_rollback_target(catalog, name, previous, number)
        release = replace(_create_release(call, name, previous), is_rollback=True)
        plan = Plan(release=release, candidate=candidate, previous=previous, redrive=redrive)
        live = catalog.get_version(name, previous.number) if previous else None
        plan = await _apply_options(call, plan, live, Options(canary_s=0))
        return await _start(call, replace(plan, checks="skip" if force else "first"))


def _select_rollback_target(catalog: Catalog, name: str, alias: Alias | None, number: int | None) -> Version:
    if number is None and alias is not None and alias.canary is not None:
        number = alias.number  # the canary of a run that was terminated
    elif number is None:
        if alias is None or not alias.previous_numbers:
            raise errors.UsageError(f"{name} has no earlier version to return to; see `sixfold releases show {name}`")
        number = alias.previous_numbers[0]
    elif alias is not None and (alias.number, alias.canary) == (number, None):
        raise errors.UsageError(f"version {number} of {name} is live already; see `sixfold releases show {name}`")
    version = catalog.get_version(name, number)
    if version is None:
        numbers = ", ".join(str(version.number) for version in changes.list_versions(catalog, name))
        raise errors.UnknownNameError(f"{name} has no version {number}; expected one of {numbers}")
    return version


async def abort(process: Process, release_id: str, reason: str) -> Release:
    """Makes a release undo its changes, unless it has ended or is doing so. The caller checks the permission."""
    await requests.submit(process, requests.Decide(release_id, "abort", reason))
    return await _read_known_release(process, release_id)


async def promote(call: iam.ApiCall, name: str) -> Release:
    """Ends the canary of an application early, so that its version gets all partitions. Needs lambda:UpdateAlias."""
    catalog = await STORE.read(call.process)
    name = _resolve_name(catalog, name)
    await _authorize(call, catalog, name, "UpdateAlias")
    async with _audit_rejection(call, name):
        release = plans.find_open_release(catalog, _get_application(catalog, name).name)
        if release is None or not requests.is_promotable(release):
            raise requests.no_canary_error(name)
        await _submit(call, name, requests.Decide(release.id, "promote"), {"release": release.id})
    return await _read_known_release(call.process, release.id)


async def delete_application(call: iam.ApiCall, name: str) -> None:
    """Deletes an application and its versions; its topics, offsets and tables stay. Needs lambda:DeleteFunction."""
    await _authorize(call, await STORE.read(call.process), name, "DeleteFunction")
    async with _audit_rejection(call, name):
        await _close_abandoned_release(call.process, name)
        application = _get_application(await STORE.read(call.process), name)
        _require_module(application)
        await _submit(call, name, requests.Delete(name, application.id), {})


async def describe(call: iam.ApiCall, name: str) -> Description:
    """Describes the application `name`, or the one with the function `name`. Needs lambda:GetFunction."""
    catalog = await STORE.read(call.process)
    name = _resolve_name(catalog, name)
    await _authorize(call, catalog, name, "GetFunction")
    return await _describe(call.process, catalog, _get_application(catalog, name))


async def list_applications(call: iam.ApiCall) -> list[Description]:
    """Describes the applications for which the caller has lambda:GetFunction, by name."""
    catalog = await STORE.read(call.process)
    return [
        await _describe(call.process, catalog, application)
        for name, application in sorted(catalog[APPLICATIONS].items())
        if await call.is_allowed(format_arn(name), action="lambda:GetFunction", tags=application.tags)
    ]


async def _describe(process: Process, catalog: Catalog, application: Application) -> Description:
    statuses = (await STATUS.read(process, age_s_max=_POLL_INTERVAL_S))[FUNCTIONS]
    versions = changes.list_versions(catalog, application.name)
    functions = [status for _, status in sorted(statuses.items()) if status.application == application.name]
    return Description(
        application=application,
        aliases=[
            replace(alias, secrets=Secrets(alias.secrets.names))
            for alias in changes.list_aliases(catalog, application.name)
        ],
        versions=[
            replace(version, configuration=replace(version.configuration, encrypted_variables=b""))
            for version in reversed(versions)
        ],
        releases=changes.list_releases(catalog, application.name),
        functions=functions,
        paused=await list_paused(process, [status.function for status in functions]),
    )


async def describe_release(call: iam.ApiCall, name: str, release_id: str) -> Release:
    """Returns a release of the application `name`, which a rejected one has not created. Needs lambda:GetFunction."""
    catalog = await STORE.read(call.process)
    await _authorize(call, catalog, name, "GetFunction")
    release = catalog[RELEASES].get(release_id)
    if release is None or release.application != name:
        raise errors.UnknownNameError(f"{name[:100]} has no release {release_id[:100]}")
    return release


async def find_exports(process: Process, ended: Release) -> list[TableExport]:
    """Returns the exports from before the versions that `ended` has taken back. The caller checks the permission."""
    if ended.is_rollback and ended.state is ReleaseState.RELEASED:
        releases = changes.list_releases(await STORE.read(process), ended.application)
        successors = (
            release
            for release in releases
            if release.previous_number == ended.number and not (release.is_rollback or release.has_failed)
        )
        exports = next(successors, ended).exports
    else:
        exports = ended.exports if ended.has_failed else ()
    return [export for export in exports if export.path]


async def read_tags(process: Process, name: str) -> dict[str, str]:
    """Returns the tags of the application or function `name`; none if it is unknown."""
    application = find_application(await STORE.read(process), name)
    return {} if application is None else dict(application.tags)


async def read_release(process: Process, release_id: str) -> Release | None:
    """Returns the current state of a release; None if it is unknown. The caller checks the permission."""
    return (await STORE.read(process))[RELEASES].get(release_id)


async def follow(process: Process, release_id: str) -> AsyncIterator[Release]:
    """Yields the state of a release after each change, until it has ended. Raises UnknownNameError."""
    last: Release | None = None
    while last is None or last.finished_at_ms is None:
        release = await reader.retry_during_outage(process.clock, lambda: _read_known_release(process, release_id))
        if release != last:
            last = release
            yield release
        else:
            await process.clock.sleep(_POLL_INTERVAL_S)


async def wait(process: Process, release_id: str) -> Release:
    """Waits until a release has ended, without a time limit, and returns its last state."""
    with Wait("waiting for the release", needs="functions"):
        states = [release async for release in follow(process, release_id)]
    return states[-1]


async def _start(call: iam.ApiCall, plan: Plan) -> Release:
    from sixfold_functions.serverless.isolation import permissions  # slow

    release = plan.release
    await permissions.authorize(call, plan.candidate, plan.previous)  # a draft gets its ACLs in its checks
    configuration = plan.candidate.configuration
    details = {
        "release": release.id,
        "codeSha256": plan.candidate.code.digest,
        "role": configuration.role_arn,
        "variableNames": ",".join(configuration.variable_names),
        "secretNames": ",".join(plan.candidate.secrets.names),
        "checks": plan.checks,
    }
    await _submit(call, release.application, requests.Start(replace(plan, caller=call.caller)), details)
    return release


async def _submit(call: iam.ApiCall, name: str, request: requests.Request, details: dict[str, str]) -> None:
    record = functools.partial(call.record, details=details, resource=format_arn(name))
    await requests.submit(call.process, request, record)


async def _read_known_release(process: Process, release_id: str) -> Release:
    return requests.get_release(await STORE.read(process), release_id)


def _create_release(call: iam.ApiCall, name: str, previous: Alias | None, release_id: str = "") -> Release:
    return Release(
        id=release_id or uuid.uuid4().hex,
        application=name,
        state=ReleaseState.CHECKING,
        started_at_ms=clocks.now_ms(call.process.clock),
        started_by=_format_caller(call),
        previous_number=previous.number if previous else None,
    )


def _format_caller(call: iam.ApiCall) -> str:
    return call.session.name if call.session.kind == iam.ROOT else iam.format_session_arn(call.session)


async def _close_abandoned_release(process: Process, name: str) -> None:
    """Ends an open release whose run was terminated, because it would block the application forever."""
    from sixfold.workflows.store import RunReader

    release = plans.find_open_release(await STORE.read(process), name)
    if release is None:
        return
    run = await RunReader(process.require_bus(), process.clock, plans.WORKFLOW).read_info(release.id)
    if run is None or not run.has_ended:
        return
    await requests.submit(
        process, requests.Close(release.id, f"its run has ended as {run.status}, so nothing was undone")
    )


async def _authorize(call: iam.ApiCall, catalog: Catalog, name: str, action: str) -> None:
    application = catalog[APPLICATIONS].get(name)
    await call.authorize(format_arn(name), action=f"lambda:{action}", tags=application.tags if application else {})


@contextlib.asynccontextmanager
async def _audit_rejection(call: iam.ApiCall, name: str) -> AsyncIterator[None]:
    try:
        yield
    except errors.UsageError as error:
        code = "ResourceConflictException" if isinstance(error, ConflictError) else "InvalidParameterValueException"
        await call.record(AwsError(code, str(error)), resource=format_arn(name))
        raise


def _resolve_name(catalog: Catalog, name: str) -> str:
    """Returns the name of the application whose live version has the function `name`, unless `name` is an application."""
    return name if name in catalog[APPLICATIONS] else changes.map_functions(catalog).get(name, name)


def _get_application(catalog: Catalog, name: str) -> Application:
    if name not in catalog[APPLICATIONS]:
        raise errors.unknown_name_error("application", name[:100], (), "`sixfold releases list` lists the applications")
    return catalog[APPLICATIONS][name]


def _require_module(application: Application) -> None:
    if application.kind != "module":
        raise errors.UsageError(
            f"{application.name} was created through Lambda's API; change it with `aws lambda`, or choose another name"
        )
