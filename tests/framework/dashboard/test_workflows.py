"""The pages of workflows, with runs that began three days ago. The gateway does not have their code."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from tests.cloud.kms.local_system import System, run_kms
from tests.conftest import missing
from tests.framework.dashboard.pages import build_bulk_click, fetch_page, find_actions, send, sign_token
from tests.support import browser as browsers
from tests.support import buses
from tests.support.shifted_clock import ShiftedClock
from tests.support.travel_app import DAY_S, TourWanted, TripApproved, TripWanted, tour, travel

from sixfold.dashboard import panel, workflows
from sixfold.machine.clock import SystemClock
from sixfold.testing import Harness

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

STOPS = 2 * workflows.TRACKS_MAX


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[System]:
    directory = tmp_path_factory.mktemp("workflows")
    clock = ShiftedClock()
    clock.ahead_s = -3 * DAY_S
    async with Harness(travel, tour, data_dir=directory, clock=clock) as harness:
        for trip in (
            TripWanted(trip="waiting"),
            TripWanted(trip="t-1", city="Rome"),
            TripWanted(trip="free", nights=0),
            TripWanted(trip="lost", city="Nowhere"),
        ):
            await harness.publish(trip)
            await harness.until_idle()
        await harness.publish(TourWanted(trip="long", stops=STOPS))
        await harness.until_idle()
        clock.ahead_s = 0
        await harness.publish(TripApproved(trip="t-1"))
        await harness.until_idle()
    async with run_kms(buses.BusLocation("embedded:", directory)) as running:
        yield running


async def test_pages_of_a_timeline_have_each_row_once(system: System) -> None:
    keys = []
    for number in (1, 2, 3):
        page = await fetch_page(system, f"workflows?name=tour&run=long&page={number}", sign_token(system))
        keys += [int(track["key"]) for track in page["blocks"][-1]["tracks"]]
    assert keys == list(range(STOPS + 2))


async def test_buttons_reach_the_run(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(panel, "OUTCOME_WAIT_S", 0.0)  # no worker runs
    operator = sign_token(system)

    async def fetch(run_id: str) -> Any:
        return await fetch_page(system, f"workflows?name=travel&run={run_id}", operator)

    assert "has stuck runs: 1" in str(await fetch_page(system, "overview", operator))
    assert list(find_actions(await fetch("free"))) == ["Resume", "Cancel run", "Terminate"]
    assert find_actions(await fetch("t-1")) == {}
    click = {"action": find_actions(await fetch("waiting"))["Cancel run"]}
    assert (await send(system, "POST", "pages/workflows?name=travel&run=free", operator, click)).status_code == 409
    (await send(system, "POST", "pages/workflows?name=travel&run=waiting", operator, click)).raise_for_status()
    assert list(find_actions(await fetch("lost"))) == ["Resume", "Terminate"]
    failed = "workflows?name=travel&status=failed"
    resume = build_bulk_click(await fetch_page(system, failed, operator), "Resume listed")
    outcome = (await send(system, "POST", f"pages/{failed}", operator, resume)).json()
    assert (outcome["tone"], "when a worker runs" in outcome["message"][1]) == ("warning", True)
    async with Harness(travel, data_dir=system.data_dir, clock=SystemClock()) as harness:
        await harness.until_idle()
        kinds = [entry.kind for entry in await harness.client.get_run(travel, "lost").history()]
    assert kinds == ["start", "retry", "error"]
    assert (await fetch("waiting"))["page"]["status"]["text"] == "cancelled"


async def test_a_browser_draws_attempts_and_links_the_child(system: System, tmp_path: Path) -> None:
    if browsers.program() is None:
        missing("Chromium is missing; install the package chromium")
    async with browsers.open_browser(tmp_path / "browser") as browser:
        await browser.load(f"{system.url}/dashboard/#ticket={sign_token(system, purpose='ticket')}")
        for text in ("Workflows", "travel", "Completed", "t-1"):
            await browser.click(text)
        await browser.wait_for_text("travel.booked")
        assert await browser.run("document.querySelectorAll('.timeline .bar.bad').length") == 2
        await browser.screenshot(Path(os.environ.get("SCREENSHOTS", tmp_path)) / "dashboard-run.webp")
        await browser.run("document.querySelector('.timeline .bar.bad').closest('summary').click()")
        await browser.wait_for_text("the hotel does not answer")
        await browser.show_as(390, 760, "dark")
        await browser.wait_until("document.documentElement.scrollWidth <= innerWidth")
        await browser.run("document.querySelector('.timeline a[href*=visa]').closest('details').open = true")
        await browser.click("visa/t-1")
        await browser.wait_for_text("Parent")
        await browser.run("document.querySelector('.facts a[href*=trace]').click()")
        await browser.wait_for_text("travel.booked")
