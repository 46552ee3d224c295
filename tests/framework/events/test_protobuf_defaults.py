"""Defaults that a `.proto` file of proto2 declares."""

from __future__ import annotations

import pytest
from google.protobuf import descriptor_pb2

from sixfold_events import Event
from sixfold_events.errors import EventDataError
from sixfold_events.formats import protobuf_format


class Options(Event, format=descriptor_pb2.FileOptions):
    optimize_for: str  # [default = SPEED]
    cc_enable_arenas: bool = False  # [default = true]
    java_package: str = "none"


def test_an_unset_field_has_the_default_of_its_message() -> None:
    codec = protobuf_format.codec(Options)
    assert codec.decode(b"") == Options(optimize_for="SPEED", cc_enable_arenas=True, java_package="none")
    changed = Options(optimize_for="CODE_SIZE", cc_enable_arenas=False)
    assert codec.decode(codec.encode(changed)) == changed


def test_another_message_is_no_event_with_empty_fields() -> None:
    codec = protobuf_format.codec(Options)
    other = descriptor_pb2.EnumValueDescriptorProto(number=7).SerializeToString()
    with pytest.raises(EventDataError, match="found only unknown fields"):
        codec.decode(other)
    options = Options(optimize_for="CODE_SIZE")
    assert codec.decode(other + codec.encode(options)) == options
