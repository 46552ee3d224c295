"""Fixtures for tests on a real Kubernetes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from tests.conftest import missing
from tests.kubernetes import clusters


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
