# mypy: disallow-untyped-decorators=false
"""DBOS's side, in an environment that lacks Sixfold. `python -m …` is its worker.

Its system database is the first database, which its transactional enqueue requires.
"""

from __future__ import annotations

import functools
import os
import signal

import sqlalchemy as sa
from dbos import DBOS, DBOSClient, SQLAlchemyDatasource

from bench.outbox import schema
from bench.outbox.checker import Transfer

POLL_INTERVAL_S = 0.05
"""That of Sixfold's relay. DBOS's default is a second."""


@functools.cache
def _create_client() -> DBOSClient:
    return DBOSClient(system_database_url=os.environ[schema.SOURCE_VARIABLE])


def enqueue(connection: sa.Connection, transfer: Transfer) -> None:
    options = {"workflow_name": "record", "queue_name": "debited"}
    arguments = (transfer.id, transfer.payer, transfer.payee, transfer.amount)
    _create_client().enqueue_in_transaction(connection, options, *arguments)


def main() -> None:
    config = {"name": "bench", "log_level": "WARNING", "max_executor_threads": schema.THREADS}
    DBOS(config={**config, "system_database_url": os.environ[schema.SOURCE_VARIABLE]})
    target = SQLAlchemyDatasource.create(os.environ[schema.TARGET_VARIABLE])

    @target.transaction(isolation_level="READ COMMITTED")
    def insert_row(transfer_id: int) -> None:
        target.sql_session().execute(schema.journal.insert(), schema.create_row(transfer_id))

    @DBOS.workflow(name="record")
    def record(transfer_id: int, _payer: int, _payee: int, _amount: int) -> None:
        insert_row(transfer_id)

    DBOS.launch()
    DBOS.register_queue("debited", polling_interval_sec=POLL_INTERVAL_S)
    print("{}", flush=True)
    signal.pause()


if __name__ == "__main__":
    main()
