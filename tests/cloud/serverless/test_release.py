"""Releases and rollbacks by commands, routes and pipelines, in a whole system."""

from __future__ import annotations

import asyncio
import base64
import json
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import prometheus_client
import pytest
from bench.serverless import packages
from tests.cloud.clients.cases import Account
from tests.cloud.deploy.cloud import policy
from tests.cloud.git.git_client import Git
from tests.cloud.serverless import systems
from tests.cloud.serverless.systems import Project
from tests.framework.cli.commands import Sixfold, read_until
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold.files import system_file
from sixfold.network import credentials
from sixfold.network.gateway_client import Signature
from sixfold.operations.tables import kept_exports
from sixfold_functions.serverless import client

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

KEYS = [f"key-{number}" for number in range(24)]
FAIL = 'raise PermanentError("a defect")'
FORGE = "import sixfold.bus; await ctx.process.bus.publish([sixfold.bus.NewRecord('iam.directory', None, b'user/ann')])"
PIPELINE = """\
version: 1
{role}
stages:
  - name: release
    actions: [{{name: release, category: Deploy, function: app.py, {options}}}]
"""


@pytest.fixture(scope="module")
def sixfold(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sixfold]:
    """One system for all tests. Each has its own applications."""
    with systems.run_serverless(tmp_path_factory.mktemp("release"), "serverless,pipeline") as system:
        yield system


def get_live(project: Project) -> tuple[int, Any]:
    [alias] = project.describe()["aliases"]
    return alias["number"], alias["canary"]


def open_iam(sixfold: Sixfold) -> Any:
    secret = credentials.read_token(credentials.bootstrap(sixfold.data_dir))
    return Account(str(system_file.read_gateway_url(sixfold.data_dir)), secret).client("iam", "", "local")


def read_audit(sixfold: Sixfold, name: str) -> list[tuple[str, str]]:
    records = [json.loads(line)["data"] for line in sixfold.run_ok("tail", "iam.calls", "--json").splitlines()]
    return [(record["action"], record["error_code"]) for record in records if record["resource"].endswith(f":{name}")]


def wait_for_canary(project: Project) -> None:
    eventually_sync(lambda: project.describe()["releases"][0]["canary_ends_at_ms"], "the canary runs")


@pytest.mark.integrity
def test_a_release_takes_over_with_its_state_and_settings_and_is_rolled_back(sixfold: Sixfold, tmp_path: Path) -> None:
    shop = Project(sixfold, tmp_path / "shop")
    shop.file.write_text("import no_such_package")
    rejected = sixfold.run("release", str(shop.file))
    assert (rejected.returncode, "no_such_package" in rejected.stdout) == (1, True)
    assert "shop" not in sixfold.run_ok("releases", "list")

    shop.write("one")
    assert shop.release("--env", "SUFFIX=-secret", "--memory", "300")["number"] == 1
    shop.add("ada")
    shop.read_results(1)
    assert shop.release("--env", "SUFFIX=-secret")["state"] == "unchanged"
    namesake = Project(sixfold, tmp_path / "other" / "shop")
    assert "--name shop" in sixfold.run_failing("release", namesake.write("other"), code=2)

    output = sixfold.run_ok("release", shop.write("two"), "--no-canary")
    assert "version 2 of shop is live" in output
    [export] = kept_exports.list_paths(sixfold.data_dir, "shop-count")
    assert export.name.endswith(".before-version-2.jsonl")
    assert str(export) in output
    assert '"key":"ada","value":1' in export.read_text()
    shop.add("ada")
    shop.read_results(2)
    output = sixfold.run_ok("releases", "rollback", "shop-count", "--force")
    assert f"tables repair shop-count {export} --allow-side-effects" in output
    assert shop.describe()["releases"][0]["number"] == 1
    shop.add("ada")
    results = [(result["total"], result["label"]) for result in shop.read_results(3)]
    assert results == [(1, "one-secret"), (2, "two-secret"), (3, "one-secret")]
    assert "no earlier version" in sixfold.run_failing("releases", "rollback", "shop", code=2)
    assert [version["configuration"]["memory_mb"] for version in shop.describe()["versions"]] == [300, 300]
    assert "1 running (version 1)" in sixfold.run_ok("releases", "show", "shop")
    for topic in ("serverless.catalog", "serverless.releases", "iam.calls"):
        assert "-secret" not in sixfold.run_ok("tail", topic, "--json")

    sixfold.run_ok("pause", "shop-count")
    assert shop.call("releases", "rollback", "shop", "--to", "2", "--force")["paused"] == ["shop-count"]
    shown = " ".join(sixfold.run_ok("releases", "show", "shop").split())
    assert ("1 paused (version 2)" in shown, "not run the paused shop-count" in shown) == (True, True), shown

    assert kept_exports.list_paths(sixfold.data_dir, "shop-count") == [export]
    sixfold.run_ok("releases", "delete", "shop", "--yes")
    eventually_sync(lambda: not export.parent.exists(), "the exports are deleted")
    assert "shop" not in sixfold.run_ok("releases", "list")
    assert read_audit(sixfold, "shop")[-1] == ("DeleteFunction", "")


@pytest.mark.long
def test_commands_know_a_released_function_and_a_rollback_offers_its_dead_letters(
    sixfold: Sixfold, tmp_path: Path
) -> None:
    desk = Project(sixfold, tmp_path / "desk")
    desk.file.write_text(systems.format_app("desk", "one").replace('key="key")', 'key="key", type="desk.in")', 1))
    good = desk.file.read_text()
    desk.release()
    desk.file.write_text(good.replace("pass", f"print('about to fail'); {FAIL}"))
    desk.release("--no-canary")
    sixfold.run_ok("publish", "desk.in", "--data", '{"key": "ada"}')
    secret = credentials.read_token(credentials.bootstrap(sixfold.data_dir))
    event = {"specversion": "1.0", "id": "1", "source": "/test", "type": "desk.in", "data": {"key": "ada"}}
    headers = {"authorization": f"Bearer {secret}", "content-type": "application/cloudevents+json"}
    url = f"{system_file.read_gateway_url(sixfold.data_dir)}/events"
    httpx.post(url, json=event, headers=headers, trust_env=False, timeout=None).raise_for_status()
    eventually_sync(lambda: desk.describe()["health"][0]["dead_letters"] == 2, "both events are dead letters")
    assert "2 dead letters" in " ".join(sixfold.run_ok("releases", "show", "desk").split())
    assert "about to fail" in sixfold.run_ok("logs", "desk")
    assert sixfold.run_ok("tail", "desk.in", "--json").count("ada") >= 2
    assert "desk.in" in sixfold.run_ok("events", "list")
    assert "--app too" in " ".join(sixfold.run_failing("invoke", "desk-count", "--data", "{}", code=2).split())

    shown = " ".join(sixfold.run_ok("releases", "rollback", "desk", "--force").split())
    assert "version 2 has left 2 dead letters" in shown
    assert "sixfold dlq redrive desk-count --all" in shown
    assert desk.call("releases", "rollback", "desk", "--force", "--to", "2", "--redrive")["redriven"] == 0
    assert desk.call("releases", "rollback", "desk", "--force", "--redrive")["redriven"] == 2
    assert [result["total"] for result in desk.read_results(2)] == [1, 2]

    desk.call("pause", "desk-count")
    desk.call("rewind", "desk-count", "--to", "earliest", "--tables", "empty")
    desk.call("resume", "desk-count")
    assert [result["total"] for result in desk.read_results(4)] == [1, 2, 1, 2]


def test_routes_allow_only_what_the_callers_policy_allows(sixfold: Sixfold, tmp_path: Path) -> None:
    project = Project(sixfold, tmp_path / "ann")
    project.file.write_text("raise ValueError('it does not start')")
    body = {"entry_point": "app.py", "archive": base64.b64encode(client.pack(project.file).data).decode()}
    users = open_iam(sixfold)
    users.create_user(UserName="ann")
    allowed = {"Action": ["lambda:*", client.RELEASE_MODULE], "Resource": client.format_arn("ann")}
    users.put_user_policy(UserName="ann", PolicyName="own", PolicyDocument=policy(allowed))
    only_lambda = {"Action": "lambda:*", "Resource": client.format_arn("cy")}
    users.put_user_policy(UserName="ann", PolicyName="lambda", PolicyDocument=policy(only_lambda))
    key = users.create_access_key(UserName="ann")["AccessKey"]
    signature = Signature(key["AccessKeyId"], key["SecretAccessKey"])
    url = f"{users.meta.endpoint_url}/applications"
    with httpx.Client(base_url=url, auth=signature, timeout=None, trust_env=False) as http:
        denied = [
            http.get("/bob"),
            http.get("/bob/releases/1"),
            http.delete("/bob"),
            http.post("/bob/releases", json=body),
            http.post("/cy/releases", json=body),
            http.post("/bob/rollback"),
            http.post("/bob/promotion"),
            http.post("/bob/configuration", json={"memory_mb": 200}),
            http.post("/ann/releases", json={**body, "role": "admin"}),
        ]
        assert [response.status_code for response in denied] == [403] * 9
        invalid: list[Any] = [
            {"archive": "AAAA"},
            {"memory_mb": 1},
            {"canary_s": -1},
            {"variables": {"A B": ""}},
            {"timeout": 1},
        ]
        assert [http.post("/ann/releases", json=body | change).status_code for change in invalid] == [400] * 5
        assert http.post("/ann/rollback", content=bytes(2000)).status_code == 413
        path = f"/ann/releases/{http.post('/ann/releases', json=body).json()['id']}"
        eventually_sync(lambda: http.get(path).json()["finished_at_ms"], "the release ends")
        assert "it does not start" in http.get(path).json()["reason"]
        assert (http.get("/ann").status_code, http.get(url).json()) == (404, [])

        def release(source: str) -> Any:
            project.file.write_text(source)
            archive = base64.b64encode(client.pack(project.file).data).decode()
            path = f"/ann/releases/{http.post('/ann/releases', json={**body, 'archive': archive}).json()['id']}"
            eventually_sync(lambda: http.get(path).json()["finished_at_ms"], "the release ends")
            return http.get(path).json()

        declared = systems.format_app("ann", "one").replace("ann.counted", "iam.counted")
        assert "kafka-cluster:WriteData on resource: arn:aws:kafka:" in release(declared)["reason"]
        project.release()  # the operator may
        forging = systems.format_app("ann", "two", FORGE).replace(
            "delivery=", "retry=Retry(backoff_max_s=0.2), delivery="
        )
        assert release(f"from sixfold import Retry{forging}")["state"] == "released"
        assert http.post("/ann/rollback", json={"force": True}).status_code == 403
    project.add("key")
    denial = "not authorized for Describe on the topic 'iam.directory'"
    eventually_sync(lambda: denial in sixfold.run("dlq", "list", "ann-count", "--json").stdout, "the handler is denied")
    assert {code for _, code in read_audit(sixfold, "bob")} == {"AccessDeniedException"}


class Repository:
    """A repository whose pipeline releases its `app.py`."""

    def __init__(self, sixfold: Sixfold, home: Path, name: str) -> None:
        self.sixfold = sixfold
        self.name = name
        self._git = Git(home, sixfold.data_dir)
        url = sixfold.json("git", "create", name)["clone_url"]
        self._directory = asyncio.run(self._git.create_working_copy(name, url))

    def push(self, code: str, options: str = "", role: str = "") -> str:
        async def push() -> str:
            await self._git.commit(self._directory, "app.py", code)
            text = PIPELINE.format(role=role and f"role: {role}", options=options)
            commit = await self._git.commit(self._directory, "pipeline.yaml", f"{text}# {hash(code)}")
            await self._git("push", "--quiet", "origin", "HEAD:main", cwd=self._directory)
            return commit

        return asyncio.run(push())

    def follow(self, commit: str) -> tuple[str, str]:
        """Returns the status and the summary of the action, when its execution has ended."""
        shown = self.sixfold.run("pipeline", "show", self.name, "--commit", commit, "--follow", "--json")
        [action] = json.loads(shown.stdout)["stages"][1]["actions"]
        return action["status"], action["summary"]


def test_a_push_releases_only_what_the_pipelines_role_allows(sixfold: Sixfold, tmp_path: Path) -> None:
    web = Repository(sixfold, tmp_path, "web")
    allowed = {"Action": ["lambda:*", client.RELEASE_MODULE], "Resource": client.format_arn("web")}
    (tmp_path / "policy.json").write_text(policy(allowed))
    sixfold.run_ok(
        "iam", "roles", "create", "web-pipeline", "--for-pipeline", "web", "--policy", str(tmp_path / "policy.json")
    )
    for options, action in [("application: other", "lambda:CreateFunction"), ("role: admin", "iam:PassRole")]:
        status, summary = web.follow(web.push(systems.format_app("web", options), options, "web-pipeline"))
        assert (status, f"not authorized to perform: {action}" in summary) == ("Failed", True)

    settings = 'memory_mb: 400, env: {SUFFIX: "-#{source.BranchName}", TAKEN: a, KEY: b}'
    commit = web.push(systems.format_app("web", "one"), settings, "web-pipeline")
    assert web.follow(commit) == (
        "Succeeded",
        "version 1 of web is live, but it was not tested, because no version was live",
    )
    project = Project(sixfold, tmp_path / "local" / "web")
    project.add("ada")
    assert project.read_results(1)[0]["label"] == "one-main"
    assert project.describe()["versions"][0]["code"]["commit"] == commit
    assert commit[:8] in sixfold.run_ok("releases", "show", "web")

    project.write("by hand")
    sixfold.run_ok("pause", "web-count")
    by_hand = project.release("--name", "web", "--env", "TAKEN=c", "--env", "OWN=d", "--secret", "KEY=e")
    assert by_hand["untested"] == {"web-count": "a canary cannot test the paused web-count"}
    status, summary = web.follow(web.push(systems.format_app("web", "three"), "canary: false", "web-pipeline"))
    assert (status, "the canary was turned off" in summary) == ("Succeeded", True)
    description = project.describe()
    assert description["releases"][0]["changed_settings"] == ["the memory from 400 to 512 MB", "the variable SUFFIX"]
    assert description["versions"][0]["configuration"]["variable_names"] == ["OWN", "TAKEN"]


@pytest.mark.integrity
def test_a_secret_changes_without_code_and_a_rollback_keeps_it(sixfold: Sixfold, tmp_path: Path) -> None:
    risk = Project(sixfold, tmp_path / "risk")
    risk.write("one")
    risk.release("--env", "SUFFIX=-revoked")
    risk.file.unlink()
    changed = risk.call(
        "releases", "configure", "risk", "--secret", "SUFFIX=-second", "--env", "MODE=a", "--memory", "300"
    )
    assert (changed["number"], changed["changed_settings"][-1]) == (2, "the secret SUFFIX")
    assert risk.call("releases", "configure", "risk-count", "--secret", "SUFFIX=-third")["number"] == 2
    risk.add("ada")
    risk.read_results(1)
    assert "is a secret" in sixfold.run_failing("releases", "configure", "risk", "--env", "SUFFIX=-plain", code=2)
    shown = " ".join(sixfold.run_ok("releases", "rollback", "risk", "--force").split())
    assert "version 1 of risk is live again; it changes the memory from 300 to 512 MB, the variable MODE" in shown
    risk.add("ada")
    assert [result["label"] for result in risk.read_results(2)] == ["one-third"] * 2
    for topic in ("serverless.catalog", "serverless.releases", "iam.calls"):
        assert "-third" not in sixfold.run_ok("tail", topic, "--json")


@pytest.mark.integrity
def test_latest_is_the_moment_of_the_command(sixfold: Sixfold, tmp_path: Path) -> None:
    mail = Project(sixfold, tmp_path / "mail")
    mail.write("one")
    mail.release()
    mail.add("before")
    mail.read_results(1)
    mailer = (
        '@function(name="mailer", on=Counted, start="latest")\nasync def send(counted: Counted, ctx: Context) -> None:'
    )
    mail.file.write_text(f'{mail.file.read_text()}\n{mailer}\n    print("mail for", counted.key)\n')
    mail.release("--canary", "1h", "--no-wait")
    mail.add("during")
    mail.read_results(2)
    wait_for_canary(mail)
    mail.call("releases", "promote", "mail")
    eventually_sync(lambda: "mail for during" in sixfold.run_ok("logs", "mailer"), "it gets the event")
    assert "mail for before" not in sixfold.run_ok("logs", "mailer")


@pytest.mark.long
def test_a_pipeline_shows_its_canary_waits_for_another_release_and_undoes_it_at_a_stop(
    sixfold: Sixfold, tmp_path: Path
) -> None:
    site = Repository(sixfold, tmp_path, "site")
    project = Project(sixfold, tmp_path / "local" / "site")
    assert site.follow(site.push(systems.format_app("site", "one")))[0] == "Succeeded"
    status, summary = site.follow(site.push("import no_such_package"))
    assert (status, "no_such_package" in summary) == ("Failed", True)

    def wait_for_summary(text: str) -> None:
        eventually_sync(lambda: text in " ".join(sixfold.run_ok("pipeline", "show", "site").split()), text)

    project.write("by hand")
    project.release("--name", "site", "--canary", "1h", "--no-wait")
    site.push(systems.format_app("site", "three"), "application: site, canary: 1h")
    wait_for_summary("waits, because another release")
    wait_for_canary(project)
    project.call("releases", "rollback", "site")
    wait_for_summary("version 3 of site runs as a canary")
    sixfold.run_ok("pipeline", "stop", "site")
    eventually_sync(lambda: project.describe()["releases"][0]["state"] == "rolled_back", "the release is undone")
    assert get_live(project) == (1, None)


@pytest.mark.integrity
def test_a_canary_passes_is_promoted_or_is_rolled_back_without_a_lost_event(sixfold: Sixfold, tmp_path: Path) -> None:
    bank = Project(sixfold, tmp_path / "bank")
    bank.write("one")
    bank.release()
    bank.add(*KEYS)

    bank.write("two", FAIL)
    process = sixfold.start("release", str(bank.file), "--canary", "1h")
    read_until(process, "runs as a canary until")
    assert "another release of bank is running" in sixfold.run_failing("release", str(bank.file), code=2)
    bank.add(*KEYS)
    output, _ = process.communicate(timeout=4 * HANG_TIMEOUT_S)
    assert (process.returncode, "was rolled back" in output, "a defect" in output) == (1, True, True), output
    assert sorted(result["total"] for result in bank.read_results(48)) == [1] * 24 + [2] * 24

    bank.write("three")
    process = sixfold.start("release", str(bank.file), "--canary", "1h")
    read_until(process, "runs as a canary until")
    process.send_signal(signal.SIGINT)
    assert "It goes on" in process.communicate(timeout=4 * HANG_TIMEOUT_S)[0]
    bank.add(*KEYS)
    assert {result["label"] for result in bank.read_results(72) if result["total"] == 3} == {"one", "three"}
    assert bank.call("releases", "rollback", "bank")["state"] == "rolled_back"
    assert get_live(bank) == (1, None)

    bank.release("--canary", "1h", "--no-wait")
    wait_for_canary(bank)
    assert bank.call("releases", "promote", "bank")["state"] == "released"
    bank.write("five")
    assert "had too few events" in sixfold.run_ok("release", str(bank.file), "--canary", "2s", "--allow-untested")
    assert [bank.call("releases", "rollback", "bank")["number"] for _ in range(2)] == [4, 1]
    assert bank.call("releases", "rollback", "bank", "--to", "5")["number"] == 5
    assert bank.release("--check", "--memory", "200")["state"] == "checked"
    assert get_live(bank) == (5, None)


@pytest.mark.long
@pytest.mark.integrity
def test_a_rollback_redrives_only_the_dead_letters_of_the_canary(sixfold: Sixfold, tmp_path: Path) -> None:
    post = Project(sixfold, tmp_path / "post")
    post.write("one", f'if added.key == "invalid": {FAIL}')
    post.release()
    post.add("invalid", *KEYS)
    eventually_sync(lambda: sixfold.json("dlq", "list", "post-count"), "the live version has a dead letter")
    post.write("two", FAIL)
    post.release("--canary", "1h", "--no-wait")
    wait_for_canary(post)
    post.add(*KEYS)
    eventually_sync(
        lambda: sixfold.run_ok("tail", "post-count.dlq", "--json").count("\n") > 1, "the canary has one too"
    )
    sixfold.run("releases", "rollback", "post")  # unless it has rolled back by itself
    eventually_sync(lambda: post.describe()["releases"][0]["redriven"], "the dead letters are redriven")
    assert sorted(result["total"] for result in post.read_results(48)) == [1] * 24 + [2] * 24
    assert len(sixfold.json("dlq", "list", "post-count")) == 1


@pytest.mark.long
@pytest.mark.integrity
def test_a_rollback_that_cannot_keep_the_order_is_incomplete(sixfold: Sixfold, tmp_path: Path) -> None:
    parcel = Project(sixfold, tmp_path / "parcel")
    parcel.write("one", f'if added.key == "invalid": {FAIL}')
    parcel.release()
    parcel.add("invalid")
    eventually_sync(lambda: sixfold.json("dlq", "list", "parcel-count"), "the live version has a dead letter")
    parcel.write("two", f'if globals().setdefault("first", ctx.event_id) == ctx.event_id: {FAIL}')
    parcel.release("--canary", "1h", "--no-wait")
    wait_for_canary(parcel)
    parcel.add(*KEYS, *KEYS)
    parcel.read_results(47)
    sixfold.run("releases", "rollback", "parcel")  # unless it has rolled back by itself
    eventually_sync(lambda: parcel.describe()["releases"][0]["finished_at_ms"], "the rollback has ended")
    assert parcel.describe()["releases"][0]["left_letters"] == {"number": 2, "counts": {"parcel-count": 1}}
    assert "the rollback of parcel is incomplete" in " ".join(sixfold.run("doctor").stdout.split())
    (letter,) = [letter for letter in sixfold.json("dlq", "list", "parcel-count") if letter["skipped"]]
    sixfold.run_ok("dlq", "redrive", "parcel-count", str(letter["offset"]), "--out-of-order")
    assert sorted(result["total"] for result in parcel.read_results(48)) == [1] * 24 + [2] * 24
    assert "of parcel is incomplete" not in sixfold.run("doctor").stdout


@pytest.mark.long
@pytest.mark.integrity
def test_a_version_whose_workers_crash_is_undone_also_if_it_is_the_first(sixfold: Sixfold, tmp_path: Path) -> None:
    mill = Project(sixfold, tmp_path / "mill")
    sixfold.run_ok("topics", "create", "mill.added")
    mill.add("ada")
    mill.write("one", "os._exit(3)")
    assert "crashed" in mill.release(code=1)["reason"]
    assert mill.describe()["aliases"] == []
    mill.write("two")
    assert mill.release()["number"] == 2
    assert mill.read_results(1) == [{"key": "ada", "total": 1, "label": "two"}]


@pytest.mark.long
def test_a_cancelled_run_is_undone_and_a_terminated_one_does_not_block_its_application(
    sixfold: Sixfold, tmp_path: Path
) -> None:
    farm = Project(sixfold, tmp_path / "farm")
    farm.write("one")
    farm.release()
    farm.write("two")
    sixfold.run_ok("workflows", "cancel", "serverless.release", farm.release("--canary", "1h", "--no-wait")["id"])
    eventually_sync(lambda: farm.describe()["releases"][0]["finished_at_ms"], "the release ends")
    assert (farm.describe()["releases"][0]["reason"], get_live(farm)) == ("its run was cancelled", (1, None))

    started = farm.release("--canary", "1h", "--no-wait")
    wait_for_canary(farm)
    sixfold.run_ok("workflows", "cancel", "--force", "serverless.release", started["id"])
    eventually_sync(
        lambda: sixfold.json("workflows", "show", "serverless.release", started["id"])["status"] != "running", "end"
    )
    assert farm.call("releases", "rollback", "farm")["state"] == "released"
    assert get_live(farm) == (1, None)


def test_two_versions_of_one_package_run_side_by_side(sixfold: Sixfold, tmp_path: Path) -> None:
    assert packages.run_side_by_side(sixfold, tmp_path) == {"old-shop": "1.0", "new-shop": "2.0"}


PLAIN_APP = """
from sixfold import Context, function

@function(name="plain-count", on="plain.added", emits="plain.count*", tables="totals", key_by=lambda added: added["key"])
async def count(added: dict, ctx: Context) -> None:
    total = await ctx.table("totals").get(ctx.key, 0) + 1
    ctx.table("totals").put(ctx.key, total)
    ctx.emit({"total": total, "label": "LABEL"}, topic="plain.counted")
"""


def test_a_function_of_plain_records_is_released_and_creates_its_topics(sixfold: Sixfold, tmp_path: Path) -> None:
    plain = Project(sixfold, tmp_path / "plain")
    for total, label in enumerate(("one", "two"), 1):
        plain.file.write_text(PLAIN_APP.replace("LABEL", label))
        plain.release("--no-canary")
        plain.add("ada")
        eventually_sync(lambda: "plain.counted" in sixfold.run_ok("topics", "list"), "the topic exists")
        assert plain.read_results(total)[-1] == {"total": total, "label": label}
    plain.file.write_text(PLAIN_APP.replace('added["key"]', 'added["key"].upper()'))
    assert "stored by another key" in json.dumps(plain.release("--no-canary", code=1))


def test_the_counter_of_a_handler_continues_through_a_release(sixfold: Sixfold, tmp_path: Path) -> None:
    meter = Project(sixfold, tmp_path / "meter")
    library = Path(prometheus_client.__file__).parent  # as part of the source, so that the build needs no index
    shutil.copytree(library, meter.file.with_name(library.name), ignore=shutil.ignore_patterns("__pycache__"))
    headers = {"authorization": f"Bearer {credentials.read_token(credentials.bootstrap(sixfold.data_dir))}"}
    url = f"{system_file.read_gateway_url(sixfold.data_dir)}/metrics"

    def wait_for_total(total: float) -> None:
        line = f"\nmetered_total {total}\n"
        eventually_sync(lambda: line in httpx.get(url, headers=headers, trust_env=False, timeout=None).text, line)

    for number, label in enumerate(("one", "two"), start=1):
        counter = "import prometheus_client\nMETERED = prometheus_client.Counter('metered', 'Events.')\n"
        meter.file.write_text(counter + systems.format_app("meter", label, "METERED.inc()"))
        meter.release("--no-canary")
        meter.add("ada", "bob")
        wait_for_total(2.0 * number)
