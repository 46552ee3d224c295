"""`sixfold tables`, and what `sixfold status` shows while a function waits for another one."""

from __future__ import annotations

import json

import pytest
from tests.framework.cli.commands import Sixfold, running
from tests.support.waiting import eventually_sync

from sixfold.bus.partitioner import select_partition
from sixfold.machine import platform

SHOP = """
import operator
import sys
from decimal import Decimal

from sixfold import App, Context, Event, Sliding, TableSpec, TimeOrder, Tumbling, function
from sixfold.worker import lifecycle
from sixfold.worker.event_time import coordinator

if "pytest" not in sys.modules:  # only in the processes of `sixfold run`, which then report their status sooner
    lifecycle.INTERVAL_S = coordinator.WAITING_REPORT_S = 1.0


class Sale(Event, topic="sales", key="shop"):
    shop: str
    cents: int


class Booked(Event, topic="booked", key="shop"):
    shop: str
    cents: int


@function(on=Sale, emits=Booked, tables=[TableSpec("totals", Decimal), TableSpec("last", shared=True)], name="book")
async def book(sale: Sale, ctx: Context) -> None:
    ctx.table("totals").put(sale.shop, Decimal(sale.cents) / 100)
    ctx.table("last").put("shop", sale.shop)
    ctx.emit(Booked(shop=sale.shop, cents=sale.cents))


DAYS = Tumbling(name="days", size_s=86400, grace_s=0, initial=0, add=operator.add)
RECENT = Sliding(name="recent", size_s=86400, grace_s=0, initial=0, add=operator.add)


@function(on=Booked, windows=[DAYS, RECENT], name="total", ordering=TimeOrder(delay_s=0.05))
async def total(booked: Booked, ctx: Context) -> None:
    for spec in (DAYS, RECENT):
        await ctx.window(spec).add(booked.shop, 0, booked.cents)


app = App("shop", functions=(book, total))
"""


def publish_sales(sixfold: Sixfold, app: list[str], *shops: str) -> None:
    for shop in shops:
        sixfold.run_ok(*app, "publish", "sale", "--data", json.dumps({"shop": shop, "cents": 150}))


@pytest.mark.slow
def test_rows_and_open_windows_are_read_with_and_without_the_code(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.rewrite(SHOP)
    with running(sixfold, "run", str(sixfold.app), ready="assigned"):
        publish_sales(sixfold, app, "ada", "adam", "bob")
        scan = [*app, "tables", "scan", "total", "days"]
        eventually_sync(lambda: len(sixfold.json(*scan)["rows"]) == 3, "three windows are open")
    for options in (app, []):
        table = [*options, "tables"]
        kinds = {entry["table"]: entry["kind"] for entry in sixfold.json(*table, "list")}
        assert kinds == {"totals": "table", "last": "shared table", "days": "windows", "recent": "windows"}
        assert sixfold.run_ok(*table, "get", "book", "totals", "ada") == '"1.5"\n'
        assert sixfold.json(*table, "get", "total", "days", "ada") == [
            {"key": "ada", "start_ms": 0, "end_ms": 86_400_000, "value": 150}
        ]
        assert "1970-01-02" in sixfold.run_ok(*table, "scan", "total", "days", "b")
        listed = sixfold.json(*table, "scan", "book", "totals", "ad", "--limit", "1")
        assert ([row["key"] for row in listed["rows"]], listed["is_complete"]) == (["ada"], False)
        assert "no row 'eve'" in sixfold.run_failing(*table, "get", "book", "totals", "eve", code=1)
        assert "did you mean totals" in sixfold.run_failing(*table, "scan", "book", "total", code=2)
        assert "did you mean book" in sixfold.run_failing(*table, "scan", "boo", "totals", code=2)
        assert "is shared" in sixfold.run_failing(*table, "get", "book", "last", "shop", code=2)
    assert sixfold.json(*app, "tables", "get", "total", "recent", "ada")[0]["value"] == 150
    assert "--app" in sixfold.run_failing("tables", "get", "total", "recent", "ada", code=2)
    assert "belongs to Sixfold" in sixfold.run_failing("tables", "scan", "kms.serve", "state", code=2)


@pytest.mark.slow
def test_a_function_whose_upstream_function_does_not_run_is_shown_as_waiting(sixfold: Sixfold, app: list[str]) -> None:
    def read_status() -> dict[str, str]:
        return {function["name"]: function["status"] for function in sixfold.json("status")["functions"]}

    sixfold.rewrite(SHOP)
    publish_sales(sixfold, app, "ada", "ada")
    sixfold.spawn(*app, "run", "--detach", "total").check_returncode()
    try:
        eventually_sync(lambda: read_status() == {"total": "waiting"}, "its time stands still")
        cause = f"for function book, which has committed sales:{select_partition(b'ada', 6)} up to offset 0 of 2"
        for command in (["status"], ["functions", "list"], ["top", "--once"]):
            assert cause in sixfold.run_ok(*command, "--json")
            assert "waiting" in sixfold.run_ok(*command)
        with running(sixfold, *app, "run", "book", ready="assigned"):
            eventually_sync(lambda: read_status()["total"] == "ok", "its time advances")
            eventually_sync(
                lambda: "300" in sixfold.run("tables", "get", "total", "days", "ada").stdout, "all are added"
            )
    finally:
        sixfold.spawn("down")


@pytest.mark.slow
def test_status_shows_the_functions_of_a_foreground_run_until_their_process_is_killed(
    sixfold: Sixfold, app: list[str]
) -> None:
    def read_status() -> dict[str, str]:
        stdout = sixfold.run("status", "--json").stdout
        functions = json.loads(stdout).get("functions", []) if stdout else []
        return {function["name"]: function["status"] for function in functions}

    sixfold.rewrite(SHOP)
    publish_sales(sixfold, app, "ada")
    with running(sixfold, *app, "run", "total", ready="assigned"):
        eventually_sync(lambda: read_status() == {"total": "waiting"}, "its time stands still")
        assert "for function book" in " ".join(sixfold.run_ok("status").split())
        with running(sixfold, *app, "run", "book", ready="assigned") as upstream:
            eventually_sync(lambda: read_status().get("book") == "ok", "both run")
            upstream.kill()
            upstream.wait()
            if namespace := platform.read_pid_namespace():
                lines = sixfold.run_ok(*app, "tail", "system.processes", "--json").splitlines()
                reports = [json.loads(line)["data"] for line in lines]
                [pid] = {report["pid"] for report in reports if report["process"].startswith("run.book.")}
                eventually_sync(
                    lambda: platform.has_process_ended(pid, namespace), "the worker ends after its supervisor"
                )
                assert list(read_status()) == ["total"]
    assert "no system runs" in sixfold.run_failing("status", code=2)


def test_status_creates_no_data_directory(sixfold: Sixfold) -> None:
    missing = sixfold.data_dir / "missing"
    assert "no system runs" in sixfold.run_failing("status", "--data-dir", str(missing), code=2)
    assert "has run on this bus" in sixfold.run_failing("status", "total", "--data-dir", str(missing), code=2)
    assert not missing.exists()
