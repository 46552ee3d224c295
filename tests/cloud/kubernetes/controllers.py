"""A controller that is installed as a user does it, with a namespace and a broker of its own."""

from __future__ import annotations

import contextlib
import json
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.cloud.kubernetes.clusters import Cluster
from tests.cloud.serverless.applications import IDLE_SETTINGS, Command

from sixfold.generate.release_controller import NAME

DEPLOYMENT = f"deployment/{NAME}"
SELECTOR = f"app.kubernetes.io/name={NAME}"


class Controller:
    """Implements `Driver`."""

    def __init__(self, cluster: Cluster, namespace: str, sixfold: Command) -> None:
        self.cluster = cluster
        self.host = cluster.host
        self.namespace = namespace
        self.sixfold = sixfold
        self.token = secrets.token_hex(32)
        """That of the dashboard."""

    def install(self) -> None:
        """Does not wait for its pod."""
        settings = IDLE_SETTINGS | {"SIXFOLD_DASHBOARD_TOKEN_FILE": "/secrets/token"}
        self.create("ConfigMap", NAME, data=settings)
        self.create("Secret", NAME, stringData={"token": self.token})
        objects = self.sixfold.run_ok("generate", "controller", self.cluster.images.sixfold_image(["kubernetes"]))
        self.kubectl("apply", "--filename=-", text=objects)

    def wait_until_ready(self) -> None:
        self.kubectl("rollout", "status", DEPLOYMENT, "--timeout=300s")

    def scale(self, replicas: int) -> None:
        self.kubectl("scale", DEPLOYMENT, f"--replicas={replicas}")
        if replicas:
            self.wait_until_ready()
        else:
            self.kubectl("wait", "pods", f"--selector={SELECTOR}", "--for=delete", "--timeout=300s")

    def kubectl(self, *arguments: str, text: str = "") -> str:
        return self.cluster.kubectl(f"--namespace={self.namespace}", *arguments, input=text)

    def create(self, kind: str, name: str, **fields: object) -> None:
        document = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.kubectl("create", "--filename=-", text=json.dumps(document))

    def list_pods(self, selector: str = SELECTOR) -> list[Any]:
        """Returns the pods that are not being deleted; by default those of the controller."""
        pods = self.cluster.get(self.namespace, "pods", f"--selector={selector}")["items"]
        return [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]

    def read_logs(self) -> str:
        return self.kubectl("logs", f"--selector={SELECTOR}", "--tail=-1", "--prefix", "--ignore-errors")

    def list_denials(self) -> list[str]:
        """Returns the log lines about requests that the controller's Role did not permit."""
        return [line for line in self.read_logs().splitlines() if "system:serviceaccount:" in line]

    def package(self, application: str, source: str) -> list[str]:
        """Moves the tag `latest` of the application's repository."""
        images = self.cluster.images
        # The controller's image also serves applications, so that only one is built.
        return ["--image", images.derive(images.sixfold_image(["kubernetes"]), application, {"app.py": source})]

    def list_workers(self, application: str) -> list[str]:
        selector = f"--selector=sixfold/application={application},sixfold/deployment"
        return self.kubectl("get", "pods", selector, "--output=jsonpath={.items[*].metadata.name}").split()


@contextlib.contextmanager
def run_controller(cluster: Cluster, directory: Path) -> Iterator[Controller]:
    with cluster.new_bus() as bus_url, cluster.namespace() as namespace:
        controller = Controller(cluster, namespace, Command(directory / "data", bus_url))
        controller.install()
        controller.wait_until_ready()
        yield controller
