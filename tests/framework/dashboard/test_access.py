"""Who may see and do what at the dashboard: its tokens, and the same policies and protections as at the APIs."""

from __future__ import annotations

import asyncio
import base64
import functools
import json
import secrets
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import pytest_asyncio
from tests.cloud.iam import principals
from tests.cloud.kms.local_system import System, run_kms
from tests.framework.cli.commands import Sixfold
from tests.framework.dashboard import shop
from tests.framework.dashboard.pages import fetch_page, find_actions, read_secret, send, sign_token, sign_token_of_role
from tests.support import buses
from tests.support.waiting import eventually

from sixfold import capability, errors
from sixfold.dashboard import attention, blocks, panels, server, tokens
from sixfold.dashboard.panel import Panel, View
from sixfold.files import system_file
from sixfold.network import credentials
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.git.api import commits
from sixfold_functions.git.file_browser import files
from sixfold_functions.git.file_browser.job import Job
from sixfold_functions.mysql import topics as databases
from sixfold_functions.pipeline.build import directories, logs

pytestmark = pytest.mark.asyncio(loop_scope="module")

FOR_THE_OPERATOR = (
    "workflows",
    "functions",
    "topics",
    "dead-letters",
    "processes",
    "audit",
    "databases",
    "volumes",
    "greeting",
)
READING = ["codecommit:List*", "codecommit:Get*"]


async def _greet(view: View) -> blocks.Page:
    return blocks.Page("Greeting", [blocks.Note(f"Hello, {view.principal.name}")], refresh_s=0.01)


greeting = Panel(name="greeting", title="Greeting", group="Others", show=_greet)
OTHERS = capability.Capability(name="others", summary="", panels=(f"{__name__}:greeting",))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[System]:
    more = [
        OTHERS,
        *(
            installed_capability
            for installed_capability in capability.discover()
            if installed_capability.name in ("git", "audit", "mysql", "volume")
        ),
    ]
    async with run_kms(
        buses.BusLocation("embedded:", tmp_path_factory.mktemp("system")), [shop.charge], more
    ) as running:
        await running.create_issuer()
        system_file.write(running.data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=running.url))
        yield running


async def as_role(system: System, name: str, actions: list[str], *more: dict[str, Any]) -> str:
    await system.put_role(name, [{"Effect": "Allow", "Action": actions, "Resource": "*"}, *more])
    return await sign_token_of_role(system, name)


async def codecommit(system: System, operation: str, **parameters: Any) -> Any:
    headers = {"x-amz-target": f"CodeCommit_20150413.{operation}"}
    async with system.http(operator=True) as http:
        response = await http.post("/", headers=headers, json=parameters)
    assert response.status_code == 200, response.text
    return json.loads(response.content or "{}")


async def commit(system: System, name: str, branch: str, **parent: str) -> str:
    parameters = {"filePath": secrets.token_hex(4), "fileContent": "dGV4dAo=", **parent}
    return str((await codecommit(system, "PutFile", repositoryName=name, branchName=branch, **parameters))["commitId"])


async def pull_request(system: System, name: str) -> tuple[str, str]:
    """The page of a new pull request in a new repository, and its commit."""
    await codecommit(system, "CreateRepository", repositoryName=name)
    first = await commit(system, name, "main")
    await codecommit(system, "CreateBranch", repositoryName=name, branchName="topic", commitId=first)
    second = await commit(system, name, "topic", parentCommitId=first)
    targets = [{"repositoryName": name, "sourceReference": "topic"}]
    response = await codecommit(
        system, "CreatePullRequest", title=f"Change of {name}", targets=targets, clientRequestToken=name
    )
    return f"pull-requests?id={response['pullRequest']['pullRequestId']}", second


@pytest.mark.slow
async def test_only_a_current_session_of_a_person_opens_a_page(system: System) -> None:
    path = credentials.create(system.data_dir, kind="agent", name="i-9")
    agent_key, agent_secret = credentials.read_signing_key(path, kind="agent", name="i-9")
    rejected = {
        "no token": "none",
        "the secret itself": read_secret(system),
        "another secret": sign_token(system, "another"),
        "an unknown key": sign_token(system, access_key="nobody"),
        "a ticket": sign_token(system, purpose="ticket"),
        "expired": sign_token(system, age_s=tokens.LIFETIME_S["session"] + 1),
        "from the future": sign_token(system, age_s=-3600),
        "an id that is no id": sign_token(system, id="a/b"),
        "an instance": sign_token(system, agent_secret, access_key=agent_key),
    }
    for reason, token in rejected.items():
        assert await fetch_page(system, "overview", token) == 401, reason
        assert (await send(system, "POST", "pages/overview", token, {"action": ""})).status_code == 401, reason
    session = sign_token(system)
    assert (await fetch_page(system, "overview", session))["user"] == "operator"
    async with system.http() as http:
        assert (await http.get("/functions", headers={"Authorization": f"Bearer {session}"})).status_code == 401


@pytest.mark.slow
async def test_the_command_opens_a_link_that_works_once_and_shows_no_secret(
    system: System, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened_urls: list[str] = []
    monkeypatch.setattr("webbrowser.open", opened_urls.append)
    monkeypatch.setenv("BROWSER", "any")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "alone")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY", raising=False)
    assert "--operator" in (await asyncio.to_thread(Sixfold(system.data_dir).run, "dashboard")).stderr
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    result = await asyncio.to_thread(Sixfold(system.data_dir).run, "dashboard")
    ticket = result.stdout.partition("#ticket=")[2].split()[0]  # the system may log to the same output
    page = tmp_path / "sixfold" / "dashboard" / "open.html"
    assert opened_urls == [page.as_uri()], "other users can read the arguments of a browser"
    assert (page.stat().st_mode & 0o777, ticket in page.read_text()) == (0o600, True)
    assert read_secret(system) not in result.stdout + repr(tokens.parse(ticket))
    responses = await asyncio.gather(*(send(system, "POST", "session", ticket) for _ in range(3)))
    [session] = [response.json()["token"] for response in responses if response.status_code == 200]
    late = sign_token(system, purpose="ticket", age_s=tokens.LIFETIME_S["ticket"] + 1)
    assert [(await send(system, "POST", "session", token)).status_code for token in (late, session)] == [401, 401]
    assert "Hello, bootstrap" in str(await fetch_page(system, "greeting", session))


@pytest.mark.slow
async def test_signing_out_ends_the_session_and_its_live_pages(system: System) -> None:
    session = sign_token(system)
    headers = {"Authorization": f"Bearer {session}"}
    async with system.http() as http, http.stream("GET", "/dashboard/api/pages/greeting", headers=headers) as live:
        assert (await send(system, "DELETE", "session", session)).status_code == 204
        assert (await live.aread()).count(b"Hello") == 1, "what has not changed is not sent again"
    assert await fetch_page(system, "greeting", session) == 401


@pytest.mark.slow
async def test_no_policy_lets_a_role_read_events_logs_or_the_audit_trail(system: System) -> None:
    everything = await as_role(system, "everything", ["*"])
    overview = await fetch_page(system, "overview", everything)
    assert {menu_entry["panel"] for menu_entry in overview["menu"]} == {
        "overview",
        "repositories",
        "pull-requests",
        "keys",
        "roles",
    }
    assert "charge" not in str(overview)
    for page in FOR_THE_OPERATOR:
        assert await fetch_page(system, page, everything) == 403, page
        assert (await send(system, "POST", f"pages/{page}", everything, {"action": ""})).status_code == 403, page
        assert "page" in await fetch_page(system, page, sign_token(system))
    assert "Trust policy" in str(await fetch_page(system, "roles?role=everything", everything))
    untagged = {"Null": {"iam:ResourceTag/open": "true"}}
    by_tag = {"Effect": "Deny", "Action": "iam:GetRole", "Resource": "*", "Condition": untagged}
    await principals.create_role(system, "open", principals.trust("000000000000"), Tags=[{"Key": "open", "Value": ""}])
    listing = str(await fetch_page(system, "roles", await as_role(system, "limited", ["iam:*"], by_tag)))
    assert ("'role': 'open'" in listing, "'role': 'limited'" in listing) == (True, False), "links follow the tags"


@pytest.mark.slow
async def test_a_role_sees_only_what_its_policies_allow(system: System) -> None:
    (visible, source) = await pull_request(system, "shown")
    (hidden, _) = await pull_request(system, "hidden")
    denied = {"Effect": "Deny", "Action": "*", "Resource": "arn:aws:codecommit:*:*:hidden"}
    reader = await as_role(system, "reader", READING, denied)
    unprivileged = await as_role(system, "nobody", ["sts:*"])
    for page in ("overview", "repositories", "pull-requests"):
        text = str(await fetch_page(system, page, reader))
        assert ("shown" in text, "hidden" in text) == (True, False), page
    history = ("repositories?name=shown&tab=commits", f"repositories?name=shown&commit={source}")
    for page in (hidden, "repositories?name=hidden", *history, "keys", "roles", "roles?role=reader"):
        assert await fetch_page(system, page, reader) == 403, page
    page = await fetch_page(system, visible, reader)
    assert (find_actions(page), "diff --git" in str(page)) == ({}, False), "a diff needs the permission to clone"
    assert [menu_entry["panel"] for menu_entry in (await fetch_page(system, "overview", unprivileged))["menu"]] == [
        "overview"
    ]
    assert "shown" not in str(await fetch_page(system, "pull-requests", unprivileged))
    merge = {"action": find_actions(await fetch_page(system, visible, sign_token(system)))["Merge"]}
    assert (await send(system, "POST", f"pages/{visible}", reader, merge)).status_code == 409


@pytest.mark.slow
async def test_each_part_of_a_repository_page_needs_its_own_permission(system: System) -> None:
    await codecommit(system, "CreateRepository", repositoryName="parts")
    readme = {"filePath": "README.md", "fileContent": "IyBXZWxjb21lCg==", "commitMessage": "Greet the reader"}
    first = (await codecommit(system, "PutFile", repositoryName="parts", branchName="main", **readme))["commitId"]
    await codecommit(system, "CreateBranch", repositoryName="parts", branchName="topic/one", commitId=first)
    (system.data_dir / "git/parts.git/refs/tags/release-1").write_text(f"{first}\n")
    texts = {"GetFile": {"Welcome"}, "ListBranches": {"topic/one"}, "GitPull": {"Greet the reader", "release-1"}}
    for operation, expected in texts.items():
        actions = [f"codecommit:{name}" for name in ("GetRepository", "GetFolder", operation)]
        session = await as_role(system, f"only-{operation}", actions)
        page = str(await fetch_page(system, "repositories?name=parts", session))
        assert {text for part in texts.values() for text in part if text in page} == expected
        file = await fetch_page(system, "repositories?name=parts&file=README.md", session)
        assert (file == 403) == (operation != "GetFile")


@pytest.mark.slow
async def test_a_file_that_cannot_be_shown_in_full_says_why(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    await codecommit(system, "CreateRepository", repositoryName="odd")
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 5000\n"
    contents = {"data": "\0", "lfs": pointer, "long.py": "x = 1\n" * 400, "large": "x" * 3000}
    put_files = [
        {"filePath": f"in/{name}", "fileContent": base64.b64encode(text.encode()).decode()}
        for name, text in contents.items()
    ]
    await codecommit(system, "CreateCommit", repositoryName="odd", branchName="main", putFiles=put_files)
    monkeypatch.setattr(commits, "FILE_BYTES_MAX", 2500)
    monkeypatch.setattr(files, "TEXT_CHARS_MAX", 2000)
    monkeypatch.setattr(files, "Job", functools.partial(Job, output_bytes_max=1))
    for path, notes in {
        "in/data": ["binary file of 1 bytes"],
        "in/lfs": ["5,000 bytes in Git LFS"],
        "in/long.py": ["Only the first 2,000 characters", "shown as plain text", "x = 1"],
        "in/large": ["too large"],
        "in/none": ["This revision has no"],
        "in": ["long.py"],
    }.items():
        page = str(await fetch_page(system, f"repositories?name=odd&file={path}", sign_token(system)))
        assert [note for note in notes if note not in page] == [], path


@pytest.mark.slow
async def test_a_protected_branch_needs_an_approval_of_the_commit_that_was_seen(system: System) -> None:
    page, source = await pull_request(system, "protected")
    operator = sign_token(system)
    reviewer = await as_role(system, "reviewer", ["codecommit:*"])
    merge = {"action": find_actions(await fetch_page(system, page, operator))["Merge"]}
    async with system.http(operator=True) as http:
        (
            await http.put("/git/protected/protections", json={"pattern": "refs/heads/main", "approvals": 1})
        ).raise_for_status()
    assert find_actions(await fetch_page(system, page, operator)).keys() == {"Comment", "Close"}
    assert (await send(system, "POST", f"pages/{page}", operator, merge)).status_code == 409
    read = await fetch_page(system, page, reviewer)
    assert ("+text" in str(read), read["page"]["refresh_s"]) == (True, None), "no update moves the buttons"
    stale_click = {"action": find_actions(read)["Approve"]}
    await commit(system, "protected", "topic", parentCommitId=source)
    assert (await send(system, "POST", f"pages/{page}", reviewer, stale_click)).status_code == 409
    for label in ("Comment", "Approve", "Squash and merge"):
        click = {"action": find_actions(await fetch_page(system, page, reviewer))[label], "text": "Looks right"}
        (await send(system, "POST", f"pages/{page}", reviewer, click)).raise_for_status()
    merged = await fetch_page(system, page, operator)
    assert (merged["page"]["status"]["text"], "Looks right" in str(merged)) == ("merged", True)
    assert "assumed-role/reviewer" in str(
        (await system.wait_for_audit_record("MergePullRequestBySquash"))["userIdentity"]
    )


@pytest.mark.slow
async def test_a_caller_has_a_limited_number_of_live_pages(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "STREAMS_OF_CALLER_MAX", 1)
    watcher = await as_role(system, "watcher", ["sts:*"])
    headers = {"Authorization": f"Bearer {watcher}"}
    async with system.http() as http, http.stream("GET", "/dashboard/api/pages/overview", headers=headers) as live:
        lines = live.aiter_lines()
        while '"page"' not in await anext(lines):
            pass
        assert (await fetch_page(system, "overview", watcher))["page"]["refresh_s"] is None

    async def is_live() -> bool:
        return "refresh_s" not in (await fetch_page(system, "overview", watcher))["page"]

    await eventually(is_live, "a closed page makes room")


@pytest.mark.slow
async def test_a_pull_request_can_be_closed(system: System) -> None:
    (page, _) = await pull_request(system, "unwanted")
    operator = sign_token(system)
    click = {"action": find_actions(await fetch_page(system, page, operator))["Close"]}
    (await send(system, "POST", f"pages/{page}", operator, click)).raise_for_status()
    closed = await fetch_page(system, page, operator)
    assert (closed["page"]["status"]["text"], find_actions(closed)) == ("closed", {})
    await codecommit(system, "CreateRepository", repositoryName="empty")
    assert await fetch_page(system, "repositories?name=empty&commit=HEAD", operator) == 404


@pytest.mark.slow
async def test_a_caller_cannot_fill_the_disk_with_spent_tokens(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "REVOKED_PER_CALLER_MAX", 1)
    closed = [await as_role(system, name, ["sts:*"]) for name in ("flooder", "bystander")]
    closed.insert(1, await sign_token_of_role(system, "flooder"))
    assert [(await send(system, "DELETE", "session", token)).status_code for token in closed] == [204, 429, 204]


@pytest.mark.slow
async def test_a_caller_waits_for_its_own_pages_only(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "BUILDS_OF_CALLER_MAX", 1)
    greedy = await as_role(system, "greedy", ["sts:*"])
    other = await as_role(system, "modest", ["sts:*"])
    building = list[str]()
    release = asyncio.Event()
    notices = attention._collect_notices

    async def blocked_notices(view: View, panel: Panel) -> Any:
        if panel is greeting and view.principal.name.startswith("greedy/"):
            building.append(view.principal.name)
            await release.wait()
        return await notices(view, panel)

    monkeypatch.setattr(attention, "_collect_notices", blocked_notices)
    pages = asyncio.gather(*(fetch_page(system, "overview", greedy) for _ in range(3)))
    await eventually(lambda: building, "the first page is being built")
    assert "page" in await fetch_page(system, "overview", other)
    assert len(building) == 1
    release.set()
    assert all("page" in page for page in await pages)


@pytest.mark.slow
@pytest.mark.parametrize("error", [errors.TemporaryError("the bus is down"), KeyError("a bug")])
async def test_the_overview_leads_to_the_processes_when_the_functions_cannot_be_read(
    system: System, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    monkeypatch.setattr(panels, "read_inventory", mock.AsyncMock(side_effect=error))
    page = await fetch_page(system, "overview", sign_token(system))
    assert (page["blocks"][-1]["text"][1]["panel"], len(page["menu"]) > 5) == ("processes", True)


async def test_only_the_end_of_a_log_is_read(tmp_path: Path) -> None:
    run = str(uuid.UUID(int=1))
    assert logs.read_tail(tmp_path, run, 3) == b""
    directories.run_directory(tmp_path, run).mkdir(parents=True)
    (directories.run_directory(tmp_path, run) / directories.LOG).write_bytes(b"the end")
    assert [logs.read_tail(tmp_path, run, size) for size in (3, 100)] == [b"end", b"the end"]


@pytest.mark.slow
async def test_a_database_without_servers_shows_no_quorum_and_offers_no_promotion(system: System) -> None:
    defined = DatabaseDefined(
        name="shop", volume="shop", kms_key="", data_key=b"", origin="shop", servers=["one", "two"]
    )
    await databases.define(system.process, defined, previous=None)
    listed, page = await asyncio.gather(
        *(fetch_page(system, path, sign_token(system)) for path in ("databases", "databases?name=shop"))
    )
    assert "no quorum" in str(listed)
    [_, servers, quorum] = page["blocks"]
    assert ([row[1]["text"] for row in servers["rows"]], len(quorum["nodes"]), find_actions(page)) == (
        ["silent"] * 2,
        6,
        {},
    )


@pytest.mark.slow
async def test_files_have_the_policy_and_only_those_of_the_page_are_served(system: System) -> None:
    async with system.http() as http:
        page = await http.get("/dashboard", follow_redirects=True)
        assert (page.status_code, page.headers["content-security-policy"]) == (200, server.POLICY)
        assert (await http.get("/dashboard/", headers={"If-None-Match": page.headers["etag"]})).status_code == 304
        assert {(await http.get(f"/dashboard/{path}")).status_code for path in ("server.py", "api/other")} == {404}
    assert "unsafe" not in server.POLICY
