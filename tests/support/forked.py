"""Starts `python -m sixfold` without the second that its imports take, by a fork of `fork_server.py`.

The process has its own pid, streams, environment and directory. It has imported more than a new one would, and is no
child of the test. Tests of the start itself therefore turn `Sixfold.may_fork` off.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import inspect
import json
import os
import shlex
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

ENTRY_POINT = [sys.executable, "-m", "sixfold"]
START_VARIABLES = ("SIXFOLD_", "PYTHON", "OTEL_", "LD_", "LC_", "LANG", "TZ", "TMPDIR", "TERM", "COLUMNS", "NO_COLOR")
"""Prefixes of the variables that Python or an import may read."""
TITLE_BYTES_MAX = 2048
_SERVER_ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("SIXFOLD_")}


def start(command: list[str], environment: Mapping[str, str], *, errors: int, may_fork: bool) -> subprocess.Popen[str]:
    """Starts `command` with a pipe for its output. It is executed, not forked, if it has other `START_VARIABLES`."""
    has_same_variables = _select_start_variables(environment) == _select_start_variables(_SERVER_ENVIRONMENT)
    options: Any = {"env": environment, "stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": errors}
    if may_fork and has_same_variables:
        return ForkedProcess(_connect(), command, text=True, **options)
    return subprocess.Popen(command, text=True, **options)


def run_script(script: str, environment: Mapping[str, str], directory: Path | None, options: Sequence[str] = ()) -> str:
    """Returns the output of a bash script that must succeed. Its `sixfold` commands are forked, and get `options`.

    A command gets only the standard streams of the script, and none of its signals.
    """
    descriptor = _connect().fileno()
    variables = json.dumps(_select_start_variables(_SERVER_ENVIRONMENT))
    client = shlex.join([sys.executable, "-I", "-S", __file__, str(descriptor), variables, *ENTRY_POINT, *options])
    command = ["bash", "-ec", f'sixfold() {{ {client} "$@"; }}\n{script}']
    result = subprocess.run(
        command, cwd=directory, env=environment, pass_fds=[descriptor], capture_output=True, text=True
    )
    assert result.returncode == 0, f"{script}\n{result.stdout}\n{result.stderr}"
    return result.stdout


def _run_for_script(descriptor: str, variables: str, *command: str) -> int:
    with socket.socket(fileno=int(descriptor)) as channel:
        if _select_start_variables(os.environ) != json.loads(variables):
            return subprocess.call(command)
        return ForkedProcess(channel, command, env=dict(os.environ), stdin=0, stdout=1, stderr=2).wait()


def _select_start_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(START_VARIABLES)}


class ForkedProcess(subprocess.Popen[str]):
    """A command that the server has forked. It needs `env` and all three streams; `text` is its only other option."""

    def __init__(self, channel: socket.socket, command: Sequence[str], **options: Any) -> None:
        self._channel = channel
        super().__init__(command, **options)

    def _execute_child(self, *args: Any) -> None:
        base: Any = super()
        arguments = inspect.signature(base._execute_child).bind(*args).arguments
        streams = [arguments[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        request = json.dumps([arguments["args"], arguments["env"], os.getcwd()], default=os.fspath)
        self._status, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with server_end:
            socket.send_fds(self._channel, [request.encode()], [*streams, server_end.fileno()])
        base._close_pipe_fds(*(arguments[name] for name in inspect.signature(base._close_pipe_fds).parameters))
        self.pid = self._receive_number()
        assert self.pid > 1, f"the forked process has ended with {self.pid} before its command"

    def _receive_number(self) -> int:
        message = self._status.recv(32)
        assert message, "the fork server has ended; run tests/support/fork_server.py to see an error in its imports"
        return int(message)

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._status.settimeout(timeout and max(0, timeout))
            try:
                self.returncode = self._receive_number()
            except TimeoutError, BlockingIOError:
                raise subprocess.TimeoutExpired(self.args, timeout or 0) from None
            self._status.close()
        return self.returncode

    _wait = wait  # Popen calls it after Ctrl-C


@functools.cache
def _connect() -> socket.socket:
    """Starts the server, which ends with this process."""
    channel, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    # The titles of the processes overwrite the last argument. With SPT_NOENV, they leave /proc/PID/environ as it is.
    command = [sys.executable, "-P", str(Path(__file__).with_name("fork_server.py")), " " * TITLE_BYTES_MAX]
    environment = _SERVER_ENVIRONMENT | {"SPT_NOENV": "1"}
    with server_end:
        # Python's streams remember whether they are seekable, so the server's are sockets, as a command's are pipes.
        descriptor = server_end.fileno()
        server = subprocess.Popen(command, env=environment, stdin=descriptor, stdout=descriptor, stderr=descriptor)
    atexit.register(server.wait)
    atexit.register(server.kill)
    atexit.register(channel.close)
    return channel


if __name__ == "__main__":
    sys.exit(_run_for_script(*sys.argv[1:]))
