"""The generated Avro codec of flat events, against fastavro."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Annotated, Any

import msgspec
import pytest
from tests.support.examples import seeds

from sixfold_events import Event
from sixfold_events.classes.event import EventMeta
from sixfold_events.formats import avro, flat_avro

_VALUES: dict[Any, Callable[[random.Random], Any]] = {
    int: lambda rng: rng.choice([-1, 1]) * 2 ** rng.randrange(65) + rng.choice([-1, 0, rng.randrange(100)]),
    float: lambda rng: rng.choice([0.0, -0.0, float("inf"), rng.uniform(-1e9, 1e9)]),
    bool: lambda rng: rng.random() < 0.5,
    bytes: lambda rng: rng.randbytes(rng.choice([0, 1, 63, 64, 9_000])),
    str: lambda rng: rng.choice(["a", "é", "\0", "\ud800"]) * rng.choice([0, 1, 31, 32, 64, 9_000]),
}


def get_outcome(call: Callable[..., Any], argument: Any) -> str:
    try:
        return repr(call(argument))
    except Exception as error:
        message = f"{type(error).__name__}: {error}"
    assert " object at 0x" not in message, "a memory address tells users nothing, and differs between calls"
    return message


@pytest.mark.parametrize("seed", seeds(20))
def test_flat_events_have_the_bytes_values_and_errors_of_fastavro(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """One value in twenty has a wrong type, and each encoded event is also cut and changed."""
    rng = random.Random(seed)
    names = rng.sample(["data", "position", "value", "value0", "cls", "number", "long_name"], rng.randrange(6))
    kinds = {name: rng.choice(list(_VALUES)) for name in names}
    optional = {name for name in names if rng.random() < 0.4}
    fields = [(name, kind | None if name in optional else kind) for name, kind in kinds.items()]
    cls: Any = EventMeta(
        "FlatEvent", (Event,), {"__annotations__": dict(fields)}, rename=rng.choice([None, "camel"]), topic="flat"
    )
    generated = avro.Codec(cls)
    assert flat_avro.create_codec(cls) is not None
    monkeypatch.setattr(flat_avro, "create_codec", lambda cls: None)
    reference = avro.Codec(cls)

    def draw_value(name: str) -> Any:
        if rng.random() < (0.3 if name in optional else 0.02):
            return None
        return _VALUES[kinds[name] if rng.random() < 0.95 else rng.choice(list(_VALUES))](rng)

    for _ in range(100):
        event = cls(**{name: draw_value(name) for name in names})
        outcome = get_outcome(reference.encode, event)
        assert get_outcome(generated.encode, event) == outcome
        if not outcome.startswith(("b'", 'b"')):
            continue
        data = reference.encode(event)
        position = rng.randrange(avro.PREFIX_BYTES, len(data) + 1)
        changed = data[:position] + bytes([rng.choice([0, 1, 2, 3, 4, 127])]) + data[position + 1 :]
        for value in (data, data[:position], changed):
            assert get_outcome(generated.decode_current, value) == get_outcome(reference.decode_current, value)


class Constrained(Event):
    count: Annotated[int, msgspec.Meta(ge=0)]


class Checked(Event):
    count: int

    def __post_init__(self) -> None: ...


class Nested(Event):
    counts: list[int]


@pytest.mark.parametrize("cls", [Constrained, Checked, Nested, msgspec.defstruct("Reserved", [("from", str)])])
def test_other_classes_are_left_to_fastavro(cls: Any) -> None:
    assert flat_avro.create_codec(cls) is None
