"""A process in which no thread can run is ended."""

import subprocess
import sys

import pytest
from tests.support.timeouts import HANG_TIMEOUT_S

PROGRAM = """
import asyncio, ctypes
from sixfold.worker import lifecycle

async def hold_lock():
    with lifecycle.LoopMonitor([]):
        ctypes.PyDLL(None).pause()

lifecycle.INTERPRETER_TIMEOUT_S = 0.1
asyncio.run(hold_lock())
"""


@pytest.mark.slow
def test_a_process_is_ended_if_its_first_call_holds_the_interpreter_lock() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, timeout=HANG_TIMEOUT_S, check=False)
    assert result.returncode == 1
    assert b"Timeout" in result.stderr
