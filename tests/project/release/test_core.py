"""The wheel without extras: it is small, it runs functions, and a command that needs an extra names it."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from tests.support import pods, releases
from tests.support.pages import ROOT, read_first_files

from sixfold import capability
from sixfold.cli import main
from sixfold.machine import extras
from sixfold.network import credentials
from sixfold.telemetry import logs

PACKAGES_MAX = 30
BYTES_MAX = 80_000_000
GATEWAY_BYTES_MAX = 100_000_000
pytestmark = pytest.mark.core
FILES = read_first_files()
ORDER = '{"customer": "ada", "amount_cents": 40000}'


class Installation:
    """A directory with the README's files, and a virtual environment with only the wheel and `requirements`."""

    def __init__(self, directory: Path, wheel: Path, requirements: list[str]) -> None:
        self.directory = directory
        self.bin = directory / ".venv" / "bin"
        self.packages = releases.install_with(wheel, self.bin.parent, requirements)
        for name, text in FILES.items():
            (directory / name).write_text(text)

    def run(self, *arguments: str) -> str:
        """Returns the output of `sixfold ARGUMENTS`, which must succeed."""
        return releases.run(self.bin / "sixfold", *arguments, cwd=self.directory)

    def call(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SIXFOLD_")}
        command = [str(self.bin / "sixfold"), *arguments]
        return subprocess.run(command, cwd=self.directory, env=environment, capture_output=True, text=True, check=False)

    def measure_bytes(self) -> int:
        """Returns the size of the installed packages, without bytecode."""
        paths = [Path(parent, name) for parent, _, names in os.walk(self.packages, followlinks=True) for name in names]
        return sum(path.stat().st_size for path in paths if path.suffix != ".pyc")

    def publish_and_tail(self) -> str:
        self.run("--app", "app.py", "publish", "order.placed", "--data", ORDER, "--count", "3")
        return self.run("--app", "app.py", "tail", "limit.reached", "--follow", "--count", "1")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return releases.build_wheel(ROOT, tmp_path_factory.mktemp("dist"))


@pytest.fixture(scope="module")
def core(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    installation = Installation(tmp_path_factory.mktemp("core"), wheel, releases.requirements())
    yield installation
    installation.call("down")


@pytest.mark.slow
def test_the_core_is_small(core: Installation) -> None:
    assert len(list(core.packages.glob("*.dist-info"))) <= PACKAGES_MAX
    assert core.measure_bytes() <= BYTES_MAX


@pytest.mark.slow
def test_the_core_runs_the_readmes_function(core: Installation) -> None:
    assert "amount_cents" in core.run("--app", "app.py", "events", "sample", "order.placed")
    core.run("invoke", "app.py:check_limit", "--data", ORDER)
    core.run("run", "--detach", "app.py")
    assert '{"customer":"ada"}' in core.publish_and_tail()
    assert "check-limit" in core.run("functions", "list")
    assert "faults: 0" in core.run("--app", "app.py", "doctor", "--port", "0")


@pytest.mark.slow
def test_the_help_shows_what_works_and_one_line_about_the_rest(core: Installation) -> None:
    *lines, last_line = core.run("--help").strip().splitlines()
    names = {name for line in lines if line.startswith("  ") for name in line.split("  ")[1].split(", ")}
    assert names == {name for name, entry in main.COMMANDS.items() if entry.extra is None}
    assert [line for line in lines if "extra" in line or line == "Services"] == []
    assert last_line == "More commands come with the extra `gateway` or `services`."


@pytest.mark.slow
def test_every_command_works_or_names_its_extra(core: Installation) -> None:
    """Loads all commands, and the Kafka back end, in one process."""
    script = """
import sixfold.bus.kafka.bus, sixfold.testing
from sixfold.machine import extras
from sixfold.cli import main
for name, verb in main.Root().get_entries().items():
    try:
        main.load(name, verb)
    except extras.MissingExtraError as error:
        print(name, str(error).rpartition(" -m ")[2])
"""
    output = releases.run(core.bin / "python", "-c", script, cwd=core.directory)
    commands = dict(line.split(" ", 1) for line in output.splitlines())
    assert {provider.name for provider in capability.discover() if provider.commands} <= set(commands)
    for name in ("up", "release", "releases"):  # a release of an image needs no services
        assert commands.pop(name) == "pip install 'sixfold[gateway]'"
    assert set(commands.values()) == {"pip install 'sixfold[services]'"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "extra"),
    [
        ("up", "gateway"),
        ("dashboard", "gateway"),
        ("run gateway", "gateway"),
        ("run --port 0 app.py", "gateway"),
        ("run volume.storage --node a1", "services"),
        ("mysql create a", "services"),
    ],
)
def test_a_command_that_needs_an_extra_names_it(core: Installation, command: str, extra: str) -> None:
    result = core.call(*command.split())
    assert (result.returncode, result.stdout) == (2, "")
    assert result.stderr.endswith(f"install it: {core.bin}/python -m pip install 'sixfold[{extra}]'\n")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["schemas check", "schemas freeze", "generate acls", "generate asyncapi"])
def test_a_command_that_describes_functions_requires_the_app(core: Installation, command: str) -> None:
    result = core.call(*command.split())
    assert (result.returncode, result.stdout) == (2, "")
    assert "--app FILE" in result.stderr


@pytest.mark.parametrize("extra", extras.MODULES)
def test_the_modules_of_an_extra_are_those_of_its_requirements(extra: str) -> None:
    requirements = releases.PROJECT["optional-dependencies"][extra]
    modules = {"markdown-it-py": "markdown_it", "python-dotenv": "dotenv"}
    expected = {modules.get(item.name, item.name) for item in map(Requirement, requirements)}
    if "sixfold[gateway]" in requirements:
        expected = expected - {"sixfold"} | set(extras.MODULES["gateway"])
    assert set(extras.MODULES[extra]) == expected


@pytest.mark.slow
def test_the_quickstarts_test_passes_with_only_pytest_added(wheel: Path, tmp_path: Path) -> None:
    installation = Installation(tmp_path, wheel, releases.requirements("test"))
    assert "1 passed" in releases.run(installation.bin / "python", "-m", "pytest", cwd=tmp_path)


@pytest.mark.slow
@pytest.mark.kafka
def test_the_core_runs_the_readmes_function_on_kafka(wheel: Path, kafka_bootstrap: str, tmp_path: Path) -> None:
    """With other names, because the cluster is shared."""
    installation = Installation(tmp_path, wheel, releases.requirements())
    prefix = f"core{os.urandom(4).hex()}"
    app = FILES["app.py"].replace("OrderPlaced(Event,", f'OrderPlaced(Event, type="{prefix}.order",')
    app = app.replace("LimitReached(Event,", f'LimitReached(Event, type="{prefix}.limit",')
    (tmp_path / "app.py").write_text(app.replace("check_limit", prefix))
    options = ("--bus", f"kafka://{kafka_bootstrap}", "--app", "app.py")
    try:
        installation.run(*options, "run", "--detach")
        installation.run(*options, "publish", f"{prefix}.order", "--data", ORDER, "--count", "3")
        assert '{"customer":"ada"}' in installation.run(*options, "tail", f"{prefix}.limit", "--follow", "--count", "1")
    finally:
        installation.call("down")


@pytest.mark.slow
def test_the_gateway_runs_without_the_services(wheel: Path, tmp_path: Path) -> None:
    installation = Installation(tmp_path, wheel, releases.requirements("gateway"))
    try:
        result = installation.call("--app", "app.py", "up", "--detach", "--port", "0")
        assert result.returncode == 0, result.stderr
        assert "pip install 'sixfold[services]'" in result.stderr
        assert '{"customer":"ada"}' in installation.publish_and_tail()
        assert "check-limit" in installation.run("top", "--once")
        assert "http://127.0.0.1" in installation.run("dashboard", "--print")
        processes = json.loads(installation.run("status", "--json"))["processes"]
        assert {(process["state"], process["restarts"]) for process in processes} == {("running", 0)}
    finally:
        installation.call("down")


@pytest.mark.slow
async def test_probes_metrics_and_the_dashboard_need_no_aws_library(wheel: Path, tmp_path: Path) -> None:
    installation = Installation(tmp_path, wheel, releases.requirements("gateway"))
    assert [path.name for path in installation.packages.glob("boto*")] == []
    assert installation.measure_bytes() <= GATEWAY_BYTES_MAX

    command = [str(installation.bin / "sixfold"), "run", "--port", "0", "app.py"]
    environment = releases.build_environment(**{logs.FORMAT_VARIABLE: "json"})
    with pods.start(command, environment, tmp_path / "log", tmp_path) as pod:
        await pod.wait_for_status("/readyz", 200)
        assert (await pod.get("/livez")).status_code == 200
        for path in ("/metrics", "/?X-Amz-Signature=0"):
            assert (await pod.get(path)).status_code == 401
        secret = credentials.read_token(tmp_path / ".sixfold" / credentials.DIRECTORY / credentials.BOOTSTRAP)
        assert pods.list_processes((await pod.get("/metrics", secret)).text)
        session = (await pod.sign_in(secret)).json()["token"]
        assert "check-limit" in await pod.read_page("functions", session)
