"""A workflow with `on="topic"` starts from plain records, as a model or as a dict."""

from __future__ import annotations

import dataclasses
from typing import Any, TypedDict

import msgspec
import pydantic
import pytest

from sixfold import Event, Run, errors, topics, workflow
from sixfold.bus.base import NewRecord
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.testing import Harness
from sixfold.workflows.declaration import AnyWorkflow
from sixfold.workflows.functions import build_functions

pytestmark = pytest.mark.integrity


@dataclasses.dataclass
class ScanData:
    parcel: str
    grams: int


class ScanStruct(msgspec.Struct):
    parcel: str
    grams: int


class ScanModel(pydantic.BaseModel):
    parcel: str
    grams: int


class ScanDict(TypedDict):
    parcel: str
    grams: int


class Delivered(Event, type="plain.delivered", key="parcel"):
    parcel: str


class Weighed(Event, type="plain.weighed", key="parcel"):
    parcel: str
    grams: int


MODELS = (ScanData, ScanStruct, ScanModel)
for_each_hint = pytest.mark.parametrize("hint", [*MODELS, ScanDict, dict, dict[str, Any], Any], ids=str)


def declare(hint: Any, **options: Any) -> AnyWorkflow:
    async def track(scan, run: Run) -> Weighed:
        assert type(scan) is (hint if hint in MODELS else dict)
        await run.receive(Delivered)
        return Weighed(**(dict(scan) if hint not in (ScanData, ScanStruct) else msgspec.to_builtins(scan)))

    track.__annotations__["scan"] = hint
    return workflow(**{"on": "scans", "by": {"scans": "parcel"}, "signals": Delivered, "emits": Weighed} | options)(
        track
    )


def build_scan(hint: Any, parcel: str, grams: int) -> Any:
    return (hint if hint in MODELS else dict)(parcel=parcel, grams=grams)


@for_each_hint
async def test_a_record_or_a_client_starts_one_run(hint: Any) -> None:
    flow = declare(hint)
    async with Harness(flow) as harness:
        values = [msgspec.json.encode({"parcel": "a", "grams": grams}) for grams in (1, 1, 9)]
        await harness.publish_records(*(NewRecord("scans", value, b"k") for value in values))
        await harness.until_idle()
        assert await (await harness.client.start(flow, build_scan(hint, "a", 1))).is_duplicate()
        handle = await harness.client.start(flow, build_scan(hint, "b", 2))
        assert not await handle.is_duplicate()
        await harness.publish(Delivered(parcel="a"))
        await handle.signal(Delivered(parcel="b"))
        await harness.until_idle()
        assert sorted((event.parcel, event.grams) for event in await harness.emitted(Weighed)) == [("a", 1), ("b", 2)]
        (letter,) = await harness.dead_letters(flow)
        assert "found another scans for the run 'a'" in letter.error_message
        with pytest.raises(errors.UsageError, match="starts with a"):
            await harness.client.start(flow, Delivered(parcel="c"))


@for_each_hint
async def test_a_record_without_a_valid_id_is_a_dead_letter_at_once(hint: Any) -> None:
    flow = declare(hint)
    ids = [None, "", ["a"], {"a": 1}, "a" * 501]
    bad = [b"no JSON", b"[1]", b'"text"', b'{"grams": 1}']
    bad += [msgspec.json.encode({"parcel": run_id, "grams": 1}) for run_id in ids]
    if hint not in MODELS:
        bad.append(msgspec.json.encode({"parcel": "large", "grams": 1, "note": "x" * 600_000}))
    async with Harness(flow) as harness:
        await harness.publish_records(
            *(NewRecord("scans", value, b"k") for value in [*bad, b'{"parcel": "a", "grams": 1}'])
        )
        await harness.until_idle()
        letters = await harness.dead_letters(flow)
        assert [(letter.function, letter.value) for letter in letters] == [("track.route", value) for value in bad]
        assert max(letter.attempts for letter in letters) <= 1
        assert [run.id for run in await harness.client.list_runs(flow)] == ["a"]


async def test_a_filter_a_child_and_a_new_history_take_plain_values() -> None:
    @workflow(on="jobs", by="job.id")
    async def count_down(job: dict, run: Run) -> int:
        if job["left"]:
            run.again(job | {"left": job["left"] - 1})
        return job["job"]["id"]

    @workflow(on="scans", by="parcel", children=[count_down], filter={"value": {"grams": [7]}})
    async def parent(scan: ScanData, run: Run) -> int:
        return await run.child(count_down, {"job": {"id": scan.grams}, "left": 2})

    async with Harness(parent) as harness:
        await harness.publish({"parcel": "a", "grams": 7}, {"parcel": "b", "grams": 8}, topic="scans")
        await harness.until_idle()
        assert await harness.client.get_run(parent, "a").result() == 7
        assert [run.id for run in await harness.client.list_runs(parent)] == ["a"]


def test_the_router_uses_the_topic_as_a_function_does() -> None:
    router, _ = build_functions(declare(dict))
    assert [use.operations for use in topics.list_uses(router) if use.name == "scans"] == [topics.READ]
    assert router.guarded_topics == ("scans",)


@pytest.mark.parametrize(
    ("hint", "options", "message"),
    [
        (dict, {"by": None}, "by= names no field"),
        (ScanData, {"by": {"scans": "id"}}, "one of: parcel, grams"),
        (dict, {"by": {"other": "id"}}, "or the topic"),
        (bytes, {}, "a model or a dict"),
        (list[dict], {}, "a model or a dict"),
        (dict, {"on": "scans.*"}, "without wildcards"),
        (dict, {"on": "plain.delivered", "by": "parcel"}, "also has a type of signals="),
        (dict, {"signal_with_start": Delivered}, "expected an event class in on="),
    ],
)
def test_a_declaration_that_cannot_work_is_refused(hint: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(FunctionDefinitionError, match=message):
        declare(hint, **options)
