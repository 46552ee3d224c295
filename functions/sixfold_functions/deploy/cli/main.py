"""`sixfold deploy …`: creates, shows, follows and controls deployments."""

from __future__ import annotations

import asyncio
import itertools
import json
import re
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Annotated, Any

import typer

from sixfold.cli import base, output
from sixfold.cli.command import Result, View, command, table
from sixfold.concurrency.waits import OUTCOME_WAIT_S, Wait
from sixfold.errors import SixfoldError, UsageError
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.types.deploy import DeploymentChanged, DeploymentRequested, derive_deployment_id
from sixfold_functions.deploy import catalog, client, model, plan
from sixfold_functions.deploy.cli import alarms, groups, instances, shared, traffic
from sixfold_functions.deploy.cli.progress import (
    ProgressPrinter,
    ProgressTable,
    build_details_table,
    follow_changes,
    format_hint,
    format_warnings,
)
from sixfold_functions.deploy.cli.shared import DeploymentArgument
from sixfold_functions.shared.stores import content_store, private_paths

app = typer.Typer(
    no_args_is_help=True, help="Deployments to the instances of a group.", epilog="Example:  sixfold deploy list"
)
TimeoutOption = Annotated[float, typer.Option("--timeout", help="Maximum wait in seconds.", min=1)]
_FROM = "Revision (give one place)"
_WAIT_TYPES = {model.READY: "READY_WAIT", model.BAKING: "TERMINATION_WAIT"}
_BUNDLE_TYPES = {".zip": "zip", ".tar": "tar", ".tgz": "tgz", ".tar.gz": "tgz"}


class StillRunningError(SixfoldError):
    """The deployment did not end within the timeout. It is still running."""


@command(app, events=shared.EVENTS)
async def create(
    process: Process,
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
    no_wait: base.NoWaitOption = False,
    timeout_s: TimeoutOption = 3600.0,
    as_json: output.JsonOption = False,
) -> Result:
    """Deploy a revision to the instances of a group, and wait for the end. Exits with 1 unless it succeeds.

    Example:  sixfold deploy create --group production --application web --directory examples/05-web-service
    """
    from sixfold_functions.deploy.api import revisions
    from sixfold_functions.deploy.api.local import deployments
    from sixfold_functions.deploy.revision import bundle

    if sum(map(bool, (directory, repository, github, s3))) != 1:
        raise UsageError("expected exactly one of --directory, --repository, --github and --s3")
    if commit and not (repository or github):
        raise UsageError("--commit is for --repository and --github; name other revisions with --revision")
    if sha256 and not ((github or s3) and re.fullmatch(r"[0-9a-f]{64}", sha256)):
        raise UsageError(f"--sha256 is {sha256[:80]!r}; expected 64 hexadecimal digits, with --s3 or --github")
    if github:
        commit = await _expand_github_commit(process, github, commit)
    location = _build_location(github, commit, s3)
    options: dict[str, Any] = {"sha256": sha256} if sha256 else {}
    if replace_with:
        options["targetInstances"] = {"autoScalingGroups": [replace_with]}
    artifact = ""
    name = commit or sha256 or revisions.format_revision_name(location)
    deployment_id = derive_deployment_id(secrets.token_hex())
    if directory:
        private = bundle.find_private(directory, appspec, process.data_dir)
        private_paths.report(private_paths.summarize(private))
        artifact = await _store_directory(process, deployment_id, directory, set(private))
        name = _read_clean_commit(directory) or artifact[:40]
    elif repository:
        artifact, name = await _store_commit(process, deployment_id, repository, commit or "HEAD")
    request = DeploymentRequested(
        deployment_id=deployment_id,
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
    state = await shared.call_local(process, deployments.create, deployment=request)
    if not no_wait:
        state = await _wait_for_end(process, state, timeout_s, quiet=as_json)
    return _report(state)


async def _expand_github_commit(process: Process, repository: str, digits: str) -> str:
    """Returns the full id for the short one of an earlier deployment from a repository at GitHub; otherwise `digits`."""
    deployments = (await client.read_history(process)).list_newest_first()
    locations = (json.loads(deployment.location or "{}").get("gitHubLocation", {}) for deployment in deployments)
    commits = {location.get("commitId", "") for location in locations if location.get("repository") == repository}
    matches = [commit for commit in commits if len(digits) >= 7 and commit.startswith(digits)]
    return matches[0] if len(matches) == 1 else digits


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


async def _store_directory(
    process: Process, deployment_id: str, directory: Path, left_out: Collection[str] = ()
) -> str:
    from sixfold_functions.deploy.revision import bundle

    with tempfile.NamedTemporaryFile(prefix="sixfold-deploy-") as file:
        bundle.pack(directory, Path(file.name), left_out)
        objects = content_store.get_store(process.data_dir)
        return await objects.put(client.build_deployment_owner(deployment_id), Path(file.name))


async def _store_commit(process: Process, deployment_id: str, repository: str, revision: str) -> tuple[str, str]:
    """Returns the artifact with the files of a commit, and the commit's id."""
    from sixfold_functions.git.client import open_repositories

    repositories = await process.resources.get(open_repositories)
    commit = repositories.resolve(repository, revision)
    with tempfile.TemporaryDirectory(prefix="sixfold-deploy-") as directory:
        await repositories.checkout(repository, commit, Path(directory) / "copy")
        return await _store_directory(process, deployment_id, Path(directory) / "copy"), commit


def _read_clean_commit(directory: Path) -> str:
    """Returns the commit that is checked out in `directory`; empty if it has changes. Ignored build output is none."""

    def run_git(*arguments: str) -> str:
        return subprocess.check_output(["git", "-C", directory, *arguments], text=True, stderr=subprocess.DEVNULL)

    try:
        has_changes = run_git("status", "--porcelain", "--untracked-files=normal", "--", ".")
        return "" if has_changes else run_git("rev-parse", "--verify", "HEAD").strip()
    except OSError, subprocess.CalledProcessError:
        return ""


async def _wait_for_end(
    process: Process, deployment: DeploymentChanged, timeout_s: float, *, quiet: bool
) -> DeploymentChanged:
    printer = ProgressPrinter(await catalog.read(process))
    try:
        async with asyncio.timeout(timeout_s):
            return await follow_changes(process, deployment, (lambda _: None) if quiet else printer)
    except TimeoutError:
        raise StillRunningError(
            f"deployment {deployment.deployment_id} did not end within {timeout_s:g} s and is still running; follow it "
            f"with `sixfold deploy show --follow {deployment.deployment_id}`"
        ) from None


def _report(deployment: DeploymentChanged) -> Result:
    """Returns how a deployment has ended, or how to follow it. The exit code is 1 if it has ended without success."""
    exit_code = 1 if deployment.status in (model.FAILED, model.STOPPED) else 0
    return Result(deployment, _format_outcome(deployment), exit_code)


def _format_outcome(deployment: DeploymentChanged) -> str:
    name = deployment.deployment_id
    reason = deployment.reason
    outcome = {
        model.SUCCEEDED: f"succeeded, but not everywhere: {reason}" if reason else "succeeded",
        model.FAILED: f"failed: {reason}",
        model.STOPPED: f"was stopped: {reason}",
    }.get(deployment.status, f"was created; follow it with `sixfold deploy show --follow {name}`")
    return "\n".join([*format_warnings(deployment), f"Deployment {name} {outcome}"])


@command(app, "list", events=shared.EVENTS)
async def list_(
    process: Process,
    group: Annotated[str, typer.Option(help="List only deployments of this group.")] = "",
    application: Annotated[str, typer.Option(help="List only deployments of this application.")] = "",
    limit: Annotated[int, typer.Option("--limit", "-n", help="Number of deployments to list.", min=1)] = 100,
) -> Result:
    """List deployments, newest first.

    Example:  sixfold deploy list --group production
    """
    matching = (
        deployment
        for deployment in (await client.read_history(process)).iter_newest_first()
        if group in ("", deployment.group) and application in ("", deployment.application)
    )
    rows = list(itertools.islice(matching, limit))
    view = table(
        rows,
        {
            "deployment": "deployment_id",
            "status": "status",
            "what": lambda deployment: f"{deployment.application} {deployment.revision[:8]}",
            "group": "group",
            "created": lambda deployment: times.format_time(deployment.created_at_ms, "seconds"),
            "reason": format_hint,
        },
    )
    *short_columns, reason_column = view.columns
    for column in short_columns:
        column.no_wrap = True
    reason_column.min_width = 24
    return Result(rows, output.fit(view, "group", "created", "what"))


@app.command()
def show(
    ctx: typer.Context,
    deployment: Annotated[str, typer.Argument(help="Id of the deployment. Default: the newest one.")] = "",
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Show its progress until it, and its rollback, have ended.")
    ] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Show a deployment, its instances and their lifecycle events.

    With --follow, the exit code is 1 if the deployment did not succeed, and --json prints each change as a line.

    Example:  sixfold deploy show d-4ZK7Q2MNA --json

    Example:  sixfold deploy show --follow
    """
    if not follow:
        base.run(_describe(ctx, deployment)).print(as_json=as_json)
    elif base.run(_follow_with_rollback(ctx, deployment, as_json=as_json)).status != model.SUCCEEDED:
        raise typer.Exit(1)


async def _read_or_newest(process: Process, deployment: str) -> DeploymentChanged:
    history = await client.read_history(process)
    if deployment:
        return history.get(deployment)
    if not history.deployments:
        raise UsageError("there are no deployments yet; create one with `sixfold deploy create`")
    return next(history.iter_newest_first())


async def _describe(ctx: typer.Context, deployment: str) -> Result:
    async with base.process(ctx, shared.EVENTS) as process:
        state = await _read_or_newest(process, deployment)
        targets = list((await client.read_targets(process, state)).values())
    return Result({"deployment": state, "targets": targets}, build_details_table(state, targets))


async def _follow_with_rollback(ctx: typer.Context, deployment: str, *, as_json: bool) -> DeploymentChanged:
    """Shows the progress of `deployment`, then that of its rollback. Returns the final state of the former."""
    async with base.process(ctx, shared.EVENTS) as process:
        final_state = await _show_progress(process, await _read_or_newest(process, deployment), as_json=as_json)
        if final_state.rollback_id:
            rollback = await client.wait_until_accepted(process, final_state.rollback_id)
            await _show_progress(process, rollback, as_json=as_json)
        return final_state


async def _show_progress(process: Process, state: DeploymentChanged, *, as_json: bool) -> DeploymentChanged:
    if as_json:
        return await follow_changes(process, state, output.print_json)
    if not output.console.is_terminal:
        state = await follow_changes(process, state, ProgressPrinter(await catalog.read(process)))
        _report(state).print(as_json=False)
        return state
    from rich.live import Live

    board = ProgressTable(state)
    with Live(board, console=output.console, refresh_per_second=8):
        return await follow_changes(process, state, board)


@command(app, events=shared.EVENTS)
async def stop(
    process: Process,
    deployment: DeploymentArgument,
    rollback: Annotated[
        bool, typer.Option(help="Whether instances that got the new revision get the last good one again.")
    ] = True,
) -> Result:
    """Stop a deployment. Its running scripts are ended. A blue/green deployment is always rolled back.

    It waits up to 15 seconds for the end and the rollback, and exits with 1 if one of them fails.

    Example:  sixfold deploy stop d-4ZK7Q2MNA
    """
    (await client.read_history(process)).get(deployment)  # the operation's error does not say how to find an id
    await shared.call_api(process, "StopDeployment", deploymentId=deployment, autoRollbackEnabled=rollback)
    return await _report_outcome(process, deployment, "was stopped", lambda state: state.status == model.STOPPED)


@command(app, events=shared.EVENTS)
async def pause(process: Process, deployment: DeploymentArgument) -> Result:
    """Pause a deployment. Instances in progress finish, no other one starts, and alarms still stop it.

    Example:  sixfold deploy pause d-4ZK7Q2MNA
    """
    from sixfold_functions.deploy.api.local import deployments

    await shared.call_local(process, deployments.pause, deployment_id=deployment)
    return await _report_outcome(process, deployment, "is paused", lambda state: state.paused)


@command(app, events=shared.EVENTS)
async def resume(process: Process, deployment: DeploymentArgument) -> Result:
    """Resume a deployment that is paused, waits to switch the traffic, or keeps its old instances.

    Example:  sixfold deploy resume d-4ZK7Q2MNA
    """
    from sixfold_functions.deploy.api.local import deployments

    state = (await client.read_history(process)).get(deployment)
    ends_wait = state.status in _WAIT_TYPES and not state.paused
    if ends_wait:
        await shared.call_api(
            process, "ContinueDeployment", deploymentId=deployment, deploymentWaitType=_WAIT_TYPES[state.status]
        )
    else:
        await shared.call_local(process, deployments.resume, deployment_id=deployment)

    def has_continued(current: DeploymentChanged) -> bool:
        is_waiting = current.status == state.status if ends_wait else current.paused
        return not is_waiting and current.status not in (model.FAILED, model.STOPPED)

    return await _report_outcome(process, deployment, "was resumed", has_continued)


async def _report_outcome(
    process: Process, name: str, effect: str, is_wanted: Callable[[DeploymentChanged], bool]
) -> Result:
    """Waits for the effect of a request to the deployment `name`. `effect` describes a wanted state."""
    with Wait(f"waiting for deployment {name}"):
        outcome = await client.wait_for_outcome(process, name, is_wanted, OUTCOME_WAIT_S)
    data = {"deployment": name, "requested": True, "status": None, "rollback_status": None}
    advice = f"To see the result: sixfold deploy show --follow {name}"
    if outcome is None:
        return Result(data, f"The request is stored, and has had no effect yet; see `sixfold status`. {advice}")
    state = outcome.deployment
    data |= {"status": state.status, "rollback_status": outcome.rollback_status or None}
    has_ended = state.status in model.ENDED
    lines: list[View] = [_format_outcome(state) if has_ended else f"Deployment {name} {effect} ({state.status})"]
    if state.rollback_id:
        lines.append(f"Its rollback {state.rollback_id}: {outcome.rollback_status}")
    if outcome.is_rolling_back:
        lines.append(advice)
    return Result(data, lines, int(outcome.has_failed))


@command(app, events=shared.EVENTS)
async def rollback(
    process: Process,
    deployment: DeploymentArgument,
    force: Annotated[bool, typer.Option("--force", help="Also replace newer deployments of its group.")] = False,
    no_wait: base.NoWaitOption = False,
    timeout_s: TimeoutOption = 3600.0,
    as_json: output.JsonOption = False,
) -> Result:
    """Undo a deployment. A running one is stopped. After its end, the revision before it is deployed again.

    Example:  sixfold deploy rollback d-4ZK7Q2MNA
    """
    from sixfold_functions.deploy.api.local import deployments

    state = (await client.read_history(process)).get(deployment)
    was_running = state.status not in model.ENDED
    if was_running:
        await shared.call_api(process, "StopDeployment", deploymentId=deployment, autoRollbackEnabled=True)
        state = await _wait_for_end(process, state, timeout_s, quiet=True)
    if was_running and state.rollback_id:
        state = await client.wait_until_accepted(process, state.rollback_id)
    elif was_running and state.status != model.SUCCEEDED:
        changed_nothing = state.blue_green or not state.targets
        return Result(state, _format_outcome(state)) if changed_nothing else _report(state)
    else:
        state = await shared.call_local(process, deployments.roll_back, deployment_id=deployment, force=force)
    if not as_json:
        target = f"Group {state.group} returns to revision {state.revision}, as deployment {state.deployment_id}"
        output.errors.print(output.escape_markup(target))
    if not no_wait:
        state = await _wait_for_end(process, state, timeout_s, quiet=as_json)
    return _report(state)


@command(app, "github-token", events=shared.EVENTS)
async def github_token(
    process: Process,
    name: Annotated[str, typer.Argument(help="OWNER or OWNER/REPOSITORY whose revisions are fetched with it.")],
    delete: Annotated[bool, typer.Option("--delete", help="Delete the token.")] = False,
) -> Result:
    """Store a token for private repositories on GitHub. It is read from standard input.

    Example:  gh auth token | sixfold deploy github-token acme
    """
    from sixfold_functions.deploy.api import revisions
    from sixfold_functions.deploy.revision import sources

    if delete:
        names = sources.list_token_names(process.data_dir)
        if name.lower() not in names:  # the operation ignores a misspelled name
            raise UsageError(f"there is no token {name!r}; found {', '.join(names) or 'none'}")
        await shared.call_api(process, "DeleteGitHubAccountToken", tokenName=name)
    else:
        is_typed = sys.stdin.isatty()
        token = typer.prompt("Token", hide_input=True, err=True) if is_typed else base.read_input("-", chars_max=4096)
        await shared.call_local(process, revisions.put_token, name=name, token=token.strip())
    view = f"The token for {name} was {'deleted' if delete else 'stored'}"
    return Result({"name": name, "stored": not delete}, view)


app.add_typer(instances.app, name="instances")
app.add_typer(groups.app, name="groups")
app.add_typer(traffic.fleet_app, name="fleets")
app.add_typer(traffic.balancer_app, name="balancers")
app.add_typer(alarms.app, name="alarms")
