"""`--shared-process`, and crashes of a process that runs several functions."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator

import httpx
import pytest
from tests.framework.cli.commands import Sixfold
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold import bus

pytestmark = pytest.mark.timeout(300)

HEAD = """
import asyncio, os, pathlib, signal, threading
from sixfold import Batch, Event, Retry, Run, function, step, workflow

ONCE = Retry(attempts_max=1)
NOTES = pathlib.Path(__file__).with_name("notes")

class Image(Event, key="name"):
    name: str
    album: str = "all"

def note(text):
    with NOTES.open("a") as file:
        print(text, file=file)

def count(text):
    return NOTES.read_text().splitlines().count(text)

async def wait_for(*texts):
    while not all(map(count, texts)):
        await asyncio.sleep(0.01)

async def work(name):
    note(f"{name} runs")
    await wait_for("crash")
    await asyncio.sleep(0.3)  # a call that is not alone would meet the next crash
    note(f"{name} done")
"""
NEIGHBORS = """
@function(on=Image, retry=ONCE)
async def single(image: Image, ctx):
    await work("single")

@function(on=Image, retry=ONCE, batch=Batch(size=8, window_s=0.01))
async def batch(images: list[Image], ctx):
    await work("batch")
"""
HANDLER = """
@function(on=Image, retry=Retry(attempts_max={attempts}), timeout_s={timeout_s})
async def harm(image: Image, ctx):
    await wait_for("single runs", "batch runs")
    note("crash")
    {statement}
"""
WORKFLOW = """
@step(retry=ONCE)
async def scan() -> None:
    await wait_for("single runs", "batch runs")
    note("crash")
    os._exit(3)

@workflow(steps=[scan], start="earliest")
async def review(image: Image, run: Run) -> None:
    await run.step(scan)
"""
KEY_BY = """
@function(on=Image, retry=ONCE, key_by={Image: "album"})
async def harm(image: Image, ctx):
    note(image.name)
    if image.name == "bomb":
        os._exit(3)
"""
HALTING = """
@function(on=Image)
async def halting(image: Image, ctx):
    ctx.table("undeclared")

@function(on=Image, retry=ONCE, timeout_s=2)
def hanging(image: Image, ctx):
    if image.name == "bomb":
        threading.Event().wait()
    note(image.name)
"""


@pytest.fixture(autouse=True)
def stop_functions(sixfold: Sixfold) -> Iterator[None]:
    yield
    sixfold.run("down")


def start(sixfold: Sixfold, source: str, *command: str) -> None:
    sixfold.rewrite(HEAD + source)
    sixfold.app.with_name("notes").touch()
    sixfold.create_topics(bus.TopicSpec(name="image", partitions=1))
    result = sixfold.spawn("--app", str(sixfold.app), *command, "--detach")
    assert result.returncode == 0, result.stderr


def publish(sixfold: Sixfold, name: str) -> None:
    sixfold.run_ok("--app", str(sixfold.app), "publish", "image", "--data", json.dumps({"name": name}))


def read_notes(sixfold: Sixfold) -> list[str]:
    return sixfold.app.with_name("notes").read_text().splitlines()


def wait_for_commit(sixfold: Sixfold, function: str, topic: str = "image") -> None:
    async def is_committed() -> bool:
        async with bus.open_bus("embedded:", data_dir=sixfold.data_dir) as event_bus:
            return not any((await event_bus.lag(function, [topic])).values())

    eventually_sync(lambda: asyncio.run(is_committed()), f"{function} has committed all events", 150)


def list_dead_letters(sixfold: Sixfold) -> list[tuple[str, int]]:
    return [(row["function"], row["attempts"]) for row in sixfold.json("--app", str(sixfold.app), "dlq", "list")]


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize(
    ("statement", "attempts", "timeout_s"),
    [
        pytest.param("os._exit(3)", 1, 60, id="exit"),
        pytest.param("os.kill(os.getpid(), signal.SIGKILL)", 4, 60, id="kill"),
        pytest.param("threading.Event().wait()", 2, 3, id="hang"),
        pytest.param("await asyncio.gather(asyncio.to_thread(os.sys.exit, 3))", 1, 60, id="exit in a task"),
    ],
)
def test_only_the_event_that_ends_a_shared_process_becomes_a_dead_letter(
    sixfold: Sixfold, statement: str, attempts: int, timeout_s: int
) -> None:
    source = NEIGHBORS + HANDLER.format(statement=statement, attempts=attempts, timeout_s=timeout_s)
    start(sixfold, source, "run", "--shared-process")
    publish(sixfold, "bomb")
    for function in ("harm", "single", "batch"):
        wait_for_commit(sixfold, function)
    assert list_dead_letters(sixfold) == [("harm", attempts)]
    assert {"single done", "batch done"} <= set(read_notes(sixfold))
    assert len(sixfold.json("status")["processes"]) == 1


@pytest.mark.slow
@pytest.mark.integrity
def test_a_step_that_ends_a_shared_process_makes_no_dead_letter(sixfold: Sixfold) -> None:
    start(sixfold, NEIGHBORS + WORKFLOW, "run", "--shared-process")
    publish(sixfold, "bomb")
    for function in ("single", "batch"):
        wait_for_commit(sixfold, function)
    assert list_dead_letters(sixfold) == []


@pytest.mark.slow
@pytest.mark.integrity
def test_a_handler_that_ends_its_process_makes_no_dead_letter_of_its_key_by(sixfold: Sixfold) -> None:
    start(sixfold, KEY_BY, "run")
    publish(sixfold, "bomb")
    publish(sixfold, "last")
    eventually_sync(lambda: "last" in read_notes(sixfold), "the next process continues")
    wait_for_commit(sixfold, "harm", "harm.by-key")
    assert list_dead_letters(sixfold) == [("harm", 1)]
    assert read_notes(sixfold) == ["bomb", "last"]


@pytest.mark.slow
def test_a_halted_function_stops_no_other_one_even_if_their_process_is_replaced(sixfold: Sixfold) -> None:
    start(sixfold, HALTING, "up", "--shared-process", "--port", "0", "--only", "iam")
    publish(sixfold, "first")
    eventually_sync(lambda: "undeclared" in sixfold.run("logs", "halting").stdout, "the function has halted")
    publish(sixfold, "bomb")
    publish(sixfold, "last")
    eventually_sync(lambda: "last" in read_notes(sixfold), "the next process continues")
    assert list_dead_letters(sixfold) == [("hanging", 1)]
    lines = sixfold.run_ok("logs", "hanging")
    assert "function=hanging" in lines
    assert "function=halting" not in lines
    assert "functions.shared" in sixfold.run_failing("stop", "functions.hanging", code=2)
    assert sixfold.json("stop", "functions.shared") == {"functions.shared": "stopped"}
    assert sixfold.json("start", "functions.shared") == {"functions.shared": "running"}


@pytest.mark.slow
def test_each_worker_runs_all_functions_and_the_port_reports_them(sixfold: Sixfold) -> None:
    start(sixfold, NEIGHBORS, "run", "--shared-process", "--workers", "2", "--port", "0", "--public-metrics")
    url = sixfold.json("status")["gateway_url"]
    with httpx.Client(base_url=url, trust_env=False, timeout=HANG_TIMEOUT_S) as client:
        eventually_sync(lambda: client.get("/readyz").is_success, "both processes are ready")
        metrics = client.get("/metrics").text
    assert 'function="single"' in metrics
    assert 'function="batch"' in metrics
    status = sixfold.json("status")
    assert len(status["processes"]) == 2
    assert [function["name"] for function in status["functions"]] == ["batch", "single"]


@pytest.mark.slow
def test_with_all_the_installed_functions_keep_their_process(sixfold: Sixfold) -> None:
    start(sixfold, NEIGHBORS, "run", "--shared-process", "--all", "--only", "git")
    installed, shared = sorted(process["name"] for process in sixfold.json("status")["processes"])
    assert installed.startswith("run.functions.")
    assert shared.startswith("run.shared-")


def test_up_leaves_a_function_out_of_the_shared_process(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.rewrite(HEAD + NEIGHBORS + HALTING)
    specs = sixfold.json(*app, "up", "--dry-run", "--shared-process", "--without", "functions.batch")
    [command] = [spec["command"] for spec in specs if spec["name"].startswith("functions.")]
    assert sorted(command[command.index("run") + 1 :]) == ["halting", "hanging", "single"]
    assert "add --app" in sixfold.run_failing("up", "--dry-run", "--shared-process", code=2)
