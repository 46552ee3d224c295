"""The pages of released applications, from a catalog that no host follows, so that a canary holds still."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.cloud.kms.local_system import System, run_kms
from tests.conftest import missing
from tests.framework.dashboard.pages import fetch_page, find_actions, send, sign_token, sign_token_of_role
from tests.support import browser as browsers
from tests.support import buses

from sixfold.bus import Record, TopicSpec
from sixfold.dashboard import panel
from sixfold.machine.clock import now_ms
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.failures import dead_letters
from sixfold_functions.serverless import catalog, changes, client, model
from sixfold_functions.serverless.capability import capability
from sixfold_functions.serverless.catalog import RELEASES, STATUS, STORE
from sixfold_functions.serverless.model import Observation, ReleaseState
from sixfold_functions.serverless.requests import requests

PAGE = "releases?name=shop"
HOUR_MS = 3_600_000


@pytest.fixture
async def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[System]:
    """Version 2 of `shop` is live, and version 3 is its canary in partition 4."""
    monkeypatch.setattr(panel, "OUTCOME_WAIT_S", 0.0)  # no host ends a release
    async with run_kms(buses.BusLocation("embedded:", tmp_path), extra_capabilities=[capability]) as running:
        await running.create_issuer()
        await running.process.require_bus().create_topics([TopicSpec(name="order.placed", partitions=6)])
        await store_catalog(running, now_ms(running.clock))
        await store_status(running, now_ms(running.clock))
        yield running


async def store_catalog(system: System, at_ms: int) -> None:
    application = model.Application(name="shop", id="a", kind="module", created_at_ms=0, tags={"team": "sales"})
    configuration = model.Configuration(variable_names=("BANK_TOKEN",), encrypted_variables=b"encrypted")
    for number, digest in enumerate(("5d41402abc", "9f86d08188", "c3ab8ff137"), 1):
        started_at_ms = at_ms - (3 - number) * HOUR_MS
        draft = model.Version(
            id=digest,
            application="shop",
            application_id="a",
            number=model.LATEST,
            code=model.Code(digest=digest, size_bytes=1, entry_point="app.py"),
            configuration=configuration,
            declarations=(model.Declaration(name="charge", topics=("order.placed",)),),
            created_at_ms=started_at_ms,
        )
        release = model.Release(
            id=f"r-{number}",
            application="shop",
            state=ReleaseState.RELEASED,
            started_at_ms=started_at_ms,
            started_by="ada",
            number=number,
            previous_number=number - 1 or None,
            checks=(model.CheckResult(name="workflows", detail="12 open runs"),),
            finished_at_ms=started_at_ms,
        )
        publication = changes.publish_version(replace(application, last_number=number - 1), draft)
        await STORE.write(system.process, *publication.changes, RELEASES.put(release.id, release))
    comparison = model.Comparison(
        function="charge", stable=Observation(records=5210, failures=3), canary=Observation(records=1034, delay_s=0.2)
    )
    release = replace(release, state=ReleaseState.CANARY, finished_at_ms=None, comparisons=(comparison,))
    release = replace(release, canary_ends_at_ms=at_ms + HOUR_MS // 2)
    canary = model.Canary(number=3, weight=1 / 6, partitions=(4,))
    alias = model.Alias(application="shop", name=model.LIVE, number=2, revision=3, previous_numbers=(1,), canary=canary)
    await STORE.write(system.process, RELEASES.put(release.id, release), changes.put_alias(alias))


async def store_status(system: System, at_ms: int) -> None:
    stable = model.WorkerStatus(process="charge", version_id="", number=2, revision=3, state="running")
    crashed = replace(stable, crashes=1, reason="it has exceeded its memory limit of 512 MB")
    workers = (stable, crashed, replace(stable, number=3, is_canary=True))
    charge = model.FunctionStatus(function="charge", application="shop", applied_revision=3, workers=workers)
    remind = replace(charge, function="remind", workers=(), sleep=model.Sleep(wake_at_ms=at_ms + HOUR_MS))
    await STATUS.write(system.process, *(catalog.FUNCTIONS.put(status.function, status) for status in (charge, remind)))


async def test_a_reader_sees_an_application_by_its_tags_and_cannot_roll_it_back(system: System) -> None:
    def allow(actions: list[str], team: str) -> list[dict[str, object]]:
        condition = {"StringEquals": {"aws:ResourceTag/team": team}}
        return [{"Effect": "Allow", "Action": actions, "Resource": "*", "Condition": condition}]

    await system.put_role("reader", allow(["lambda:GetFunction"], "sales"))
    await system.put_role("outsider", allow(["lambda:*"], "other"))
    await system.put_role("owner", allow(["lambda:GetFunction", "lambda:UpdateAlias"], "sales"))
    reader, outsider, owner = [await sign_token_of_role(system, name) for name in ("reader", "outsider", "owner")]
    assert "shop" not in str(await fetch_page(system, "releases", outsider))
    for page in (PAGE, f"{PAGE}&release=r-3", "releases?name=unknown"):
        assert await fetch_page(system, page, outsider) == 403
    content = await fetch_page(system, PAGE, reader)
    assert (find_actions(content), "BANK_TOKEN" in str(content)) == ({}, True)

    click = {"action": find_actions(await fetch_page(system, PAGE, owner))["Roll back"]}
    assert (await send(system, "POST", f"pages/{PAGE}", reader, click)).status_code == 409
    assert (await STORE.read(system.process))[RELEASES]["r-3"].decision == ""
    (await send(system, "POST", f"pages/{PAGE}", owner, click)).raise_for_status()
    assert "assumed-role/owner" in (await STORE.read(system.process))[RELEASES]["r-3"].reason


async def test_the_button_of_a_canary_that_has_taken_over_does_nothing(system: System) -> None:
    operator = sign_token(system)
    entries = await STORE.read(system.process)
    click = {"action": find_actions(await fetch_page(system, PAGE, operator))["Roll back"]}
    finished = replace(entries[RELEASES]["r-3"], state=ReleaseState.RELEASED, finished_at_ms=1)
    finished = replace(finished, untested={"mail": "the canary got no event"})
    alias = changes.move_alias(entries, "shop", model.LIVE, 3)
    await STORE.write(system.process, RELEASES.put("r-3", finished), changes.put_alias(alias))
    assert (await send(system, "POST", f"pages/{PAGE}", operator, click)).status_code == 409
    page = str(await fetch_page(system, PAGE, operator))
    assert "Roll shop back to version 2?" in page
    assert "not tested, because the canary got no event" in page


async def test_pages_show_dead_letters_and_commits(system: System) -> None:
    operator = sign_token(system)
    entries = await STORE.read(system.process)
    bus = system.process.require_bus()
    bad = entries[catalog.VERSIONS]["shop/3"]
    function = dead_letters.create_placeholder("charge", ("order.placed",), None)
    letters = [
        dead_letters.to_dead_letter(
            function,
            Record("order.placed", 0, offset, 0, b"ada", b"{}", []),
            1,
            KeyError("price"),
            settings=WorkerSettings(version=version_id),
        )
        for offset, version_id in enumerate([bad.id, "an earlier one", bad.id])
    ]
    await bus.create_topics([TopicSpec(name="charge.dlq", partitions=1)])
    await bus.publish(letters)
    left = model.LeftLetters(number=3, counts={"charge": 2})
    rollback = replace(entries[RELEASES]["r-3"], state=ReleaseState.RELEASED, finished_at_ms=1, left_letters=left)
    handler = model.Application(name="resize", id="b", kind="lambda", created_at_ms=0)
    await STORE.write(
        system.process,
        RELEASES.put("r-3", replace(rollback, is_rollback=True)),
        catalog.VERSIONS.put("shop/3", replace(bad, code=replace(bad.code, commit="0123abcd" * 5))),
        changes.put_alias(changes.move_alias(entries, "shop", model.LIVE, 2)),
        catalog.APPLICATIONS.put("resize", handler),
    )
    listed = str(await fetch_page(system, "releases", operator))
    assert [text for text in ("charge: 3 dead letters", "on demand", "no mapping") if text not in listed] == []
    content = await fetch_page(system, PAGE, operator)
    assert [text for text in ("3 dead letters", "Needs attention", "0123abcd") if text not in str(content)] == []


@pytest.mark.slow
async def test_a_browser_draws_the_canary_and_rolls_it_back(system: System, tmp_path: Path) -> None:
    if browsers.program() is None:
        missing("Chromium is missing; install the package chromium")
    async with browsers.open_browser(tmp_path / "browser") as browser:
        await browser.load(f"{system.url}/dashboard/#ticket={sign_token(system, purpose='ticket')}")
        await browser.wait_for_text("version 3 of shop runs as a canary")
        await browser.click("shop")
        await browser.wait_for_text("version 3 has 1 of 6 partitions")
        assert await browser.run("document.querySelector('.grid .busy').textContent") == "Partition 4version 3"
        for text in ("It takes over in", "5,210", "sleeping", "exceeded its memory limit"):
            await browser.wait_for_text(text)
        await browser.show_as(1280, 1040)
        await browser.screenshot(Path(os.environ.get("SCREENSHOTS", tmp_path)) / "dashboard-release.webp")
        await browser.show_as(390, 760, "dark")
        await browser.wait_until("document.documentElement.scrollWidth <= innerWidth")
        await browser.click("Release of version 3")
        await browser.wait_for_text("12 open runs")
        await browser.click("Roll back")
        await browser.wait_for_text("End the running release of shop")
        assert "version 3" in await browser.run("document.querySelector('#about').innerText")
        first = (await STORE.read(system.process))[RELEASES]["r-3"]
        ended = replace(first, state=ReleaseState.ROLLED_BACK, finished_at_ms=1)
        second = replace(first, id="r-4", started_at_ms=first.started_at_ms + 1)
        await STORE.write(system.process, RELEASES.put("r-3", ended), RELEASES.put("r-4", second))
        await browser.click("Roll back")
        await browser.wait_for_text("nothing was done")
        assert (await STORE.read(system.process))[RELEASES]["r-4"].decision == ""
        for text in ("shop", "Roll back", "Roll back"):
            await browser.click(text)
        await browser.wait_for_text("The rollback of shop has not ended yet")
        releases = [await client.read_release(system.process, name) for name in ("r-3", "r-4")]
        assert [release and release.decision for release in releases] == ["", "abort"]
        await check_rollback_of_a_finished_release(system, browser, second)


async def check_rollback_of_a_finished_release(system: System, browser: browsers.Browser, last: model.Release) -> None:
    async def make_live(number: int, *previous_numbers: int) -> None:
        alias = model.Alias(
            application="shop", name=model.LIVE, number=number, revision=9, previous_numbers=previous_numbers
        )
        finished = replace(last, state=ReleaseState.RELEASED, finished_at_ms=1)
        await STORE.write(system.process, RELEASES.put(last.id, finished), changes.put_alias(alias))
        question = f"Roll shop back to version {previous_numbers[0]}?"
        await browser.wait_until(f"document.querySelector('#head button').dataset.action?.includes({question!r})")

    async def list_rollbacks() -> list[int | None]:
        releases = (await STORE.read(system.process))[RELEASES].values()
        return [release.previous_number for release in releases if release.is_rollback]

    await make_live(2, 1)
    await browser.run("document.querySelector('#toast').click()")
    await browser.click("Roll back")
    await browser.wait_for_text("Roll shop back to version 1?")
    await make_live(3, 2, 1)
    await browser.click("Roll back")
    await browser.wait_for_text("nothing was done")
    assert await list_rollbacks() == []
    await browser.click("Roll back")
    await browser.wait_for_text("Roll shop back to version 2?")
    with mock.patch.object(requests, "submit", wraps=requests.submit) as submit:
        await browser.click("Roll back")
        await browser.wait_for_text("The rollback of shop has not ended yet")
    assert await list_rollbacks() == [3]
    # The catalog has the target only after the checks, which need a host.
    [start] = (call.args[1] for call in submit.call_args_list if isinstance(call.args[1], requests.Start))
    assert start.plan.candidate.number == 2
