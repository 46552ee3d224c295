"""Handling events: ours beside each peer, in turn."""

from __future__ import annotations

import functools
from typing import NamedTuple

from bench.runtime import load, rounds
from bench.runtime.lab import Lab
from bench.runtime.outcome import Outcome
from bench.runtime.sides import consuming_rate

KEYED_CONCURRENCY = 600
"""Handlers at once on our side: 10 ms each make 60,000/s, so that the worker, not the number, is the limit."""
OURS = 400_000
OURS_KEYED = 120_000


class Peer(NamedTuple):
    """A peer's side of one ratio, with as many records as it handles in five to ten seconds."""

    side: str
    mode: str
    records: int


NOOP = {
    "noop_vs_bare": Peer("bare", "noop", 600_000),
    "noop_vs_quix": Peer("quix.quix_app", "noop", 360_000),
    "noop_vs_faststream": Peer("faststream.faststream_app", "noop", 120_000),
    "noop_vs_faststream_ack": Peer("faststream.faststream_app", "noop_ack", 12_000),
}
BATCH = Peer("bare", "batch", 600_000)
KEYED = {
    "faststream": Peer("faststream.faststream_app", "keyed", 9_600),
    "bare_by_hand": Peer("bare", "keyed", 120_000),
}


async def noop(lab: Lab) -> Outcome:
    """A no-op async handler, one event at a time."""
    outcome = Outcome()
    for name, peer in NOOP.items():
        if lab.scale.wants(name):
            outcome.merge(await _compare_with_peer(lab, name, peer, mode="noop"))
    return outcome


JSON_RESULTS = ("json_vs_faststream", "json_vs_avro")
JSON_PEER = Peer("faststream.faststream_app", "json", 60_000)


async def json(lab: Lab) -> Outcome:
    """Plain JSON without headers, one typed event at a time: beside FastStream with the same model, and our own Avro."""
    topic, count = await lab.readings(OURS, plain_json=True)
    their_topic, their_count = await lab.readings(JSON_PEER.records, plain_json=True)
    avro_topic, avro_count = await lab.readings(OURS)
    rates = await rounds.interleaved(
        {
            "ours": functools.partial(consuming_rate, lab, "ours", topic, count, mode="noop_json"),
            "avro": functools.partial(consuming_rate, lab, "ours", avro_topic, avro_count, mode="noop"),
            "faststream": functools.partial(
                consuming_rate, lab, JSON_PEER.side, their_topic, their_count, mode=JSON_PEER.mode
            ),
        },
        lab.scale.rounds,
    )
    outcome = Outcome()
    outcome.add_ratio("json_vs_faststream", rates["ours"], rates["faststream"])
    outcome.add_ratio("json_vs_avro", rates["ours"], rates["avro"])
    return outcome


async def pydantic(lab: Lab) -> Outcome:
    """Plain JSON without headers into a pydantic model, beside FastStream with the same class."""
    sides = {}
    for name, peer in (("ours", Peer("ours", "noop_pydantic", OURS)), ("faststream", JSON_PEER)):
        topic, count = await lab.readings(peer.records, plain_json=True)
        sides[name] = functools.partial(consuming_rate, lab, peer.side, topic, count, mode=peer.mode)
    rates = await rounds.interleaved(sides, lab.scale.rounds)
    outcome = Outcome()
    outcome.add_ratio("pydantic_vs_faststream", rates["ours"], rates["faststream"])
    return outcome


async def two_topics(lab: Lab) -> Outcome:
    """A no-op async handler: two topics whose events alternate, which is the most work for the merge, beside one."""
    topic, count = await lab.readings(OURS)
    first_topic = lab.name("readings")
    await load.fill_two_topics(lab.bus, first_topic, count)
    rates = await rounds.interleaved(
        {
            "two": functools.partial(consuming_rate, lab, "ours", first_topic, count, mode="two_topics"),
            "one": functools.partial(consuming_rate, lab, "ours", topic, count, mode="noop"),
        },
        lab.scale.rounds,
    )
    outcome = Outcome()
    outcome.add_ratio("two_topics_vs_one", rates["two"], rates["one"])
    return outcome


async def batch(lab: Lab) -> Outcome:
    """A no-op async handler, many events at a time."""
    return await _compare_with_peer(lab, "batch_vs_bare", BATCH, mode="batch")


async def _compare_with_peer(lab: Lab, name: str, peer: Peer, *, mode: str) -> Outcome:
    """Ours and `peer` in turn."""
    topic, count = await lab.readings(OURS)
    their_topic, their_count = await lab.readings(peer.records)
    rates = await rounds.interleaved(
        {
            "ours": functools.partial(consuming_rate, lab, "ours", topic, count, mode=mode),
            peer.side: functools.partial(consuming_rate, lab, peer.side, their_topic, their_count, mode=peer.mode),
        },
        lab.scale.rounds,
    )
    outcome = Outcome()
    outcome.add_ratio(name, rates["ours"], rates[peer.side])
    return outcome


async def keyed(lab: Lab) -> Outcome:
    """10 ms awaited per event, the order of each key kept, against FastStream and queues written by hand."""
    topic, count = await lab.readings(OURS_KEYED)
    sides = {
        "ours": functools.partial(
            consuming_rate, lab, "ours", topic, count, mode="keyed", concurrency=KEYED_CONCURRENCY
        )
    }
    for name, peer in KEYED.items():
        their_topic, their_count = await lab.readings(peer.records)
        sides[name] = functools.partial(
            consuming_rate, lab, peer.side, their_topic, their_count, mode="keyed", concurrency=load.PARTITIONS
        )
    rates = await rounds.interleaved(sides, lab.scale.rounds)
    outcome = Outcome()
    outcome.add_ratio("keyed_io_vs_faststream", rates["ours"], rates["faststream"])
    outcome.details["keyed_io_per_s"] = {name: round(rounds.figure(values).value) for name, values in rates.items()}
    return outcome
