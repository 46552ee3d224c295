"""Sixfold without the calls that some Pythons and operating systems lack. `tests/support/macos` simulates macOS."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from tests.framework.cli.commands import ORDER, Sixfold, read_until, terminate
from tests.support import leftovers
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold import bus
from sixfold.bus import embedded
from sixfold.bus.base import BusError
from sixfold.files import system_file
from sixfold.machine import platform
from sixfold.network import credentials
from sixfold.supervisor import spawn

ROOT = Path(__file__).parents[3]
LONG_NAME = "long" * 30


@pytest.fixture
def macos(monkeypatch: pytest.MonkeyPatch) -> None:
    """Child processes run on the simulation of macOS."""
    monkeypatch.setenv("PYTHONPATH", f"{ROOT / 'tests' / 'support' / 'macos'}{os.pathsep}{ROOT}")


@pytest.fixture
def sixfold(macos: None, tmp_path: Path) -> Iterator[Sixfold]:
    """Commands on a data directory whose path is too long for the address of a socket."""
    commands = Sixfold(tmp_path / LONG_NAME)
    yield commands
    commands.run("down")
    commands.kill()


def run_python(*arguments: str) -> str:
    result = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=False, cwd=ROOT)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def succeed(sixfold: Sixfold, *args: str) -> str:
    result = sixfold.spawn(*args, timeout_s=200)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_linux_features_work_on_a_python_that_was_built_without_them(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("os.pidfd_open", "os.P_PIDFD", "os.memfd_create", "signal.pidfd_send_signal"):
        monkeypatch.delattr(name, raising=False)
    assert spawn.supports_fork_server()
    with open(platform.create_memory_file("test"), "wb", buffering=0) as file:
        file.write(b"secret")
        assert platform.get_descriptor_path(file.fileno()).read_bytes() == b"secret"
        assert not os.get_inheritable(file.fileno())
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child,
        open(platform.open_process(child.pid), "rb") as process,
    ):
        assert select.select([process], [], [], 0)[0] == []
        platform.signal_process(process.fileno(), signal.SIGKILL)
        assert select.select([process], [], [], 30)[0] == [process]
        assert child.wait() == -signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            platform.signal_process(process.fileno(), signal.SIGKILL)


@pytest.mark.parametrize(("code", "is_fallback"), [(errno.ENOTSUP, True), (errno.EIO, False)])
def test_full_sync_falls_back_only_if_the_file_system_lacks_it(
    code: int, is_fallback: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_descriptor: int, _command: int) -> None:
        raise OSError(code, os.strerror(code))

    synced: list[int] = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    with (tmp_path / "file").open("wb") as file:
        if is_fallback:
            platform.sync_data(file.fileno())
        else:
            with pytest.raises(OSError, match="Input/output error"):
                platform.sync_data(file.fileno())
    assert len(synced) == is_fallback


async def test_the_log_serves_no_peer_that_it_cannot_identify(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with bus.open_bus("embedded:", data_dir=tmp_path) as owner:
        await owner.topics()
        monkeypatch.delattr(socket, "SO_PEERCRED")
        with pytest.raises(BusError, match="SO_PEERCRED or LOCAL_PEERCRED"):
            async with bus.open_bus("embedded:", data_dir=tmp_path):
                pass
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(HANG_TIMEOUT_S)
            client.connect(str(embedded.get_socket_path(tmp_path / "bus")))
            assert client.recv(1) == b""


FALLBACKS = """
import os, select, socket, subprocess, sys
from pathlib import Path
from sixfold.machine import platform
from sixfold.supervisor import spawn

assert not spawn.supports_fork_server()

ours, theirs = socket.socketpair()
assert platform.peer_credentials(ours) == (os.getpid(), os.geteuid())

with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
    ended = platform.watch_child(child)
    assert not select.select([ended], [], [], 0)[0]
    child.stdin.close()
    assert select.select([ended], [], [], 30)[0]

with socket.socket() as tcp:
    platform.set_keepalive(tcp, idle_s=5, timeout_s=15)
    assert tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPALIVE) == 5
    assert tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) == 10

os.chdir(sys.argv[1])
for mode, is_bound in ((0o755, False), (0o700, True)):
    os.chmod(".", mode)
    with socket.socket(socket.AF_UNIX) as listener:
        try:
            platform.bind_private(listener, Path("listener"))
        except OSError:
            pass
    assert os.path.exists("listener") == is_bound
assert os.stat("listener").st_mode & 0o777 == 0o600
"""


@pytest.mark.usefixtures("macos")
def test_fallbacks_on_simulated_macos(tmp_path: Path) -> None:
    run_python("-c", FALLBACKS, str(tmp_path))


SERVICES = """
from pathlib import Path
from sixfold.machine import platform
from sixfold_functions.deploy.agent import state_directory
from sixfold_functions.mysql.engine import engine
from sixfold_functions.pipeline.build import isolation
from sixfold_functions.shared.root_key import unseal_secrets

here = Path()
for start in (
    engine.find_programs,
    state_directory.open_pinned(here, here).__enter__,
    lambda: isolation.plan(here, "run", here, None, None, ()),
    lambda: unseal_secrets.make_directory(here),
):
    try:
        start()
    except platform.UnsupportedPlatformError as error:
        print(error)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("macos")
def test_services_that_need_linux_say_so_on_simulated_macos() -> None:
    subjects = [line.partition(" needs Linux")[0] for line in run_python("-c", SERVICES).splitlines()]
    assert subjects == ["a MySQL database", "a deployment", "a build", "keeping the secret that unseals the root key"]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("macos")
def test_harness_and_channels_work_on_simulated_macos() -> None:
    tests = ("tests/framework/testing/test_harness.py", "tests/framework/bus/embedded/test_channel.py")
    with tempfile.TemporaryDirectory() as directory:  # tmp_path is too long for the sockets that the tests expect
        run_python("-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "not kafka", f"--basetemp={directory}", *tests)


BUSY_HANDLERS = """
import os, time
from sixfold import Event, function


class JobStarted(Event):
    number: int


def block(event, context):
    print("handler is busy", os.getpid(), flush=True)
    time.sleep(600)


@function(on=JobStarted, cpu_bound=True, timeout_s=600)
def compute(event, ctx):
    block(event, ctx)
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cpu_bound", "lambda"])
def test_a_busy_handler_ends_with_its_parent_on_simulated_macos(sixfold: Sixfold, kind: str) -> None:
    sixfold.app.write_text(BUSY_HANDLERS)
    succeed(sixfold, "--app", str(sixfold.app), "publish", "job.started", "--data", '{"number": 1}')
    as_lambda = ("--lambda", f"{sixfold.app}:block", "--topic", "job.started")
    process = sixfold.start("run", *(as_lambda if kind == "lambda" else (str(sixfold.app),)))
    handler = int(read_until(process, "handler is busy").split()[-1])
    try:
        for parent in leftovers.find_processes(sixfold.data_dir).keys() - {handler}:
            os.kill(parent, signal.SIGKILL)
        eventually_sync(lambda: not leftovers.is_alive(handler), "the handler's process has ended")
    finally:
        platform.signal_group(handler, signal.SIGKILL)


@pytest.mark.slow
def test_run_publish_and_tail_work_on_simulated_macos(sixfold: Sixfold) -> None:
    app = ("--app", str(sixfold.app))
    process = sixfold.start("run", str(sixfold.app))
    read_until(process, "ready")
    succeed(sixfold, *app, "publish", "order.placed", "--data", ORDER)
    eventually_sync(
        lambda: "o-1" in succeed(sixfold, *app, "tail", "order.accepted", "--json"), "the order is accepted"
    )
    terminate(process)
    succeed(sixfold, "run", "--detach", str(sixfold.app))
    succeed(sixfold, "down")


@pytest.mark.slow
def test_the_functions_end_if_reload_is_killed_on_simulated_macos(sixfold: Sixfold) -> None:
    process = sixfold.start("run", "--reload", str(sixfold.app))
    read_until(process, "ready")
    process.kill()
    assert "action=ended" in process.communicate(timeout=HANG_TIMEOUT_S)[0]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.long
def test_up_serves_gateway_and_dashboard_on_simulated_macos(sixfold: Sixfold) -> None:
    app = ("--app", str(sixfold.app))
    started = sixfold.spawn(*app, "up", "--port", "0", "--detach", "--json", timeout_s=200)
    assert started.returncode == 0, started.stderr
    assert {process["state"] for process in json.loads(started.stdout)["processes"]} == {"running"}
    assert "only Linux can run deploy, mysql, pipeline" in started.stderr
    assert "apt install" not in started.stderr
    system = system_file.read(sixfold.data_dir)
    assert system is not None
    bearer = {"Authorization": f"Bearer {credentials.read_token(credentials.bootstrap(sixfold.data_dir))}"}
    event = {"ce-id": "e-1", "ce-source": "/tests", "ce-type": "order.placed", "ce-specversion": "1.0"}
    with httpx.Client(base_url=system.gateway_url, headers=bearer, trust_env=False, timeout=HANG_TIMEOUT_S) as client:
        client.post("/events", json=json.loads(ORDER), headers=event).raise_for_status()
        assert "<title>" in client.get("/dashboard/").raise_for_status().text
    eventually_sync(
        lambda: "o-1" in succeed(sixfold, *app, "tail", "order.accepted", "--json"), "the order is accepted"
    )
    assert "#ticket=" in succeed(sixfold, "dashboard", "--operator", "--print")
    checks = {result["check"]: result["status"] for result in json.loads(succeed(sixfold, "doctor", "--json"))}
    assert (checks["platform"], checks["sandbox"], checks["processes"]) == ("warning", "skipped", "ok")
    succeed(sixfold, "down")


def test_annotations_of_a_handler_are_not_evaluated(tmp_path: Path) -> None:
    """A name that is imported only for type checkers needs no quotes."""
    source = """
from sixfold import Event, function

class JobStarted(Event):
    number: int

@function(on=JobStarted)
async def handle(event: JobStarted, ctx: Context) -> None: ...
"""
    (tmp_path / "app.py").write_text(source)
    runpy.run_path(str(tmp_path / "app.py"))


def test_a_process_counts_as_ended_only_in_its_own_pid_namespace() -> None:
    with subprocess.Popen(["true"]) as child:
        child.wait()
    namespace = platform.read_pid_namespace()
    assert platform.has_process_ended(child.pid, namespace) == bool(namespace)
    assert not platform.has_process_ended(os.getpid(), namespace)
    assert not platform.has_process_ended(child.pid, "another machine")
    assert not platform.has_process_ended(child.pid, "")
