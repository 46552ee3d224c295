"""Links from the writer to the storage nodes: their messages, the writer's decisions, and real sockets and processes."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import signal
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs
from tests.cloud.volume import in_process_cluster
from tests.cloud.volume.in_process_cluster import LONG_TIMEOUTS, InProcessVolume
from tests.cloud.volume.sample_events import E1, E2, ack, batch, truncation
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.bus.base import BusUnavailableError
from sixfold.catalog import load_catalog
from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeRedoBatch
from sixfold_functions.volume import topics
from sixfold_functions.volume.client import QuorumLostError, StaleWriterError, VolumeReplica, VolumeWriter
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.nodes.local_cluster import LocalCluster
from sixfold_functions.volume.protocol import link, placement, redo_codec
from sixfold_functions.volume.protocol.acceptor import to_entry
from sixfold_functions.volume.protocol.link_router import LinkRouter
from sixfold_functions.volume.protocol.membership import INITIAL
from sixfold_functions.volume.protocol.replica import Replica
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.writer import links
from sixfold_functions.volume.writer.append_requests import AppendRequests

NODES = placement.NODES
TOPICS = placement.topics(placement.DEFAULT_VOLUME)


def split(data: bytes, cuts: Sequence[int]) -> list[bytes]:
    bounds = [0, *sorted(cut % len(data) for cut in cuts), len(data)]
    return [data[start:end] for start, end in itertools.pairwise(bounds)]


@given(
    shapes=st.lists(st.tuples(st.integers(1, 5), st.booleans(), st.lists(st.integers(0, 99))), min_size=1, max_size=5),
    cuts=st.lists(st.integers(0, 9999)),
)
def test_a_node_takes_from_a_frame_what_it_takes_from_the_stored_batch(
    shapes: list[tuple[int, bool, list[int]]], cuts: list[int]
) -> None:
    batches = []
    lsn = 0
    for count, ends_append, offsets in shapes:
        plain = batch(lsn + 1, lsn + count, vdl=lsn, points=None if ends_append else [], low=3)
        numbers = {"request_last_lsns": offsets, "request_sizes": offsets, "request_offsets": offsets}
        marks = {"committed_at_ms": 7, "backup_lsn": 2, "trimmed_lsn": 1}
        batches.append(msgspec.structs.replace(plain, request_ids=list(map(str, offsets)), **numbers, **marks))
        lsn += count
    reader = link.FrameReader()
    frames = [frame for part in split(b"".join(map(link.encode_frame, batches)), cuts) for frame in reader.feed(part)]
    assert [frame.value for frame in frames] == list(map(redo_codec.encode, batches))
    lists: dict[str, list[int]] = {"payloads": [], "request_ids": [], **{name: [] for name in numbers}}
    for frame, sent in zip(frames, batches, strict=True):
        assert to_entry(frame.header, 0) == to_entry(sent, 0)
        assert msgspec.structs.replace(frame.header, **lists) == msgspec.structs.replace(sent, **lists)


@given(cuts=st.lists(st.integers(0, 9999)))
def test_the_writer_gets_the_newest_response_however_the_bytes_arrive(cuts: list[int]) -> None:
    reader = link.ResponseReader()
    data = b"".join(link.encode_response(1, E1, lsn, lsn - 1) for lsn in range(1, 6))
    assert list(filter(None, map(reader.feed, split(data, cuts))))[-1] == link.Response(1, E1, 5, 4)
    with pytest.raises(link.LinkError):
        reader.feed(bytes(100))


@pytest.mark.parametrize(
    ("last_ack", "response", "counts"),
    [
        (ack("b2", 0), link.Response(1, E1, 5, 5), True),
        (None, link.Response(1, E1, 5, 5), False),
        (ack("b2", 0, joining=True), link.Response(1, E1, 5, 5), False),
        (ack("b2", 0, log_epoch=0), link.Response(1, E1, 5, 5), False),
        (ack("b2", 0, incarnation=2), link.Response(1, E1, 5, 5), False),
        (ack("b2", 0), link.Response(1, E2, 5, 5), False),
        (ack("b2", 0), link.Response(1, E1, 5, 0), False),
    ],
)
def test_a_response_counts_only_from_the_process_whose_acknowledgement_counts(
    last_ack: VolumeNodeAcknowledged | None, response: link.Response, counts: bool
) -> None:
    tracker = QuorumTracker(epoch=E1)
    for earlier_ack in filter(None, [*(ack(node, 5) for node in NODES[:3]), last_ack]):
        tracker.on_ack(earlier_ack)
    assert tracker.on_response("b2", response) is counts


@pytest.mark.parametrize(("incarnation", "durable_lsn"), [(1, 5), (2, 2)])
def test_a_late_acknowledgement_undoes_a_response_only_after_a_restart(incarnation: int, durable_lsn: int) -> None:
    tracker = QuorumTracker(epoch=E1)
    tracker.on_ack(ack("b2", 0))
    tracker.on_response("b2", link.Response(1, E1, 5, 5))
    tracker.on_ack(ack("b2", 2, sequence=2, incarnation=incarnation))
    for node in NODES[:3]:
        tracker.on_ack(ack(node, 5))
    assert tracker.durable_lsn == durable_lsn


class RecordedRouter:
    """A router with links to `nodes`, and what it sends."""

    def __init__(self, nodes: Sequence[str] = NODES) -> None:
        self.tracker = QuorumTracker(epoch=E1)
        self.written: list[str] = []
        self.published: list[tuple[int, tuple[str, ...]]] = []
        self.router = LinkRouter(
            self.tracker,
            write=lambda node, data: self.written.append(node),
            publish=lambda event, *nodes: self.published.append((event.first_lsn, nodes)),
        )
        for node in nodes:
            self.connect(node)

    def connect(self, node: str) -> None:
        self.tracker.on_ack(ack(node, 0))
        self.router.on_connected(node)

    def send(self, lsn: int) -> list[str]:
        """Returns the nodes that get the batch immediately."""
        self.written.clear()
        assert self.router.send(batch(lsn, lsn))
        return sorted(self.written)

    def respond(self, lsn: int, *nodes: str) -> None:
        for node in nodes:
            self.router.on_response(node, link.Response(1, E1, lsn, lsn))


def test_a_silent_node_delays_one_batch_by_two_ticks() -> None:
    recorded = RecordedRouter()
    assert recorded.send(1) == ["a1", "a2", "b1", "b2"]
    recorded.respond(1, "a2", "b1", "b2")
    recorded.router.tick(0, 0)
    assert recorded.written[4:] == []
    assert recorded.router.tick(0, 0) == [], "readers get only durable records"
    assert recorded.written[4:] == ["c1", "c2"]
    recorded.respond(1, "c1")
    assert recorded.send(2) == ["a2", "b1", "b2", "c1"]
    recorded.respond(2, "a2", "b1", "b2", "c1")
    assert recorded.router.tick(2, 0) + recorded.router.tick(2, 0) == [batch(1, 2, vdl=2, points=[1, 2])]
    assert not recorded.router.has_work


@pytest.mark.parametrize(("behind", "spare_writes"), [(1, 4), (2, 18)])
def test_under_load_spares_get_batches_seldom_unless_the_first_nodes_are_slow(behind: int, spare_writes: int) -> None:
    recorded = RecordedRouter()
    writes = 0
    merged = 0
    for lsn in range(1, 11):
        recorded.send(lsn)
        merged += len(recorded.router.tick(max(lsn - behind, 0), 0))
        writes += len(recorded.written[4:])
    assert (writes, merged) == (spare_writes, 6 - behind)


def test_a_node_without_a_link_gets_its_batches_through_the_bus() -> None:
    recorded = RecordedRouter(NODES[:4])
    recorded.send(1)
    recorded.router.on_disconnected("a1")
    assert recorded.published == [(1, ("c1", "c2")), (1, ("a1",))]
    assert not recorded.router.send(batch(2, 2)), "three links are no quorum"


def test_during_a_replacement_the_first_nodes_are_a_quorum_of_both_sets() -> None:
    recorded = RecordedRouter()
    recorded.tracker.set_membership(INITIAL.start_replacement("a1", INITIAL.placements))
    recorded.router.on_membership()
    assert recorded.send(1) == ["a1", "a2", "b1", "b2", "c1"]
    recorded.respond(1, "a1", "a2", "b1", "b2")
    assert recorded.tracker.durable_lsn == 0
    recorded.respond(1, "c1")
    assert recorded.tracker.durable_lsn == 1


@given(ranges=st.lists(st.tuples(st.integers(1, 12), st.integers(0, 5)), max_size=12))
def test_a_replica_applies_overlapping_batches_once_and_sees_the_gap_after_them(ranges: list[tuple[int, int]]) -> None:
    replica = Replica("default")
    received = {0}
    for first_lsn, more in ranges:
        lsns = list(range(first_lsn, first_lsn + more + 1))
        replica.on_redo(batch(first_lsn, lsns[-1], vdl=20, points=lsns))
        received.update(lsns)
    missing_lsn = min(set(range(20)) - received)
    applied = [record for point in replica.pop_applicable() for record in point.records]
    assert applied == batch(1, missing_lsn - 1).payloads
    if ranges:
        gap_end = min([21, *(lsn for lsn in received if lsn > missing_lsn)]) - 1
        assert replica.find_first_gap() == (missing_lsn, gap_end)


async def wait_for_links(writer: VolumeWriter) -> None:
    await eventually(lambda: len(writer.links.router.linked) == len(NODES), "each node has a link", 60.0)


async def read_batches(volume: InProcessVolume, topic: str) -> list[VolumeRedoBatch]:
    """Returns the batches with records in the first partition of `topic`."""
    records = await topics.read_last_records(volume.bus, topic, 10_000)
    events = [volume.registry.decode(record.value, record.headers) for record in records]
    return [event for event in events if isinstance(event, VolumeRedoBatch) and event.payloads]


async def test_appends_and_requests_bypass_the_redo_topic_and_readers_get_each_once(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    records = [b"%d" % number for number in range(60)]
    applied = list[bytes]()
    replica = VolumeReplica(volume.bus, registry=volume.registry, apply=lambda point: applied.extend(point.records))
    async with volume.writer(settings=LONG_TIMEOUTS) as writer, volume.client() as client, replica:
        writer.start_task(asyncio.create_task(AppendRequests(writer).run()))
        await wait_for_links(writer)
        await replica.wait_for_lsn((await writer.append(records[:1])).last_lsn, timeout_s=HANG_TIMEOUT_S)
        monkeypatch.setattr(replica.node_client, "request", lambda *_, **__: asyncio.Event().wait())  # no catch-up
        for record in records[1:-1]:
            await writer.append([record])
        await client.append(records[-1:])
        await replica.wait_for_lsn(len(records), timeout_s=HANG_TIMEOUT_S)
        await eventually(lambda: volume.is_caught_up(len(records)), "the spares have all")
        await eventually(lambda: not writer.links.is_ticking, "an idle writer does not tick")
    assert applied == records
    assert [record for event in await read_batches(volume, TOPICS.log) for record in event.payloads] == records
    assert await read_batches(volume, TOPICS.redo) == []
    assert await volume.read("c2") == records


async def test_a_link_that_cannot_be_opened_is_logged_once_and_so_is_its_recovery(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(links, "RECONNECT_S", 0.0)
    path = volume.bus.get_socket_path(link.socket_name(volume.name, "a1"))
    assert path is not None
    hidden = path.rename(path.with_suffix(".hidden"))
    with capture_logs() as logs:
        async with volume.writer(settings=LONG_TIMEOUTS) as writer:
            for _ in range(3):
                await writer.append([b"the acknowledgement of a1 starts another attempt"])
                await eventually(lambda: writer.tracker.acks["a1"].complete_lsn == writer.durable_lsn, "a1 has it")
            hidden.rename(path)
            await writer.append([b"last"])
            await wait_for_links(writer)
    assert [(log["log_level"], log["action"], log["node"]) for log in logs if ".link." in log.get("action", "")] == [
        ("warning", "volume.link.failed", "a1"),
        ("info", "volume.link.recovered", "a1"),
    ]


async def test_failed_writes_for_readers_are_logged_once_and_so_is_their_recovery(volume: InProcessVolume) -> None:
    with capture_logs() as logs:
        async with volume.writer(settings=LONG_TIMEOUTS) as writer:
            await wait_for_links(writer)
            for error in [BusUnavailableError("down")] * 2 + [None] * 2:
                with mock.patch.object(writer.links, "_channel", mock.AsyncMock(**{"store.side_effect": error})):
                    await writer.append([b"record"])
                    await writer.links.flush()
    assert [(log["log_level"], log["action"]) for log in logs if "volume.log." in log.get("action", "")] == [
        ("warning", "volume.log.failed"),
        ("info", "volume.log.recovered"),
    ]


async def test_a_replaced_writer_gets_no_response_on_its_links(volume: InProcessVolume) -> None:
    async with volume.writer("old", LONG_TIMEOUTS) as old:
        await wait_for_links(old)
        on_ack, old.appender.on_ack = old.appender.on_ack, lambda ack: None  # type: ignore[method-assign]
        async with volume.writer("new", LONG_TIMEOUTS) as new:
            await new.append([b"new", b"newer"])
            with pytest.raises(QuorumLostError):
                await old.append([b"old"], timeout_s=0.2)
            old.appender.on_ack = on_ack  # type: ignore[method-assign]
            with pytest.raises(StaleWriterError):
                await old.append([b"old"])
            assert await volume.read() == [b"new", b"newer"]


async def test_a_node_closes_a_link_that_sends_garbage_and_continues(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path / ("long" * 30)) as volume:
        path = volume.bus.get_socket_path(link.socket_name(volume.name, "a1"))
        assert path is not None
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        frame = link.encode_frame(batch(1, 1))
        for garbage in (b"GET / HTTP/1.1\r\n" * 10, frame[:8] + b"\xff" * 4 + frame[12:]):
            reader, stream = await asyncio.open_unix_connection(path)
            stream.write(garbage)
            assert await reader.read() == b""
            stream.close()
            await stream.wait_closed()
        async with volume.writer(settings=LONG_TIMEOUTS) as writer:
            await wait_for_links(writer)
    assert not path.exists()


def test_a_node_does_not_respond_for_a_batch_that_it_could_not_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(file: disk.OsFile) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    def encode(lsn: int) -> list[link.Frame]:
        return link.FrameReader().feed(link.encode_frame(batch(lsn, lsn)))

    node = StorageNode(disk.OsDisk(), tmp_path, volume="default", name="a1", registry=load_catalog().registry)
    with contextlib.closing(node):
        node.open(1)
        node.apply_from_peer([truncation(E1, 0, source=0)])
        assert node.consume_frames(encode(1)) == link.encode_response(1, E1, 1, 1)
        assert node.consume_frames(encode(3)) is None, "after a gap"
        with monkeypatch.context() as patch:
            patch.setattr(node, "event_filter", lambda event: False)
            assert node.consume_frames(encode(2)) is None, "on a full disk"
        monkeypatch.setattr(disk.OsFile, "fdatasync", fail)
        with pytest.raises(disk.LogFailedError):
            node.apply_from_peer([batch(2, 2)])
        assert node.consume_frames(encode(2)) is None, "only its memory has the batch"


@contextlib.contextmanager
def paused(cluster: LocalCluster, *nodes: str) -> Iterator[None]:
    for node in nodes:
        cluster.processes[node].send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for node in nodes:
            cluster.processes[node].send_signal(signal.SIGCONT)


@pytest.mark.slow
@pytest.mark.integrity
async def test_appends_need_four_running_processes_and_the_others_catch_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(links, "QUEUE_BYTES_MAX", 8_000_000)
    async with (
        in_process_cluster.open_volume(tmp_path) as volume,
        LocalCluster(tmp_path) as cluster,
        volume.writer(settings=LONG_TIMEOUTS) as writer,
    ):
        await wait_for_links(writer)
        linked = writer.links.router.linked

        async def names_paused_nodes() -> bool:
            with pytest.raises(QuorumLostError) as lost:
                await writer.append([b"three are paused"], timeout_s=0.3)
            return lost.value.missing == NODES[:3]

        with paused(cluster, *NODES[:3]):
            await eventually(names_paused_nodes, "the error names the nodes that do not respond", 60.0)
            assert writer.durable_lsn == 0
        stalled, killed = linked[:2]
        with paused(cluster, stalled):
            await cluster.kill(killed)
            last = await writer.append([bytes(500_000)] * 20)
            await eventually(lambda: stalled not in linked, "the link with too many unsent bytes is closed")
        await cluster.start(killed)
        await wait_for_links(writer)
        await eventually(lambda: volume.is_caught_up(last.last_lsn), "all six have all", 60.0)
