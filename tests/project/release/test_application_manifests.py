"""The manifests of `sixfold init` are valid, and their commands, probes and triggers work on Kafka."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import secrets
import shlex
import signal
import subprocess
import sys
import zipfile
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Any

import confluent_kafka
import jsonschema
import pytest
import yaml
from tests.conftest import missing
from tests.framework.cli.commands import Sixfold
from tests.framework.kafka.test_kafka_acls import add_acls
from tests.project.release.test_manifests import OLDEST_KUBERNETES
from tests.support import brokers, buses, commandline, naming, pods, secured, shop_app, waiting
from tests.support.pages import ROOT, Page
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import bus
from sixfold.generate import keda, project
from sixfold.supervisor import control, member_names
from sixfold.supervisor import pod as pod_rules
from sixfold.supervisor.child import RestartPolicy

PAGE = Page(ROOT / "docs" / "operations" / "kubernetes.md")
FILES = project.render("shop", "sixfold.whl")
OBJECTS = {
    manifest["kind"]: manifest
    for path, text in FILES.items()
    if path.endswith(".yaml")
    for manifest in yaml.safe_load_all(text)
}
OBJECTS["ScaledObject"] = keda.build_scaled_object(
    [shop_app.accept, shop_app.ship], deployment="shop", bootstrap="kafka:9092", lag_per_pod=1000, replicas_max=6
)
POD = OBJECTS["Deployment"]["spec"]["template"]
[CONTAINER] = POD["spec"]["containers"]
LIVE, READY = (CONTAINER[f"{kind}Probe"]["httpGet"]["path"] for kind in ("liveness", "readiness"))
METRICS = POD["metadata"]["annotations"]["prometheus.io/path"]
IMAGE = FILES["Containerfile"]
KEDA = "github.com/kedacore/keda/v2@v2.21.2"
LEADERLESS_ERRORS = (
    "NOT_COORDINATOR",
    "COORDINATOR_NOT_AVAILABLE",
    "COORDINATOR_LOAD_IN_PROGRESS",
    "NOT_LEADER_FOR_PARTITION",
    "LEADER_NOT_AVAILABLE",
)
TOKEN = secrets.token_hex(32)
# What Kubernetes sets for Services named sixfold, sixfold-kafka and sixfold-registry.
SERVICE_LINKS = {
    f"{service}_{suffix}": value
    for service in ("KUBERNETES", "SIXFOLD", "SIXFOLD_KAFKA", "SIXFOLD_REGISTRY")
    for suffix, value in {
        "SERVICE_HOST": "10.0.0.11",
        "SERVICE_PORT": "443",
        "SERVICE_PORT_TCP_CLIENTS": "443",
        "PORT": "tcp://10.0.0.11:443",
        "PORT_443_TCP": "tcp://10.0.0.11:443",
        "PORT_443_TCP_PROTO": "tcp",
        "PORT_443_TCP_PORT": "443",
        "PORT_443_TCP_ADDR": "10.0.0.11",
    }.items()
}


class Node:
    """Runs the containers of the manifests as processes. Only brokers, port, mount paths and the name `shop` differ."""

    def __init__(self, directory: Path, bootstrap: str, name: str = "shop") -> None:
        self.directory = directory
        self.bootstrap = bootstrap
        self.name = name
        self.variables = {"SIXFOLD_BUS": f"kafka://{bootstrap}"}
        self.variables["SIXFOLD_KAFKA_SESSION_TIMEOUT_S"] = "8"  # a second pod waits this long
        self.app = directory / "shop" / "app.py"
        self.app.parent.mkdir()
        self.app.write_text(self.rename(Path(shop_app.__file__).read_text()))

    def rename(self, text: str) -> str:
        return text.replace("shop.", f"{self.name}.")

    def prepare(self, kind: str, pod_name: str) -> tuple[list[str], dict[str, str]]:
        """Creates the volumes of a pod. Returns the command and the environment of its container."""
        spec = OBJECTS[kind]["spec"]["template"]["spec"]
        root = self.directory / pod_name
        [container] = spec["containers"]
        assert container["envFrom"] == [{"configMapRef": OBJECTS["ConfigMap"]["metadata"]}]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for mount in container["volumeMounts"]:
            path = root / mount["mountPath"].lstrip("/")
            path.mkdir(parents=True)
            if secret := volumes[mount["name"]].get("secret"):
                (path / "..data").write_text(f"{TOKEN}\n")
                (path / "..data").chmod(secret["defaultMode"])
                (path / "token").symlink_to("..data")
        variables = {
            **dict(re.findall(r"(\w+)=(\S+)", IMAGE.partition("\nENV ")[2])),
            **OBJECTS["ConfigMap"]["data"],
            **{variable["name"]: variable["value"] for variable in container.get("env", ()) if "value" in variable},
            "TMPDIR": "/tmp",
        }
        variables = {name: f"{root}{value}" if value.startswith("/") else value for name, value in variables.items()}
        args = ["0" if word == "6480" else word for word in container["args"]]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("SIXFOLD_")}
        return [sys.executable, "-m", "sixfold", *args], inherited | SERVICE_LINKS | variables | self.variables

    async def run_job(self) -> None:
        command, environment = self.prepare("Job", "job")
        result = await asyncio.to_thread(
            subprocess.run, command, env=environment, cwd=self.directory, capture_output=True, text=True
        )
        assert result.returncode == 0, result.stdout + result.stderr

    @contextlib.contextmanager
    def start_pod(self, name: str, wrapper: Sequence[str] = (), fault: str = "") -> Iterator[pods.Pod]:
        command, environment = self.prepare("Deployment", name)
        environment["FAULT"] = fault
        with pods.start([*wrapper, *command], environment, self.directory / f"{name}.log", self.directory) as pod:
            yield pod

    def publish(self, count: int) -> None:
        cli = Sixfold(self.directory / "cli")
        options = ["--app", str(self.app), "--bus", f"kafka://{self.bootstrap}"]
        data = ["--data", '{"order_id": "o-1"}', "--count", str(count)]
        cli.run_ok(*options, "publish", f"{self.name}.placed", *data)

    def publish_to_each_partition(self) -> None:
        """Publishes one order to each of the six partitions."""
        producer = confluent_kafka.Producer({"bootstrap.servers": self.bootstrap})
        headers: Any = [("content-type", b"application/json")]
        for number in range(6):
            value = json.dumps({"order_id": f"o-{number}"})
            producer.produce(f"{self.name}.placed", value, f"o-{number}", partition=number, headers=headers)
        assert producer.flush(HANG_TIMEOUT_S) == 0

    def open_bus(self) -> bus.Bus:
        return bus.open_bus(f"kafka://{self.bootstrap}", data_dir=self.directory / "observer")

    def read_identity(self, pod_name: str) -> str:
        """Returns the part of a member's name that differs between pods."""
        return member_names.read_identity(self.directory / pod_name / "data" / "sixfold" / control.DIRECTORY)

    def compute_lags(self) -> list[int]:
        """Returns the lag of each trigger as KEDA's Kafka scaler computes it, with another client than Sixfold's."""
        return waiting.eventually_sync(self._poll_lags, "the brokers lead the partitions and coordinate the groups")

    def _poll_lags(self) -> list[int]:
        """Returns no lags while a new topic, or that of the offsets, has no leader. KEDA asks again then, too."""
        try:
            return self._read_lags()
        except confluent_kafka.KafkaException as exception:
            [error] = exception.args
            if error.name() not in LEADERLESS_ERRORS:
                raise
            return []

    def _read_lags(self) -> list[int]:
        lags = []
        for trigger in OBJECTS["ScaledObject"]["spec"]["triggers"]:
            metadata = trigger["metadata"]
            topic = self.rename(metadata["topic"])
            group = self.rename(metadata["consumerGroup"])
            # KEDA's end offsets include transaction markers and open transactions.
            options = {"bootstrap.servers": self.bootstrap, "group.id": group, "isolation.level": "read_uncommitted"}
            with contextlib.closing(confluent_kafka.Consumer(options)) as consumer:
                numbers = consumer.list_topics(topic, timeout=HANG_TIMEOUT_S).topics[topic].partitions
                assert numbers
                partitions = [confluent_kafka.TopicPartition(topic, number) for number in numbers]
                lag = 0
                for partition in consumer.committed(partitions, timeout=HANG_TIMEOUT_S):
                    start, end = consumer.get_watermark_offsets(partition, timeout=HANG_TIMEOUT_S)
                    if partition.offset >= 0:
                        lag += end - partition.offset
                    else:
                        lag += end - start if metadata["offsetResetPolicy"] == "earliest" else 1
                lags.append(lag)
        return lags


@pytest.fixture(autouse=True)
def forget_app(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delitem(sys.modules, "app", raising=False)
    yield
    sys.modules.pop("app", None)


@pytest.fixture
async def node(kafka_bootstrap: str, names: naming.Names, tmp_path: Path) -> AsyncIterator[Node]:
    yield Node(tmp_path, kafka_bootstrap, names("shop"))
    await names.delete_all(buses.BusLocation(f"kafka://{kafka_bootstrap}", tmp_path))


@pytest.mark.slow
def test_kubernetes_schemas_accept_each_object() -> None:
    import kubernetes_validate

    for kind in OBJECTS.keys() - {"ScaledObject"}:
        kubernetes_validate.validate(OBJECTS[kind], OLDEST_KUBERNETES, strict=True)


@pytest.mark.slow
@pytest.mark.long
def test_keda_knows_each_field_of_the_scaled_object(tmp_path: Path) -> None:
    """The definition and the scaler's parameters come from KEDA's Go module."""
    try:
        result = subprocess.run(["go", "mod", "download", "-json", KEDA], cwd=tmp_path, capture_output=True)
        path = json.loads(result.stdout)["Zip"]
    except FileNotFoundError, KeyError:
        missing(f"cannot download {KEDA}; install Go")
    with zipfile.ZipFile(path) as module:
        definition = yaml.safe_load(module.read(f"{KEDA}/config/crd/bases/keda.sh_scaledobjects.yaml"))
        scaler = module.read(f"{KEDA}/pkg/scalers/kafka_scaler.go").decode()
    [version] = definition["spec"]["versions"]
    schema = json.loads(
        json.dumps(version["schema"]["openAPIV3Schema"]),
        object_hook=lambda part: {"additionalProperties": False, **part} if "properties" in part else part,
    )
    scaled_object = OBJECTS["ScaledObject"]
    assert scaled_object["apiVersion"] == f"{definition['spec']['group']}/{version['name']}"
    jsonschema.validate(scaled_object, schema)
    parameters = set(re.findall(r'keda:"name=(\w+),order=triggerMetadata', scaler))
    assert all(trigger["metadata"].keys() <= parameters for trigger in scaled_object["spec"]["triggers"])


@pytest.mark.parametrize("name", ["order_service", "a" * 49 + "_b" * 7])
def test_the_objects_of_any_project_have_valid_names(name: str) -> None:
    texts = [text for path, text in project.render(name, "sixfold.whl").items() if path.endswith(".yaml")]
    names = [manifest["metadata"]["name"] for text in texts for manifest in yaml.safe_load_all(text)]
    assert len(names) == 4
    assert all(re.fullmatch(r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?", name) for name in names), names


def test_the_objects_refer_to_each_other(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(FILES["shop/app.py"])
    commands, shown = PAGE.select_blocks("Scale with KEDA")
    [command] = commandline.extract_commands(commands.lines[0])
    args = shlex.split(command.replace("shop.app", str(tmp_path / "app.py")))[1:]
    document = Sixfold(tmp_path / "data").run_ok(*args)
    assert shown.text.removeprefix("…\n") in document
    assert OBJECTS["ConfigMap"]["data"]["SIXFOLD_BUS"] in args
    assert yaml.safe_load(document)["spec"]["scaleTargetRef"] == OBJECTS["Deployment"]["metadata"]
    assert OBJECTS["Service"]["spec"]["selector"] == POD["metadata"]["labels"]
    [port] = CONTAINER["ports"]
    assert {probe["httpGet"]["port"] for key, probe in CONTAINER.items() if key.endswith("Probe")} == {port["name"]}
    assert CONTAINER["startupProbe"]["httpGet"]["path"] == LIVE
    served_port = CONTAINER["args"][CONTAINER["args"].index("--port") + 1]
    assert served_port == str(port["containerPort"]) == POD["metadata"]["annotations"]["prometheus.io/port"]
    assert POD["spec"]["terminationGracePeriodSeconds"] > RestartPolicy().stop_s
    commandline.check(json.loads(IMAGE.rpartition("CMD ")[2]))
    assert "[kubernetes]" in IMAGE  # it includes `gateway`, for --port
    assert f"\nUSER {POD['spec']['securityContext']['runAsUser']}\n" in IMAGE


def test_kubernetes_notices_each_crash_before_it_ends_the_old_pod() -> None:
    probe = CONTAINER["readinessProbe"]
    assert probe["periodSeconds"] * probe["failureThreshold"] < RestartPolicy().unready_s
    assert 0 < OBJECTS["Deployment"]["spec"]["minReadySeconds"] < pod_rules.PROBATION_S


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("fault", ["crash", pytest.param("halt", marks=pytest.mark.long)])
async def test_a_new_pod_that_fails_leaves_all_partitions_to_the_old_one(node: Node, fault: str) -> None:
    await node.run_job()
    async with node.open_bus() as event_bus:

        async def has_only_old_members() -> bool:
            groups = [await event_bus.list_members(f"{node.name}.{name}") for name in ("accept", "ship")]
            return all(len(members) == 1 and node.read_identity("old") in members[0] for members in groups)

        with node.start_pod("old") as old:
            await old.wait_for_status(READY, 200)
            with node.start_pod("new", fault=fault) as new:
                await new.wait_for_status(READY, 200)
                assert len(await event_bus.list_members(f"{node.name}.accept")) == 2
                await asyncio.to_thread(node.publish_to_each_partition)
                await waiting.eventually(has_only_old_members, "the new pod has left", pods.START_S, every_s=0.2)

                async def is_drained() -> bool:
                    return await asyncio.to_thread(node.compute_lags) == [0, 0]

                await waiting.eventually(is_drained, "the old pod handles the rest", pods.START_S, every_s=0.3)
                shipped = {line["order_id"] for pod in (old, new) for line in pod.find_logs("shipped")}
                assert len(shipped) == 6
                assert [(await new.get(path)).status_code for path in (LIVE, READY)] == [200, 503]
                assert (await old.get(READY)).status_code == 200
                assert await has_only_old_members()


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_a_replacement_starts_no_rebalance_that_waits_for_the_lost_pod(node: Node) -> None:
    node.variables["SIXFOLD_KAFKA_SESSION_TIMEOUT_S"] = "15"  # longer than the start of a pod
    await node.run_job()
    async with node.open_bus() as event_bus:
        with node.start_pod("lost") as lost:
            await lost.wait_for_status(READY, 200)
            assert await event_bus.list_members(f"{node.name}.accept")
            for pid in (lost.process.pid, *(line["pid"] for line in lost.find_logs("starts"))):
                os.kill(pid, signal.SIGSTOP)
            for pid in (*(line["pid"] for line in lost.find_logs("starts")), lost.process.pid):
                os.kill(pid, signal.SIGKILL)

        async def list_members_after_join() -> list[str]:
            members = await event_bus.list_members(f"{node.name}.accept")
            return members if any(node.read_identity("lost") not in member for member in members) else []

        with node.start_pod("replacement") as replacement:
            members = await waiting.eventually(list_members_after_join, "it joins", pods.START_S, every_s=0.1)
            assert len(members) == 1
            await replacement.wait_for_status(READY, 200)


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_pods_handle_the_lag_that_keda_sees_and_share_the_dashboard(node: Node) -> None:
    await node.run_job()
    await asyncio.to_thread(node.publish, 20)
    assert await asyncio.to_thread(node.compute_lags) == [20, 0]  # the groups do not exist yet
    with node.start_pod("a") as first, node.start_pod("b") as second:
        for pod in (first, second):
            await pod.wait_for_status(READY, 200)
            assert (await pod.get(LIVE)).status_code == 200

        async def is_drained() -> bool:
            return await asyncio.to_thread(node.compute_lags) == [0, 0]

        # The second topic ends with a transaction marker.
        await waiting.eventually(is_drained, "KEDA sees no lag", pods.START_S, every_s=0.3)
        assert sum(pod.log.read_text().count('"shipped"') for pod in (first, second)) >= 20
        own, other = [pods.list_processes((await pod.get(METRICS)).text) for pod in (first, second)]
        assert (len(own), len(other), own & other) == (2, 2, set())
        session = (await first.sign_in(TOKEN)).json()["token"]
        assert f"{node.name}.ship" in await second.read_page("functions", session)
        assert (await first.get("/dashboard/")).status_code == 400  # without TLS
        for pod in (first, second):
            pod.process.terminate()
        assert [await first.wait_for_exit(), await second.wait_for_exit()] == [0, 0]


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.needs("bwrap")
@pytest.mark.timeout(300)
@pytest.mark.parametrize("is_importing", [False, True])
@pytest.mark.integrity
async def test_a_pod_stops_as_pid_1_without_root_on_a_read_only_file_system(node: Node, *, is_importing: bool) -> None:
    volumes = node.directory / "a"
    if is_importing:
        node.app.write_text("import time\nprint('{}', flush=True)\ntime.sleep(3600)\n")
    wrapper = ["bwrap", "--ro-bind", "/", "/", "--dev", "/dev", "--proc", "/proc", "--die-with-parent"]
    wrapper += ["--unshare-user", "--uid", "1000", "--gid", "1000", "--unshare-pid", "--as-pid-1"]
    wrapper += [word for name in ("data", "tmp") for word in ("--bind", str(volumes / name), str(volumes / name))]
    with node.start_pod("a", wrapper) as pod:
        if is_importing:
            await waiting.eventually(pod.log.read_text, "it imports the application", pods.START_S)
        else:
            await pod.wait_for_status(READY, 200)
            await asyncio.to_thread(node.publish, 1)
            await waiting.eventually(lambda: '"shipped"' in pod.log.read_text(), "it has shipped", pods.START_S)
        children = Path(f"/proc/{pod.process.pid}/task/{pod.process.pid}/children")
        os.kill(int(await asyncio.to_thread(children.read_text)), signal.SIGTERM)
        assert await pod.wait_for_exit() == (128 + signal.SIGTERM if is_importing else 0)


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("java")
async def test_a_pod_is_live_but_not_ready_during_an_outage(tmp_path: Path) -> None:
    with brokers.local_directory() as (bootstrap, directory), Node(tmp_path, bootstrap).start_pod("a") as pod:
        await pod.wait_for_status(READY, 200)
        await asyncio.to_thread(brokers.kill_local, directory)
        await pod.wait_for_status(READY, 503)
        assert (await pod.get(LIVE)).status_code == 200
        assert "sixfold_bus_up 0" in (await pod.get(METRICS)).text
        await asyncio.to_thread(brokers.start_local, directory)
        await pod.wait_for_status(READY, 200)
        await asyncio.to_thread(brokers.kill_local, directory)
        await pod.wait_for_status(READY, 503)
        pod.process.terminate()
        assert await pod.wait_for_exit() == 0


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("java")
async def test_a_pod_works_with_mounted_credentials_and_the_printed_acls(tmp_path: Path) -> None:
    with secured.secured() as broker:
        node = Node(tmp_path, broker.get_bootstrap("MUTUAL"))

        def log_in(user: str) -> None:
            files = (broker.authority.certificate, *broker.authority.sign(user))
            for name, path in zip(("CA", "CERTIFICATE", "KEY"), files, strict=True):
                path.chmod(0o440)
                node.variables[f"SIXFOLD_KAFKA_{name}_FILE"] = str(path)

        options = [
            "--app",
            str(node.app),
            "generate",
            "acls",
            "--run-port",
            "--principal-template",
            "User:shop",
        ]
        await add_acls(broker, await asyncio.to_thread(Sixfold(tmp_path / "cli").json, *options))
        log_in(secured.ROOT)
        await node.run_job()
        log_in("shop")
        with node.start_pod("a") as pod:
            await pod.wait_for_status(READY, 200)
            session = (await pod.sign_in(TOKEN)).json()["token"]
            tabs = [f"functions?name=shop.accept&tab={tab}" for tab in ("", "dead-letters", "state")]
            for page in ("overview", "dead-letters", "topics?name=shop.accepted", "topics?name=shop.ship.dlq", *tabs):
                text = await pod.read_page(page, session)
                assert '"blocks"' in text, text
                assert not re.search("ACL|uthoriz|cannot be read", text), text
