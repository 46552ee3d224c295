"""The data directory and the bus of a system under load are deleted. One command brings back all that it had acknowledged."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
import shutil
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from examples.demo import system
from tests.cloud.backup.test_backup import AUTHOR, PASSPHRASE, records
from tests.support import brokers, leftovers
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import ProcessTree
from tests.support.waiting import CLOCK, eventually

from sixfold.bus import Bus, NewRecord, TopicSpec, open_bus
from sixfold.catalog import load_catalog
from sixfold.files import system_file
from sixfold.machine import clock as clocks
from sixfold.network.gateway_client import OperatorSignature
from sixfold_functions.backup import settings
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.iam.client import fetch_operator_credentials
from sixfold_functions.kms.client import KmsClient
from sixfold_functions.shared.root_key import root_key, unseal_secrets
from sixfold_functions.shared.stores import content_store
from sixfold_functions.volume.client import VolumeClient

OWNER = content_store.Owner("test", "1")
TOPIC = TopicSpec(name="test.written", partitions=3)
ONLY = "backup,git"
REGISTRY = load_catalog().events_only.registry
KINDS = ("event", "push", "key", "record", "artifact")
Acknowledged = dict[str, list[tuple[int, Any]]]
"""By kind: when it was acknowledged, and what."""


def gateway(data_dir: Path) -> httpx.AsyncClient:
    url = system_file.read_gateway_url(data_dir) or ""
    return httpx.AsyncClient(
        base_url=url, auth=OperatorSignature(data_dir), timeout=2 * HANG_TIMEOUT_S, trust_env=False
    )


async def kms_client(data_dir: Path, bus: Bus) -> KmsClient:
    async with gateway(data_dir) as http:
        return KmsClient(bus, await fetch_operator_credentials(http))


async def load(shell: system.Shell, acknowledged: Acknowledged) -> None:
    """Writes each kind of data until cancelled."""
    url = (await shell.call("git", "create", "web"))["clone_url"]
    helper = [
        arg for command in (await shell.call("git", "setup"))["commands"] for arg in ("-c", "=".join(command[-2:]))
    ]
    await shell.git("init", "--quiet")

    async def push(data: bytes) -> str:
        await shell.git(*AUTHOR, "commit", "--quiet", "--allow-empty", "-m", data.hex())
        commit = (await shell.git("rev-parse", "HEAD")).strip()
        await shell.git(*helper, "push", "--quiet", url, "HEAD:refs/heads/main")
        return commit

    async def event(data: bytes) -> Any:
        [position] = await bus.publish([NewRecord(TOPIC.name, data, key=data)])
        return position.partition, position.offset, data

    async def key(_: bytes) -> Any:
        return await kms.generate_data_key(await kms.create_key())

    async def record(data: bytes) -> Any:
        return (await volume.append([data], timeout_s=2 * HANG_TIMEOUT_S)).first_lsn, data

    async def repeat(kind: str, write: Callable[[bytes], Awaitable[Any]]) -> None:
        while True:
            written = await write(os.urandom(20))
            acknowledged[kind].append((clocks.now_ms(CLOCK), written))
            await asyncio.sleep(0.05)  # the rate of the load, not a wait for something

    async with (
        open_bus(shell.bus_url, data_dir=shell.data_dir) as bus,
        VolumeClient(bus, registry=REGISTRY) as volume,
        await kms_client(shell.data_dir, bus) as kms,
        asyncio.TaskGroup() as group,
    ):
        await bus.create_topics([TOPIC])
        artifact = functools.partial(content_store.DirectoryObjects(shell.data_dir / "artifacts").put, OWNER)
        writes: list[Callable[[bytes], Awaitable[Any]]] = [event, push, key, record, artifact]
        for kind, write in zip(KINDS, writes, strict=True):
            group.create_task(repeat(kind, write))


async def check(shell: system.Shell, acknowledged: Acknowledged, until_ms: int) -> None:
    due = {kind: [written for at_ms, written in writes if at_ms < until_ms] for kind, writes in acknowledged.items()}
    path = GitRepositories(shell.data_dir).path("web")
    await shell.run("git", "-C", str(path), "fsck", "--full")
    commits = set((await shell.run("git", "-C", str(path), "rev-list", "main")).split())
    assert set(due["push"]) <= commits
    for digest in due["artifact"]:
        await content_store.DirectoryObjects(shell.data_dir / "artifacts").get(OWNER, digest)
    async with (
        open_bus(shell.bus_url, data_dir=shell.data_dir) as bus,
        VolumeClient(bus, registry=REGISTRY) as volume,
        await kms_client(shell.data_dir, bus) as kms,
    ):
        assert set(due["event"]) <= {
            (bus_record.partition, bus_record.offset, bus_record.value) for bus_record in await records(bus, TOPIC.name)
        }

        async def has_an_event_for_each_commit_and_no_other() -> bool:
            events: list[Any] = [
                REGISTRY.decode(bus_record.value, bus_record.headers) for bus_record in await records(bus, "git.pushed")
            ]
            return {event.new for event in events} == commits

        await eventually(has_an_event_for_each_commit_and_no_other, "the events match the commits")
        for key in due["key"]:
            assert await kms.decrypt(key.ciphertext_blob) == key.plaintext
        last_lsn = (await volume.append([b"after the restore"], timeout_s=2 * HANG_TIMEOUT_S)).last_lsn
        assert set(due["record"]) <= set(zip(itertools.count(1), (await volume.read(1, last_lsn)).payloads))


@pytest.fixture(params=["embedded", pytest.param("kafka", marks=pytest.mark.kafka)])
def new_bus(request: pytest.FixtureRequest) -> Iterator[Callable[[], str]]:
    """Destroys the last bus, and returns the URL of an empty one."""
    with contextlib.ExitStack() as cluster:

        def new() -> str:
            if request.param == "embedded":
                return "embedded:"
            request.getfixturevalue("java")
            cluster.close()
            return f"kafka://{cluster.enter_context(brokers.local())}"

        yield new


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.integrity
async def test_a_deleted_system_comes_back_with_all_that_it_acknowledged(
    tmp_path: Path, new_bus: Callable[[], str]
) -> None:
    store = tmp_path / "store"
    secret = tmp_path / "passphrase"
    work = tmp_path / "work"
    lost = ProcessTree(tmp_path / "lost", bus_url=new_bus(), only=ONLY)
    successor = ProcessTree(tmp_path / "heir", only=ONLY)
    before, after = (system.Shell(tree.data_dir, tree.bus_url, work) for tree in (lost, successor))
    work.mkdir()
    secret.touch(0o600)
    secret.write_text(PASSPHRASE)
    root_key.create(lost.data_dir, passphrase=PASSPHRASE, cost=root_key.Cost(memory_kib=64, iterations=1, lanes=1))
    acknowledged: Acknowledged = {kind: [] for kind in KINDS}
    loading: asyncio.Task[None] | None = None

    def has_some_of_each() -> bool:
        assert loading is not None
        if loading.done():
            loading.result()
        latest_ms = settings.read_status(lost.data_dir).latest_ms
        return all(len(writes) >= 5 and writes[4][0] < latest_ms for writes in acknowledged.values())

    try:
        await before.call("kms", "unseal", "--passphrase-file", str(secret))
        await lost.start()
        assert "backup" not in {process["name"] for process in (await before.call("status"))["processes"]}
        await before.call("backup", "start", str(store))
        loading = asyncio.create_task(load(before, acknowledged))
        await eventually(has_some_of_each, "the backup has some of each kind", 120)
        async with gateway(lost.data_dir) as http:
            assert "\nsixfold_backup_age_seconds " in (await http.get("/metrics")).text
        await eventually(
            lambda: clocks.now_ms(CLOCK) - settings.read_status(lost.data_dir).latest_ms <= 10_000,
            "the last backed-up second is at most 10 s old",
        )
        await lost.kill()
        loading.cancel()
        await asyncio.gather(loading, return_exceptions=True)
        latest_ms = settings.read_status(lost.data_dir).latest_ms
        system.kill_processes(leftovers.find_processes(lost.data_dir))
        await eventually(lambda: not leftovers.find_file_holders(lost.data_dir), "nobody holds the directory open")
        shutil.rmtree(lost.data_dir)
        after.bus_url = successor.bus_url = new_bus()

        assert not (await after.call("backup", "verify", str(store), "--passphrase-file", str(secret)))["findings"]
        restored = await after.call(
            "--bus", successor.bus_url, "backup", "restore", str(store), "--passphrase-file", str(secret)
        )
        assert restored["at_ms"] >= latest_ms
        await successor.start()
        await check(after, acknowledged, restored["at_ms"])
        checked_ms = clocks.now_ms(CLOCK)
        await eventually(
            lambda: settings.read_status(successor.data_dir).latest_ms > checked_ms, "the backup goes on", 120
        )
        await after.call("backup", "stop")
        assert not (await after.call("backup", "verify", str(store)))["findings"]
        assert await successor.stop() == 0
    finally:
        if loading is not None:
            loading.cancel()
            await asyncio.gather(loading, return_exceptions=True)
        for tree in (lost, successor):
            system.kill_processes(leftovers.find_processes(tree.data_dir))
            unseal_secrets.drop(tree.data_dir)
