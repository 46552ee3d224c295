"""The commands that read an application's event classes work with pydantic models and dataclasses."""

from __future__ import annotations

import json
from typing import Any

import pytest
from tests.framework.cli.commands import Sixfold

APP = """
import dataclasses
from pydantic import BaseModel, Field
from sixfold import Context, event_type, function


class Item(BaseModel):
    count: int = Field(ge=5)


@event_type(key="order_id", format="json")
class OrderPlaced(BaseModel):
    order_id: str = Field(alias="orderId", pattern="^o-", examples=["o-1"])
    items: list[Item]


@event_type(key="order_id", format="json")
@dataclasses.dataclass
class OrderAccepted:
    order_id: str
    item: Item


@function(emits=OrderAccepted, tables={"items": Item})
async def accept(order: OrderPlaced, ctx: Context) -> OrderAccepted:
    ctx.table("items").put(order.order_id, order.items[0])
    return OrderAccepted(order.order_id, order.items[0])
"""
SAMPLE = {"orderId": "o-1", "items": [{"count": 5}]}


@pytest.fixture
def options(sixfold: Sixfold) -> list[str]:
    sixfold.rewrite(APP)
    return ["--app", str(sixfold.app)]


def test_a_model_is_published_shown_and_invoked(sixfold: Sixfold, options: list[str]) -> None:
    sample = sixfold.run_ok(*options, "events", "sample", "order.placed")
    sixfold.run_ok(*options, "publish", "order.placed", "--data", sample)
    invalid = json.dumps({**SAMPLE, "items": [{"count": 1}]})
    assert "items[0].count" in sixfold.run_failing(*options, "publish", "order.placed", "--data", invalid, code=2)
    assert json.loads(sixfold.run_ok(*options, "tail", "order.placed", "--json"))["data"] == SAMPLE
    result = json.dumps(sixfold.json(*options, "invoke", "accept", "--data", json.dumps(SAMPLE)))
    assert json.dumps({"order_id": "o-1", "item": {"count": 5}}) in result
    sixfold.rewrite(APP.replace(', examples=["o-1"]', ""))
    assert "examples=" in sixfold.run_failing(*options, "events", "sample", "order.placed", code=2)


def test_the_schema_of_a_model_is_frozen_and_checked(sixfold: Sixfold, options: list[str]) -> None:
    sixfold.run_ok(*options, "schemas", "freeze")
    sixfold.run_ok(*options, "schemas", "check")
    second_version = APP.replace('format="json"', 'format="json", version=2')
    sixfold.rewrite(second_version.replace("Field(ge=5)", "Field(ge=5)\n    color: str"))
    sixfold.run(*options, "schemas", "freeze")
    result = sixfold.run(*options, "schemas", "check")
    assert result.returncode == 1
    assert "color" in result.stdout


def test_asyncapi_has_the_json_schema_of_a_model(sixfold: Sixfold, options: list[str]) -> None:
    components = sixfold.json(*options, "generate", "asyncapi")["components"]

    def resolve(reference: dict[str, str]) -> Any:
        return components["schemas"][reference["$ref"].rpartition("/")[2]]["properties"]

    assert resolve(components["messages"]["order.placed"]["payload"])["orderId"]["pattern"] == "^o-"
    assert resolve(resolve(components["messages"]["order.accepted"]["payload"])["item"])["count"]["minimum"] == 5
