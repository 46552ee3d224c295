"""Repairs a whole application with the commands of `docs/operations/repair.md`. SQL checks each function afterwards."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
import json
import os
import random
import re
import runpy
import sqlite3
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.pages import ROOT, Page
from tests.support.waiting import eventually

from sixfold.bus.base import Bus
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.workflows.functions import build_functions

TIMEOUT_S = 300.0
SOURCE = Path(__file__).with_name("application_code.py")
RIGHT_LINE = 'if purchase.status != "paid":'
WRONG_LINE = 'if purchase.department == "fuel":'
"""It omits paid fuel, and counts cancelled groceries."""
FIRST_DAY = 19_000
_ALL = ("--limit", "1000000")

_EXPECTED = """
CREATE VIEW paid AS SELECT *, at_ms / 86400000 AS day, sum(cents) OVER (PARTITION BY customer ORDER BY at_ms) AS total
    FROM purchases WHERE status = 'paid';
CREATE VIEW days AS SELECT customer, day, sum(cents) AS cents, day < max(day) OVER (PARTITION BY customer) AS is_closed
    FROM paid GROUP BY customer, day;
CREATE VIEW rewards AS SELECT receipt, customer FROM paid WHERE total / 10000 > (total - cents) / 10000;
CREATE VIEW expected_rows (owner, key, value) AS
    SELECT 'loyalty', customer, sum(cents) FROM paid GROUP BY customer
    UNION ALL SELECT 'loyalty', customer || '/' || day, cents FROM days WHERE NOT is_closed
    UNION ALL SELECT 'revenue', CAST(day AS TEXT), sum(cents) FROM days WHERE is_closed GROUP BY day
    UNION ALL SELECT 'voucher', receipt, 'running' FROM rewards
    UNION ALL SELECT 'credit', customer, 500 * count(*) FROM rewards GROUP BY customer;
CREATE VIEW expected_outputs (type, key, value) AS
    SELECT 'day.total', customer || '/' || day, cents FROM days WHERE is_closed
    UNION ALL SELECT 'reward.earned', receipt, 1 FROM rewards
    UNION ALL SELECT 'voucher.booked', receipt, 500 FROM rewards;
"""
_WRONG_ROWS = """
SELECT DISTINCT owner, key FROM (SELECT * FROM expected_rows UNION ALL SELECT * FROM stored_rows WHERE value != 0)
GROUP BY owner, key, value HAVING count(*) != 2
"""
"""A sum of 0 equals a missing row."""
_MISSING_OUTPUTS = """
SELECT * FROM expected_outputs EXCEPT SELECT type, key, sum(value) FROM (SELECT DISTINCT * FROM outputs) GROUP BY type, key
"""
"""An output and its correction add up. A duplicate has the same id, and counts once."""


class Purchase(NamedTuple):
    receipt: str
    customer: str
    at_ms: int
    cents: int
    status: str
    department: str


class Mistakes(NamedTuple):
    wrong_rows: dict[str, int]
    """By function. Open windows and the runs of the workflow count as rows."""
    missing_outputs: dict[str, int]
    """By type."""


class Report(NamedTuple):
    purchases: int
    before: dict[str, Any]
    """The `Mistakes` before the repair."""
    listed: dict[str, dict[str, int]]
    """How many outputs of each type the files of the repair have."""
    consumers: dict[str, list[str]]
    missing_at_repetition: int
    """What a second repair lists as missing."""
    wrong_rows: dict[str, int]
    missing_outputs: dict[str, int]

    @property
    def has_passed(self) -> bool:
        """Whether the bug has reached each part in each way, and nothing of it is left."""
        has_all_kinds = all(counts.get("day.total") for counts in self.listed.values())
        has_spread = all(count for counts in self.before.values() for count in counts.values())
        is_right = not any((*self.wrong_rows.values(), *self.missing_outputs.values(), self.missing_at_repetition))
        return has_all_kinds and has_spread and is_right


def generate_purchases(rng: random.Random, customers: int, days: range) -> Iterator[Purchase]:
    """Each customer also buys groceries on the last day. That closes the earlier windows, with and without the bug."""
    for day in days:
        for number in range(customers):
            for hour in range(rng.randrange(3) + (day == days[-1])):
                is_ordinary = day == days[-1] and hour == 0
                yield Purchase(
                    receipt=f"r-{day}-{number}-{hour}",
                    customer=f"c-{number}",
                    at_ms=((FIRST_DAY + day) * 24 + hour) * 3_600_000,
                    cents=rng.randrange(500, 5_000),
                    status="paid" if is_ordinary or rng.random() < 0.7 else "cancelled",
                    department="grocery" if is_ordinary or rng.random() < 0.7 else "fuel",
                )


class _System:
    def __init__(self, bus: Bus, directory: Path, prefix: str) -> None:
        self.purchases: list[Purchase] = []
        self._bus = bus
        self._directory = directory
        self._prefix = prefix
        self._path = directory / "shop.py"
        self._source = SOURCE.read_text().replace('PREFIX = ""', f'PREFIX = "{prefix}"')
        self._path.write_text(self._source)
        code = runpy.run_path(str(self._path))
        revenue, revenue_key_by = key_by.expand([code["revenue"]])
        self._functions = [code["loyalty"], revenue_key_by, revenue, *build_functions(code["voucher"]), code["credit"]]
        """Each follows those that write its input."""
        self._environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONDONTWRITEBYTECODE": "1",
            "SIXFOLD_APP": str(self._path),
            "SIXFOLD_BUS": bus.url,
            "SIXFOLD_DATA_DIR": str(directory),
        }

    async def execute(self, *command: str, text: str = "") -> str:
        def call() -> str:
            return subprocess.check_output(command, input=text, text=True, cwd=self._directory, env=self._environment)

        return await asyncio.to_thread(call)

    async def type_in(self, script: str) -> str:
        named_script = re.sub(r"\b(loyalty|voucher)\b", rf"{self._prefix}\1", script)
        return await self.execute("bash", "-euo", "pipefail", "-c", named_script)

    async def query(self, *arguments: str) -> Any:
        return json.loads(await self.execute("sixfold", *arguments, "--json"))

    @contextlib.contextmanager
    def run(self, *, has_bug: bool) -> Iterator[None]:
        self._path.write_text(self._source.replace(RIGHT_LINE, WRONG_LINE) if has_bug else self._source)
        command = [sys.executable, "-m", "sixfold", "run", "--shared-process"]
        with subprocess.Popen(command, cwd=self._directory, env=self._environment, stdout=subprocess.DEVNULL) as worker:
            try:
                yield
            finally:
                worker.terminate()

    async def sell(self, purchases: Iterable[Purchase]) -> None:
        batch = list(purchases)
        self.purchases += batch
        text = "".join(f"{json.dumps(purchase._asdict())}\n" for purchase in batch)
        await self.execute("sixfold", "publish", "purchase", "--file", "-", text=text)
        await self.wait_until_idle()

    async def wait_until_idle(self) -> None:
        for function in self._functions:
            has_caught_up = functools.partial(self._has_caught_up, function)
            await eventually(has_caught_up, f"{function.name} has caught up", TIMEOUT_S, every_s=0.2)

    async def _has_caught_up(self, function: AnyFunction) -> bool:
        """The earlier windows of a key close some time after the commit of its event."""
        if any((await self._bus.lag(function.name, function.topics)).values()):
            return False
        keys = [window["key"] for window in await self._read_windows()] if function.windows else []
        return len(keys) == len(set(keys))

    async def _read_windows(self) -> Any:
        return (await self.query("tables", "scan", f"{self._prefix}loyalty", "days", *_ALL))["rows"]

    async def read_rows(self) -> list[tuple[str, str, Any]]:
        rows = []
        for name in ("loyalty", "revenue", "credit"):
            table = await self.query("tables", "scan", self._prefix + name, "cents", *_ALL)
            rows += [(name, row["key"], row["value"]) for row in table["rows"]]
        windows = await self._read_windows()
        rows += [("loyalty", f"{row['key']}/{row['start_ms'] // 86_400_000}", row["value"]) for row in windows]
        runs = await self.query("workflows", "list", f"{self._prefix}voucher", *_ALL)
        return rows + [("voucher", run["id"], run["status"]) for run in runs["runs"] if run["status"] != "cancelled"]

    async def read_outputs(self) -> list[tuple[str, str, str, int]]:
        outputs = []
        for topic in ("day-totals", "rewards", "vouchers"):
            text = await self.execute("sixfold", "tail", self._prefix + topic, "--json")
            for event in map(json.loads, text.splitlines()):
                data = event["data"]
                key = data.get("receipt") or f"{data['customer']}/{data['day']}"
                outputs.append((event["id"], event["type"], key, data.get("cents", 1)))
        return outputs


async def _check(system: _System) -> Mistakes:
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.executescript(
            f"CREATE TABLE purchases ({', '.join(Purchase._fields)}); CREATE TABLE stored_rows (owner, key, value);"
            f"CREATE TABLE outputs (id, type, key, value); {_EXPECTED}"
        )
        database.executemany("INSERT INTO purchases VALUES (?, ?, ?, ?, ?, ?)", system.purchases)
        database.executemany("INSERT INTO stored_rows VALUES (?, ?, ?)", await system.read_rows())
        database.executemany("INSERT INTO outputs VALUES (?, ?, ?, ?)", await system.read_outputs())
        wrong = collections.Counter(owner for owner, _ in database.execute(_WRONG_ROWS))
        missing = collections.Counter(event_type for event_type, _, _ in database.execute(_MISSING_OUTPUTS))
    return Mistakes(
        {name: wrong[name] for name in ("loyalty", "revenue", "voucher", "credit")},
        {name: missing[name] for name in ("day.total", "reward.earned", "voucher.booked")},
    )


def _count_types(path: Path) -> dict[str, int]:
    lines = map(json.loads, path.read_text().splitlines())
    return collections.Counter((line["sent"] or line["corrected"])["type"] for line in lines)


async def measure(bus: Bus, directory: Path, *, customers: int, bug_days: int, prefix: str = "") -> Report:
    """Purchases arrive before the export, during the bug, after its fix, and after the repair."""
    rng = random.Random(1)
    system = _System(bus, directory, prefix)
    blocks = Page(ROOT / "docs" / "operations" / "repair.md").select_blocks("Correct the consumers")
    repair, publish_missing, correct = (block.text for block in blocks if block.kind == "sh")
    fix_day = 2 + bug_days

    await system.execute("sixfold", "topics", "apply")
    with system.run(has_bug=False):
        await system.sell(generate_purchases(rng, customers, range(2)))
        await system.type_in("sixfold tables export loyalty before.jsonl")
    with system.run(has_bug=True):
        await system.sell(generate_purchases(rng, customers, range(2, fix_day)))
    with system.run(has_bug=False):
        await system.sell(generate_purchases(rng, customers, range(fix_day, fix_day + 1)))
        before = await _check(system)

        print(await system.type_in(repair), file=sys.stderr)
        listed = {kind: _count_types(directory / f"before.{kind}.jsonl") for kind in ("missing", "surplus", "changed")}
        await system.type_in(publish_missing * 2 + correct)  # the second time must have no effect
        await system.sell(generate_purchases(rng, customers, range(fix_day + 1, fix_day + 3)))
        after = await _check(system)
        repetition = json.loads(await system.type_in(f"{repair.strip()} --json"))
    return Report(
        purchases=len(system.purchases),
        before=before._asdict(),
        listed=listed,
        consumers=repetition["consumers"],
        missing_at_repetition=sum(count["missing"] for count in repetition["output_counts"]),
        **after._asdict(),
    )
