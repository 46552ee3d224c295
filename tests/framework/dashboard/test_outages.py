"""Each outage is on the overview, in `status` and in `doctor` with its cause and its next step, and that step ends it.

The outages of a wave happen together, because a function's report takes seconds.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import re
import secrets
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import boto3
import httpx
import pytest
from tests.cloud.mysql import databases
from tests.cloud.mysql.conftest import mariadb  # noqa: F401 (a fixture)
from tests.framework.cli.commands import Sixfold, read_until, terminate
from tests.framework.dashboard import troubled
from tests.support import buses, naming
from tests.support.checkout import Checkout
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import run_detached
from tests.support.waiting import CLOCK, eventually_sync

from sixfold import bus
from sixfold.dashboard import tokens
from sixfold.files import system_file
from sixfold.gateway import function_problems
from sixfold.gateway.function_status import FunctionStatus
from sixfold.network import credentials
from sixfold.supervisor.control import ProcessStatus

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

FUNCTION = """
import os
from sixfold import Context, Event, PermanentError, function

class Shipped(Event): ...

@function(on="{name}.in", name="{name}")
async def handle(value: bytes, ctx: Context) -> None:
    {body}
"""
REJECTS = "if not os.path.exists(__file__ + '.corrected'): raise PermanentError('no such address')"
APPROVAL = "{name: release, category: Approval}"


@dataclasses.dataclass
class System:
    """What an operator does to a system, and sees of it."""

    sixfold: Sixfold
    bus_url: str = "embedded:"
    url: str = ""
    workers: dict[str, subprocess.Popen[str]] = dataclasses.field(default_factory=dict)

    @property
    def directory(self) -> Path:
        return self.sixfold.data_dir.parent

    @property
    def secret(self) -> str:
        return credentials.read_token(self.sixfold.data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)

    def run(self, command: str) -> str:
        return self.sixfold.run_ok("--bus", self.bus_url, *shlex.split(command.removeprefix("sixfold ")))

    def publish(self, topic: str, keys: Sequence[str] = ("ada",)) -> None:
        async def send() -> None:
            async with bus.open_bus(self.bus_url, data_dir=self.sixfold.data_dir) as event_bus:
                await event_bus.create_topics([bus.TopicSpec(name=topic, partitions=1)])
                await event_bus.publish([bus.NewRecord(topic, b"{}", key.encode()) for key in keys])

        asyncio.run(send())

    def correct(self, name: str) -> None:
        (self.directory / f"{name}.corrected").touch()

    def start_function(self, name: str, body: str, *options: str) -> str:
        """Runs a function with `sixfold run`, beside the system. Returns the first output."""
        self.publish(f"{name}.in", ())
        path = self.directory / "worker" / name / "worker.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(FUNCTION.format(name=name, body=body))
        self.workers[name] = self.sixfold.start("--bus", self.bus_url, "run", str(path), *options)
        return read_until(self.workers[name], "partitions assigned")

    def push_pipeline(self, name: str, action: str) -> None:
        checkout = Checkout(self.directory / name)
        if not checkout.directory.exists():
            checkout.directory.mkdir()
            self.run(f"git create {name}")
        (checkout.directory / "pipeline.yaml").write_text(f"version: 1\nstages: [{{name: gate, actions: [{action}]}}]")
        url = f"{self.url}/git/{name}"

        async def push() -> None:
            await checkout.git("init", "--quiet", "--initial-branch", "main")
            await checkout.commit("Add a page")
            await checkout.push(self.sixfold.data_dir, url)

        asyncio.run(push())

    def read_status(self) -> list[Any]:
        return list(json.loads(self.run("status --json"))["problems"])

    def read_doctor(self) -> list[Any]:
        completed = self.sixfold.run("--bus", self.bus_url, "doctor", "--port", "0", "--json")
        return [problem for result in json.loads(completed.stdout) for problem in result["problems"]]

    def read_page(self, page: str, access_key: str = "bootstrap", secret: str = "") -> list[Any]:
        claims = tokens.Claims(
            purpose="session", id=secrets.token_hex(16), access_key=access_key, signed_s=int(CLOCK.now())
        )
        headers = {"Authorization": f"Bearer {tokens.sign(claims, secret or self.secret)}"}
        url = f"{self.url}/dashboard/api/pages/{page}"
        with httpx.stream("GET", url, headers=headers, timeout=HANG_TIMEOUT_S, trust_env=False) as response:
            line = next(line for line in response.raise_for_status().iter_lines() if '"blocks"' in line)
        return list(json.loads(line.removeprefix("data: "))["blocks"])

    def read_overview(self, *credential: str) -> list[Any]:
        """The rows of the first block, in the form of `--json`."""
        fields = ("status", "subject", "since_ms", "description", "consequence", "fix")
        rows = self.read_page("overview", *credential)[0]["rows"]
        return [dict(zip(fields, map(to_text, (*first, *rest)), strict=True)) for first, *rest in rows]


def to_text(cell: Any) -> Any:
    if isinstance(cell, list):
        return " ".join(map(to_text, cell))
    if isinstance(cell, dict) and "parts" in cell:
        return "".join(map(to_text, cell["parts"]))
    return cell.get("text") or cell.get("at_ms") or cell["label"] if isinstance(cell, dict) else cell


class Outage(NamedTuple):
    start: Callable[[System], object]
    status: str
    subject: str
    cause: str
    step: str
    """A part of the row's next step. If it is a command, it is run after `correct`."""
    correct: Callable[[System], object] = lambda _: None

    def find(self, problems: Sequence[Any]) -> Any:
        identity = (self.status, self.subject)
        rows = (problem for problem in problems if (problem["status"], problem["subject"]) == identity)
        return next((problem for problem in rows if self.cause in problem["description"]), None)


def run(command: str) -> Callable[[System], object]:
    return lambda system: system.run(command)


def is_caused_by_the_previous(_system: System) -> None: ...


def halt(system: System) -> None:
    system.start_function("ship", "ctx.emit(Shipped())")
    system.publish("ship.in")


def stop_with_a_letter_and_a_lag(system: System) -> None:
    system.start_function("label", REJECTS)
    system.publish("label.in")
    eventually_sync(lambda: "no such address" in system.run("dlq list"), "the event has failed")
    terminate(system.workers["label"])
    system.publish("label.in", "bc")


def pause(system: System) -> None:
    system.run("pause count")
    system.publish("visits")


def crash_a_node(system: System) -> None:
    system.run("stop volume.storage.c1")
    directory = system.sixfold.data_dir / "volume" / "default" / "c1"
    directory.rename(system.directory / "c1")
    directory.touch()
    system.sixfold.run("start", "volume.storage.c1")


def repair_the_node(system: System) -> None:
    system.run("stop volume.storage.c1")  # it must not create a new directory meanwhile
    directory = system.sixfold.data_dir / "volume" / "default" / "c1"
    directory.unlink()
    (system.directory / "c1").rename(directory)
    system.run("start volume.storage.c1")


def start_a_database(system: System) -> None:
    if "shop" not in system.run("mysql list"):
        databases.up(system.sixfold, "shop", "--replicas", "0")


def stop_database_processes(names: str) -> Callable[[System], object]:
    return lambda system: (start_a_database(system), system.run(f"stop {names}"))


WAVES = {
    "functions": [
        Outage(
            lambda system: system.publish("mails"),
            "failing",
            "notify",
            "the key 'ada' fails with RuntimeError: account is locked",
            "correct the cause",
            lambda system: system.correct("notify"),
        ),
        Outage(
            lambda system: system.publish("entries", "abc"),
            "failing",
            "book",
            "RuntimeError: the ledger is closed",
            "correct the cause",
            lambda system: system.correct("book"),
        ),
        Outage(
            lambda system: system.publish("hooks", [f"tenant-{index % 40}" for index in range(6000)]),
            "blocked",
            "deliver",
            "more of them are behind than it can park",
            "if their calls fail, fix the cause",
            lambda system: system.correct("deliver"),
        ),
        Outage(
            lambda system: system.publish("payments", "ab"),
            "dead letters",
            "charge",
            "2 could not be handled, with PermanentError: the card is [bold]declined",
            "sixfold dlq redrive charge --all",
            lambda system: system.correct("charge"),
        ),
        Outage(
            lambda system: system.run(f"""--app {system.sixfold.app} publish trip.wanted --data '{{"trip": "t"}}'"""),
            "stuck",
            "travel",
            "the run 't' cannot continue: KeyError: 'visa'",
            "sixfold workflows resume travel --all",
            lambda system: system.correct("travel"),
        ),
        Outage(
            halt,
            "halted",
            "ship",
            "Shipped",
            "correct the cause, and start it again",
            lambda system: system.start_function("ship", "pass"),
        ),
        Outage(
            stop_with_a_letter_and_a_lag,
            "stopped",
            "label",
            "label is stopped; lag: 2",
            "start it again",
            lambda system: system.start_function("label", "pass"),
        ),
        Outage(
            is_caused_by_the_previous, "dead letters", "label", "no such address", "sixfold dlq redrive label --all"
        ),
        Outage(pause, "paused", "count", "count is paused", "sixfold resume count"),
    ],
    "services": [
        Outage(
            stop_database_processes("mysql.server.shop"),
            "no writes",
            "Database shop",
            "shop has no primary",
            "sixfold start mysql.server.shop",
        ),
        Outage(
            lambda system: system.push_pipeline("api", "{name: test, category: Build, commands: ['false']}"),
            "failed",
            "Pipeline api",
            "has failed in gate",
            "push a fix",
            lambda system: system.push_pipeline("api", "{name: test, category: Build, commands: ['true']}"),
        ),
        Outage(
            lambda system: system.push_pipeline("web", APPROVAL),
            "waiting",
            "Pipeline web",
            "Add a page) waits for approval",
            "sixfold pipeline approve web/1 --action release",
        ),
        Outage(
            crash_a_node,
            "failing",
            "volume.storage.c1",
            "has ended unexpectedly",
            "correct the cause",
            repair_the_node,
        ),
        Outage(is_caused_by_the_previous, "degraded", "Volume default", "c1 is down", "sixfold start volume.storage"),
        Outage(
            run("stop volume.writer"),
            "stopped",
            "volume.writer",
            "volume.writer is stopped",
            "sixfold start volume.writer",
        ),
    ],
    "quorums": [
        Outage(
            stop_database_processes("mysql.storage.shop.a mysql.storage.shop.b1"),
            "no writes",
            "Database shop",
            "fewer than four copies",
            "sixfold start mysql.storage.shop",
        ),
        Outage(
            run("stop volume.storage.a volume.storage.b1"),
            "no writes",
            "Volume default",
            "a1 is down, a2 is down, b1 is down",
            "sixfold start volume.storage",
        ),
    ],
}


@pytest.fixture(scope="module")
def system(mariadb: object, tmp_path_factory: pytest.TempPathFactory) -> Iterator[System]:  # noqa: F811
    sixfold = Sixfold(tmp_path_factory.mktemp("outages") / "data")
    sixfold.app = Path(shutil.copy(troubled.__file__, sixfold.data_dir.parent / "troubled_copy.py"))
    topics = ("payments", "mails", "entries", "hooks", "visits")
    sixfold.create_topics(*(bus.TopicSpec(name=name, partitions=1) for name in topics))
    with run_detached(sixfold, "--app", str(sixfold.app), "--shared-process"):
        yield System(sixfold, url=system_file.require_gateway_url(sixfold.data_dir))


def check_shown(system: System, outages: Sequence[Outage]) -> None:
    for read in (system.read_overview, system.read_status, system.read_doctor):
        problems = list[Any]()

        def find_all(read: Callable[[], list[Any]] = read, problems: list[Any] = problems) -> bool:
            problems[:] = read()
            return all(outage.find(problems) for outage in outages)

        try:
            eventually_sync(find_all, f"{read.__name__} has all", every_s=1.0)
        except AssertionError as error:
            missing = [outage[1:4] for outage in outages if not outage.find(problems)]
            raise AssertionError(f"{read.__name__} lacks {missing}; it has {problems}") from error
        for outage in outages:
            problem = outage.find(problems)
            assert outage.step in problem["fix"], problem
            assert problem["consequence"], problem
            assert read != system.read_overview or "`" not in str(problem), problem
            assert 0 <= CLOCK.now() - problem["since_ms"] / 1000 < 400, problem
    text = system.run("status")
    assert [part for outage in outages for part in (outage.cause, outage.step) if part not in text] == []


def check_steps(system: System, outages: Sequence[Outage]) -> None:
    for outage in outages:
        outage.correct(system)
        if outage.step.startswith("sixfold "):
            system.run(outage.step)
    subjects = {outage.subject for outage in outages}
    for read in (system.read_overview, system.read_status, system.read_doctor):

        def is_clear(read: Callable[[], list[Any]] = read) -> bool:
            return not any(problem["status"] and problem["subject"] in subjects for problem in read())

        eventually_sync(is_clear, f"{read.__name__} has nothing about {subjects}", every_s=1.0)


def check_what_a_user_sees(system: System) -> None:
    """They may read one of two pipelines, and may not approve."""
    session = boto3.Session("bootstrap", system.secret, region_name="us-east-1")
    iam = session.client("iam", endpoint_url=system.url)
    statements = [
        {"Effect": "Allow", "Action": ["codepipeline:List*", "codepipeline:Get*"], "Resource": "*"},
        {"Effect": "Deny", "Action": "*", "Resource": "arn:aws:codepipeline:*:*:api"},
    ]
    iam.create_user(UserName="ada")
    policy = json.dumps({"Version": "2012-10-17", "Statement": statements})
    iam.put_user_policy(UserName="ada", PolicyName="read", PolicyDocument=policy)
    key = iam.create_access_key(UserName="ada")["AccessKey"]
    iam.close()
    rows = system.read_overview(key["AccessKeyId"], key["SecretAccessKey"])
    assert [(row["subject"], "Approve" in row["fix"]) for row in rows] == [("Pipeline web", False)]
    assert any(row["fix"].startswith("Approve Reject") for row in system.read_overview())


@pytest.mark.parametrize("wave", WAVES)
def test_an_outage_is_shown_everywhere_until_its_next_step_is_taken(system: System, wave: str) -> None:
    outages = WAVES[wave]
    for outage in outages:
        outage.start(system)
    check_shown(system, outages)
    if wave == "functions":
        statuses = {function["name"]: function["status"] for function in system.sixfold.json("status")["functions"]}
        assert [statuses[name] for name in ("notify", "deliver", "label")] == ["failing", "blocked", "stopped"]
        assert "Dead letters of label" in str(system.read_page("dead-letters"))
    elif wave == "services":
        check_what_a_user_sees(system)
    else:
        assert [row["status"] for row in system.read_overview()[:2]] == ["no writes"] * 2, "processes come later"
    check_steps(system, outages)


def test_the_steps_that_skip_an_event_and_start_a_function_run_as_written(tmp_path: Path) -> None:
    sixfold = Sixfold(tmp_path / "data")
    sixfold.app = Path(shutil.copy(troubled.__file__, tmp_path / "troubled_steps.py"))
    topics = ("payments", "mails", "entries", "hooks", "visits")
    sixfold.create_topics(*(bus.TopicSpec(name=name, partitions=1) for name in topics))
    system = System(sixfold)

    def wait_for_commands(cause: str) -> list[str]:
        def find() -> list[Any]:
            return [problem for problem in system.read_status() if re.search(cause, problem["description"])]

        [problem] = eventually_sync(find, f"status has {cause}", every_s=1.0)
        return re.findall("`(.+?)`", problem["fix"])

    with run_detached(sixfold, "--app", str(sixfold.app), "--shared-process", "--only", "schema_registry"):
        system.publish("entries", "abc")
        system.publish("mails")
        assert wait_for_commands("notify: the key") == [], "later offsets may be finished"
        commands = wait_for_commands("book: the key 'a'")
        assert len(commands) == 3
        for command in commands:
            system.run(command)
        wait_for_commands("book: the key 'b' .* entries:0:1")
        system.run("stop functions.shared")
        system.publish("visits")
        assert wait_for_commands("count is (stopped|stalled)") == ["sixfold start functions.shared"]
        assert "sixfold start functions.shared" in str(
            [row for row in system.read_doctor() if row["subject"] == "count"]
        )


def test_a_function_that_has_stalled_because_it_was_stopped_only_needs_a_start() -> None:
    status = FunctionStatus(name="charge", status="stalled", lag=4, ended_at_ms=1)
    process = ProcessStatus(name="functions.charge", state="stopped", functions=("charge",))
    assert [problem.fix for problem in function_problems.find(status, 2, [process])] == [
        "`sixfold start functions.charge`"
    ]


@pytest.mark.kafka
def test_dead_letters_on_kafka_are_shown_without_a_system(
    kafka_bootstrap: str, names: naming.Names, tmp_path: Path
) -> None:
    name = names("label")
    system = System(Sixfold(tmp_path / "data"), f"kafka://{kafka_bootstrap}")
    outage = Outage(
        lambda system: system.publish(f"{name}.in"),
        "dead letters",
        name,
        "no such address",
        f"sixfold dlq redrive {name} --all",
        lambda system: system.correct(f"worker/{name}/worker.py"),
    )
    try:
        output = system.start_function(name, REJECTS, "--port", "0")
        [system.url] = set(re.findall(r"http://127\.0\.0\.1:\d+", output))
        outage.start(system)
        check_shown(system, [outage])
        check_steps(system, [outage])
        terminate(system.workers[name])
    finally:
        system.sixfold.kill()
        asyncio.run(names.delete_all(buses.BusLocation(system.bus_url, tmp_path)))
