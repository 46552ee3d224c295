"""A real Kubernetes with two nodes, a registry and Kafka, for tests and benchmarks. The script `cluster` runs it."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import itertools
import json
import os
import shlex
import tempfile
import uuid
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.cloud.kubernetes.images import CommandError, Registry, run
from tests.support import brokers

from sixfold.machine.clock import SystemClock

SCRIPT = Path(__file__).with_name("cluster")
NODES = ("node-1", "node-2")
COMMAND_TIMEOUT_S = 600


class NoClusterError(Exception):
    """No cluster is available. The message says why."""


@contextlib.contextmanager
def find_or_start() -> Iterator[Cluster]:
    """A new cluster, or the running one whose directory is in SIXFOLD_TEST_CLUSTER. Raises NoClusterError.

    Each process gets a cluster of its own, so that a test can lose a node while other tests run.
    """
    with contextlib.ExitStack() as stack:
        try:
            if configured := os.environ.get("SIXFOLD_TEST_CLUSTER"):
                directory = Path(configured).resolve()
            else:
                directory = stack.enter_context(_lock_directory())
                _run_script(directory, "stop")  # what a killed process may have left
                _run_script(directory, "start", "--parent", str(os.getpid()))
                stack.callback(_run_script, directory, "stop")
            cluster = Cluster(directory, stack)
        except CommandError as error:
            raise NoClusterError(str(error)) from error
        yield cluster


@contextlib.contextmanager
def _lock_directory() -> Iterator[Path]:
    """The first state directory that no process uses. They are reused because of their images."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    states = cache / "sixfold" / "cluster" / "states"
    states.mkdir(parents=True, exist_ok=True)
    for number in itertools.count(1):
        with (states / f"{number}.lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            yield states / str(number)
            return


def _run_script(directory: Path, *arguments: str) -> str:
    env = {**os.environ, "SIXFOLD_CLUSTER_DIR": str(directory)}
    return run(SCRIPT, *arguments, env=env, timeout_s=COMMAND_TIMEOUT_S)


class Cluster:
    """A running cluster. This process and the pods reach Kafka, the API server and the registry at the same addresses."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        words = shlex.split(_run_script(directory, "env"))
        variables = dict(word.split("=", 1) for word in words if word != "export")
        self.directory = directory
        self.host = variables["SIXFOLD_CLUSTER_HOST"]
        """The address at which pods reach a server of this machine."""
        self.images = Registry(variables["SIXFOLD_CLUSTER_REGISTRY"])
        self.kubeconfig = Path(variables["KUBECONFIG"])
        self._variables = variables
        self._stack = stack

    @property
    def environment(self) -> dict[str, str]:
        """This process's environment, with KUBECONFIG, and with kubectl on the PATH."""
        kubectl_directory = self._variables["PATH"].split(os.pathsep)[0]
        return {**os.environ, **self._variables, "PATH": f"{kubectl_directory}{os.pathsep}{os.environ['PATH']}"}

    def kubectl(self, *arguments: str, input: str = "") -> str:  # noqa: A002 - as in subprocess.run
        """Runs kubectl as the administrator, and returns its output. Raises CommandError."""
        return run("kubectl", *arguments, env=self.environment, stdin=input, timeout_s=COMMAND_TIMEOUT_S)

    def get(self, namespace: str, *arguments: str) -> Any:
        """Returns the parsed output of `kubectl get`."""
        return json.loads(self.kubectl("get", f"--namespace={namespace}", "--output=json", *arguments))

    @contextlib.contextmanager
    def namespace(self) -> Iterator[str]:
        """A new namespace. Its deletion starts at the end of the block."""
        name = f"test-{uuid.uuid4().hex[:8]}"
        self.kubectl("create", "namespace", name)
        try:
            self.kubectl("wait", f"--namespace={name}", "--for=create", "serviceaccount/default")
            yield name
        finally:
            self.kubectl("delete", "namespace", name, "--wait=false")

    @functools.cached_property
    def bus_url(self) -> str:
        """The URL of a Kafka broker that starts at the first use, and ends with `find_or_start`."""
        return self._stack.enter_context(self.new_bus())

    @contextlib.contextmanager
    def new_bus(self, settings: str = "") -> Iterator[str]:
        """The URL of another, empty broker. `settings` are further lines for its server.properties."""
        directory = Path(tempfile.mkdtemp(prefix="sixfold-kafka-"))
        try:
            yield f"kafka://{brokers.start_local(directory, settings=settings, host=self.host)}"
        finally:
            brokers.destroy(directory)

    def pull(self, image: str) -> None:
        """Pulls an image on both nodes, so that a measurement does not include the pull."""
        for node in NODES:
            self.execute(node, "ctr", "--namespace=k8s.io", "images", "pull", "--plain-http", image)

    def kill_container(self, namespace: str, pod: str) -> None:
        """Sends SIGKILL to the containers of a pod. The kubelet restarts them."""
        self.signal(self.get(namespace, f"pod/{pod}"), "SIGKILL")

    def kill_pod(self, namespace: str, pod: str) -> float:
        """Kills the processes of a pod, and deletes it immediately. They handle no SIGTERM.

        Returns the time just before the deletion. Kubernetes knows nothing until then.
        """
        manifest = self.get(namespace, f"pod/{pod}")
        # If they died before the deletion, the kubelet could restart them.
        self.signal(manifest, "SIGSTOP")
        deleted_s = SystemClock().now()
        self.kubectl("delete", f"--namespace={namespace}", f"pod/{pod}", "--force", "--grace-period=0", "--wait=false")
        with contextlib.suppress(CommandError):  # the kubelet may have been faster
            self.signal(manifest, "SIGKILL")
        return deleted_s

    def lose_node(self, node: str) -> None:
        """Disconnects a node, and kills all its processes. Kubernetes notices that after about ten seconds."""
        _run_script(self.directory, "lose", node)

    def restore_node(self, node: str) -> None:
        """Boots a lost node, and waits until it is ready. It restarts those of its pods that still exist."""
        _run_script(self.directory, "restore", node)

    def stop_api_server(self) -> None:
        _run_script(self.directory, "stop-api-server")

    def start_api_server(self) -> None:
        _run_script(self.directory, "start-api-server")

    def execute(self, machine: str, *command: str) -> str:
        """Runs a command on a node or on `control`, and returns its output."""
        return _run_script(self.directory, "exec", machine, *command)

    def signal(self, pod: Mapping[str, Any], signal: str) -> None:
        """Sends a signal to all processes in the containers of a Pod object."""
        statuses: Sequence[Mapping[str, Any]] = pod["status"].get("containerStatuses", [])
        for status in statuses:
            if "running" in status["state"]:
                container_id = status["containerID"].removeprefix("containerd://")
                command = ["ctr", "--namespace=k8s.io", "tasks", "kill", "--all", f"--signal={signal}", container_id]
                self.execute(pod["spec"]["nodeName"], *command)
