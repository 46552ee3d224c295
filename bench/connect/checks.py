"""Changes the tables while programs are killed, and compares the sink's table with the query."""

from __future__ import annotations

import collections
from collections.abc import Sequence
from typing import Literal, NamedTuple

from tests.support.waiting import eventually

from bench.connect import statements
from bench.connect.pipeline import FUNCTION, KEY_BY, MEMBER_PREFIX, SOURCE_TOPICS, Pipeline

Target = Literal["workers", "connect", "both"]
DEADLINE_S = 120.0
POLL_S = 0.25


class Violations(NamedTuple):
    wrong_rows: int = 0
    dead_letters: int = 0
    stops: int = 0


async def start(pipeline: Pipeline) -> None:
    """Starts Connect and the workers. Returns when the sink has the result of the snapshot."""

    async def has_topics() -> bool:
        pipeline.connect.check()
        return len(await pipeline.bus.topics(SOURCE_TOPICS)) == len(SOURCE_TOPICS)

    pipeline.connect.start()
    await eventually(has_topics, "the source creates its topics", DEADLINE_S, every_s=POLL_S)
    pipeline.workers.start()
    violations = await _compare(pipeline)
    assert not any(violations), f"after the snapshot: {violations}"
    await eventually(lambda: pipeline.connect.has_finished_snapshot("source"), "an offset is stored", every_s=POLL_S)


async def check_crashes(pipeline: Pipeline, count: int, targets: Sequence[Target], seed: int) -> Violations:
    """Executes `count` statements, in one round for each target. Ends after the first round with a violation.

    Each round is compared, because later statements could overwrite a wrong row.
    """
    history = statements.generate(count, seed)
    for number, target in enumerate(targets):
        first = count * number // len(targets)
        end = count * (number + 1) // len(targets)
        await _execute_with_crash(pipeline, history[first:end], target)
        violations = await _compare(pipeline)
        print(f"  {end} statements, kill -9 of {target}: {violations}", flush=True)
        if any(violations):
            return violations
    return Violations()


async def _execute_with_crash(pipeline: Pipeline, history: Sequence[str], target: Target) -> None:
    """Kills `target` when the first results appear, so that each stage has changes in flight."""
    pending = collections.deque(history)
    results_before = await pipeline.count_records("totals")

    async def execute_batch() -> bool:
        if len(pending) > len(history) // 4:
            for _ in range(len(history) // 20 + 1):
                pipeline.database.execute(pending.popleft())
        return await pipeline.count_records("totals") > results_before or bool(pipeline.workers.list_stops())

    await eventually(execute_batch, "the function emits totals", DEADLINE_S, every_s=POLL_S)
    if target != "connect":
        pipeline.workers.kill()
        pipeline.workers.start()
    if target != "workers":
        pipeline.connect.kill()
        pipeline.connect.start()
    for statement in pending:
        pipeline.database.execute(statement)


async def _compare(pipeline: Pipeline) -> Violations:
    """Waits until the sink's table is right, the function stops, or the deadline passes."""
    wrong_rows = pipeline.count_wrong_rows()

    def is_decided() -> bool:
        nonlocal wrong_rows
        pipeline.connect.check()
        wrong_rows = pipeline.count_wrong_rows()
        return wrong_rows == 0 or bool(pipeline.workers.list_stops()) or pipeline.workers.has_ended()

    try:
        await eventually(is_decided, "the sink's table equals the query", DEADLINE_S, every_s=POLL_S)
    except AssertionError as error:
        print(error, flush=True)
    pipeline.connect.check()
    dead_letters = await pipeline.count_records(f"{FUNCTION}.dlq", f"{KEY_BY}.dlq")
    return Violations(wrong_rows, dead_letters, len(pipeline.workers.list_stops()))


async def check_placeholder(pipeline: Pipeline) -> str:
    """Updates a row whose declared column is large and unchanged. Returns the log line of the stop."""
    pipeline.database.execute(f"INSERT INTO customers VALUES ('large', 1, {statements.LARGE_TEXT})")
    pipeline.database.execute("UPDATE customers SET notes = 'changed' WHERE region = 'large'")
    return await _wait_for_stop(pipeline, "REPLICA IDENTITY FULL")


async def check_truncate(pipeline: Pipeline) -> str:
    """Skips the record of an earlier stop, and truncates a table. Returns the log line of the stop."""
    pipeline.workers.kill()
    await pipeline.bus.remove_members(KEY_BY, MEMBER_PREFIX)
    await pipeline.bus.reset_offsets(KEY_BY, await pipeline.read_end_offsets(*SOURCE_TOPICS))
    pipeline.workers.start()
    pipeline.database.execute("TRUNCATE orders")
    return await _wait_for_stop(pipeline, "TRUNCATE")


async def _wait_for_stop(pipeline: Pipeline, text: str) -> str:
    def find_stop() -> str:
        pipeline.connect.check()
        return next((line for line in pipeline.workers.list_stops() if text in line), "")

    return await eventually(find_stop, f"the function stops, and names {text}", DEADLINE_S, every_s=POLL_S)
