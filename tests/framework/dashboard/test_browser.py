"""The dashboard of a whole system in a real Chromium. The tests share both, and continue from each other's state.

`make screenshots` keeps the pictures that they take for the documentation.
"""

from __future__ import annotations

import itertools
import json
import os
import random
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
import pytest_asyncio
from examples.demo import system
from tests.cloud.git.git_client import Git
from tests.conftest import missing
from tests.framework.dashboard import shop
from tests.framework.dashboard.scene import Scene
from tests.support import browser as browsers
from tests.support import npm
from tests.support.browser import Browser

from sixfold.network import credentials

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.asyncio(loop_scope="module")]

AXE_VERSION = "4.14.1"
FIRST_VIEW_BYTES_MAX = 200_000
MARKUP = '<b id="injected">bold</b><img src="/injected">'
"""Harmless, and easy to notice if it became an element."""


class Visit(NamedTuple):
    """A person at the dashboard."""

    scene: Scene
    browser: Browser
    url: str
    pictures: Path

    async def task(self, *clicks: str | tuple[str, str], shows: str, picture: str = "") -> None:
        """Does something from the overview. A click is the text of a link or a button, and maybe of its row."""
        await self.browser.click("Overview")
        for click in clicks:
            await self.browser.click(*((click,) if isinstance(click, str) else click))
        await self.browser.wait_for_text(shows)
        if picture:
            await self.browser.run("document.querySelector('#toast').replaceChildren(), scrollTo(0, 0)")
            await self.browser.screenshot(self.pictures / f"dashboard-{picture}.webp")

    async def frequent(self, *clicks: str | tuple[str, str], shows: str, picture: str = "") -> None:
        """Does one of the ten most frequent tasks."""
        assert len(clicks) <= 3
        await self.task(*clicks, shows=shows, picture=picture)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_visit(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Visit]:
    if browsers.program() is None:
        missing("Chromium is missing; install the package chromium")
    directory = tmp_path_factory.mktemp("dashboard")
    scene = Scene(directory)
    await scene.start()
    try:
        await scene.fill()
        async with browsers.open_browser(directory / "browser") as browser:
            for domain in ("Network", "Runtime", "Log"):
                await browser.send(f"{domain}.enable")
            link = (await scene.sixfold("dashboard"))["url"]
            await browser.load(link)
            await browser.wait_for_text("Functions and topics")
            yield Visit(scene, browser, link.partition("#")[0], Path(os.environ.get("SCREENSHOTS", directory)))
    finally:
        await scene.tree.stop()
        await system.stop_deployed_services(scene.tree.data_dir)


@pytest.fixture
def visit(shared_visit: Visit) -> Iterator[Visit]:
    """After each test, checks that no request has left the gateway and that nothing has violated the policy."""
    yield shared_visit
    events = shared_visit.browser.events
    urls = {event["params"]["request"]["url"] for event in events if event["method"] == "Network.requestWillBeSent"}
    assert urls
    assert [url for url in urls if not url.startswith(shared_visit.url)] == []
    assert [event for event in events if event["method"] == "Runtime.exceptionThrown"] == []
    logged = [event["params"]["entry"] for event in events if event["method"] == "Log.entryAdded"]
    errors = [
        log_entry["text"] for log_entry in logged if log_entry["level"] == "error" and log_entry["source"] != "network"
    ]
    assert [error for error in errors if "TrustedHTML" not in error] == [], "one test tries to write markup"


async def test_the_first_view_is_small_and_leaves_no_ticket_in_the_address(visit: Visit) -> None:
    assert 20_000 < visit.browser.received_bytes() < FIRST_VIEW_BYTES_MAX
    assert await visit.browser.run("location.href") == f"{visit.url}#/overview"


async def test_six_frequent_tasks_that_read_take_three_clicks(visit: Visit) -> None:
    await visit.task(shows="waits for approval")
    await visit.task(shows="2 could not be handled", picture="overview")
    await visit.frequent(("charge", "payment.taken"), shows='"customer": "alan"', picture="function")
    await visit.frequent("charge", "Log", shows="the bank did not confirm 120000 cents")
    await visit.frequent("ship", "Tables and timers", shows='"spent_cents": 165800')
    await visit.browser.wait_for_text("review.wanted")
    await visit.frequent("Dead letters", "#0", shows="raise TemporaryError")
    await visit.frequent("Pipelines", "web", "web-service", shows="Log of web-service")
    await visit.scene.sixfold("stop", "volume.storage.c2")
    await visit.scene.sixfold("volume", "append", "--data", "second")
    await visit.frequent("Volumes", shows="Writes continue, but c2 is down", picture="volume")
    await visit.scene.sixfold("start", "volume.storage.c2")


async def test_a_row_is_found_by_its_key(visit: Visit) -> None:
    await visit.task("ship", "Tables and timers", shows='"spent_cents": 165800')
    await visit.browser.run("document.querySelector('[name=prefix]').value = 'no & body'")
    await visit.browser.click("Find")
    await visit.browser.wait_for_text("No key begins with this text.")
    assert await visit.browser.run("document.querySelector('[name=prefix]').value") == "no & body"


async def test_an_order_is_searched_and_traced(visit: Visit) -> None:
    await visit.task("Topics", "order.placed", shows="Last events")
    await visit.browser.run("document.querySelector('[name=key]').value = 'o-1003'")
    await visit.browser.click("Search")
    await visit.browser.wait_for_text("Matches, oldest first")
    await visit.browser.click("Trace", "o-1003")
    await visit.browser.wait_for_text("order.shipped")
    await visit.task("Dead letters", "#0", shows="ce_id")
    await visit.browser.click("Trace", "Causes and effects")
    await visit.browser.wait_for_text("TemporaryError: the bank did not confirm")


async def test_an_open_page_shows_new_events_as_text(visit: Visit) -> None:
    await visit.task("Topics", "order.placed", shows="Last events")
    await visit.scene.order((MARKUP, MARKUP, -1))
    await visit.browser.wait_for_text(MARKUP)
    for clicks in (("charge", "Events"), ("Dead letters",), ("Dead letters", "#2"), ("charge", "Log")):
        await visit.task(*clicks, shows=MARKUP)
        assert await visit.browser.run("document.querySelectorAll('#injected, main img').length") == 0
    written = "(() => { try { document.body.innerHTML = 'text' } catch (error) { return error.name } })()"
    assert await visit.browser.run(written) == "TypeError", "the policy lets no text become markup"


async def test_a_rejected_event_can_be_corrected_in_its_dialog(visit: Visit) -> None:
    browser = visit.browser
    field = "document.querySelector('dialog textarea')"
    await visit.task("Topics", "order.shipped", "Publish order.shipped", shows="Data, as JSON")
    await browser.run(f"{field}.value = {field}.value.replace('order_id', 'order')")
    await browser.run("document.querySelector('#confirm').click()")
    await browser.wait_until("document.querySelector('dialog[open] .note')?.textContent.includes('order')")
    await browser.run(f"{field}.value = {field}.value.replace('\"order\"', '\"order_id\"')")
    await browser.run("document.querySelector('#confirm').click()")
    await browser.wait_for_text("Published to order.shipped")


FIND_HIDDEN_EDGES = """import("./pictures.js").then(({ graph }) => GRAPHS.flatMap((block) => {
  const picture = graph(block, {});
  const boxes = [...picture.querySelectorAll("rect")].map((rect) => ["x", "y", "width", "height"].map((name) => +rect.getAttribute(name)));
  const covers = ([left, top, width, height], { x, y }) => x > left && x < left + width && y > top && y < top + height;
  return [...picture.querySelectorAll(".edge")].filter((edge, index) => {
    const others = boxes.filter((_, node) => !block.edges[index].slice(0, 2).includes(node));
    const points = Array.from({ length: edge.getTotalLength() / 15 }, (_, step) => edge.getPointAtLength(step * 15));
    return points.some((point) => others.some((box) => covers(box, point)));
  }).map((edge) => edge.textContent);
}))"""


async def test_no_edge_of_a_graph_with_loops_runs_behind_a_node(visit: Visit) -> None:
    await visit.task(shows="Functions and topics")
    generator = random.Random(1)
    graphs = []
    for count in (4, 6, 8, 12, 16):
        nodes = [{"link": {"text": "n" * generator.randrange(5, 30), "panel": "topics"}} for _ in range(count)]
        edges = generator.sample(list(itertools.permutations(range(count), 2)), count * 3 // 2)
        graphs.append({"nodes": nodes, "edges": edges})
    assert await visit.browser.run(FIND_HIDDEN_EDGES.replace("GRAPHS", json.dumps(graphs))) == []


async def test_the_keyboard_is_enough(visit: Visit) -> None:
    browser = visit.browser
    await visit.task("Functions", shows="Failed attempts")
    await browser.press("/", 191)
    await browser.send("Input.insertText", text="charge")
    await browser.wait_until("document.querySelectorAll('tbody tr').length === 1")
    for _ in range(20):
        if await browser.run("document.activeElement.textContent") != "charge":
            await browser.press("Tab", 9)
    await browser.press("Enter", 13)
    await browser.wait_for_text("Last events")
    assert await browser.run("document.activeElement.tagName") == "MAIN"


README = """# Website

The pages of the shop. Read [the guide](docs/guide.md#images) before you change them.

| command | what it does |
|---|---|
| `python serve.py` | Serves the pages on port 8000 |
"""
GUIDE = f"""{MARKUP}

[outside](https://example.org/) [file](ftp://example.org/) ![badge](https://example.org/badge.png) [code](../serve.py#L2)

## Images

![dot](dot.gif)
"""
RED_PIXEL = bytes.fromhex("474946383961 01000100800000 ff0000000000 2c000000000100010000 0202440100 3b")


async def test_a_repository_shows_its_documents_and_code_but_no_markup_from_them(visit: Visit) -> None:
    scene = visit.scene
    browser = visit.browser
    url = (await scene.sixfold("git", "create", "website"))["clone_url"]
    await visit.task("Repositories", "website", shows="git push sixfold HEAD:main")
    git = Git(scene.checkout.directory.with_name("website"), scene.tree.data_dir)
    (git.home / "docs").mkdir(parents=True)
    await git("init")
    for subject, contents in {
        "Serve the pages": {"serve.py": b"# Serves the pages.\nimport http.server\n"},
        "Add a guide for authors": {"docs/guide.md": GUIDE.encode(), "docs/dot.gif": RED_PIXEL},
        "Say how to start": {"README.md": README.encode()},
    }.items():
        for path, content in contents.items():
            (git.home / path).write_bytes(content)
        await git("add", ".")
        await git("commit", "-m", subject)
    await git("push", url, "HEAD:refs/heads/main", "HEAD~2:refs/tags/release/1.0")
    await visit.task("Repositories", "website", shows="Serves the pages on port 8000", picture="repository")

    await browser.send("Browser.grantPermissions", permissions=["clipboardReadWrite", "clipboardSanitizedWrite"])
    await browser.send("Emulation.setFocusEmulationEnabled", enabled=True)
    await browser.click("Copy")
    assert await browser.wait_until("navigator.clipboard.readText()") == url

    await browser.click("the guide")
    await browser.wait_until("document.querySelector('h2.marked')?.textContent === 'Images'")
    pixel = "[...document.querySelector('.document canvas').getContext('2d').getImageData(0, 0, 1, 1).data]"
    assert await browser.run(pixel) == [255, 0, 0, 255]
    assert await browser.run("document.querySelectorAll('#injected, main img, main b').length") == 0
    outside = "[...document.querySelectorAll('main a:not([href^=\"#/\"])')].map((link) => link.href)"
    assert await browser.run(outside) == ["https://example.org/", "https://example.org/badge.png"]

    await browser.click("code")
    await browser.wait_until("document.querySelector('.marked .syntax-keyword')?.textContent === 'import'")
    await browser.press("/", 191)
    await browser.send("Input.insertText", text="release")
    await browser.press("Enter", 13)
    await browser.wait_for_text("Tag: release/1.0")
    await browser.click("website")
    await browser.wait_until("document.querySelectorAll('.entries li').length === 1")


TOUR: list[tuple[tuple[str, ...], str]] = [
    ((), "Functions and topics"),
    (("Functions",), "Failed attempts"),
    (("charge", "Events"), "Last events"),
    (("charge", "Log"), "Message"),
    (("Dead letters", "#0"), "Stack trace"),
    (("Processes", "gateway"), "Log"),
    (("Volumes",), "Quorum line"),
    (("Repositories", "website"), "Serves the pages on port 8000"),
    (("Repositories", "web", "pipeline.yaml"), "category: Approval"),
    (("Repositories", "Commits", "Ask before each deployment"), "+  - name: review"),
    (("#1 Log each request",), "+import logging"),
    (("Pipelines", "web"), "Executions"),
    (("Keys", "alias/payments"), "Key policy"),
    (("Roles and users", "ada"), "Access keys"),
    (("Audit trail",), "kms:"),
    (("Reject",), "Reject release of web?"),
]


async def test_every_kind_of_page_is_accessible_in_light_and_dark_and_on_a_phone(visit: Visit) -> None:
    browser = visit.browser
    try:
        axe = next(npm.package("axe-core", AXE_VERSION).rglob("axe.min.js"))
    except npm.NoPackageError as error:
        missing(str(error))
    await browser.run(axe.read_text())

    async def faults(**options: object) -> list[str]:
        script = f"axe.run({json.dumps({'preload': False, 'resultTypes': ['violations'], **options})})"
        violations = await browser.run(f"{script}.then((result) => result.violations)")
        serious = [violation for violation in violations if violation["impact"] in ("serious", "critical")]
        return [
            f"{violation['id']}: {violation['nodes'][0]['html']} {violation['nodes'][0]['failureSummary']}"
            for violation in serious
        ]

    faults_by_page = {}
    for clicks, text in TOUR:
        await visit.task(*clicks, shows=text)
        await browser.run("document.querySelector('#live.good')?.click()")  # axe needs a page that holds still
        faults_by_page[clicks] = await faults()
        await browser.show_as(390, 760, "dark")
        faults_by_page[clicks] += await faults(runOnly=["color-contrast", "target-size"])
        await browser.wait_until("document.documentElement.scrollWidth <= innerWidth")
        if not clicks:
            await browser.run("scrollTo(0, 0)")
            await browser.screenshot(visit.pictures / "dashboard-phone.webp")
        await browser.show_as(1280, 800)
        await browser.run("document.querySelector('#live.warning')?.click()")
    await browser.click("Cancel")
    assert {clicks: page_faults for clicks, page_faults in faults_by_page.items() if page_faults} == {}


async def test_four_frequent_changes_take_three_clicks_and_a_pipeline_and_a_deployment_can_be_stopped(
    visit: Visit,
) -> None:
    """The stops need the deployments that the changes create."""
    scene = visit.scene
    browser = visit.browser
    (scene.tree.data_dir / shop.FIXED_MARKER).touch()
    await visit.frequent("Dead letters", ("Redrive", "120000"), "Redrive", shows="charge has handled 1 of 1")
    await visit.task("Topics", "order.shipped", shows="o-2001")

    first = await scene.checkout.git("rev-parse", "HEAD~")
    await visit.task("Approve", shows="Deploy to production?")
    approve = "[...document.querySelectorAll('main button')].find((button) => button.textContent === 'Approve')"
    await browser.run("document.querySelector('dialog').addEventListener('close', () => (window.hasClosed = true))")
    await browser.run(f"document.querySelector('#cancel').click(), {approve}.click()")  # before the event `close`
    await browser.wait_until("window.hasClosed")
    await browser.click("Approve")
    await browser.wait_for_text("was approved")
    await visit.task("Pipelines", shows="deploy: Succeeded")

    await browser.show_as(1280, 800, "dark")
    await visit.task("#1 Log each request", shows="+import logging", picture="pull-request")
    await browser.show_as(1280, 800)
    await visit.frequent("#1 Log each request", "Merge", "Merge", shows="merged")
    await visit.task("Pipelines", "web", shows="Waits for approval", picture="pipeline")
    await visit.frequent("Approve", "Approve", shows="was approved")
    await visit.task("Pipelines", shows="review: Succeeded")

    await visit.frequent("Deployments", "Roll back", "Roll back", shows="Deployments")
    await browser.wait_until("document.body.innerText.split('3 succeeded').length === 4")
    assert [
        path.read_text().strip()
        for path in scene.tree.data_dir.glob("deploy/instances/*/root/srv/web-service/REVISION")
    ] == [first] * 3

    await visit.task("Pipelines", "Run", "Run", shows="review: Waits for approval")
    await visit.task("Pipelines", "web", "Stop", "Stop", shows="Stopped")
    await visit.task("Pipelines", "web", "Retry", "Retry", shows="Waits for approval")
    await visit.task("Reject", "Reject", shows="was rejected")
    await visit.task("Pipelines", shows="review: Failed")
    await scene.sixfold("stop", "deploy.agent.i-3")  # the deployment waits for it
    await visit.task("Pipelines", "web", ("Roll back", "Deployment"), "Roll back", shows="has started to roll back")
    await visit.task("Deployment to web-service/production", shows="ValidateService", picture="deployment")
    await visit.task("Stop", "Stop", shows="Needs attention")
    await browser.wait_until("/Stopped|not ended yet/.test(document.querySelector('#toast').innerText)")
    await scene.sixfold("start", "deploy.agent.i-3")
    await visit.task("Deployments", shows="Stopped")


async def test_the_form_signs_in_without_sending_the_secret(visit: Visit) -> None:
    browser = visit.browser
    secret = credentials.read_token(visit.scene.tree.data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)
    await browser.click("Sign out")
    await browser.wait_for_text("Gateways on other machines accept a copy of the session")
    await browser.run("Object.assign(document.forms[0].key, {value: 'bootstrap'}).form.secret.value = 'wrong'")
    await browser.click("Sign in")
    await browser.wait_for_text("the access key or its secret is not valid here")
    await browser.run(
        f"Object.assign(document.forms[0].key, {{value: 'bootstrap'}}).form.secret.value = {json.dumps(secret)}"
    )
    await browser.click("Sign in")
    await browser.wait_for_text("operator")
    assert secret not in json.dumps(browser.events)
