"""A declaration is refused if a parameter or a filter contradicts an annotation."""

import contextlib
import dataclasses
from collections.abc import Sequence
from typing import Annotated, Any, Literal, NotRequired, TypedDict

import msgspec
import pydantic
import pytest

from sixfold import Batch, BatchContext, Context, Event, Run, StepContext, SyncContext, function, step, workflow
from sixfold.bus import Record
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.process import Process
from sixfold.testing import Harness


class Joined(Event, key="name"):
    name: str


class Pay(pydantic.BaseModel, validate_by_name=True):
    currency: str
    cents: int = pydantic.Field(alias="amountCents")
    token: str = pydantic.Field("", exclude=True)


class Line(msgspec.Struct, rename="camel"):
    unit_price: int


@dataclasses.dataclass
class Cart:
    lines: list[Line] | None
    labels: dict[str, str]


class Row(TypedDict):
    currency: str
    line: NotRequired[Line]


class Open(pydantic.BaseModel, extra="allow"):
    currency: str


class Flattened(pydantic.BaseModel):
    currency: str = pydantic.Field(validation_alias=pydantic.AliasPath("price", "currency"))


async def ignore(value): ...


def declare(role, hint):
    """Declares a function in which the parameter that gets an object of Sixfold has the annotation `hint`."""

    async def handler(value, ctx: hint): ...

    def hook(value, ctx: hint):
        yield

    def opener(ctx: hint): ...

    def compute_key(value, ctx: hint): ...

    return {
        "handler": lambda: function(on="in")(handler),
        "batch": lambda: function(on="in", batch=Batch())(handler),
        "step": lambda: step()(handler),
        "workflow": lambda: workflow(on=Joined)(handler),
        "hook": lambda: function(on="in", around=hook)(ignore),
        "opener": lambda: function(on="in", resources=opener)(ignore),
        "key_by": lambda: function(on="in", key_by=compute_key)(ignore),
    }[role]()


ACCEPTED = {
    "handler": [Context, Context | None, SyncContext],
    "batch": [BatchContext, Sequence[Context]],
    "step": [StepContext],
    "workflow": [Run],
    "hook": [Context, Context | None, SyncContext, BatchContext, Sequence[Context], StepContext],
    "opener": [Process],
    "key_by": [Record],
}
VALUES = [int, str | None, dict, list[int], list, Literal["a"], Annotated[int, "injected"], Pay, Row]


@pytest.mark.parametrize("role", ACCEPTED)
def test_a_parameter_gets_only_what_its_annotation_allows(role):
    accepted = []
    for hint in dict.fromkeys([Any, object, *(hint for hints in ACCEPTED.values() for hint in hints), *VALUES]):
        with contextlib.suppress(FunctionDefinitionError):
            declare(role, hint)
            accepted.append(hint)
    assert accepted == [Any, object, *ACCEPTED[role]]


def test_the_refusal_says_what_the_parameters_get():
    with pytest.raises(FunctionDefinitionError, match=r"`ctx: int` would get a Context.*gets the whole value"):
        declare("handler", int)


def test_a_context_can_be_imported_only_for_type_checkers():
    assert declare("handler", "lazy.Context").name == "handler"


async def with_default(name: str, context: str = "shop"):
    return [name, context]


async def with_rest(name: str, *others: str):
    return [name, *others]


async def without_annotation(name: str, second):
    return [name, second.key]


@pytest.mark.parametrize(
    ("handler", "output"), [(with_default, ["a", "shop"]), (with_rest, ["a"]), (without_annotation, ["a", "k"])]
)
async def test_an_optional_parameter_of_another_type_does_not_get_the_context(handler, output):
    async with Harness(function(on="in", emits="out")(handler)) as harness:
        await harness.publish("a", topic="in", key="k")
        await harness.until_idle()
        assert await harness.emitted("out") == [output]


def declare_filter(hint, pattern, **options):
    async def handler(value: hint): ...

    return function(on="in", filter={"value": pattern}, **options)(handler)


@pytest.mark.parametrize(
    ("hint", "pattern", "options", "advice"),
    [
        (Pay, {"curency": ["EUR"]}, {}, "did you mean 'currency'"),
        (Pay | None, {"$or": [{"curency": ["EUR"]}, {"cents": [1]}]}, {}, "did you mean 'currency'"),
        (list[Pay], {"curency": ["EUR"]}, {"batch": Batch()}, "did you mean 'currency'"),
        (Pay, {"country": ["NO"]}, {}, "add it to the class"),
        (Row, {"curency": ["EUR"]}, {}, "did you mean 'currency'"),
        (Row, {"line": {"unitPrize": [1]}}, {}, "did you mean 'unitPrice'"),
        (Cart, {"lines": {"unitPrize": [1]}}, {}, "did you mean 'unitPrice'"),
        (Line, {"unit_price": [1]}, {}, "write 'unitPrice'"),
    ],
)
def test_a_filter_on_a_field_that_the_annotation_lacks_is_refused(hint, pattern, options, advice):
    with pytest.raises(FunctionDefinitionError, match=advice):
        declare_filter(hint, pattern, **options)


@pytest.mark.parametrize(
    ("hint", "pattern"),
    [
        (Pay, {"amountCents": ["5"], "cents": [5], "token": ["t"], "other": [{"exists": False}]}),
        (Cart, {"labels": {"any": ["a"]}, "lines": {"unitPrice": [1]}}),
        *((hint, {"price": {"currency": ["EUR"]}}) for hint in (Open, Flattened, dict, Any, bytes, str)),
    ],
)
def test_a_filter_that_can_match_a_plain_record_is_accepted(hint, pattern):
    assert declare_filter(hint, pattern).filter == ({"value": pattern},)


@pytest.mark.parametrize("hint", [Annotated[int, msgspec.Meta(gt=0)], list[Annotated[int, msgspec.Meta(gt=0)]] | None])
def test_a_constraint_on_the_first_parameter_is_not_ignored(hint: Any) -> None:
    async def handle(value: Any) -> None: ...

    handle.__annotations__["value"] = Annotated[int, "a note"]
    function(on="numbers")(handle)
    handle.__annotations__["value"] = hint
    with pytest.raises(FunctionDefinitionError, match=r"Meta\(gt=0\).*take a model"):
        function(on="numbers")(handle)
