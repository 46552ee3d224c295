"""The project of `sixfold init` as a plain Deployment, and as a release, by the commands of their pages."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest
from tests.cloud.kubernetes import images, rules
from tests.cloud.kubernetes.clusters import Cluster
from tests.support import shop_app, waiting
from tests.support.pages import ROOT, Page

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]

PAGE = Page(ROOT / "docs" / "operations" / "kubernetes.md")
CREATE, DEPLOY, UNDO = (block.text for block in PAGE.select_blocks("Deploy", "When a new version fails"))
PAGE_IMAGE = "registry.example.com/shop:1"
PARTITIONS = 6
DEADLINE_S = 180.0
# The cluster's registry has no TLS, and the tests pull no image from elsewhere.
DOCKER = """#!/bin/sh
command=$1 && shift
[ "$command" != build ] || set -- --layers --network=host --from="$PYTHON_IMAGE" "$@"
exec podman "$command" --tls-verify=false "$@"
"""

RecordProperty = Callable[[str, object], None]


class Shop:
    """A user's shell, whose kubectl works in one namespace, and the project `shop` in its directory."""

    def __init__(self, cluster: Cluster, namespace: str, bus_url: str, workspace: Path) -> None:
        self.cluster = cluster
        self.namespace = namespace
        self.bus_url = bus_url
        self.directory = workspace / "shop"
        self.programs = workspace / "bin"
        self.programs.mkdir()
        self.environment = {name: value for name, value in cluster.environment.items() if "SIXFOLD_" not in name}
        self.environment["KUBECONFIG"] = str(shutil.copy(cluster.kubeconfig, workspace / "kubeconfig"))
        paths = [str(self.programs), str(Path(sys.executable).parent), self.environment["PATH"]]
        self.environment["PATH"] = os.pathsep.join(paths)
        script = f"kubectl config set-context --current --namespace={namespace}\n{CREATE}"
        images.run("bash", "-euc", script, env=self.environment, cwd=workspace)
        self.edit("kubernetes/settings.yaml", "kafka://kafka.kafka.svc:9092", bus_url)

    def provide_docker(self) -> None:
        (self.programs / "docker").write_text(DOCKER)
        (self.programs / "docker").chmod(0o755)
        state = os.environ.get("SIXFOLD_CONTAINERS_DIR", "/run/sixfold-containers")
        self.environment["CONTAINERS_CONF"] = f"{state}/containers.conf"
        self.environment["PYTHON_IMAGE"] = images.run(images.CONTAINERS, "python").strip()

    def edit(self, name: str, old: str, new: str) -> None:
        path = self.directory / name
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def run(self, script: str) -> str:
        """Returns the output. Raises CommandError if the last line fails: a user's shell does not stop earlier."""
        return images.run("bash", "-c", script, env=self.environment, cwd=self.directory)

    @contextlib.contextmanager
    def start(self, script: str) -> Iterator[subprocess.Popen[bytes]]:
        command = ["bash", "-c", script]
        with subprocess.Popen(command, env=self.environment, cwd=self.directory, start_new_session=True) as process:
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def push(self, fault: str = "") -> str:
        """Returns an image with two functions, which is faster to build than the project's."""
        base = self.cluster.images.sixfold_image(["gateway"])
        files = {"app.py": Path(shop_app.__file__).read_text()}
        variables = {"SIXFOLD_APP": "app.py", "FAULT": fault}
        return self.cluster.images.derive(base, f"{self.namespace}:{fault or 'good'}", files, variables)

    def list_pods(self) -> dict[str, Any]:
        """Returns the pods of the Deployment that are not being deleted, by name."""
        pods = self.cluster.get(self.namespace, "pods", "--selector=app.kubernetes.io/name=shop")["items"]
        return {pod["metadata"]["name"]: pod for pod in pods if "deletionTimestamp" not in pod["metadata"]}

    def list_images(self) -> list[str]:
        return [pod["spec"]["containers"][-1]["image"] for pod in self.list_pods().values()]

    def list_ready(self) -> set[str]:
        statuses = {name: pod["status"].get("containerStatuses", []) for name, pod in self.list_pods().items()}
        return {name for name, containers in statuses.items() if any(status["ready"] for status in containers)}

    def read_log(self, pod: str) -> str:
        """Returns nothing before the container has started."""
        with contextlib.suppress(images.CommandError):
            return self.run(f"kubectl logs {pod}")
        return ""


class Traffic:
    """Publishes eight orders a second to each partition, and notes when `accept` has committed each one."""

    def __init__(self, bus_url: str) -> None:
        self._options = {"bootstrap.servers": bus_url.removeprefix("kafka://")}
        self._stopping = threading.Event()
        self.rounds = 0
        self.accepted_s: dict[str, float] = {}

    @contextlib.contextmanager
    def run(self) -> Iterator[None]:
        threads = [threading.Thread(target=target) for target in (self._publish, self._consume)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stopping.set()
            for thread in threads:
                thread.join()

    def wait_until_handled(self) -> None:
        """Waits until all earlier orders, and the next of each partition, are accepted."""
        expected = {f"{number}-{index}" for number in range(PARTITIONS) for index in range(self.rounds + 2)}
        wait_for(lambda: expected <= set(self.accepted_s), "each order is accepted")

    def measure_pauses_s(self) -> list[float]:
        """Returns the longest pause of each partition, shortest first."""
        accepted_s = dict(self.accepted_s)
        pauses_s = []
        for number in range(PARTITIONS):
            times_s = sorted(time_s for order, time_s in accepted_s.items() if order.startswith(f"{number}-"))
            pauses_s.append(round(max(later - earlier for earlier, later in itertools.pairwise(times_s)), 1))
        return sorted(pauses_s)

    def _publish(self) -> None:
        producer = confluent_kafka.Producer(self._options)
        headers: Any = [("content-type", b"application/json")]
        while not self._stopping.wait(0.125):
            for number in range(PARTITIONS):
                order_id = f"{number}-{self.rounds}"
                value = json.dumps({"order_id": order_id})
                producer.produce("shop.placed", value, order_id, partition=number, headers=headers)
            producer.flush(DEADLINE_S)
            self.rounds += 1

    def _consume(self) -> None:
        options = {**self._options, "group.id": "observer", "fetch.wait.max.ms": 100}
        with contextlib.closing(confluent_kafka.Consumer(options)) as consumer:
            consumer.assign(
                [confluent_kafka.TopicPartition("shop.accepted", number, 0) for number in range(PARTITIONS)]
            )
            while not self._stopping.is_set():
                if (message := consumer.poll(0.1)) is not None and (key := message.key()):
                    self.accepted_s.setdefault(key.decode(), waiting.CLOCK.monotonic())


def wait_for(check: Callable[[], Any], description: str) -> Any:
    return waiting.eventually_sync(check, description, DEADLINE_S, every_s=0.5)


@pytest.fixture
def shop(cluster: Cluster, tmp_path: Path) -> Iterator[Shop]:
    with cluster.new_bus() as bus_url, cluster.namespace() as namespace:
        yield Shop(cluster, namespace, bus_url, tmp_path)


@pytest.fixture
def with_rules(shop: Shop) -> Iterator[None]:
    with rules.enforce(shop.cluster, shop.namespace):
        yield


@pytest.mark.usefixtures("with_rules")
def test_the_commands_of_the_page_deploy_two_versions_and_stop_at_a_failed_job(shop: Shop) -> None:
    shop.provide_docker()
    first, second, third = (shop.cluster.images.qualify(f"{shop.namespace}:{number}") for number in (1, 2, 3))

    def order(customer: str, amount_cents: int, reports: int) -> str:
        """Publishes an order in a pod, and returns the first `reports` of the function."""
        data = json.dumps({"customer": customer, "amount_cents": amount_cents})
        sixfold = "kubectl exec deployment/shop -- python3 -m sixfold"
        shop.run(f"{sixfold} publish order.placed --data '{data}'")
        options = f"--app shop.app --bus {shop.bus_url}"
        return shop.run(f"timeout {DEADLINE_S} sixfold {options} tail limit.reached --follow --count {reports}")

    try:
        assert "order.placed" in shop.run(DEPLOY.replace(PAGE_IMAGE, first))
        assert "ada" in order("ada", 100_001, reports=1)

        shop.edit("shop/app.py", "LIMIT_CENTS = 100_000", "LIMIT_CENTS = 10")
        shop.run(DEPLOY.replace(PAGE_IMAGE, second))
        assert shop.list_images() == [second]
        [pod] = shop.list_pods()
        wait_for(lambda: shop.run("kubectl get pods --output=name").count("shop-") == 1, "only it remains")
        assert "grace" in order("grace", 11, reports=2)

        shop.edit("shop/app.py", "LIMIT_CENTS = 10", "raise RuntimeError('the third version is broken')")
        with pytest.raises(images.CommandError, match=r"(?s)found 1:.*the third version is broken.*was not deployed"):
            shop.run(DEPLOY.replace(PAGE_IMAGE, third))
        assert list(shop.list_pods()) == [pod]
    finally:
        shop.run(f"podman rmi --ignore --no-prune {first} {second} {third}")


@pytest.mark.usefixtures("with_rules")
def test_the_commands_of_the_page_on_releases_work_with_the_same_project(shop: Shop) -> None:
    page = Page(ROOT / "docs" / "operations" / "kubernetes-releases.md")
    blocks = page.select_blocks("Install the controller", "Release", "Give pods resources and Secrets")
    repository = shop.cluster.images.qualify("shop").removesuffix("/shop") + f"/{shop.namespace}/shop"
    texts = [block.text.replace("registry.example/shop", repository) for block in blocks]
    install, release, output, canary, template, release_with_template = texts
    install = install.replace("kafka://kafka.example:9092", shop.bus_url)
    shop.provide_docker()
    shop.environment["SIXFOLD_BUS"] = shop.bus_url

    def hide_digests(text: str) -> str:
        return re.sub(r"sha256:\w+", "", text)

    try:
        shop.run(f"set -eo pipefail\n{install}")
        assert hide_digests(shop.run(release)) == hide_digests(output)
        shop.run("""sixfold publish order.placed --data '{"customer": "ada", "amount_cents": 100001}'""")
        assert "ada" in shop.run(f"timeout {DEADLINE_S} sixfold tail limit.reached --follow --count 1")

        shop.edit("shop/app.py", "LIMIT_CENTS = 100_000", "LIMIT_CENTS = 10")
        shop.run(f"docker build --file Containerfile --tag {repository}:2 . && docker push {repository}:2")
        start, show, promote, roll_back = canary.splitlines()
        shop.run(start)
        wait_for(lambda: "runs as a canary" in shop.run(show), "the canary starts")
        assert "version 2 of shop is live" in shop.run(promote)
        assert "version 1 of shop is live again" in shop.run(roll_back)

        (shop.directory / "pod.yaml").write_text(template)
        shop.run("kubectl create serviceaccount shop && kubectl create secret generic shop --from-literal=KEY=1")
        assert "it changes the pod template" in shop.run(release_with_template)
    finally:
        shop.run(f"podman rmi --ignore --no-prune {repository}:1 {repository}:2")


@pytest.mark.parametrize("fault", ["crash", "halt"])
def test_a_version_that_fails_keeps_no_partitions_and_does_not_replace_the_good_one(
    shop: Shop, fault: str, record_property: RecordProperty
) -> None:
    good = shop.push()
    shop.run(f"sh kubernetes/deploy.sh {good}")
    [old] = shop.list_pods()
    traffic = Traffic(shop.bus_url)
    with traffic.run(), shop.start(f"sh kubernetes/deploy.sh {shop.push(fault)}") as script:
        [new] = wait_for(lambda: shop.list_pods().keys() - {old}, "the new pod exists")
        wait_for(lambda: "pod.rejected" in shop.read_log(new), "the new pod is rejected")
        traffic.wait_until_handled()

        # Twice minReadySeconds: Kubernetes would have ended the old pod by then.
        last_round = traffic.rounds + 2 * 20 * 8
        wait_for(lambda: traffic.rounds > last_round, "more orders are published")
        shipped = {f"{number}-{last_round}" for number in range(PARTITIONS)}
        wait_for(lambda: shipped <= set(re.findall(r'"(\d-\d+)"', shop.read_log(old))), "the old pod ships all")
        traffic.wait_until_handled()
        assert (set(shop.list_pods()), shop.list_ready(), script.poll()) == ({old, new}, {old}, None)

        shop.run(UNDO)
        assert script.wait(DEADLINE_S) == 1
        assert list(shop.list_pods()) == [old]
    record_property("pauses_s", traffic.measure_pauses_s())


def test_a_lost_pod_does_not_pause_the_partitions_of_the_others(shop: Shop, record_property: RecordProperty) -> None:
    session_s = 30  # long enough to tell a wait for the session from a slow rebalance
    shop.edit("kubernetes/settings.yaml", "\ndata:\n", f'\ndata:\n  SIXFOLD_KAFKA_SESSION_TIMEOUT_S: "{session_s}"\n')
    shop.edit("kubernetes/deployment.yaml", "  minReadySeconds: 20", "  replicas: 3")
    shop.run(f"sh kubernetes/deploy.sh {shop.push()}")
    traffic = Traffic(shop.bus_url)
    with traffic.run():
        traffic.wait_until_handled()
        lost = min(shop.list_pods())
        shop.cluster.kill_pod(shop.namespace, lost)
        wait_for(lambda: len(shop.list_ready() - {lost}) == 3, "the replacement is ready")
        traffic.wait_until_handled()
    pauses_s = traffic.measure_pauses_s()
    record_property("pauses_s", pauses_s)
    *healthy_s, first_lost_s, _ = pauses_s
    assert max(healthy_s) < session_s / 3 < first_lost_s
