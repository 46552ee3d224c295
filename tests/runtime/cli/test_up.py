"""`sixfold up`: the whole system."""

from __future__ import annotations

import collections
import contextlib
import json
import os
import pty
import re
import signal
import socket
import stat
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import boto3
import botocore.config
import httpx
import pytest
from botocore.exceptions import ClientError
from tests.runtime.cli.commands import Sixfold, end, eventually, until
from tests.support import leftovers

from sixfold import bus
from sixfold.files import credentials, system_file

pytestmark = pytest.mark.timeout(180)
ZONE_A = ["volume.storage.a1", "volume.storage.a2"]


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sixfold]:
    """A detached system with an application, which outlives its command. The last test that shares it stops it."""
    made = Sixfold(tmp_path_factory.mktemp("up") / "data")
    made.data_dir.mkdir(mode=0o755)
    made.make(bus.TopicSpec(name="order.placed", partitions=1, record_bytes_max=2_000_000))
    started = made.spawn("--app", str(made.app), "up", "--port", "0", "--detach", "--json", timeout_s=100)
    assert started.returncode == 0, started.stderr
    assert {each["state"] for each in json.loads(started.stdout)["processes"]} == {"running"}
    yield made
    made.run("down")
    made.kill()


def processes(sixfold: Sixfold) -> dict[str, dict[str, Any]]:
    return {each["name"]: each for each in sixfold.json("status")["processes"]}


def recorded(sixfold: Sixfold) -> system_file.System:
    found = system_file.read(sixfold.data_dir)
    assert found is not None
    return found


def client(sixfold: Sixfold) -> httpx.Client:
    """Of the operator."""
    bearer = {"Authorization": f"Bearer {credentials.token(credentials.bootstrap(sixfold.data_dir))}"}
    return httpx.Client(base_url=recorded(sixfold).gateway_url, headers=bearer, trust_env=False, timeout=20)


def diagnosis(sixfold: Sixfold) -> str:
    return sixfold.run("doctor", "--json", "--port", "0", "--only", "iam").stdout


def health(sixfold: Sixfold) -> dict[str, Any]:
    """As a new connection is told."""
    with client(sixfold) as asking:
        found: dict[str, Any] = asking.get("/health").raise_for_status().json()
        return found


@pytest.mark.slow
def test_the_system_runs_all_processes_once(system: Sixfold) -> None:
    names = set(processes(system))
    assert {"functions", "gateway", "volume.writer", *ZONE_A} <= names
    found = health(system)
    assert (found["status"], found["processes"]) == ("ok", dict.fromkeys(names, "running"))
    second = system.spawn("up", "--port", "0")
    assert second.returncode == 1
    assert f"pid {recorded(system).pid}" in second.stderr
    assert "sixfold down" in second.stderr


def test_the_doctor_finds_nothing_in_a_healthy_system(system: Sixfold) -> None:
    results = [each for each in system.json("doctor") if each["check"] not in {"disk", "sandbox"}]  # of the machine
    assert {each["status"] for each in results} == {"ok"}, results


def test_other_users_of_the_machine_reach_no_file_and_no_socket(system: Sixfold) -> None:
    """Where the data folder was there before and is open, too; they may know where the gateway is and what runs."""
    system.good("git", "create", "web")

    def open_to_others(folder: Path) -> set[str]:
        found = set()
        for path in folder.iterdir():
            with contextlib.suppress(FileNotFoundError):  # it has gone meanwhile
                mode = path.lstat().st_mode
                if stat.S_ISDIR(mode):
                    found |= open_to_others(path) if mode & stat.S_IXOTH else set()
                elif mode & (stat.S_IROTH | stat.S_IWOTH):
                    found.add(path.name)
        return found

    assert open_to_others(system.data_dir) == {"gateway.json", "system.json"}
    token = credentials.token(system.data_dir / credentials.FOLDER / credentials.BOOTSTRAP)
    commands = [Path(f"/proc/{pid}/cmdline") for pid in recorded(system).processes.values()]
    assert not [path for path in (*commands, *(system.data_dir / "logs").iterdir()) if token in path.read_text()]


@pytest.mark.slow
def test_the_gateway_knows_the_topics_schemas_and_state_of_a_users_function(system: Sixfold) -> None:
    placed = {"ce-id": "e-1", "ce-source": "/tests", "ce-type": "order.placed", "ce-specversion": "1.0"}
    with client(system) as asking:
        for size, status in ((1, 200), (1_500_000, 200), (2_000_000, 413)):
            order = {"order_id": "o-1", "amount_cents": -1, "note": "x" * size}
            answer = asking.post("/events", json=order, headers=placed)
            assert answer.status_code == status, answer.text
    assert "2,000,000" in answer.json()["detail"]
    assert '"event_type":"order.placed"' in system.good("tail", "system.schemas", "--json")

    def parked() -> bool:
        [found] = [each for each in system.json("top", "--once")["functions"] if each["name"] == "accept"]
        return (found["status"], found["attempts"], found["dead_letters"], found["lag"]) == ("ok", 2, 2, 0)

    eventually(parked, "top shows what was done")
    assert {"gateway", "accept"} <= set(system.good("status").split())


def test_a_prefix_stops_and_starts_several_processes(system: Sixfold) -> None:
    """Health and the doctor report missing ones."""
    assert system.json("stop", "volume.storage.a") == dict.fromkeys(ZONE_A, "stopped")
    assert set(ZONE_A).isdisjoint(recorded(system).processes)
    eventually(lambda: health(system)["status"] == "degraded", "health says degraded")
    assert "sixfold start volume.storage.a1" in diagnosis(system)
    assert system.json("start", "volume.storage.a") == dict.fromkeys(ZONE_A, "running")
    assert "volume.storage.a1" in system.bad("stop", "volume.storage.x", code=2)


def test_a_killed_process_is_restarted(system: Sixfold) -> None:
    """The gateway keeps its port."""
    before, url = processes(system), recorded(system).gateway_url
    killed = ("gateway", "volume.storage.b1")
    for name, number in zip(killed, (signal.SIGKILL, signal.SIGRTMIN + 1), strict=True):  # the second has no name
        os.kill(before[name]["pid"], number)

    def back() -> bool:
        now = [processes(system)[name] for name in killed]
        return [(each["state"], each["restarts"]) for each in now] == [("running", 1)] * 2

    eventually(back, "both run again")
    assert (health(system)["status"], recorded(system).gateway_url) == ("ok", url)
    log = (system.data_dir / "logs" / "supervisor.log").read_text()
    assert "process_restarts" in log
    assert "killed by SIGKILL" in log


def test_the_doctor_finds_a_process_that_crashes_at_each_start(system: Sixfold) -> None:
    system.good("stop", "volume.storage.a1")
    copy = system.data_dir / "volume" / "default" / "a1"
    copy.rename(copy.with_name("moved"))
    copy.touch()
    system.run("start", "volume.storage.a1")
    eventually(lambda: re.search(r"a1 has ended unexpectedly.*a1\.log", diagnosis(system), re.DOTALL), "it is found")


def test_the_system_restarts_after_its_supervisor_was_killed_and_stops_completely(system: Sixfold) -> None:
    before = recorded(system)
    os.kill(before.pid, signal.SIGKILL)
    eventually(lambda: not leftovers.holders_of(system.data_dir), "all others end with it")
    assert "ended without a shutdown" in diagnosis(system)
    again = system.start("up", "--only", "iam", "--port", before.gateway_url.rpartition(":")[2])
    said, running = until(again, "Next"), processes(system)
    assert f"Sixfold is up: {len(running)} of {len(running)} processes ready" in said
    assert {each["state"] for each in running.values()} == {"running"}
    assert system.json("down") == {"stopped": True}
    again.communicate(timeout=30)
    assert again.returncode == 0
    assert not leftovers.holders_of(system.data_dir)
    assert not (system.data_dir / "system.json").exists()
    assert not (system.data_dir / "run" / "control.sock").exists()


@pytest.mark.slow
def test_up_detached_opens_the_dashboard(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "of-another-system")
    assert "needs the gateway" in sixfold.bad("up", "--dashboard", "--without", "gateway", code=2)
    try:
        started = sixfold.spawn("up", "--only", "iam", "--port", "0", "--detach", "--dashboard", "--json")
        status, link = map(json.loads, started.stdout.splitlines())
        assert link["url"].startswith(f"{status['gateway_url']}/dashboard/#ticket=")
    finally:
        sixfold.run("down")


@pytest.mark.slow
def test_up_reports_a_used_port_and_a_missing_sandbox(sixfold: Sixfold, bubblewrap_fails: None) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = str(taken.getsockname()[1])
        for words in ([], ["--detach"]):
            done = sixfold.spawn("up", "--only", "deploy", "--port", port, *words)
            assert done.returncode == 1
            assert f"port {port} on 127.0.0.1 is in use" in done.stderr
            assert "--port" in done.stderr
            assert "Not protected: deployment hooks have no sandbox" in done.stderr
            assert "bubblewrap cannot work here (no user namespaces)" in done.stderr
    assert not (sixfold.data_dir / "system.json").exists()
    assert stat.S_IMODE(sixfold.data_dir.stat().st_mode) == 0o700, "it is private before anything is in it"


@pytest.mark.slow
def test_a_detached_system_keeps_no_pipe_and_no_colour_of_its_caller(sixfold: Sixfold) -> None:
    """A tool such as make waits until all have closed its pipes."""
    (reading, writing), (terminal, theirs) = os.pipe(), pty.openpty()
    sixfold.rewrite(sixfold.app.read_text() + '\nprint("this is not the status")\n')
    command = [*sixfold.command, "up", "--detach", "--only", "iam", "--port", "0", "--app", str(sixfold.app)]
    options: dict[str, Any] = {"env": {**sixfold.environment, "TERM": "xterm"}, "stderr": theirs, "timeout": 100}
    try:
        closing = ["sh", "-c", 'exec "$@" <&- 2>&-', "sh", *command]  # some callers close what they do not need
        subprocess.run(closing, pass_fds=[writing], check=True, **options)
        assert {each["state"] for each in processes(sixfold).values()} == {"running"}
        os.close(writing)
        os.set_blocking(reading, False)
        assert os.read(reading, 1) == b""
        assert subprocess.run(command, check=False, **options).returncode == 1
        said = (sixfold.data_dir / "logs" / "up.log").read_text()
        assert "error: Sixfold is already running" in said
    finally:
        sixfold.run("down")
        for descriptor in (reading, terminal, theirs):
            os.close(descriptor)


def test_dry_run_shows_the_processes_and_starts_none(sixfold: Sixfold) -> None:
    names = [
        each["name"] for each in sixfold.json("up", "--dry-run", "--only", "git, volume", "--without", "volume.storage")
    ]
    assert {"functions", "gateway", "volume.writer"} <= set(names)
    assert not [name for name in names if name.startswith("volume.storage")]
    assert not (sixfold.data_dir / "run").exists()


@pytest.mark.slow
def test_gateways_that_share_a_port_create_a_user_once_and_replace_each_other(sixfold: Sixfold) -> None:
    up = sixfold.start("up", "--port", "0", "--gateways", "2", "--only", "kms,iam")
    until(up, "Next")
    session = boto3.Session("bootstrap", credentials.token(credentials.bootstrap(sixfold.data_dir)), None, "local")
    config, url = botocore.config.Config(retries={"total_max_attempts": 1}), recorded(sixfold).gateway_url
    keys, people = (
        [session.client(service, endpoint_url=url, config=config) for _ in range(12)] for service in ("kms", "iam")
    )

    def make(client: Any, name: str) -> str:
        try:
            client.create_user(UserName=name)
        except ClientError as error:
            return str(error.response["Error"]["Code"])
        return "made"

    with ThreadPoolExecutor(12) as pool:
        key = keys[0].create_key()["KeyMetadata"]["KeyId"]
        blobs = list(pool.map(lambda each: each.encrypt(KeyId=key, Plaintext=b"secret")["CiphertextBlob"], keys))
        opened = pool.map(lambda each, blob: each.decrypt(CiphertextBlob=blob), keys, reversed(blobs))
        assert {each["Plaintext"] for each in opened} == {b"secret"}
        for name in ("alice", "bob", "carol"):
            assert collections.Counter(pool.map(make, people, [name] * 12)) == {"made": 1, "EntityAlreadyExists": 11}
    totals = []

    def all_counted() -> bool:
        with client(sixfold) as asking:  # a new connection, so either gateway answers
            counts = re.findall(r'requests_total\{method="POST",status="200",.*\} (\d+)', asking.get("/metrics").text)
        totals.append(sum(map(int, counts)))
        return len(counts) == 2 and totals.count(1 + 12 + 12 + 3) >= 6

    eventually(all_counted, "each had a part in it, and reports the counts of both")
    assert totals == sorted(totals), "counters never decrease"
    os.kill(recorded(sixfold).processes["gateway.2"], signal.SIGKILL)
    eventually(
        lambda: [processes(sixfold)["gateway.2"][n] for n in ("state", "restarts")] == ["running", 1], "it is back"
    )
    sixfold.good("stop", "gateway.1")
    for _ in range(10):
        assert health(sixfold)["processes"]["gateway.2"] == "running"
    end(up, signal.SIGINT)
