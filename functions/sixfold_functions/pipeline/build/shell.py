"""Runs the commands of a build in one shell, so that `cd` and `export` persist, and writes their output to the log.

Two shells read lines from the same pipe and evaluate them. The outer one starts the inner one, which runs the commands.
If a command ends the inner one (`exit`, `set -e`), the next command gets a new one with the exported variables and the
directory of the last command that returned. The shell writes exit codes and values ("replies") to the output pipe after
a random marker, so they keep their order with the output. Variables and commands pass through the pipe only: they are
in no process list, and no program outside the sandbox is started with them.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import shlex
import signal
from collections.abc import Mapping

from sixfold import errors
from sixfold.concurrency.descriptors import wait_until_ready
from sixfold.concurrency.tasks import shield
from sixfold.machine import platform
from sixfold_functions.pipeline.build import isolation as isolations
from sixfold_functions.pipeline.build import processes
from sixfold_functions.pipeline.build.isolation import Isolation
from sixfold_functions.pipeline.build.logs import BuildLog, find_partial_suffix

GRACE_S = 5.0
"""Time between SIGTERM and SIGKILL for a command that exceeds its time limit."""
VALUE_BYTES_MAX = 8192
_DRAIN_S = 5.0
"""How long to read remaining output after the processes were killed."""
_CHUNK_BYTES = 1 << 16
# The shell reads lines from descriptor 8 and writes replies to 9. `set -x` shows nothing of this loop.
_LOOP = "exec 2>/dev/null; _newline='\n'; while IFS= read -r _line <&8; do eval \"$_line\"; done"
# Artifacts keep their modes, so these must not depend on the umask with which the system was started.
_OUTER = f"umask 022; exec 8<&0 9>&1 </dev/null; trap : TERM; {_LOOP}"
_ENDED = b"ended "
# The `/bin/sh` of Debian 12 and Ubuntu 24.04 lacks pipefail. With these options, bash treats `echo`, aliases and
# `$(…)` as that shell does.
_PIPEFAIL_SHELLS = (isolations.SHELL, "bash -O xpg_echo -O expand_aliases -O inherit_errexit")


class ShellError(errors.SixfoldError):
    """The shell could not be started, or was killed."""


class Shell:
    """The shell of one build. The method `close` ends all processes that the shell has started."""

    def __init__(self, isolation: Isolation, log: BuildLog) -> None:
        self._isolation = isolation
        self._log = log
        self._marker = f"\x1e{secrets.token_hex(12)}"
        self._replies: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._child: asyncio.subprocess.Process | None = None
        self._read_task: asyncio.Task[None] | None = None
        self._init_handle = -1
        self._program = isolations.SHELL
        self._setup = ""
        self._options = ""
        self._has_inner = False
        self.init: int | None = None
        """The first process in the sandbox or container."""

    async def start(self, *, file_bytes_max: int) -> None:
        """Starts the build's sandbox or container, with a first shell in it. Raises ShellError.

        That shell later starts a second one, which runs the build's commands.
        """
        spawn_task = asyncio.create_task(self._spawn())
        try:
            self._child = await shield(spawn_task)
        except asyncio.CancelledError:
            # asyncio would kill only the first process, and may wait for the others. `close` kills them all.
            with contextlib.suppress(OSError):
                self._child = await spawn_task
            raise
        # If the machine runs out of memory, the kernel kills a build first.
        limits = f"ulimit -c 0; ulimit -f {file_bytes_max // 512}; echo 1000 >/proc/self/oom_score_adj"
        if not self._isolation.engine:  # a container has its own limit
            limits += f"; {platform.build_limit_reset_command()}"
        try:
            await self._request(f"{limits}; {self._format_reply_command('')}")
        except ShellError:
            kind = "container" if self._isolation.engine else "sandbox"
            raise ShellError(f"the {kind} did not start; the log says why. It needs {isolations.SHELL}") from None
        if self._isolation.confined:
            self.init = await asyncio.to_thread(processes.find_init, self._isolation.run, self._child.pid)
            if self.init is None:
                raise ShellError("the build's processes are not visible; the container engine must run on this machine")
            self._init_handle = platform.open_process(self.init)

    async def _spawn(self) -> asyncio.subprocess.Process:
        # Use our own pipe: asyncio's `wait` would also wait until every process has closed asyncio's pipe.
        read_fd, write_fd = os.pipe()
        self._read_task = asyncio.create_task(self._read(read_fd))
        try:
            return await asyncio.create_subprocess_exec(
                *(*self._isolation.command, "-c", _OUTER),
                cwd="/",
                env=self._isolation.environment,
                stdin=asyncio.subprocess.PIPE,
                stdout=write_fd,
                stderr=asyncio.subprocess.STDOUT,
                start_new_session=True,
            )
        finally:
            os.close(write_fd)

    def configure(self, program: str, environment: Mapping[str, str]) -> None:
        """Sets the shell program that runs the build's commands, and their environment variables.

        The commands start in the directory with the checked-out source code.
        """
        exports = "".join(f"export {name}={_quote(value)}; " for name, value in environment.items())
        self._program = program
        self._setup = f"{exports}cd {_quote(str(self._isolation.inside / 'work'))}"

    async def enable_pipefail(self) -> bool:
        """Makes a pipe fail if any of its programs fails. Returns False if no shell can do that. Raises ShellError.

        Call it after `configure`, because it replaces the shell program.
        """
        for program in _PIPEFAIL_SHELLS:
            if await self._request(f"{program} -c 'set -o pipefail'; {self._format_reply_command('$?')}") == b"0":
                self._program = program
                self._options = "set -o pipefail; "
                return True
        return False

    async def run(
        self, command: str, *, subshell: bool = False, exits_on_error: bool = False, before: str = ":"
    ) -> int:
        """Runs a command and returns its exit code. If a signal killed it, the code is 128 plus the signal's number.

        `before` is a command that runs first and is not logged. Raises ShellError.
        """
        state = _quote(str(self._isolation.inside / "state"))
        if not self._has_inner:
            self._send(f"{self._program} -c {_quote(_LOOP)}; {self._format_reply_command(f'{_ENDED.decode()}$?')}")
            self._has_inner = True
            restore = f'if [ -e {state} ]; then . {state}; cd "$_directory"; fi'
            options = self._options + "set -e; " * exits_on_error
            if await self._request(f"{self._setup}; {restore}; {options}{self._format_reply_command('')}") != b"":
                raise ShellError(f"the shell {self._program} did not start; use an image that has it")
        # In a loop of its own, `break` and `continue` cannot reach the loop that reads the lines.
        eval_command = f"for _once in 1; do eval {_quote(command)} 2>&1 8<&- 9>&-; done"
        save_state = f'(export _directory="$PWD"; export -p) >|{state} || :'
        line = f"{before}; {f'({eval_command})' if subshell else eval_command}; _code=$?; {save_state}; {self._format_reply_command('$_code')}"
        code = (await self._request(line)).removeprefix(_ENDED)
        return int(code) if code.isdigit() and len(code) < 4 else 1

    async def read_variable(self, name: str) -> str:
        """Returns the value of a variable; empty if it has none. Raises ShellError."""
        if not self._has_inner:
            await self.run(":")
        value = await self._request(self._format_reply_command(f"=${{{name}-}}"))
        return value[1:].decode(errors="replace")

    def list_processes(self) -> list[int]:
        """Returns the processes of the build."""
        assert self._child is not None
        user = self._isolation.user
        return processes.list_descendants(self.init or self._child.pid, user.uid if user and not self.init else None)

    async def terminate(self) -> None:
        """Sends SIGTERM to the build's processes, and waits up to `GRACE_S` for the running command to end."""
        if self._has_inner:
            processes.send_signal(await asyncio.to_thread(self.list_processes), signal.SIGTERM)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._replies.get(), GRACE_S)

    async def close(self) -> None:
        """Kills all processes of the build, and returns when they are gone. May be called again."""
        close_task = asyncio.create_task(self._close())
        try:
            await shield(close_task)
        finally:
            await asyncio.gather(close_task, return_exceptions=True)

    async def _close(self) -> None:
        child = self._child
        read_task = self._read_task
        isolation = self._isolation
        self._child = self._read_task = None
        if self._init_handle >= 0:
            await _kill_init(self._init_handle)
            self._init_handle = -1
        if child is not None:
            platform.signal_group(child.pid, signal.SIGKILL)
            if self.init is None:
                await asyncio.to_thread(processes.kill_marked, isolation.run)
            if isolation.user:
                await asyncio.to_thread(isolation.user.kill_processes)
            await child.wait()
            if isolation.engine:
                await isolations.remove_container(isolation.run)
        if read_task is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(read_task, _DRAIN_S)

    def _format_reply_command(self, text: str) -> str:
        """Returns a shell command that sends `text` back to this process. The shell expands the variables in `text`."""
        return f"printf '%s%s\\0' '{self._marker}' \"{text}\" >&9"

    def _send(self, line: str) -> None:
        assert self._child is not None
        assert self._child.stdin is not None
        if not self._child.stdin.is_closing():
            self._child.stdin.write(line.encode(errors="replace") + b"\n")

    async def _request(self, line: str) -> bytes:
        self._send(line)
        reply = await self._replies.get()
        if reply is None:
            self._replies.put_nowait(None)
            raise ShellError("the build's shell was killed")
        if reply.startswith(_ENDED):
            self._has_inner = False
        return reply

    async def _read(self, source: int) -> None:
        """Reads the shell's output from the pipe `source`, and writes it to the build's log.

        The shell also prints exit codes and other values for Sixfold, each after a random marker string. These go to a
        queue and not to the log. When the pipe closes, None is added to the queue.
        """
        # Avoid `connect_read_pipe`: uvloop 0.24 closes its descriptor twice, which can close another thread's file.
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        marker = self._marker.encode()
        data = b""
        os.set_blocking(source, False)
        loop.add_reader(source, readable.set)
        try:
            while await readable.wait():
                readable.clear()
                try:
                    chunk = os.read(source, _CHUNK_BYTES)
                except BlockingIOError:
                    continue
                if not chunk:
                    break
                data += chunk
                while (start := data.find(marker)) >= 0 and (end := data.find(b"\0", start)) >= 0:
                    self._log.write(data[:start])
                    if self._replies.empty():  # only a build that prints the marker itself has more than one
                        self._replies.put_nowait(data[start + len(marker) : end])
                    data = data[end + 1 :]
                safe_length = start if start >= 0 else find_partial_suffix(data, marker)
                self._log.write(data[:safe_length])
                data = data[safe_length:][: len(marker) + 2 * VALUE_BYTES_MAX]
        finally:
            loop.remove_reader(source)
            os.close(source)
            self._replies.put_nowait(None)


def _quote(text: str) -> str:
    """Quotes `text` for the shell as one word without line breaks. Newlines become the variable `$_newline`."""
    return '"$_newline"'.join(map(shlex.quote, text.replace("\0", "").split("\n")))


async def _kill_init(handle: int) -> None:
    """Kills the first (init) process of a sandbox or container, and waits for its end.

    This process ends only after all other processes in the sandbox or container.
    """
    try:
        with contextlib.suppress(ProcessLookupError):
            platform.signal_process(handle, signal.SIGKILL)
        await wait_until_ready(handle)
    finally:
        os.close(handle)
