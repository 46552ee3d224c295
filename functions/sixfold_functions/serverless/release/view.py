"""Shows applications and the progress of releases in a terminal."""

from __future__ import annotations

import collections
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from rich.table import Table

from sixfold.cli import output
from sixfold.cli.command import Markup, View, styled, table
from sixfold.machine import times
from sixfold_functions.serverless.client import Description, summarize
from sixfold_functions.serverless.model import (
    LATEST,
    LIVE,
    CheckResult,
    Comparison,
    FunctionStatus,
    Observation,
    Release,
    ReleaseState,
    TableExport,
    Version,
)

if TYPE_CHECKING:
    from sixfold_functions.serverless.health import Health

RELEASES_SHOWN = 5
_COMPARISON_INTERVAL_S = 5.0


class Progress:
    """Turns the states of one release into lines that say what is new."""

    def __init__(self) -> None:
        self._checks: set[str] = set()
        self._exports: tuple[TableExport, ...] = ()
        self._summary = ""
        self._comparisons: tuple[Comparison, ...] = ()
        self._comparison_due_s = 0.0

    def list_news(self, release: Release, now_s: float) -> Iterator[Markup]:
        """Yields the lines for this state. The result of the release is not among them."""
        for result in release.checks:
            if result.name not in self._checks:
                self._checks.add(result.name)
                yield from _format_check(result)
        if release.exports != self._exports:
            self._exports = release.exports
            yield from map(_format_export, release.exports)
        if release.state is ReleaseState.CANARY:
            yield from self._list_summary(release)
        is_due = now_s >= self._comparison_due_s or release.state is not ReleaseState.CANARY
        if is_due and release.comparisons != self._comparisons:
            self._comparisons = release.comparisons
            self._comparison_due_s = now_s + _COMPARISON_INTERVAL_S
            yield from (styled("  {}", _format_comparison(comparison)) for comparison in release.comparisons)
        if release.finished_at_ms is None:
            yield from self._list_summary(release)

    def _list_summary(self, release: Release) -> Iterator[Markup]:
        if summarize(release) != self._summary:
            self._summary = summarize(release)
            yield styled("{}", self._summary)


def _format_check(result: CheckResult) -> Iterator[Markup]:
    mark = Markup("[red]failed[/red]" if result.problems else "[green]ok[/green]    ")
    yield styled("  {} {}{}", mark, result.name, f": {result.detail}" if result.detail else "")
    for problem in result.problems:
        yield styled("         {}", problem.replace("\n", "\n         "))


def _format_export(export: TableExport) -> Markup:
    if export.path:
        return styled("{} was exported to {}", export.function, export.path)
    return styled("[yellow]warning:[/yellow] {} was not exported: {}", export.function, export.problem)


def _format_comparison(comparison: Comparison) -> str:
    canary = _format_observation(comparison.canary)
    stable = _format_observation(comparison.stable)
    return f"{comparison.function}: canary {canary} | live {stable}"


def _format_observation(observation: Observation) -> str:
    crashes = f", {observation.crashes} crashes" if observation.crashes else ""
    return (
        f"{observation.records:,} events, {observation.failures:,} failures, {observation.dead_letters:,} dead letters, "
        f"{observation.delay_s:.1f} s delay{crashes}"
    )


def format_result(release: Release) -> Markup:
    """Returns the last line of a command that has started or followed a release."""
    if release.finished_at_ms is None:
        return styled("{}; `sixfold releases show {}` shows its progress", summarize(release), release.application)
    text = summarize(release)
    if failed := [result.name for result in release.checks if result.problems]:  # the progress has their problems
        advice = "; --force skips the checks" if release.is_rollback else ""
        text = f"rejected by the check `{failed[0]}`; nothing has changed{advice}"
    return styled("[red]{}[/red]" if release.has_failed else "[green]{}[/green]", text)


def advise_redrive(release: Release) -> list[View]:
    """Returns the commands that redrive the dead letters which a rollback has left."""
    if release.left_letters is None:
        return []
    commands = [f"  sixfold dlq redrive {name} --all" for name in release.left_letters.counts]
    return ["To redrive them, with any older ones (add --out-of-order if their keys have later events):", *commands]


def advise_repair(exports: Sequence[TableExport]) -> list[View]:
    """Returns the commands that check the rows which a version has written before its rollback."""
    commands = [
        f"  sixfold --app APP tables repair {export.function} {shlex.quote(export.path)} --allow-side-effects"
        for export in exports
    ]
    heading = "The rows and events of the replaced version stay. To find wrong ones, replay from the export before it:"
    return [heading, *commands] if commands else []


def format_applications(descriptions: Sequence[Description], health: Mapping[str, Sequence[Health]]) -> View:
    """Returns a table with a row for each application."""
    if not descriptions:
        return "No application is released. Release one with `sixfold release`."
    return table(
        descriptions,
        {
            "Application": lambda description: description.application.name,
            "Live": _format_live,
            "Functions": lambda description: _list_functions(description, health[description.application.name]),
            "Workers": _count_workers,
            "Last release": lambda description: description.releases[0].state if description.releases else None,
        },
    )


def _list_functions(description: Description, health: Sequence[Health]) -> list[str]:
    if description.application.kind == "lambda":
        mappings = [styled("mapping of {} ({})", entry.topics[0], _format_health(entry)) for entry in health]
        return [*mappings] or ["no mapping"]
    return [
        styled("{} ({})", entry.function, _format_health(entry, is_paused=entry.function in description.paused))
        for entry in health
    ]


def _count_workers(description: Description) -> int | str:
    if description.application.kind == "lambda":
        return "on demand"
    return sum(len(status.workers) for status in description.functions)


def _format_health(health: Health, *, is_paused: bool = False) -> Markup:
    status = health.status
    problems = health.list_problems()
    word = "paused" if is_paused and status.is_healthy else status.status  # the gateway's status is some seconds old
    is_bad = problems or not status.is_healthy
    return styled("[red]{}[/red]" if is_bad else "{}", ", ".join([word, *problems]))


def _format_live(description: Description) -> str:
    if description.application.kind == "lambda":
        return "Lambda's API"
    alias = next((alias for alias in description.aliases if alias.name == LIVE), None)
    if alias is None:
        return "none"
    return f"{alias.number}, canary {alias.canary.number}" if alias.canary else str(alias.number)


def format_application(description: Description, health: Sequence[Health]) -> list[View]:
    """Returns tables of an application's versions, functions and last releases."""
    views: list[View] = [_build_versions_table(description)]
    if secrets := [name for alias in description.aliases for name in alias.secrets.names]:
        views.append(f"Secrets of all versions: {', '.join(secrets)}")
    if health:
        views.append(output.fit(_build_functions_table(description, health)))
    for release in description.releases[:RELEASES_SHOWN]:
        views.append(f"{times.format_time(release.started_at_ms, 'seconds')}  {summarize(release).splitlines()[0]}")
        if release.finished_at_ms is None:
            views += [f"  {_format_comparison(comparison)}" for comparison in release.comparisons]
    return views


def _build_versions_table(description: Description) -> View:
    columns: dict[str, Callable[[Version], object]] = {
        "Version": lambda version: "$LATEST" if version.number == LATEST else version.number,
        "Alias": lambda version: _list_aliases(description, version),
        "Created": lambda version: times.format_time(version.created_at_ms, "seconds"),
    }
    if any(version.code.image for version in description.versions):
        columns |= {"Image": lambda version: version.description.partition("@")[0], "Digest": _format_code}
        return output.fit(table(description.versions, columns), "Created")
    columns |= {
        "By": lambda version: _shorten_arn(version.created_by),
        "Code": _format_code,
        "Memory": lambda version: f"{version.configuration.memory_mb} MB",
        "Role": lambda version: version.configuration.role_arn.rpartition("/")[2],
        "Variables": lambda version: version.configuration.variable_names,
    }
    return output.fit(table(description.versions, columns), "By", "Variables", "Role")


def _format_code(version: Version) -> str:
    return f"commit {version.code.commit[:8]}" if version.code.commit else version.code.digest[:12]


def _build_functions_table(description: Description, health: Sequence[Health]) -> Table:
    if description.application.kind == "lambda":
        columns = {"Status": _format_health, "Problem": lambda entry: entry.status.reason}
        return table(health, {"Mapping of": "topics", "Consumer group": "function", **columns})
    statuses = {status.function: status for status in description.functions}
    paused = description.paused
    return table(
        health,
        {
            "Function": "function",
            "Status": lambda entry: _format_health(entry, is_paused=entry.function in paused),
            "Workers": lambda entry: _format_workers(statuses.get(entry.function), is_paused=entry.function in paused),
            "Problem": lambda entry: _format_problem(statuses.get(entry.function)) or entry.status.reason,
        },
    )


def _list_aliases(description: Description, version: Version) -> list[str]:
    names = [alias.name for alias in description.aliases if alias.number == version.number]
    for canary in (alias.canary for alias in description.aliases):
        if canary is not None and canary.number == version.number:
            share = (
                f"partitions {' '.join(map(str, canary.partitions))}" if canary.partitions else f"{canary.weight:.0%}"
            )
            names.append(f"canary ({share})")
    return names


def _format_workers(status: FunctionStatus | None, *, is_paused: bool) -> list[str]:
    if status is None:
        return ["none"]
    counts = collections.Counter(
        (worker.number, "paused" if is_paused and worker.state == "running" else worker.state)
        for worker in status.workers
    )
    parts = [f"{count} {state} (version {number})" for (number, state), count in sorted(counts.items())]
    return parts or ["sleeping" if status.sleep else "none"]


def _format_problem(status: FunctionStatus | None) -> str:
    if status is None:
        return ""
    return status.problem or next((worker.reason for worker in status.workers if worker.state == "waiting"), "")


def _shorten_arn(principal: str) -> str:
    return principal.rpartition(":")[2]
