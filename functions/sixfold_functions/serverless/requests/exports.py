"""Exports the tables of the live version before a release on one machine.

This module also is the program that writes the files. As a process of its own, it blocks no event loop, and the kernel
enforces its limits, also if its parent is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import resource
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import msgspec

from sixfold import errors
from sixfold.bus import format_client_url, open_bus
from sixfold.files import private_files
from sixfold.machine import clock as clocks
from sixfold.operations.tables import exporting, kept_exports
from sixfold.process import Process
from sixfold_functions.serverless.model import NO_STATE, TableExport, Version
from sixfold_functions.serverless.sandboxed import stored_functions
from sixfold_functions.serverless.sandboxed.stored_functions import StoredFunction

STALL_TIMEOUT_S = 60.0
"""How long no row may be read or written."""
TIMEOUT_S = 3000.0
"""For all functions of a release together. The release's step ends after an hour."""
FREE_SPACE_SHARE_MAX = 0.25
"""For an export, and for its temporary copy of the tables."""
_PROBLEM_CHARS_MAX = 500


class _Request(msgspec.Struct, frozen=True, kw_only=True):
    data_dir: str
    bus_url: str
    functions: list[StoredFunction]
    paths: dict[str, str]
    """By function."""
    stall_timeout_s: float
    timeout_s: float
    free_space_share_max: float


async def export_tables(process: Process, live: Version, number: int, started_at_ms: int) -> tuple[TableExport, ...]:
    """Exports the functions of `live` before version `number`. A failure is a result. A repeated call keeps the files."""
    from sixfold_functions.serverless.build.objects import read_manifest  # would delay the program's start

    names = [declaration.name for declaration in live.declarations]
    try:
        manifest = await read_manifest(process, live)
    except (errors.SixfoldError, OSError, msgspec.DecodeError, RecursionError) as error:
        return tuple(TableExport(function=name, problem=str(error)[:_PROBLEM_CHARS_MAX]) for name in names)
    functions = {
        stored.name: stored
        for stored in manifest.stored_functions
        if stored.name in names and stored.tables and not stored.workflow
    }
    if not functions:
        return ()

    directory = process.data_dir.absolute() / kept_exports.DIRECTORY / live.application_id
    request = _Request(
        data_dir=str(process.data_dir),
        bus_url=format_client_url(process.bus_url, process.data_dir),  # its limits must not apply to the log
        functions=list(functions.values()),
        paths={name: str(directory / kept_exports.format_name(name, started_at_ms, number)) for name in functions},
        stall_timeout_s=STALL_TIMEOUT_S,
        timeout_s=TIMEOUT_S,
        free_space_share_max=FREE_SPACE_SHARE_MAX,
    )
    try:
        private_files.make_directory(directory)
        try:
            problems = await _run_program(request)
        finally:
            await asyncio.to_thread(_delete_drafts, directory)
    except (errors.SixfoldError, OSError) as error:
        problems = dict.fromkeys(functions, str(error))
    return tuple(_describe(name, path, problems[name]) for name, path in request.paths.items())


def _describe(function: str, path: str, problem: str) -> TableExport:
    with contextlib.suppress(OSError):
        if Path(path).exists():
            return TableExport(function=function, path=path)
    return TableExport(function=function, problem=problem[:_PROBLEM_CHARS_MAX])


def _delete_drafts(directory: Path) -> None:
    for path in directory.glob(".*.jsonl.*"):
        path.unlink(missing_ok=True)


async def _run_program(request: _Request) -> dict[str, str]:
    """Returns for each function why its file is missing, in case it is."""
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-m", __name__, stdin=pipe, stdout=pipe, stderr=pipe
    )
    try:
        output, log = await child.communicate(msgspec.json.encode(request))
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        await child.wait()
    if child.returncode == -signal.SIGALRM:
        reason = (
            f"the exports of a release may take {request.timeout_s:g} s, and {request.stall_timeout_s:g} s without "
            "progress; use `sixfold tables export` before it"
        )
    else:
        last_line = log.decode(errors="replace").strip().rpartition("\n")[-1]
        reason = f"its process has ended with code {child.returncode}: {last_line}"
    problems = dict.fromkeys(request.paths, reason)
    for line in output.splitlines():
        with contextlib.suppress(msgspec.DecodeError):  # a log line
            failure = msgspec.json.decode(line, type=TableExport)
            problems[failure.function] = failure.problem
    return problems


async def _write_files(request: _Request, on_progress: Callable[[], None]) -> None:
    """Prints a `TableExport` for each failure."""
    functions = {function.name: function for function in stored_functions.rebuild(request.functions)}
    async with open_bus(request.bus_url, data_dir=Path(request.data_dir)) as bus:
        for name, path in request.paths.items():
            bytes_max = _limit_file_size(Path(path).parent, request.free_space_share_max)
            try:
                await exporting.export(bus, functions[name], Path(path), clocks.SystemClock(), on_progress)
            except errors.SixfoldError as error:
                failure = TableExport(function=name, problem=_explain(error, bytes_max))
                sys.stdout.buffer.write(msgspec.json.encode(failure) + b"\n")
                sys.stdout.flush()


def _limit_file_size(directory: Path, free_space_share_max: float) -> int:
    free_bytes = min(shutil.disk_usage(directory).free, shutil.disk_usage(tempfile.gettempdir()).free)
    bytes_max = int(free_bytes * free_space_share_max)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (bytes_max, hard_limit))
    return bytes_max


def _explain(error: errors.SixfoldError, bytes_max: int) -> str:
    if signal.SIGXFSZ in signal.sigpending():
        signal.sigwait([signal.SIGXFSZ])
        return f"it needs more than {bytes_max // 1024**2:,} MiB of disk; use `sixfold tables export` before a release"
    return NO_STATE if isinstance(error, exporting.NoStateError) else str(error)


def _main() -> None:
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=_Request)
    signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGXFSZ])  # it stays pending for `_explain`
    clock = clocks.SystemClock()
    deadline_s = clock.monotonic() + request.timeout_s

    def restart_alarm() -> None:
        if (remaining_s := deadline_s - clock.monotonic()) <= 0:
            signal.raise_signal(signal.SIGALRM)
        signal.setitimer(signal.ITIMER_REAL, min(request.stall_timeout_s, remaining_s))

    restart_alarm()
    asyncio.run(_write_files(request, restart_alarm))


if __name__ == "__main__":
    _main()
