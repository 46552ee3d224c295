"""Which zone runs a storage node, where it really is, and what follows from a node that does not reply."""

from __future__ import annotations

import dataclasses
import shutil
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from tests.cloud.volume.in_process_cluster import InProcessVolume

from sixfold import errors
from sixfold.bus import open_bus
from sixfold.network import zones
from sixfold.process import Process
from sixfold_functions.shared.stores.object_store import StoreError
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.shared.zones.zone_member import ZoneMember
from sixfold_functions.volume import client, settings, topics
from sixfold_functions.volume.backup import shared_store, uploader
from sixfold_functions.volume.nodes import locations
from sixfold_functions.volume.protocol.placement import NODES
from sixfold_functions.volume.tracker import placement_checks


@pytest.fixture
async def volume(tmp_path: Path) -> AsyncIterator[InProcessVolume]:
    async with open_bus("embedded:", data_dir=tmp_path) as bus:
        await bus.create_topics(topics.TOPICS)
        volume = InProcessVolume(bus, tmp_path)
        yield volume
        await volume.close()


def enter_zone(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv("SIXFOLD_ZONE", name)
    monkeypatch.setenv(zones.SECRET_FILE, "secret" if name else "")
    monkeypatch.setenv(zones.HOME_URL, "" if name in ("", "a") else "https://home")


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ("new", ["a1 a2", "b1 b2", "c1 c2"]),
        ("only the bus knows it", [" ".join(NODES), "", ""]),
        ("only the disk knows it", [" ".join(NODES), "", ""]),
    ],
)
async def test_only_a_new_volume_begins_in_three_zones(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch, history: str, expected: list[str]
) -> None:
    if history == "only the bus knows it":
        await volume.start(*NODES)
        await volume.append_each([b"record"])
        for node in NODES:
            await volume.lose(node)
    elif history == "only the disk knows it":
        volume.directory("c2").mkdir(parents=True)

    async def list_nodes(zone: str) -> str:
        enter_zone(monkeypatch, zone)
        await locations.assign_zones(volume.process("supervisor"), volume.name)
        return " ".join(await locations.list_supervised_nodes(volume.bus, volume.registry, volume.name))

    assert await list_nodes("b") == ""  # only the home zone decides
    assert [await list_nodes(zone) for zone in "abc"] == expected
    if history == "new":
        with pytest.raises(errors.UsageError, match="this machine is in none"):
            await list_nodes("")


async def test_a_silent_node_on_another_machine_is_unknown_and_prevents_a_deletion(volume: InProcessVolume) -> None:
    await volume.start(*NODES)
    process = volume.process("command")
    running = (await locations.load(volume.bus, volume.registry, volume.name)).nodes["c2"]
    with pytest.raises(client.NodeRunningError, match="is running as process"):
        await client.delete_volume(process, volume.name)
    await volume.close()
    remote = msgspec.structs.replace(running, zone="c", machine="far", pid_namespace="other")
    await locations.publish(process, volume.name, remote)

    async with volume.client() as volume_client:
        state = await volume_client.status(timeout_s=0.01)
    assert [node.state for node in state.nodes] == ["down"] * 5 + ["unknown"]
    assert list(state.group_by_location()) == [f"machine {socket.gethostname()}", "zone c on far"]
    [problem] = placement_checks.find_misplaced_nodes(state)
    assert "has a1, a2, b1, b2, c1; zone c on far has c2" in problem.description

    with mock.patch.object(Process, "bus_url", "kafka://shared"):
        with pytest.raises(client.NodeRunningError, match=r"c2 .* may still run on far"):
            await client.delete_volume(process, volume.name)
        assert volume.directory("a1").exists()
        await locations.publish(process, volume.name, msgspec.structs.replace(remote, state=locations.STOPPED))
        assert await client.delete_volume(process, volume.name) == []
    assert not volume.directory("a1").exists()
    assert list(await volume.bus.topics()) == [zone_client.TOPIC.name]


async def test_a_node_does_not_run_in_two_places(volume: InProcessVolume) -> None:
    await volume.start("b1")
    with pytest.raises(errors.UsageError, match=r"node b1 of volume default already runs in .* --without"):
        await InProcessVolume(volume.bus, volume.data_dir / "other").start("b1")


async def test_a_zone_uses_the_home_zones_store_only_while_it_sees_it(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = volume.process("supervisor")
    other = dataclasses.replace(home, data_dir=home.data_dir / "b")
    enter_zone(monkeypatch, "a")
    await shared_store.sync(home)
    enter_zone(monkeypatch, "b")
    await shared_store.sync(other)
    directory = settings.get_default_directory(home.data_dir)
    assert (await client.Backup(other).window()).url == directory.as_uri()

    shutil.rmtree(directory)
    directory.mkdir()  # as a mount point without its file system
    for use in (shared_store.sync(other), client.Snapshots(other).all()):
        with pytest.raises(StoreError, match="does not see them; run `sixfold backup start URL`"):
            await use


async def test_the_home_zone_writes_nothing_into_an_empty_mount_point(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    home = volume.process("supervisor")
    directory = tmp_path_factory.mktemp("mount") / "volumes"
    settings.set_backup_url(home.data_dir, directory.as_uri())
    enter_zone(monkeypatch, "a")
    await shared_store.sync(home)
    shutil.rmtree(directory)
    with pytest.raises(StoreError, match="mount it again"):
        await shared_store.sync(home)
    assert not directory.exists()


async def test_no_snapshot_goes_to_a_store_that_only_one_machine_has(volume: InProcessVolume) -> None:
    async def read_state() -> AsyncIterator[bytes]:
        yield b"state"

    await volume.start(*NODES)
    home = volume.process("server")
    other = dataclasses.replace(home, data_dir=home.data_dir / "other")
    async with volume.writer() as writer:
        await writer.append([b"record"])
        await client.Backup(home).complete(60)
    await uploader.report_progress(volume.bus, volume.name, "file:///backups", 1, clock=volume.clock)
    with pytest.raises(client.SnapshotError, match="on this machine has none of it"):
        await client.Snapshots(other).save(1, read_state())
    await client.Snapshots(home).save(1, read_state())


async def test_a_zone_that_was_replaced_while_it_was_away_stops(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    enter_zone(monkeypatch, "b")
    monkeypatch.setattr(zone_client, "RESPONSE_TIMEOUT_S", 0)
    process = volume.process("supervisor")
    former = ZoneMember(process, "10.0.0.2", "https://10.0.0.2:6480")
    successor = ZoneMember(
        dataclasses.replace(process, data_dir=process.data_dir / "new"), "10.0.0.9", "https://10.0.0.9:6480"
    )
    await former.join()
    await successor.join()
    with pytest.raises(zone_client.ZoneError, match="zone b was replaced"):
        await former.run(mock.AsyncMock(return_value=[]), mock.AsyncMock())
    await former.leave()
    with pytest.raises(zone_client.ZoneError, match="zone b was replaced"):
        await ZoneMember(process, "10.0.0.2", "https://10.0.0.2:6480").join()  # systemd starts it again
    report = (await zone_client.load_reports(volume.bus))["b"]
    assert (report.names, report.is_stopped) == (["10.0.0.9"], False)

    enter_zone(monkeypatch, "")
    with pytest.raises(errors.UsageError, match="this bus has the zones b"):
        await locations.list_processes(volume.bus, volume.registry)
