"""Runs git in a clean environment.

Only listed variables are passed on. Configuration is passed in `GIT_CONFIG_COUNT` (git 2.31 or later), which overrides
the repository's own file. A file in a repository can therefore not enable a hook or disable a check.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from pathlib import Path

from sixfold import errors
from sixfold.capability import Problem
from sixfold.concurrency.descriptors import wait_until_ready
from sixfold.machine import platform
from sixfold_events.unique_ids import NO_PRINCIPAL, PrincipalId
from sixfold_functions.git.settings import GitSettings
from sixfold_functions.git.storage import reflog
from sixfold_functions.git.storage.errors import GitCommandError, TooLargeError

VERSION_MIN = (2, 31)
_PASSED_ON = ("PATH", "TMPDIR", "TZ", "SYSTEMROOT")
_PROTOCOL = re.compile(r"[a-z0-9.=:-]{1,200}")


class GitMissingError(errors.SixfoldError):
    """Git is not installed on this machine, or too old."""


@functools.cache
def version() -> tuple[int, int]:
    """Returns the version of the installed git. Raises GitMissingError if there is none or it is too old."""
    program = shutil.which("git")
    if program is None:
        raise GitMissingError("git is not on PATH; install git 2.31 or later (apt install git)")
    text = subprocess.run([program, "--version"], capture_output=True, text=True, check=True, timeout=30).stdout
    match = re.search(r"(\d+)\.(\d+)", text)
    installed_version = (int(match[1]), int(match[2])) if match else (0, 0)
    if installed_version < VERSION_MIN:
        raise GitMissingError(f"{program} is {text.strip()}; expected git 2.31 or later")
    return installed_version


def problems(data_dir: Path) -> Iterator[Problem]:
    """Yields a problem for `sixfold doctor` if git is missing or too old."""
    try:
        version()
    except GitMissingError as error:
        yield Problem(str(error).partition(";")[0], "install git 2.31 or later (Debian: `apt install git`)")


def build_base_environment(**extra: str) -> dict[str, str]:
    """Returns environment variables that make git run without user or system configuration, prompts and credentials."""
    inherited = {name: os.environ[name] for name in _PASSED_ON if name in os.environ}
    fixed = {
        "HOME": os.devnull,
        "LC_ALL": "C",
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_CONFIG_GLOBAL": os.devnull,
        "GIT_TERMINAL_PROMPT": "0",
        "GIT_OPTIONAL_LOCKS": "0",
    }
    return {**inherited, **fixed, **extra}


def build_serving_environment(
    repository: Path,
    settings: GitSettings,
    *,
    pusher: str = "",
    pusher_id: PrincipalId = NO_PRINCIPAL,
    options: Sequence[str] = (),
    protocol: str = "",
    may_force: bool = True,
    hooks: Path | None = None,
) -> dict[str, str]:
    """Returns the environment for `upload-pack`, `receive-pack` and `repack` in `repository`.

    `pusher`, its id and the push `options` are written to the reflog. `protocol` is the client's `Git-Protocol` header;
    an invalid one is ignored. If `may_force` is false, git rejects pushes that are not a fast-forward. Git runs
    only the hooks in the directory `hooks`.
    """
    address = reflog.encode_address(options, pusher_id)
    variables = {"GIT_COMMITTER_NAME": reflog.encode_name(pusher) or "sixfold", "GIT_COMMITTER_EMAIL": address}
    variables["GIT_NO_REPLACE_OBJECTS"] = "1"  # a pushed replace ref must not change what counts as a fast-forward
    if protocol and _PROTOCOL.fullmatch(protocol):
        variables["GIT_PROTOCOL"] = protocol
    overrides = {} if may_force else {"receive.denyNonFastForwards": "true"}
    if hooks is not None:
        overrides["core.hooksPath"] = str(hooks)
    return build_base_environment(
        **variables, **to_environment({**build_configuration(repository, settings), **overrides})
    )


def build_configuration(repository: Path, settings: GitSettings) -> dict[str, str]:
    """Returns the git settings for every command in `repository`. They override the repository's `config` file."""
    durable = {"core.fsync": "all", "core.fsyncMethod": "fsync"}  # the default method on macOS is not durable
    if version() < (2, 36):
        durable = {"core.fsyncObjectFiles": "true"}
    return {
        "safe.directory": str(repository),
        "safe.bareRepository": "all",
        **durable,
        # `git pack-refs` locks refs for a moment, and a push must wait for that. The defaults are 100 ms and 1 s.
        "core.filesRefLockTimeout": "5000",
        "core.packedRefsTimeout": "5000",
        # The objects of a push wait in an alternate of the repository itself. Listing its refs again costs a process.
        "core.alternateRefsCommand": "true",
        "transfer.hideRefs": reflog.SERVER_REFS,
        # `reflog.py` finds ref updates in the reflog. Entries never expire, because it stores offsets into the file.
        "core.logAllRefUpdates": "always",
        "gc.reflogExpire": "never",
        "gc.reflogExpireUnreachable": "never",
        "core.hooksPath": os.devnull,
        "http.receivepack": "true",
        "uploadpack.allowFilter": "true",
        # Protocol version 2 always allows this; partial clones with older versions need it.
        "uploadpack.allowAnySHA1InWant": "true",
        "receive.fsckObjects": "true",
        # Old tools wrote these harmless mistakes into histories that nobody can change. GitLab ignores them too.
        "receive.fsck.badTimezone": "ignore",
        "receive.fsck.missingSpaceBeforeDate": "ignore",
        "receive.fsck.zeroPaddedFilemode": "ignore",
        "receive.maxInputSize": str(settings.pack_bytes_max),
        # Keep the pack of a push: this needs two fsyncs instead of one per object.
        "receive.unpackLimit": "1",
        # `maintenance.py` repacks; a push must not start `git gc` in the background.
        "receive.autogc": "false",
        "gc.autoDetach": "false",
        "receive.advertisePushOptions": "true",
    }


def to_environment(values: Mapping[str, str]) -> dict[str, str]:
    """Encodes settings as `GIT_CONFIG_COUNT`, `GIT_CONFIG_KEY_n` and `GIT_CONFIG_VALUE_n`."""
    environment = {"GIT_CONFIG_COUNT": str(len(values))}
    for index, (key, value) in enumerate(values.items()):
        environment[f"GIT_CONFIG_KEY_{index}"] = key
        environment[f"GIT_CONFIG_VALUE_{index}"] = value
    return environment


# Running git.

GIT_TIMEOUT_S = 600.0
"""Timeout of a git command. A checkout of a large tree takes minutes on a slow disk."""
CHUNK_BYTES = 1 << 19
_BACKGROUND_NICENESS = 10
_CLEAN_UP_S = 2.0
_STDERR_BYTES_MAX = 2000


class GitProcess:
    """A git process in its own process group, with its pipes.

    This class does not use asyncio's subprocesses, for two reasons. uvloop starts a process for each directory in PATH
    until it finds git, which doubles the cost of a short command. uvloop also uses sockets instead of pipes, so the
    method `widen_output` could not enlarge the output pipe.
    """

    def __init__(self, child: subprocess.Popen[bytes]) -> None:
        self._child = child
        self._loop = asyncio.get_running_loop()
        self._exited = asyncio.Event()
        self._handle = platform.watch_child(child)
        self._loop.add_reader(self._handle, self._on_exit)
        for pipe in (child.stdin, child.stdout, child.stderr):
            if pipe is not None:
                os.set_blocking(pipe.fileno(), False)

    @classmethod
    @contextlib.asynccontextmanager
    async def start(
        cls,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        read_errors: bool = False,
        pass_fds: Sequence[int] = (),
    ) -> AsyncIterator[GitProcess]:
        """Starts git, and stops it at the end of the block. Git gets a moment to remove its temporary files.

        Without `read_errors`, git writes its errors to the stderr of this process.
        """
        pipe = subprocess.PIPE
        errors = pipe if read_errors else None
        with subprocess.Popen(  # noqa: ASYNC220 (it returns as soon as git is loaded)
            ["git", *arguments],
            bufsize=0,
            stdin=pipe,
            stdout=pipe,
            stderr=errors,
            env=environment,
            start_new_session=True,
            pass_fds=pass_fds,
        ) as child:
            process = cls(child)
            try:
                yield process
            finally:
                await process._stop()

    async def _stop(self) -> None:
        try:
            self.signal(signal.SIGTERM)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_CLEAN_UP_S):
                    await self.wait()
        finally:
            self.signal(signal.SIGKILL)
            self._loop.remove_reader(self._handle)
            os.close(self._handle)

    def _on_exit(self) -> None:
        self._loop.remove_reader(self._handle)
        self._exited.set()

    async def wait(self) -> int:
        """Waits for the end of the process and returns its exit code."""
        await self._exited.wait()
        return self._child.wait()

    def signal(self, signal_number: int) -> None:
        """Sends a signal to the process, if it still runs, and to everything that it started."""
        if self._child.returncode is None:
            platform.signal_group(self._child.pid, signal_number)

    def lower_priority(self) -> None:
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PGRP, self._child.pid, _BACKGROUND_NICENESS)

    def widen_output(self) -> None:
        """Enlarges the output pipe from 64 KiB to a whole chunk, so that this process wakes up less often."""
        assert self._child.stdout is not None
        platform.resize_pipe(self._child.stdout.fileno(), CHUNK_BYTES)

    async def read(self, *, errors: bool = False) -> bytes:
        """Returns the next part of the output, or of the errors; empty at the end."""
        pipe = self._child.stderr if errors else self._child.stdout
        assert pipe is not None
        # Waiting first also lets other tasks run between the parts.
        await wait_until_ready(pipe.fileno())
        return os.read(pipe.fileno(), CHUNK_BYTES)

    async def write(self, data: bytes) -> None:
        """Writes all of `data` to git's input. Raises BrokenPipeError if git has stopped reading."""
        assert self._child.stdin is not None
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[os.write(self._child.stdin.fileno(), rest) :]
            except BlockingIOError:
                await wait_until_ready(self._child.stdin.fileno(), writing=True)

    def close_input(self) -> None:
        assert self._child.stdin is not None
        self._child.stdin.close()


async def git(
    *arguments: str, extra: dict[str, str] | None = None, timeout_s: float = GIT_TIMEOUT_S, stdin: bytes = b""
) -> str:
    """Runs a git command and returns its output as text. Otherwise the same as the function `git_bytes`."""
    return (await git_bytes(*arguments, extra=extra, timeout_s=timeout_s, stdin=stdin)).decode(errors="replace")


async def git_bytes(
    *arguments: str,
    extra: dict[str, str] | None = None,
    timeout_s: float = GIT_TIMEOUT_S,
    stdin: bytes = b"",
    bytes_max: int | None = None,
    background: bool = False,
) -> bytes:
    """Runs a git command and returns its output. `extra` has further environment variables.

    A `background` command runs with a lower CPU priority. Raises GitCommandError, and TooLargeError as soon as the
    output is larger than `bytes_max`.
    """
    version()
    command_line = " ".join(arguments)
    output = bytearray()
    environment = build_base_environment(**(extra or {}))
    async with GitProcess.start(arguments, environment, read_errors=True) as process:
        if background:
            process.lower_priority()
        stdin_task = asyncio.create_task(_feed(process, stdin))
        stderr_task = asyncio.create_task(_read_stderr(process))
        try:
            async with asyncio.timeout(timeout_s):
                while chunk := await process.read():
                    output += chunk
                    if bytes_max is not None and len(output) > bytes_max:
                        raise TooLargeError(f"git {command_line} printed more than {bytes_max} bytes; ask for less")
                stderr = await stderr_task
                code = await process.wait()
        except TimeoutError:
            raise GitCommandError(
                f"git {command_line} took more than {timeout_s:.0f} s; check whether the disk is slow"
            ) from None
        finally:
            stdin_task.cancel()
            stderr_task.cancel()
            await asyncio.wait([stdin_task, stderr_task])
    if code:
        raise GitCommandError(f"git {command_line} failed with exit code {code}: {stderr}")
    return bytes(output)


async def _feed(process: GitProcess, data: bytes) -> None:
    with contextlib.suppress(BrokenPipeError):
        await process.write(data)
    process.close_input()


async def _read_stderr(process: GitProcess) -> str:
    tail = b""
    while chunk := await process.read(errors=True):
        tail = (tail + chunk)[-_STDERR_BYTES_MAX:]
    return tail.decode(errors="replace").strip()
