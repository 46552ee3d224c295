"""Follows a deployment, and shows its instances and their lifecycle events as lines or as a table."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping

from rich.table import Table

from sixfold.bus import Start
from sixfold.cli import output
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.concurrency.waits import Wait
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.types.deploy import DeploymentChanged, DeploymentTargetChanged, Step
from sixfold_functions.deploy import catalog, client, model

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

    pending = PendingWork(deployment, await client.read_last_seen(process))
    outcome = (
        f"The deployment continues afterwards; follow it with `sixfold deploy show --follow {deployment.deployment_id}`"
    )
    wait = Wait(f"waiting for deployment {deployment.deployment_id}", needs="functions", outcome=outcome)

    def on_change(change: Change) -> None:
        pending.apply(change)
        wait.update(pending.describe())
        on_update(change)

    async def forward(changes: AsyncGenerator[DeploymentTargetChanged]) -> None:
        async with contextlib.aclosing(changes):
            async for change in changes:
                on_change(change)

    has_ended = deployment.status in model.ENDED
    targets = asyncio.create_task(forward(client.read_target_changes(process, deployment, follow=not has_ended)))
    try:
        if not has_ended:
            on_change(deployment)
            with wait:
                deployment = await _follow_until_ended(process, deployment, on_change)
        if deployment.targets:
            await targets
    finally:
        await cancel_and_wait(targets)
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
        return f"paused; resume it with `sixfold deploy resume {name}`"
    if deployment.status == model.READY:
        return f"the new instances are ready; give them the traffic with `sixfold deploy resume {name}`"
    if deployment.status == model.BAKING:
        return (
            f"the new instances have the traffic; go back with `sixfold deploy rollback {name}`, or end the wait "
            f"with `sixfold deploy resume {name}`"
        )
    return deployment.reason


def format_warnings(deployment: DeploymentChanged) -> list[str]:
    """Returns a line for each warning of a deployment."""
    return [f"warning: {output.escape_control(warning)}" for warning in deployment.warnings]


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
            contact = (
                f"last seen {times.format_time(seen_at_ms, 'seconds')}" if seen_at_ms else "it has never connected"
            )
            self._instances[change.instance] = f"no report from the agent of {change.instance} ({contact})"

    def describe(self) -> str:
        if not self._instances:
            return format_hint(self._deployment) or f"it is {self._deployment.status}"
        oldest, *others = self._instances.values()
        return f"{oldest}, and {len(others)} more instances are in progress" if others else oldest


class ProgressPrinter:
    """Prints a deployment's progress to standard error: each finished lifecycle event, and why the deployment waits."""

    def __init__(self, deploy_catalog: catalog.Catalog) -> None:
        self._without_agent = {name for name, instance in deploy_catalog.instances.items() if not instance.has_agent}
        self._last: dict[str, list[str]] = {}
        """The lines that were printed last, by instance. The empty key stands for the deployment itself."""

    def __call__(self, change: Change) -> None:
        if isinstance(change, DeploymentChanged):
            instance = ""
            lines = [] if change.status in model.ENDED else [format_hint(change)]
        elif change.planned and change.instance in self._without_agent:
            instance = change.instance
            advice = f"start it, or remove the instance with `sixfold deploy instances deregister {instance}`"
            lines = [f"{instance}  its agent has never connected; {advice}"]
        elif change.step is None:
            instance = change.instance
            lines = [change.message and f"{change.instance}  {change.message}"]
        elif change.step.status == model.IN_PROGRESS:
            return
        else:
            step = change.step
            instance = change.instance
            summary = f"{instance}  {step.lifecycle_event}  {step.status}{step.message and ': '}{step.message}"
            lines = [summary, *(f"  {line}" for line in _get_failure_output(step))]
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
            message = _join_lines([target.message, *(_get_failure_output(step) if step else ())])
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
                message = _join_lines([step.message, *_get_failure_output(step)])
                table.add_row("", "", step.lifecycle_event, _colorize(step.status), duration, message)
    table.caption = _join_lines([format_hint(deployment), *format_warnings(deployment)]) or None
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


def _get_failure_output(step: Step) -> list[str]:
    return step.log_tail.splitlines() if step.status == model.FAILED else []


def _join_lines(lines: Iterable[str]) -> str:
    return "\n".join(output.escape_markup(line) for line in lines if line)
