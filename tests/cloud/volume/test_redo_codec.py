"""The codecs of redo batches and acknowledgements agree with Avro's."""

from __future__ import annotations

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from tests.cloud.volume.sample_events import batch

from sixfold_events.formats import avro
from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeRedoBatch
from sixfold_functions.volume.protocol import redo_codec

CODEC = avro.codec(VolumeRedoBatch)
numbers = st.integers(0, 2**63 - 1)
runs = st.builds(lambda first, count: list(range(first, first + count)), st.integers(0, 2**40), st.integers(0, 300))


@st.composite
def redo_batches(draw: st.DrawFn) -> VolumeRedoBatch:
    fields = (field for field in msgspec.structs.fields(VolumeRedoBatch) if field.type is int)
    requests = draw(st.lists(st.tuples(st.text(max_size=5), numbers, numbers, numbers), max_size=2))
    return VolumeRedoBatch(
        volume=draw(st.text(max_size=5)),
        payloads=draw(st.lists(st.binary(max_size=200), max_size=20)),
        consistency_points=draw(runs | st.lists(st.integers(-(2**63), 2**63 - 1), max_size=100)),
        request_ids=[request[0] for request in requests],
        request_last_lsns=[request[1] for request in requests],
        request_sizes=[request[2] for request in requests],
        request_offsets=[request[3] for request in requests],
        **{field.name: draw(numbers) for field in fields},
    )


@given(redo_batches())
def test_any_reader_of_avro_reads_the_batch_and_a_node_skims_it(batch: VolumeRedoBatch) -> None:
    data = redo_codec.encode(batch)
    assert CODEC.decode(data) == batch
    header = msgspec.structs.replace(
        batch, payloads=[b""] * len(batch.payloads), consistency_points=batch.consistency_points[-1:]
    )
    assert redo_codec.decode_header(data) == (None if batch.request_ids else header)


@given(redo_batches(), st.data())
def test_an_incomplete_or_older_batch_has_no_fast_header(batch: VolumeRedoBatch, data: st.DataObject) -> None:
    encoded = redo_codec.encode(batch)
    assert redo_codec.decode_header(encoded[: data.draw(st.integers(0, len(encoded) - 1))]) is None
    if batch.payloads:
        assert redo_codec.decode_header(CODEC.encode(batch)) is None


FIELD_VALUES = {int: numbers, str: st.text(max_size=5), bool: st.booleans()}
acks = st.builds(
    VolumeNodeAcknowledged,
    **{field.name: FIELD_VALUES[field.type] for field in msgspec.structs.fields(VolumeNodeAcknowledged)},
)


@given(acks, acks)
def test_acknowledgements_are_encoded_and_decoded_like_their_codec(
    first: VolumeNodeAcknowledged, other: VolumeNodeAcknowledged
) -> None:
    same_batch = msgspec.structs.replace(
        first, volume=other.volume, node=other.node, incarnation=other.incarnation, sequence=other.sequence
    )
    decoder = redo_codec.AckDecoder()
    for ack in (first, same_batch, other):
        data = redo_codec.encode_ack(ack)
        assert data == avro.codec(VolumeNodeAcknowledged).encode(ack)
        assert decoder.decode(data) == ack
    assert decoder.decode(redo_codec.encode(batch(1, 1))) is None
