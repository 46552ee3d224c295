"""Runs the checks: reads a `Request` from standard input, and writes `Report`s to the descriptor in its argument."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import threading
from collections.abc import Iterator
from typing import BinaryIO

import msgspec

from sixfold import errors, tracebacks
from sixfold.bus import open_bus
from sixfold.files import system_file
from sixfold.process import Process
from sixfold.telemetry import logs
from sixfold_events import EventDefinitionError
from sixfold_functions.serverless.sandboxed.checks.application import Checks
from sixfold_functions.serverless.sandboxed.checks.positions import add_position
from sixfold_functions.serverless.sandboxed.checks.protocol import PROBLEMS_MAX, Report, Request

_MISSING_PACKAGE = "; released code has only the packages in its requirements.txt or pyproject.toml"
_READ_ONLY = "; the directory of released code is read-only, so write to /tmp, and keep lasting data in tables"
_WRITE_ERRORS = ("Read-only file system", "unable to open database file", "attempt to write a readonly database")
"""How the operating system and SQLite say that. Libraries wrap these errors in their own types."""


class Reporter:
    """Writes the reports. Ends the process if a check exceeds its time limit."""

    def __init__(self, output: BinaryIO) -> None:
        self._output = output
        self._lock = threading.Lock()

    def write(self, report: Report) -> None:
        problems = [logs.hide_secrets(problem, os.environ) for problem in dict.fromkeys(report.problems)]
        problems = [problem + _READ_ONLY * any(text in problem for text in _WRITE_ERRORS) for problem in problems]
        problems = [problem.encode(errors="backslashreplace").decode() for problem in problems]
        if len(problems) > PROBLEMS_MAX:
            problems[PROBLEMS_MAX:] = [f"and {len(problems) - PROBLEMS_MAX} more"]
        with self._lock:
            self._output.write(msgspec.json.encode(msgspec.structs.replace(report, problems=tuple(problems))) + b"\n")
            self._output.flush()

    @contextlib.contextmanager
    def guard(self, activity: str, timeout_s: float) -> Iterator[None]:
        """Reports an error or a timeout of the block as the failure of a check."""
        thread = threading.get_ident()

        def on_timeout() -> None:
            problem = f"{activity} did not end within {timeout_s:g} s"
            self.write(Report(problems=(add_position(problem, tracebacks.locate_running_user_code(thread)),)))
            os._exit(0)

        timer = threading.Timer(timeout_s, on_timeout)
        timer.start()
        try:
            yield
        except (errors.SixfoldError, EventDefinitionError) as error:
            advice = _MISSING_PACKAGE if isinstance(error.__cause__, ModuleNotFoundError) else ""
            self.write(Report(problems=(f"{error}{advice}",)))
        except Exception as error:
            problem = f"{activity} has failed: {type(error).__name__}: {error}"
            self.write(Report(problems=(add_position(problem, tracebacks.locate_user_code(error)),)))
        finally:
            timer.cancel()


async def _check_with_bus(checks: Checks, reporter: Reporter, timeout_s: float) -> None:
    data_dir, bus_url = system_file.locate(None, None)
    async with open_bus(bus_url, data_dir=data_dir) as bus:
        process = Process(name="checks", data_dir=data_dir, registry=checks.registry, bus=bus, topology=checks.topology)
        for activity, check in (
            ("opening and closing the resources", checks.check_resources),
            ("comparing the schemas", checks.check_schemas),
            ("reading the topics", checks.check_topics),
            ("reading the offsets", checks.check_functions),
            ("replaying the open runs", checks.check_workflows),
        ):
            with reporter.guard(activity, timeout_s):
                reporter.write(await check(process))


def main() -> None:
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=Request)
    logs.to_terminal()
    reporter = Reporter(os.fdopen(int(sys.argv[1]), "wb"))
    report = None
    with reporter.guard("the import", request.import_timeout_s):
        checks = Checks(request)
        report = checks.check_code()
        reporter.write(report)
    if report is not None and not report.problems and not request.is_import_only:
        asyncio.run(_check_with_bus(checks, reporter, request.timeout_s))
    os._exit(0)  # the code may have started threads


if __name__ == "__main__":
    main()
