"""Webhooks of GitHub and Bitbucket lead to the events of our own repositories, and commit statuses go back."""

from __future__ import annotations

import dataclasses
import json
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import httpx
import msgspec
import pytest
from tests.cloud.git.git_client import Git
from tests.cloud.pipeline import provider as providers
from tests.cloud.pipeline.provider import REMOTE, TOKEN, Delivery, pull_request, push
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import Retry, capability
from sixfold.errors import SixfoldError
from sixfold.gateway.app import create_app
from sixfold.machine.clock import SystemClock
from sixfold.testing import Harness
from sixfold_events import Event
from sixfold_events.types.git import NO_COMMIT, CommitStatusPosted, GitPushed, PullRequestChanged
from sixfold_events.types.iam import IamCallRecorded
from sixfold_events.types.pipeline import RemoteChanged
from sixfold_events.unique_ids import RepositoryId
from sixfold_functions.git import catalog as git_catalog
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.pipeline import catalog, handlers
from sixfold_functions.pipeline.api import connections
from sixfold_functions.pipeline.api.service import CODEPIPELINE
from sixfold_functions.pipeline.cli import connections as cli
from sixfold_functions.pipeline.connections import connection
from sixfold_functions.pipeline.source import triggers
from sixfold_functions.shared import github
from sixfold_functions.shared.aws import frame

pytestmark = pytest.mark.slow

MIRROR, REPORT = (
    dataclasses.replace(handler, retry=Retry(attempts_max=4, backoff_s=0.01))
    for handler in (handlers.mirror, handlers.report)
)
ROUTES = capability.Capability(name="test", summary="", routes="sixfold_functions.pipeline.connections.routes:routes")
BOTH = pytest.mark.parametrize("kind", ["github", "bitbucket"])
MAIN = "refs/heads/main"


class Site:
    """A provider with the repository team/web, a working copy of it, and our gateway and functions."""

    def __init__(self, harness: Harness, provider: providers.Provider, http: httpx.AsyncClient, git: Git) -> None:
        self.harness = harness
        self.provider = provider
        self.http = http
        self.git = git
        self.directory = git.home / "work"
        self.repositories = GitRepositories(harness.data_dir)
        self.kind: Any = "github"
        self.secret = ""

    async def connect(self, kind: str = "github", remote: str = REMOTE, token: str = TOKEN, **more: Any) -> None:
        self.kind = kind
        parameters = {"provider": kind, "remote": remote, "token": token, "url": self.provider.url, **more}
        _, self.secret = await frame.call_local(self.harness.process, CODEPIPELINE, connections.put, **parameters)

    async def disconnect(self, name: str) -> None:
        await frame.call_local(self.harness.process, CODEPIPELINE, connections.delete, name=name)

    async def commit(self, text: str, ref: str) -> str:
        commit = await self.git.commit(self.directory, "file", text)
        await self.git("push", "--force", "origin", f"HEAD:{ref}", cwd=self.directory)
        return commit

    async def post(self, event: str, body: bytes, *, secret: str = "", name: str = "web") -> int:
        headers = providers.sign(self.kind, secret or self.secret, event, body)
        response = await self.http.post(f"/pipeline/connections/{name}", content=body, headers=headers)
        await self.harness.until_idle(HANG_TIMEOUT_S)
        return response.status_code

    async def deliver(self, *deliveries: Delivery) -> list[int]:
        return [await self.post(event, json.dumps(payload).encode()) for event, payload in deliveries]

    async def pushes(self) -> list[tuple[str, str, str]]:
        return [
            (event.ref, event.new, event.pusher) for event in await self.harness.emitted(GitPushed) if not event.options
        ]


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    git = Git(tmp_path, tmp_path)
    origin = str(tmp_path / f"{REMOTE}.git")
    await git("init", "--bare", "--initial-branch=main", origin)
    await git("push", "origin", "main", cwd=await git.create_working_copy("work", origin))
    (tmp_path / "data").mkdir()
    topics = (catalog.STORE.topic, git_catalog.STORE.topic)
    events: list[type[Event]] = [*MIRROR.reads, *REPORT.reads, IamCallRecorded]
    harness = Harness(MIRROR, REPORT, data_dir=tmp_path / "data", clock=SystemClock(), events=events, topics=topics)
    with providers.serve_provider(tmp_path) as provider:
        async with harness:
            app = httpx.ASGITransport(create_app(harness.process, [ROUTES], "http://localhost"))
            async with httpx.AsyncClient(transport=app, base_url="http://localhost") as http:
                yield Site(harness, provider, http, git)


@pytest.mark.integrity
@BOTH
async def test_a_push_reaches_the_mirror_once_however_often_it_is_delivered(site: Site, kind: str) -> None:
    """Connecting starts nothing. Forced pushes, tags and deletions follow, and a late delivery moves no ref back."""
    await site.connect(kind)
    assert [(event.ref, event.options) for event in await site.harness.emitted(GitPushed)] == [(MAIN, ["ci.skip"])]
    first = await site.commit("1", MAIN)
    feature = "refs/heads/feature"
    tag = "refs/tags/v1"
    assert await site.deliver(push(kind, MAIN), push(kind, MAIN)) == [202, 202]
    await site.git("reset", "--hard", "HEAD^", cwd=site.directory)
    forced = await site.commit("2", MAIN)
    tagged = await site.commit("3", tag)
    branched = await site.commit("4", feature)
    await site.deliver(push(kind, MAIN), push(kind, tag), push(kind, feature))
    await site.git("push", "origin", f":{feature}", cwd=site.directory)
    inner = await site.commit("5", f"{feature}/inner")  # the delivery of the deletion comes too late
    await site.deliver(push(kind, f"{feature}/inner"), push(kind, feature), push(kind, MAIN))
    await site.git("push", "origin", f":{tag}", cwd=site.directory)
    await site.deliver(push(kind, tag))
    moves = [(MAIN, first), (MAIN, forced), (tag, tagged), (feature, branched), (feature, NO_COMMIT)]
    assert await site.pushes() == [
        (*update, f"{kind}:ada") for update in (*moves, (f"{feature}/inner", inner), (tag, NO_COMMIT))
    ]


async def test_tags_that_are_reported_separately_count_as_one_push(site: Site) -> None:
    """A later release starts, although no webhook has reported the many tags before it."""
    await site.connect()
    for pushed, reported in (("1.1 1.2 1.3 1.4", "1.1 1.4"), ("1.9 1.10", "1.10 1.9"), ("2.1 2.2 2.3 2.4 3", "3")):
        await site.git("push", "origin", *(f"HEAD:refs/tags/v{tag}" for tag in pushed.split()), cwd=site.directory)
        await site.deliver(*(push("github", f"refs/tags/v{tag}") for tag in reported.split()))
    _, *events = await site.harness.emitted(GitPushed)
    assert [event.ref.removeprefix("refs/tags/") for event in events if not event.is_bulk] == ["v1.9", "v1.10", "v3"]


@pytest.mark.integrity
@BOTH
async def test_each_change_of_a_pull_request_is_published_once_with_its_commits(site: Site, kind: str) -> None:
    """Also if all deliveries are replayed. The merge does not count as a push of the one who closed it."""
    await site.connect(kind)
    base = await site.git.head(site.directory)
    first = await site.commit("1", "refs/heads/feature")
    deliveries = [pull_request(kind, "opened", first, 1)]
    await site.deliver(*deliveries)
    second = await site.commit("2", "refs/heads/feature")
    deliveries += [pull_request(kind, "synchronize", second, 1), pull_request(kind, "edited", second, 2)]
    await site.deliver(deliveries[1], *deliveries)
    await site.git("reset", "--hard", base, cwd=site.directory)
    squashed = await site.commit("squashed", MAIN)
    await site.git("push", "origin", ":feature", cwd=site.directory)
    deliveries.append(pull_request(kind, "closed", second, 3, merged=squashed))
    await site.deliver(deliveries[-1], *deliveries)
    events = await site.harness.emitted(PullRequestChanged)
    changes = [("OPEN", first, ""), ("UPDATED", second, ""), ("CLOSED", second, squashed)]
    assert [(event.change, event.source_commit, event.merged_commit) for event in events] == changes
    assert {
        (event.pull_request_id, event.source_ref, event.destination_ref, event.merge_base, event.actor)
        for event in events
    } == {("7", "refs/heads/feature", MAIN, base, f"{kind}:ada")}
    assert [site.repositories.file("web", commit, "file") for commit in (second, squashed)] == [b"2", b"squashed"]
    assert await site.pushes() == []


async def test_a_fork_starts_something_only_if_allowed_and_never_as_one_of_our_branches(site: Site) -> None:
    """Connecting again changes the option, and keeps the webhook's secret."""
    await site.connect()
    secret = site.secret
    commit = await site.commit("1", "refs/pull/7/head")
    opened = pull_request("github", "opened", commit, 1, source_repository="stranger/web")
    assert await site.deliver(opened) == [200]
    await site.connect(forks=True)
    assert (await site.deliver(opened), site.secret) == ([202], secret)
    [event] = await site.harness.emitted(PullRequestChanged)
    assert (event.source_ref, event.source_commit) == ("refs/pull/7/head", commit)


@BOTH
async def test_only_a_signed_and_valid_webhook_of_the_connected_repository_is_stored(site: Site, kind: str) -> None:
    """An unknown, a disconnected and a replaced repository get the response for a wrong signature."""
    await site.connect(kind)
    event, payload = push(kind, MAIN)
    body = json.dumps(payload).encode()
    status_codes = [
        await site.post(event, body, secret="wrong"),
        await site.post(event, body, name="other"),
        (await site.http.post("/pipeline/connections/web", content=body)).status_code,
        await site.post(event, b" " * (9 << 20)),
        await site.post(event, b"[]"),
        await site.post("ping", b"{}"),
        await site.post(event, body.replace(b"team/web", b"team/other")),
        *await site.deliver(pull_request(kind, "opened", "1" * 40, 1, source_repository="stranger/web")),
    ]
    assert status_codes == [401, 401, 401, 413, 400, 200, 200, 200]
    assert await site.harness.emitted(RemoteChanged) == []
    assert await site.post(event, urlencode({"payload": body}).encode()) == 202
    await site.repositories.delete("web")
    await site.repositories.create("web")
    assert await site.post(event, body) == 401
    await site.connect(kind)
    await site.disconnect("web")
    assert await site.post(event, body) == 401
    assert list((site.harness.data_dir / "credentials" / "connections").iterdir()) == []


async def test_a_new_repository_with_the_name_of_a_deleted_mirror_starts_no_pipeline_of_the_remote(site: Site) -> None:
    await site.connect()
    kind = {"category": "Source", "provider": "GitHub"}
    configuration = {"FullRepositoryId": REMOTE, "Branch": "main"}
    stages = [{"name": "source", "actions": [{"name": "source", "actionTypeId": kind, "configuration": configuration}]}]
    pipeline = catalog.PipelineEntry(
        declaration={"name": "shop", "stages": stages}, in_file=False, created_s=0, updated_s=0, defined=1
    )
    await catalog.write(site.harness.process, catalog.PIPELINES.put("shop", pipeline))
    [pushed] = await site.harness.emitted(GitPushed)
    pushed = msgspec.structs.replace(pushed, options=[])
    assert len(await triggers.match_triggers(site.harness.process, pushed, "1")) == 1
    await site.repositories.delete("web")
    await git_catalog.STORE.write(site.harness.process, git_catalog.REPOSITORIES.delete(pushed.repository_id))
    await site.git("push", str(await site.repositories.create("web")), "main", cwd=site.directory)
    assert await triggers.match_triggers(site.harness.process, pushed, "2") == []


async def test_a_commit_that_a_push_would_be_rejected_for_is_not_fetched(site: Site) -> None:
    """Its author has no address. The delivery becomes a dead letter that says so."""
    await site.connect()
    tree = (await site.git("rev-parse", "HEAD^{tree}", cwd=site.directory)).strip()
    (site.directory / "raw").write_text(f"tree {tree}\nauthor Ada 1 +0000\ncommitter Ada <a@b> 1 +0000\n\nText\n")
    commit = await site.git("hash-object", "-w", "--literally", "-t", "commit", "raw", cwd=site.directory)
    await site.git("push", "--force", "origin", f"{commit.strip()}:{MAIN}", cwd=site.directory)
    await site.deliver(push("github", MAIN))
    [letter] = await site.harness.dead_letters(MIRROR)
    assert ("missingEmail" in str(letter), await site.pushes()) == (True, [])


@pytest.mark.integrity
@BOTH
async def test_statuses_go_back_in_order_through_outages_and_no_topic_has_a_secret(
    site: Site, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rejection that no retry can change is a dead letter, and the next status follows."""
    await site.connect(kind)
    site.provider.rejections = [
        (422, {}, b""),
        (502, {}, b""),
        (403, {"x-ratelimit-remaining": "0", "x-ratelimit-reset": "1"}, b""),
        (403, {}, b'{"message": "You have exceeded a secondary rate limit."}'),
    ]
    monkeypatch.setattr(github, "RATE_LIMIT_WAIT_S", 0.01)
    commit = "1" * 40
    context = "pipeline/" + "long" * 10
    same: dict[str, Any] = {"commit": commit, "context": context, "description": "🚀" * 200, "url": "", "creator": ""}
    posted = [("web", "error"), ("web", "pending"), ("own", "pending"), ("web", "failure"), ("web", "success")]
    ids = {"web": GitRepositories(site.harness.data_dir).get_id("web"), "own": RepositoryId("own")}
    for name, state in posted:
        await site.harness.publish(
            CommitStatusPosted(repository=name, repository_id=ids[name], state=state, at_ms=1, **same)
        )
    await site.harness.until_idle(HANG_TIMEOUT_S)
    paths, bodies = zip(*site.provider.statuses, strict=True)
    if kind == "github":
        assert set(paths) == {f"/api/v3/repos/team/web/statuses/{commit}"}
        assert [body["state"] for body in bodies] == ["pending", "failure", "success"]
        assert {body["context"] for body in bodies} == {context}
    else:
        assert set(paths) == {f"/2.0/repositories/team/web/commit/{commit}/statuses/build"}
        assert [body["state"] for body in bodies] == ["INPROGRESS", "FAILED", "SUCCESSFUL"]
        assert (len(bodies[0]["key"]), bodies[0]["url"]) == (40, f"{site.provider.url}/team/web/commits/{commit}")
    assert (len(bodies[0]["description"]), len(await site.harness.dead_letters(REPORT))) == (140, 1)
    files = [path for path in site.harness.data_dir.rglob("*") if path.is_file()]
    [secret] = [path for path in files if any(text.encode() in path.read_bytes() for text in (TOKEN, site.secret))]
    assert stat.S_IMODE(secret.stat().st_mode) == 0o600


async def test_a_pull_requests_status_has_its_own_context_at_the_provider(site: Site) -> None:
    """A branch's status stays here, and so does the reason for starting nothing if a push has tested the commit."""
    await site.connect()
    repository_id = GitRepositories(site.harness.data_dir).get_id("web")
    same: dict[str, Any] = {
        "repository": "web",
        "repository_id": repository_id,
        "description": "",
        "url": "",
        "at_ms": 1,
    }
    same |= {"context": "pipeline/web", "creator": "pipeline:web"}
    pull: dict[str, Any] = {"ref": "refs/pull/7/head", "destination_ref": MAIN, "state": "pending", "is_fallback": True}
    await site.harness.publish(
        CommitStatusPosted(commit="1" * 40, state="success", **same),
        CommitStatusPosted(commit="1" * 40, state="success", ref=MAIN, **same),
        CommitStatusPosted(commit="1" * 40, **pull, **same),
        CommitStatusPosted(commit="2" * 40, **pull, **same),
        CommitStatusPosted(commit="3" * 40, **pull | {"destination_ref": "refs/heads/🚀"}, **same),
    )
    await site.harness.until_idle(HANG_TIMEOUT_S)
    posted = [(path[-1], body["context"]) for path, body in site.provider.statuses]
    assert posted == [("1", "pipeline/web"), ("2", "pipeline/web/into/main"), ("3", "pipeline/web/into/U+1F680")]


async def test_a_new_token_goes_only_to_its_own_server(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Options that are not named keep their values, except for the API of a server that was left."""
    process = site.harness.process
    with providers.serve_provider(tmp_path) as public:
        monkeypatch.setitem(connection.URLS, "github", public.url)
        with pytest.raises(SixfoldError, match="--api-url needs --url"):
            await site.connect(url="", api_url=f"{site.provider.url}/api/v1")
        await site.connect(name="shop", api_url=f"{site.provider.url}/api/v1", forks=True)
        [first] = await connection.list_all(process)
        await site.connect(url="")
        await site.connect()
        with pytest.raises(SixfoldError, match="is the mirror of team/web"):
            await site.connect(remote="team/renamed", name="shop", url="")
        assert (await connection.list_all(process), public.requests) == ([first], 0)

        await site.connect(url=public.url, forks=False)
        [moved] = await connection.list_all(process)
    assert (moved.repository, moved.api_url, moved.forks) == ("shop", f"{public.url}/api/v3", False)
    assert connection.read_token(process.data_dir, moved) == TOKEN
    with pytest.raises(SixfoldError, match=f"is for {public.url}, not for {first.url}"):
        connection.read_token(process.data_dir, first)


async def test_an_invalid_public_url_is_rejected_before_a_connection_is_deleted(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.connect()
    monkeypatch.setenv("SIXFOLD_PUBLIC_URL", "https://localhost/path")
    with pytest.raises(SixfoldError, match="SIXFOLD_PUBLIC_URL"):
        await cli.delete.__wrapped__(site.harness.process, "web")
    assert len(await connection.list_all(site.harness.process)) == 1


async def test_a_connection_that_cannot_work_or_would_overwrite_something_is_rejected(site: Site) -> None:
    """No repository is left behind."""
    await site.connect()
    await site.disconnect("web")
    await site.connect(name="second")
    cases: list[tuple[dict[str, Any], str]] = [
        ({"remote": "web"}, "expected a repository as OWNER/NAME"),
        ({"remote": "team/.."}, "expected a repository as OWNER/NAME"),
        ({"remote": "team/missing"}, "check the address and the token"),
        ({"token": "wrong"}, "rejected the token"),
        ({"token": "two\nlines"}, "expected one access token"),
        ({"url": "http://example.org"}, "--url: expected https"),
        ({"api_url": "https://ada:secret@example.org"}, "--api-url: expected https"),
        ({"kind": "bitbucket", "forks": True}, "leave out --forks"),
        ({"name": "third"}, "already connected as 'second'"),
    ]
    for options, text in cases:
        with pytest.raises(SixfoldError, match=text):
            await site.connect(**options)
    await site.disconnect("second")
    with pytest.raises(SixfoldError, match="exists and is not empty"):
        await site.connect()
    assert site.repositories.names() == ["second", "web"]
    records = await site.harness.emitted(IamCallRecorded)
    accepted = [(record.action, record.parameters["name"]) for record in records if not record.error_code]
    assert sorted(accepted) == [
        ("DeleteConnection", "second"),
        ("DeleteConnection", "web"),
        ("PutConnection", "second"),
        ("PutConnection", "web"),
    ]
    assert TOKEN not in repr(records)
    assert "ada:secret" not in repr(records)
