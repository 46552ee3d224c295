"""`sixfold run` with functions and services."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import msgspec
import pytest
from tests.framework.cli.commands import ORDER, ORDERS, Sixfold, read_until, running, terminate
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually, eventually_sync

from sixfold import bus
from sixfold.cli import run
from sixfold.declaration.functions import Function, Retry
from sixfold.worker.failures import dead_letters

pytestmark = pytest.mark.timeout(180)


def wait_for_accepted(sixfold: Sixfold, count: int) -> list[str]:
    """The orders that were accepted, once there are `count`."""
    args = ("tail", "order.accepted", "--follow", "--count", str(count), "--json")
    lines = sixfold.run_ok("--app", str(sixfold.app), *args).splitlines()
    return sorted(json.loads(line)["data"]["order_id"] for line in lines)


@pytest.mark.slow
def test_a_function_runs_until_a_signal_and_prints_to_standard_output(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.app.write_text(ORDERS.replace('"""Take an order."""', 'print("shipped", order.order_id, flush=True)'))
    sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER)
    planned = {step["topic"] for step in sixfold.json(*app, "topics", "apply", "--dry-run")["steps"]}
    process = sixfold.start(*app, "run", errors=subprocess.DEVNULL)
    assert read_until(process, "shipped") == "shipped o-1\n"
    assert wait_for_accepted(sixfold, 1) == ["o-1"]
    terminate(process)
    topics = {row["name"] for row in sixfold.json("topics", "list")}
    assert topics >= planned >= {"order.accepted", "accept.dlq"}
    assert "git.pushed" not in topics


@pytest.mark.slow
def test_detached_functions_are_replaced_by_a_working_version_and_stopped_by_down(
    sixfold: Sixfold, app: list[str]
) -> None:
    """A version that cannot be imported leaves the last one running."""

    def check(*versions: str) -> None:
        """Publish an order. Each of `versions` has then handled one."""
        sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER)
        assert wait_for_accepted(sixfold, len(versions)) == [*versions]

    try:
        for versions in (["v1"], ["v1", "v2"]):
            sixfold.app.write_text(ORDERS.replace("order_id=order.order_id", f'order_id="{versions[-1]}"'))
            sixfold.spawn("run", "--detach", str(sixfold.app)).check_returncode()
            check(*versions)
        sixfold.app.write_text(f"{ORDERS}\nraise RuntimeError('no good')\n")
        result = sixfold.spawn("run", "--detach", str(sixfold.app))
        assert (result.returncode, "RuntimeError: no good" in result.stderr) == (2, True)
        check("v1", "v2", "v2")
        [process] = sixfold.json("status")["processes"]
        assert (process["name"].startswith("run.accept."), process["state"]) == (True, "running")
        assert "sixfold down" in sixfold.run_ok("status")
        assert sixfold.json("stop", "run.accept") == {process["name"]: "stopped"}
        sixfold.app.write_text(ORDERS.replace("order_id=order.order_id", 'order_id="v3"'))
        assert sixfold.json("start", "run.accept") == {process["name"]: "running"}
        check("v1", "v2", "v2", "v3")
        assert process["name"] in sixfold.run_failing("stop", "gateway", code=2)
    finally:
        result = sixfold.spawn("down")
    assert result.returncode == 0, result.stderr
    assert "sixfold up" in sixfold.run_failing("down", code=2), "nothing runs any more"
    assert "no system runs" in sixfold.run_failing("status", code=2)


@pytest.mark.slow
def test_the_commands_reach_a_system_and_detached_functions_on_one_data_directory(sixfold: Sixfold) -> None:
    def list_states() -> dict[str, str]:
        return {process["name"].split(".")[0]: process["state"] for process in sixfold.json("status")["processes"]}

    try:
        sixfold.spawn("up", "--detach", "--port", "0", "--only", "schema_registry").check_returncode()
        sixfold.spawn("run", "--detach", str(sixfold.app)).check_returncode()
        sixfold.run_ok("stop", "run.accept")
        assert list_states().items() >= {"gateway": "running", "run": "stopped"}.items()
        sixfold.run_ok("start", "run.accept")
        sixfold.run_ok("stop", "gateway")
        assert list_states().items() >= {"gateway": "stopped", "run": "running"}.items()
    finally:
        result = sixfold.spawn("down")
    assert result.returncode == 0, result.stderr
    assert "no system runs" in sixfold.run_failing("status", code=2)


HALTING = """
from sixfold import Event, function

class Asked(Event, key="name"):
    name: str

@function(on=Asked)
async def halting(event, ctx):
    ctx.table("undeclared")

@function(on=Asked)
async def healthy(event, ctx): ...
"""


@pytest.mark.slow
def test_status_has_the_reason_of_a_function_whose_process_has_ended(sixfold: Sixfold) -> None:
    def list_reasons() -> list[str]:
        return [process["reason"] for process in sixfold.json("status")["processes"] if process["state"] == "stopped"]

    sixfold.app.write_text(HALTING)
    try:
        sixfold.spawn("run", "--detach", str(sixfold.app)).check_returncode()
        sixfold.run_ok("--app", str(sixfold.app), "publish", "asked", "--data", '{"name": "ada"}')
        [reason] = eventually_sync(list_reasons, "its process has ended")
        [function] = [function for function in sixfold.json("status")["functions"] if function["name"] == "halting"]
    finally:
        sixfold.spawn("down")
    assert (function["status"], function["lag"]) == ("halted", 1)
    assert "undeclared" in function["reason"]
    assert function["reason"] in reason


@pytest.mark.slow
def test_status_follows_a_detached_module_until_its_parent_is_killed(
    sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_restarted() -> bool:
        [process] = sixfold.json("status")["processes"]
        return (process["restarts"], process["state"]) == (1, "running")

    monkeypatch.chdir(sixfold.app.parent)
    try:
        sixfold.spawn("run", "--detach", "orders").check_returncode()
        status = sixfold.json("status")
        os.kill(status["processes"][0]["pid"], signal.SIGKILL)
        eventually_sync(is_restarted, "the restart is shown")
        os.kill(status["pid"], signal.SIGKILL)
        eventually_sync(lambda: "no system runs" in sixfold.run("status").stderr, "the old status is not shown")
    finally:
        sixfold.run("down")


NO_OUTCOME = {"looping": [], "gone": [], "incomplete": [], "returned": None}
"""The rest of a redrive's result while no worker runs."""


@pytest.mark.slow
@pytest.mark.integrity
def test_dead_letters_can_be_listed_shown_redriven_and_dropped(sixfold: Sixfold, app: list[str]) -> None:
    [position] = sixfold.json(*app, "publish", "order.placed", "--data", ORDER.replace("5", "-5"))
    with running(sixfold, "run", f"{sixfold.app}:accept", ready="action=dead_letter.stored"):
        pass
    counts = {"read": 1, "handled": 0, "dead_letters": 1, "skipped": {}, "skipped_types": {}}
    assert sixfold.json("status", "accept")["outcomes"] == counts
    assert re.search(r"dead letters\W+1", sixfold.run_ok("status", "accept"))
    assert "accept" in sixfold.run_failing("status", "acept", code=2)
    [row] = sixfold.json(*app, "dlq", "list")
    assert (row["function"], row["topic"], row["original_offset"]) == ("accept", "order.placed", position["offset"])
    assert row["error_message"] == "an order below nothing"
    assert row["key"] == json.loads(ORDER)["order_id"]
    assert row["key"] in sixfold.run_ok("dlq", "list")
    assert sixfold.json("dlq", "list") == sixfold.json("dlq", "list", "accept") == [row], "also without an app"
    details = sixfold.json(*app, "dlq", "show", "accept", str(row["offset"]))
    assert details["event"]["data"]["amount_cents"] == -5
    assert "PermanentError" in details["error_stack"]
    assert "dlq list" in sixfold.run_failing(*app, "dlq", "show", "accept", "7", code=2)
    assert "no unhandled dead letter 7" in sixfold.run_failing(*app, "dlq", "redrive", "accept", "7", code=2)
    redriven = sixfold.json("dlq", "redrive", "accept", "--all")
    assert redriven == {"function": "accept", "redriven": [0], **NO_OUTCOME}
    assert sixfold.json(*app, "dlq", "list") == []
    assert "it was redriven or discarded since" in sixfold.run_ok(*app, "dlq", "show", "accept", "0")
    assert "nothing to run" in sixfold.run_failing("run", code=2)
    with running(sixfold, *app, "run", ready="action=dead_letter.stored"):
        pass
    [row] = sixfold.json(*app, "dlq", "list")
    assert (row["offset"], row["redrives"], row["original_offset"]) == (1, 1, position["offset"])
    assert sixfold.json(*app, "dlq", "delete", "accept", "1") == {"function": "accept", "dropped": [1]}
    assert sixfold.json(*app, "dlq", "list") == []
    assert len(sixfold.json(*app, "dlq", "list", "--all")) == 2


@pytest.mark.slow
@pytest.mark.parametrize("command", ["status", "status accept", "doctor --port 0", "APP doctor --port 0 --deep"])
def test_letters_and_lag_stay_visible_while_no_process_owns_the_log(
    sixfold: Sixfold, app: list[str], command: str
) -> None:
    sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER.replace("5", "-5"))
    with running(sixfold, "run", f"{sixfold.app}:accept", ready="action=dead_letter.stored"):
        pass
    for _ in range(2):
        sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER)
    completed = sixfold.run(*command.replace("APP", " ".join(app)).split())
    output = " ".join((completed.stdout + completed.stderr).split())
    assert "accept is stopped; lag: 2" in output
    assert "dead letters wait in accept.dlq: 1" in output
    if command == "status accept":
        assert sixfold.json("status", "accept")["lag"] == 2


def build_dead_letter(record: bus.Record, function: str, topic: str) -> bus.NewRecord:
    """The dead letter of a function that no app declares."""
    declared = Function(name=function, handler=print, on=(), raw_topics=(record.topic,), retry=Retry(on_failure=topic))
    return dead_letters.to_dead_letter(declared, record, 2, ValueError("down"))


@pytest.mark.slow
def test_a_redrive_shows_the_letters_that_have_returned(
    sixfold: Sixfold, app: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sixfold.cli.dead_letters.OUTCOME_WAIT_S", 100.0)  # no outcome depends on the machine's speed
    sixfold.rewrite(sixfold.app.read_text().replace("< 0:", "< 0 and order.note not in __import__('os').environ:"))
    for name, note in (("o-1", "NEVER"), ("o-2", "FIXED")):
        data = json.dumps({"order_id": name, "amount_cents": -5, "note": note})
        sixfold.run_ok(*app, "publish", "order.placed", "--data", data)
    with running(sixfold, *app, "run", ready="ready"):
        eventually_sync(lambda: len(sixfold.json("dlq", "list")) == 2, "both have failed")
    sixfold.run_ok(*app, "topics", "create", "accept.retry")
    monkeypatch.setenv("FIXED", "1")
    with running(sixfold, *app, "run", ready="ready"):
        shown = " ".join(sixfold.run_ok(*app, "dlq", "redrive", "accept", "--all").split())
        assert "accept has handled 1 of 2. dead letters again: 1 (2)" in shown
        assert "PermanentError" in shown
        assert sixfold.json(*app, "dlq", "redrive", "accept", "2")["returned"] == [3]


@pytest.mark.slow
def test_delete_all_takes_only_the_letters_that_it_has_shown_in_a_terminal(sixfold: Sixfold) -> None:
    def add_letter(offset: int) -> None:
        letter = build_dead_letter(bus.Record("orders", 0, offset, 1, None, b"!", []), "f", "f.dlq")
        sixfold.create_topics(bus.TopicSpec(name=letter.topic, partitions=1), records=[letter])

    add_letter(0)
    add_letter(1)
    terminal, slave = pty.openpty()
    command = [sys.executable, "-m", "sixfold", "--data-dir", sixfold.data_dir, "dlq", "delete", "f", "--all"]
    with (
        subprocess.Popen(command, stdin=slave, stdout=slave, stderr=slave) as process,
        open(terminal, "r+b", 0) as screen,
    ):
        os.close(slave)
        shown = b""
        while b"[y/N]" not in shown:
            shown += screen.read(4096)
        assert (b"down" in shown, b"letters (2)" in shown) == (True, True)
        add_letter(2)
        screen.write(b"y\n")
        assert process.wait() == 0
    assert sixfold.json("dlq", "delete", "f", "--all")["dropped"] == [2], "a script is not asked"


def test_a_redrive_needs_the_code_of_a_function_that_no_worker_has_reported(sixfold: Sixfold) -> None:
    letter = build_dead_letter(bus.Record("orders", 2, 7, 1, None, b"!", []), "f", "f.dlq")
    sixfold.create_topics(bus.TopicSpec(name=letter.topic), records=[letter])
    assert "--app" in sixfold.run_failing("dlq", "redrive", "f", "--all", code=2)


def test_dead_letters_of_an_event_source_mapping_can_be_redriven(sixfold: Sixfold) -> None:
    letter = build_dead_letter(bus.Record("orders", 2, 7, 1, None, b"!", []), "u-1", "lambda.u-1.dlq")
    sixfold.create_topics(
        bus.TopicSpec(name="orders", partitions=3), bus.TopicSpec(name=letter.topic), records=[letter]
    )
    [row] = sixfold.json("dlq", "list")
    assert (row["function"], row["topic"], row["original_offset"]) == ("u-1", "orders", 7)
    redriven = sixfold.json("dlq", "redrive", "u-1", "--all")
    assert redriven == {"function": "u-1", "redriven": [0], **NO_OUTCOME}
    assert json.loads(sixfold.run_ok("tail", "u-1.retry", "--json"))["partition"] == 2, "in the partition of its number"


def test_a_skipped_letter_is_shown_with_the_command_that_forces_it(sixfold: Sixfold) -> None:
    letter = build_dead_letter(bus.Record("orders", 0, 0, 7, None, b"{}", []), "accept", "accept.dlq")
    letter = msgspec.structs.replace(letter, headers=[*letter.headers, ("sixfold_dlq_skipped", b"it is late")])
    sixfold.create_topics(bus.TopicSpec(name="accept.dlq", partitions=1), records=[letter])
    command = "dlq redrive accept 0 --out-of-order"
    assert command in sixfold.json("dlq", "list")[0]["skipped"]
    shown = " ".join(sixfold.run_ok("dlq", "show", "accept", "0").split())
    assert f"it is late. To handle it anyway: sixfold {command}" in shown
    assert sixfold.json("--app", str(sixfold.app), *command.split())["redriven"] == [0]


def test_an_invalid_event_class_is_no_internal_error(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.rewrite(sixfold.app.read_text().replace("amount_cents: int", "amount_cents: complex"))
    assert "amount_cents" in sixfold.run_failing(*app, "events", "list", code=2)


def test_a_dead_letter_without_a_value_is_read_from_its_source(sixfold: Sixfold, app: list[str]) -> None:
    letter = build_dead_letter(bus.Record("orders", 0, 0, 7, None, b'{"id": "o-1"}', []), "accept", "accept.dlq")
    headers = [*letter.headers, (dead_letters.MISSING, b"takes 9 bytes")]
    offset_header = f"{dead_letters.PREFIX}original-offset"
    deleted_source_headers = [(name, b"9" if name == offset_header else value) for name, value in headers]
    sixfold.create_topics(
        bus.TopicSpec(name="orders", partitions=1, retention_ms=None),
        bus.TopicSpec(name="accept.dlq", partitions=1),
        records=[
            bus.NewRecord("orders", letter.value, timestamp_ms=7),
            *(
                msgspec.structs.replace(letter, value=None, headers=variant)
                for variant in (headers, deleted_source_headers)
            ),
        ],
    )
    assert "value only there" in " ".join(sixfold.run_ok(*app, "dlq", "list").replace("│", " ").split())
    first = sixfold.json(*app, "dlq", "show", "accept", "0")
    assert (first["event"]["data"], first["gone"], first["missing"]) == ({"id": "o-1"}, False, "takes 9 bytes")
    second = " ".join(sixfold.run_ok(*app, "dlq", "show", "accept", "1").split())
    assert "only in orders:0:9 (it takes 9 bytes), which no longer has it" in second
    output = " ".join(sixfold.run_ok(*app, "dlq", "redrive", "accept", "--all").split())
    assert "letters sent back to accept: 1; 1 cannot be sent (1)" in output
    assert "accept does not run" in output
    assert json.loads(sixfold.run_ok("tail", "accept.retry", "--json"))["data"] == {"id": "o-1"}
    assert ' plain {"id":"o-1"}' in sixfold.run_ok("tail", "orders")


@pytest.mark.slow
def test_a_storage_node_runs_only_once(sixfold: Sixfold) -> None:
    with running(sixfold, "run", "volume.storage", "--node", "a1", ready="ready") as first:
        second = sixfold.spawn("run", "volume.storage", "--node=a1")
        assert second.returncode == 1
        assert str(first.pid) in second.stderr


def wait_for_worker(process: subprocess.Popen[str]) -> tuple[str, int]:
    """Name and process id of the next worker that runs."""
    line = re.sub(r"\x1b\[\d*m", "", read_until(process, "state=running").splitlines()[-1])
    return re.findall(r"name=(\S+)", line)[0], int(re.findall(r"pid=(\d+)", line)[0])


@pytest.mark.slow
@pytest.mark.integrity
def test_workers_share_partitions_and_restart_after_a_crash(sixfold: Sixfold, app: list[str]) -> None:
    process = sixfold.start("run", "--workers", "2", "--member-prefix", "here", str(sixfold.app))
    pids = dict([wait_for_worker(process), wait_for_worker(process)])
    assert sorted(pids) == ["here.accept.0", "here.accept.1"]
    os.kill(pids["here.accept.0"], signal.SIGKILL)
    name, pid = wait_for_worker(process)
    assert name == "here.accept.0"
    assert pid != pids[name]
    sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER, "--count", "20")
    assert wait_for_accepted(sixfold, 20) == ["o-1"] * 20
    output = terminate(process, signal.SIGINT)
    assert output.count("state=stopped") == output.count("action=ended") == 2


@pytest.mark.slow
def test_reload_runs_an_edited_function_and_survives_broken_edits(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER)  # from now on this process knows the event types
    process = sixfold.start("run", "--reload", str(sixfold.app))
    read_until(process, "ready")
    assert wait_for_accepted(sixfold, 1) == ["o-1"]
    sixfold.app.write_text(ORDERS + "\ndef broken(:\n")
    assert "SyntaxError" in read_until(process, "the running version continues")
    sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER)
    assert wait_for_accepted(sixfold, 2) == ["o-1", "o-1"]
    sixfold.app.write_text(ORDERS + "\nraise RuntimeError('at the start')\n")
    assert "at the start" in read_until(process, "waiting for a change")
    sixfold.app.write_text(ORDERS.replace("order_id=order.order_id", "order_id=order.order_id + '!'"))
    read_until(process, "ready")
    sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER)
    assert wait_for_accepted(sixfold, 3) == ["o-1", "o-1", "o-1!"]
    assert "action=ended" in terminate(process)


async def test_reload_restarts_once_for_quick_edits_of_a_source_file(tmp_path: Path) -> None:
    source = tmp_path / "orders.py"
    starts = tmp_path / "starts"
    source.write_text("number = 1")
    program = f"import time; open({str(starts)!r}, 'a').write('x'); time.sleep(60)"
    running = asyncio.create_task(run.run_reloading([sys.executable, "-c", program], [tmp_path]))

    async def wait_for_starts(count: int) -> None:
        await eventually(lambda: starts.exists() and len(starts.read_text()) >= count, f"{count} starts")

    await wait_for_starts(1)
    source.write_text("")
    await asyncio.sleep(run.DEBOUNCE_S / 4)
    source.write_text("number = 2")
    await wait_for_starts(2)
    source.unlink()
    await wait_for_starts(3)
    os.kill(os.getpid(), signal.SIGTERM)
    assert await running == 0
    assert starts.read_text() == "xxx"


def test_reload_watches_the_users_source_files_only(tmp_path: Path) -> None:
    root = tmp_path / ".hidden-itself"
    (root / "venv").mkdir(parents=True)
    (root / "venv" / "pyvenv.cfg").touch()
    sources = ["one.py", "app/two.py"]
    others = [".hidden/x.py", "venv/x.py", "venv/lib/x.py", "node_modules/x.py", "note.txt", "../x.py"]
    assert [name for name in (*sources, *others) if run.is_source(root / name, [root])] == sources


def test_reload_finds_modules_in_the_current_directory(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = sixfold.app.parent
    (directory / "no_init").mkdir()
    monkeypatch.chdir(directory)
    monkeypatch.setattr(sys, "path", [directory_name for directory_name in sys.path if directory_name])
    assert run.find_watch_roots(["orders:accept", "no_init.orders:accept"]) == [directory, directory / "no_init"]


@pytest.mark.slow
def test_the_functions_end_if_reload_is_killed(sixfold: Sixfold) -> None:
    process = sixfold.start("run", "--reload", str(sixfold.app))
    read_until(process, "ready")
    process.kill()
    assert "action=ended" in process.communicate(timeout=HANG_TIMEOUT_S)[0]


def test_a_syntax_error_is_reported_with_its_line(tmp_path: Path) -> None:
    path = tmp_path / "one.py"
    path.write_text("a = 1\ndef b(:\n")
    assert run.find_compile_error([tmp_path / "gone.py", path]).startswith(f"{path}:2: SyntaxError: ")
    path.write_text("a = 1\n")
    assert run.find_compile_error([path]) == ""


APP = """
import asyncio, os, signal, time
from pathlib import Path
from sixfold import Batch, Event, Retry, function

SEEN = Path(__file__).with_name("seen")
TWICE = Retry(attempts_max=2, backoff_s=0.01)

class Image(Event, key="name"):
    name: str

def breaks(function, image, ctx):
    with SEEN.open("a") as file:
        print(function, image.name, ctx.attempt, file=file)
    return image.name == "bomb"

@function(on=Image, retry=TWICE)
async def shrink(image: Image, ctx):
    if breaks("shrink", image, ctx):
        os.kill(os.getpid(), signal.SIGKILL)

@function(on=Image, retry=TWICE, batch=Batch(size=8, window_s=0.2, bisect=True))
def index(images: list[Image], ctx):
    if any([breaks("index", image, ctx) for image in images]):
        os.kill(os.getpid(), signal.SIGKILL)

@function(on=Image, retry=TWICE, batch=Batch(size=3, window_s=0.2, repeatable=True))
def archive(images: list[Image], ctx):
    if any([breaks(ctx.batch_id, image, ctx) for image in images]):
        os.kill(os.getpid(), signal.SIGKILL)

@function(on=Image, retry=TWICE, timeout_s=1)
async def fetch(image: Image, ctx):
    if breaks("fetch", image, ctx):
        await asyncio.gather(download())

async def download():
    time.sleep(600)

@function(on=Image, retry=TWICE, timeout_s=1)
def render(image: Image, ctx):
    if breaks("render", image, ctx):
        time.sleep(600)

@function(on=Image)
async def count(image: Image, ctx):
    breaks("count", image, ctx)
"""
IMAGES = ["a", "b", "bomb", "c", "d"]


@pytest.fixture
async def images(sixfold: Sixfold, app: list[str]) -> AsyncIterator[bus.Bus]:
    """An application and five images in one partition, one of which breaks each function."""
    sixfold.app.write_text(APP)
    async with bus.open_bus("embedded:", data_dir=sixfold.data_dir) as event_bus:
        await event_bus.create_topics([bus.TopicSpec(name="image", partitions=1)])
        lines = "\n".join(json.dumps({"name": name}) for name in IMAGES)
        await asyncio.to_thread(lambda: sixfold.run_ok(*app, "publish", "image", "--file", "-", text=lines))
        yield event_bus


def read_calls(sixfold: Sixfold, function: str) -> list[tuple[str, int]]:
    """Images that a function was called for, with the number of the attempt."""
    lines = [line.split() for line in sixfold.app.with_name("seen").read_text().splitlines()]
    return [(name, int(attempt)) for called, name, attempt in lines if called == function]


async def read_dead_letters(event_bus: bus.Bus, function: str) -> Sequence[dead_letters.DeadLetter]:
    partition = bus.TopicPartition(f"{function}.dlq", 0)
    if partition.topic not in await event_bus.topics() or not (await event_bus.offsets(partition)).end:
        return []
    async with event_bus.assign([partition]) as consumer:
        return [dead_letters.parse_dead_letter(record) for record in (await consumer.fetch())[partition]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "reason"),
    [
        ("shrink", "ended the process"),
        ("index", "ended the process"),
        ("fetch", "ended the process"),
        ("render", "timeout_s=1"),
    ],
)
@pytest.mark.integrity
async def test_an_event_that_kills_its_process_becomes_a_dead_letter(
    sixfold: Sixfold, images: bus.Bus, function: str, reason: str
) -> None:
    process = sixfold.start("run", f"{sixfold.app}:{function}", f"{sixfold.app}:count")
    letters = await eventually(lambda: read_dead_letters(images, function), "the bad image is a dead letter", 30)

    async def is_committed() -> bool:
        return not any((await images.lag(function, ["image"])).values())

    await eventually(is_committed, "the others are handled", 30)
    output = await asyncio.to_thread(terminate, process)
    assert [(letter.offset, letter.attempts) for letter in letters] == [(2, 2)], output
    assert reason in output
    calls = read_calls(sixfold, function)
    assert [attempt for name, attempt in calls if name == "bomb"] == [1, 2], calls
    assert {name for name, _ in calls} == set(IMAGES)
    assert read_calls(sixfold, "count") == [(name, 1) for name in IMAGES], "another function notices nothing"
    assert re.search(r"topic=image|image:0:2", output)


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_repeatable_batch_that_kills_its_process_stays_whole(sixfold: Sixfold, images: bus.Bus) -> None:
    process = sixfold.start("run", f"{sixfold.app}:archive")
    letters = await eventually(lambda: read_dead_letters(images, "archive"), "the batch has failed", 30)
    await asyncio.to_thread(terminate, process)
    assert [(letter.offset, letter.attempts) for letter in letters] == [(0, 2), (1, 2), (2, 2)]
    assert {letter.error_type for letter in letters} == {"sixfold.worker.failures.retry.ProcessDiedError"}
    (batch_id,) = {letter.batch.rpartition(".")[2] for letter in letters}
    assert read_calls(sixfold, batch_id) == [(name, attempt) for attempt in (1, 2) for name in IMAGES[:3]]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["run", "up --only iam --port 0 --app"])
def test_latest_includes_the_events_from_the_import_of_the_app(sixfold: Sixfold, app: list[str], command: str) -> None:
    gate = sixfold.app.with_name("gate")
    slow_app = sixfold.app.with_name("slow_orders.py")
    slow_app.write_text(
        ORDERS.replace("on=OrderPlaced", 'on=OrderPlaced, start="latest"')
        + f"import os, time\nprint('importing', flush=True)\nwhile not os.path.exists('{gate}'): time.sleep(0.01)"
    )
    sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER)
    with running(sixfold, *command.split(), str(slow_app), ready="importing") as process:
        sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER.replace("o-1", "o-2"))
        gate.touch()
        assert wait_for_accepted(sixfold, 1) == ["o-2"]
        log = terminate(process) if command == "run" else (sixfold.data_dir / "logs" / "supervisor.log").read_text()
    assert "skips the records before these offsets" in log


def test_an_app_that_exits_at_its_import_is_an_error(sixfold: Sixfold) -> None:
    sixfold.rewrite("import sys\nsys.exit(0)\n")
    assert "SystemExit" in sixfold.run_failing("run", str(sixfold.app), code=2)


@pytest.mark.slow
@pytest.mark.parametrize("signal_number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_detach_leaves_no_process(sixfold: Sixfold, signal_number: signal.Signals) -> None:
    """The output ends only when the child, which shares it, has ended too."""
    sixfold.rewrite("import threading\nthreading.Event().wait(300)\n")
    process = sixfold.start("run", "--detach", str(sixfold.app))
    read_until(process, "waiting for the functions to start")
    process.send_signal(signal_number)
    process.communicate(timeout=HANG_TIMEOUT_S)
    assert process.returncode == 128 + signal_number
