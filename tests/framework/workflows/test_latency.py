"""A step is one commit, and a reply is sent to its client. Neither shortcut overtakes a cancellation or loses a reply."""

from __future__ import annotations

import asyncio
import collections
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaClient, AIOKafkaConsumer
from aiokafka import TopicPartition as KafkaPartition
from tests.support import naming, waiting

from sixfold import Event, Run, RunEndedError, RunNotFoundError, workflow
from sixfold.bus import open_bus
from sixfold.bus.kafka import changelog, positions, transactions
from sixfold.bus.kafka.client import aiokafka_internals
from sixfold.testing import Harness, simulation
from sixfold.worker.committer import Committer
from sixfold.worker.partition import CommitBatch
from sixfold.workflows import inbox, store, timeline
from sixfold.workflows.inbox_consumer import Owner
from sixfold.workflows.watcher import StatusWatcher

pytestmark = pytest.mark.integrity


class Opened(Event, key="id", topic="latency.opened"):
    id: str = "a"


class Question(Event, key="id", topic="latency.question"):
    id: str = "a"
    number: int = 0


async def increment(number: int) -> int:
    return number + 1


@workflow(signals=[Question])
async def double(event: Opened, run: Run) -> None:
    while (question := await run.receive(Question)).number >= 0:
        run.reply(question, 2 * question.number)


@pytest.mark.parametrize("concurrency", [1, 100])
async def test_a_step_is_one_commit_and_no_message(concurrency: int, monkeypatch: pytest.MonkeyPatch) -> None:
    @workflow(steps=[increment], concurrency=concurrency)
    async def count(event: Opened, run: Run) -> int:
        return sum([await run.step(increment, 0) for _ in range(10)])

    row_commits: list[object] = []
    send = Committer._send

    async def count_commits(committer: Committer, batches: Sequence[CommitBatch]) -> None:
        row_commits.extend(batch for batch in batches if batch.state)
        await send(committer, batches)

    monkeypatch.setattr(Committer, "_send", count_commits)
    async with Harness(count) as harness:
        await harness.until_idle()
        assert await (await harness.client.start(count, Opened())).result() == 10
        assert len(row_commits) == 11
        assert len(await harness.emitted(inbox.get_message_class(count.name))) == 1


def test_the_next_steps_of_as_many_runs_as_slots_share_their_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    """A step takes the slot of the one before it. A detour through the queue would cost a further commit."""
    barrier = asyncio.Barrier(9)

    async def pause() -> None:
        await barrier.wait()

    @workflow(steps=[pause], concurrency=8)
    async def chain(event: Opened, run: Run) -> None:
        for _ in range(10):
            await run.step(pause)

    row_commits: list[object] = []
    send = Committer._send

    async def count_commits(committer: Committer, batches: Sequence[CommitBatch]) -> None:
        if any(batch.state for batch in batches):
            row_commits.append(batches)
        await send(committer, batches)

    async def scenario() -> None:
        async with Harness(chain, clock=simulation.VirtualClock()) as harness:
            runs = [await harness.client.start(chain, Opened(id=str(number))) for number in range(8)]
            await asyncio.sleep(1)
            row_commits.clear()
            for _ in range(10):
                await barrier.wait()
            for run in runs:
                await run.result()
            assert len(row_commits) == 10

    monkeypatch.setattr(Committer, "_send", count_commits)
    simulation.run(scenario())


def test_a_step_that_waits_for_a_slot_is_shown_as_queued() -> None:
    async def block() -> None:
        await asyncio.sleep(5)

    @workflow(steps=[block], concurrency=1)
    async def single(event: Opened, run: Run) -> None:
        await run.step(block)

    async def scenario() -> None:
        async with Harness(single, clock=simulation.VirtualClock()) as harness:
            statuses = []
            for run_id in "ab":
                handle = await harness.client.start(single, Opened(id=run_id))
                await asyncio.sleep(1)
                stored = await handle._client.reader.read_run(run_id)
                assert stored is not None
                statuses += [span.status for span in timeline.build_spans(stored) if span.kind == "step"]
            assert statuses == ["running", "queued"]

    simulation.run(scenario())


@pytest.mark.parametrize("is_handled", [True, False])
@pytest.mark.parametrize("kind", ["cancel", "terminate"])
def test_no_step_starts_after_its_cancellation_was_fetched(
    kind: str, is_handled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cancellation arrives during the commit that records the second step."""
    calls: list[int] = []
    may_commit = asyncio.Event()
    may_handle = asyncio.Event()
    send = Committer._send
    handle = Owner.handle

    async def call(number: int) -> None:
        calls.append(number)

    @workflow(steps=[call])
    async def chain(event: Opened, run: Run) -> None:
        await run.step(call, 1)
        await run.step(call, 2)

    async def send_late(committer: Committer, batches: Sequence[CommitBatch]) -> None:
        if calls:
            await may_commit.wait()
        await send(committer, batches)

    async def handle_late(owner: Owner, message: inbox.Message, *arguments: Any) -> Any:
        if message.kind == kind and not is_handled:
            await may_handle.wait()
        return await handle(owner, message, *arguments)

    async def scenario() -> None:
        async with Harness(chain, clock=simulation.VirtualClock()) as harness:
            run = await harness.client.start(chain, Opened())
            await asyncio.sleep(1)
            await getattr(run, kind)()
            for gate in (may_commit, may_handle):
                await asyncio.sleep(1)
                gate.set()
            await harness.until_idle()
            assert ((await run.describe()).status, calls) == ("cancelled", [1])

    monkeypatch.setattr(Committer, "_send", send_late)
    monkeypatch.setattr(Owner, "handle", handle_late)
    simulation.run(scenario())


def test_a_request_reads_no_table(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with Harness(double, clock=simulation.VirtualClock()) as harness:
            await harness.client.start(double, Opened())
            monkeypatch.delattr(store.RunReader, "_open_partition")
            requests = [harness.client.get_run(double, "a").request(Question(number=number)) for number in range(20)]
            assert await asyncio.gather(*requests) == list(range(0, 40, 2))

    simulation.run(scenario())


@pytest.mark.parametrize("misses_replies", [False, True])
def test_a_request_outlasts_its_worker_and_never_reaches_a_later_run(
    misses_replies: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if misses_replies:
        monkeypatch.setattr(StatusWatcher, "_notify", lambda *_: None)

    async def scenario() -> None:
        async with Harness(double, clock=simulation.VirtualClock()) as harness:
            run = harness.client.get_run(double, "a")
            for error in await asyncio.gather(
                *(run.request(Question(number=-1)) for _ in "abc"), return_exceptions=True
            ):
                assert isinstance(error, RunNotFoundError)

            await harness.stop()
            await harness.publish(Opened())  # the request overtakes it, because the router is stopped
            request = asyncio.create_task(run.request(Question(number=2)))
            await asyncio.sleep(5)
            harness.start()
            assert await request == 4

            await run.signal(Question(number=-1))
            with pytest.raises(RunEndedError, match="has ended as completed, so the signal was not sent"):
                await run.request(Question())
            assert await run.unreceived_signals() == []

    simulation.run(scenario())


@pytest.mark.kafka
async def test_a_step_on_kafka_leaves_its_offset_out_and_the_offset_then_names_its_rows(
    kafka_bootstrap: str, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without that name, nobody would notice that the changelog has lost the steps."""
    requests: collections.Counter[str] = collections.Counter()
    send = AIOKafkaClient.send

    def count_requests(client: AIOKafkaClient, node_id: int, request: Any, **options: Any) -> Any:
        requests[type(request).__name__] += 1
        return send(client, node_id, request, **options)

    is_checked = asyncio.Event()

    async def block() -> None:
        await is_checked.wait()

    class Started(Event, key="id", topic=names("started"), partitions=1):
        id: str = "a"

    @workflow(on=Started, steps=[increment, block], name=names("count"))
    async def count(event: Any, run: Run) -> None:
        for number in range(20):
            await run.step(increment, number)
        run.set_state("phase", "done")
        await run.step(block)

    monkeypatch.setattr(AIOKafkaClient, "send", count_requests)
    monkeypatch.setattr(transactions, "OMITTED_OFFSETS_S_MAX", float("inf"))
    url = f"kafka://{kafka_bootstrap}"
    async with Harness(count, bus=url) as harness, open_bus(url, data_dir=tmp_path) as bus:
        requests.clear()
        run = await harness.client.start(count, Started())
        await run.wait_for_state("phase")
        assert requests["TxnOffsetCommitRequest"] < 10  # the start, and first offsets

        async def is_named() -> bool:
            async with AIOKafkaConsumer(bootstrap_servers=kafka_bootstrap, group_id=count.name) as consumer:
                offsets = await aiokafka_internals.fetch_committed_offsets(consumer, [KafkaPartition(*partition)])
            (offset,) = offsets.values()
            position = positions.decode(transactions.remove_atomic_marker(offset.metadata))
            row = await bus.read_row(count.name, store.TABLE, partition.partition, changelog.PROGRESS_KEY)
            return position is not None and position.sequence == changelog.decode_progress(row).sequence

        (partition,) = [partition for partition, offset in (await bus.committed(count.name)).items() if offset]
        await waiting.eventually(is_named, "the offset names the last commit")
        is_checked.set()
