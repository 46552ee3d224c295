"""Publishing, showing and registering events and schemas with the command line."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import decimal
import json
import os
import tracemalloc
import uuid
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.cloud.schema_registry import local_server
from tests.framework.cli.commands import ORDER, Sixfold
from tests.support import buses

from sixfold import Event, bus
from sixfold.cli import main, output, publish
from sixfold.files import system_file
from sixfold.operations.replay import samples
from sixfold.testing import ManualClock
from sixfold.worker.failures import dead_letters


@pytest.fixture
def sample(sixfold: Sixfold) -> dict[str, Any]:
    sample_event: dict[str, Any] = json.loads(sixfold.run_ok("events", "sample", "git.pushed"))
    return sample_event


def read_events(sixfold: Sixfold, topic: str = "git.pushed", *app: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in sixfold.run_ok(*app, "tail", topic, "--json").splitlines()]


def test_a_sample_event_can_be_published_many_times_and_shown(sixfold: Sixfold, sample: dict[str, Any]) -> None:
    positions = sixfold.json("publish", "git.pushed", "--count", "25", "--data", json.dumps(sample))
    events = read_events(sixfold)
    assert [{name: event[name] for name in ("topic", "partition", "offset", "id")} for event in events] == positions
    assert len({event["id"] for event in events}) == 25
    assert (events[0]["data"], events[0]["type"], events[0]["source"]) == (sample, "git.pushed", "/cli")
    assert events[0]["partitionkey"] == sample["repository"]
    assert sample["repository"] in sixfold.run_ok("tail", "git.pushed")
    assert "git.pushed" in sixfold.run_failing("tail", "git.pushd", code=2)


def test_a_file_of_events_is_published_in_order(sixfold: Sixfold, sample: dict[str, Any]) -> None:
    path = sixfold.app.parent / "events.ndjson"
    lines = [json.dumps({**sample, "pushed_at_ms": number}) for number in range(1200)]
    path.write_text("\n\n".join(lines))
    assert len(sixfold.json("publish", "git.pushed", "--file", str(path))) == 1200
    assert len(sixfold.json("publish", "git.pushed", "--file", "-", text=lines[0])) == 1
    assert [event["data"]["pushed_at_ms"] for event in read_events(sixfold)] == [*range(1200), 0]


@pytest.mark.parametrize(
    ("extra_fields", "message"),
    [({"noet": "x"}, "mean note"), ({"amount_cents": 2**80}, ""), ({"note": "x" * 1_000_001}, "1,000,000")],
    ids=["an unknown field", "a number beyond 64 bits", "too large"],
)
def test_an_invalid_event_is_named_and_nothing_is_published(
    sixfold: Sixfold, app: list[str], extra_fields: dict[str, Any], message: str
) -> None:
    text = f"{ORDER}\n{ORDER}\n{json.dumps(json.loads(ORDER) | extra_fields)}\n"
    error = sixfold.run_failing(*app, "publish", "order.placed", "--file", "-", code=2, text=text)
    assert "line 3" in error
    assert message in error
    assert not (sixfold.data_dir / "bus").exists()


@pytest.mark.parametrize("depth", [500, 5_000, 100_000])
def test_json_that_is_nested_too_deeply_is_reported_with_its_line(sixfold: Sixfold, depth: int, app: list[str]) -> None:
    deep = "[" * depth + "]" * depth
    for text in (deep, '{"order_id": ' + deep + "}", '{"order_id": "o-1", "amount_cents": 1, "x": ' + deep + "}"):
        message = sixfold.run_failing(*app, "publish", "order.placed", "--file", "-", code=2, text=text)
        assert "line 1" in message
        message += sixfold.run_failing(*app, "invoke", "accept", "--event", "-", code=2, text=text)
        assert "Internal error" not in message
    assert depth < 100_000 or "nested too deeply" in message
    assert not (sixfold.data_dir / "bus").exists()


def test_a_topic_and_its_event_type_can_be_named_in_each_others_place(sixfold: Sixfold) -> None:
    sample = sixfold.run_ok("events", "sample", "kms.audit.checkpoints")
    sixfold.run_ok("publish", "kms.audit.checkpoints", "--data", sample)
    assert "audit.checkpointed" in sixfold.run_ok("tail", "audit.checkpointed")
    assert "access.key.used" in sixfold.run_failing("events", "sample", "iam.directory", code=2)


def test_tail_starts_and_stops_at_the_given_positions(sixfold: Sixfold, sample: dict[str, Any]) -> None:
    sixfold.run_ok("publish", "git.pushed", "--count", "5", "--data", json.dumps(sample))
    assert len(sixfold.run_ok("tail", "git.pushed", "--count", "2").splitlines()) == 2
    assert sixfold.run_ok("tail", "git.pushed", "--from", "2100-01-01T00:00:00Z") == ""
    assert len(sixfold.run_ok("tail", "git.pushed", "--from", "2014-11-12T17:00:00Z").splitlines()) == 5
    assert len(sixfold.run_ok("tail", "git.pushed", "--from", "0").splitlines()) == 5
    assert "expected earliest" in sixfold.run_failing("tail", "git.pushed", "--from", "tomorrow", code=2)


def test_an_undecodable_record_is_shown_as_bytes(sixfold: Sixfold) -> None:
    odd = [
        bus.NewRecord("odd", b"\x00\x01\xff", key=b"\x1b[31mred"),
        bus.NewRecord("odd", None, key=b"\xffgone", timestamp_ms=1415811600 * 10**6),
        bus.NewRecord("odd", b"\x00\x00\x00\x00\x01", headers=[("ce_type", b"git.pushed"), ("ce_id", b"\xff")]),
        bus.NewRecord("odd", b"\xff", headers=[("ce_type", b"no.such\x1b]0;x\x07")]),
    ]
    sixfold.create_topics(bus.TopicSpec(name="odd", partitions=1), records=odd, clock=ManualClock(1415811600 * 10**3))
    events = read_events(sixfold, "odd")
    assert ["data_base64" in event for event in events] == [True, False, True, True]
    assert ["tombstone" in event for event in events] == [False, True, False, False]
    assert all("decodeerror" in event for event in events if "data_base64" in event)
    assert events[1]["partitionkey"] == "\\xffgone"
    text = sixfold.run_ok("tail", "odd")
    assert len(text.splitlines()) == 4
    assert "\x1b" not in text
    assert "\x07" not in text


def test_any_topic_can_be_created_written_and_read(sixfold: Sixfold) -> None:
    """JSON, text, keys, headers and tombstones of other programs; no function and no event type is needed."""
    created = sixfold.json("topics", "create", "orders", "--partitions", "1", "--compact")
    assert (created["partitions"], created["cleanup"], created["retention_ms"]) == (1, "compact", None)
    assert "exists already" in sixfold.run_failing("topics", "create", "orders", code=2)
    raw = ("publish", "--topic", "orders")
    sixfold.run_ok(*raw, "--key", "o-1", "--data", '{"id": "o-1"}', "--header", "tenant=acme")
    sixfold.run_ok(*raw, "--key", "o-2", "--file", "-", text="first\nsecond\n")
    sixfold.run_ok(*raw, "--key", "o-1", "--delete")
    events = read_events(sixfold, "orders")
    assert [(event["partitionkey"], event.get("data")) for event in events] == [
        ("o-1", {"id": "o-1"}),
        ("o-2", "first"),
        ("o-2", "second"),
        ("o-1", None),
    ]
    assert events[3]["tombstone"]
    assert '"id"' in sixfold.run_ok("tail", "orders")
    assert "orders" in sixfold.run_failing("publish", "--topic", "order", "--data", "x", code=2)


def test_functions_without_a_subcommand_prints_the_list(sixfold: Sixfold, app: list[str]) -> None:
    listed = sixfold.run_ok(*app, "functions", "list")
    assert "accept" in listed
    assert sixfold.run_ok(*app, "functions") == listed
    assert sixfold.run_ok("functions", *app) == listed


def test_lists_and_samples_of_an_application_are_available_as_json(sixfold: Sixfold, app: list[str]) -> None:
    functions = {row["name"]: row for row in sixfold.json(*app, "functions", "list")}
    assert functions["accept"]["on"] == ["order.placed"]
    assert functions["accept"]["emits"] == ["order.accepted"]
    types = {row["type"]: row for row in sixfold.json(*app, "events", "list")}
    assert types["order.placed"]["fields"] == ["order_id", "amount_cents", "note"]
    sixfold.run_ok(*app, "publish", "order.placed", "--count", "3", "--data", '{"order_id": "o-1", "amount_cents": 1}')
    topics = {row["name"]: row for row in sixfold.json(*app, "topics", "list")}
    assert (topics["order.placed"]["records"], topics["order.placed"]["lag"]) == (3, {"accept": 3})
    sample_event = json.loads(sixfold.run_ok("events", "sample", "order.placed", *app))
    assert sample_event == {"order_id": "a order_id", "amount_cents": 1, "note": ""}


@pytest.mark.parametrize("hint", [uuid.UUID, datetime.date, datetime.time, decimal.Decimal])
def test_a_sample_fits_its_class(hint: type) -> None:
    cls: Any = type("Odd", (Event,), {"__annotations__": {"odd": hint}})
    assert isinstance(msgspec.convert(samples.build_sample(cls), cls).odd, hint)


def test_schemas_of_avro_and_json_events_are_frozen_and_checked(sixfold: Sixfold, app: list[str]) -> None:
    text = sixfold.app.read_text().replace(
        'OrderPlaced(Event, key="order_id"', 'OrderPlaced(Event, key="order_id", format="json"'
    )
    sixfold.rewrite(text)
    assert "freeze" in sixfold.run(*app, "schemas", "check").stdout
    written = sorted(path.rpartition("/schemas/")[2] for path in sixfold.json(*app, "schemas", "freeze"))
    assert written == ["order.accepted/v1.avsc", "order.placed/v1.avsc"]
    assert sixfold.json(*app, "schemas", "check") == []
    second = text.replace('format="json"', 'format="json", version=2')
    for fields, code in (("note: str = ''\n    shop: str = ''", 0), ("note: str = ''\n    shop: str", 1), ("", 0)):
        sixfold.rewrite(second.replace('note: str = ""', fields))
        write_frozen_schema(sixfold, 2).unlink()
        sixfold.run(*app, "schemas", "freeze")
        result = sixfold.run(*app, "schemas", "check")
        assert result.returncode == code, result.stdout + result.stderr
        assert ("shop has no default" in " ".join(result.stdout.split())) == bool(code)
        assert sixfold.run(*app, "schemas", "diff", "order.placed").returncode == code
    sixfold.rewrite("from typing import Any\n" + text.replace("amount_cents: int", "amount_cents: Any"))
    assert "order.placed is not checked: OrderPlaced.amount_cents" in sixfold.run(*app, "schemas", "check").stderr


def write_frozen_schema(sixfold: Sixfold, version: int, *more: dict[str, Any]) -> Path:
    """Writes a schema of orders with the fields `more`."""
    fields = [{"name": "order_id", "type": "string"}, {"name": "amount_cents", "type": "long"}, *more]
    path = sixfold.app.parent / "schemas" / "order.placed" / f"v{version}.avsc"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"type": "record", "name": "OrderPlaced", "namespace": "order", "fields": fields}))
    return path


def test_schema_diff_shows_changes_and_what_they_break(sixfold: Sixfold, app: list[str]) -> None:
    path = write_frozen_schema(sixfold, 1)
    report = sixfold.json(*app, "schemas", "diff", str(path), "order.placed")
    assert report["changes"] == [
        {"place": "", "what": "doc", "before": "", "after": '"An order."'},
        {"place": "note", "what": "added", "before": "", "after": 'string, default ""'},
    ]
    assert (report["compatible"], report["level"], report["breaks"]) == (True, "FULL", {"BACKWARD": [], "FORWARD": []})
    assert sixfold.json(*app, "schemas", "diff", "order.placed")["old"] == "order.placed@1"
    needed = write_frozen_schema(sixfold, 2, {"name": "shop", "type": "string"})
    report = json.loads(sixfold.run(*app, "schemas", "diff", "order.placed@1", "--json").stdout)
    assert (report["old"], report["new"]) == ("order.placed@1", "order.placed")
    broken = sixfold.run(*app, "schemas", "diff", "order.placed@1", str(needed), "--json")
    assert broken.returncode == 1
    report = json.loads(broken.stdout)
    assert report["breaks"] == {"BACKWARD": ["shop has no default, but is missing in the data"], "FORWARD": []}
    for level, code in (("forward", 0), ("none", 0), ("backward", 1)):
        assert sixfold.run(*app, "schemas", "diff", "order.placed@1", str(needed), "--level", level).returncode == code


async def test_schema_register_does_what_it_planned(
    sixfold: Sixfold, app: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_frozen_schema(sixfold, 1)
    write_frozen_schema(sixfold, 2, {"name": "note", "type": "string", "default": ""})
    subject = "order.placed-order.OrderPlaced"
    async with local_server.serve_registry(buses.BusLocation("embedded:", sixfold.data_dir)) as served:
        url = served.url.removesuffix("/registry")
        system_file.write(sixfold.data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=url))
        command = (*app, "schemas", "register", "--registry", "embedded:")

        async def register(*more: str) -> list[tuple[int, str, bool]]:
            steps = await asyncio.to_thread(sixfold.json, *command, *more)
            assert {step["subject"] for step in steps} == {subject}
            return [(step["version"], step["action"], step["id"] is not None) for step in steps]

        assert await register() == [(1, "register", False), (2, "register", False)]
        assert "2 to register" in await asyncio.to_thread(sixfold.run_ok, *command)
        assert await served.request("GET", "/subjects") == []
        assert await register("--apply") == [(1, "register", True), (2, "register", True)]
        assert await served.request("GET", f"/subjects/{subject}/versions") == [1, 2]
        assert await register("--apply", "order.placed") == [(1, "known", True), (2, "known", True)]

        monkeypatch.setenv("SIXFOLD_REGISTRY_URL", f"http://me:{served.token}@{served.url.removeprefix('http://')}")
        diff = (*app, "schemas", "diff", f"registry:{subject}@1", f"registry:{subject}", "--json")
        report = json.loads(await asyncio.to_thread(sixfold.run_ok, *diff))
        assert (report["old"], report["new"]) == (f"registry:{subject}@1", f"registry:{subject}@2")
        assert [change["place"] for change in report["changes"]] == ["note"]
        topic = await asyncio.to_thread(sixfold.json, *app, "schemas", "register", "--subjects", "topic")
        assert {step["subject"] for step in topic} == {"order.placed-value"}


async def test_an_incompatible_schema_prevents_all_registrations(
    sixfold: Sixfold, app: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_frozen_schema(sixfold, 1)
    write_frozen_schema(sixfold, 2, {"name": "shop", "type": "string"})
    async with local_server.serve_registry(buses.BusLocation("embedded:", sixfold.data_dir)) as served:
        monkeypatch.setenv("SIXFOLD_REGISTRY_URL", served.url)
        monkeypatch.setenv("SIXFOLD_REGISTRY_TOKEN", served.token)
        result = await asyncio.to_thread(sixfold.run, *app, "schemas", "register", "--json")
        assert result.returncode == 1
        first, second = json.loads(result.stdout)
        assert (first["action"], second["action"]) == ("register", "incompatible")
        [reason] = second["reasons"]
        assert reason == "the new schema cannot read version 1: shop has no default, but is missing in the data"
        applied = await asyncio.to_thread(sixfold.run, *app, "schemas", "register", "--apply")
        assert (applied.returncode, "nothing was registered" in applied.stdout) == (1, True)
        assert await served.request("GET", "/subjects") == []
        unknown = await asyncio.to_thread(sixfold.run_failing, *app, "schemas", "register", "order.plaecd", code=2)
        assert "order.placed" in unknown


@pytest.mark.parametrize(("writer", "reader"), [("old", "new"), ("new", "old")])
def test_old_and_new_versions_of_an_application_read_each_others_events(
    sixfold: Sixfold, writer: str, reader: str
) -> None:
    source = sixfold.app.read_text()
    apps = {"old": sixfold.app.with_name("old.py"), "new": sixfold.app.with_name("new.py")}
    apps["old"].write_text(source)
    apps["new"].write_text(
        source.replace("    amount_cents: int\n", "    amount_cents: int\n    shop: str | None = None\n")
    )
    order = {"order_id": "o-1", "amount_cents": 5, "note": "x"}
    [position] = sixfold.json("--app", str(apps[writer]), "publish", "order.placed", "--data", json.dumps(order))
    app = ["--app", str(apps[reader])]
    capture = str(sixfold.app.with_name("capture.ndjson"))
    [event] = read_events(sixfold, "order.placed", *app)
    assert event["data"] == {**order, **({"shop": None} if reader == "new" else {})}
    position_text = f"order.placed:{position['partition']}:{position['offset']}"
    assert sixfold.json(*app, "invoke", "accept", "--from", position_text)["verdict"] == "ack"
    sixfold.run_ok(*app, "record", "--topic", "order.placed", "--output", capture)
    outcome = sixfold.run(*app, "replay", capture, "accept", "--expect", f"{capture}.json", "--update")
    assert outcome.returncode == 0, outcome.stderr


def measure_peak_bytes(sixfold: Sixfold, *args: str) -> int:
    """Highest memory use of a command."""
    with Path(os.devnull).open("w") as nowhere, contextlib.redirect_stdout(nowhere):
        tracemalloc.start(1)
        try:
            with pytest.raises(SystemExit) as end:
                main.main(["--data-dir", str(sixfold.data_dir), "--app", str(sixfold.app), *args])
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert not end.value.code
    return peak


@pytest.mark.slow
@pytest.mark.parametrize("source", ["--file", "--count", "dlq"])
def test_memory_does_not_grow_with_the_number_of_events(
    sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    file = sixfold.app.with_name("orders.ndjson")
    topic = bus.TopicSpec(name="accept.dlq", partitions=1)

    def prepare_args(count: int) -> list[str]:
        if source == "dlq":
            sixfold.create_topics(topic, records=[bus.NewRecord(topic.name, bytes(500))] * count)
            return ["dlq", "list", "--json"]
        file.write_text(f"{ORDER}\n" * count)
        source_args = ["--file", str(file)] if source == "--file" else ["--data", ORDER, "--count", str(count)]
        return ["publish", "order.placed", "--json", *source_args]

    monkeypatch.setattr(publish, "CHECKED_EVENTS_MAX", 1_000)
    measure_peak_bytes(sixfold, *prepare_args(1_000))  # what is imported and cached once
    small_peak = measure_peak_bytes(sixfold, *prepare_args(3_000))
    large_peak = measure_peak_bytes(sixfold, *prepare_args(9_000))
    assert large_peak - small_peak < 3_000_000, f"{small_peak:,} and {large_peak:,} bytes"


def test_a_dead_letter_cannot_control_the_terminal(sixfold: Sixfold, app: list[str]) -> None:
    names = ("ce_type", *(dead_letters.PREFIX + name for name in ("error-message", "error-stack", "original-topic")))
    letter = bus.NewRecord("accept.dlq", b"{}", headers=[(name, b"\x1bx") for name in names])
    sixfold.create_topics(bus.TopicSpec(name="accept.dlq", partitions=1), records=[letter])
    for args in (("list",), ("show", "accept", "0")):
        assert "\x1bx" not in sixfold.run_ok(*app, "dlq", *args)


def test_a_function_without_its_app_lists_the_dead_letters_of_its_key_by(sixfold: Sixfold) -> None:
    letter = bus.NewRecord("count.key-by.dlq", b"{}", headers=[(f"{dead_letters.PREFIX}original-topic", b"views")])
    sixfold.create_topics(
        *(bus.TopicSpec(name=name, partitions=1) for name in ("count.dlq", letter.topic)), records=[letter]
    )
    assert [row["topic"] for row in sixfold.json("dlq", "list", "count")] == ["views"]


def test_a_long_list_of_dead_letters_is_complete(sixfold: Sixfold, app: list[str]) -> None:
    count = output.ROWS_MAX + 1
    name = f"{dead_letters.PREFIX}error-message"
    records = [bus.NewRecord("accept.dlq", None, headers=[(name, b"m-%d." % number)]) for number in range(count)]
    sixfold.create_topics(bus.TopicSpec(name="accept.dlq", partitions=1), records=records)
    text = sixfold.run_ok(*app, "dlq", "list")
    assert all(f"m-{number}." in text for number in range(count))
    assert f"accept {count:,} 0" in " ".join(text.replace("│", " ").split()), "they are one group"
    assert [row["offset"] for row in sixfold.json(*app, "dlq", "list")] == list(range(count))


def test_a_partly_published_file_reports_what_was_stored(
    sixfold: Sixfold, app: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publish, "CHECKED_EVENTS_MAX", 600)
    text = f"{ORDER}\n" * 1_200 + "oops\n"
    result = sixfold.run(*app, "publish", "order.placed", "--file", "-", "--json", text=text)
    assert result.returncode == 2
    assert "line 1201: not valid JSON" in result.stderr
    assert "lines up to 1200 were published (1,200 events), the rest was not" in result.stderr
    assert [position["offset"] for position in json.loads(result.stdout)] == list(range(1_200))
    quiet = sixfold.run(*app, "publish", "order.placed", "--file", "-", text=text)
    assert (quiet.returncode, quiet.stdout) == (2, "")
