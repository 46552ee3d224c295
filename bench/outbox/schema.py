"""The tables of the two databases, for every side. Needs only SQLAlchemy."""

from __future__ import annotations

import os
import time

import sqlalchemy as sa

SOURCE_VARIABLE = "BENCH_SOURCE_URL"
TARGET_VARIABLE = "BENCH_TARGET_URL"
PGBOUNCER_VARIABLE = "BENCH_PGBOUNCER"
"""Set if both URLs lead to PgBouncer."""
ACCOUNTS = 50
"""In each database. With so few, concurrent requests often have the same payer."""
THREADS = 4
"""For the handler, in each worker."""

source = sa.MetaData()
target = sa.MetaData()


def _define_table(name: str, metadata: sa.MetaData, *columns: str) -> sa.Table:
    """The `id` is automatic unless a row has one."""
    numbers = [sa.Column(column, sa.BigInteger, nullable=False, server_default="0") for column in columns]
    return sa.Table(name, metadata, sa.Column("id", sa.BigInteger, primary_key=True), *numbers)


payers = _define_table("payers", source, "balance", "sequence")
transfers = _define_table("transfers", source, "payer", "payee", "amount", "sequence")
payees = _define_table("payees", target, "balance")
# These have no unique key on `transfer_id`, which would hide a repeat.
journal = _define_table("journal", target, "transfer_id", "handled_us")
credits = _define_table("credits", target, "transfer_id", "handled_us")  # noqa: A001
# The values of the field that version 2 of the event adds.
sent_references = _define_table("sent_references", source, "transfer_id", "reference")
received_references = _define_table("received_references", target, "transfer_id", "reference")


def create_engine(variable: str) -> sa.Engine:
    """Returns an engine for the URL in this environment variable."""
    # Before 1.21, PgBouncer does not support prepared statements in transaction mode.
    options = {"prepare_threshold": None} if PGBOUNCER_VARIABLE in os.environ else {}
    return sa.create_engine(os.environ[variable], pool_size=8, max_overflow=0, connect_args=options)


def read_clock_us() -> int:
    """Returns the time of a clock that all processes share."""
    return time.monotonic_ns() // 1000


def create_row(transfer_id: int) -> dict[str, int]:
    """Returns a row for `journal` or `credits`."""
    return {"transfer_id": transfer_id, "handled_us": read_clock_us()}
