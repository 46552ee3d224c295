"""What `tables repair` says about the outputs of a bug, and what its file of missing outputs does."""

from __future__ import annotations

import collections
import json
import operator
import random
import uuid
from pathlib import Path
from typing import Annotated, Any

import pytest
from tests.framework.operations.test_repair import Fee, Incident, Pay, open_incident
from tests.support.examples import seeds
from tests.support.waiting import deliver

from sixfold import Context, Event, Field, Tumbling, function
from sixfold.operations.repair import output_files
from sixfold.testing import Harness, ManualClock

pytestmark = pytest.mark.integrity


class Step(Event, key="account", partitions=1):
    number: int
    account: str = "ada"


class Charge(Event, topic="bookings", key="account", partitions=1, format="cloudevents"):
    account: str
    cents: int


class Refund(Event, topic="bookings", key="account", partitions=1):
    account: str
    cents: int


class Statement(Event, key="account", partitions=1):
    account: str
    card: Annotated[str, Field(encrypted=True, key="alias/cards")]


def get_path(incident: Incident, kind: str) -> Path:
    return output_files.get_path(incident.harness.data_dir / "export", kind)


def read_lines(incident: Incident, kind: str) -> list[Any]:
    return [json.loads(line) for line in get_path(incident, kind).read_text().splitlines()]


async def publish_missing(incident: Incident) -> None:
    """Publishes the file twice."""
    records = [output_files.decode_record(line) for line in get_path(incident, "missing").read_bytes().splitlines()]
    incident.harness.start()
    await deliver(incident.harness, *records, *records)


def count_events(incident: Incident, kind: str, side: str) -> collections.Counter[Event]:
    classes = {"charge": Charge, "refund": Refund}
    return collections.Counter(classes[line[side]["type"]](**line[side]["data"]) for line in read_lines(incident, kind))


@pytest.mark.parametrize("seed", seeds(40, quick_count=5))
async def test_the_files_turn_the_sent_outputs_into_the_right_ones(seed: int) -> None:
    rng = random.Random(seed)

    def generate() -> list[Event]:
        classes = rng.choices([Charge, Refund], k=rng.randrange(4))
        return [cls(account=rng.choice("ab"), cents=rng.randrange(3)) for cls in classes]

    right = [generate() for _ in range(10)]
    wrong = [rng.choice([generate(), events[1:], events + generate(), events]) for events in right]
    received: collections.Counter[Event] = collections.Counter()

    @function(on=Step, emits=[Charge, Refund], tables="totals")
    async def book(step: Step, ctx: Context) -> None:
        outputs = right if incident.factor == 1 else wrong
        for event in outputs[step.number] if step.number >= 0 else ():
            ctx.emit(event)

    @function(on=[Charge, Refund], delivery="effectively-once")
    async def receive(event: Any, ctx: Context) -> None:
        received[event] += 1

    clock = ManualClock()
    async with Harness(book, receive, clock=clock) as harness:
        incident = Incident(harness, book, clock)
        await deliver(harness, Step(number=-1))
        await incident.export("export")
        incident.factor = 2
        await deliver(harness, *(Step(number=number) for number in range(len(right))))
        sent = received.copy()
        expected = collections.Counter(event for events in right for event in events)

        report = await incident.repair()
        missing = count_events(incident, "missing", "corrected")
        surplus = count_events(incident, "surplus", "sent")
        old = count_events(incident, "changed", "sent")
        new = count_events(incident, "changed", "corrected")
        assert sent + missing + new == expected + surplus + old
        assert missing <= expected - sent, "an output that was sent for another event is not missing"
        assert surplus <= sent - expected
        for kind in output_files.KINDS:
            types = collections.Counter(
                (line["sent"] or line["corrected"])["type"] for line in read_lines(incident, kind)
            )
            assert types == collections.Counter({count.type: getattr(count, kind) for count in report.output_counts})

        await publish_missing(incident)
        assert received == sent + missing
        await incident.repair()
        assert not read_lines(incident, "missing")


async def test_of_numbered_rewards_that_came_late_only_the_last_is_missing() -> None:
    @function(on=Step, emits=Fee, tables="totals")
    async def reward(step: Step, ctx: Context) -> None:
        totals = ctx.table("totals")
        old = await totals.get(step.account, 0)
        new = old + step.number // incident.factor
        totals.put(step.account, new)
        if new // 10 > old // 10:
            ctx.emit(Fee(cents=new // 10))

    clock = ManualClock()
    async with Harness(reward, clock=clock) as harness:
        incident = Incident(harness, reward, clock)
        await deliver(harness, Step(number=0))
        await incident.export("export")
        incident.factor = 2
        await deliver(harness, *[Step(number=10)] * 5)
        report = await incident.repair()
        assert report.moved_outputs == 2
        assert [output.kind for output in report.outputs] == ["missing"] * 3
        await publish_missing(incident)
        assert [fee.cents for fee in await harness.emitted(Fee)][:5] == [1, 2, 3, 4, 5]


async def test_the_missing_result_of_a_window_has_the_id_and_the_ciphertext_that_a_worker_sends() -> None:
    windows = Tumbling(
        name="sums",
        size_s=10,
        grace_s=0,
        initial=0,
        add=operator.add,
        result=lambda window: Statement(account=window.key, card=f"secret {window.value}"),
    )

    @function(on=Step, emits=Statement, windows=windows)
    async def total(step: Step, ctx: Context) -> None:
        if incident.factor == 1 or step.number != 1:
            await ctx.window(windows).add(step.account, step.number * 10_000, step.number)

    ids = []
    for factor in (1, 2):
        clock = ManualClock()
        async with Harness(total, clock=clock) as harness:
            incident = Incident(harness, total, clock)
            await deliver(harness, Step(number=0))
            await incident.export("export")
            incident.factor = factor
            await deliver(harness, Step(number=1), Step(number=2))
            await incident.repair()
            for line in read_lines(incident, "missing"):
                assert line["corrected"]["data"]["card"]["encrypted"]
                assert b"secret" not in (output_files.decode_record(json.dumps(line).encode()).value or b"")
            clock.advance(1)
            await incident.export("later")
            await publish_missing(incident)
            clock.advance(1)
            assert {event.card for event in await harness.emitted(Statement)} == {"secret 0", "secret 1"}
            for name in ("later", "export"):
                assert not (await incident.repair(name)).outputs
            ids.append({dict(record.headers)["ce_id"] for record in await harness.records("statement")})
    assert ids[0] == ids[1]


@pytest.mark.parametrize(
    ("is_sent", "has_random_key", "kind"),
    [(False, False, "missing"), (True, False, "unreproducible"), (True, True, "unreproducible")],
)
async def test_a_random_value_neither_hides_a_missing_output_nor_makes_a_sent_one_wrong(
    *, is_sent: bool, has_random_key: bool, kind: str
) -> None:
    async def charge(pay: Pay, ctx: Context, factor: int) -> None:
        if is_sent or factor == 1:
            ctx.emit(Fee(cents=uuid.uuid4().int % 2**60, account=uuid.uuid4().hex if has_random_key else "ada"))

    async with open_incident(charge) as incident:
        assert {output.kind for output in (await incident.repair(force=True)).outputs} == {kind}
        assert [len(read_lines(incident, name)) for name in output_files.KINDS] == [not is_sent, 0, 0]
