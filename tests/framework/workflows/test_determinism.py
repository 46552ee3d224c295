"""The time, randomness and I/O in a workflow's body give a warning that says what to use."""

# ruff: noqa: TID251 (these calls are the subject)
from __future__ import annotations

import asyncio
import datetime
import gc
import logging
import os
import random
import re
import secrets
import socket
import sqlite3
import subprocess
import sys
import threading
import time
import uuid
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import structlog
from tests.support.workflow_driver import Driver, Order

from sixfold import Run, step, workflow
from sixfold.workflows import determinism
from sixfold.workflows.determinism import DeterminismWarning
from sixfold.workflows.failures import StuckError


@pytest.fixture(autouse=True)
def _forget_reported_places(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(determinism, "_reported_places", set())


def read_clock() -> float:
    return time.time()


NAMED_CALLS = [
    (lambda: time.time(), r"time\(\); use run.now"),
    (lambda: time.monotonic(), "use run.now"),
    (lambda: datetime.datetime.now(datetime.UTC), r"datetime.now\(\); use run.now"),
    (lambda: [read_clock() for _ in "ab"], "use run.now"),
    (lambda: time.sleep(0), "await asyncio.sleep"),
    (lambda: random.random(), "use run.random"),
    (lambda: random.choice("ab"), "use run.random"),
    (lambda: uuid.uuid4(), r"run.uuid\(\)"),
    (lambda: os.urandom(1), "use run.random"),
    (lambda: secrets.token_hex(), "in a step|use run.random"),
    (lambda: open(os.devnull).close(), r"open\(\); do this in a step"),
    (lambda: subprocess.run(["true"], check=True), "in a step"),
    (lambda: sqlite3.connect(":memory:").close(), "in a step"),
]
METHOD_CALLS = [
    (lambda: [method() for thread in [threading.Thread()] for method in (thread.start, thread.join)], "in a step"),
    (lambda: Path(os.devnull).read_text(), "in a step"),
    (lambda: socket.socket().close(), "in a step"),
    (lambda: read_clock(), "the step read_clock directly"),
]


@pytest.mark.parametrize(("call", "advice"), NAMED_CALLS)
def test_the_declaration_warns_about_a_branch_that_has_not_run(call: Callable[[], Any], advice: str) -> None:
    async def body(order: Order, run: Run) -> None:
        if order.cents < 0:
            call()

    with pytest.warns(DeterminismWarning, match=advice) as caught:
        workflow(on=Order)(body)
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize(("call", "advice"), [*NAMED_CALLS, *METHOD_CALLS])
def test_a_running_body_warns_once_for_each_place(call: Callable[[], Any], advice: str) -> None:
    hidden = [call]

    @workflow(on=Order, steps=[read_clock] if "directly" in advice else [])
    async def flow(order: Order, run: Run) -> None:
        hidden[0]()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        Driver(flow).start()
    assert {warning.filename for warning in caught} == {__file__}
    assert len({warning.lineno for warning in caught}) == len(caught)
    assert any(re.search(advice, str(warning.message)) for warning in caught)
    assert sys.getprofile() is None


def test_a_warning_that_is_an_error_makes_the_run_stuck() -> None:
    @workflow(on=Order)
    async def flow(order: Order, run: Run) -> bool:
        return Path(os.devnull).exists()  # noqa: ASYNC240

    with pytest.raises(StuckError, match="do this in a step"):
        Driver(flow).start()


def test_steps_logs_and_the_run_itself_cause_no_warning(tmp_path: Path) -> None:
    handler = logging.FileHandler(tmp_path / "log", delay=True)
    logger = logging.Logger("workflow")  # noqa: LOG001
    logger.addHandler(handler)

    @workflow(on=Order, steps=[read_clock])
    async def flow(order: Order, run: Run) -> None:
        logger.warning("started")
        structlog.get_logger().info("started", due=run.now() + datetime.timedelta(days=1))
        run.log.info("started", choice=run.random().choice("ab"), token=run.uuid(), other=random.Random(1).random())
        await asyncio.wait_for(run.step(read_clock), 5)

    assert Driver(flow).start() == ["timer", "step read-clock"]
    handler.close()


def test_the_garbage_collector_causes_no_warning() -> None:
    @workflow(on=Order)
    async def flow(order: Order, run: Run) -> int:
        lists: list[list[int]] = [[] for _ in range(10 * gc.get_threshold()[0])]
        return len(lists)

    gc.callbacks.append(lambda phase, info: time.monotonic())  # as Hypothesis has one
    try:
        assert Driver(flow).start() == ["end completed"]
    finally:
        gc.callbacks.pop()
    assert gc.isenabled()


def test_a_declared_step_can_be_called_directly_only_outside_a_body() -> None:
    @step()
    def double(number: int) -> int:
        return number * 2

    @workflow(on=Order, steps=[double])
    async def flow(order: Order, run: Run) -> int:
        return double(1)

    assert double(2) == 4
    with pytest.raises(StuckError, match=r"double was called directly .* run\.step"):
        Driver(flow).start()
