"""`sixfold tables repair` notices that it has other code, or another environment, than the workers."""

from __future__ import annotations

import json
import re

import pytest
from tests.framework.cli.commands import Sixfold
from tests.support.waiting import eventually_sync

pytestmark = [pytest.mark.integrity, pytest.mark.slow]

SOURCE = """
from sixfold import Context, Event, function
from tariff import FEE

class Paid(Event, key="account", partitions=1):
    account: str

@function(on=Paid, tables="totals")
async def total(paid: Paid, ctx: Context) -> None:
    ctx.table("totals").put(paid.account, await ctx.table("totals").get(paid.account, 0) + 100 - FEE)
"""


class Bank:
    """Each command has a process of its own. Its worker has handled a payment since the export."""

    def __init__(self, sixfold: Sixfold, tariff: str) -> None:
        self._sixfold = sixfold
        self._export = str(sixfold.app.with_name("before.jsonl"))
        sixfold.rewrite(SOURCE)
        self.set_tariff(tariff)
        self.worker = sixfold.start(f"--app={sixfold.app}", "run")
        self.pay(90)
        assert self.call("tables", "export", "total", self._export) == ""
        self.pay(180)

    def set_tariff(self, source: str) -> None:
        self._sixfold.app.with_name("tariff.py").write_text(source)

    def call(self, *arguments: str) -> str:
        """Returns the error."""
        result = self._sixfold.spawn(f"--app={self._sixfold.app}", *arguments)
        return " ".join(result.stderr.split()) if result.returncode else ""

    def repair(self, *options: str) -> str:
        return self.call("tables", "repair", "total", self._export, "--allow-side-effects", *options)

    def list_warned_lines(self) -> list[int]:
        """Returns the lines of the tariff that the warnings of a preview name."""
        command = "tables", "repair", "total", self._export, "--allow-side-effects", "--json"
        warnings = json.loads(self._sixfold.spawn(f"--app={self._sixfold.app}", *command).stdout)["warnings"]
        return sorted(int(line) for warning in warnings for line in re.findall(r"tariff\.py:(\d+)", warning))

    def read(self) -> int | None:
        result = self._sixfold.spawn(f"--app={self._sixfold.app}", "tables", "get", "total", "totals", "ada")
        return None if result.returncode else int(result.stdout)

    def pay(self, total: int) -> None:
        assert self.call("publish", "paid", "--data", '{"account": "ada"}') == ""
        eventually_sync(lambda: self.read() == total, f"the total is {total}")


def test_a_variable_that_the_import_reads_needs_force(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FEE", "10")
    bank = Bank(sixfold, 'from os import environ\nFEE = int(environ.get("FEE", 0))\n')
    monkeypatch.delenv("FEE")
    assert bank.repair() == ""
    assert "reads FEE from this shell's environment" in bank.repair("--apply")

    monkeypatch.setenv("FEE", "10")
    assert bank.repair("--apply", "--force") == ""
    assert bank.read() == 180, "the preview with another value is not continued"


def test_module_level_values_from_the_clock_a_file_or_a_set_need_force(sixfold: Sixfold) -> None:
    tariff = """
import datetime, json, pathlib, uuid
TODAY = datetime.date.today()
FEE = json.loads(pathlib.Path(__file__).with_name("fee.json").read_text())
REGIONS = {"north", "south"}
FIRST_REGION = next(iter(REGIONS))
INSTANCE = uuid.uuid4()
"""
    fee = sixfold.app.with_name("fee.json")
    fee.write_text("10")
    bank = Bank(sixfold, tariff)
    fee.write_text("20")
    assert "add --force" in bank.repair("--apply")
    assert bank.read() == 180
    assert bank.list_warned_lines() == [3, 4, 6, 7]


def test_a_repair_waits_for_the_workers_to_have_its_code(sixfold: Sixfold) -> None:
    bank = Bank(sixfold, "FEE = 10\n")
    bank.set_tariff("FEE = 100\n")
    assert bank.repair() == ""
    assert "run other code than --app" in bank.repair("--apply")

    bank.set_tariff("FEE = 1\n")
    bank.worker.terminate()
    bank.worker.communicate()
    sixfold.start(f"--app={sixfold.app}", "run")
    bank.pay(279)
    assert bank.repair("--apply") == ""
    assert bank.read() == 90 + 2 * 99, "the preview with other code is not continued"
