"""A sequence does not give a committed value again. The histories without DDL also check restores (tests/models/mysql)."""

from __future__ import annotations

import contextlib
import os
import signal
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.cloud.mysql.databases import Database
from tests.models.mysql import contents, runner
from tests.models.mysql.sessions import run_slowly

from sixfold.machine import clock as clocks
from sixfold_functions.mysql.engine import sequences


class Case(NamedTuple):
    options: str
    value_count: int = 1
    """How many values the slow statement takes."""
    column: str = "BIGINT"
    """The definition of the column that gets the values; `{}` is the sequence."""


CASES = {
    "plain": Case(""),
    "down": Case("INCREMENT -3"),
    "automatic": Case("INCREMENT 0"),
    "uncached": Case("NOCACHE", 5),
    "many_caches": Case("CACHE 10", 500),
    "cyclic": Case("MAXVALUE 500 CACHE 10 START 495 CYCLE"),
    "small": Case("MAXVALUE 99 CACHE 5"),
    "größe.1": Case("CACHE 10", 5000, "INT DEFAULT NEXTVAL({}) PRIMARY KEY"),
    "default_down": Case("INCREMENT -1 CACHE 10", 5000, "INT DEFAULT NEXTVAL({})"),
    "narrow": Case("", 1, "SMALLINT DEFAULT NEXTVAL({})"),
}


def take_values(shop: Database, name: str, count: int) -> list[int]:
    insert = f"INSERT INTO `{name}_values` SELECT NEXTVAL(`{name}`) FROM seq_1_to_{count} RETURNING value"
    return [value for (value,) in shop.run(insert)]


def has_warned(shop: Database) -> bool:
    logs = shop.sixfold.data_dir.glob("logs/mysql.server.shop.*.log")
    return any("mysql.server.sequences_estimated" in log.read_text() for log in logs)


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.timeout(300)
def test_no_committed_value_repeats_after_a_promotion_and_a_switchover_skips_none(shop: Database) -> None:
    failovers = runner.Runner(shop, clocks.SystemClock())
    shop.run("CREATE SEQUENCE invoices NOCACHE", "CREATE TABLE invoices_values (value INT)")
    for name, case in CASES.items():
        column = case.column.format(f"`{name}`")
        shop.run(f"CREATE SEQUENCE `{name}` {case.options}", f"CREATE TABLE `{name}_values` (value {column})")
    shop.wait_until_synced()

    # The slow statement logs its reservation after newer ones.
    with run_slowly(shop.connect, "shop", "invoices", 1):
        assert take_values(shop, "invoices", 3) == [2, 3, 4]
    failovers.fail_over(runner.SWITCHOVER)
    assert take_values(shop, "invoices", 1) == [5]
    assert not has_warned(shop)

    primary = shop.primary()
    with shop.connect() as unfinished, contextlib.ExitStack() as slow_statements:
        contents.query(unfinished, "BEGIN")
        contents.query(unfinished, "INSERT INTO invoices_values SELECT NEXTVAL(invoices) FROM seq_1_to_5000")
        committed = {"invoices": take_values(shop, "invoices", 1)}
        for name, case in CASES.items():
            slow_statements.enter_context(run_slowly(shop.connect, "shop", f"`{name}`", case.value_count))
            committed[name] = take_values(shop, name, 3)
        shop.wait_until_synced()
        os.kill(primary["pid"], signal.SIGKILL)
        failovers.wait_for_successor(primary, runner.KILL_MARIADB)

    assert has_warned(shop)
    assert take_values(shop, "invoices", 1) > committed.pop("invoices")
    for name, values in committed.items():
        (value,) = take_values(shop, name, 1)
        is_descending = values[1] < values[0]
        if name == "cyclic":
            assert 10 < value < values[0]
        else:
            assert value < min(values) if is_descending else value > max(values), name


@given(
    step=st.sampled_from([-7, -1, 1, 7]),
    length=st.integers(2, 10**7),
    used=st.floats(0, 1),
    cache_size=st.sampled_from([0, 1, 20, 1000]),
    is_cyclic=st.booleans(),
)
def test_skipping_keeps_the_step_and_exhausts_no_sequence(
    step: int, length: int, used: float, cache_size: int, is_cyclic: bool
) -> None:
    values = range(5, 5 + length * step, step)
    start = int(used * (length - 1))
    position = sequences.Position(0, values[start])
    sequence = sequences.Sequence("s", values[0], values[-1], step, cache_size, is_cyclic, position)
    cycle_count, next_value = sequences.skip_values(sequence)
    skipped = cycle_count * length + values.index(next_value) - start
    available = length if is_cyclic else length - start
    assert min(cache_size, available // 2) <= skipped <= available // 2
