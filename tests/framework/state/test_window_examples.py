"""The code of the guide's examples gives the rows of the guide's SQL queries."""

from __future__ import annotations

import contextlib
import datetime
import random
import sqlite3
import sys
import types
from pathlib import Path

import msgspec
import pytest
from tests.support.pages import Page

from sixfold.testing import Harness

GUIDE = Page(Path(__file__).parents[3] / "docs/guides/window-examples.md")


@pytest.fixture
def guide(monkeypatch: pytest.MonkeyPatch) -> types.ModuleType:
    guide = types.ModuleType("window_examples")
    monkeypatch.setitem(sys.modules, guide.__name__, guide)
    exec("\n\n".join(block.text for block in GUIDE.blocks if block.kind == "python"), vars(guide))
    return guide


@pytest.mark.parametrize("is_replay", [False, True], ids=["live", "replay"])
async def test_a_mean_a_list_and_a_join_equal_sql(is_replay: bool, guide: types.ModuleType) -> None:
    rng = random.Random(0)
    readings = []
    alarms = []
    async with Harness(guide.average, guide.collect, guide.join) as harness:
        if is_replay:
            await harness.stop()
        start_ms = round(harness.clock.now() - 600) * 1000
        for index, second in enumerate(sorted(range(0, 300, 3), key=lambda second: second + rng.uniform(0, 10))):
            fields = {"room": rng.choice(["hall", "hallway", "attic"]), "at_ms": start_ms + second * 1000}
            if rng.random() < 0.3:
                alarms.append(guide.Alarm(**fields))
                await harness.publish(alarms[-1])
            else:
                readings.append(guide.Reading(**fields, celsius=rng.randrange(120) / 4))
                await harness.publish(readings[-1])
            if index % 15 == 0:
                await harness.advance(rng.choice([45, 600]))
        if is_replay:
            harness.start()
        await harness.advance(datetime.timedelta(days=2))
        means, curves, matches = [
            sorted(map(msgspec.structs.astuple, await harness.emitted(cls)))
            for cls in (guide.Mean, guide.Curve, guide.Match)
        ]

    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.executescript("CREATE TABLE readings (room, at_ms, celsius); CREATE TABLE alarms (room, at_ms)")
        database.executemany("INSERT INTO readings VALUES (?, ?, ?)", map(msgspec.structs.astuple, readings))
        database.executemany("INSERT INTO alarms VALUES (?, ?)", map(msgspec.structs.astuple, alarms))
        mean_query, list_query, join_query = [block.text for block in GUIDE.blocks if block.kind == "sql"]
        elements = [(room, start_ms, celsius) for room, start_ms, values in curves for celsius in values]
        assert means == sorted(database.execute(mean_query))
        assert elements == list(database.execute(list_query))
        assert matches == sorted(database.execute(join_query))
    assert {alarm_ms - reading_ms for _, alarm_ms, reading_ms, _ in matches} >= {-30_000, 30_000}


async def test_the_join_finds_a_pair_or_reports_a_late_event(guide: types.ModuleType) -> None:
    async with Harness(guide.join, allow_dead_letters=True) as harness:
        at_ms = round(harness.clock.now()) * 1000
        await harness.publish(guide.Reading(room="hall", at_ms=at_ms, celsius=1))
        await harness.advance(datetime.timedelta(days=1))
        await harness.publish(
            guide.Reading(room="hall", at_ms=at_ms + guide.GRACE_MS + guide.WITHIN_MS, celsius=2),
            guide.Alarm(room="hall", at_ms=at_ms + guide.WITHIN_MS),
            guide.Reading(room="hall", at_ms=at_ms + guide.GRACE_MS + guide.WITHIN_MS + 1, celsius=3),
            guide.Alarm(room="hall", at_ms=at_ms + guide.WITHIN_MS),
        )
        await harness.until_idle()
        assert [match.celsius for match in await harness.emitted(guide.Match)] == [1]
        assert len(await harness.dead_letters(guide.join)) == 1
        assert sorted(reading.celsius for reading in (await harness.table(guide.join, "readings")).values()) == [2, 3]
