"""Runs a hook's script or Ansible playbook in its own process group, with a timeout, and logs its output.

Sources: aws-codedeploy-agent, hook_executor.rb; Ansible documentation, "Ansible Configuration Settings" and
"Controlling where tasks run".
"""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import os
import pwd
import shutil
import signal
import stat
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

from sixfold.concurrency.tasks import shield
from sixfold.errors import SixfoldError
from sixfold.machine import platform
from sixfold_functions.deploy.agent import login, messages
from sixfold_functions.deploy.agent.state_directory import StateDirectory, open_pinned
from sixfold_functions.deploy.revision import assumptions
from sixfold_functions.deploy.revision.appspec import Script
from sixfold_functions.shared.programs.sandbox import build_wrapper, describe_exit, terminate, unavailable_reason

TAIL_BYTES = messages.LOG_TAIL_BYTES_MAX
LOG_BYTES_MAX = 8 << 20
"""Maximum size of a deployment's scripts.log. Later output is not stored."""
KILL_AFTER_S = 5.0
"""Time between SIGTERM and SIGKILL."""

_WAIT_FOR_GO = 'read -r go && exec "$0" "$@" </dev/null'
"""Waits for a line on standard input, then becomes the script.

This gives the agent time to start the watchdog first. If the agent dies before that, the input ends and the script
never starts.
"""
_WATCHDOG = ("/bin/sh", "-c", 'read -r ended || kill -s KILL -- "-$0"')
"""Kills a process group if its standard input ends without a line. So a script ends with the agent, even after `kill -9`."""


class ScriptError(SixfoldError):
    """A script is missing, could not start or failed. `code` is CodeDeploy's `LifecycleErrorCode`."""

    def __init__(self, code: str, script: str, problem: str) -> None:
        super().__init__(f"script {script} {problem}")
        self.code = code
        self.script = script
        self.advice: list[str] = []
        """Sentences about likely causes, and what to do."""


class ScriptLog:
    """Writes a deployment's scripts.log up to the size limit, and keeps the latest output for reports."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._file: IO[bytes] = path.open("ab")
        self._remaining_bytes = LOG_BYTES_MAX - self._file.tell()
        self._tail = b""

    def write_line(self, text: str) -> None:
        """Appends a line."""
        data = f"{text}\n".encode(errors="replace")
        self._tail = (self._tail + data)[-TAIL_BYTES:]
        if self._remaining_bytes > 0:
            self._file.write(data[: self._remaining_bytes])
            self._file.flush()
        self._remaining_bytes -= len(data)

    def tail(self) -> str:
        """Returns up to `TAIL_BYTES` bytes of the last lines that were written since the method `mark` was called."""
        whole_lines = self._tail.partition(b"\n")[2] if len(self._tail) == TAIL_BYTES else b""
        return (whole_lines or self._tail).decode(errors="ignore")

    def get_last_output(self) -> str:
        """Returns the last script's last line on stderr, and its last line on stdout if that came later.

        A program's buffered stdout often arrives after its error message.
        """
        last_lines: dict[str, str] = {}
        for line in reversed(self.tail().splitlines()):
            source, _, text = line.partition("]")
            if source not in ("[stdout", "[stderr") or "[stderr" in last_lines:
                break
            if text.strip():
                last_lines.setdefault(source, text.rstrip())
        return "; ".join(reversed(last_lines.values()))

    def mark(self) -> None:
        self._tail = b""

    def close(self) -> None:
        self._file.close()


async def run(
    directory: Path,
    name: str,
    *,
    timeout_s: float,
    environment: Mapping[str, str],
    user: str | None,
    log: ScriptLog,
    sandbox: Sequence[str] = (),
    program: Sequence[str] = (),
) -> None:
    """Runs the deployment script `name`. `directory` has the files of the revision, and is the working directory.

    `program` is the command that interprets the script; without it, the script is executed directly. `sandbox` is a
    command prefix from the function `sandbox.build_wrapper`. With this prefix, the started process is bubblewrap, which leads
    the script's process group and ends when the script ends.

    Raises ScriptError if the script is missing, cannot start, fails, exceeds `timeout_s` or leaves its output open.
    """
    path = directory / name
    uid, gid, groups = resolve_user(name, user)
    first_line = _prepare_script(directory, name, log, executable=not program)
    if uid is not None:
        _check_access(path, name, uid, groups or [])
    interpreter = program or login.find_interpreter(user, first_line)
    shell = ("/bin/sh", "-c", f"{platform.build_limit_reset_command()}; {_WAIT_FOR_GO}")
    pumps = {"stdout": _Pump(log, "stdout"), "stderr": _Pump(log, "stderr")}
    try:
        # asyncio's subprocesses are not used, because uvloop does not support process groups and users.
        process = subprocess.Popen(  # noqa: ASYNC220 (a fork, not a wait)
            [*shell, *sandbox, *interpreter, path],
            cwd=directory,
            env=dict(environment),
            stdin=subprocess.PIPE,
            stdout=pumps["stdout"].write_end,
            stderr=pumps["stderr"].write_end,
            process_group=0,
            user=uid,
            group=gid,
            extra_groups=groups,
        )
    except (OSError, ValueError) as error:
        for pump in pumps.values():
            pump.close()
        raise ScriptError("ScriptNotExecutable", name, f"could not be started: {error}") from error
    exit_future = asyncio.ensure_future(asyncio.to_thread(process.wait))
    watchdog = None
    try:
        watchdog = subprocess.Popen(  # noqa: ASYNC220
            [*_WATCHDOG, str(process.pid)], env={}, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, process_group=0
        )
        _release(process)
        for pump in pumps.values():
            pump.start()
        async with asyncio.timeout(timeout_s):
            await asyncio.gather(shield(exit_future), *(pump.ended.wait() for pump in pumps.values()))
    except TimeoutError:
        is_output_open = exit_future.done()
        await _terminate(process.pid, exit_future, sandboxed=bool(sandbox))
        if is_output_open:
            raise ScriptError(
                "ScriptTimedOut",
                name,
                f"ended, but a process that it started still has its output open after {timeout_s:g} s; "
                "redirect the output of background processes (>log 2>&1 </dev/null)",
            ) from None
        raise ScriptError("ScriptTimedOut", name, f"ran longer than {timeout_s:g} s and was stopped") from None
    except asyncio.CancelledError, OSError:
        await _terminate(process.pid, exit_future, sandboxed=bool(sandbox))
        raise
    finally:
        if watchdog is not None and exit_future.done():
            watchdog.communicate(b"ended\n")
        if process.stdin is not None:
            process.stdin.close()
        for pump in pumps.values():
            pump.close()
    if process.returncode:
        exit_description = describe_exit(process.returncode, sandboxed=bool(sandbox))
        if not program and first_line.endswith(b"\r"):
            raise ScriptError(
                "ScriptFailed", name, "failed: its lines end with CRLF, so no interpreter is found; use LF"
            )
        last_output = log.get_last_output()
        raise ScriptError("ScriptFailed", name, f"failed with {exit_description}{last_output and f': {last_output}'}")


def build_sandbox(data_dir: Path, directory: StateDirectory, archive: Path) -> tuple[str, ...]:
    """Returns the command prefix that runs a script in a sandbox, which hides `data_dir`; empty if there is no sandbox.

    The script can write to `archive` (the directory with the revision's files), and to the instance's root, home and
    /tmp directories. Raises SixfoldError if the sandbox does not work, but has worked for an earlier script of this
    system.
    """
    # A process that an earlier script left running can make the check of the sandbox fail, for example by a signal.
    marker = directory.path.parent / ".sandboxed"
    if not (reason := unavailable_reason()):
        marker.touch()
    elif marker.exists():
        raise SixfoldError(
            f"earlier scripts had a sandbox, but now {reason}. To run scripts without one, delete {marker}"
        )
    for path in (directory.home, directory.temporary):
        path.mkdir(mode=0o700, exist_ok=True)
    return build_wrapper(
        data_dir,
        directory.temporary,
        readable=[directory.role],
        writable=[archive, directory.root, directory.home],
        survives_parent=True,
    )


def read(directory: Path, name: str) -> bytes:
    """Returns the start of the script `name` in the revision's `directory`; empty if it cannot be read."""
    with contextlib.suppress(OSError, SixfoldError), open_pinned(directory / name, directory) as script:
        if script.is_file():
            with script.open("rb") as file:
                return file.read(assumptions.SCRIPT_BYTES_MAX)
    return b""


def _prepare_script(directory: Path, name: str, log: ScriptLog, *, executable: bool) -> bytes:
    """Checks that the script `name` is a file in the revision's `directory`. Returns the script's first line.

    If `executable` is true, also makes the script executable for those who may read it.
    """
    try:
        with open_pinned(directory / name, directory) as script:
            if not script.is_file():
                raise ScriptError("ScriptNotExecutable", name, "is not a file")
            mode = script.stat().st_mode
            executable_mode = mode | (mode & 0o444) >> 2
            if executable and mode != executable_mode:
                log.write_line(f"[agent]{name} was not executable; set the executable bit")
                script.chmod(executable_mode)
            with script.open("rb") as file:
                return file.read(256).partition(b"\n")[0]
    except FileNotFoundError:
        raise ScriptError("ScriptMissing", name, "is missing in the revision") from None
    except OSError as error:
        raise ScriptError("ScriptNotExecutable", name, f"cannot be executed: {error.strerror}") from None


def _check_access(script: Path, name: str, uid: int, groups: Sequence[int]) -> None:
    """Raises ScriptError if a mode keeps the user from reading the script by its absolute path."""
    for path in (*reversed(script.parents), script):
        status = path.stat()
        if status.st_uid == uid:
            shift = 6
        elif status.st_gid in groups:
            shift = 3
        else:
            shift = 0
        if not status.st_mode >> shift & (os.R_OK if path == script else os.X_OK):
            raise ScriptError(
                "ScriptNotExecutable",
                name,
                f"cannot be read by the user of `runas`, because {path} has mode {stat.S_IMODE(status.st_mode):04o}; "
                f"give others the permission {'r' if path == script else 'x'} for it",
            )


def resolve_user(name: str, user: str | None) -> tuple[int | None, int | None, list[int] | None]:
    """Returns uid, gid and supplementary groups for the script `name`. All are None for the agent's own user.

    Raises ScriptError if the script cannot run as `user`.
    """
    if user is None:
        return None, None, None
    try:
        entry = pwd.getpwnam(user)
    except KeyError:
        raise ScriptError(
            "ScriptNotExecutable", name, f"cannot run as {user!r}, which is not a user on this instance"
        ) from None
    if entry.pw_uid == os.geteuid():
        return None, None, None
    if os.geteuid() != 0:
        raise ScriptError("ScriptNotExecutable", name, f"can run as {user} only if the agent runs as root")
    return entry.pw_uid, entry.pw_gid, os.getgrouplist(user, entry.pw_gid)


def _release(process: subprocess.Popen[bytes]) -> None:
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError):
        process.stdin.write(b"go\n")
        process.stdin.flush()


async def _terminate(pid: int, exit_future: asyncio.Future[int], *, sandboxed: bool) -> None:
    """Sends SIGTERM to a script's process group, and SIGKILL at most `KILL_AFTER_S` seconds later."""
    if sandboxed:
        terminate(pid)
    elif not _send_signal(pid, signal.SIGTERM):
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(KILL_AFTER_S):
            await shield(exit_future)
    _send_signal(pid, signal.SIGKILL)
    await exit_future


def _send_signal(group: int, signal_number: int) -> bool:
    try:
        os.killpg(group, signal_number)
    except ProcessLookupError:
        return False
    return True


class _Pump:
    """Copies one output stream of a script to the log, line by line, until all processes have closed it."""

    def __init__(self, log: ScriptLog, name: str) -> None:
        self._log = log
        self._name = name
        self._read_end, self.write_end = os.pipe()
        os.set_blocking(self._read_end, False)
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._line = ""
        self._reading = False
        self.ended = asyncio.Event()

    def start(self) -> None:
        os.close(self.write_end)
        self.write_end = -1
        asyncio.get_running_loop().add_reader(self._read_end, self._on_readable)
        self._reading = True

    def _on_readable(self) -> None:
        try:
            data = os.read(self._read_end, 1 << 16)
        except BlockingIOError:
            return
        *lines, self._line = (self._line + self._decoder.decode(data, final=not data)).split("\n")
        if len(self._line) > TAIL_BYTES:
            lines.append(self._line)
            self._line = ""
        for line in lines:
            self._log.write_line(f"[{self._name}]{line}")
        if not data:
            self._finish()

    def _finish(self) -> None:
        if self._line:
            self._log.write_line(f"[{self._name}]{self._line}")
            self._line = ""
        if self._reading:
            asyncio.get_running_loop().remove_reader(self._read_end)
            self._reading = False
        self.ended.set()

    def close(self) -> None:
        if self.write_end != -1:
            os.close(self.write_end)
            self.write_end = -1
        if self._read_end != -1:
            self._finish()
            os.close(self._read_end)
            self._read_end = -1


# Playbooks run against the instance itself, with the instance's own `ansible-playbook`.

ANSIBLE = "ansible-playbook"
_ANSIBLE_OPTIONS = (
    "--connection=local",
    "--inventory=localhost,",
    # By default, Ansible uses the newest Python in PATH. That may be a version manager's shim that does not work.
    '--extra-vars={ansible_python_interpreter: "{{ ansible_playbook_python }}"}',
)
_ANSIBLE_SETTINGS = {
    "ANSIBLE_HOST_PATTERN_MISMATCH": "error",  # otherwise a play for other hosts does nothing, and succeeds
    "ANSIBLE_NOCOLOR": "true",
}


async def run_playbook(
    archive: Path,
    playbook: Script,
    *,
    environment: Mapping[str, str],
    log: ScriptLog,
    sandbox: Sequence[str],
    temporary: Path | None,
) -> None:
    """Runs an Ansible playbook as a deployment hook. `temporary` is the sandbox's directory for temporary files."""
    name = playbook.location
    if shutil.which(ANSIBLE, path=environment["PATH"]) is None:
        problem = f"needs {ANSIBLE}, which is not in the agent's PATH; install ansible-core on this instance"
        raise ScriptError("ScriptNotExecutable", name, problem)
    uid, gid, _ = resolve_user(name, playbook.runas)
    # Ansible's own temporary files are in the user's home by default, which may be missing or outside the sandbox.
    scratch = Path(tempfile.mkdtemp(prefix="sixfold-ansible-", dir=temporary))
    try:
        if uid is not None and gid is not None:
            os.chown(scratch, uid, gid)
        await run(
            archive,
            name,
            timeout_s=playbook.timeout_s,
            environment={
                **environment,
                **_ANSIBLE_SETTINGS,
                **dict.fromkeys(("ANSIBLE_LOCAL_TEMP", "ANSIBLE_REMOTE_TEMP"), str(scratch)),
            },
            user=playbook.runas,
            log=log,
            sandbox=sandbox,
            program=(ANSIBLE, *_ANSIBLE_OPTIONS, f"--extra-vars={playbook.variables}"),
        )
    finally:
        await asyncio.to_thread(shutil.rmtree, scratch, ignore_errors=True)
