"""A forked command behaves as one that was executed."""

from __future__ import annotations

import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.framework.cli.commands import Sixfold, read_until
from tests.support import forked, leftovers
from tests.support.timeouts import HANG_TIMEOUT_S

pytestmark = pytest.mark.slow
PROBE = """
import atexit, os, sys
atexit.register(print, os.getcwd(), os.environ["GREETING"], sys.argv[1:], repr(sys.stdin.read()), os.listdir("/dev/fd"))
"""


@pytest.fixture
def sixfold(tmp_path: Path) -> Iterator[Sixfold]:
    sixfold = Sixfold(tmp_path / "data")
    yield sixfold
    sixfold.kill()


def test_output_and_exit_code_are_those_of_the_entry_point(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    sixfold.spawn("--version")  # starts the server
    monkeypatch.chdir(sixfold.app.parent)
    monkeypatch.setenv("GREETING", "hello")
    sixfold.rewrite(sixfold.app.read_text() + PROBE)
    args = ("--app", "orders", "events", "sample", "order.lost")
    result = sixfold.spawn(*args)
    assert (result.returncode, "hello" in result.stdout) == (2, True)
    sixfold.may_fork = False
    real = sixfold.spawn(*args)
    for completed in (real, result):
        completed.stderr = re.sub(r".* is still running\n", "", completed.stderr)  # on a busy machine
    assert vars(real) == vars(result)


@pytest.mark.parametrize(("signal_number", "code"), [(signal.SIGINT, 130), (signal.SIGKILL, -9)])
def test_a_signal_reaches_the_command(sixfold: Sixfold, signal_number: signal.Signals, code: int) -> None:
    tail = sixfold.start("--app", str(sixfold.app), "tail", "order.placed", "--follow")
    assert isinstance(tail, forked.ForkedProcess)
    read_until(tail, "waiting for the topic")
    assert list(leftovers.find_processes(sixfold.data_dir)) == [tail.pid]
    with pytest.raises(subprocess.TimeoutExpired):
        tail.wait(0.01)
    tail.send_signal(signal_number)
    assert tail.wait(HANG_TIMEOUT_S) == code


def test_a_variable_that_python_reads_at_its_start_applies(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    assert "sixfold.cli.main" in sixfold.spawn("--version").stderr
