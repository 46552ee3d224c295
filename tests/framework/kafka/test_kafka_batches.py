"""The redrive of a repeatable batch on Kafka, where the markers of transactions have offsets too."""

from __future__ import annotations

import pytest
from tests.support import naming
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import Batch, BatchContext, PermanentError, function
from sixfold.bus import TopicSpec
from sixfold.testing import Harness
from sixfold.worker.failures.dead_letters import DeadLetters

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.integrity]


async def test_failed_batches_return_with_their_ids(kafka_bootstrap: str, names: naming.Names) -> None:
    topic = names("usage")
    calls: list[tuple[str, list[int]]] = []

    @function(name=names("archive"), on=topic, batch=Batch(size=700, repeatable=True), delivery="exactly-once")
    async def archive(rows: list[dict[str, int]], ctx: BatchContext) -> None:
        is_new = ctx.batch_id not in dict(calls)
        calls.append((ctx.batch_id, [row["number"] for row in rows]))
        if is_new:
            raise PermanentError("broken")

    topics = [TopicSpec(name=topic, partitions=1)]
    async with Harness(archive, bus=f"kafka://{kafka_bootstrap}", topics=topics, allow_dead_letters=True) as harness:
        await harness.publish(*({"number": number} for number in range(1_000)), topic=topic)
        await harness.until_idle(HANG_TIMEOUT_S)
        await harness.stop()
        failed = list(calls)
        async with DeadLetters(harness.bus, archive) as letters:
            assert len((await letters.redrive(None, rate_per_s=1_000)).sent) == 1_000
        harness.start()
        await harness.until_idle(HANG_TIMEOUT_S)
    assert [number for _, numbers in failed for number in numbers] == [*range(1_000)]
    assert calls == failed * 2
