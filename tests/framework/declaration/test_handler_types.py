"""`on=` and `emits=` from a handler's annotations, in each way in which Python stores them."""

from __future__ import annotations

from typing import Any

import pytest

import sixfold
from sixfold import Event
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold_events.types.system import ScheduleFired


class A(Event, topic="handler-types.a"):
    pass


class B(Event, topic="handler-types.b"):
    pass


PROGRAM = """
from collections.abc import Sequence
from typing import Annotated, Any, Optional, Protocol, Union
from sixfold import Batch, Event, Tombstone, function

Either = A | B
class Named(Protocol):
    name: str

def define():
    Local = A
    @function{options}
    async def handle(event{event}, ctx: {context}){result}: ...
    return handle
"""
STYLES = {
    "text": ("from __future__ import annotations", "ForTypeCheckers"),
    "native": ("", "ForTypeCheckers"),
}


def define(style: str, options: str, event: str, result: str = "") -> AnyFunction:
    header, context = STYLES[style]
    source = header + PROGRAM.format(
        options=options or "()", event=event and f": {event}", context=context, result=result and f" -> {result}"
    )
    names: dict[str, Any] = {"A": A, "B": B, "ScheduleFired": ScheduleFired, "__name__": "example"}
    exec(compile(source, "example.py", "exec", dont_inherit=True), names)
    declared: AnyFunction = names["define"]()
    return declared


@pytest.mark.parametrize("style", STYLES)
def test_consumed_types_follow_the_annotation(style: str) -> None:
    cases = [
        *(("", event, (A,)) for event in ("A", "'A'", "Local", "Annotated[A, 1]")),
        *(("()", event, (A, B)) for event in ("A | B", "Union[A, 'B']", "Either")),
        *(("(batch=Batch())", event, (A, B)) for event in ("list[A | B]", "Sequence[Either]")),
        *(("(on=A | B)", event, (A, B)) for event in ("", "B | A", "Event", "Any", "object", "Named", "'Unknown'")),
        ("(on=Union[A, B], batch=Batch())", "list", (A, B)),
        ("", "A | Tombstone", (A,)),
        ("(every='* * * * *')", "A | ScheduleFired", (A, ScheduleFired)),
        ("(every='* * * * *')", "", (ScheduleFired,)),
    ]
    assert [(options, event, define(style, options, event).on) for options, event, _ in cases] == cases


@pytest.mark.parametrize("style", STYLES)
def test_emitted_types_follow_the_return_annotation(style: str) -> None:
    cases = [
        *(("", result, (B,)) for result in ("B", "Optional[B]", "list[B]", "tuple[B, ...] | None")),
        *(("", result, ()) for result in ("None", "Event", "dict[str, B]", "'Unknown'")),
        ("(emits=A)", "B", (A, B)),
        ("(replies=B)", "A | B", (A,)),
    ]
    assert [(options, result, define(style, options, "A", result).emits) for options, result, _ in cases] == cases


@pytest.mark.parametrize("style", STYLES)
def test_a_contradiction_is_rejected(style: str) -> None:
    for options, event, result, message in [
        ("", "", "", "on= is empty.*found none"),
        ("", "Event", "", "on= is empty.*found Event"),
        ("", "A | int", "", "on= is empty.*found int.*step of a workflow, remove @function"),
        ("", "'Unknown'", "", "on= is empty.*name 'Unknown' is not defined"),
        ("(on=A)", "B", "", "consumes A, but the handler's event is annotated as B"),
        ("(on=A)", "dict[str, str]", "", "annotated as dict"),
        ("(on=A | B)", "A", "", "consumes B, but"),
        ("(on=A)", "A | B", "", "annotated as B, which on= lacks"),
        ("(every='* * * * *')", "A", "", "consumes ScheduleFired, but"),
        ("", "list[A]", "", "add batch="),
        ("(batch=Batch())", "A", "", "gets a list of events"),
        ("(batch=Batch())", "list[A]", "list[B]", "cannot return events"),
        ("(A)", "A", "", "only keyword arguments"),
        ("(on='a')", "'Unknown'", "", "selects the decoding.*name 'Unknown' is not defined"),
    ]:
        with pytest.raises(FunctionDefinitionError, match=message):
            define(style, options, event, result)


def test_a_handler_that_yields_is_rejected() -> None:
    async def handle(event: A, ctx: sixfold.Context) -> Any:
        yield B()

    with pytest.raises(FunctionDefinitionError, match="the handler has `yield`"):
        sixfold.function()(handle)
