"""`sixfold invoke`, `record`, `replay` and `topics`."""

from __future__ import annotations

import json
import re
import stat
from pathlib import Path

import pytest
from tests.framework.cli.commands import ORDER, ORDERS, Sixfold, running

from sixfold import bus

ECHO = """
import datetime
from sixfold import Context, function

@function(on="in", emits="out", tables={"rows": str}, timers=True, ordering="time")
async def echo(value: dict, ctx: Context) -> dict:
    ctx.log.info(f"got {ctx.key}", text=ctx.key, error=ValueError(ctx.key), exc_info=ValueError(ctx.key), **{ctx.key: 1})
    ctx.log.info("two lines", text="one\\nforged")
    if value:
        raise ValueError(ctx.key)
    ctx.table("rows", str).put(ctx.key, ctx.key)
    ctx.schedule(datetime.timedelta(hours=1), {}, name=ctx.key)
    return {"key": ctx.key}
"""


@pytest.mark.parametrize("data", ["{}", '{"fails": true}'])
def test_a_record_controls_the_terminal_neither_in_the_outcome_nor_in_the_log(sixfold: Sixfold, data: str) -> None:
    sixfold.rewrite(ECHO)
    result = sixfold.run("invoke", f"{sixfold.app}:echo", "--data", data, "--key", "a\x1b[31m\x9bb\u202e")
    for text in (result.stdout, result.stderr):
        assert "\\u001b[31m" in text
        assert text.replace("\n", "").isprintable()
    assert "\nforged" not in result.stderr


def test_invoke_shows_the_outcome_and_the_logs_and_stores_nothing(sixfold: Sixfold) -> None:
    logs = 'import structlog\n    structlog.get_logger().info("took it")\n    if order'
    sixfold.app.write_text(ORDERS.replace("if order", logs, 1))
    path = sixfold.app.parent / "event.json"
    path.write_text(ORDER)
    outcome = sixfold.json("invoke", f"{sixfold.app}:accept", "--event", str(path))
    assert (outcome["result"], outcome["verdict"], outcome["emitted"]) == ("taken", "ack", False)
    assert [(output["type"], output["data"]) for output in outcome["outputs"]] == [
        ("order.accepted", {"order_id": "o-1"})
    ]
    result = sixfold.run("invoke", str(sixfold.app), "--event", "-", text=ORDER)
    assert "would emit order.accepted" in result.stdout
    assert "took it" in result.stderr
    assert not sixfold.data_dir.exists()


def test_emit_publishes_the_outputs(sixfold: Sixfold, app: list[str]) -> None:
    assert sixfold.json(*app, "invoke", "accept", "--event", "-", "--emit", text=ORDER)["emitted"] is True
    assert sixfold.json(*app, "tail", "order.accepted")["data"] == {"order_id": "o-1"}


def test_a_failed_function_has_exit_code_1(sixfold: Sixfold) -> None:
    args = ["invoke", f"{sixfold.app}:accept", "--event", "-"]
    bad = '{"order_id": "o-1", "amount_cents": -5}'
    result = sixfold.run(*args, "--json", text=bad)
    assert result.returncode == 1
    outcome = json.loads(result.stdout)
    assert (outcome["error"]["errorType"], outcome["verdict"]) == ("PermanentError", "dead_letter")
    assert "an order below nothing" in sixfold.run(*args, text=bad).stdout


def test_a_stored_record_is_selected_by_its_position(sixfold: Sixfold, app: list[str]) -> None:
    for _ in range(3):
        [position] = sixfold.json(*app, "publish", "order.placed", "--data", ORDER)
    prefix = f"order.placed:{position['partition']}"
    [*_, last] = sixfold.run_ok(*app, "tail", "order.placed", "--json").splitlines()
    outcome = sixfold.json(*app, "invoke", "accept", "--from", f"{prefix}:2")
    assert (outcome["event_id"], outcome["position"]) == (json.loads(last)["id"], f"{prefix}:2")
    assert sixfold.json(*app, "invoke", "accept", "--event", "-", text=last)["event_id"] == outcome["event_id"]
    invocations = sixfold.json(*app, "invoke", "accept", "--from", f"{prefix}:1", "--count", "5")
    assert [invocation["position"] for invocation in invocations] == [f"{prefix}:1", f"{prefix}:2"]
    assert "offsets 0 to 2" in sixfold.run_failing(*app, "invoke", "accept", "--from", f"{prefix}:9", code=2)
    assert "partitions 0 to 5" in sixfold.run_failing(*app, "invoke", "accept", "--from", "order.placed:17:0", code=2)
    assert "order.accepted" not in {row["name"] for row in sixfold.json(*app, "topics", "list")}


@pytest.mark.slow
def test_a_recording_is_replayed_and_shows_changed_outputs(sixfold: Sixfold, app: list[str], tmp_path: Path) -> None:
    for cents in (5, -5):
        order = json.dumps({"order_id": "o-1", "amount_cents": cents})
        sixfold.run_ok(*app, "publish", "order.placed", "--data", order)
    with running(sixfold, "run", str(sixfold.app), ready="action=dead_letter.stored"):
        pass
    capture = tmp_path / "capture.ndjson"
    summary = sixfold.json(*app, "record", "accept", "--output", str(capture))
    assert (summary["records"], summary["outputs"], summary["dead_letters"]) == (2, 1, 1)
    assert stat.S_IMODE(capture.stat().st_mode) == 0o600
    assert "never overwritten" in sixfold.run_failing(*app, "record", "accept", "--output", str(capture), code=2)
    args = ["record", "--topic", "order.placed", "--count", "1", "--output", str(tmp_path / "topic.ndjson")]
    assert sixfold.json(*app, *args)["records"] == 1

    other = sixfold.run_failing("replay", str(capture), "pipeline.source", code=2)
    assert "pipeline.source consumes none of the captured topics (order.placed)" in " ".join(other.split())

    (tmp_path / "elsewhere").mkdir()
    elsewhere = Sixfold(tmp_path / "elsewhere" / "data")
    reference = f"{elsewhere.app}:accept"
    same = elsewhere.json("replay", str(capture), reference)
    assert (same["records"], same["compared"], same["differences"]) == (2, 2, [])
    assert not elsewhere.data_dir.exists()

    elsewhere.rewrite(ORDERS.replace("order_id=order.order_id", "order_id=order.order_id + '!'"))
    args = ["replay", str(capture), reference]
    changed = elsewhere.run(*args)
    assert changed.returncode == 1
    assert "1 differences" in changed.stdout
    assert re.search(r'- .*"o-1".*\n *\+ .*"o-1!"', changed.stdout)
    expected = ["--expect", str(tmp_path / "expected.json")]
    assert "--update" in elsewhere.run_failing(*args, *expected, code=2)
    elsewhere.run_ok(*args, *expected, "--update")
    elsewhere.run_ok(*args, *expected)


OWNED = ("accept.retry", "accept.totals.changelog")
"""Created by running functions and declared by nobody."""


def test_topics_apply_does_what_its_dry_run_shows(sixfold: Sixfold, app: list[str]) -> None:
    stored = bus.TopicSpec(name="pipeline.events", retention_ms=None)
    sixfold.create_topics(stored, *(bus.TopicSpec(name=name) for name in ("mine", *OWNED)))
    plan_args = [*app, "topics", "apply", "--dry-run", "--all"]
    plan = sixfold.json(*plan_args)
    actions = {step["topic"]: step["action"] for step in plan["steps"]}
    assert actions["pipeline.events"] == "change"
    assert actions["order.accepted"] == actions["accept.dlq"] == actions["git.pushed"] == "create"
    assert {step["topic"]: step["changes"] for step in plan["steps"] if step["action"] == "change"} == {
        "accept.retry": {"record_bytes_max": {"before": 1_000_000, "after": 1_065_536}},
        "pipeline.events": {"retention_ms": {"before": None, "after": 31_536_000_000}},
    }
    assert plan["unknown"] == ["mine"]
    assert "retention_ms none → 31536000000" in sixfold.run_ok(*plan_args)
    assert [row["name"] for row in sixfold.json("topics", "list")] == [*OWNED, "mine", "pipeline.events"]
    assert sixfold.json(*app, "topics", "apply", "--all") == plan
    after = sixfold.json(*plan_args)
    assert (after["steps"], after["unknown"]) == ([], ["mine"])
    assert after["unchanged"] == len(plan["steps"])
    assert after["totals"] == plan["totals"]
    counts = [row["partitions"] for row in sixfold.json("topics", "list") if row["name"] in actions]
    assert (plan["totals"]["topics"], plan["totals"]["partitions"]) == (len(counts), sum(counts))


KEYED = """
class OrderBuilt(Event, topic="pipeline.events", key="order_id"):
    order_id: str


@function(on=OrderBuilt, tables=["balances"])
async def balance(order: OrderBuilt, ctx: Context) -> None:
    ctx.table("balances").put(order.order_id, 1)
"""


def test_adding_partitions_needs_an_option(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.app.write_text(sixfold.app.read_text() + KEYED)
    sixfold.create_topics(bus.TopicSpec(name="pipeline.events", partitions=2, retention_ms=5))
    result = sixfold.run(*app, "topics", "apply", "--json")
    assert result.returncode == 1
    [conflict] = [step for step in json.loads(result.stdout)["steps"] if step["action"] == "conflict"]
    assert (conflict["topic"], conflict["changes"]) == ("pipeline.events", {"partitions": {"before": 2, "after": 6}})
    assert "--allow-partitions" in conflict["reason"]
    assert "balance (balances)" in conflict["reason"]
    rows = {row["name"]: row for row in sixfold.json("topics", "list")}
    assert (rows["pipeline.events"]["partitions"], rows["pipeline.events"]["retention_ms"]) == (2, 31_536_000_000)
    output = sixfold.run_ok(*app, "topics", "apply", "--allow-partitions")
    assert "restart the publishers to pipeline.events" in " ".join(output.split())
    assert {row["name"]: row for row in sixfold.json("topics", "list")}["pipeline.events"]["partitions"] == 6


def test_a_recording_starts_at_a_position_in_a_topic_with_a_capital_t(sixfold: Sixfold, tmp_path: Path) -> None:
    records = [bus.NewRecord(topic="Tickets", value=b"{}")] * 3
    sixfold.create_topics(bus.TopicSpec(name="Tickets", partitions=1), records=records)
    args = ["record", "--topic", "Tickets", "--from", "Tickets:0:1", "--output", str(tmp_path / "capture.ndjson")]
    assert sixfold.json(*args)["records"] == 2
