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
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import structlog
from tests.support import forked
from tests.support.timeouts import HANG_TIMEOUT_S, TIMEOUT_FACTOR

from sixfold import bus
from sixfold.cli import main
from sixfold.machine.clock import Clock
from sixfold.telemetry import logs
from sixfold_functions.shared.root_key import root_key
from sixfold_functions.shared.root_key.seals import key_file, seal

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
    may_fork = True
    """False in tests of the start itself: `spawn` and `start` then execute the real entry point."""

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
        return [*forked.ENTRY_POINT, "--data-dir", str(self.data_dir)]

    @property
    def environment(self) -> dict[str, str]:
        return {name: value for name, value in os.environ.items() if not name.startswith("SIXFOLD_")}

    def run(self, *args: str, text: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command in this process."""
        _log_to_standard_error()
        out = io.StringIO()
        err = io.StringIO()
        standard_input = io.TextIOWrapper(io.BytesIO(text.encode()))
        with (
            mock.patch.object(sys, "stdin", standard_input),
            contextlib.redirect_stdout(out),
            contextlib.redirect_stderr(err),
        ):
            try:
                main.main(["--data-dir", str(self.data_dir), *args])
                code: Any = 0
            except SystemExit as end:
                code = end.code or 0
        return subprocess.CompletedProcess(args, code, out.getvalue(), err.getvalue())

    def spawn(self, *args: str, timeout_s: float = 60) -> subprocess.CompletedProcess[str]:
        """Run a command in its own process, which is forked after the imports."""
        with self._start_process(args, errors=subprocess.PIPE) as process:
            try:
                output, errors = process.communicate(timeout=timeout_s * TIMEOUT_FACTOR)
            finally:
                process.kill()
        return subprocess.CompletedProcess(process.args, process.returncode, output, errors)

    def _start_process(self, args: Sequence[str], *, errors: int) -> subprocess.Popen[str]:
        return forked.start([*self.command, *args], self.environment, errors=errors, may_fork=self.may_fork)

    def run_ok(self, *args: str, text: str = "") -> str:
        """Output of a command that must succeed."""
        result = self.run(*args, text=text)
        assert result.returncode == 0, f"{args}: {result.returncode}\n{result.stdout}\n{result.stderr}"
        return result.stdout

    def json(self, *args: str, text: str = "") -> Any:
        return json.loads(self.run_ok(*args, "--json", text=text))

    def run_failing(self, *args: str, code: int, text: str = "") -> str:
        """Error of a command that must fail with `code` and without a traceback."""
        result = self.run(*args, text=text)
        assert result.returncode == code, f"{args}: {result.returncode}\n{result.stdout}\n{result.stderr}"
        assert result.stdout == ""
        assert "Traceback" not in result.stderr
        return result.stderr

    def create_topics(
        self, *topics: bus.TopicSpec, records: Sequence[bus.NewRecord] = (), clock: Clock | None = None
    ) -> None:

        async def work() -> None:
            async with bus.open_bus("embedded:", data_dir=self.data_dir, clock=clock) as event_bus:
                await event_bus.create_topics(topics)
                await event_bus.publish(records)

        asyncio.run(work())

    def start(self, *args: str, errors: int = subprocess.STDOUT) -> subprocess.Popen[str]:
        process = self._start_process(args, errors=errors)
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
        logs.to_terminal(level=logging.WARNING, include_stdlib=False)


def read_until(process: subprocess.Popen[str], marker: str) -> str:
    """Output of a process up to a line with `marker`."""
    assert process.stdout is not None
    lines: list[str] = []
    for line in process.stdout:
        lines.append(line)
        if marker in line:
            return "".join(lines)
    raise AssertionError(f"ended without {marker!r}:\n{''.join(lines)}")


def terminate(process: subprocess.Popen[str], signal_number: signal.Signals = signal.SIGTERM) -> str:
    """The rest of the output of a process that a signal ends, which must go well."""
    process.send_signal(signal_number)
    output, _ = process.communicate(timeout=HANG_TIMEOUT_S)
    assert process.returncode == 0, output
    return output


@contextlib.contextmanager
def running(sixfold: Sixfold, *args: str, ready: str) -> Iterator[subprocess.Popen[str]]:
    """Run a command during the block, from the line with `ready` on."""
    process = sixfold.start(*args)
    try:
        read_until(process, ready)
        yield process
    finally:
        process.terminate()
        try:
            process.communicate(timeout=HANG_TIMEOUT_S)
        finally:
            process.kill()


def protect_root_key(sixfold: Sixfold) -> Path:
    """Create a root key that a backup accepts. Returns the directory that `CREDENTIALS_DIRECTORY` must name."""
    directory = sixfold.data_dir.parent
    (directory / key_file.NAME).touch(0o600)
    (directory / key_file.NAME).write_bytes(bytes(range(32)))
    credential = key_file.CredentialSeal()
    credential.open(seal.UnsealSecret(credentials=directory))
    root_key.create(sixfold.data_dir, seal=credential)
    return directory
