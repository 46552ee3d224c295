"""In the home zone, a call that writes a file succeeds only after the backup has that file."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.support import commandline

from sixfold.catalog import load_catalog
from sixfold.network import zones
from sixfold.testing import ManualClock
from sixfold_functions.shared.zones import home_files, home_zone


@pytest.fixture
def clock(tmp_path: Path) -> ManualClock:
    """That of a home zone in `tmp_path`, whose backup is on and current."""
    clock = ManualClock()
    zones.set_home_url(tmp_path, "")
    (tmp_path / "backup").mkdir()
    (tmp_path / home_files.BACKUP_SETTINGS).touch()
    home_files.set_lease_end(tmp_path, clock.monotonic() + 1000)
    home_files.confirm_backup(tmp_path, clock, clock.monotonic() - 1)
    return clock


async def advance(clock: ManualClock, duration_s: float) -> None:
    await asyncio.sleep(0)
    clock.advance(duration_s)
    for _ in range(5):  # the woken task runs
        await asyncio.sleep(0)


async def test_a_change_waits_for_a_scan_that_started_after_it(tmp_path: Path, clock: ManualClock) -> None:
    changed_s = clock.monotonic()
    waiting = asyncio.create_task(home_files.wait_for_backup(tmp_path, clock))
    for scanned_s in (changed_s - 0.1, changed_s + 10**6):  # the latter is from before a reboot
        home_files.confirm_backup(tmp_path, clock, scanned_s)
        await advance(clock, 1)
        assert not waiting.done()
    home_files.confirm_backup(tmp_path, clock, clock.monotonic())
    await advance(clock, 1)
    await waiting


async def test_the_repetition_of_a_call_with_an_unknown_outcome_does_not_succeed_early(
    tmp_path: Path, clock: ManualClock
) -> None:
    async def call() -> None:
        async with home_files.protect_changes(tmp_path, clock):
            pass

    for outcome in ("the outcome is unknown", "nothing was changed"):
        task = asyncio.create_task(call())
        await advance(clock, home_files.TIMEOUT_S + 1)
        with pytest.raises(home_files.NotBackedUpError, match=outcome):
            await task


@pytest.mark.parametrize("missing", [zones.HOME_FILE.pattern, home_files.BACKUP_SETTINGS])
async def test_nothing_waits_without_zones_or_without_a_backup(
    tmp_path: Path, clock: ManualClock, missing: str
) -> None:
    (tmp_path / missing).unlink()
    await home_files.wait_for_backup(tmp_path, clock)  # the clock stands still


def test_the_commands_of_the_services_that_run_in_any_zone_are_known() -> None:
    """A new command of a service that is only in the home zone refuses elsewhere, unless it is added here."""
    home_groups = {"audit", "backup", "deploy", "gc", "git", "pipeline", "pr", "release", "releases", "zones"}
    commands = [command.name for command in commandline.commands()]
    word_counts = {"pr": 1, "git": 2}
    exceptions = {
        " ".join(name.split()[: word_counts.get(name.split()[0], 3)])
        for name in commands
        if home_zone.needs_home(name) != (name.split()[0] in home_groups)
    }
    assert exceptions == {
        *("backup restore", "backup verify", "zones promote", "pipeline lint", "pr"),
        *("git login", "git protections", "git setup"),
        *("iam issuers create", "iam issuers create-local", "iam issuers create-token"),
    }
    for capability in load_catalog().capabilities:
        for prefix in (*capability.home_commands, *capability.zone_commands):
            assert any(name.startswith(prefix) for name in commands)
