"""`sixfold deploy …`: creates, shows, follows and controls deployments."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import secrets
import subprocess
import sys
import tempfile
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.table import Table

from sixfold.bus import Start
from sixfold.cli import base, output
from sixfold.errors import SixfoldError, UsageError
from sixfold.process import Process
from sixfold.waits import Wait
from sixfold_events.types.deploy import DeploymentChanged, DeploymentRequested, DeploymentTargetChanged, Step
from sixfold_functions.deploy import catalog, client, model, plan
from sixfold_functions.deploy.cli import alarms, groups, instances, shared, traffic
from sixfold_functions.deploy.cli.shared import SOURCE, DeploymentArgument

app = typer.Typer(
    no_args_is_help=True, help="Deployments to the instances of a group.", epilog="Example:  sixfold deploy list"
)
WaitOption = Annotated[
    bool, typer.Option("--wait", help="Wait until the deployment ends. The exit code is 1 if it did not succeed.")
]
TimeoutOption = Annotated[float, typer.Option("--timeout", help="Maximum wait in seconds.", min=1)]
_FROM = "Revision (give one place)"
_BUNDLE_TYPES = {".zip": "zip", ".tar": "tar", ".tgz": "tgz", ".tar.gz": "tgz"}


class StillRunningError(SixfoldError):
    """The deployment did not end within the timeout. It is still running."""


@app.command()
def create(
    ctx: typer.Context,
    group: Annotated[str, typer.Option(help="Deployment group. A new one gets the fleet with its name.")],
    application: Annotated[str, typer.Option(help="Name of the application.")],
    directory: Annotated[Path | None, typer.Option(help="A directory with appspec.yml.", rich_help_panel=_FROM)] = None,
    repository: Annotated[str, typer.Option(help="A repository of `sixfold git`.", rich_help_panel=_FROM)] = "",
    github: Annotated[str, typer.Option(help="OWNER/REPOSITORY on GitHub.", rich_help_panel=_FROM)] = "",
    s3: Annotated[str, typer.Option(help="s3://BUCKET/KEY of a zip, tar or tgz file.", rich_help_panel=_FROM)] = "",
    commit: Annotated[
        str, typer.Option(help="The commit: its id for --github; also a branch or tag for --repository (HEAD).")
    ] = "",
    sha256: Annotated[str, typer.Option(help="The digest that the file of --s3 or --github must have.")] = "",
    revision: Annotated[str, typer.Option(help="Name of the revision. Default: its commit, or a hash.")] = "",
    appspec: Annotated[str, typer.Option(help="Path of the AppSpec in the revision.")] = "appspec.yml",
    config: Annotated[
        str, typer.Option(help=f"How many instances at a time: {plan.CONFIGS}. Default: as the group says.")
    ] = "",
    replace_with: Annotated[
        str, typer.Option(help="Blue/green: the fleet that takes over. Default: a copy of the group's fleet.")
    ] = "",
    ignore_application_stop_failures: Annotated[
        bool,
        typer.Option(
            "--ignore-application-stop-failures", help="Continue if a script of the installed revision fails."
        ),
    ] = False,
    wait: WaitOption = False,
    timeout_s: TimeoutOption = 3600.0,
    as_json: output.JsonOption = False,
) -> None:
    """Deploy a revision to the instances of a group.

    Example:  sixfold deploy create --group production --application web --directory examples/05-web-service --wait
    """
    if sum(map(bool, (directory, repository, github, s3))) != 1:
        raise UsageError("expected exactly one of --directory, --repository, --github and --s3")
    if commit and not (repository or github):
        raise UsageError("--commit is for --repository and --github; name other revisions with --revision")
    if sha256 and not ((github or s3) and re.fullmatch(r"[0-9a-f]{64}", sha256)):
        raise UsageError(f"--sha256 is {sha256[:80]!r}; expected 64 hexadecimal digits, with --s3 or --github")
    location = _build_location(github, commit, s3)
    options: dict[str, Any] = {"sha256": sha256} if sha256 else {}
    if replace_with:
        options["targetInstances"] = {"autoScalingGroups": [replace_with]}

    async def submit(process: Process) -> DeploymentChanged:
        await groups.check_config(process, config)
        artifact, name = "", commit or sha256 or "s3"
        if directory:
            artifact = await _store_directory(process, directory)
            name = _read_head_commit(directory) or artifact[:40]
        elif repository:
            artifact, name = await _store_commit(process, repository, commit or "HEAD")
        request = DeploymentRequested(
            deployment_id=model.derive_deployment_id(secrets.token_hex()),
            application=application,
            group=group,
            revision=revision or name,
            artifact=artifact,
            appspec=appspec,
            creator="user",
            ignore_application_stop_failures=ignore_application_stop_failures,
            config=config,
            location=json.dumps(location) if location else "",
            options=json.dumps(options) if options else "",
        )
        created = await client.create(process, request, source=SOURCE)
        return await _wait_for_end(process, created, timeout_s, quiet=as_json) if wait else created

    _report(shared.run(ctx, submit), as_json=as_json)


def _build_location(github: str, commit: str, s3: str) -> dict[str, Any]:
    """Converts --github, --commit and --s3 to CodeDeploy's `RevisionLocation`; empty for a local revision."""
    if github:
        if not re.fullmatch(r"[0-9a-f]{40}", commit):
            raise UsageError(f"--commit is {commit[:80]!r}; --github needs a commit id of 40 hexadecimal digits")
        return {"revisionType": "GitHub", "gitHubLocation": {"repository": github, "commitId": commit}}
    if not s3:
        return {}
    match = re.fullmatch(r"s3://([^/]+)/(.+)", s3)
    kind = next((kind for ending, kind in _BUNDLE_TYPES.items() if s3.endswith(ending)), "")
    if not (match and kind):
        raise UsageError(f"--s3 is {s3[:200]!r}; expected s3://BUCKET/KEY that ends with {', '.join(_BUNDLE_TYPES)}")
    return {"revisionType": "S3", "s3Location": {"bucket": match[1], "key": match[2], "bundleType": kind}}


async def _store_directory(process: Process, directory: Path) -> str:
    from sixfold_functions.deploy.revision import bundle

    with tempfile.NamedTemporaryFile(prefix="sixfold-deploy-") as file:
        bundle.pack(directory, Path(file.name))
        return await process.objects.put(Path(file.name))


async def _store_commit(process: Process, repository: str, revision: str) -> tuple[str, str]:
    """Returns the artifact with the files of a commit, and the commit's id."""
    from sixfold_functions.git.client import open_repositories

    repositories = await process.resources.get(open_repositories)
    commit = repositories.resolve(repository, revision)
    with tempfile.TemporaryDirectory(prefix="sixfold-deploy-") as directory:
        await repositories.checkout(repository, commit, Path(directory) / "copy")
        return await _store_directory(process, Path(directory) / "copy"), commit


def _read_head_commit(directory: Path) -> str:
    """Returns the commit that is checked out in `directory`; empty if there is none."""
    try:
        return subprocess.check_output(
            ["git", "-C", str(directory), "rev-parse", "--verify", "HEAD"], text=True, stderr=subprocess.DEVNULL
        ).strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


async def _wait_for_end(
    process: Process, deployment: DeploymentChanged, timeout_s: float, *, quiet: bool
) -> DeploymentChanged:
    try:
        async with asyncio.timeout(timeout_s):
            return await follow_changes(process, deployment, (lambda _: None) if quiet else ProgressPrinter())
    except TimeoutError:
        raise StillRunningError(
            f"deployment {deployment.deployment_id} did not end within {timeout_s:g} s and is still running; follow it "
            f"with `sixfold deploy watch {deployment.deployment_id}`"
        ) from None


def _report(deployment: DeploymentChanged, *, as_json: bool) -> None:
    """Prints how a deployment has ended, or how to follow it. Exits with 1 if it has ended without success."""
    output.show(deployment, as_json=as_json, render=lambda: _format_outcome(deployment))
    if deployment.status in (model.FAILED, model.STOPPED):
        raise typer.Exit(1)


def _format_outcome(deployment: DeploymentChanged) -> str:
    name, reason = deployment.deployment_id, deployment.reason
    outcome = {
        model.SUCCEEDED: f"succeeded, but not everywhere: {reason}" if reason else "succeeded",
        model.FAILED: f"failed: {reason}",
        model.STOPPED: f"was stopped: {reason}",
    }.get(deployment.status, f"was created; follow it with `sixfold deploy watch {name}`")
    return output.escape_markup(f"Deployment {name} {outcome}")


@app.command("list")
def list_(
    ctx: typer.Context,
    group: Annotated[str, typer.Option(help="List only deployments of this group.")] = "",
    application: Annotated[str, typer.Option(help="List only deployments of this application.")] = "",
    limit: Annotated[int, typer.Option(help="Number of deployments to list.", min=1)] = 100,
    as_json: output.JsonOption = False,
) -> None:
    """List deployments, newest first.

    Example:  sixfold deploy list --group production
    """
    deployments = shared.run(ctx, client.read_history).newest_first()
    rows = [
        deployment
        for deployment in deployments
        if group in ("", deployment.group) and application in ("", deployment.application)
    ][:limit]

    def render() -> Table:
        table = Table()
        for name in ("deployment", "status", "what", "group", "created"):
            table.add_column(name, no_wrap=True)
        table.add_column("reason", min_width=24)
        for deployment in rows:
            release, created = (
                f"{deployment.application} {deployment.revision[:8]}",
                shared.format_time(deployment.created_at_ms),
            )
            cells = (
                deployment.deployment_id,
                deployment.status,
                release,
                deployment.group,
                created,
                format_hint(deployment),
            )
            table.add_row(*map(output.escape_markup, cells))
        return output.fit(table, "group", "created", "what")

    output.show(rows, as_json=as_json, render=render)


@app.command()
def show(ctx: typer.Context, deployment: DeploymentArgument, as_json: output.JsonOption = False) -> None:
    """Show a deployment, its instances and their lifecycle events.

    Example:  sixfold deploy show d-4ZK7Q2MNA --json
    """

    async def collect(process: Process) -> tuple[DeploymentChanged, list[client.Target]]:
        state = (await client.read_history(process)).get(deployment)
        return state, list((await client.read_targets(process, state)).values())

    state, targets = shared.run(ctx, collect)
    data = {"deployment": state, "targets": targets}
    output.show(data, as_json=as_json, render=lambda: build_details_table(state, targets))


@app.command()
def watch(
    ctx: typer.Context,
    deployment: Annotated[str, typer.Argument(help="Id of the deployment. Default: the newest one.")] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print each change as a line of JSON.")] = False,
) -> None:
    """Show each instance and its lifecycle event until the deployment, and its rollback, have ended.

    The exit code is 1 if the deployment did not succeed.

    Example:  sixfold deploy watch
    """

    async def follow(process: Process, state: DeploymentChanged) -> DeploymentChanged:
        if as_json:
            return await follow_changes(process, state, output.print_json)
        if not output.console.is_terminal:
            state = await follow_changes(process, state, ProgressPrinter())
            output.print_view(_format_outcome(state))
            return state
        from rich.live import Live

        board = ProgressTable(state)
        with Live(board, console=output.console, refresh_per_second=8):
            return await follow_changes(process, state, board)

    async def follow_all(process: Process) -> DeploymentChanged:
        history = await client.read_history(process)
        if not deployment and not history.deployments:
            raise UsageError("there are no deployments yet; create one with `sixfold deploy create`")
        final_state = await follow(process, history.get(deployment) if deployment else history.newest_first()[0])
        if final_state.rollback_id:
            await follow(process, await client.wait_until_accepted(process, final_state.rollback_id))
        return final_state

    if shared.run(ctx, follow_all).status != model.SUCCEEDED:
        raise typer.Exit(1)


@app.command()
def stop(
    ctx: typer.Context,
    deployment: DeploymentArgument,
    rollback: Annotated[
        bool, typer.Option(help="Whether instances that got the new revision get the last good one again.")
    ] = True,
    as_json: output.JsonOption = False,
) -> None:
    """Stop a deployment. Its running scripts are ended. A blue/green deployment is always rolled back.

    Example:  sixfold deploy stop d-4ZK7Q2MNA
    """

    async def submit(process: Process) -> None:
        state = await _get_controllable(process, deployment)
        await client.signal(process, state, "stop", source=SOURCE, reason="stopped by an operator", rollback=rollback)

    shared.run(ctx, submit)
    _print_requested("Stop", deployment, as_json=as_json)


@app.command()
def pause(ctx: typer.Context, deployment: DeploymentArgument, as_json: output.JsonOption = False) -> None:
    """Pause a deployment. Instances in progress finish, no other one begins, and alarms still stop it.

    Example:  sixfold deploy pause d-4ZK7Q2MNA
    """

    async def submit(process: Process) -> None:
        state = await _get_controllable(process, deployment)
        if state.status == model.QUEUED:
            raise UsageError(f"deployment {deployment} has not begun: it {state.reason}. Pause that one, or stop this")
        await client.signal(process, state, "pause", source=SOURCE)

    shared.run(ctx, submit)
    _print_requested("Pause", deployment, as_json=as_json)


@app.command("continue")
def continue_(ctx: typer.Context, deployment: DeploymentArgument, as_json: output.JsonOption = False) -> None:
    """Continue a deployment that is paused, waits to switch the traffic, or keeps its old instances.

    Example:  sixfold deploy continue d-4ZK7Q2MNA
    """

    async def submit(process: Process) -> None:
        state = (await client.read_history(process)).get(deployment)
        signal = "resume" if state.paused else {model.READY: "switch", model.BAKING: "finish"}.get(state.status)
        if signal is None:
            raise UsageError(f"deployment {deployment} is {state.status}; expected one that is paused, Ready or Baking")
        await client.signal(process, state, signal, source=SOURCE)

    shared.run(ctx, submit)
    _print_requested("Continuation", deployment, as_json=as_json)


async def _get_controllable(process: Process, deployment: str) -> DeploymentChanged:
    """Returns a deployment that can be stopped or paused. Raises UsageError for a running blue/green rollback."""
    state = (await client.read_history(process)).get(deployment)
    if state.blue_green and state.creator.startswith(model.ROLLBACK) and state.status not in model.ENDED:
        raise UsageError(f"deployment {deployment} moves the traffic back, and cannot end halfway; wait for its end")
    return state


def _print_requested(action: str, deployment: str, *, as_json: bool) -> None:
    output.show(
        {"deployment": deployment, "requested": True},
        as_json=as_json,
        render=lambda: (
            f"{action} requested. To see the result: sixfold deploy watch {output.escape_markup(deployment)}"
        ),
    )


@app.command()
def rollback(
    ctx: typer.Context,
    deployment: DeploymentArgument,
    wait: WaitOption = False,
    timeout_s: TimeoutOption = 3600.0,
    as_json: output.JsonOption = False,
) -> None:
    """Undo a deployment. A running one is stopped. After its end, the revision before it is deployed again.

    Example:  sixfold deploy rollback d-4ZK7Q2MNA --wait
    """

    async def submit(process: Process) -> DeploymentChanged:
        state = await _get_controllable(process, deployment)
        if state.status not in model.ENDED:
            await client.signal(process, state, "stop", source=SOURCE, reason="undone by an operator", rollback=True)
            state = await _wait_for_end(process, state, timeout_s, quiet=True)
            if state.status != model.SUCCEEDED and not state.rollback_id:
                return state
            if state.rollback_id:
                rollback_state = await client.wait_until_accepted(process, state.rollback_id)
                return (
                    await _wait_for_end(process, rollback_state, timeout_s, quiet=as_json) if wait else rollback_state
                )
        rollback_state = await client.create(process, await _build_rollback_request(process, state), source=SOURCE)
        return await _wait_for_end(process, rollback_state, timeout_s, quiet=as_json) if wait else rollback_state

    state = shared.run(ctx, submit)
    if state.deployment_id == deployment and (state.blue_green or not state.targets):  # nothing had changed
        output.show(state, as_json=as_json, render=lambda: _format_outcome(state))
    else:
        _report(state, as_json=as_json)


async def _build_rollback_request(process: Process, bad: DeploymentChanged) -> DeploymentRequested:
    """Returns a request that undoes the deployment `bad`: it deploys the last good revision before that of `bad`."""
    deploy_catalog, earlier = (
        await catalog.read(process),
        (await client.read_history(process)).newest_first(bad.group_id),
    )
    group = deploy_catalog.groups.get(bad.group_id)
    good = [
        deployment
        for deployment in earlier
        if deployment.status == model.SUCCEEDED
        and deployment.created_at_ms <= bad.created_at_ms
        and deployment.artifact != bad.artifact
    ]
    if group is None or not good:
        raise UsageError(f"no other revision has succeeded in group {bad.group!r} before {bad.deployment_id}")
    fields = {name: getattr(good[0], name) for name in DeploymentRequested.__struct_fields__}
    return msgspec.structs.replace(
        DeploymentRequested(**fields),
        deployment_id=model.derive_deployment_id(secrets.token_hex()),
        application=deploy_catalog.applications[group.application_id]["applicationName"],
        group=group.name,
        creator="user",
        config="",
        ignore_application_stop_failures=True,
    )


@app.command("github-token")
def github_token(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(help="OWNER or OWNER/REPOSITORY whose revisions are fetched with it.")],
    delete: Annotated[bool, typer.Option("--delete", help="Delete the token.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Store a token for private repositories on GitHub. It is read from standard input.

    Example:  gh auth token | sixfold deploy github-token acme
    """
    from sixfold_functions.deploy.revision import sources

    data_dir = base.settings(ctx).data_dir
    if delete:
        sources.delete_token(data_dir, name)
    else:
        token = typer.prompt("Token", hide_input=True, err=True) if sys.stdin.isatty() else sys.stdin.read(4096)
        sources.store_token(data_dir, name, token.strip())
    message = f"The token for {output.escape_markup(name)} was {'deleted' if delete else 'stored'}"
    output.show({"name": name, "stored": not delete}, as_json=as_json, render=lambda: message)


# Following a deployment: its instances and their lifecycle events, as lines or as a table.

Change = DeploymentChanged | DeploymentTargetChanged
ROWS_MAX = 30
"""Maximum number of instances in the live table. Failed ones and those in progress come first."""
_COLORS = {model.SUCCEEDED: "green", model.FAILED: "red", model.STOPPED: "red", model.IN_PROGRESS: "yellow"}
_MARKS = {model.PENDING: "[dim]·[/]", model.IN_PROGRESS: "[yellow]▸[/]", model.FAILED: "[red]✗[/]"}


async def follow_changes(
    process: Process, deployment: DeploymentChanged, on_update: Callable[[Change], None]
) -> DeploymentChanged:
    """Follows a deployment until it ends, and returns its final state.

    The callback `on_update` is called with each change of the deployment or of one of its instances.
    """

    pending = PendingWork(deployment, await client.last_seen(process))
    outcome = f"The deployment continues afterwards; follow it with `sixfold deploy watch {deployment.deployment_id}`"
    wait = Wait(f"waiting for deployment {deployment.deployment_id}", needs="functions", outcome=outcome)

    def on_change(change: Change) -> None:
        pending.apply(change)
        wait.update(pending.describe())
        on_update(change)

    async def forward(changes: AsyncGenerator[DeploymentTargetChanged, None]) -> None:
        async with contextlib.aclosing(changes):
            async for change in changes:
                on_change(change)

    has_ended = deployment.status in model.ENDED
    targets = asyncio.create_task(forward(client.target_changes(process, deployment, follow=not has_ended)))
    try:
        if not has_ended:
            on_change(deployment)
            with wait:
                deployment = await _follow_until_ended(process, deployment, on_change)
        if deployment.targets:
            await targets
    finally:
        targets.cancel()
        await asyncio.gather(targets, return_exceptions=True)
    on_update(deployment)
    return deployment


async def _follow_until_ended(
    process: Process, deployment: DeploymentChanged, on_update: Callable[[Change], None]
) -> DeploymentChanged:
    start = Start("timestamp", deployment.changed_at_ms - client.CLOCK_SKEW_MS)
    changes = client.records(process, DeploymentChanged, start=start, follow=True, key=deployment.deployment_id)
    async with contextlib.aclosing(changes):
        async for _, changed in changes:
            if changed.status in model.ENDED:
                return changed
            if changed.changed_at_ms >= deployment.changed_at_ms:
                on_update(changed)
    raise AssertionError("following a topic does not end")


def format_hint(deployment: DeploymentChanged) -> str:
    """Returns why a deployment has ended or waits, and what can be done."""
    name = deployment.deployment_id
    if deployment.paused:
        return f"paused; resume it with `sixfold deploy continue {name}`"
    if deployment.status == model.READY:
        return f"the new instances are ready; give them the traffic with `sixfold deploy continue {name}`"
    if deployment.status == model.BAKING:
        return (
            f"the new instances have the traffic; go back with `sixfold deploy rollback {name}`, or end the wait "
            f"with `sixfold deploy continue {name}`"
        )
    return deployment.reason


class PendingWork:
    """Tracks what a running deployment waits for. `seen_at_ms` has the last contact of each instance's agent."""

    def __init__(self, deployment: DeploymentChanged, seen_at_ms: Mapping[str, int]) -> None:
        self._deployment = deployment
        self._seen_at_ms = seen_at_ms
        self._instances: dict[str, str] = {}
        """What each instance in progress waits for."""

    def apply(self, change: Change) -> None:
        if isinstance(change, DeploymentChanged):
            self._deployment = change
        elif change.status != model.IN_PROGRESS:
            self._instances.pop(change.instance, None)
        elif change.step is not None:
            self._instances[change.instance] = f"{change.instance} is at {change.step.lifecycle_event}"
        elif change.message:
            self._instances[change.instance] = f"{change.instance} {change.message}"
        else:
            seen_at_ms = self._seen_at_ms.get(change.instance)
            contact = f"last seen {shared.format_time(seen_at_ms)} UTC" if seen_at_ms else "it has never connected"
            self._instances[change.instance] = f"no report from the agent of {change.instance} ({contact})"

    def describe(self) -> str:
        if not self._instances:
            return format_hint(self._deployment) or f"it is {self._deployment.status}"
        oldest, *others = self._instances.values()
        return f"{oldest}, and {len(others)} more instances are in progress" if others else oldest


class ProgressPrinter:
    """Prints a deployment's progress to standard error: each finished lifecycle event, and why the deployment waits."""

    def __init__(self) -> None:
        self._last: dict[str, list[str]] = {}
        """The lines that were printed last, by instance. The empty key stands for the deployment itself."""

    def __call__(self, change: Change) -> None:
        if isinstance(change, DeploymentChanged):
            instance, lines = "", [] if change.status in model.ENDED else [format_hint(change)]
        elif change.step is None:
            instance, lines = change.instance, [change.message and f"{change.instance}  {change.message}"]
        elif change.step.status == model.IN_PROGRESS:
            return
        else:
            step, instance = change.step, change.instance
            summary = f"{instance}  {step.lifecycle_event}  {step.status}{step.message and ': '}{step.message}"
            lines = [summary, *(f"  {line}" for line in _failure_output(step))]
        if lines != self._last.get(instance):
            self._last[instance] = lines
            for line in filter(None, lines):
                output.errors.print(output.escape_markup(line))


class ProgressTable:
    """A table in the terminal that shows the live progress of a deployment, with one row for each instance."""

    def __init__(self, deployment: DeploymentChanged) -> None:
        self._deployment = deployment
        self._targets: dict[str, client.Target] = {}

    def __call__(self, change: Change) -> None:
        if isinstance(change, DeploymentChanged):
            self._deployment = change
        else:
            self._targets.setdefault(change.instance, client.Target(instance=change.instance)).apply(change)

    def __rich__(self) -> Table:
        table = _create_table(self._deployment, "instance", "status", "progress", "lifecycle event", "message")
        targets = list(self._targets.values())
        if len(targets) > ROWS_MAX:
            targets.sort(key=lambda target: (target.status != model.FAILED, target.status != model.IN_PROGRESS))
        for target in targets[:ROWS_MAX]:
            steps = list(target.steps.values())
            step = next((step for step in reversed(steps) if step.status in (model.FAILED, model.IN_PROGRESS)), None)
            marks = "".join(
                _MARKS.get(step.status, "[green]✓[/]" if step.ended_at_ms else "[dim]-[/]") for step in steps
            )
            message = _join_lines([target.message, *(_failure_output(step) if step else ())])
            table.add_row(
                _format_name(target), _colorize(target.status), marks, step.lifecycle_event if step else "", message
            )
        if len(targets) > ROWS_MAX:
            table.add_row(f"{len(targets) - ROWS_MAX} more")
        return table


def build_details_table(deployment: DeploymentChanged, targets: Iterable[client.Target]) -> Table:
    """Returns a table of a deployment's instances, with each lifecycle event (step) that has started on them."""
    table = _create_table(deployment, "instance", "status", "lifecycle event", "result", "took", "message")
    for target in targets:
        table.add_row(_format_name(target), _colorize(target.status), "", "", "", output.escape_markup(target.message))
        for step in target.steps.values():
            if step.started_at_ms or step.status == model.FAILED:
                timed = step.started_at_ms and step.ended_at_ms
                duration = f"{(step.ended_at_ms - step.started_at_ms) / 1000:.1f} s" if timed else ""
                message = _join_lines([step.message, *_failure_output(step)])
                table.add_row("", "", step.lifecycle_event, _colorize(step.status), duration, message)
    return table


def _create_table(deployment: DeploymentChanged, *columns: str) -> Table:
    heading = output.escape_markup(f"{deployment.deployment_id}: {deployment.application} {deployment.revision[:12]}")
    counts = ", ".join(f"{count} {status}" for status, count in sorted(deployment.targets.items()))
    title = f"{heading} {_colorize(deployment.status)}" + (f" ({counts})" if counts else "")
    return Table(
        *columns,
        title=title,
        caption=output.escape_markup(format_hint(deployment)) or None,
        min_width=min(len(title), 78),
    )


def _format_name(target: client.Target) -> str:
    return f"{target.instance} ({target.label.lower()})" if target.label else target.instance


def _colorize(status: str) -> str:
    return f"[{_COLORS.get(status, 'default')}]{status}[/]"


def _failure_output(step: Step) -> list[str]:
    return step.log_tail.splitlines() if step.status == model.FAILED else []


def _join_lines(lines: Iterable[str]) -> str:
    return "\n".join(output.escape_markup(line) for line in lines if line)


app.add_typer(instances.app)
app.add_typer(groups.app, name="group")
app.add_typer(traffic.fleet_app, name="fleet")
app.add_typer(traffic.balancer_app, name="balancer")
app.add_typer(alarms.app, name="alarm")
