"""The parts of the checks before a release that do not depend on where the code runs."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold_functions.serverless import catalog, changes
from sixfold_functions.serverless.build.objects import read_manifest, store_object
from sixfold_functions.serverless.model import LIVE, CheckResult, Declaration, Version
from sixfold_functions.serverless.sandboxed.checks import protocol
from sixfold_functions.serverless.sandboxed.checks.protocol import Report, Request

IMPORT_TIMEOUT_S = 60.0
TIMEOUT_S = 300.0
"""The time limit of each check after the import."""
FUNCTIONS_MAX = 200
REPORT_BYTES_MAX = 8 << 20
_PROBLEM_CHARS_MAX = 2000
_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,199}", re.ASCII)

OnResult = Callable[[CheckResult], Awaitable[None]]


class Checked(NamedTuple):
    """The outcome of the checks."""

    version: Version
    """If all have passed, it has its lock or its image's digest, its manifest, its declarations and its ACLs."""
    results: tuple[CheckResult, ...]
    """Checks that could not run after a failure are missing."""


class Results:
    """Collects the results of checks, and passes each to `on_result`."""

    def __init__(self, on_result: OnResult | None) -> None:
        self._on_result = on_result
        self._results: list[CheckResult] = []

    def has_problems(self) -> bool:
        return any(result.problems for result in self._results)

    async def add(self, name: str, problems: Sequence[str] = (), detail: str = "") -> None:
        shortened = tuple(problem[:_PROBLEM_CHARS_MAX] for problem in problems[: protocol.PROBLEMS_MAX + 1])
        result = CheckResult(name=name, problems=shortened, detail=detail[:_PROBLEM_CHARS_MAX])
        self._results.append(result)
        if self._on_result is not None:
            await self._on_result(result)

    def finish(self, version: Version) -> Checked:
        return Checked(version, tuple(self._results))


def list_declarations(code: Report) -> tuple[Declaration, ...]:
    """Returns the functions in the report of the check `code`. Only the system sets their start offsets."""
    return tuple(replace(info.declaration, start_offsets=None) for info in code.functions)


async def add_manifest(process: Process, version: Version, code: Report) -> Version:
    """Stores the manifest in the report of the check `code`, and returns `version` with its digest."""
    digest = await store_object(process, version, msgspec.json.encode(code.manifest))
    return replace(version, code=replace(version.code, manifest_digest=digest))


async def build_request(
    process: Process, application: str, entry_point: str, live: Version | None, *, is_import_only: bool = False
) -> Request:
    """Returns the input of `sixfold_functions.serverless.sandboxed.checks` for a version that is to replace `live`."""
    entries = await catalog.STORE.read(process)
    aliases = [alias for alias in entries[catalog.ALIASES].values() if alias.name == LIVE]
    others = [
        entries.get_version(alias.application, number)
        for alias in aliases
        for number in alias.numbers
        if alias.application != application
    ]
    return Request(
        entry_point=entry_point,
        live=await read_manifest(process, live),
        others=[(other.application, await read_manifest(process, other)) for other in others if other],
        import_timeout_s=IMPORT_TIMEOUT_S,
        timeout_s=TIMEOUT_S,
        is_import_only=is_import_only,
    )


def compute_timeout_s(request: Request) -> float:
    """Returns the time limit of the whole process, for code that keeps it from enforcing its own limits."""
    return 2 * request.import_timeout_s + (_count_reports(request) - 1) * request.timeout_s


def parse_reports(data: bytes, request: Request, ending: str) -> list[Report]:
    """Returns the reports in the order of `protocol.NAMES`. If there are fewer, the last one has a problem.

    `ending` says how the process has ended. It becomes that problem if the process has reported none.
    """
    count = _count_reports(request)
    reports = []
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        for line in data.splitlines()[:count]:
            reports.append(msgspec.json.decode(line, type=Report))
    if len(reports) < count and not (reports and reports[-1].problems):
        reports.append(Report(problems=(ending,)))
    return reports


def _count_reports(request: Request) -> int:
    return 1 if request.is_import_only else len(protocol.NAMES)


async def check_names(process: Process, version: Version, code: Report) -> list[str]:
    """Returns a problem for each function that would share its consumer group with another one.

    `code` is the report of the check `code`, which has their positions.
    """
    functions = version.declarations
    if not 0 < len(functions) <= FUNCTIONS_MAX:
        return [f"expected 1 to {FUNCTIONS_MAX} functions, found {len(functions)}; split the application"]
    entries = await catalog.STORE.read(process)
    owners = {
        name: f"the application {name}" for name, item in entries[catalog.APPLICATIONS].items() if item.kind == "lambda"
    }
    owners |= {
        name: f"the application {owner}"
        for name, owner in changes.map_functions(entries).items()
        if owner != version.application
    }
    owners |= dict.fromkeys(await asyncio.to_thread(_list_built_in_names), "Sixfold")
    owners |= {function.name: "Sixfold" for function in functions if function.name.startswith("serverless.")}
    positions = {info.declaration.name: info.position for info in code.functions}
    problems = []
    for function in functions:
        position = f" ({positions[function.name]})" if positions.get(function.name) else ""
        if not _NAME.fullmatch(function.name):
            problems.append(f"{function.name!r} is not a valid name of a function{position}")
        elif function.name in owners:
            problems.append(
                f"{owners[function.name]} has a function {function.name}; rename yours with name={position}"
            )
    return problems


def _list_built_in_names() -> list[str]:
    installed = load_catalog()
    return [*installed.functions, *installed.services]
