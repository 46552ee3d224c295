"""`python -m bench.mutants REVISION`: how many faults the tests of this checkout catch, and those of a revision.

A mutant is one small change in a function that has the same name and body in both builds. Each build runs its quick
tests on it, without those that need Kafka. `related` chooses the test files and their order. No test starts after
BUDGET_CPU_S; if only one build has caught the mutant by then, the other one gets EXTRA_CPU_S more. A mutant is caught if
a test fails or hangs, then passes alone without it, then fails alone with it.

Limits: a test that the budget does not reach may catch a survivor, so both counts are lower bounds. A survivor may be
harmless. Functions that were changed or renamed are never drawn.

A mutant may delete or kill the wrong thing. So the tests run on a copy, in a sandbox that sees the machine read-only.
This file is also the pytest plugin there; it imports nothing of `bench` at the top, as the revision has its own.
"""

from __future__ import annotations

import argparse
import ast
import collections
import copy
import json
import random
import re
import resource
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import pytest

SOURCES = ("events", "functions", "runtime")
QUICK = "not slow and not containers and not kafka"
BUDGET_CPU_S = 20.0
"""For one mutant in one build, with all processes that the tests start."""
EXTRA_CPU_S = 40.0
"""So that a difference between the builds seldom comes from the order of their tests."""
TEST_CPU_S = 10.0
"""A test that needs more hangs, or is not quick."""
TEST_WALL_S = 900.0
"""For a hang that pytest's own timeout does not end."""
FALSE_ALARMS_MAX = 5
MEMORY_BYTES_MAX = 4 << 30
SAMPLE_S = 0.5
WORK = Path("/tmp/mutants")
"""Where the sandbox sees the plugin, its plan and its log."""
PAIRS = (
    *((ast.Eq, ast.NotEq), (ast.Lt, ast.GtE), (ast.Gt, ast.LtE), (ast.In, ast.NotIn), (ast.Is, ast.IsNot)),
    *((ast.And, ast.Or), (ast.Add, ast.Sub)),
)
OPPOSITE: dict[type, type] = {one: other for pair in PAIRS for one, other in (pair, pair[::-1])}
resumed = threading.Event()
"""Set when this process continues after a pause."""


class Change(NamedTuple):
    operator: str
    node: ast.expr | ast.AugAssign
    text: str


class Function(NamedTuple):
    path: str
    name: str
    changes: list[Change]


def changes(node: ast.AST) -> Iterator[Change]:
    """Yield every mutation in `node`. The order depends only on the syntax tree."""
    match node:
        case ast.JoinedStr():
            return  # Python 3.11 has no exact positions inside f-strings
        case ast.Compare(ops=[first, *rest]):
            flipped = ast.Compare(node.left, [OPPOSITE[type(first)](), *rest], node.comparators)
            yield Change("comparison", node, f"({ast.unparse(flipped)})")
        case ast.BoolOp() | ast.BinOp() | ast.AugAssign() if type(node.op) in OPPOSITE:
            swapped = copy.copy(node)
            swapped.op = OPPOSITE[type(node.op)]()
            text = ast.unparse(swapped) if isinstance(node, ast.AugAssign) else f"({ast.unparse(swapped)})"
            yield Change("and/or" if isinstance(node, ast.BoolOp) else "plus/minus", node, text)
        case ast.Constant(value=int(number)) if not isinstance(number, bool):
            yield Change("constant", node, str(number + 1))
        case ast.If() | ast.IfExp() | ast.While():
            yield Change("condition", node.test, f"(not ({ast.unparse(node.test)}))")
        case ast.Return(value=ast.expr() as value) if ast.unparse(value) != "None":
            yield Change("return", value, {"True": "False", "False": "True"}.get(ast.unparse(value), "None"))
    for child in ast.iter_child_nodes(node):
        yield from changes(child)


def functions(sources: Mapping[str, str]) -> dict[str, Function]:
    """Return the functions and methods by name and body, without copies and those of fewer than three statements."""
    found = collections.defaultdict(list)
    for path, source in sources.items():
        body = ast.parse(source).body
        for function in (*body, *(member for each in body if isinstance(each, ast.ClassDef) for member in each.body)):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                _strip(function)
                tree = ast.Module(function.body, [])
                if sum(isinstance(node, ast.stmt) for node in ast.walk(tree)) >= 3 and (possible := [*changes(tree)]):
                    found[f"{function.name} {ast.dump(tree)}"].append(Function(path, function.name, possible))
    return {key: same[0] for key, same in found.items() if len(same) == 1}


def _strip(function: ast.AST) -> None:
    for node in ast.walk(function):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            node.returns, node.body = None, node.body[ast.get_docstring(node) is not None :]
        elif isinstance(node, ast.arg | ast.AnnAssign):
            node.annotation = ast.Constant(None)


def draw(new: Mapping[str, Function], old: Mapping[str, Function], seed: int) -> list[tuple[str, int]]:
    """Return the shared functions in random order, each with the index of one change.

    Each function has its own generator, so a commit that changes other functions does not change its mutant.
    """
    drawn = []
    for key in new.keys() & old.keys():
        chance, operators = random.Random(f"{seed} {key}"), [change.operator for change in new[key].changes]
        place, chosen = chance.random(), chance.choice(sorted(set(operators)))
        drawn.append((place, key, chance.choice([index for index, each in enumerate(operators) if each == chosen])))
    return [(key, index) for _, key, index in sorted(drawn)]


def mutate(source: str, change: Change) -> str:
    """Return `source` with the change; the text around it stays as it is."""
    node, lines = change.node, source.encode().splitlines(keepends=True)
    start = len(b"".join(lines[: node.lineno - 1])) + node.col_offset
    end = len(b"".join(lines[: (node.end_lineno or 0) - 1])) + (node.end_col_offset or 0)
    return (source.encode()[:start] + change.text.encode() + source.encode()[end:]).decode()


def related(function: Function, tests: Mapping[str, str]) -> list[str]:
    """Return the test files for a function, those with most points first.

    A file gets four points if it imports the module, one if it imports from the module's package, and one for each word
    that its path shares with the module's path. A file without points is left out. The others get two more if they name
    the function. Among equals, the file that has more words of the function's code comes first.
    """
    *package, module = Path(function.path).with_suffix("").parts[1:]
    prefix = rf"(?:from|import) {re.escape('.'.join(package))}"
    path_words = _words(" ".join([*package[1:], module])) - {"init"}
    code_words = _words(" ".join([function.name, *(change.text for change in function.changes)]))
    ranked = []
    for path, text in tests.items():
        points = 4 * bool(re.search(rf"{prefix}(?:\.| import (?:\([^)]*|.*)\b){module}\b", text))
        points += bool(re.search(rf"{prefix}\b", text)) + len(path_words & _words(path))
        if points:
            points += 2 * bool(re.search(rf"\b{function.name}\(", text))
            ranked.append((-points, -len(code_words & _words(text)), path))
    return [path for *_, path in sorted(ranked)]


def _words(text: str) -> set[str]:
    return {word.removesuffix("s") for word in re.findall(r"[a-z]{3,}", text.lower())}


def pytest_collection() -> bool:
    """Collect nothing at the start: files that are never reached must not use the budget."""
    return True


def pytest_runtestloop(session: pytest.Session) -> bool:
    """Run the planned tests until one fails, and log each step before it begins."""
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    targets, skipped = json.loads((WORK / "plan").read_text())
    with (WORK / "log").open("a", buffering=1) as log:
        for target in targets:
            print(target, file=log)
            found = session.perform_collect([target.partition("::")[0]])
            items = [
                item
                for item in found
                if isinstance(item, pytest.Function) and "kafka_found" not in item.fixturenames
                if item.nodeid not in skipped and target in (item.nodeid, item.nodeid.partition("::")[0])
            ]
            for item, following in zip(items, [*items[1:], None], strict=False):
                if session.testsfailed or (WORK / "stop").exists():
                    break
                print(item.nodeid, file=log)
                item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
            if session.testsfailed:
                return True
            if (WORK / "stop").exists():
                break
        (WORK / "passed").touch()
    return True


class Run(NamedTuple):
    steps: list[str]
    """The files and tests that began. If the run did not pass, the last one failed or hung."""
    passed: bool
    cpu_s: float
    failure_cpu_s: float
    """The part of `cpu_s` that the failed step used."""


@dataclass
class Build:
    home: Path
    """The checkout. The sandbox shows `copy` at this path, so its virtual environment imports the copy."""
    copy: Path
    unreliable: set[str] = field(default_factory=set)
    cpu_s: float = 0.0

    def read(self, pattern: str, *folders: str) -> dict[str, str]:
        paths = sorted(path for folder in folders for path in (self.copy / folder).rglob(pattern))
        return {str(path.relative_to(self.copy)): path.read_text() for path in paths}

    def command(self, work: Path, mutant: Mapping[str, str]) -> list[str | Path]:
        """Write the mutated files to `work`. Return the command that starts the build's Python in the sandbox."""
        venv = self.home / ".venv"
        command: list[str | Path] = ["bwrap", "--die-with-parent", "--unshare-pid", "--unshare-net"]
        command += ["--ro-bind", "/", "/", "--dev", "/dev", "--proc", "/proc", "--tmpfs", "/tmp", "--bind", work, WORK]
        command += ["--bind", self.copy, self.home, "--ro-bind", venv, venv, "--chdir", self.home]
        for path, source in mutant.items():
            (work / "mutant").write_text(source)
            command += ["--ro-bind", work / "mutant", self.home / path]
        for name in ("CI", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "SIXFOLD_TEST_KAFKA", "TMPDIR"):
            command += ["--unsetenv", name]
        return [*command, "--setenv", "SIXFOLD_TEST_PATIENCE", "3", venv / "bin" / "python"]

    def run(
        self, targets: list[str], mutant: Mapping[str, str], skipped: set[str], budget_s: float, hang_s: float
    ) -> Run:
        """Run tests until one fails or the budget is spent. A run that was paused is repeated."""
        while True:
            resumed.clear()
            with tempfile.TemporaryDirectory(prefix="sixfold-mutant-") as name:
                work = Path(name)
                shutil.copy(__file__, work / "mutants.py")
                (work / "plan").write_text(json.dumps([targets, sorted(skipped)]))
                (work / "log").write_text(f"{targets[0]}\n")  # a mutant may break pytest's start
                arguments = ["-m", "pytest", "-o", f"pythonpath=. {WORK}", "-p", "mutants", "-m", QUICK]
                run = watch([*self.command(work, mutant), *arguments], work, budget_s, hang_s)
            self.cpu_s += run.cpu_s
            if not resumed.is_set():
                return run

    def judge(self, function: Function, change: Change, done: set[str], left_s: float) -> tuple[bool, str]:
        """Return whether a test catches the mutant, and which test or why none. Skips and extends `done`."""
        mutant = {function.path: mutate((self.copy / function.path).read_text(), change)}
        files, alarms = related(function, self.read("test_*.py", "tests")), 0
        while left_s > 0 and alarms < FALSE_ALARMS_MAX and (files := [f for f in files if f not in self.unreliable]):
            run = self.run(files, mutant, done | self.unreliable, left_s, TEST_CPU_S)
            left_s, last = left_s - run.cpu_s + run.failure_cpu_s, run.steps[-1]
            done |= {step for step in run.steps if "::" in step}
            if run.passed:
                break
            if not self.run([last], {}, set(), TEST_CPU_S, TEST_CPU_S).passed:
                self.unreliable.add(last)
            # Twice the limit: a test that always needs about ten seconds must not pass for a hang.
            elif not self.run([last], mutant, set(), TEST_CPU_S, 2 * TEST_CPU_S).passed:
                return True, f"caught by {last}"
            alarms, files = alarms + 1, files[files.index(last.partition("::")[0]) :]
        return False, f"survived {len(done)} tests ({alarms} false alarms{', budget spent' if left_s <= 0 else ''})"


def watch(command: list[str | Path], work: Path, budget_s: float, hang_s: float) -> Run:
    """Run pytest. Tell it to stop when the budget is spent, and kill it when a step hangs."""
    from bench.compare.__main__ import usage

    began_s = step_began_s = now_s = usage().ours_s
    logged, waited_s = 0, 0.0
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT
    ) as process:
        while process.poll() is None:
            time.sleep(SAMPLE_S)
            now_s, waited_s = max(now_s, usage().ours_s), waited_s + SAMPLE_S
            if (size := (work / "log").stat().st_size) > logged:
                logged, step_began_s, waited_s = size, now_s, 0
            if now_s - began_s >= budget_s:
                (work / "stop").touch()
            if now_s - step_began_s > hang_s or waited_s > TEST_WALL_S:
                process.kill()
    passed = (work / "passed").exists()
    return Run((work / "log").read_text().splitlines(), passed, now_s - began_s, 0 if passed else now_s - step_began_s)


def prepare(home: Path, folder: Path) -> Build:
    """Copy a checkout into `folder` and compile it. Raises SystemExit if its tests would not import the copy."""
    from bench.compare.__main__ import git

    build = Build(home, folder / "copy")
    for name in git(home, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0"):
        if (home / name).is_file():
            (build.copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(home / name, build.copy / name)
    python = build.command(folder, {})
    found = subprocess.check_output([*python, "-c", "import sixfold; print(sixfold.__file__)"], text=True).strip()
    if not Path(found).is_relative_to(home / "runtime"):
        raise SystemExit(f"expected {home}/.venv to import its own checkout, found {found}; run `make clean setup`")
    subprocess.run([*python, "-m", "compileall", "-q", *SOURCES], check=True)
    return build


def main() -> None:
    from bench.compare.__main__ import ROOT, checkout

    parser = argparse.ArgumentParser(prog="make mutants", description=__doc__)
    parser.add_argument("revision")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--mutants", type=int, default=40)
    asked = parser.parse_args()
    if not shutil.which("bwrap"):
        parser.error("expected bwrap on PATH, found none; install bubblewrap")
    signal.signal(signal.SIGCONT, lambda *_: resumed.set())
    with tempfile.TemporaryDirectory(prefix="sixfold-mutants-") as name:
        homes = {"now": ROOT, "before": checkout(asked.revision)}
        builds = {side: prepare(home, Path(name) / side) for side, home in homes.items()}
        found = {side: functions(build.read("*.py", *SOURCES)) for side, build in builds.items()}
        shared = draw(found["now"], found["before"], asked.seed)
        print(f"{len(shared)} of {len(found['now'])} functions are the same in {asked.revision}", flush=True)
        drawn, survivors = shared[: asked.mutants], {side: list[str]() for side in builds}
        for number, (key, index) in enumerate(drawn, 1):
            mutants = {side: (found[side][key], found[side][key].changes[index], set[str]()) for side in builds}
            first = {side: build.judge(*mutants[side], BUDGET_CPU_S) for side, build in builds.items()}
            verdicts = []
            for side, (caught, how) in first.items():
                function, change, done = mutants[side]
                if not caught and any(other for other, _ in first.values()):
                    caught, how = builds[side].judge(function, change, done, EXTRA_CPU_S)
                    how += ", with extra time"
                verdicts.append(f"{side}: {how}")
                if not caught:
                    edit = f"{ast.unparse(change.node)} -> {change.text}"
                    survivors[side].append(f"  {number}. {function.path}:{change.node.lineno} {function.name}: {edit}")
            print(f"{number}/{len(drawn)} {function.name}, {change.operator}", *verdicts, sep=" | ", flush=True)
    for side, build in builds.items():
        print(f"Survivors {side}:", *survivors[side], sep="\n")
        print(f"Left out {side}, as they fail or are slow without a mutant:", *sorted(build.unreliable), sep="\n  ")
    counts = {side: len(drawn) - len(names) for side, names in survivors.items()}
    report = {"revision": asked.revision, "seed": asked.seed, "mutants": len(drawn)}
    report["tests_cpu_s"] = round(sum(build.cpu_s for build in builds.values()))
    print(json.dumps({**report, "caught": counts["now"], "caught_before": counts["before"]}))


if __name__ == "__main__":
    main()
