"""`make demo` as a user starts it: what it shows and skips, how it fails, and that it leaves no process."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import shutil
import signal
import sys
import tempfile
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
from examples.demo import context, data_directory, steps, system
from tests.conftest import missing
from tests.support import leftovers, releases
from tests.support.checkout import ROOT, SERVICE, Checkout
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import ProcessTree
from tests.support.waiting import eventually

from sixfold.bus import BusUnavailableError
from sixfold.supervisor import entrypoint, supervisor

pytestmark = pytest.mark.timeout(480)


class Run(NamedTuple):
    """A finished run of the demo."""

    exit_code: int
    output: str
    """Standard output and standard error."""

    def result(self, step: steps.Step) -> str:
        """Returns the last line that `step` has printed."""
        section = self.output.partition(f"] {step.title}\n")[2].partition("\n\n")[0]
        return section.splitlines()[-1].strip()

    @property
    def skipped(self) -> list[steps.Step]:
        return [step for step in steps.STEPS if self.result(step).startswith("skipped: ")]

    @property
    def last_line(self) -> str:
        return self.output.splitlines()[-1]


class Machine:
    """A user's machine with a source archive of Sixfold: no `.git`, and a space in its path."""

    def __init__(self, directory: Path, bin_directory: Path) -> None:
        self.directory = directory
        self._bin_directory = bin_directory
        self.source = directory / "source archive"
        for name in ("examples", "tests/support/kafka"):
            shutil.copytree(ROOT / name, self.source / name)
        self.data_dir = self.source / ".sixfold" / "demo"
        unwanted = ("SIXFOLD_", "DISPLAY", "WAYLAND_DISPLAY", "BROWSER")
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(unwanted)}
        self.environment["CI"] = ""

    def add_package(self) -> None:
        """Adds what `make demo` installs. Without it, the demo uses the Sixfold of the tests."""
        for name in (*releases.WHEEL_SOURCES, "packaging", "Makefile"):
            if (ROOT / name).is_dir():
                shutil.copytree(ROOT / name, self.source / name)
            else:
                shutil.copy(ROOT / name, self.source)

    def remove_programs(self, *names: str) -> None:
        """Takes programs off the PATH, and empties the cache of fetched ones."""
        for program in Path("/usr/bin").iterdir():
            if program.name not in names:
                (self._bin_directory / program.name).symlink_to(program)
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "sixfold"
        (self.directory / "cache" / "sixfold").mkdir(parents=True)
        for kafka_jars in cache.glob("kafka-*"):
            (self.directory / "cache" / "sixfold" / kafka_jars.name).symlink_to(kafka_jars)
        self.environment |= {"PATH": str(self._bin_directory), "XDG_CACHE_HOME": str(self.directory / "cache")}

    async def run(self, *command: str, ctrl_c_at: Sequence[str] = ()) -> Run:
        """Runs `command`, by default the script behind `make demo`. Presses Ctrl-C after each text in `ctrl_c_at`."""
        variables = {"PYTHON": sys.executable, "SIXFOLD_BUS": "kafka://127.0.0.1:1"}  # the bus of another system
        demo = await asyncio.create_subprocess_exec(
            *(command or ["examples/demo.sh"]),
            cwd=self.source,
            env=self.environment | variables,
            stdin=DEVNULL,
            stdout=PIPE,
            stderr=STDOUT,
        )
        assert demo.stdout is not None
        output = b""
        for text in ctrl_c_at:
            output += await demo.stdout.readuntil(text.encode())
            demo.send_signal(signal.SIGINT)
        output += await demo.stdout.read()
        assert b"Traceback" not in output, output.decode()
        return Run(await demo.wait(), output.decode())

    @contextlib.asynccontextmanager
    async def open_dashboard(self, command: str) -> AsyncIterator[httpx.AsyncClient]:
        """Pastes `command` into a new shell and signs in with the printed link. Presses Ctrl-C after the block."""
        shell = await asyncio.create_subprocess_shell(
            command, cwd=self.source, env=self.environment, stdin=DEVNULL, stdout=PIPE, start_new_session=True
        )
        assert shell.stdout is not None
        try:
            await shell.stdout.readuntil(b"as the operator:\n")
            url, ticket = (await shell.stdout.readline()).decode().strip().split("#ticket=")
            async with httpx.AsyncClient(base_url=f"{url}api/", trust_env=False, timeout=HANG_TIMEOUT_S) as client:
                session = await client.post("session", headers={"Authorization": f"Bearer {ticket}"})
                client.headers["Authorization"] = f"Bearer {session.raise_for_status().json()['token']}"
                yield client
        finally:
            os.killpg(shell.pid, signal.SIGINT)
            await shell.communicate()

    async def assert_no_process_is_left(self, deadline_s: float = 0.0) -> None:
        await leftovers.wait_until_none_left(self.directory, deadline_s)


async def wait_for_text(dashboard: httpx.AsyncClient, page: str, text: str) -> None:
    """Waits until a page of the dashboard contains `text`."""

    async def has_text() -> bool:
        async with dashboard.stream("GET", f"pages/{page}") as response:
            async for line in response.aiter_lines():
                if '"page"' in line:
                    return text in line
        return False

    await eventually(has_text, f"the page {page} shows {text!r}", every_s=0.5)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with tempfile.TemporaryDirectory() as bin_directory:
        os.chmod(bin_directory, 0o755)
        yield Machine(tmp_path, Path(bin_directory))
    system.kill_processes(leftovers.find_processes(tmp_path))


@pytest.fixture
def git() -> None:
    if shutil.which("git") is None:
        missing("git is not installed")


@pytest.mark.slow
async def test_every_step_passes_and_the_last_line_opens_the_dashboard(machine: Machine) -> None:
    """A first run: with the default Python, only the demo's packages, and fetched programs."""
    machine.add_package()
    machine.environment["SIXFOLD_FETCH_PROGRAMS"] = "always"
    run = await machine.run("env", "--unset=PYTHON", "--unset=MAKELEVEL", "make", "demo")
    assert run.exit_code == 0, run.output
    await machine.assert_no_process_is_left()
    if run.skipped:
        missing("; ".join(run.result(step) for step in run.skipped))
    assert '{"product": "cocoa", "revenue_cents": 1600}' in run.output
    assert "no event was lost" in run.result(steps.CANARY)
    assert "corrected from 101 to 2" in run.result(steps.REPAIR)
    assert "requests during the release, none failed" in run.result(steps.RELEASE)
    assert re.search(r"after [\d.]+ s; it has all [\d,]+ acknowledged rows", run.result(steps.FAILOVER))
    async with machine.open_dashboard(run.last_line) as dashboard:
        await wait_for_text(dashboard, "functions", "add-revenue")
        await wait_for_text(dashboard, "functions?name=add-revenue&tab=state", "1600")
        await wait_for_text(dashboard, "dead-letters", "juice has no price")
        await wait_for_text(dashboard, "releases?name=greeter", "1 of version 1")
        await wait_for_text(dashboard, "functions?name=greet", "Released as version 1")
        await wait_for_text(dashboard, "deployments", "web-service")
        await wait_for_text(dashboard, "databases", "shop")
    await machine.assert_no_process_is_left()


@pytest.mark.slow
async def test_steps_whose_programs_are_missing_are_skipped_and_the_others_run(machine: Machine) -> None:
    machine.remove_programs("git", "apt-get", "bwrap", "mariadb")
    run = await machine.run()
    assert run.exit_code == 0, run.output
    with_git = (steps.FUNCTION_PUSH, steps.CANARY, steps.REPAIR, steps.PUSH, steps.PIPELINE, steps.RELEASE)
    assert run.skipped == [steps.SANDBOX, *with_git, steps.FAILOVER]
    assert "install the package bubblewrap" in run.result(steps.SANDBOX)
    assert "install git" in run.result(steps.PUSH)
    assert run.result(steps.PIPELINE) == "skipped: needs step 7, which was skipped"
    assert "Install MariaDB" in run.result(steps.FAILOVER)
    assert " up --dashboard" in run.last_line
    await machine.assert_no_process_is_left()


@pytest.mark.slow
async def test_only_the_function_runs_on_macos_and_a_skip_fails_in_ci(machine: Machine) -> None:
    machine.environment["CI"] = "true"
    machine.environment["PYTHONPATH"] = str(ROOT / "tests" / "support" / "macos")
    run = await machine.run()
    assert run.skipped == list(steps.STEPS[1:])
    assert "the services need Linux" in run.result(steps.START)
    assert run.exit_code == 1
    assert run.last_line.startswith("error: with CI=true every step must run")
    await machine.assert_no_process_is_left()


@pytest.mark.slow
async def test_a_failed_step_reports_its_cause_and_stops_the_deployed_services(machine: Machine, git: None) -> None:
    """Also without a sandbox, which the release and the pipeline do not need."""
    machine.remove_programs("apt-get", "bwrap")
    checkout = Checkout(machine.source / SERVICE)
    checkout.break_script("validate.sh", "i-2", 7)
    checkout.break_script("stop.sh", "i-1", 8)
    start = checkout.directory / "scripts" / "start.sh"
    start.write_text(start.read_text().replace('"$(dirname "$0")/stop.sh"\n', ""))
    run = await machine.run()
    assert run.exit_code == 1
    assert f"error: {steps.PIPELINE.title}: the pipeline failed" in run.output
    assert "i-2: ValidateService failed: script scripts/validate.sh failed with exit code 7" in run.output
    assert (machine.data_dir / "deploy" / "instances" / "i-1" / "root" / "run" / "web.json").exists()
    await machine.assert_no_process_is_left()


@pytest.mark.slow
async def test_ctrl_c_stops_every_process_even_if_it_is_pressed_twice(machine: Machine) -> None:
    run = await machine.run(ctrl_c_at=(steps.FUNCTION_PUSH.title, "Stopping all processes"))
    assert (run.exit_code, run.last_line) == (130, "stopped by SIGINT")
    await machine.assert_no_process_is_left(deadline_s=10)


@pytest.mark.slow
async def test_a_running_system_is_neither_replaced_nor_stopped(machine: Machine) -> None:
    machine.data_dir.mkdir(parents=True)
    (machine.data_dir / data_directory.MARKER).touch()
    tree = ProcessTree(machine.data_dir, only="iam")
    await tree.start()
    try:
        run = await machine.run()
        assert run.exit_code == 2
        assert f"a system is running on {machine.data_dir} (pid {tree.pid})" in run.last_line
        assert run.last_line.endswith(f"sixfold --data-dir '{machine.data_dir}' down")
        assert leftovers.is_alive(tree.pid)
        assert (machine.data_dir / "system.json").exists()
    finally:
        assert await tree.stop() == 0


@pytest.mark.slow
@pytest.mark.kafka
@pytest.mark.long
async def test_it_runs_again_on_one_kafka_cluster_also_after_an_interruption(
    machine: Machine, java: None, git: None
) -> None:
    machine.remove_programs("apt-get", "mariadb")  # the tests of MySQL cover a failover on Kafka
    machine.environment["SIXFOLD_DATA_DIR"] = str(machine.directory / "data")
    for is_second_run in (False, True):
        if is_second_run:  # the version with the bug stays live
            await machine.run("examples/demo.sh", "kafka", ctrl_c_at=["arrives: visit 101"])
            await machine.assert_no_process_is_left(deadline_s=10)
        run = await machine.run("examples/demo.sh", "kafka")
        assert run.exit_code == 0, run.output
        assert run.result(steps.REPAIR).startswith("ok: ")
        assert run.result(steps.PIPELINE).startswith("ok: ")
        assert ("continues with the data of an earlier run" in run.output) == is_second_run
        await machine.assert_no_process_is_left(deadline_s=10)
    # The last line starts the broker again, and the demo's next run finds it.
    async with machine.open_dashboard(run.last_line) as dashboard:
        await wait_for_text(dashboard, "dead-letters", "has no price")
        (data_dir,) = (machine.directory / "data").glob("demo-*")
        bootstrap = (machine.directory / "data" / "kafka" / "bootstrap").read_text().strip()
        with pytest.raises(data_directory.DirectoryError, match="belong to another data directory"):
            await data_directory.prepare(data_dir.with_name("other"), f"kafka://{bootstrap}")
    await machine.assert_no_process_is_left(deadline_s=10)


async def test_a_long_wait_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(context, "SILENCE_S_MAX", 0.0)
    reporting = asyncio.create_task(context.Demo(tmp_path, "embedded:").report_waits())
    await eventually(lambda: "still working" in capsys.readouterr().out, "the demo reports that it waits")
    reporting.cancel()


@pytest.fixture
def earlier_run(tmp_path: Path) -> Path:
    """The data directory of an earlier run."""
    directory = data_directory.path_for(tmp_path, "embedded:")
    (directory / "bus").mkdir(parents=True)
    (directory / "bus" / "lock").touch()
    (directory / data_directory.MARKER).touch()
    return directory


async def test_a_directory_that_the_demo_did_not_create_is_kept(tmp_path: Path) -> None:
    thesis = tmp_path / "thesis.txt"
    thesis.write_text("years of work")
    with pytest.raises(data_directory.DirectoryError, match="did not create"):
        await data_directory.prepare(tmp_path, "embedded:")
    assert thesis.read_text() == "years of work"


def test_each_bus_has_its_own_directory(tmp_path: Path) -> None:
    urls = ("embedded:", "kafka://127.0.0.1:9092", "kafka://127.0.0.1:9093", "kafka://b1:9092,b2:9092")
    assert len({data_directory.path_for(tmp_path, url) for url in urls}) == len(urls)


async def test_an_earlier_run_is_replaced_and_its_services_are_stopped(earlier_run: Path) -> None:
    instance_root = earlier_run / "deploy" / "instances" / "i-1" / "root"
    instance_root.mkdir(parents=True, exist_ok=True)
    service = await asyncio.create_subprocess_exec(
        "sleep", "60", env=os.environ | {"INSTANCE_ROOT": str(instance_root)}
    )
    assert await data_directory.prepare(earlier_run, "embedded:") is False
    assert await service.wait() == -signal.SIGTERM
    assert os.listdir(earlier_run) == [data_directory.MARKER]
    assert os.listdir(earlier_run.parent) == [earlier_run.name]


async def test_a_directory_in_use_is_kept(earlier_run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entrypoint, "LOCK_WAIT_S", 0.1)
    with (earlier_run / "bus" / "lock").open("rb+") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(data_directory.DirectoryError, match=r"a process still uses .* \(it holds bus/lock\)"):
            await data_directory.prepare(earlier_run, "embedded:")
    assert (earlier_run / "bus").is_dir()


async def test_a_directory_whose_cluster_does_not_respond_is_kept(
    earlier_run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "BUS_WAIT_S", 0.3)
    with pytest.raises(BusUnavailableError, match=r"127\.0\.0\.1:1"):
        await data_directory.prepare(earlier_run, "kafka://127.0.0.1:1")
    assert (earlier_run / "bus").is_dir()
