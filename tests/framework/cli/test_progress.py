"""A command that waits says what it waits for, and fails when the cause is permanent."""

from __future__ import annotations

import io

import pytest
from tests.framework.cli import commands
from tests.support.tree import run_detached

from sixfold.cli import progress
from sixfold.concurrency.waits import Wait
from sixfold.testing import ManualClock


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def _tick(reporter: progress.ProgressReporter, clock: ManualClock, *, seconds: int) -> None:
    for _ in range(seconds):
        reporter.tick()
        clock.advance(1)


def test_pipe_gets_current_reason_repeatedly() -> None:
    stream = io.StringIO()
    clock = ManualClock()
    reporter = progress.ProgressReporter(stream, clock)
    with Wait("starting", "a is slow") as wait:
        _tick(reporter, clock, seconds=3)
        wait.update("b is slow")
        _tick(reporter, clock, seconds=5)
    assert stream.getvalue() == "[2 s] starting: a is slow\n[7 s] starting: b is slow\n"


@pytest.mark.parametrize(("wait", "expected"), [(Wait("following", is_endless=True), "following\n"), (Wait(""), "")])
def test_stream_is_announced_once_and_prompt_never(wait: Wait, expected: str) -> None:
    stream = Terminal()
    clock = ManualClock()
    with wait:
        _tick(progress.ProgressReporter(stream, clock), clock, seconds=20)
    assert stream.getvalue() == expected


def test_output_replaces_spinner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    stream = Terminal()
    clock = ManualClock()
    reporter = progress.ProgressReporter(stream, clock)
    _tick(reporter, clock, seconds=3)
    reporter.write(stream, "result\n", is_terminal=True)
    _tick(reporter, clock, seconds=2)
    assert stream.getvalue().endswith("the command is still running\r\r\x1b[2Kresult\n")


@pytest.mark.slow
def test_request_fails_when_its_process_is_stopped(sixfold: commands.Sixfold) -> None:
    revision = sixfold.data_dir.parent / "revision"
    revision.mkdir()
    (revision / "appspec.yml").write_text("version: 0.0\nos: linux\n")
    create = ("deploy", "create", "--application", "shop", "--group", "web", "--directory", str(revision))
    with run_detached(sixfold, "--only", "deploy"):
        sixfold.run_ok("deploy", "instances", "register", "web-1", "--fleet", "web")
        sixfold.run_ok("stop", "functions")
        assert "the process functions is stopped" in sixfold.run_failing(*create, code=1)
        sixfold.run_ok("down")
    assert "no system runs" in sixfold.run_failing(*create, code=1)
