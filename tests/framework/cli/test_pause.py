"""`sixfold pause`, `resume`, `rewind` and `grow`."""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from tests.framework.cli.commands import ORDER, ORDERS, Sixfold, read_until, running
from tests.support.waiting import eventually_sync

from sixfold.bus import NewRecord, TopicPartition, TopicSpec, open_bus
from sixfold.machine.clock import SystemClock
from sixfold.operations.tables import kept_exports
from sixfold.publisher import create_record
from sixfold_events.types.aws_lambda import EventSourceMappingChanged
from sixfold_functions.aws_lambda.topics import MAPPINGS


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
def test_a_running_function_is_paused_rewound_and_resumed(sixfold: Sixfold, app: list[str]) -> None:
    def has_emitted(count: int) -> bool:
        return len(sixfold.run_ok(*app, "tail", "order.accepted", "--json").splitlines()) == count

    sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER)
    with running(sixfold, "run", str(sixfold.app), ready="assigned") as process:
        eventually_sync(lambda: has_emitted(1), "the order is handled")
        assert "sixfold pause accept" in sixfold.run_failing(*app, "rewind", "accept", "--to", "earliest", code=2)
        assert sixfold.json("pause", "accept")["paused"]
        read_until(process, "is paused")
        assert [function["status"] for function in sixfold.json("status")["functions"]] == ["paused"]
        assert [function["status"] for function in sixfold.json("top", "--once")["functions"]] == ["paused"]
        assert "accept is paused" in sixfold.run(*app, "doctor").stdout
        assert "still paused" in sixfold.run_ok(*app, "rewind", "accept", "--to", "earliest")
        assert sixfold.json("resume", "accept")["was_paused"]
        eventually_sync(lambda: has_emitted(2), "the order is handled again")


def test_a_stopped_function_shows_its_pause_and_a_dry_run_changes_nothing(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER)
    rewind = [*app, "rewind", "accept", "--to", "latest"]
    for options in (["--dry-run"], []):
        plan = sixfold.json(*rewind, *options)
        assert {move["old_offset"] for move in plan["moves"]} == {None}
        assert plan["warnings"] == ["Up to 1 unhandled records of order.placed are skipped."]
    assert "dry run" in sixfold.run_ok(*rewind, "--dry-run")
    assert sum(move["old_offset"] for move in sixfold.json(*rewind, "--dry-run")["moves"]) == 1
    assert "did you mean accept" in sixfold.run_failing(*app, "pause", "acept", code=2)
    assert "--to: expected" in sixfold.run_failing(*app, "rewind", "accept", "--to", "soon", code=2)
    sixfold.run_ok(*app, "pause", "accept")
    assert [entry["running"]["status"] for entry in sixfold.json(*app, "functions", "list")] == ["paused"]


def test_emptying_state_needs_force_if_the_input_has_lost_events(sixfold: Sixfold, app: list[str]) -> None:
    async def truncate() -> None:
        async with open_bus("embedded:", data_dir=sixfold.data_dir) as bus:
            await bus.delete_records(TopicPartition("order.placed", 0), 1)
            doctor = await asyncio.to_thread(sixfold.run, *app, "doctor", "--json")
            assert "lack the first events of order.placed" in doctor.stdout

    sixfold.rewrite(ORDERS.replace("on=OrderPlaced,", 'on=OrderPlaced, tables="totals",'))
    sixfold.create_topics(TopicSpec(name="order.placed", partitions=1), records=[NewRecord("order.placed", b"")])
    rewind = [*app, "rewind", "accept", "--to", "earliest", "--tables", "empty"]
    assert not sixfold.json(*rewind, "--dry-run")["losses"]
    asyncio.run(truncate())
    assert "--force" in sixfold.run_failing(*rewind, code=2)
    assert "--force" in sixfold.run_ok(*rewind, "--dry-run")
    plan = sixfold.json(*rewind, "--force")
    assert {move["old_offset"] for move in plan["moves"]} == {None}
    assert plan["command"].endswith("--force"), "an interrupted rewind names a command that works"


@pytest.mark.integrity
def test_emptied_state_is_saved_so_that_an_import_undoes_the_rewind(sixfold: Sixfold, app: list[str]) -> None:
    async def store_row() -> None:
        async with open_bus("embedded:", data_dir=sixfold.data_dir) as bus:
            offsets = {TopicPartition("order.placed", 0): 1}
            await bus.create_tables("accept", ["totals"], 1)
            await bus.reset_offsets("accept", offsets, state=[{("totals", 0): {b"ada": msgspec.msgpack.encode(105)}}])

    sixfold.rewrite(ORDERS.replace("on=OrderPlaced,", 'on=OrderPlaced, tables="totals",'))
    sixfold.create_topics(TopicSpec(name="order.placed", partitions=1), records=[NewRecord("order.placed", b"")])
    sixfold.run_ok(*app, "topics", "apply")
    asyncio.run(store_row())
    rewind = [*app, "rewind", "accept", "--to", "earliest", "--tables", "empty"]
    get = [*app, "tables", "get", "accept", "totals", "ada"]
    obstacle = sixfold.data_dir / kept_exports.DIRECTORY
    obstacle.touch()
    assert "--force" in sixfold.run_failing(*rewind, code=2)
    obstacle.unlink()

    path = sixfold.json(*rewind)["export"]
    assert "has no row" in sixfold.run_failing(*get, code=1)
    assert list(map(str, kept_exports.list_paths(sixfold.data_dir, "accept"))) == [path]
    sixfold.run_ok(*app, "tables", "import", "accept", path, "--force")
    assert sixfold.json(*get)["value"] == 105

    sixfold.run_ok(*app, "pause", "accept")
    assert "resume accept" in sixfold.run_failing(*app, "tables", "import", "accept", "missing.jsonl", code=2)


@pytest.mark.slow
def test_concurrent_imports_write_all_rows_and_leave_no_pause(sixfold: Sixfold, app: list[str]) -> None:
    def import_row(key: str) -> None:
        path = sixfold.app.with_name(f"{key}.jsonl")
        path.write_text(json.dumps({"table": "totals", "key": key, "value": 1}))
        result = sixfold.spawn(*app, "tables", "import", "accept", str(path))
        assert result.returncode == 0, result.stderr

    keys = ["ada", "bob", "eve"]
    sixfold.rewrite(ORDERS.replace("on=OrderPlaced,", 'on=OrderPlaced, tables="totals",'))
    with running(sixfold, "run", str(sixfold.app), ready="assigned"), ThreadPoolExecutor(len(keys)) as pool:
        list(pool.map(import_row, keys))

        assert not sixfold.json("resume", "accept")["was_paused"]
        assert [sixfold.json(*app, "tables", "get", "accept", "totals", key)["value"] for key in keys] == [1, 1, 1]


def test_services_need_force_and_mappings_have_their_own_switch(sixfold: Sixfold) -> None:
    mapping = EventSourceMappingChanged(
        uuid="u-1", function="f", topic="t", consumer_group="g", starting_position="LATEST", modified_at_ms=0
    )
    record = create_record(mapping, source="/test", clock=SystemClock())
    sixfold.create_topics(MAPPINGS, TopicSpec(name="t"), records=[record])
    for command in (["pause", "g"], ["rewind", "g", "--to", "earliest"]):
        assert "--uuid u-1 --no-enabled" in " ".join(sixfold.run_failing(*command, code=2).split())
    assert len(sixfold.json("rewind", "g", "--to", "earliest", "--dry-run")["moves"]) == 6
    assert "--force" in sixfold.run_failing("rewind", "pipeline.source", "--to", "earliest", code=2)


def test_grow_names_the_key_by_that_a_function_needs(sixfold: Sixfold, app: list[str]) -> None:
    async def create_table() -> None:
        async with open_bus("embedded:", data_dir=sixfold.data_dir) as bus:
            await bus.create_tables("accept", ["totals"], 2)

    sixfold.rewrite(ORDERS.replace("on=OrderPlaced,", 'on=OrderPlaced, tables="totals",'))
    sixfold.create_topics(TopicSpec(name="order.placed", partitions=3))
    grow = [*app, "grow", "accept", "--partitions", "4"]
    assert "has no tables or named timers" in sixfold.run_failing(*grow, code=2)
    asyncio.run(create_table())
    plan = sixfold.run_ok(*grow, "--dry-run")
    assert "accept would have 4 partitions (before: 2)" in plan
    assert "Earlier exports" in plan
    output = sixfold.run_ok(*grow)
    assert "accept has 4 partitions (before: 2)" in output
    assert 'key_by={OrderPlaced: "order_id"}' in output
    assert "sixfold resume accept" in output
    assert sixfold.json(*grow)["old_partitions"] == 4
