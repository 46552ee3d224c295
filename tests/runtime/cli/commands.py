"""Calls `sixfold` like a user."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import structlog

from sixfold import bus
from sixfold.cli import main
from sixfold.telemetry import logs
from sixfold_functions.root_key import root_key
from sixfold_functions.root_key.seals import key_file, seal

POLL_S = 0.2
ORDER = '{"order_id": "o-1", "amount_cents": 5}'
ORDERS = '''
from sixfold import Context, Event, PermanentError, function


class OrderPlaced(Event, key="order_id"):
    """An order."""

    order_id: str
    amount_cents: int
    note: str = ""


class OrderAccepted(Event, key="order_id"):
    """An order that was taken."""

    order_id: str


@function(on=OrderPlaced, emits=[OrderAccepted])
async def accept(order: OrderPlaced, ctx: Context) -> str:
    """Take an order."""
    if order.amount_cents < 0:
        raise PermanentError("an order below nothing")
    ctx.emit(OrderAccepted(order_id=order.order_id))
    return "taken"
'''


class Sixfold:
    def __init__(self, data_dir: Path) -> None:
        self.data_dir = data_dir
        self.app = data_dir.parent / "orders.py"
        self.app.write_text(ORDERS)
        self.started: list[subprocess.Popen[str]] = []
        _log_to_standard_error()  # a logger keeps the output that it was bound with

    def rewrite(self, text: str) -> None:
        """Replace the application, also for the next command in this process."""
        self.app.write_text(text)
        sys.modules.pop("orders", None)

    @property
    def command(self) -> list[str]:
        return [sys.executable, "-m", "sixfold", "--data-dir", str(self.data_dir)]

    @property
    def environment(self) -> dict[str, str]:
        return {name: value for name, value in os.environ.items() if not name.startswith("SIXFOLD_")}

    def run(self, *words: str, text: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command in this process, because a new process costs a second."""
        _log_to_standard_error()
        out, problems = io.StringIO(), io.StringIO()
        standard_input = io.TextIOWrapper(io.BytesIO(text.encode()))
        with (
            mock.patch.object(sys, "stdin", standard_input),
            contextlib.redirect_stdout(out),
            contextlib.redirect_stderr(problems),
        ):
            try:
                main.main(["--data-dir", str(self.data_dir), *words])
                code: Any = 0
            except SystemExit as end:
                code = end.code or 0
        return subprocess.CompletedProcess(words, code, out.getvalue(), problems.getvalue())

    def spawn(self, *words: str, timeout_s: float = 60) -> subprocess.CompletedProcess[str]:
        command = [*self.command, *words]
        return subprocess.run(
            command, capture_output=True, text=True, timeout=timeout_s, check=False, env=self.environment
        )

    def good(self, *words: str, text: str = "") -> str:
        """Output of a command that must succeed."""
        done = self.run(*words, text=text)
        assert done.returncode == 0, f"{words}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def json(self, *words: str, text: str = "") -> Any:
        return json.loads(self.good(*words, "--json", text=text))

    def bad(self, *words: str, code: int, text: str = "") -> str:
        """Error of a command that must fail with `code` and without a traceback."""
        done = self.run(*words, text=text)
        assert done.returncode == code, f"{words}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        assert done.stdout == ""
        assert "Traceback" not in done.stderr
        return done.stderr

    def make(self, *topics: bus.TopicSpec, records: Sequence[bus.NewRecord] = ()) -> None:

        async def work() -> None:
            async with bus.open_bus("embedded:", data_dir=self.data_dir) as opened:
                await opened.create_topics(topics)
                await opened.publish(records)

        asyncio.run(work())

    def start(self, *words: str, errors: int = subprocess.STDOUT) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [*self.command, *words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            env=self.environment,
        )
        self.started.append(process)
        return process

    def kill(self) -> None:
        """Kill what was started and still runs."""
        for process in self.started:
            with process:
                process.kill()


def _log_to_standard_error() -> None:
    """Otherwise what runs beside a command logs to that command's standard output."""
    if not structlog.is_configured():
        logs.to_terminal(level=logging.WARNING, everything=False)


def until(process: subprocess.Popen[str], words: str) -> str:
    """Output of a process up to a line with `words`."""
    assert process.stdout is not None
    lines: list[str] = []
    for line in process.stdout:
        lines.append(line)
        if words in line:
            return "".join(lines)
    raise AssertionError(f"ended without {words!r}:\n{''.join(lines)}")


def end(process: subprocess.Popen[str], number: signal.Signals = signal.SIGTERM) -> str:
    """The rest of the output of a process that a signal ends, which must go well."""
    process.send_signal(number)
    said, _ = process.communicate(timeout=60)
    assert process.returncode == 0, said
    return said


@contextlib.contextmanager
def running(sixfold: Sixfold, *words: str, ready: str) -> Iterator[subprocess.Popen[str]]:
    """Run a command during the block, from the line with `ready` on."""
    process = sixfold.start(*words)
    try:
        until(process, ready)
        yield process
    finally:
        process.terminate()
        try:
            process.communicate(timeout=60)
        finally:
            process.kill()


def eventually(check: Callable[[], Any], what: str) -> Any:
    """First true answer of `check`, which calls a command."""
    deadline = time.monotonic() + 150  # noqa: TID251 (the test's own time)
    while not (found := check()):
        assert time.monotonic() < deadline, what  # noqa: TID251
        time.sleep(POLL_S)
    return found


def protect_root_key(sixfold: Sixfold) -> Path:
    """Create a root key that a backup accepts. Returns the folder that `CREDENTIALS_DIRECTORY` must name."""
    folder = sixfold.data_dir.parent
    (folder / key_file.NAME).touch(0o600)
    (folder / key_file.NAME).write_bytes(bytes(range(32)))
    credential = key_file.CredentialSeal()
    credential.open(seal.UnsealSecret(credentials=folder))
    root_key.create(sixfold.data_dir, seal=credential)
    return folder
