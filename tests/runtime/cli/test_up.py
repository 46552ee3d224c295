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
    """A detached system, which outlives its command. The last of the tests that share it stops it."""
    made = Sixfold(tmp_path_factory.mktemp("up") / "data")
    started = made.spawn("up", "--port", "0", "--detach", "--json", timeout_s=100)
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


def client(sixfold: Sixfold, **headers: str) -> httpx.Client:
    return httpx.Client(base_url=recorded(sixfold).gateway_url, headers=headers, trust_env=False, timeout=20)


def health(sixfold: Sixfold) -> dict[str, Any]:
    """As a new connection is told."""
    with client(sixfold) as asking:
        found: dict[str, Any] = asking.get("/health").raise_for_status().json()
        return found


def test_the_system_runs_all_processes_once(system: Sixfold) -> None:
    names = set(processes(system))
    assert {"functions", "gateway", "volume.writer", *ZONE_A} <= names
    found = health(system)
    assert (found["status"], found["processes"]) == ("ok", dict.fromkeys(names, "running"))
    second = system.spawn("up", "--port", "0")
    assert second.returncode == 1
    assert f"pid {recorded(system).pid}" in second.stderr
    assert "sixfold down" in second.stderr
    assert system.data_dir.stat().st_mode & 0o777 == 0o700, "the folder is the user's alone"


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


def test_a_prefix_stops_and_starts_several_processes(system: Sixfold) -> None:
    """Health reports missing ones."""
    assert system.json("stop", "volume.storage.a") == dict.fromkeys(ZONE_A, "stopped")
    assert set(ZONE_A).isdisjoint(recorded(system).processes)
    eventually(lambda: health(system)["status"] == "degraded", "health says degraded")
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


def test_the_system_restarts_after_its_supervisor_was_killed_and_stops_completely(system: Sixfold) -> None:
    before = recorded(system)
    os.kill(before.pid, signal.SIGKILL)
    eventually(lambda: not leftovers.holders_of(system.data_dir), "all others end with it")
    again = system.start("up", "--port", before.gateway_url.rpartition(":")[2])
    said, running = until(again, "Next"), processes(system)
    assert f"Sixfold is up: {len(running)} of {len(running)} processes ready" in said
    assert {each["state"] for each in running.values()} == {"running"}
    assert system.json("down") == {"stopped": True}
    again.communicate(timeout=30)
    assert again.returncode == 0
    assert not leftovers.holders_of(system.data_dir)
    assert not (system.data_dir / "system.json").exists()
    assert not (system.data_dir / "run" / "control.sock").exists()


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


def test_a_detached_system_keeps_no_pipe_and_no_colour_of_its_caller(sixfold: Sixfold) -> None:
    """A tool such as make waits until all have closed its pipes."""
    (reading, writing), (terminal, theirs) = os.pipe(), pty.openpty()
    command = [*sixfold.command, "up", "--detach", "--only", "iam", "--port", "0"]
    options: dict[str, Any] = {"env": {**sixfold.environment, "TERM": "xterm"}, "stderr": theirs, "timeout": 100}
    try:
        with (sixfold.data_dir.parent / "output").open("w") as output:
            subprocess.run(command, pass_fds=[writing], stdout=output, check=True, **options)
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
    names = [each["name"] for each in sixfold.json("up", "--dry-run", "--without", "volume.storage")]
    assert {"functions", "gateway", "volume.writer"} <= set(names)
    assert not [name for name in names if name.startswith("volume.storage")]
    few = [each["name"] for each in sixfold.json("up", "--dry-run", "--only", "git, pipeline")]
    assert few == ["functions", "gateway"]
    assert not (sixfold.data_dir / "run").exists()


BOTH = ["gateway.1", "gateway.2"]
CLIENTS = 12
_ANSWERED = re.compile(r'sixfold_gateway_requests_total\{method="(\w+)",status="(\d+)",process="([^"]+)"\} (\d+)')


def answered(sixfold: Sixfold, method: str, status: int) -> dict[str, int]:
    """Requests by gateway, as reported on a new connection."""
    token = credentials.token(credentials.bootstrap(sixfold.data_dir))
    with client(sixfold, Authorization=f"Bearer {token}") as asking:
        found = _ANSWERED.findall(asking.get("/metrics").text)
    return {process: int(count) for *which, process, count in found if which == [method, str(status)]}


def _clients_are_shared_out_and_each_gateway_tells_the_counts_of_both(sixfold: Sixfold) -> None:
    with contextlib.ExitStack() as stack:
        for each in [stack.enter_context(client(sixfold)) for _ in range(CLIENTS)] * 2:
            assert each.get("/no").status_code == 401
    seen = 0

    def all_told() -> dict[str, int]:
        nonlocal seen
        found = answered(sixfold, "GET", 401)
        assert sum(found.values()) >= seen
        seen = sum(found.values())
        return found if seen == 2 * CLIENTS else {}

    for _ in range(6):
        found = eventually(all_told, "all calls are counted")
        assert set(found) == set(BOTH)
        assert min(found.values()) >= CLIENTS // 3


def _what_is_made_at_one_gateway_is_there_at_the_other_at_once_and_once_only(sixfold: Sixfold) -> None:
    token = credentials.token(credentials.bootstrap(sixfold.data_dir))
    session = boto3.Session("bootstrap", token, region_name="eu-north-1")
    config, url = botocore.config.Config(retries={"total_max_attempts": 1}), recorded(sixfold).gateway_url
    keys, people = (
        [session.client(service, endpoint_url=url, config=config) for _ in range(CLIENTS)] for service in ("kms", "iam")
    )

    def make(client: Any, name: str) -> str:
        try:
            client.create_user(UserName=name)
        except ClientError as error:
            return str(error.response["Error"]["Code"])
        return "made"

    with ThreadPoolExecutor(CLIENTS) as pool:
        for maker in keys[:3]:
            key = maker.create_key()["KeyMetadata"]["KeyId"]
            sealed = list(pool.map(lambda each: each.encrypt(KeyId=key, Plaintext=b"secret"), keys))  # noqa: B023
            blobs = [each["CiphertextBlob"] for each in reversed(sealed)]
            opened = pool.map(lambda each, blob: each.decrypt(CiphertextBlob=blob), keys, blobs)
            assert {each["Plaintext"] for each in opened} == {b"secret"}
        for name in ("alice", "bob", "carol"):
            made = collections.Counter(pool.map(make, people, [name] * CLIENTS))
            assert made == {"made": 1, "EntityAlreadyExists": CLIENTS - 1}
    eventually(lambda: set(answered(sixfold, "POST", 200)) == set(BOTH), "each had a part in it")


def _new_connections_are_answered_while_a_gateway_is_stopped_or_killed(sixfold: Sixfold) -> None:
    assert sixfold.json("stop", "gateway.1") == {"gateway.1": "stopped"}
    for _ in range(10):
        assert health(sixfold)["processes"]["gateway.1"] != "running"
    assert sixfold.json("start", "gateway") == dict.fromkeys(BOTH, "running")
    os.kill(recorded(sixfold).processes["gateway.2"], signal.SIGKILL)

    def back() -> bool:
        health(sixfold)
        now = processes(sixfold)["gateway.2"]
        return (now["state"], now["restarts"]) == ("running", 1)

    eventually(back, "it runs again")
    assert sixfold.json("stop", "gateway") == dict.fromkeys(BOTH, "stopped")


@pytest.mark.slow
def test_several_gateways_share_a_port(sixfold: Sixfold) -> None:
    up = sixfold.start("up", "--port", "0", "--gateways", "2", "--without", "volume", "--without", "deploy.agent")
    until(up, "Next")
    _clients_are_shared_out_and_each_gateway_tells_the_counts_of_both(sixfold)
    _what_is_made_at_one_gateway_is_there_at_the_other_at_once_and_once_only(sixfold)
    _new_connections_are_answered_while_a_gateway_is_stopped_or_killed(sixfold)
    end(up, signal.SIGINT)


def test_a_gateway_knows_the_functions_of_a_user(sixfold: Sixfold, app: list[str]) -> None:
    """Their lag, the size limits of their topics, and their schemas."""
    sixfold.make(bus.TopicSpec(name="order.placed", partitions=1, record_bytes_max=2_000_000))
    token = credentials.token(credentials.bootstrap(sixfold.data_dir))
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    gateway = sixfold.start(*app, "run", "gateway", "--port", str(port))
    until(gateway, "ready")
    placed = {"ce-id": "e-1", "ce-source": "/tests", "ce-type": "order.placed", "ce-specversion": "1.0"}
    bearer = {"Authorization": f"Bearer {token}"}
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=bearer, trust_env=False) as asking:
        for size, status in ((1, 200), (1_500_000, 200), (2_000_000, 413)):
            order = {"order_id": "o-1", "amount_cents": 1, "note": "x" * size}
            answer = asking.post("/events", json=order, headers=placed)
            assert answer.status_code == status, answer.text
        assert "2,000,000" in answer.json()["detail"]
        shown = sixfold.good("tail", "system.schemas", "--json").splitlines()
        assert [json.loads(line)["data"]["event_type"] for line in shown] == ["order.placed"]
        lag = 'sixfold_function_lag_records{function="accept",topic="order.placed",partition="0"} 2'
        eventually(lambda: lag in asking.get("/metrics").text.splitlines(), "the lag is asked for every few seconds")
    end(gateway)
