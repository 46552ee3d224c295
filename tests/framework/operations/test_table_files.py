"""`tables export` and `tables import`."""

from __future__ import annotations

import dataclasses
import datetime
import itertools
import json
import operator
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from bench.repair import exports
from hypothesis import given
from hypothesis import strategies as st
from tests.framework.operations.test_pause import BOTH_BUSES, BOTH_BUSES_LONG, REBUILD, Shop
from tests.support import naming, releases, wrapped
from tests.support.pages import ROOT, Page
from tests.support.waiting import CLOCK, deliver

from sixfold import Context, Event, Tumbling, errors, function
from sixfold.bus import binding
from sixfold.bus.base import Bus, State
from sixfold.declaration.functions import AnyFunction
from sixfold.machine.clock import now_ms
from sixfold.operations import importing, rewind
from sixfold.operations.tables import exporting, json_values, writer
from sixfold.testing import Harness, ManualClock
from sixfold.worker.control import pause

pytestmark = pytest.mark.integrity


class Visit(Event, key="user"):
    user: str
    at_ms: int


class Note(Event, key="user"):
    user: str
    text: str


class Profile(msgspec.Struct):
    visits: int = 0


HOURS = Tumbling(
    name="hours",
    size_s=3600,
    grace_s=0,
    idle_s=60,
    initial=0,
    add=operator.add,
    result=lambda w: Note(user=w.key, text=str(w.value)),
)


@function(on=Visit, emits=Note, timers=True, tables={"profiles": Profile, "recent": int}, windows=HOURS)
async def track(visit: Visit, ctx: Context) -> None:
    profiles = ctx.table("profiles", Profile)
    profiles.put(visit.user, Profile((await profiles.get(visit.user, Profile())).visits + 1))
    ctx.table("recent", int).put(visit.user, 1, ttl_s=600)
    await ctx.window(HOURS).add(visit.user, visit.at_ms, 1)
    ctx.schedule(datetime.timedelta(minutes=5), Note(user=visit.user, text="near"), name=f"{visit.user}/near")
    ctx.schedule(datetime.timedelta(hours=5), Note(user=visit.user, text="far"), name=f"{visit.user}/far")


async def export(bus: Bus, declared: AnyFunction, directory: Path) -> list[Any]:
    path = directory / "export.jsonl"
    path.unlink(missing_ok=True)
    await exporting.export(bus, declared, path, CLOCK)
    return [json.loads(line) for line in path.read_text().splitlines()]


async def import_lines(
    bus: Any, declared: AnyFunction, directory: Path, lines: Iterable[Any], clock: Any = CLOCK
) -> importing.Plan:
    path = directory / "import.jsonl"
    path.write_text("\n".join(line if isinstance(line, str) else json.dumps(line) for line in lines))
    plans: list[importing.Plan] = []
    await importing.import_file(bus, declared, path, clock, on_plan=plans.append)
    return plans[-1]


_SCALARS = st.none() | st.integers(-(2**63), 2**63) | st.sampled_from(["a", "$map", "$date"]) | st.binary(max_size=2)
_LEAVES = _SCALARS | st.floats(allow_nan=False) | st.datetimes(timezones=st.just(datetime.UTC))


@given(
    st.recursive(
        _LEAVES, lambda inner: st.lists(inner) | st.dictionaries(_SCALARS | st.tuples(_SCALARS), inner), max_leaves=8
    )
)
def test_each_value_is_readable_and_returns_unchanged(value: Any) -> None:
    data = msgspec.msgpack.encode(value)
    assert json_values.to_msgpack(json_values.to_json(data) or b"") == data


@BOTH_BUSES
async def test_an_export_has_the_rows_of_its_offsets_under_traffic(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    report = await exports.measure(bus, names("exports"), tmp_path, rows=24_000, exports=3)
    assert report.exact == 3


async def test_the_plan_of_an_erasure_names_what_the_key_still_has(tmp_path: Path) -> None:
    async def erase(*lines: Any) -> str:
        plan = await import_lines(harness.bus, track, tmp_path, lines, harness.clock)
        return "".join(warning for warning in plan.warnings if "still have" in warning)

    async with Harness(track) as harness:
        await deliver(harness, *(Visit(user=user, at_ms=now_ms(harness.clock)) for user in ("eve", "evelyn")))
        await harness.stop()
        assert not await erase({"table": "profiles", "key": "eve/card", "event_key": "eve", "value": {}})
        remains = await erase({"table": "profiles", "key": "eve", "delete": True})
        assert set(remains.partition(": ")[2].partition(". ")[0].split(", ")) == {
            "the row 'eve/card' in profiles",
            "the row 'eve' in recent",
            "a window of 'eve' in hours",
            "the timer 'named/eve/near'",
            "the timer 'named/eve/far'",
        }
        exported = await export(harness.bus, track, tmp_path)
        own = [line for line in exported if "eve" in (line.get("timer") or line.get("key", "")).split("/")]
        deletions = [
            {name: line[name] for name in ("table", "key", "event_key", "timer", "partition") if name in line}
            | {"delete": True}
            for line in own
            if line.get("table") != "hours"
        ]
        assert "still have: a window of 'eve' in hours. " in await erase(*deletions)


async def test_a_renamed_function_continues_with_all_kinds_of_state(tmp_path: Path) -> None:
    clock = ManualClock()
    visit = Visit(user="ada", at_ms=now_ms(clock))
    renamed = dataclasses.replace(track, name="renamed")
    async with Harness(track, data_dir=tmp_path, clock=clock) as harness:
        await harness.publish(visit, event_id="first")
        await harness.until_idle()
        with pytest.raises(errors.UsageError, match="both functions would emit"):
            await import_lines(harness.bus, renamed, tmp_path, await export(harness.bus, track, tmp_path))
        await harness.stop()
        lines = await export(harness.bus, track, tmp_path)
        assert (await import_lines(harness.bus, renamed, tmp_path, lines, clock)).tables
        assert not (await import_lines(harness.bus, renamed, tmp_path, lines, clock)).tables
    async with Harness(renamed, data_dir=tmp_path, clock=clock) as harness:
        await harness.publish(visit, event_id="first")
        await harness.until_idle()
        assert await harness.table(renamed, "recent") == {"ada": 1}
        await harness.advance(datetime.timedelta(days=1))
        assert await harness.table(renamed, "profiles") == {"ada": Profile(1)}
        assert sorted(note.text for note in await harness.emitted(Note)) == ["1", "far", "near"]
        assert b"ada" not in await harness.table_rows(renamed, "recent")


@pytest.mark.parametrize("event_format", ["avro", "json", "cloudevents", "plain"])
async def test_the_data_of_a_timer_can_be_read_and_corrected(tmp_path: Path, event_format: Any) -> None:
    is_plain = event_format == "plain"

    class Reminder(Event, topic="reminders", key="user", format="json" if is_plain else event_format):
        user: str
        text: str

    @function(on=Visit, emits="reminders" if is_plain else Reminder, timers=True)
    async def remind(visit: Visit, ctx: Context) -> None:
        fields = {"user": visit.user, "text": f"wrong {visit.user}"}
        ctx.schedule(datetime.timedelta(hours=1), fields if is_plain else Reminder(**fields))

    async with Harness(remind) as harness:
        await deliver(harness, Visit(user="ada", at_ms=0), Visit(user="bob", at_ms=0))
        await harness.stop()
        texts = [json.dumps(line, sort_keys=True) for line in await export(harness.bus, remind, tmp_path)]
        assert not (await import_lines(harness.bus, remind, tmp_path, texts)).tables
        (line,) = (text for text in texts if "wrong ada" in text)
        for old, new, reason in [] if is_plain else [('"ada"', '"eve"', "the key"), ('"text"', '"txt"', "field text")]:
            with pytest.raises(errors.UsageError, match=f"import.jsonl:1: .*{reason}"):
                await import_lines(harness.bus, remind, tmp_path, [line.replace(old, new)])
        await import_lines(harness.bus, remind, tmp_path, [line.replace("wrong ada", "right")], harness.clock)
        harness.start()
        await harness.advance(datetime.timedelta(hours=2))
        records = await harness.records("reminders")
        assert all(map(binding.is_original, records))
        events = await (harness.emitted("reminders", Reminder) if is_plain else harness.emitted(Reminder))
        assert sorted(event.text for event in events) == ["right", "wrong bob"]


async def test_an_invalid_file_names_its_line_and_changes_nothing(tmp_path: Path) -> None:
    row = {"table": "profiles", "key": "bob", "value": {"visits": 9}}
    cases = [
        ("{", "truncated"),
        ([], "Expected `object`"),
        ({}, "found none of them"),
        (row | {"vale": 1}, "unknown field"),
        (row | {"key": "ada"}, "an earlier line"),
        (row | {"table": "other"}, "one of the tables"),
        (row | {"table": "hours"}, "has windows"),
        (row | {"value": {"visits": "9"}}, "of the type Profile"),
        (row | {"value": {"visit": 9}}, "no field Profile.visit,"),
        (row | {"expires_ms": 1898952266}, "milliseconds"),
        ({"table": "recent", "key": "ada", "value": 2}, "the stored row expires"),
        ('{"table": "recent", "key": "bob", "value": 1.123456789012345678}', "would be read as"),
        ({"timer": "ada/far", "partition": 0, "delete": True}, "named/ada/far"),
        (row | {"delete": True}, "found both"),
        (row | {"partition": 99}, "does not belong"),
        (row | {"key": "a/b/c/d"}, "event_key"),
        (row | {"key": "x" * 1_000_000}, "bytes"),
        ({"topic": "other", "partition": 0, "offset": 0}, "a partition of visit"),
        ({"topic": "visit", "partition": 0, "offset": 9}, "offset"),
        ({"end": True}, "first line"),
    ]
    async with Harness(track) as harness:
        await deliver(harness, Visit(user="ada", at_ms=now_ms(harness.clock)))
        await harness.stop()
        head, *rest = await export(harness.bus, track, tmp_path)
        for line, reason in cases:
            with pytest.raises(errors.UsageError, match=f"import.jsonl:2: .*{reason}"):
                await import_lines(harness.bus, track, tmp_path, [row | {"key": "ada"}, line])
        for lines, reason in [
            ([head, *rest[:-1]], "cut off"),
            ([head | {"partitions": 3}, *rest], "of 6 partitions"),
            ([head | {"log_ids": {"visit": "other"}}, row, *rest], "another bus"),
            ([head, *(entry for entry in rest if not entry.get("key", "").startswith("window/"))], "their index"),
        ]:
            with pytest.raises(errors.UsageError, match=reason):
                await import_lines(harness.bus, track, tmp_path, lines)
        assert (await export(harness.bus, track, tmp_path))[1:-1] == rest[:-1]
        assert await pause.read(harness.bus, track.name) is None


@pytest.mark.parametrize("change", ["event", "timer", "erasure"])
async def test_an_export_does_not_undo_a_later_change(tmp_path: Path, change: str) -> None:
    async with Harness(track) as harness:
        visit = Visit(user="ada", at_ms=now_ms(harness.clock))
        await deliver(harness, visit)
        lines = await export(harness.bus, track, tmp_path)
        if change == "event":
            await deliver(harness, visit)
        await harness.advance(400 if change == "timer" else 0)
        await harness.stop()
        if change == "erasure":
            await import_lines(harness.bus, track, tmp_path, [{"table": "recent", "key": "ada", "delete": True}])
            assert b"ada" not in b"".join(await harness.table_rows(track, "recent"))
        with pytest.raises(errors.UsageError, match="has changed since"):
            await import_lines(harness.bus, track, tmp_path, lines)


@BOTH_BUSES
async def test_a_seed_counts_each_later_event_and_a_running_function_gets_a_correction(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    shop = Shop(bus, names, tmp_path)
    await shop.create_topics()
    await shop.publish(5)
    row = {"table": "totals", "key": "a", "value": 110}
    offsets = [{"topic": shop.topic, "partition": number, "offset": 2} for number in range(2)]
    with pytest.raises(errors.UsageError, match="must name the first event"):
        await import_lines(bus, shop.function, tmp_path, [row, offsets[0]])
    await import_lines(bus, shop.function, tmp_path, [row, *offsets])
    async with shop.run():
        await shop.wait_for(113, 3)
        with pytest.raises(errors.UsageError, match="moves no offset"):
            await import_lines(bus, shop.function, tmp_path, [row, *offsets])
        await import_lines(bus, shop.function, tmp_path, [row])
        await shop.publish(1)
        await shop.wait_for(111, 4)
    plan = rewind.build_plan(shop.function, REBUILD, await rewind.read_offsets(bus, shop.function, "earliest"))
    assert (await rewind.add_state_losses(bus, plan)).losses == ["an import has changed its rows"]


@BOTH_BUSES_LONG
async def test_an_interrupted_import_keeps_the_function_paused_until_it_is_repeated(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    class FailingBus(wrapped.WrappedBus):
        async def reset_offsets(self, *arguments: Any, state: Iterable[State], **options: Any) -> None:
            await bus.reset_offsets(*arguments, state=itertools.islice(state, pages), **options)
            raise errors.SixfoldError("killed")

    shop = Shop(bus, names, tmp_path)
    async with shop.run():
        await shop.publish(3)
        await shop.wait_for(3, 3)
    lines = [line | {"value": 30} if "table" in line else line for line in await export(bus, shop.function, tmp_path)]
    lines = [line for line in lines if "timer" not in line or line["partition"]]
    for pages in range(4):  # noqa: B007 (the bus reads it)
        with pytest.raises(errors.SixfoldError, match="stays paused: killed"):
            await import_lines(FailingBus(bus), shop.function, tmp_path, lines)
        other_file = import_lines(bus, shop.function, tmp_path, [{"table": "totals", "key": "a", "value": 1}])
        for rejected in (pause.resume(bus, shop.name), export(bus, shop.function, tmp_path), other_file):
            with pytest.raises(errors.UsageError, match="again: sixfold tables import"):
                await rejected
    await import_lines(bus, shop.function, tmp_path, lines)
    assert await shop.count_timers() == 3
    async with shop.run():
        await shop.publish(1)
        await shop.wait_for(31, 31)


@pytest.mark.slow
def test_the_commands_of_the_page_do_what_it_says(tmp_path: Path) -> None:
    application, *commands = Page(ROOT / "docs" / "operations" / "repair.md").blocks
    (tmp_path / application.file).write_text(application.text)
    script = "".join(block.text for block in commands if block.kind == "bash")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    assert '{"balance": 700}' in releases.run("bash", "-euc", script, cwd=tmp_path, PATH=path)
    assert '"eve"' not in (tmp_path / "total.jsonl").read_text()


async def test_nothing_is_written_if_the_function_was_resumed_after_its_state_was_read() -> None:
    async def write() -> None:
        raise AssertionError

    async with Harness(track) as harness:
        await harness.stop()
        async with writer.Interruption(harness.bus, track.name, CLOCK, "a command") as interruption:
            await pause.resume(harness.bus, track.name)
            with pytest.raises(errors.UsageError, match="another command has paused, resumed"):
                await interruption.write([0], write)


async def test_other_code_than_the_running_one_neither_omits_a_table_nor_writes_another_type(tmp_path: Path) -> None:
    async with Harness(track) as harness:
        await deliver(harness, Visit(user="ada", at_ms=now_ms(harness.clock)))
        with pytest.raises(errors.UsageError, match="'recent', which this code lacks"):
            await export(harness.bus, dataclasses.replace(track, tables=("profiles", "hours")), tmp_path)
        retyped = dataclasses.replace(track, table_types={"recent": str})
        with pytest.raises(errors.UsageError, match="another type"):
            await import_lines(harness.bus, retyped, tmp_path, [{"table": "recent", "key": "bob", "value": "x"}])


@BOTH_BUSES_LONG
async def test_a_forced_import_undoes_a_rewind(bus: Bus, names: naming.Names, tmp_path: Path) -> None:
    shop = Shop(bus, names, tmp_path)
    async with shop.run():
        await shop.publish(3)
        await shop.wait_for(3, 3)
    await exporting.export(bus, shop.function, tmp_path / "export", CLOCK)
    await shop.rewind(REBUILD)
    await importing.import_file(bus, shop.function, tmp_path / "export", CLOCK, on_plan=print, force=True)
    async with shop.run():
        await shop.publish(1)
        await shop.wait_for(4, 4)
    assert shop.calls == await shop.count_timers() == 8


async def test_the_plan_for_a_saved_replica_says_that_its_rows_may_be_outdated(tmp_path: Path) -> None:
    async with Harness(track) as harness:
        await harness.stop()
        line = {"internal": "recent", "partition": 0, "key": "YQ==", "value": "AQ=="}
        plan = await import_lines(harness.bus, track, tmp_path, [line])
        assert "may be outdated" in " ".join(plan.warnings)
