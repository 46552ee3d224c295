"""The stages of a run give each record what it gets alone, whatever the other records are."""

import random
from typing import Any

import msgspec
import pytest
from tests.support.examples import seeds

from sixfold import function
from sixfold.bus.base import Header, Record
from sixfold.bus.header_columns import HeaderColumns
from sixfold.invocation import outputs
from sixfold.state import deduplication
from sixfold.worker.processing import decoder
from sixfold_events import DecodeError
from sixfold_events.formats import avro
from sixfold_events.records.type_registry import TypeRegistry

NAMES = sorted({*outputs.CAUSE_HEADERS, *deduplication.DIGEST_HEADERS, "tenant", avro.HEADER})
HEADER_VALUES = [None, b"", b"a", b"/apps/shop", b"/functions/f", b"b" * 40, "é".encode(), b"\xff"]
ODD_VALUES = [
    None,
    b"",
    b"null",
    b"[1]",
    b' {"n": 1}',
    b'{"n": ',
    b'{"n": "\xff"}',
    b'{"n": 1e999}',
    b'\0\0\0\0\7{"n": 1}',
    b'{"specversion": "1.0", "id": "7", "type": "order", "source": "/shop"}',
]


def draw_run(rng: random.Random) -> list[Record]:
    """Returns the records of one producer, of which a few may differ from the others in any way."""
    topic = rng.choice(["in", "f.by-key"])
    names = rng.choices(NAMES, k=rng.choice([0, 0, 3, 8])) + rng.choice([[], ["ce_id"]])
    constants = {name: rng.choice(HEADER_VALUES[:6]) for name in names if name != "ce_id" and rng.random() < 0.7}
    odd_share = rng.choice([0, 0, 0.05, 0.3])
    records = []
    for offset in range(rng.choice([1, 2, 9, 30])):
        headers: list[Header] = [(name, constants.get(name, b"%d" % rng.randrange(10**4))) for name in names]
        if rng.random() < odd_share:
            odd_header = rng.choice(NAMES), rng.choice(HEADER_VALUES)
            place = rng.randrange(len(headers) + 1)
            headers[place : place + rng.randrange(2)] = [odd_header]
        value = rng.choice(ODD_VALUES) if rng.random() < odd_share else b'{"n": %d.5}' % offset
        records.append(Record(topic, 3, 95 + offset, rng.choice([-1, 1_000]), rng.choice([None, b"k"]), value, headers))
    return records


@pytest.mark.parametrize("seed", seeds(3))
def test_a_run_has_the_headers_causes_and_digests_of_its_records(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(400):
        records = draw_run(rng)
        headers = HeaderColumns(records, NAMES)
        for name in NAMES:
            values = [value for value, _ in zip(headers.get(name), records, strict=False)]
            assert values == [dict(record.headers).get(name) for record in records]

        digests = [deduplication.compute_digests(record, has_ciphertext=False) for record in records]
        assert deduplication.compute_all_digests(headers, has_ciphertext=False) == digests

        for record, cause in zip(records, outputs.read_causes(headers, 0), strict=True):
            alone = outputs.read_cause(record, 0)
            if alone is None:
                assert cause is None
                continue
            # These two are upper bounds for the whole run.
            assert cause.size_bytes >= alone.size_bytes
            assert cause.has_hops >= alone.has_hops
            assert msgspec.structs.replace(cause, size_bytes=alone.size_bytes, has_hops=alone.has_hops) == alone


@function(on=["in", "f.by-key"])
async def take_dict(value: dict) -> None: ...


@function(on=["in", "f.by-key"])
async def take_any(value: Any) -> None: ...


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("declared", [take_dict, take_any], ids=["dict", "Any"])
def test_a_run_is_decoded_as_its_records_are(declared: Any, seed: int) -> None:
    rng = random.Random(seed)
    plain_decoder = decoder.create_decoder(declared, TypeRegistry())
    decoded_count = 0
    for _ in range(400):
        records = draw_run(rng)
        events = []
        try:
            events.extend(plain_decoder.decode_all(records))
        except DecodeError, msgspec.DecodeError, UnicodeDecodeError:
            assert len(events) < len(records)  # the worker decodes the next one alone
        for record, event in zip(records, events, strict=False):
            alone = plain_decoder.decode(record)
            assert type(event) is type(alone)
            assert event is alone or (event.value, event.source) == (alone.value, alone.source)
        decoded_count += len(events)
    assert decoded_count > 1_000
