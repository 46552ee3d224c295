"""`sixfold run` in a pod, with an event that needs more memory than the container has."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.conftest import missing
from tests.framework.cli.commands import Sixfold
from tests.support import pods
from tests.support.waiting import eventually_sync

from sixfold.supervisor import container_memory
from sixfold.telemetry import logs
from sixfold_functions.pipeline.build.processes import list_descendants

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(600)]

HEAD = """
import asyncio, os
from sixfold import Batch, Event, Retry, function

class Image(Event, topic="NAME", key="name"):
    name: str
"""
GROWING = """
@function(name="NAME-harm", on=Image, retry=Retry(attempts_max=2))
async def harm(image: Image, ctx):
    pixels = b"x" * (400 << 20)
    await asyncio.Event().wait()

@function(name="NAME-slow", on=Image, retry=Retry(attempts_max=1))
async def slow(image: Image, ctx):
    await asyncio.Event().wait()
"""
KILLING = """
@function(name="NAME-harm", on=Image, OPTIONS)
async def harm(image, ctx):
    ctx.log.info("harm", action="test.harm")
    await asyncio.Event().wait()

@function(name="NAME-slow", on=Image)
async def slow(image: Image, ctx):
    ctx.log.info("slow", action="test.slow")
    await asyncio.sleep(float(os.environ["SLOW_S"]))
    ctx.log.info("done", action="test.done")
"""


class Container:
    """Its data directory outlasts its processes. Its topic has one event."""

    def __init__(self, sixfold: Sixfold, bus_url: str, source: str) -> None:
        self.name = f"t{uuid.uuid4().hex[:8]}"
        self._sixfold = sixfold
        self._options = ("--bus", bus_url, "--app", str(sixfold.app))
        sixfold.rewrite((HEAD + source).replace("NAME", self.name))
        sixfold.run_ok(*self._options, "topics", "apply")
        sixfold.run_ok(*self._options, "publish", "image", "--data", json.dumps({"name": "bomb"}))

    @contextlib.contextmanager
    def run(self, log: Path, **variables: str) -> Iterator[pods.Pod]:
        """Kills all processes after the block, as the kernel does at the limit."""
        variables |= {"KUBERNETES_SERVICE_HOST": "10.0.0.1", logs.FORMAT_VARIABLE: "json"}
        command = [*self._sixfold.command, *self._options, "run"]
        with pods.start(command, self._sixfold.environment | variables, log, log.parent) as pod:
            yield pod
            pids = list_descendants(pod.process.pid)
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in reversed(pids):
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, number)

    def wait_for_dead_letters(self) -> list[tuple[str, int]]:
        return eventually_sync(self._list_dead_letters, "a dead letter", every_s=1)

    def _list_dead_letters(self) -> list[tuple[str, int]]:
        rows = [row for row in self._sixfold.json(*self._options, "dlq", "list") if self.name in row["function"]]
        return [(row["function"].removeprefix(f"{self.name}-"), row["attempts"]) for row in rows]


def wait_for_logs(pod: pods.Pod, *actions: str) -> None:
    eventually_sync(lambda: all(map(pod.find_logs, actions)), f"the log has {actions}", pods.START_S)


def test_a_pod_kills_only_its_largest_process_below_the_limit(
    sixfold: Sixfold, kafka_bootstrap: str, tmp_path: Path
) -> None:
    if container_memory._read_limit_bytes() < 1 << 60:
        missing("the limit of this machine's control group replaces the variable")
    container = Container(sixfold, f"kafka://{kafka_bootstrap}", GROWING)
    with container.run(tmp_path / "log", **{container_memory.LIMIT_VARIABLE: str(500 << 20)}) as pod:
        wait_for_logs(pod, "handler.died")
        assert container.wait_for_dead_letters() == [("harm", 2)]
        assert ["memory limit of 500 MiB" in line["reason"] for line in pod.find_logs("process_restarts")] == [True] * 2


@pytest.mark.parametrize("options", ["concurrency=4", "batch=Batch(size=8, window_s=0.01)"])
def test_only_the_event_that_ends_its_container_three_times_becomes_a_dead_letter(
    sixfold: Sixfold, kafka_bootstrap: str, tmp_path: Path, options: str
) -> None:
    container = Container(sixfold, f"kafka://{kafka_bootstrap}", KILLING.replace("OPTIONS", options))
    for name in ("first", "second"):
        with container.run(tmp_path / name, SLOW_S="600") as pod:
            wait_for_logs(pod, "test.harm", "test.slow")
    with container.run(tmp_path / "third", SLOW_S="4") as third:
        wait_for_logs(third, "test.harm")
    with container.run(tmp_path / "fourth", SLOW_S="0") as fourth:
        wait_for_logs(third if third.find_logs("test.done") else fourth, "test.done")
        assert container.wait_for_dead_letters() == [("harm", 3)]
        assert not fourth.find_logs("test.harm")
