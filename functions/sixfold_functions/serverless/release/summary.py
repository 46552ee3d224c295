"""Says in one sentence what a release is doing, or how it has ended."""

from __future__ import annotations

import datetime

from sixfold_functions.serverless.model import Release, ReleaseState


def summarize(release: Release) -> str:
    """Returns the state of a release with its reason. The text changes only a few times in a release."""
    name, version = release.application, f"version {release.number} of {release.application}"
    stays = "no version is live" if release.previous_number is None else f"version {release.previous_number} is live"
    ends_at = datetime.datetime.fromtimestamp((release.canary_ends_at_ms or 0) / 1000, datetime.UTC)
    canary_end = f" until {ends_at:%H:%M:%S} UTC" if release.canary_ends_at_ms else ""
    if release.canary_time.obstacle:
        canary_end = f", but this time does not count, because {release.canary_time.obstacle}"
    redriven = f"; dead letters redriven: {release.redriven}" if release.redriven else ""
    remark = " again" if release.is_rollback else ""
    if untested := [comparison.function for comparison in release.comparisons if not comparison.canary.records]:
        remark += f", but its canary had no events to test {', '.join(untested)}"
    if release.paused:
        remark += f"; it has not run the paused {', '.join(release.paused)} (see `sixfold resume`)"
    kind = "rollback" if release.is_rollback else "release"
    return {
        ReleaseState.CHECKING: f"checking the {kind} of {name}",
        ReleaseState.CANARY: f"{version} runs as a canary{canary_end}",
        ReleaseState.SHIFTING: f"{version} takes over",
        ReleaseState.ROLLING_BACK: f"rolling back {version}: {release.reason}",
        ReleaseState.RELEASED: f"{version} is live{remark}",
        ReleaseState.REJECTED: f"the {kind} of {name} was rejected: {release.reason}",
        ReleaseState.ROLLED_BACK: f"{version} was rolled back, and {stays}{redriven}. Reason: {release.reason}",
        ReleaseState.UNCHANGED: f"nothing has changed: {version} has this code and these settings",
        ReleaseState.CHECKED: f"the checks of {name} have passed; nothing was released",
    }[release.state]
