"""Says in one sentence what a release is doing, or how it has ended."""

from __future__ import annotations

from sixfold.machine import times
from sixfold_functions.serverless.model import NO_STATE, SUCCESSES_MIN, Release, ReleaseState


def summarize(release: Release) -> str:
    """Returns the state of a release with its reason. The text changes only a few times in a release."""
    name = release.application
    version = f"version {release.number} of {release.application}"
    stays = "no version is live" if release.previous_number is None else f"version {release.previous_number} is live"
    canary_end = (
        f" until {times.format_time(release.canary_ends_at_ms, 'seconds')}" if release.canary_ends_at_ms else ""
    )
    wait = f", and waits for {release.waits_for}" if release.waits_for else ""
    if wait:
        canary_end = wait
    elif release.canary_time.obstacle:
        canary_end = f", but this time does not count, because {release.canary_time.obstacle}"
    elif release.canary_time.missing:
        canary_end = f", and waits for {release.canary_time.missing}"
    turn = f" of {release.canary_function} (room for one function at a time)" if release.canary_function else ""
    if release.is_canary_widened:
        turn += " on all partitions (its first one got no event)"
    redriven = _describe_redrive(release)
    if release.left_letters:
        redriven += f"; the rollback is incomplete{_describe_left_letters(release)}"
    room = ", and waiting for a pod to finish its calls and make room" if release.needs_room else ""
    kind = "rollback" if release.is_rollback else "release"
    return {
        ReleaseState.CHECKING: f"checking the {kind} of {name}{room}",
        ReleaseState.CANARY: f"{version} runs as a canary{turn}{canary_end}",
        ReleaseState.SHIFTING: f"{version} takes over{wait}",
        ReleaseState.ROLLING_BACK: f"rolling back {version}: {release.reason}",
        ReleaseState.RELEASED: f"{version} is live{_format_remarks(release)}",
        ReleaseState.REJECTED: f"the {kind} of {name} was rejected: {release.reason}",
        ReleaseState.ROLLED_BACK: f"{version} was rolled back, and {stays}{redriven}. Reason: {release.reason}",
        ReleaseState.UNTESTED: f"{version} is untested, so {stays}{redriven}. Reason: {release.reason}",
        ReleaseState.UNCHANGED: f"nothing has changed: {version} has this code and these settings",
        ReleaseState.CHECKED: f"the checks of {name} have passed; nothing was released",
    }[release.state]


def describe_untested(release: Release) -> str:
    """Returns which functions of a released version were not tested, and why; empty for none."""
    if release.state is not ReleaseState.RELEASED:
        return ""
    if release.untested is None:
        names = [item.function for item in release.comparisons if item.canary.successes < SUCCESSES_MIN]
        return f"its canary had too few events to test {', '.join(names)}" if names else ""
    by_reason: dict[str, list[str]] = {}
    for function, reason in release.untested.items():
        by_reason.setdefault(reason, []).append(function)
    if len(by_reason) == 1 and not release.comparisons:
        return f"it was not tested, because {next(iter(by_reason))}"
    return "; ".join(
        f"{', '.join(names)} {'was' if len(names) == 1 else 'were'} not tested, because {reason}"
        for reason, names in by_reason.items()
    )


def _format_remarks(release: Release) -> str:
    remarks = " again" if release.is_rollback else ""
    if untested := describe_untested(release):
        remarks += f", but {untested}"
    if release.changed_settings:
        remarks += f"; it changes {', '.join(release.changed_settings)}"
    if release.paused:
        remarks += f"; it has not run the paused {', '.join(release.paused)} (see `sixfold resume`)"
    if release.is_rollback:
        remarks += _describe_redrive(release) + _describe_left_letters(release)
    if failures := [export for export in release.exports if export.problem not in ("", NO_STATE)]:
        remarks += f"; not exported: {', '.join(export.function for export in failures)} ({failures[0].problem})"
    if release.left_out:
        remarks += f"; left out: {', '.join(release.left_out)}"
    return remarks


def _describe_redrive(release: Release) -> str:
    return f"; dead letters redriven: {release.redriven}" if release.redriven else ""


def _describe_left_letters(release: Release) -> str:
    if release.left_letters is None:
        return f"; {release.reason}" if release.reason else ""
    count = sum(release.left_letters.counts.values())
    return f"; version {release.left_letters.number} has left {count:,} dead letter{'s' * (count != 1)}"
