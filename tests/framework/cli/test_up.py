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
from tests.framework.cli.commands import Sixfold, read_until, terminate
from tests.support import leftovers
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold import bus
from sixfold.files import system_file
from sixfold.network import credentials

pytestmark = pytest.mark.timeout(180)
ZONE_A = ["volume.storage.a1", "volume.storage.a2"]


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sixfold]:
    """A detached system with an application, which outlives its command. The last test that shares it stops it."""
    cli = Sixfold(tmp_path_factory.mktemp("up") / "data")
    cli.may_fork = False
    cli.data_dir.mkdir(mode=0o755)
    cli.create_topics(bus.TopicSpec(name="order.placed", partitions=1, record_bytes_max=2_000_000))
    started = cli.spawn("--app", str(cli.app), "up", "--port", "0", "--detach", "--json", timeout_s=100)
    assert started.returncode == 0, started.stderr
    assert {process["state"] for process in json.loads(started.stdout)["processes"]} == {"running"}
    yield cli
    cli.run("down")
    cli.kill()


def get_processes(sixfold: Sixfold) -> dict[str, dict[str, Any]]:
    return {process["name"]: process for process in sixfold.json("status")["processes"]}


def read_system_file(sixfold: Sixfold) -> system_file.System:
    system = system_file.read(sixfold.data_dir)
    assert system is not None
    return system


def client(sixfold: Sixfold) -> httpx.Client:
    """Of the operator."""
    bearer = {"Authorization": f"Bearer {credentials.read_token(credentials.bootstrap(sixfold.data_dir))}"}
    return httpx.Client(
        base_url=read_system_file(sixfold).gateway_url, headers=bearer, trust_env=False, timeout=HANG_TIMEOUT_S
    )


def run_doctor(sixfold: Sixfold) -> str:
    return sixfold.run("doctor", "--json", "--port", "0", "--only", "iam").stdout


def get_health(sixfold: Sixfold) -> dict[str, Any]:
    """Returns the health as reported on a new connection."""
    with client(sixfold) as http:
        health: dict[str, Any] = http.get("/health").raise_for_status().json()
        return health


@pytest.mark.slow
def test_the_system_runs_all_processes_once(system: Sixfold) -> None:
    names = set(get_processes(system))
    assert {"functions", "gateway", "volume.writer", *ZONE_A} <= names
    health = get_health(system)
    assert (health["status"], health["processes"]) == ("ok", dict.fromkeys(names, "running"))
    second = system.spawn("up", "--port", "0")
    assert second.returncode == 1
    assert f"pid {read_system_file(system).pid}" in second.stderr
    assert "sixfold down" in second.stderr


@pytest.mark.slow
def test_the_doctor_finds_nothing_in_a_healthy_system(system: Sixfold) -> None:
    results = [
        result for result in system.json("doctor") if result["check"] not in {"disk", "sandbox"}
    ]  # of the machine
    assert {result["status"] for result in results} == {"ok"}, results


@pytest.mark.slow
def test_other_users_of_the_machine_reach_no_file_and_no_socket(system: Sixfold) -> None:
    """Where the data directory was there before and is open, too; they may know where the gateway is and what runs."""
    system.run_ok("git", "create", "web")

    def open_to_others(directory: Path) -> set[str]:
        names = set()
        for path in directory.iterdir():
            with contextlib.suppress(FileNotFoundError):  # it has gone meanwhile
                mode = path.lstat().st_mode
                if stat.S_ISDIR(mode):
                    names |= open_to_others(path) if mode & stat.S_IXOTH else set()
                elif mode & (stat.S_IROTH | stat.S_IWOTH):
                    names.add(path.name)
        return names

    assert open_to_others(system.data_dir) == {"gateway.json", "system.json"}
    token = credentials.read_token(system.data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)
    commands = [Path(f"/proc/{pid}/cmdline") for pid in read_system_file(system).processes.values()]
    assert not [path for path in (*commands, *(system.data_dir / "logs").iterdir()) if token in path.read_text()]


@pytest.mark.slow
def test_the_gateway_knows_the_topics_schemas_and_state_of_a_users_function(system: Sixfold) -> None:
    placed = {"ce-id": "e-1", "ce-source": "/tests", "ce-type": "order.placed", "ce-specversion": "1.0"}
    with client(system) as http:
        for size, status in ((1, 200), (1_500_000, 200), (2_000_000, 413)):
            order = {"order_id": "o-1", "amount_cents": -1, "note": "x" * size}
            response = http.post("/events", json=order, headers=placed)
            assert response.status_code == status, response.text
    assert "2,000,000" in response.json()["detail"]
    assert '"event_type":"order.placed"' in system.run_ok("tail", "system.schemas", "--json")

    def has_dead_letters() -> bool:
        [status] = [function for function in system.json("top", "--once")["functions"] if function["name"] == "accept"]
        return (status["status"], status["attempts"], status["dead_letters"], status["lag"]) == ("ok", 2, 2, 0)

    eventually_sync(has_dead_letters, "top shows what was done")
    assert {"gateway", "accept"} <= set(system.run_ok("status").split())


@pytest.mark.slow
def test_a_prefix_stops_and_starts_several_processes(system: Sixfold) -> None:
    """Health and the doctor report missing ones."""
    assert system.json("stop", "volume.storage.a") == dict.fromkeys(ZONE_A, "stopped")
    assert set(ZONE_A).isdisjoint(read_system_file(system).processes)
    eventually_sync(lambda: get_health(system)["status"] == "degraded", "health says degraded")
    assert "sixfold start volume.storage.a1" in run_doctor(system)
    assert system.json("start", "volume.storage.a") == dict.fromkeys(ZONE_A, "running")
    assert "volume.storage.a1" in system.run_failing("stop", "volume.storage.x", code=2)


@pytest.mark.slow
def test_a_killed_process_is_restarted(system: Sixfold) -> None:
    """The gateway keeps its port."""
    before = get_processes(system)
    url = read_system_file(system).gateway_url
    killed = ("gateway", "volume.storage.b1")
    for name, signal_number in zip(
        killed, (signal.SIGKILL, signal.SIGRTMIN + 1), strict=True
    ):  # the second has no name
        os.kill(before[name]["pid"], signal_number)

    def are_restarted() -> bool:
        now = [get_processes(system)[name] for name in killed]
        return [(process["state"], process["restarts"]) for process in now] == [("running", 1)] * 2

    eventually_sync(are_restarted, "both run again")
    assert read_system_file(system).gateway_url == url
    with client(system) as http:  # the gateway caches the health, and may have seen a process that was starting
        eventually_sync(lambda: http.get("/health").json()["status"] == "ok", "the system is healthy")
    log = (system.data_dir / "logs" / "supervisor.log").read_text()
    assert "process_restarts" in log
    assert "killed by SIGKILL" in log


@pytest.mark.slow
def test_the_doctor_finds_a_process_that_crashes_at_each_start(system: Sixfold) -> None:
    system.run_ok("stop", "volume.storage.a1")
    node_dir = system.data_dir / "volume" / "default" / "a1"
    node_dir.rename(node_dir.with_name("moved"))
    node_dir.touch()
    system.run("start", "volume.storage.a1")
    eventually_sync(
        lambda: re.search(r"a1 has ended unexpectedly.*a1\.log", run_doctor(system), re.DOTALL), "it is found"
    )
    system.run_ok("stop", "volume.storage.a1")
    node_dir.unlink()
    node_dir.with_name("moved").rename(node_dir)
    system.run_ok("start", "volume.storage.a1")


@pytest.mark.slow
def test_the_system_restarts_after_its_supervisor_was_killed_and_stops_completely(system: Sixfold) -> None:
    before = read_system_file(system)
    os.kill(before.pid, signal.SIGKILL)
    eventually_sync(lambda: not leftovers.find_file_holders(system.data_dir), "all others end with it")
    assert "ended without a shutdown" in run_doctor(system)
    again = system.start("up", "--only", "iam", "--port", before.gateway_url.rpartition(":")[2])
    output = read_until(again, "Next")
    running = get_processes(system)
    assert f"Sixfold is up: {len(running)} of {len(running)} processes ready" in output
    assert {process["state"] for process in running.values()} == {"running"}
    assert system.json("down") == {"stopped": True}
    again.communicate(timeout=HANG_TIMEOUT_S)
    assert again.returncode == 0
    assert not leftovers.find_file_holders(system.data_dir)
    assert not (system.data_dir / "system.json").exists()
    assert not (system.data_dir / "run" / "control.sock").exists()


@pytest.mark.slow
def test_up_rejects_an_application_that_lacks_an_ordering(sixfold: Sixfold, tmp_path: Path) -> None:
    app = tmp_path / "careless_shop.py"
    app.write_text(
        (Path(__file__).parents[1] / "dashboard/shop.py").read_text().replace('ordering="partition"', "ordering=None")
    )
    result = sixfold.spawn("--app", str(app), "up", "--port", "0")
    assert result.returncode == 1
    assert "ship has state and no ordering=" in result.stderr


@pytest.mark.slow
def test_up_detached_opens_the_dashboard(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "of-another-system")
    assert "needs the gateway" in sixfold.run_failing("up", "--dashboard", "--without", "gateway", code=2)
    try:
        started = sixfold.spawn("up", "--only", "iam", "--port", "0", "--detach", "--dashboard", "--json")
        status, link = map(json.loads, started.stdout.splitlines())
        assert link["url"].startswith(f"{status['gateway_url']}/dashboard/#ticket=")
    finally:
        sixfold.run("down")


@pytest.mark.slow
def test_up_reports_a_used_port_and_a_missing_sandbox(sixfold: Sixfold, bubblewrap_fails: None) -> None:
    with socket.socket() as occupied:
        occupied.bind(("127.0.0.1", 0))
        occupied.listen()
        port = str(occupied.getsockname()[1])
        for args in ([], ["--detach"]):
            result = sixfold.spawn("up", "--only", "deploy", "--port", port, *args)
            assert result.returncode == 1
            assert f"port {port} on 127.0.0.1 is in use" in result.stderr
            assert "--port" in result.stderr
            assert "Not protected: deployment hooks have no sandbox" in result.stderr
            assert "bubblewrap cannot work here (no user namespaces)" in result.stderr
    assert not (sixfold.data_dir / "system.json").exists()
    assert stat.S_IMODE(sixfold.data_dir.stat().st_mode) == 0o700, "it is private before anything is in it"


@pytest.mark.slow
@pytest.mark.long
def test_of_two_detached_starts_the_second_waits_and_shows_only_its_own_error(sixfold: Sixfold) -> None:
    def start() -> subprocess.CompletedProcess[str]:
        result = sixfold.spawn("up", "--detach", "--only", "iam", "--port", "0")
        assert list((sixfold.data_dir / "run").glob("gateway*.ready"))
        return result

    sixfold.may_fork = False
    try:
        with ThreadPoolExecutor(2) as pool:
            results = [future.result() for future in [pool.submit(start), pool.submit(start)]]
    finally:
        sixfold.run("down")

    [failed] = [result for result in results if result.returncode]
    assert "error: Sixfold is already running" in failed.stderr
    assert "gateway starting" not in failed.stderr


@pytest.mark.slow
def test_a_detached_system_keeps_no_pipe_and_no_colour_of_its_caller(sixfold: Sixfold) -> None:
    """A tool such as make waits until all have closed its pipes."""
    (reading, writing) = os.pipe()
    (terminal, slave_fd) = pty.openpty()
    sixfold.rewrite(sixfold.app.read_text() + '\nprint("this is not the status")\n')
    command = [*sixfold.command, "up", "--detach", "--only", "iam", "--port", "0", "--app", str(sixfold.app)]
    options: dict[str, Any] = {
        "env": {**sixfold.environment, "TERM": "xterm"},
        "stderr": slave_fd,
        "timeout": 2 * HANG_TIMEOUT_S,
    }
    try:
        closing = ["sh", "-c", 'exec "$@" <&- 2>&-', "sh", *command]  # some callers close what they do not need
        subprocess.run(closing, pass_fds=[writing], check=True, **options)
        assert {process["state"] for process in get_processes(sixfold).values()} == {"running"}
        os.close(writing)
        os.set_blocking(reading, False)
        assert os.read(reading, 1) == b""
        assert subprocess.run(command, check=False, **options).returncode == 1
        output = (sixfold.data_dir / "logs" / "up.log").read_text()
        assert "error: Sixfold is already running" in output
    finally:
        sixfold.run("down")
        for descriptor in (reading, terminal, slave_fd):
            os.close(descriptor)


def test_dry_run_shows_the_processes_and_starts_none(sixfold: Sixfold) -> None:
    names = [
        process["name"]
        for process in sixfold.json("up", "--dry-run", "--only", "git, volume", "--without", "volume.storage")
    ]
    assert {"functions", "gateway", "volume.writer"} <= set(names)
    assert not [name for name in names if name.startswith("volume.storage")]
    assert not (sixfold.data_dir / "run").exists()


@pytest.mark.slow
@pytest.mark.integrity
def test_gateways_that_share_a_port_create_a_user_once_and_replace_each_other(sixfold: Sixfold) -> None:
    up = sixfold.start("up", "--port", "0", "--gateways", "2", "--only", "kms,iam")
    read_until(up, "Next")
    session = boto3.Session("bootstrap", credentials.read_token(credentials.bootstrap(sixfold.data_dir)), None, "local")
    config = botocore.config.Config(retries={"total_max_attempts": 1})
    url = read_system_file(sixfold).gateway_url
    keys, people = (
        [session.client(service, endpoint_url=url, config=config) for _ in range(12)] for service in ("kms", "iam")
    )

    def create_user(client: Any, name: str) -> str:
        try:
            client.create_user(UserName=name)
        except ClientError as error:
            return str(error.response["Error"]["Code"])
        return "made"

    with ThreadPoolExecutor(12) as pool:
        key = keys[0].create_key()["KeyMetadata"]["KeyId"]
        blobs = list(pool.map(lambda kms: kms.encrypt(KeyId=key, Plaintext=b"secret")["CiphertextBlob"], keys))
        responses = pool.map(lambda kms, blob: kms.decrypt(CiphertextBlob=blob), keys, reversed(blobs))
        assert {response["Plaintext"] for response in responses} == {b"secret"}
        for name in ("alice", "bob", "carol"):
            assert collections.Counter(pool.map(create_user, people, [name] * 12)) == {
                "made": 1,
                "EntityAlreadyExists": 11,
            }
    totals = []

    def are_all_counted() -> bool:
        with client(sixfold) as http:  # a new connection, so either gateway answers
            counts = re.findall(r'requests_total\{method="POST",.*,status="200"\} (\d+)', http.get("/metrics").text)
        totals.append(sum(map(int, counts)))
        return len(counts) == 2 and totals.count(1 + 12 + 12 + 3) >= 6

    eventually_sync(are_all_counted, "each had a part in it, and reports the counts of both")
    assert totals == sorted(totals), "counters never decrease"
    os.kill(read_system_file(sixfold).processes["gateway.2"], signal.SIGKILL)
    eventually_sync(
        lambda: [get_processes(sixfold)["gateway.2"][n] for n in ("state", "restarts")] == ["running", 1], "it is back"
    )
    sixfold.run_ok("stop", "gateway.1")
    for _ in range(10):
        assert get_health(sixfold)["processes"]["gateway.2"] == "running"
    terminate(up, signal.SIGINT)
