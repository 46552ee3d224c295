"""A whole system, and projects that tests release into it."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.framework.cli.commands import Sixfold
from tests.support import leftovers
from tests.support.tree import run_detached
from tests.support.waiting import eventually_sync

APP = """
import os
from sixfold import Context, Event, PermanentError, function


class Added(Event, topic="NAME.added", key="key"):
    key: str


class Counted(Event, topic="NAME.counted", key="key"):
    key: str
    total: int
    label: str


@function(name="NAME-count", on=Added, emits=[Counted], tables={"totals": int}, delivery="exactly-once")
async def count(added: Added, ctx: Context) -> None:
    STATEMENT
    total = (await ctx.table("totals").get(added.key) or 0) + 1
    ctx.table("totals").put(added.key, total)
    ctx.emit(Counted(key=added.key, total=total, label="LABEL" + os.environ.get("SUFFIX", "")))
"""


def format_app(name: str, label: str, statement: str = "pass") -> str:
    """Returns a module whose function counts events by key, and puts `label` into its results."""
    return APP.replace("NAME", name).replace("LABEL", label).replace("STATEMENT", statement)


class Project:
    """A directory with an `app.py`. Its name is that of its application, and starts those of its topics."""

    def __init__(self, sixfold: Sixfold, directory: Path) -> None:
        directory.mkdir(parents=True)
        self.sixfold = sixfold
        self.name = directory.name
        self.file = directory / "app.py"

    def write(self, label: str, statement: str = "pass") -> str:
        self.file.write_text(format_app(self.name, label, statement))
        return str(self.file)

    def release(self, *options: str, code: int = 0) -> Any:
        return self.call("release", str(self.file), *options, code=code)

    def call(self, *args: str, code: int = 0) -> Any:
        """Returns the JSON of a command that must exit with `code`."""
        result = self.sixfold.run(*args, "--json")
        assert result.returncode == code, f"{args}: {result.returncode}\n{result.stdout}\n{result.stderr}"
        return json.loads(result.stdout)

    def describe(self) -> Any:
        return self.call("releases", "show", self.name)

    def add(self, *keys: str) -> None:
        for key in keys:
            self.sixfold.run_ok(
                "publish", "--topic", f"{self.name}.added", "--key", key, "--data", json.dumps({"key": key})
            )

    def read_results(self, count: int) -> list[Any]:
        """Returns the function's results, when there are at least `count`."""

        def read() -> list[Any]:
            lines = self.sixfold.run_ok("tail", f"{self.name}.counted", "--count", "100000", "--json").splitlines()
            return [json.loads(line)["data"] for line in lines] if len(lines) >= count else []

        results: list[Any] = eventually_sync(read, f"{self.name} has {count} results")
        return results


@contextlib.contextmanager
def run_serverless(directory: Path, capabilities: str = "serverless", bus_url: str = "embedded:") -> Iterator[Sixfold]:
    """Runs `sixfold up --only capabilities`. No process may be left after `sixfold down`."""
    with run_detached(Sixfold(directory / "data"), "--bus", bus_url, "--only", capabilities) as sixfold:
        yield sixfold
    eventually_sync(lambda: not leftovers.find_processes(sixfold.data_dir), "all processes have ended")
