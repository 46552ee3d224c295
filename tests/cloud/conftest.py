"""A running system for the tests of a module, and buckets of S3."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
import uuid
from collections.abc import AsyncIterator, Iterator

import httpx
import pytest
import pytest_asyncio
from tests.cloud.kms.local_system import System, run_kms
from tests.conftest import missing
from tests.support import buses, seaweedfs

from sixfold.files import system_file


@pytest.fixture(scope="session")
def s3_url() -> Iterator[str]:
    """A server that speaks S3 and keeps nothing."""
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", "0"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as server:
        assert server.stderr is not None
        draining = threading.Thread(target=server.stderr.read)  # it logs each request, and would block on a full pipe
        try:
            matches = (re.search(r"http://127\.0\.0\.1:(\d+)", line) for line in server.stderr)
            url = next(f"http://127.0.0.1:{match.group(1)}" for match in matches if match)
            draining.start()
            yield url
        finally:
            server.terminate()
            if draining.is_alive():
                draining.join()


@pytest.fixture
def bucket(s3_url: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """A new bucket, and what the environment must say to reach it."""
    name = f"bucket-{uuid.uuid4().hex}"
    environment = {
        "AWS_ENDPOINT_URL": s3_url,
        "AWS_ACCESS_KEY_ID": "somebody",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_REGION": "us-east-1",
    }
    for key, value in environment.items():
        monkeypatch.setenv(key, value)
    httpx.put(f"{s3_url}/{name}", trust_env=False).raise_for_status()
    return name


@pytest.fixture(scope="session")
def seaweedfs_variables(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    if reason := seaweedfs.provide():
        missing(reason)
    with seaweedfs.run(tmp_path_factory.mktemp("seaweedfs") / "data") as variables:
        yield variables


@pytest.fixture
def real_s3_url(seaweedfs_variables: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> str:
    """An empty place on a real S3 server, and what the environment must say to reach it."""
    for key, value in seaweedfs_variables.items():
        monkeypatch.setenv(key, value)
    return f"s3://{seaweedfs.BUCKET}/{uuid.uuid4().hex}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[System]:
    """The key service, IAM and a gateway that commands find, with an issuer. A module's tests share it: each uses names of its own."""
    async with run_kms(buses.BusLocation("embedded:", tmp_path_factory.mktemp("system"))) as running:
        await running.create_issuer()
        system_file.write(running.data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=running.url))
        yield running
