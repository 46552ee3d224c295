"""Fixtures for tests on a real Kubernetes."""

from __future__ import annotations

import sys
import uuid
from collections.abc import Iterator

import pytest
from tests.cloud.kubernetes import clusters, controllers
from tests.cloud.serverless.applications import Application, open_application
from tests.conftest import missing


@pytest.fixture(scope="session")
def cluster(java: None) -> Iterator[clusters.Cluster]:
    """One cluster for each process of pytest. A test that stops a node or the API server must start it again."""
    try:
        with clusters.find_or_start() as running:
            yield running
    except clusters.NoClusterError as error:
        missing(f"no Kubernetes: {error}")


@pytest.fixture
def namespace(cluster: clusters.Cluster) -> Iterator[str]:
    with cluster.namespace() as name:
        yield name


@pytest.fixture(scope="module")
def controller(cluster: clusters.Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[controllers.Controller]:
    """The tests of a file share it. A test that stops it must start it again."""
    with controllers.run_controller(cluster, tmp_path_factory.mktemp("controller")) as running:
        yield running


@pytest.fixture
def app(controller: controllers.Controller, request: pytest.FixtureRequest) -> Iterator[Application]:
    """Fails if the API server denies a request of the controller, unless the test has the marker `denials`."""
    earlier_denials = set(controller.list_denials())
    with open_application(controller, f"shop{uuid.uuid4().hex[:6]}") as application:
        yield application
        logs = controller.read_logs()
        pods = controller.kubectl("get", "pods", "--output=wide")
        sys.stdout.write(pods + logs[-10_000:])  # pytest shows it after a failure
    if not request.node.get_closest_marker("denials"):
        assert not set(controller.list_denials()) - earlier_denials, "the controller's Role lacks a permission"
