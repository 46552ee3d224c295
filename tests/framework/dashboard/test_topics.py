"""Publishing from a topic's page, lag by partition, and lists that are not complete."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.kms.local_system import run_kms
from tests.framework.dashboard.pages import fetch_page, find_actions, send, sign_token
from tests.support import buses
from tests.support.waiting import eventually

from sixfold import Context, Event, Retry, TemporaryError, function
from sixfold.dashboard import lag, records

pytestmark = pytest.mark.slow


class Weighed(Event, topic="dashboard.weighed", type="dashboard.weighed", key="parcel"):
    parcel: str
    grams: int


@function(on=Weighed, retry=Retry(attempts_max=1000, backoff_s=1))
async def sort_parcel(weighed: Weighed, ctx: Context) -> None:
    raise TemporaryError("the belt has stopped")


async def test_a_valid_event_is_published_and_is_lag_of_its_partition(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "PARTITIONS_MAX", 1)
    monkeypatch.setattr(lag, "ROWS_MAX", 1)
    async with run_kms(buses.BusLocation("embedded:", tmp_path), [sort_parcel]) as system:
        operator = sign_token(system)
        topic_page = "topics?name=dashboard.weighed"

        async def fetch_topic() -> Any:
            page = await fetch_page(system, topic_page, operator)
            return isinstance(page, dict) and page

        page = await eventually(fetch_topic, "the topic exists", 60)
        assert "Only 1 of" in page["blocks"][-1]["text"]
        sample = page["page"]["actions"][0]["text"]
        assert json.loads(sample).keys() == {"parcel", "grams"}
        action = find_actions(page)["Publish dashboard.weighed"]

        for text, status, reason in (("{", 400, "JSON"), ('{"parcel": "p", "grams": "x"}', 422, "data.grams")):
            response = await send(system, "POST", f"pages/{topic_page}", operator, {"action": action, "text": text})
            assert (response.status_code, reason in response.text) == (status, True), response.text
        assert await system.records("dashboard.weighed") == []

        response = await send(system, "POST", f"pages/{topic_page}", operator, {"action": action, "text": sample})
        [record] = await system.records("dashboard.weighed")
        assert f"partition {record.partition}, offset 0" in response.json()["message"]
        *_, table, omission = (await fetch_page(system, f"functions?name={sort_parcel.name}&tab=lag", operator))[
            "blocks"
        ]
        [(_, partition, lag_records, _, end)] = table["rows"]
        assert (partition, lag_records, end) == (record.partition, 1, 1)
        assert "those with the largest lag" in omission["text"]
