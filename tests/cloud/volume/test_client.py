"""Clients of a volume: reads, appends in bulk, and replicas."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import msgspec
import pytest
from tests.cloud.volume import in_process_cluster
from tests.cloud.volume.in_process_cluster import (
    LONG_TIMEOUTS,
    FaultyBus,
    InProcessVolume,
    get_reader_lsns,
    render_status,
)
from tests.cloud.volume.sample_events import E1, E2, ack, batch, truncation
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import errors, publisher
from sixfold.bus.base import Bus, TopicSpec
from sixfold.catalog import load_catalog
from sixfold.machine import clock as clocks
from sixfold.telemetry.metrics import render
from sixfold_events.formats import avro
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeBackupAdvanced,
    VolumeDurableAdvanced,
    VolumeReadReplied,
    VolumeRetentionSet,
)
from sixfold_functions.volume import metrics, panels, settings, topics
from sixfold_functions.volume.cli import records as bulk
from sixfold_functions.volume.cli import status as drawing
from sixfold_functions.volume.client import (
    ReplicaBehindError,
    VolumeClient,
    VolumeReplica,
)
from sixfold_functions.volume.errors import QuorumLostError, VolumeLimitError
from sixfold_functions.volume.nodes import discovery, disk, node_client
from sixfold_functions.volume.nodes.node_client import NodeUnavailableError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.replica import STAMPS_MAX, ConsistencyPoint, LagMeter, Replica
from sixfold_functions.volume.storage import node
from sixfold_functions.volume.writer import retention


@pytest.mark.parametrize("size", [0, 1, 63, 64, 8191, 8192, 524_288])
def test_the_size_of_an_encoded_record_is_counted_exactly(size: int) -> None:
    """Otherwise a reply with many small records would not fit into its topic."""

    def encoded(count: int) -> int:
        event = VolumeReadReplied(
            volume="v", node="a1", request_id="r", status=ack("a1", 1), payloads=[b"x" * size] * count
        )
        return len(avro.codec(VolumeReadReplied).encode(event))

    assert encoded(3) - encoded(2) == node.count_encoded_bytes(b"x" * size)


async def test_replies_are_cut_to_fit_their_topic_and_one_that_cannot_fit_becomes_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = TopicSpec(name=placement.topics("default").node_replies, partitions=1, record_bytes_max=6000)
    async with in_process_cluster.running(tmp_path, small) as volume, volume.client() as client:
        async with volume.writer() as writer:
            await writer.append([b"1"] * 10_000)
        await volume.append_each([b"1"])
        with pytest.raises(node_client.CorruptLogError, match=r"node a1 cannot send .* request fewer records"):
            await client.read(1, 10_000, node="a1", timeout_s=10.0)
        monkeypatch.setattr(settings, "REPLY_BYTES_MAX", 4000)
        assert (await client.read(1, 10_000, node="a1", timeout_s=HANG_TIMEOUT_S)).payloads == [b"1"] * 10_000


async def test_an_announcement_made_while_a_client_opens_is_received(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    load = discovery.load

    async def meanwhile(bus: Bus, registry: TypeRegistry, name: str) -> tuple[discovery.MembershipView, int]:
        event = VolumeDurableAdvanced(volume=name, epoch=1, durable_lsn=7, append_offset=0)
        await bus.publish([publisher.create_record(event, source="/test", clock=clocks.SystemClock(), partition=0)])
        return await load(bus, registry, name)

    monkeypatch.setattr(discovery, "load", meanwhile)
    async with in_process_cluster.open_volume(tmp_path) as volume, volume.client() as client:
        await eventually(lambda: client.announced is not None, "the announcement is heard")
        assert client.announced is not None
        assert client.announced.durable_lsn == 7


async def test_a_client_that_cannot_open_leaves_no_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(discovery, "load", mock.AsyncMock(side_effect=TimeoutError))
    async with in_process_cluster.open_volume(tmp_path) as volume:
        with pytest.raises(TimeoutError):
            await volume.status()
        assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("volume-")]


@contextlib.contextmanager
def delay_replies(client: VolumeClient | VolumeReplica, nodes: Collection[str], delay_s: float) -> Iterator[None]:
    """Delays the replies of `nodes` to `client`, as on a busy machine."""
    on_reply = client.node_client.on_reply

    def on_late_reply(reply: VolumeReadReplied) -> None:
        asyncio.get_running_loop().call_later(delay_s if reply.node in nodes else 0, on_reply, reply)

    with mock.patch.object(client.node_client, "on_reply", on_late_reply):
        yield


@in_process_cluster.on_virtual_time
async def test_a_read_waits_for_slow_nodes_until_its_timeout(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path) as volume, volume.client() as client:
        await volume.append_each([b"1"])
        with delay_replies(client, placement.NODES, 3.0):
            for node_name in (None, "a1"):
                assert (await client.read(1, 1, node=node_name, timeout_s=10.0)).payloads == [b"1"]
                with pytest.raises(NodeUnavailableError):
                    await client.read(1, 1, node=node_name, timeout_s=2.0)
            _, durable_lsn = await client.fetch_durable_point()
            assert durable_lsn == 1


@in_process_cluster.on_virtual_time
async def test_the_status_waits_for_slow_nodes_only_if_a_write_quorum_needs_them(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path) as volume, volume.client() as client:
        await volume.append_each([b"1"])
        for slow_count, delay_s, responding_count in ((2, 3.0, 4), (3, 3.0, 6), (6, 3.0, 6), (3, 60.0, 3)):
            with delay_replies(client, placement.NODES[:slow_count], delay_s):
                assert (await client.poll_status()).responding_nodes == responding_count


@in_process_cluster.on_virtual_time
async def test_slow_nodes_are_not_reported_as_a_lost_quorum(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path) as volume, volume.client() as client:
        await volume.append_each([b"1"])
        with delay_replies(client, placement.NODES[:3], 3.0):
            state = await client.status()
            with pytest.raises(QuorumLostError, match="No reply from a1, a2, b1") as late:
                await client.append([b"2"], timeout_s=0)
        assert "no writes" not in str(late.value)
        assert "Start the others" not in str(late.value)
        assert "quorum unknown" in render_status(state)
        assert "quorum unknown" in str(panels._summarize_health(state))
        assert 'sixfold_volume_writable{volume="default"} NaN' in render(metrics.to_samples(state), metrics.METRICS)
        await volume.stop(*placement.NODES[:3])
        assert "no writes" in render_status(await client.status())


@in_process_cluster.on_virtual_time
async def test_a_new_replica_waits_for_slow_nodes(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path) as volume:
        await volume.append_each([b"1"])
        replica = VolumeReplica(
            volume.bus, registry=volume.registry, clock=volume.clock, apply=lambda _: None, start_lsn=None
        )
        with delay_replies(replica, placement.NODES, 3.0):
            async with replica:
                assert (replica.responding_nodes, replica.read_point) == (6, 1)


@in_process_cluster.on_virtual_time
async def test_the_retention_rule_is_applied_with_slow_nodes(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path) as volume, volume.client() as client:
        await volume.append_each([b"1", b"2"])
        rule = VolumeRetentionSet(volume=volume.name, bytes=1)
        guard = volume.process("writer").clock_guard
        with delay_replies(client, placement.NODES, 1.5):
            assert await retention.apply_rule(
                volume.bus, client.node_client, rule, registry=volume.registry, clock=volume.clock, guard=guard
            )


class FakeNodeClient:
    """Nodes that hold records up to their LSNs; those in `lost` have nothing any more when they are read."""

    def __init__(self, complete_lsns: dict[str, int], lost: tuple[str, ...] = ()) -> None:
        self._complete_lsns = complete_lsns
        self._lost = lost
        self.read_from: list[str] = []

    def _build_reply(self, node: str, **more: Any) -> VolumeReadReplied:
        return VolumeReadReplied(
            volume="default", node=node, request_id="", status=ack(node, self._complete_lsns[node]), **more
        )

    async def request_all(self, nodes: list[str] | None = None, *, timeout_s: float) -> dict[str, VolumeReadReplied]:
        return {node: self._build_reply(node) for node in self._complete_lsns if nodes is None or node in nodes}

    async def request(self, node: str, *, from_lsn: int, count: int, **_: Any) -> VolumeReadReplied:
        self.read_from.append(node)
        last_lsn = 0 if node in self._lost else min(self._complete_lsns[node], from_lsn + count - 1)
        payloads = [b"%d" % lsn for lsn in range(from_lsn, last_lsn + 1)]
        return self._build_reply(node, payloads=payloads[:4])  # as much as one reply holds


def build_client(nodes: FakeNodeClient) -> VolumeClient:
    bus = SimpleNamespace(assign=lambda partitions, **_: None)
    volume_client = VolumeClient(cast("Bus", bus), registry=load_catalog().registry)
    volume_client._keyring._read_keys = mock.AsyncMock(return_value=[])
    volume_client.node_client = nodes  # type: ignore[assignment]
    return volume_client


LEVEL = {"a1": 3, "a2": 10, "b1": 10, "b2": 10, "c1": 12}


@pytest.mark.parametrize(("lost", "read_from"), [((), {"a2"}), (("a2",), {"a2", "b1"})])
async def test_all_comes_from_one_node_that_holds_the_read_point(lost: tuple[str, ...], read_from: set[str]) -> None:
    """From the next one where the first has lost what it had."""
    nodes = FakeNodeClient(LEVEL, lost)
    result = await build_client(nodes).read(1, 100)
    assert result.payloads == [b"%d" % lsn for lsn in range(1, 11)]
    assert set(nodes.read_from) == read_from


async def test_a_read_waits_for_a_slow_node_if_the_fast_ones_lack_records() -> None:
    nodes = FakeNodeClient({"a1": 3, "a2": 10})
    replies = [await nodes.request_all(["a1"], timeout_s=1.0), await nodes.request_all(timeout_s=1.0)]
    volume_client = build_client(nodes)
    volume_client.announced = VolumeDurableAdvanced(volume="default", epoch=E1, durable_lsn=10, append_offset=0)
    with mock.patch.object(nodes, "request_all", side_effect=replies):
        assert len((await volume_client.read(1, 100)).payloads) == 10


async def test_where_no_node_holds_the_read_point_that_is_an_error_and_what_is_there_can_be_read() -> None:
    volume_client = build_client(FakeNodeClient({"a1": 3, "a2": 7}))
    volume_client.announced = VolumeDurableAdvanced(volume="default", epoch=E1, durable_lsn=10, append_offset=0)
    with pytest.raises(NodeUnavailableError) as unreachable:
        await volume_client.read(1, 100)
    assert "LSN 10 is durable, but no available node (zone a: a1, a2; zone b: none; " in str(unreachable.value)
    assert "a2 has the most, up to LSN 7" in str(unreachable.value)
    assert len((await volume_client.read(1, 7)).payloads) == 7, "all that is asked for is there"
    assert len((await volume_client.read(1, 100, node="a1")).payloads) == 3
    with pytest.raises(errors.UsageError, match="'d1' is not a node of volume default; expected one of a1, a2, b1"):
        await volume_client.read(1, 1, node="d1")


@pytest.mark.slow
@pytest.mark.integrity
@in_process_cluster.on_virtual_time
async def test_a_lost_quorum_or_an_interrupt_hides_nothing_that_was_acknowledged(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path) as volume:
        records = [f"record {number}".encode() for number in range(1, 4001)]
        await volume.start("writer")
        some = asyncio.Event()

        async def lose() -> None:
            await some.wait()
            await volume.stop("a1", "a2", "b1")

        async with volume.client() as client:
            parts = [bulk.InputSlice(number, [record]) for number, record in enumerate(records, 1)]
            losing = asyncio.create_task(lose())
            report = await bulk.append(client, parts, timeout_s=2.0, progress=lambda count: some.set())
            await losing
            assert 0 < report.skip < len(records)
            assert "3 of 6 nodes respond" in report.error
            assert report.acknowledged[0].first_record == 1
            assert (
                sum(record_range.last_record - record_range.first_record + 1 for record_range in report.acknowledged)
                == report.records
            )
            assert {record_range.first_record for record_range in report.unknown} <= set(
                range(report.skip + 1, report.skip + 5)
            )
            message = str(bulk.interrupted_error(report, len(records), "line"))
            assert (
                f"lines 1 to {report.acknowledged[0].last_record} at LSN 1 to {report.acknowledged[0].last_lsn}"
                in message
            )
            assert f"--skip {report.skip}" in message
            assert f"sixfold volume read --from {report.last_lsn + 1}" in message

            await volume.start("a1", "a2", "b1")
            some.clear()
            remaining = parts[report.skip :]
            interrupted = await bulk.append(
                client, remaining, timeout_s=HANG_TIMEOUT_S, progress=lambda count: some.set(), stopping=some
            )
            assert report.skip < interrupted.skip == report.skip + interrupted.records < len(records)
            assert "Then: interrupted\nTo continue after line" in str(
                bulk.interrupted_error(interrupted, len(records), "line")
            )
            rest = await bulk.append(
                client, bulk.split_into_parts(records, skip=interrupted.skip), timeout_s=HANG_TIMEOUT_S
            )
            assert (rest.error, rest.skip) == ("", len(records))
            payloads = (await client.read(1, 10_000, timeout_s=HANG_TIMEOUT_S)).payloads
            for record_range in (*report.acknowledged, *interrupted.acknowledged, *rest.acknowledged):
                assert (
                    payloads[record_range.first_lsn - 1 : record_range.last_lsn]
                    == records[record_range.first_record - 1 : record_range.last_record]
                )


def test_a_record_that_is_too_large_is_named_before_anything_is_appended() -> None:
    lines = [b"x"] * 500 + [b"x" * 600_000]
    with pytest.raises(
        VolumeLimitError, match=r"line 501 has 600000 bytes; the maximum is 524288. Nothing was appended"
    ):
        bulk.validate_sizes(lines, "line")


def test_parts_are_bounded_in_records_and_bytes_and_begin_behind_what_is_skipped() -> None:
    records = [b"x"] * 450 + [b"y" * 200_000] * 3
    parts = bulk.split_into_parts(records, skip=50)
    numbers = [(part.first, part.last) for part in parts]
    assert numbers == [(51, 250), (251, 450), (451, 451), (452, 452), (453, 453)]
    assert [record for part in parts for record in part.records] == records[50:]


async def test_the_status_shows_a_silent_writer_a_node_that_is_down_and_a_lacking_backup(
    volume: InProcessVolume,
) -> None:
    unused = await volume.status()
    assert (unused.writer_silent_s, "no backup" in render_status(unused)) == (None, False)
    async with volume.writer() as writer:
        await writer.append([b"x"])
        await volume.stop("b1")
        just_now, later = await asyncio.gather(volume.status(), volume.status(600))
    assert [(state.writable, state.has_no_writer) for state in (just_now, later)] == [(True, False), (True, True)]
    assert "writes and reads; b1 is down: see sixfold status" in render_status(just_now)
    assert "no backup has reported any of these records" in render_status(just_now)
    assert "no writes: the last batch of a writer came 10 min ago" in render_status(later)
    for state, value in ((just_now, 1), (later, 0)):
        sample = next(iter(metrics.to_samples(state)))
        assert (sample.name, sample.value) == ("sixfold_volume_writable", value)


async def test_a_backup_that_stopped_reporting_is_shown_before_records_are_deleted_without_it(
    volume: InProcessVolume,
) -> None:
    clock = clocks.SystemClock()
    for url, lsn in (("file:///old", 3), ("s3://bucket/x", 7), ("s3://bucket/x", 8), ("file:///left", 1 << 62)):
        event = VolumeBackupAdvanced(volume=volume.name, backup=url, last_lsn=lsn)
        await volume.bus.publish([publisher.create_record(event, source="/test", clock=clock)])
    just_now = await volume.status()
    assert [(backup.url, backup.last_lsn) for backup in just_now.backups] == [("file:///old", 3), ("s3://bucket/x", 8)]
    assert "no report" not in render_status(just_now)
    async with volume.client(ahead_s=5 * 3600) as later_client:
        assert render_status(await later_client.status()).count("no report for 5 h") == 2


async def test_disks_that_are_nearly_full_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free = {"a1": disk.RESERVED_BYTES - 1, "b2": disk.RESERVED_BYTES + 300_000_000}
    monkeypatch.setattr(disk, "disk_usage", lambda directory: (free.get(directory.name, 1 << 40), 1 << 40))
    async with in_process_cluster.running(tmp_path) as volume:
        state = await volume.status()
    disks = {node.node: (node.free_bytes, node.state) for node in state.nodes if node.node in free}
    assert disks == {"a1": (0, "full"), "b2": (300_000_000, "up")}
    assert "the disks of a1, b2 are nearly full: as little as 0 MB are free" in render_status(state)


def announcement(epoch: int, durable_lsn: int) -> VolumeDurableAdvanced:
    return VolumeDurableAdvanced(volume="default", epoch=epoch, durable_lsn=durable_lsn, append_offset=0)


def pop_ranges(replica: Replica) -> list[tuple[int, int]]:
    """First and last LSN of each consistency point that is new."""
    return [(point.first_lsn, point.last_lsn) for point in replica.pop_applicable()]


def test_an_announcement_of_a_newer_epoch_does_not_cover_buffered_batches_of_an_older_one() -> None:
    replica = Replica("default")
    replica.on_redo(batch(1, 1))
    replica.on_announcement(announcement(E2, 1))
    assert pop_ranges(replica) == []
    assert replica.find_first_gap() == (1, 1)
    replica.on_redo(batch(1, 1))
    assert replica.find_first_gap() == (1, 1), "the older writer's batch counts no more"
    behind = ack("a1", 1)
    replica.on_reply(behind, [batch(1, 1)])
    assert replica.find_first_gap() == (1, 1), "nor does a node's that has not heard of the newer one"
    replica.on_reply(msgspec.structs.replace(behind, commit_lsn=1), [batch(1, 1)])
    assert pop_ranges(replica) == [(1, 1)], "but what the node knows to be durable does"


def test_a_volume_that_lost_what_was_durable_is_not_followed() -> None:
    replica = Replica("default")
    replica.on_redo(batch(1, 5))
    replica.on_announcement(announcement(E1, 5))
    assert pop_ranges(replica) == [(1, 5)]
    replica.on_redo(truncation(E2, 3, source=E1))
    assert "started an epoch at LSN 3, but records up to LSN 5 were already durable" in replica.diverged

    other = Replica("default")
    other.on_redo(batch(1, 1))
    other.on_announcement(announcement(E2, 3))
    other.on_reply(ack("a1", 3, epoch=E2), [batch(1, 1, epoch=E2), batch(2, 3, epoch=E2, back=E1)])
    assert pop_ranges(other) == [(1, 1)]
    assert "LSN 2 does not continue the durable record at LSN 1" in other.diverged


def test_the_buffer_is_bounded_and_dropped_batches_become_a_gap() -> None:
    replica = Replica("default", buffered_records_max=3)
    for lsn in (2, 3, 4, 5, 6):
        replica.on_redo(batch(lsn, lsn))
    assert replica._buffered_records == 3
    replica.on_announcement(announcement(E1, 6))
    replica.on_redo(batch(1, 1))
    assert pop_ranges(replica) == [(lsn, lsn) for lsn in (1, 2, 3, 4)]
    assert replica.find_first_gap() == (5, 6)


def test_a_replica_ignores_events_of_another_volume() -> None:
    replica = Replica("other")
    replica.on_redo(batch(1, 1))
    replica.on_announcement(announcement(E1, 1))
    replica.on_reply(ack("a1", 1), [batch(1, 1)])
    assert (pop_ranges(replica), replica.durable_lsn) == ([], 0)
    assert (replica._buffered_records, replica._buffered_bytes) == (0, 0)


def test_the_lag_is_the_time_from_durable_to_visible_and_keeps_a_bounded_number_of_stamps() -> None:
    lag = LagMeter()
    for lsn in range(1, 2 * STAMPS_MAX):
        lag.on_durable(lsn, 1000 + 10 * lsn)
    assert (len(lag._waiting), lag.compute_lag_ms(1050)) == (STAMPS_MAX, 40)
    lag.on_applied(1, 1052)
    assert (lag.last_ms, lag.compute_lag_ms(1070)) == (42, 50)


class Applied(list[ConsistencyPoint]):
    """What a replica applied, in order."""

    @property
    def records(self) -> list[bytes]:
        return [record for point in self for record in point.records]


@contextlib.asynccontextmanager
async def following(
    volume: InProcessVolume, bus: Bus | FaultyBus | None = None, **options: Any
) -> AsyncIterator[tuple[VolumeReplica, Applied]]:
    """A replica and what it applied."""
    applied = Applied()
    async with VolumeReplica(
        bus or volume.bus, registry=volume.registry, **{"apply": applied.append, **options}
    ) as replica:
        yield replica, applied


async def test_a_replica_catches_up_from_a_log_and_then_follows(volume: InProcessVolume) -> None:
    async with volume.writer() as writer:
        for number in range(20):
            await writer.append([f"early {number}".encode()])
        large = [(b"%d" % number).ljust(1000) for number in range(2000)]
        await writer.append(large)
        async with following(volume, name="r1") as (replica, applied):
            await replica.wait_for_lsn(writer.durable_lsn, timeout_s=HANG_TIMEOUT_S)
            last = await writer.append([b"late", b"later"])
            assert await replica.wait_for_lsn(last.last_lsn, timeout_s=HANG_TIMEOUT_S) == last.last_lsn
            assert [len(point.records) for point in applied] == [*[1] * 20, 2000, 2]
            assert applied.records == [*(f"early {n}".encode() for n in range(20)), *large, b"late", b"later"]
            assert replica.read_point == last.last_lsn
            assert replica.lag.records == 0
            assert replica.lag.seconds is not None
            with pytest.raises(ReplicaBehindError, match=r"applied LSN 2022 but not LSN 2023 after 0.1 s"):
                await replica.wait_for_lsn(2023, timeout_s=0.1)
        async with following(volume, start_lsn=last.last_lsn - 1) as (_, applied):
            await eventually(lambda: applied.records == [b"later"], "the rest of the last append comes")


async def test_a_replica_leaves_a_partition_that_stops_delivering(volume: InProcessVolume) -> None:
    faulty = FaultyBus(volume.bus)
    async with volume.writer() as writer, following(volume, faulty, zone="b") as (replica, applied):
        assert replica.node == "b1"
        await replica.wait_for_lsn((await writer.append([b"heard"])).last_lsn)
        faulty.silence(placement.topics("default").redo, ["b1"])
        wrote = await writer.append([b"not heard"])
        await replica.wait_for_lsn(wrote.last_lsn)  # announced, and read from a log
        await eventually(lambda: replica.node == "b2", "another node is followed")
        await replica.wait_for_lsn((await writer.append([b"heard again"])).last_lsn)
        assert applied.records == [b"heard", b"not heard", b"heard again"]


async def test_a_replica_begins_in_another_zone_if_its_own_is_down(volume: InProcessVolume) -> None:
    await volume.append_each([b"one"])
    await volume.stop("a1", "a2")
    async with volume.writer(), following(volume, zone="a") as (replica, applied):
        assert replica.node == "b1"
        await replica.wait_for_lsn(1)
        assert applied.records == [b"one"]


async def test_an_error_in_apply_stops_the_replica_and_reaches_all_waiters(volume: InProcessVolume) -> None:
    async def reject(point: ConsistencyPoint) -> None:
        raise ArithmeticError(f"LSN {point.last_lsn}")

    async with volume.writer() as writer, following(volume, apply=reject) as (replica, _):
        wrote = await writer.append([b"one"])
        with pytest.raises(ArithmeticError, match="LSN 1"):
            await replica.wait_for_lsn(wrote.last_lsn)
        with pytest.raises(ArithmeticError):
            await replica.wait_closed()
        assert replica.read_point == 0


async def test_no_later_record_is_applied_after_apply_has_raised() -> None:
    apply = mock.Mock(side_effect=[ArithmeticError, None])
    replica = VolumeReplica(mock.Mock(), registry=load_catalog().registry, apply=apply)
    replica._keyring._read_keys = mock.AsyncMock(return_value=[])
    for lsn in (1, 2):
        replica.core.on_redo(batch(lsn, lsn, vdl=lsn))
        with pytest.raises(ArithmeticError):
            await replica.apply()
    assert (apply.call_count, replica.read_point) == (1, 0)


async def test_a_change_of_node_does_not_interrupt_apply(volume: InProcessVolume) -> None:
    faulty = FaultyBus(volume.bus)
    moves = list[asyncio.Task[None]]()

    async def slow(point: ConsistencyPoint) -> None:
        moves.append(asyncio.create_task(replica._follow()))
        await asyncio.sleep(0)

    async with volume.writer(settings=LONG_TIMEOUTS) as writer, following(volume, faulty, apply=slow) as (replica, _):
        faulty.silence(placement.topics("default").durable, ["a1"])  # so the task that reads the redo applies
        await writer.append([b"one"])
        await (await eventually(lambda: moves, "apply is called"))[0]
        assert replica.read_point == 1


async def test_a_replica_of_new_records_begins_at_the_announced_lsn_if_no_node_responds(tmp_path: Path) -> None:
    async with in_process_cluster.open_volume(tmp_path, *topics.build_specs()) as volume:
        await publisher.Publisher(volume.bus, source="/test").publish(announcement(E1, 7))
        with mock.patch.object(node_client.NodeClient, "request_all", return_value={}):
            async with following(volume, start_lsn=None) as (replica, _):
                assert replica.read_point == 7


async def test_the_writer_tracks_replica_read_points_and_replicas_receive_the_low_water_mark(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with volume.writer() as writer:
        read_points = writer.read_points.points
        async with following(volume, name="r1") as (replica, _):
            await replica.wait_for_lsn((await writer.append([b"one"])).last_lsn)
            await eventually(lambda: get_reader_lsns(read_points) == {"r1": 1}, "the writer counts the replica")
            monkeypatch.setattr(writer.read_points, "compute_low_water", lambda durable_lsn: 2)
            await writer.append([b"two"])
            await writer.append([b"three"])
            await eventually(lambda: replica.core.low_water_lsn == 2, "replicas hear of the mark")
            await eventually(lambda: get_reader_lsns(read_points) == {"r1": 3}, "the replica reads the newest state")
        await eventually(lambda: not get_reader_lsns(read_points), "one that stops says so")


def test_control_characters_of_a_record_do_not_reach_the_terminal() -> None:
    assert drawing.format_line(1, b"a\x07b\n").split() == ["1", r"a\u0007b\n"]


@in_process_cluster.on_virtual_time
async def test_a_search_of_the_log_ends_although_all_nodes_are_slow(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path) as volume, volume.client() as client:
        await volume.append_each([b"1", b"2"])
        epoch, durable_lsn = await client.fetch_durable_point()
        with delay_replies(client, placement.NODES, 3.0):
            with pytest.raises(NodeUnavailableError):
                await client.node_client.read_one(2, epoch=epoch, durable_lsn=durable_lsn)
            for lsn in (2, 1):
                assert await client.node_client.read_one(lsn, epoch=epoch, durable_lsn=durable_lsn) == b"%d" % lsn


@in_process_cluster.on_virtual_time
async def test_a_replica_catches_up_although_all_nodes_are_slow(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path) as volume:
        await volume.append_each([b"1", b"2"])
        replica = VolumeReplica(volume.bus, registry=volume.registry, clock=volume.clock, apply=lambda _: None)
        with delay_replies(replica, placement.NODES, 3.0):
            async with replica:
                assert await replica.wait_for_lsn(2, timeout_s=30) == 2
