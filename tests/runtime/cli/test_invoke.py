"""`sixfold invoke`, `record`, `replay`, `shadow` and `topics`."""

from __future__ import annotations

import json
import stat
from pathlib import Path

import pytest
from tests.runtime.cli.commands import ORDER, ORDERS, Sixfold, running, until

from sixfold import bus


def test_invoke_shows_what_the_handler_logs(sixfold: Sixfold) -> None:
    logs = 'import structlog\n    structlog.get_logger().info("took it")\n    if order'
    sixfold.app.write_text(ORDERS.replace("if order", logs, 1))
    assert "took it" in sixfold.run("invoke", str(sixfold.app), "--event", "-", text=ORDER).stderr


@pytest.mark.parametrize("source", ["-", "file"])
def test_invoke_shows_the_outcome_and_stores_nothing(sixfold: Sixfold, source: str) -> None:
    path = sixfold.app.parent / "event.json"
    path.write_text(ORDER)
    words = ["invoke", f"{sixfold.app}:accept", "--event", "-" if source == "-" else str(path)]
    outcome = sixfold.json(*words, text=ORDER)
    assert (outcome["result"], outcome["verdict"], outcome["emitted"]) == ("taken", "ack", False)
    assert [(each["type"], each["data"]) for each in outcome["outputs"]] == [("order.accepted", {"order_id": "o-1"})]
    assert not sixfold.data_dir.exists()
    shown = sixfold.good(*words, text=ORDER)
    assert "would emit order.accepted" in shown
    assert '"taken"' in shown


def test_emit_publishes_the_outputs(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.good(*app, "publish", "order.placed", "--data", ORDER)
    sixfold.good(*app, "invoke", "accept", "--event", "-", text=ORDER)
    assert "order.accepted" not in {row["name"] for row in sixfold.json(*app, "topics")}
    outcome = sixfold.json(*app, "invoke", "accept", "--event", "-", "--emit", text=ORDER)
    assert outcome["emitted"] is True
    [event] = [json.loads(line) for line in sixfold.good(*app, "tail", "order.accepted", "--json").splitlines()]
    assert event["data"] == {"order_id": "o-1"}
    assert len(sixfold.good(*app, "tail", "order.placed").splitlines()) == 1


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
    assert "would emit order.accepted" in sixfold.good(*app, "invoke", "accept", "--from", f"{place}:0")
    assert "offsets 0 to 2" in sixfold.bad(*app, "invoke", "accept", "--from", f"{place}:9", code=2)
    assert "partitions 0 to 5" in sixfold.bad(*app, "invoke", "accept", "--from", "order.placed:17:0", code=2)
    assert "order.accepted" not in {row["name"] for row in sixfold.json(*app, "topics")}


def test_a_lambda_handler_receives_a_record_of_any_topic(sixfold: Sixfold, app: list[str]) -> None:
    handler = sixfold.data_dir.parent / "lambda_of_records.py"
    handler.write_text(
        "def handler(event, context):\n    return {'batchItemFailures': [], 'topics': list(event['records'])}\n"
    )
    [position] = sixfold.json(*app, "publish", "order.placed", "--data", ORDER)
    place = f"order.placed:{position['partition']}:0"
    outcome = sixfold.json(*app, "invoke", f"{handler}:handler", "--from", place)
    assert (outcome["position"], outcome["verdict"], outcome["skipped"]) == (place, "ack", False)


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
    lines = [line.strip() for line in changed.stdout.splitlines()]
    assert any(line.startswith("- ") and '"o-1"' in line for line in lines)
    assert any(line.startswith("+ ") and '"o-1!"' in line for line in lines)
    expected = ["--expect", str(tmp_path / "expected.json")]
    assert "--update" in elsewhere.bad(*words, *expected, code=2)
    elsewhere.good(*words, *expected, "--update")
    elsewhere.good(*words, *expected)


@pytest.mark.slow
def test_shadow_compares_a_new_version_with_the_running_one(sixfold: Sixfold, app: list[str]) -> None:
    new = sixfold.data_dir.parent / "orders_2.py"
    new.write_text(ORDERS.replace("order_id=order.order_id", "order_id=order.order_id.upper()"))
    order = '{"order_id": "ID", "amount_cents": 5}'
    with running(sixfold, "run", str(sixfold.app), ready="ready"):
        sixfold.good(*app, "publish", "order.placed", "--data", order)
        for data, code, says in ((order, 0, "no difference"), (order.replace("ID", "id"), 1, "1 differ")):
            shadow = sixfold.start(*app, "shadow", f"{new}:accept", "--against", "accept", "--count", "1", "--id", "x")
            assert "accept.shadow.x" in until(shadow, "is comparing")
            sixfold.good(*app, "publish", "order.placed", "--data", data)
            said, _ = shadow.communicate(timeout=60)
            assert shadow.returncode == code, said
            assert says in said
            assert ('+ {"topic":"order.accepted"' in said) == bool(code)
        words = [*app, "shadow", f"{new}:accept", "--against"]
        assert sixfold.json(*words, "accept", "--seconds", "0.5")["compared"] == 0
        assert "did you mean accept?" in sixfold.bad(*words, "acept", code=2)
    accepted = sixfold.good(*app, "tail", "order.accepted", "--json")
    assert len(accepted.splitlines()) == 3, "those of the running version alone"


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
    shown = sixfold.good(*whole)
    assert "retention_ms none → 31536000000" in shown
    assert "apply them with `sixfold topics apply`" in shown
    assert [row["name"] for row in sixfold.json("topics")] == [*OWNED, "mine", "pipeline.events"]
    assert sixfold.json(*app, "topics", "apply", "--all") == plan
    after = sixfold.json(*whole)
    assert (after["steps"], after["unknown"]) == ([], ["mine"])
    assert after["unchanged"] == len(plan["steps"])
    assert sixfold.json("topics", "list") == sixfold.json("topics")
    assert {row["name"] for row in sixfold.json("topics")} >= {"order.accepted", "accept.dlq", "mine"}


def test_the_plan_for_an_app_has_the_topics_that_run_creates(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.make(bus.TopicSpec(name="order.placed", partitions=3, retention_ms=5, record_bytes_max=2_000_000))
    plan = sixfold.json(*app, "topics", "plan")
    assert {step["action"] for step in plan["steps"]} == {"create"}, "nobody declared other settings of order.placed"
    with running(sixfold, "run", str(sixfold.app), ready="ready"):
        created = {row["name"]: row for row in sixfold.json("topics") if row["name"] != "order.placed"}
    assert sorted(created) == sorted(step["topic"] for step in plan["steps"])
    assert {name: row["partitions"] for name, row in created.items()} == {
        step["topic"]: step["spec"]["partitions"] for step in plan["steps"]
    }
    after = sixfold.json(*app, "topics", "plan")
    assert (after["steps"], after["unknown"]) == ([], [])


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
    assert "stops functions with state by key: " in conflict["why"]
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
