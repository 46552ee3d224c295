"""The commands `sixfold release` and `sixfold releases …`. They act as the operator."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import sys
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import asdict, replace
from rich.text import Text

from sixfold.bus import has_changelogs
from sixfold.cli import base, output
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.errors import UsageError
from sixfold.gateway.aws.errors import AwsError
from sixfold.machine import extras
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless import client
from sixfold_functions.serverless.build import images
from sixfold_functions.serverless.catalog import ForeignCatalogError, find_controller
from sixfold_functions.serverless.release import env_file, view
from sixfold_functions.shared.aws import frame
from sixfold_functions.shared.stores import private_paths

if TYPE_CHECKING:
    from sixfold.gateway.function_status import FunctionStatus
    from sixfold_functions.serverless.build.archive import Archive
    from sixfold_functions.serverless.health import Health

app = typer.Typer(no_args_is_help=True, help="Released applications. `sixfold release FILE` creates a new version.")

NameArgument = Annotated[str, typer.Argument(help="An application, or one of its functions.")]
CanaryOption = Annotated[
    str | None,
    typer.Option(
        metavar="DURATION",
        help="Require a canary of this duration, such as 10m.",
        show_default="a short one, if there is traffic",
    ),
]
NoCanaryOption = Annotated[bool, typer.Option("--no-canary", help="Give it all partitions right after the checks.")]
CanaryPartitionsOption = Annotated[int, typer.Option(metavar="N", help="How many partitions the canary gets.")]
AllowUntestedOption = Annotated[
    bool, typer.Option("--allow-untested", help="Let the canary pass although it has had too few events.")
]
MemoryOption = Annotated[int | None, typer.Option(metavar="MB", help="The memory limit of each worker.")]
RoleOption = Annotated[str | None, typer.Option(help="The IAM role of the functions; '' removes it.")]
EnvOption = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME[=VALUE]", help="Set a variable. Without a value, it gets the one in your shell."),
]
EnvFilesOption = Annotated[
    list[Path] | None, typer.Option("--env-file", metavar="FILE", help="Set the variables in a file of NAME=VALUE.")
]
SecretOption = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME[=VALUE]", help="As --env, but all versions get it, so a rollback keeps it."),
]
UnsetEnvOption = Annotated[list[str] | None, typer.Option(metavar="NAME", help="Remove a variable or a secret.")]


@command()
async def release(
    ctx: typer.Context,
    file: Annotated[Path | None, typer.Argument(help="The file with the functions. Its project is released.")] = None,
    image: Annotated[
        str | None,
        typer.Option(
            help="Release this image on Kubernetes. FILE is then in it; by default its SIXFOLD_APP or app.py."
        ),
    ] = None,
    pod_template: Annotated[
        Path | None, typer.Option(metavar="FILE", help="With --image: resources, Secrets and the ServiceAccount.")
    ] = None,
    name: Annotated[
        str | None, typer.Option(help="The application.", show_default="the name of the directory or of the image")
    ] = None,
    canary: CanaryOption = None,
    no_canary: NoCanaryOption = False,
    canary_partitions: CanaryPartitionsOption = 1,
    allow_untested: AllowUntestedOption = False,
    memory: MemoryOption = None,
    role: RoleOption = None,
    env: EnvOption = None,
    env_files: EnvFilesOption = None,
    secret: SecretOption = None,
    unset_env: UnsetEnvOption = None,
    check: Annotated[bool, typer.Option("--check", help="Only run the checks.")] = False,
    no_wait: base.NoWaitOption = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Check your functions, and let the system run them as a new version.

    The memory limit, the role, the variables and the pod template carry over from the live version. Exits with 1 if
    the release is rejected or rolled back.

    The checks call no handler. They open its resources, which are real.

    Example:  sixfold release app.py --canary 10m
    """
    code = _locate_code(file, image, pod_template)
    project = code.repository.rpartition("/")[2] if isinstance(code, client.Image) else code.parent.name
    file_name = file.name if file else "app.py"
    application = client.derive_name(project, file_name) if name is None else name
    options = client.Options(
        memory_mb=memory,
        role=role,
        variables=_read_variables(env_files, env),
        secrets=env_file.parse_options(secret or (), os.environ, "--secret"),
        unset_variables=tuple(unset_env or ()),
        canary_s=_parse_canary_s(canary, no_canary=no_canary),
        canary_partitions=canary_partitions,
        allow_untested=allow_untested,
        check_only=check,
    )
    options.validate()
    is_image = isinstance(code, client.Image)
    async with _open_call(ctx, "UpdateFunctionCode", application, needs_controller=is_image) as call:
        start = functools.partial(client.start_release, call, application, is_default_name=name is None)
        if isinstance(code, client.Image):
            started = await start(code, replace(options, entry_point=str(file or "")), source=code.repository)
        else:
            archive = await _pack(call.process, code, env_files or ())
            started = await start(archive.data, replace(options, entry_point=archive.entry_point), source=str(code))
        ended = await _follow(call.process, started, is_quiet=as_json, no_wait=no_wait)
        advice = view.advise_repair(await client.find_exports(call.process, ended))
    return Result(ended, [view.format_result(ended), *advice], exit_code=int(ended.has_failed))


def _locate_code(file: Path | None, image: str | None, pod_template: Path | None) -> Path | client.Image:
    """Returns the absolute path of the file to release, or the image."""
    if image is not None:
        return images.parse(image, _read_pod_template(pod_template) if pod_template else "")
    if pod_template is not None:
        raise UsageError("a pod template is only for Kubernetes; add --image IMAGE")
    if file is None:
        raise UsageError("expected a Python file such as app.py, or --image IMAGE; found neither")
    extras.require("services", "`sixfold release FILE`")
    if not file.is_file() or file.suffix != ".py":
        raise UsageError(f"expected a Python file such as app.py, found {'no file ' * (not file.exists())}{file}")
    return file.parent.resolve() / file.name


def _read_pod_template(path: Path) -> str:
    template = images.read_pod_template(path)
    if unpinned := images.list_unpinned_images(template):
        warning = (
            f"warning: {path} names {', '.join(unpinned)} without a digest, so a later pod or a rollback may get other "
            "code; write NAME@sha256:DIGEST"
        )
        output.errors.print(Text(warning, "yellow"))
    return template


async def _pack(process: Process, file: Path, env_files: Sequence[Path]) -> Archive:
    if controller := await find_controller(process):
        raise ForeignCatalogError(controller)
    with Wait(f"packing {file.parent}"):
        archive = await asyncio.to_thread(client.pack, file, excluded=[process.data_dir, *env_files])
    private_paths.report(archive.left_out)
    return archive


@command(app)
async def configure(
    ctx: typer.Context,
    name: NameArgument,
    secret: SecretOption = None,
    env: EnvOption = None,
    env_files: EnvFilesOption = None,
    unset_env: UnsetEnvOption = None,
    memory: MemoryOption = None,
    role: RoleOption = None,
    canary: CanaryOption = None,
    no_canary: NoCanaryOption = False,
    canary_partitions: CanaryPartitionsOption = 1,
    allow_untested: AllowUntestedOption = False,
    no_wait: base.NoWaitOption = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Change secrets or settings of the live code. It needs no working copy.

    The change is checked and takes over as a release does. Other settings than secrets make a new version.

    Example:  sixfold releases configure shop --secret BANK_TOKEN
    """
    options = client.Options(
        memory_mb=memory,
        role=role,
        variables=_read_variables(env_files, env),
        secrets=env_file.parse_options(secret or (), os.environ, "--secret"),
        unset_variables=tuple(unset_env or ()),
        canary_s=_parse_canary_s(canary, no_canary=no_canary),
        canary_partitions=canary_partitions,
        allow_untested=allow_untested,
    )
    async with _open_call(ctx, "UpdateFunctionConfiguration", name) as call:
        started = await client.start_configuration(call, name, options)
        ended = await _follow(call.process, started, is_quiet=as_json, no_wait=no_wait)
    return Result(ended, view.format_result(ended), exit_code=int(ended.has_failed))


def _parse_canary_s(duration: str | None, *, no_canary: bool) -> int | None:
    if duration is None:
        return 0 if no_canary else None
    if no_canary:
        raise UsageError("expected --canary or --no-canary, found both; choose one")
    return client.parse_duration_s(duration)


def _read_variables(files: list[Path] | None, options: list[str] | None) -> dict[str, str]:
    variables = {name: value for path in files or () for name, value in env_file.read(path).items()}
    return variables | env_file.parse_options(options or (), os.environ)


@command(app)
async def rollback(
    ctx: typer.Context,
    name: NameArgument,
    to: Annotated[int | None, typer.Option(metavar="VERSION", help="Return to this version.")] = None,
    force: Annotated[bool, typer.Option("--force", help="Skip the checks.")] = False,
    redrive: Annotated[bool, typer.Option(help="Redrive the dead letters of the replaced version.")] = False,
    no_wait: base.NoWaitOption = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Return an application to the version before, or end its running release.

    A second rollback goes further back. It keeps the secrets, and does not undo the rows and events that a version has written.

    Example:  sixfold releases rollback shop
    """
    async with _open_call(ctx, "UpdateAlias", name) as call:
        started = await client.start_rollback(call, name, number=to, force=force, redrive=redrive)
        ended = await _follow(call.process, started, is_quiet=as_json, no_wait=no_wait)
        advice = [*view.advise_redrive(ended), *view.advise_repair(await client.find_exports(call.process, ended))]
    has_failed = ended.has_failed if ended.is_rollback else ended.state is client.ReleaseState.RELEASED
    return Result(ended, [view.format_result(ended), *advice], exit_code=int(has_failed))


@command(app)
async def promote(
    ctx: typer.Context, name: NameArgument, no_wait: base.NoWaitOption = False, as_json: output.JsonOption = False
) -> Result:
    """End a canary early, and give all partitions to its version.

    Example:  sixfold releases promote shop
    """
    async with _open_call(ctx, "UpdateAlias", name) as call:
        ended = await _follow(call.process, await client.promote(call, name), is_quiet=as_json, no_wait=no_wait)
    return Result(ended, view.format_result(ended), exit_code=int(ended.has_failed))


@command(app, "list")
async def list_applications(ctx: typer.Context) -> Result:
    """List the released applications.

    Example:  sixfold releases list
    """
    async with _open_call(ctx, "GetFunction", "") as call:
        descriptions = await client.list_applications(call)
        health = await _read_health(ctx, call.process, descriptions)
    data = [{**asdict(description), "health": health[description.application.name]} for description in descriptions]
    return Result(data, view.format_applications(descriptions, health))


@command(app)
async def show(ctx: typer.Context, name: NameArgument) -> Result:
    """Show the versions, functions and releases of an application.

    Example:  sixfold releases show shop
    """
    async with _open_call(ctx, "GetFunction", name) as call:
        description = await client.describe(call, name)
        health_by_application = await _read_health(ctx, call.process, [description])
    health = health_by_application[description.application.name]
    return Result({**asdict(description), "health": health}, view.format_application(description, health))


@command(app)
def delete(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(help="The application.")],
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask.")] = False,
) -> Result:
    """Stop the functions of an application, and delete its versions. Its topics, offsets and tables stay.

    Example:  sixfold releases delete shop
    """

    async def delete_application() -> None:
        async with _open_call(ctx, "DeleteFunction", name) as call:
            await client.delete_application(call, name)

    if not yes and not sys.stdin.isatty():
        raise UsageError(f"this deletes all versions of {name} and their variables; confirm it with --yes")
    if not yes:
        typer.confirm(f"Delete all versions of {name} and their variables?", abort=True, err=True)
    base.run(delete_application())
    return Result({"deleted": name}, f"Deleted {name}. Its workers stop now.")


async def _read_health(
    ctx: typer.Context, process: Process, descriptions: Sequence[client.Description]
) -> dict[str, list[Health]]:
    """Returns the health of the functions, by application."""
    from sixfold.cli.system import fetch_function_statuses
    from sixfold_functions.serverless import health

    if await find_controller(process):
        statuses = await _summarize_reports(process)
    else:
        statuses = {status.name: status for status in await fetch_function_statuses(ctx) or ()}
    count = functools.partial(health.count_dead_letters, process)
    applications = [description.application for description in descriptions]
    return {entry.name: await health.read(process, entry, statuses, count) for entry in applications}


async def _summarize_reports(process: Process) -> dict[str, FunctionStatus]:
    """Returns the statuses of the functions without a gateway, by name."""
    from sixfold.cli.functions import read_latest_reports
    from sixfold.gateway.function_status import FunctionStatus, summarize_reports

    statuses = {}
    for name, reports in (await read_latest_reports(process)).items():
        status, reason = summarize_reports(reports)
        retrying = sum(report.retrying for report in reports)
        statuses[name] = FunctionStatus(name=name, status=status, reason=reason, retrying=retrying)
    return statuses


@contextlib.asynccontextmanager
async def _open_call(
    ctx: typer.Context, operation: str, name: str, *, needs_controller: bool = False
) -> AsyncIterator[iam.ApiCall]:
    """Yields a call of the operator. Raises UsageError unless there is a system or a controller, which does the work."""
    settings = base.get_settings(ctx)

    def require_system() -> None:
        if needs_controller:
            raise UsageError(
                f"expected the bus of a controller on Kubernetes, found none on {settings.bus_url}; name its brokers "
                "with --bus or SIXFOLD_BUS, or install one with `sixfold generate controller`"
            )
        client.require_system(settings.data_dir)

    if not has_changelogs(settings.bus_url):
        require_system()  # before the embedded log is created
    async with base.process(ctx) as process:
        if not await find_controller(process):
            require_system()
        try:
            yield await client.open_call(process, frame.build_local_call("lambda", operation, {"functionName": name}))
        except AwsError as rejection:
            raise frame.CallRejectedError(rejection) from rejection


async def _follow(process: Process, started: client.Release, *, is_quiet: bool, no_wait: bool) -> client.Release:
    """Prints the progress of a release until it has ended, and returns its last state."""
    if no_wait:
        return started
    name = started.application
    goes_on = f"It goes on in the system: `sixfold releases show {name}` shows it"
    if not started.is_rollback:
        goes_on += f", and `sixfold releases rollback {name}` ends it"
    progress = view.Progress()
    latest = started
    is_local = not await find_controller(process)
    try:
        with Wait(client.summarize(started), outcome=goes_on) as wait:
            async for latest in client.follow(process, started.id):
                wait.activity = client.summarize(latest)
                wait.is_endless = latest.state is client.ReleaseState.CANARY
                if is_local:
                    wait.needs = "functions" if latest.state is client.ReleaseState.CHECKING else "serverless.host"
                for line in () if is_quiet else progress.list_news(latest, process.clock.monotonic()):
                    output.print_view(line)
    except asyncio.CancelledError:
        output.errors.print(f"The command stops waiting. {goes_on}.", markup=False, highlight=False, soft_wrap=True)
        raise
    return latest
