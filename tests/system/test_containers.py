"""Containers: `compose.yaml` as a user starts it, and those that the package has for tests of users."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import functools
import json
import logging
import os
import shutil
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import boto3
import docker  # type: ignore[import-untyped]
import httpx
import pymysql
import pytest
import yaml
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from tests.conftest import missing
from tests.models.faults import cell
from tests.project.release.test_core import FILES, ORDER
from tests.support import brokers, counting_app, releases, waiting
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import App, Context, Event, function
from sixfold.bus import open_bus
from sixfold.bus.base import BusUnavailableError
from sixfold.testing import Harness
from sixfold.testing.containers import LOCAL_IMAGE, KafkaContainer, SixfoldContainer

pytestmark = [pytest.mark.containers, pytest.mark.slow, pytest.mark.timeout(1800)]
ROOT = Path(__file__).parents[2]
SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
ZONES = "abc"
BROKERS = [name for name in SERVICES if name.startswith("kafka-")]
WAIT_S = 300
LOG = logging.getLogger(__name__)
"""pytest shows it after a failure."""


async def test_an_advertised_address_that_is_not_reachable_is_named(container_engine: None, tmp_path: Path) -> None:
    """The most common mistake with Kafka in containers."""
    listeners = {"ADVERTISED_LISTENERS": "CLIENT://broker.invalid:9092,INSIDE://localhost:9094"}
    message = r"broker\.invalid:9092.*advertised\.listeners"
    with (
        KafkaContainer(image=brokers.image(), settings=listeners) as kafka,
        pytest.raises(BusUnavailableError, match=message),
    ):
        async with open_bus(kafka.url, data_dir=tmp_path):
            pass


class ParcelSent(Event, key="number"):
    number: str


@function(on=ParcelSent, tables="sent", delivery="exactly-once")
async def note(event: ParcelSent, ctx: Context) -> None:
    ctx.table("sent").put(event.number, True)


def test_a_broker_starts_with_the_topics_of_an_app_and_runs_its_tests(container_engine: None) -> None:
    """The guide on testing shows it like this."""
    with KafkaContainer(App("parcels", functions=(note,)), image=brokers.image()) as kafka:

        async def check() -> None:
            async with Harness(note, bus=kafka.url) as harness:
                assert (await harness.bus.topics())["parcel.sent"].partitions == 6
                await harness.publish(ParcelSent(number="p-1"))
                await harness.until_idle()
                assert await harness.table(note, "sent") == {"p-1": True}

        asyncio.run(check())


def compose_tool() -> list[str]:
    """Docker's compose plugin, or podman-compose."""
    if shutil.which("docker") and not subprocess.run(["docker", "compose", "version"], capture_output=True).returncode:
        return ["docker", "compose"]
    beside = Path(sys.executable).with_name("podman-compose")
    program = shutil.which("podman-compose") or (str(beside) if beside.exists() else None)
    if program is None or shutil.which("podman") is None:
        missing("neither docker with its compose plugin nor podman with podman-compose")
    return [program]


@pytest.fixture(scope="module")
def image(container_engine: None) -> str:
    """Sixfold's image, built from this checkout."""
    built = subprocess.run([*compose_tool(), "build", "functions-a"], cwd=ROOT, capture_output=True, text=True)
    assert built.returncode == 0, f"{built.stdout[-3000:]}{built.stderr[-3000:]}"
    return os.environ.get("SIXFOLD_IMAGE") or LOCAL_IMAGE


def test_boto3_and_git_work_with_a_whole_sixfold(image: str, tmp_path: Path) -> None:
    """With the credentials that the container hands out."""
    with SixfoldContainer(image) as sixfold:
        kms = boto3.client("kms", endpoint_url=sixfold.url, region_name="local", **sixfold.credentials)
        key = kms.create_key()["KeyMetadata"]["KeyId"]
        assert len(kms.generate_data_key(KeyId=key, KeySpec="AES_256")["Plaintext"]) == 32
        assert sixfold.exec("sixfold git create web")[0] == 0
        environment = {**os.environ, "GIT_TERMINAL_PROMPT": "0", "GIT_CONFIG_GLOBAL": "/dev/null"}
        environment["GIT_SSL_CAINFO"] = sixfold.ca_file
        address = sixfold.url.replace("://", f"://operator:{sixfold.token}@")
        clone = ["git", "clone", "--quiet", f"{address}/git/web.git", str(tmp_path / "web")]
        subprocess.run(clone, check=True, env=environment)


def test_the_image_of_a_release_loads_and_runs_the_readmes_function(image: str, tmp_path: Path) -> None:
    """The build takes its layers from `image`, as far as the checkout equals the last commit."""
    engine = "docker" if compose_tool()[0] == "docker" else "podman"
    version = releases.PROJECT["version"]
    tag = f"sixfold:{version}"
    archive = tmp_path / f"sixfold-{version}.image.tar"
    subprocess.run([sys.executable, "packaging/release.py", tmp_path, f"--image={engine}"], cwd=ROOT, check=True)
    releases.run("sha256sum", "--check", "--strict", f"{archive}.sha256", cwd=tmp_path)
    releases.run(engine, "rmi", tag)
    releases.run(engine, "load", "--input", archive)
    archive.unlink()

    script = """
        printf %s "$1" > app.py
        sixfold run --detach app.py
        sixfold --app app.py publish order.placed --data "$2" --count 3
        sixfold --app app.py tail limit.reached --follow --count 1"""
    options = ("--rm", "--pull=never", "--network=none", "--workdir=/home/sixfold", "--entrypoint=sh")
    try:
        labels = json.loads(releases.run(engine, "image", "inspect", "--format={{json .Config.Labels}}", tag))
        output = releases.run(engine, "run", *options, tag, "-ec", script, "sh", FILES["app.py"], ORDER)
    finally:
        releases.run(engine, "rmi", tag)
    assert labels["org.opencontainers.image.version"] == version
    assert labels["org.opencontainers.image.revision"] == releases.run("git", "rev-parse", "HEAD").strip()
    assert '{"customer":"ada"}' in output


class FailedError(Exception):
    """A command in a container has failed."""


async def until(check: Callable[[], Any], description: str) -> Any:
    """The first true result of `check`. While a zone comes or goes, calls fail, and clients repeat them."""

    def try_check() -> Any:
        try:
            return check()
        except (FailedError, httpx.HTTPError, BotoCoreError, ClientError) as error:
            LOG.warning("not yet: %s: %s", description, error)
            return None

    result = await waiting.eventually(try_check, description, WAIT_S, every_s=5.0)
    LOG.warning("now: %s", description)
    return result


class Stack:
    """The services of compose.yaml under a project name of their own, with an app in each zone."""

    def __init__(self, directory: Path) -> None:
        self._project = f"sixfold-test-{os.getpid()}"
        app = Path(shutil.copy(counting_app.__file__, directory))
        app.chmod(0o644)
        added = {"environment": {"SIXFOLD_APP": f"/app/{app.name}"}, "volumes": [f"{app}:/app/{app.name}:ro"]}
        (directory / "app.yaml").write_text(json.dumps({"services": {f"functions-{zone}": added for zone in ZONES}}))
        files = ("--file", "compose.yaml", "--file", str(directory / "app.yaml"))
        self._compose = [*compose_tool(), "--project-name", self._project, *files]
        self.ports = {zone: brokers.free_port() for zone in ZONES}
        self.mysql_ports = {zone: brokers.free_port() for zone in ZONES}
        self.ca_file = directory / "ca.pem"
        self._engine = docker.from_env(timeout=10 * HANG_TIMEOUT_S)

    def compose(self, *args: str) -> None:
        ports = {}
        for zone, suffix in zip(ZONES, ("", "_B", "_C"), strict=True):
            ports[f"SIXFOLD_PORT{suffix}"] = str(self.ports[zone])
            ports[f"SIXFOLD_MYSQL_PORT{suffix}"] = str(self.mysql_ports[zone])
        subprocess.run([*self._compose, *args], cwd=ROOT, env={**os.environ, **ports}, check=True)

    def _container(self, service: str) -> Any:
        labels = [f"com.docker.compose.project={self._project}", f"com.docker.compose.service={service}"]
        [container] = self._engine.containers.list(all=True, filters={"label": labels})
        return container

    def run(self, service: str, *args: str) -> str:
        """What a command prints in a container. Raises FailedError."""
        engine = "docker" if self._compose[0] == "docker" else "podman"
        command = [engine, "exec", self._container(service).id, "timeout", str(WAIT_S), *args]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise FailedError(f"{result.returncode} {result.stdout[-1000:]}{result.stderr[-1000:]}")
        return result.stdout

    def sixfold(self, zone: str, *args: str) -> list[Any]:
        """The lines of JSON that `sixfold` prints in a zone. Raises FailedError."""
        return [json.loads(line) for line in self.run(f"functions-{zone}", "sixfold", *args, "--json").splitlines()]

    async def start(self, services: Sequence[str]) -> None:
        """Starts these, and returns once each passes its own health check, whatever the engine makes of it."""
        self.compose("up", "--detach", "--no-deps", *services)
        for service in services:
            check = SERVICES[service]["healthcheck"]["test"][1:]
            await until(functools.partial(self._passes, service, check), f"{service} is healthy")

    def _passes(self, service: str, check: Sequence[str]) -> bool:
        return self.run(service, *check) is not None

    @contextlib.contextmanager
    def cut_off(self, zone: str) -> Iterator[None]:
        """The zone's processes continue, but no packet reaches or leaves them, and nobody is told."""
        services = [name for name, service in SERVICES.items() if service["labels"]["sixfold.zone"] == zone]
        pids = [self._container(name).attrs["State"]["Pid"] for name in services]
        try:
            for pid in pids:
                cell.ip("link", "set", "eth0", "down", inside=pid)
            yield
        finally:
            for pid in pids:
                cell.ip("link", "set", "eth0", "up", inside=pid)

    def close(self) -> None:
        for zone in ZONES:
            with contextlib.suppress(FailedError, ValueError):
                LOG.warning("%s", self.run(f"functions-{zone}", "sh", "-c", "tail -n 30 /data/logs/*.log"))
        self._engine.close()
        self.compose("down", "--volumes", "--timeout", "1")


@pytest.fixture(scope="module")
def stack(image: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    """All of compose.yaml, healthy. In the end it is taken away with its volumes."""
    if os.geteuid() != 0:
        missing("only root can cut the network of a container")
    with contextlib.closing(Stack(tmp_path_factory.mktemp("stack"))) as stack:
        asyncio.run(stack.start(BROKERS))
        asyncio.run(stack.start(["functions-a"]))
        asyncio.run(stack.start([name for name in SERVICES if name not in (*BROKERS, "functions-a")]))
        yield stack


class Client:
    """Uses events, keys and the volume through any zone, with the home zone's credential, and remembers the results."""

    def __init__(self, stack: Stack) -> None:
        self._stack = stack
        self._token = stack.run("functions-a", "cat", "/data/credentials/bootstrap.token").strip()
        stack.ca_file.write_text(stack.run("functions-a", "sixfold", "tls", "ca"))  # all zones have the same one
        self._rounds = 0
        self._ciphertexts: list[bytes] = []
        self.appended: dict[int, str] = {}

    def _http(self, zone: str, method: str, path: str, **options: Any) -> httpx.Response:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/cloudevents-batch+json"}
        url = f"https://127.0.0.1:{self._stack.ports[zone]}{path}"
        options["verify"] = ssl.create_default_context(cafile=self._stack.ca_file)
        return httpx.request(
            method, url, headers=headers, timeout=HANG_TIMEOUT_S, trust_env=False, **options
        ).raise_for_status()

    def _kms(self, zone: str) -> Any:
        key = {"aws_access_key_id": "bootstrap", "aws_secret_access_key": self._token}
        key["verify"] = str(self._stack.ca_file)
        url = f"https://127.0.0.1:{self._stack.ports[zone]}"
        once = Config(retries={"total_max_attempts": 1})
        return contextlib.closing(boto3.client("kms", endpoint_url=url, region_name="local", config=once, **key))

    async def use(self, write_zone: str, read_zone: str) -> None:
        """Writes through zone `write_zone`, and reads through `read_zone`."""
        self._rounds += 1
        number = self._rounds
        stack = self._stack
        visit = {"specversion": "1.0", "type": "page.visited", "source": "/test"}
        events = [{**visit, "id": f"{page}-{number}", "data": {"page": page}} for page in counting_app.PAGES]
        await until(lambda: self._http(write_zone, "POST", "/events", json=events), f"{write_zone} takes events")

        with self._kms(write_zone) as writing, self._kms(read_zone) as reading:
            key = (await until(writing.create_key, f"{write_zone} creates a key"))["KeyMetadata"]["KeyId"]
            response = await until(lambda: writing.encrypt(KeyId=key, Plaintext=b"secret"), f"{write_zone} encrypts")
            self._ciphertexts.append(response["CiphertextBlob"])
            plaintexts = await until(
                lambda: {reading.decrypt(CiphertextBlob=ciphertext)["Plaintext"] for ciphertext in self._ciphertexts},
                f"{read_zone} decrypts all",
            )
            assert plaintexts == {b"secret"}

        text = f"round {number}"
        append = ("volume", "append", "--data", text, "--timeout", "60")
        [appended] = await until(lambda: stack.sixfold(write_zone, *append), f"{write_zone} appends")
        assert appended["last_lsn"] not in self.appended
        self.appended[appended["last_lsn"]] = text

        def is_counted() -> bool:
            events = stack.sixfold(read_zone, "tail", "visits.counted")
            return counting_app.totals(events) == dict.fromkeys(counting_app.PAGES, number)

        await until(is_counted, f"each page has {number} visits")
        await until(lambda: self._http(read_zone, "GET", "/health"), f"{read_zone} is healthy")


@pytest.fixture(scope="module")
def client(stack: Stack) -> Client:
    """A client that has used the healthy stack once."""
    client = Client(stack)
    asyncio.run(client.use("b", "c"))
    return client


@pytest.mark.parametrize(
    ("lost", "write_zone", "read_zone"),
    [
        ("a", "b", "c"),
        pytest.param("b", "c", "a", marks=pytest.mark.long),
        pytest.param("c", "a", "b", marks=pytest.mark.long),
    ],
)
@pytest.mark.integrity
async def test_events_keys_and_the_volume_continue_while_a_zone_is_cut_off(
    stack: Stack, client: Client, lost: str, write_zone: str, read_zone: str
) -> None:
    """Each case needs what the earlier ones wrote, and the zones that were away then."""
    with stack.cut_off(lost):
        await client.use(write_zone, read_zone)

    def has_caught_up() -> bool:
        [status] = stack.sixfold(lost, "volume", "status")
        return all(node["state"] == "up" and node["complete_lsn"] >= max(client.appended) for node in status["nodes"])

    await until(has_caught_up, f"zone {lost} is back, and all nodes have all records")
    [read] = await until(lambda: stack.sixfold("c", "volume", "read", "--from", "1", "--count", "1000"), "it is read")
    payloads = {record["lsn"]: base64.b64decode(record["data"]).decode() for record in read["records"]}
    assert client.appended.items() <= payloads.items()


@pytest.mark.long
def test_a_database_is_in_three_zones_and_this_host_reaches_it_through_each(stack: Stack) -> None:
    [info] = stack.sixfold("a", "mysql", "create", "shop")
    assert info["copies"] == {f"zone {zone} on functions-{zone}": 2 for zone in ZONES}
    password = stack.run("functions-a", "cat", info["password_file"])
    context = ssl.create_default_context(cadata=stack.run("functions-a", "cat", info["ca_file"]))
    for zone, port in stack.mysql_ports.items():
        with pymysql.connect(host="127.0.0.1", port=port, user="admin", password=password, ssl=context) as connection:
            connection.cursor().execute(f"CREATE TABLE shop.{zone} (id INT PRIMARY KEY)")


PUSH = """\
cd "$(mktemp -d)"; export GIT_AUTHOR_NAME=ada GIT_AUTHOR_EMAIL=ada@example.org GIT_COMMITTER_NAME=ada GIT_COMMITTER_EMAIL=ada@example.org
cat > pipeline.yaml <<'YAML'
version: 1
name: web
stages: [{name: build, actions: [{name: build, category: Build, commands: ["ls -A /data /data/* && ! cat /data/credentials/*"]}]}]
YAML
git init --quiet --initial-branch=main . && git add . && git commit --quiet --message=Build
sixfold git create web && sixfold git setup . --remote web && git push --quiet sixfold main
"""


async def test_a_pushed_build_runs_in_a_sandbox_where_no_secret_is(stack: Stack) -> None:
    """In a container of its own, with bubblewrap in it. After the test above, it shows that the home zone continues."""
    probe = "from sixfold_functions.shared.programs import sandbox; print(sandbox.unavailable_reason())"
    assert stack.run("builds", "python3", "-c", probe).strip() == ""
    assert not stack.run("builds", "sh", "-c", "ls /data/credentials /data/kms /data/zones/* 2>/dev/null; true")
    stack.run("functions-a", "sh", "-c", PUSH)

    def has_ended() -> Any:
        executions = json.loads(stack.run("functions-a", "sixfold", "pipeline", "list", "--json"))
        return next((execution for execution in executions if execution["status"] in ("Succeeded", "Failed")), None)

    ended = await until(has_ended, "the build has ended")
    log = stack.run("functions-a", "sixfold", "pipeline", "logs", "web")
    assert ended["status"] == "Succeeded", log
    assert "web.git" in log
