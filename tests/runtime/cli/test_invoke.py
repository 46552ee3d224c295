"""`sixfold invoke`, `record`, `replay`, `shadow` and `topics`."""

from __future__ import annotations

import json
import re
import stat
from pathlib import Path

import pytest
from tests.runtime.cli.commands import ORDER, ORDERS, Sixfold, running, until

from sixfold import bus


def test_invoke_shows_the_outcome_and_the_logs_and_stores_nothing(sixfold: Sixfold) -> None:
    logs = 'import structlog\n    structlog.get_logger().info("took it")\n    if order'
    sixfold.app.write_text(ORDERS.replace("if order", logs, 1))
    path = sixfold.app.parent / "event.json"
    path.write_text(ORDER)
    outcome = sixfold.json("invoke", f"{sixfold.app}:accept", "--event", str(path))
    assert (outcome["result"], outcome["verdict"], outcome["emitted"]) == ("taken", "ack", False)
    assert [(each["type"], each["data"]) for each in outcome["outputs"]] == [("order.accepted", {"order_id": "o-1"})]
    shown = sixfold.run("invoke", str(sixfold.app), "--event", "-", text=ORDER)
    assert "would emit order.accepted" in shown.stdout
    assert "took it" in shown.stderr
    assert not sixfold.data_dir.exists()


def test_emit_publishes_the_outputs(sixfold: Sixfold, app: list[str]) -> None:
    assert sixfold.json(*app, "invoke", "accept", "--event", "-", "--emit", text=ORDER)["emitted"] is True
    assert sixfold.json(*app, "tail", "order.accepted")["data"] == {"order_id": "o-1"}


def test_a_failed_function_has_exit_code_1(sixfold: Sixfold) -> None:
    words = ["invoke", f"{sixfold.app}:accept", "--event", "-"]
    bad = '{"order_id": "o-1", "amount_cents": -5}'
    done = sixfold.run(*words, "--json", text=bad)
    assert done.returncode == 1
    outcome = json.loads(done.stdout)
    assert (outcome["error"]["errorType"], outcome["verdict"]) == ("PermanentError", "park")
    assert "an order below nothing" in sixfold.run(*words, text=bad).stdout


def test_a_stored_record_is_selected_by_its_position(sixfold: Sixfold, app: list[str]) -> None:
    for _ in range(3):
        [position] = sixfold.json(*app, "publish", "order.placed", "--data", ORDER)
    place = f"order.placed:{position['partition']}"
    [*_, last] = sixfold.good(*app, "tail", "order.placed", "--json").splitlines()
    outcome = sixfold.json(*app, "invoke", "accept", "--from", f"{place}:2")
    assert (outcome["event_id"], outcome["position"]) == (json.loads(last)["id"], f"{place}:2")
    assert sixfold.json(*app, "invoke", "accept", "--event", "-", text=last)["event_id"] == outcome["event_id"]
    found = sixfold.json(*app, "invoke", "accept", "--from", f"{place}:1", "--count", "5")
    assert [each["position"] for each in found] == [f"{place}:1", f"{place}:2"]
    assert "offsets 0 to 2" in sixfold.bad(*app, "invoke", "accept", "--from", f"{place}:9", code=2)
    assert "partitions 0 to 5" in sixfold.bad(*app, "invoke", "accept", "--from", "order.placed:17:0", code=2)
    assert "order.accepted" not in {row["name"] for row in sixfold.json(*app, "topics")}


@pytest.mark.slow
def test_a_recording_is_replayed_and_shows_changed_outputs(sixfold: Sixfold, app: list[str], tmp_path: Path) -> None:
    for cents in (5, -5):
        order = json.dumps({"order_id": "o-1", "amount_cents": cents})
        sixfold.good(*app, "publish", "order.placed", "--data", order)
    with running(sixfold, "run", str(sixfold.app), ready="action=park"):
        pass
    capture = tmp_path / "capture.ndjson"
    told = sixfold.json(*app, "record", "accept", "--out", str(capture))
    assert (told["records"], told["outputs"], told["parked"]) == (2, 1, 1)
    assert stat.S_IMODE(capture.stat().st_mode) == 0o600
    assert "never overwritten" in sixfold.bad(*app, "record", "accept", "--out", str(capture), code=2)
    words = ["record", "--topic", "order.placed", "--count", "1", "--out", str(tmp_path / "topic.ndjson")]
    assert sixfold.json(*app, *words)["records"] == 1

    other = sixfold.bad("replay", str(capture), "pipeline.source", code=2)
    assert "pipeline.source consumes none of the captured topics (order.placed)" in " ".join(other.split())

    (tmp_path / "elsewhere").mkdir()
    elsewhere = Sixfold(tmp_path / "elsewhere" / "data")
    reference = f"{elsewhere.app}:accept"
    same = elsewhere.json("replay", str(capture), reference)
    assert (same["records"], same["compared"], same["differences"]) == (2, 2, [])
    assert not elsewhere.data_dir.exists()

    elsewhere.rewrite(ORDERS.replace("order_id=order.order_id", "order_id=order.order_id + '!'"))
    words = ["replay", str(capture), reference]
    changed = elsewhere.run(*words)
    assert changed.returncode == 1
    assert "1 differences" in changed.stdout
    assert re.search(r'- .*"o-1".*\n *\+ .*"o-1!"', changed.stdout)
    expected = ["--expect", str(tmp_path / "expected.json")]
    assert "--update" in elsewhere.bad(*words, *expected, code=2)
    elsewhere.good(*words, *expected, "--update")
    elsewhere.good(*words, *expected)


@pytest.mark.slow
def test_shadow_shows_where_a_new_version_differs_and_emits_nothing(sixfold: Sixfold, app: list[str]) -> None:
    new = sixfold.data_dir.parent / "orders_2.py"
    new.write_text(ORDERS.replace("order_id=order.order_id", "order_id=order.order_id.upper()"))
    with running(sixfold, "run", str(sixfold.app), ready="ready"):
        shadow = sixfold.start(*app, "shadow", f"{new}:accept", "--against", "accept", "--count", "1")
        until(shadow, "is comparing")
        sixfold.good(*app, "publish", "order.placed", "--data", ORDER)
        said, _ = shadow.communicate(timeout=60)
    assert (shadow.returncode, '+ {"topic":"order.accepted"' in said) == (1, True), said
    assert sixfold.json(*app, "tail", "order.accepted")["data"] == {"order_id": "o-1"}


OWNED = ("accept.retry", "accept.totals.changelog")
"""Created by running functions and declared by nobody."""


def test_topics_apply_does_what_topics_plan_shows(sixfold: Sixfold, app: list[str]) -> None:
    stored = bus.TopicSpec(name="pipeline.events", retention_ms=None)
    sixfold.make(stored, *(bus.TopicSpec(name=name) for name in ("mine", *OWNED)))
    whole = [*app, "topics", "plan", "--all"]
    plan = sixfold.json(*whole)
    actions = {step["topic"]: step["action"] for step in plan["steps"]}
    assert actions["pipeline.events"] == "change"
    assert actions["order.accepted"] == actions["accept.dlq"] == actions["git.pushed"] == "create"
    [change] = [step for step in plan["steps"] if step["action"] == "change"]
    assert change["changes"] == {"retention_ms": {"before": None, "after": 31_536_000_000}}
    assert plan["unknown"] == ["mine"]
    assert "retention_ms none → 31536000000" in sixfold.good(*whole)
    assert [row["name"] for row in sixfold.json("topics")] == [*OWNED, "mine", "pipeline.events"]
    assert sixfold.json(*app, "topics", "apply", "--all") == plan
    after = sixfold.json(*whole)
    assert (after["steps"], after["unknown"]) == ([], ["mine"])
    assert after["unchanged"] == len(plan["steps"])


KEYED = """
class OrderBuilt(Event, topic="pipeline.events", key="order_id"):
    order_id: str


@function(on=OrderBuilt, tables=["balances"])
async def balance(order: OrderBuilt, ctx: Context) -> None:
    ctx.table("balances").put(order.order_id, 1)
"""


def test_adding_partitions_needs_an_option(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.app.write_text(sixfold.app.read_text() + KEYED)
    sixfold.make(bus.TopicSpec(name="pipeline.events", partitions=2, retention_ms=5))
    done = sixfold.run(*app, "topics", "apply", "--json")
    assert done.returncode == 1
    [conflict] = [step for step in json.loads(done.stdout)["steps"] if step["action"] == "conflict"]
    assert (conflict["topic"], conflict["changes"]) == ("pipeline.events", {"partitions": {"before": 2, "after": 6}})
    assert "--allow-partitions" in conflict["why"]
    assert "balance (balances)" in conflict["why"]
    rows = {row["name"]: row for row in sixfold.json("topics")}
    assert (rows["pipeline.events"]["partitions"], rows["pipeline.events"]["retention_ms"]) == (2, 31_536_000_000)
    shown = sixfold.good(*app, "topics", "apply", "--allow-partitions")
    assert "restart the publishers to pipeline.events" in " ".join(shown.split())
    assert {row["name"]: row for row in sixfold.json("topics")}["pipeline.events"]["partitions"] == 6


def test_a_recording_starts_at_a_position_in_a_topic_with_a_capital_t(sixfold: Sixfold, tmp_path: Path) -> None:
    records = [bus.NewRecord(topic="Tickets", value=b"{}")] * 3
    sixfold.make(bus.TopicSpec(name="Tickets", partitions=1), records=records)
    words = ["record", "--topic", "Tickets", "--from", "Tickets:0:1", "--out", str(tmp_path / "capture.ndjson")]
    assert sixfold.json(*words)["records"] == 2
