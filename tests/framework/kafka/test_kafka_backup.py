"""The backup of a system on Kafka, step by step. The cluster is shared, so only the topics of one test are backed up."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka import TopicPartition as KafkaPartition
from aiokafka.admin import RecordsToDelete
from tests.cloud.backup.test_backup import REGISTRY, System, records, set_up
from tests.support import brokers, buses, naming, waiting
from tests.support.shifted_clock import ShiftedClock
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.bus import Bus, Cleanup, NewRecord, TopicPartition, TopicSpec, export_format, open_exporter
from sixfold.bus.embedded import record_batch
from sixfold.bus.kafka import admin as kafka_admin
from sixfold.bus.kafka import offsets
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client import pacing
from sixfold.bus.kafka.export import importer
from sixfold.files import system_file
from sixfold.process import Process
from sixfold.worker.control import pause
from sixfold_functions.backup import keys, restore, volumes
from sixfold_functions.backup.errors import BackupError
from sixfold_functions.pipeline.api import secret_files
from sixfold_functions.shared import secret_changes
from sixfold_functions.shared.root_key import file_format, root_key
from sixfold_functions.volume.client import list_backup_urls

pytestmark = pytest.mark.kafka


@pytest.fixture
async def system(
    kafka: Bus, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[System]:
    monkeypatch.setattr(volumes, "EXCLUDED_PATTERNS", (f"(?!.*{names('')}).*",))
    monkeypatch.setattr(volumes, "_DURABLE", names("durable"))
    monkeypatch.setattr(keys, "TOPIC", names("keys"))
    process = Process(
        name="test", data_dir=set_up(tmp_path, monkeypatch), registry=REGISTRY, bus=kafka, clock=ShiftedClock()
    )
    assert isinstance(process.clock, ShiftedClock)
    system = System(process, process.clock, tmp_path / "store")
    yield system
    await system.backup.close()


async def override_setting(system: System, topic: str, name: str, value: str | None) -> str | None:
    """Sets a Kafka setting of a topic, and returns its previous override."""
    async with KafkaBus(system.bus.url.removeprefix("kafka://"), data_dir=system.data_dir, clock=system.clock) as bus:
        return await kafka_admin.override_setting(bus.context.admin, topic, name, value, system.clock)


@pytest.fixture
async def producer(kafka_bootstrap: str, names: naming.Names) -> AsyncIterator[Any]:
    async with AIOKafkaProducer(bootstrap_servers=kafka_bootstrap, transactional_id=names("producer")) as producer:
        yield producer


@pytest.mark.slow
@pytest.mark.integrity
async def test_records_come_back_at_their_offsets_with_commits_and_tables(
    system: System, cluster: buses.BusLocation, names: naming.Names, producer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With gaps from retention, compaction and transactions, and with a table that is ahead of its group's offset."""
    monkeypatch.setattr(export_format, "PAGE_BYTES", 300)
    monkeypatch.setattr(importer, "CHUNK_RECORDS", 3)
    monkeypatch.setattr(importer, "FILLERS_MAX", 7)
    bus = system.bus
    group = names("billing")
    orders = TopicPartition(names("orders"), 0)
    compacted = TopicSpec(name=names("latest"), partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
    await bus.create_topics([TopicSpec(name=orders.topic, partitions=2, record_bytes_max=5000), compacted])
    await bus.publish(
        [NewRecord(orders.topic, b"%d" % number, headers=[("h", None)], partition=0) for number in range(20)]
    )
    async with brokers.administrator(bus.url) as admin:
        await admin.delete_records({KafkaPartition(*orders): RecordsToDelete(16)})

    async def is_compacted() -> bool:
        await bus.publish([NewRecord(compacted.name, b"new", key=b"changing")])
        return bool((await records(bus, compacted.name))[1].offset > 20)

    await bus.publish([NewRecord(compacted.name, b"old", key=key) for key in (b"kept", *[b"changing"] * 20)])
    await eventually(is_compacted, "the topic is compacted")
    await system.step()
    for is_committed in (True, True, False, True, False):
        await producer.begin_transaction()
        await producer.send_and_wait(orders.topic, b"committed" if is_committed else b"aborted", partition=0)
        await (producer.commit_transaction if is_committed else producer.abort_transaction)()
    async with bus.assign([orders], group=group) as consumer:
        await consumer.commit(state={("totals", 0): {b"a": b"1", b"b": b"1"}}, offsets={orders: 18})
        await consumer.commit(state={("totals", 0): {b"a": b"2", b"b": None}}, offsets={orders: 22})
        await consumer.commit(offsets={orders: 17})
    async with bus.assign([orders], group=names("audit")) as consumer:
        await consumer.commit(offsets={orders: 19}, metadata={orders: "gaps:AQE"})

    async def content() -> list[object]:
        state: list[object] = [[spec for name, spec in (await bus.topics()).items() if names("") in name]]
        state += [await records(bus, orders.topic), await bus.offsets(orders), await bus.committed(group)]
        state += [{record.key: record for record in await records(bus, compacted.name)}]
        for name in (group, names("audit")):
            async with bus.assign([orders], group=name) as consumer:
                state += [
                    consumer.position(orders),
                    await consumer.metadata(orders),
                    await consumer.scan_rows("totals", 0),
                ]
        return state

    async def has_all_markers() -> bool:
        return not await bus.in_transaction([orders.topic])

    async def has_its_settings() -> bool:
        return (await content())[0] == expected_state[0]

    await eventually(has_all_markers, "the transactions have ended")
    await system.restart()
    then_ms = await system.step()
    expected_state = await content()
    assert expected_state[-6:] == [22, "", [(b"a", b"2")], 19, "gaps:AQE", []]
    await bus.publish([NewRecord(orders.topic, b"later", partition=0)])
    await system.step()
    assert not (await restore.verify(system.open_backup())).findings
    await names.delete_all(cluster)
    target = await system.run_restore(then_ms, bus_url=bus.url)
    await eventually(has_its_settings, "the broker has applied the settings")
    assert await content() == expected_state
    assert not (target / system_file.RESTORING_FILE).exists()


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_record_from_the_future_is_restored(
    system: System, cluster: buses.BusLocation, names: naming.Names
) -> None:
    bus = system.bus
    topic = names("orders")
    future_ms = int(system.clock.now() + 7200) * 1000
    await bus.create_topics([TopicSpec(name=topic, partitions=1)])
    await override_setting(system, topic, importer.AHEAD_SETTING, str(10**9))
    await bus.publish([NewRecord(topic, b"early", timestamp_ms=future_ms)])
    await system.step()
    await names.delete_all(cluster)
    await system.run_restore(bus_url=bus.url)
    assert [record.timestamp_ms for record in await records(bus, topic)] == [future_ms]
    assert await override_setting(system, topic, importer.AHEAD_SETTING, None) is None, "the limit applies again"


@pytest.mark.slow
@pytest.mark.integrity
async def test_an_unfinished_restore_pauses_the_functions_and_its_repetition_deletes_only_its_own_topics(
    system: System, cluster: buses.BusLocation, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    bus = system.bus
    topic = names("orders")
    target = system.store.with_name("target")

    running, paused, foreign = map(names, ("running", "paused", "foreign"))
    warnings: list[str] = []

    async def restore_and_read(**options: Any) -> list[bytes]:
        result = await restore.restore(
            system.open_backup(), None, target, registry=REGISTRY, clock=system.clock, **options
        )
        warnings[:] = result.warnings
        return [record.value for record in await records(bus, topic)]

    await bus.create_topics([TopicSpec(name=topic, partitions=1)])
    await bus.publish([NewRecord(topic, b"backed up")])
    await bus.create_topics([TopicSpec(name=f"{running}.dlq", partitions=1)])
    for group in (running, paused, foreign):
        await bus.reset_offsets(group, {TopicPartition(topic, 0): 1})
    await pause.write(bus, paused, pause.Pause(since_ms=1))
    system.write("artifacts/one", b"content")
    await system.step()
    await bus.publish([NewRecord(topic, b"only in the cluster")])
    with pytest.raises(errors.UsageError, match="--bus kafka"):
        await restore_and_read()
    with pytest.raises(BackupError, match="--keep-topics"):
        await restore_and_read(bus_url=bus.url)
    with pytest.raises(errors.UsageError, match="which secrets of the backup are outdated"):
        await restore_and_read(keeps_topics=True)
    assert await restore_and_read(keeps_topics=True, bus_url=bus.url) == [b"backed up", b"only in the cluster"]
    assert sorted(os.listdir(target)) == ["artifacts", "backup", "kms", "volume"]
    assert list_backup_urls(target)[-1] == f"{system.store.as_uri()}/volumes"
    await names.delete_all(cluster)
    target = target.with_name("again")
    await bus.create_topics([TopicSpec(name=topic, partitions=1)])
    prepared = {"segment.ms": "777777", "compression.type": "gzip"}
    for name, value in prepared.items():
        await override_setting(system, topic, name, value)
    with monkeypatch.context() as patched, pytest.raises(TypeError):  # noqa: PT012 - stands for a crash
        patched.setattr(importer.KafkaImporter, "_commit_offsets", None)
        await restore_and_read(bus_url=bus.url)
    for group in (running, paused):
        with pytest.raises(errors.UsageError, match=f"stays paused.* backup restore {system.store.as_uri()}"):
            await pause.resume(bus, group)
    assert await pause.read(bus, foreign) is None
    with monkeypatch.context() as patched, pytest.raises(TypeError):  # noqa: PT012 - after the topic was deleted
        patched.setattr(kafka_admin.TopicAdmin, "create", None)
        await restore_and_read(bus_url=bus.url)
    assert await restore_and_read(bus_url=bus.url) == [b"backed up"]
    assert {name: await override_setting(system, topic, name, None) for name in prepared} == prepared
    assert [await pause.read(bus, group) for group in (running, paused)] == [None, pause.Pause(since_ms=1)]
    assert any("exactly-once" in warning for warning in warnings)


async def test_a_destroyed_domain_key_is_in_no_restore_and_the_other_keys_are(
    system: System, cluster: buses.BusLocation, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    bus = system.bus
    log = TopicPartition(keys.TOPIC, 0)
    group = names("kms.serve")
    monkeypatch.setattr(keys, "_RECENT_CHANGELOG", keys._RECENT_CHANGELOG.replace("kms.serve", group))
    await bus.create_topics([TopicSpec(name=log.topic, partitions=1, cleanup=Cleanup.COMPACT)])
    async with bus.assign([log], group=group) as consumer:
        new = [NewRecord(log.topic, b"epoch 1", key=b"kept")]
        state = {("state", 0): {b"recent/kept": b"epoch 1"}}
        await consumer.commit(records=new, state=state, offsets={log: 0}, atomic=True)
    then_ms = await system.step()
    root_key.edit(system.data_dir, lambda root, clear: (file_format.start_epoch(root, os.urandom), clear))
    await bus.publish([NewRecord(log.topic, b"epoch 2", key=b"kept")])
    root_key.edit(system.data_dir, lambda root, clear: (file_format.without_old_epochs(root), clear))
    await system.step()
    await names.delete_all(cluster)
    assert list(root_key.open_root(await system.run_restore(then_ms, bus_url=bus.url)).epochs) == [2]
    assert (await records(bus, log.topic))[-1].value == b"epoch 2"
    async with waiting.member(bus, group, [log.topic], 1) as consumer:  # a member checks that no commit is missing
        assert await consumer.scan_rows("state", 0) == []


async def test_a_page_has_a_transaction_in_all_of_its_tables_or_in_none(
    kafka: Bus, names: naming.Names, producer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each time the ends are read, a transaction has reached only the first table. It commits after that."""
    logs = [f"{names('group')}.{table}.changelog" for table in await kafka.create_tables(names("group"), "ab", 1)]
    loop = asyncio.get_running_loop()
    stamps = iter(range(1, 100))

    async def write(log: str, stamp: int) -> None:
        await producer.send_and_wait(log, b"", key=b"row", partition=0, timestamp_ms=stamp)

    async def read_ends_mid_transaction(client: Any, partitions: Any, real: Any = offsets.fetch_high_watermarks) -> Any:
        async def here(step: Any) -> None:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(step, loop))

        await here(producer.begin_transaction())
        await here(write(logs[0], stamp := next(stamps)))
        ends = await real(client, partitions)
        await here(write(logs[1], stamp))
        await here(producer.commit_transaction())
        return ends

    monkeypatch.setattr(offsets, "fetch_high_watermarks", read_ends_mid_transaction)
    page = await open_exporter(kafka, without=[f"(?!.*{names('')}).*"]).read({})
    timestamps = [[entry[2] for _, entry in record_batch.decode_entries(batch.payload, 0)] for batch in page.batches]
    assert (page.complete, timestamps) == (True, [[1], [1]])


@pytest.mark.slow
async def test_the_offsets_of_each_group_have_their_own_time_limit(
    system: System, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With one limit for all, a backup would fail on a busy cluster, and always on one with many groups."""
    topic = names("orders")
    groups = [names("first"), names("second")]
    await system.bus.create_topics([TopicSpec(name=topic, partitions=1)])
    for group in groups:
        await system.bus.reset_offsets(group, {TopicPartition(topic, 0): 0})
    calls = mock.Mock()
    for owner, name in ((pacing, "timeout"), (kafka_admin, "fetch_committed_offsets")):
        calls.attach_mock(mock.Mock(wraps=getattr(owner, name)), name)
        monkeypatch.setattr(owner, name, getattr(calls, name))
    await system.step()
    order = [name for name, *_ in calls.mock_calls]
    assert order.count("fetch_committed_offsets") >= len(groups)
    assert ("fetch_committed_offsets", "fetch_committed_offsets") not in set(itertools.pairwise(order))


@pytest.mark.integrity
async def test_a_restore_of_the_files_alone_brings_back_no_replaced_secret(
    system: System, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = msgspec.structs.replace(secret_changes.TOPIC, name=names("secret-changes"))
    monkeypatch.setattr(secret_changes, "TOPIC", topic)
    owners = ("kept", "replaced", "deleted")
    for owner in owners:
        await secret_files.write(system.process, owner, {"key": "old"})
    await system.step()
    await secret_files.write(system.process, "replaced", {"key": "new"})
    await secret_files.write(system.process, "deleted", {})

    target = await system.run_restore(keeps_topics=True, bus_url=system.bus.url)

    restored = Process(name="test", data_dir=target, registry=REGISTRY)
    assert [secret_files.read(restored, owner) for owner in owners] == [{"key": "old"}, {}, {}]
