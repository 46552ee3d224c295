"""Short generated histories, and the table of session variables. `make simulate MODEL=mysql` runs many (tests/models/mysql)."""

from __future__ import annotations

import pytest
from tests.cloud.mysql.databases import Database
from tests.models.mysql import batches, runner, variables

from sixfold.machine import clock as clocks

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_each_session_variable_is_classified_and_accepts_its_values(shop: Database) -> None:
    with shop.connect() as connection:
        settable = variables.list_settable(connection)
    assert settable - variables.CLASSIFIED == set()
    for name, values in {**variables.SEMANTIC, **variables.TUNING}.items():
        if name in settable:
            shop.run(f"SET {', '.join(f'{name} = {value}' for value in values)}")


@pytest.mark.integrity
def test_a_history_with_a_failover_leaves_all_servers_equal(shop: Database) -> None:
    histories = runner.Runner(shop, clocks.SystemClock())
    history = histories.create(seed=5)
    try:
        histories.run(history, [runner.SWITCHOVER], count=50)
    except AssertionError as error:
        error.add_note("\n".join(history.sessions.transcript))
        raise


@pytest.mark.integrity
def test_histories_without_ddl_leave_the_servers_the_row_events_and_a_restore_equal(shop: Database) -> None:
    batch = batches.Batch(shop, clocks.SystemClock(), seeds=[12, 14])
    batch.run([runner.KILL_MARIADB])
    problems = [history.describe() for history in batch.histories if history.violations] + batch.failures
    assert not problems, "\n".join(problems)
    assert batch.replayed_tables >= 10
