"""The functions of the benchmark. The workload `faults` has both sinks; `batch` and `repeatable` only write files."""

from __future__ import annotations

import json
import os
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import sqlalchemy as sa

from bench.sinks import work
from bench.stateful.work import JOB_VARIABLE, Job
from sixfold import App, Batch, Retry, SyncBatchContext, function
from sixfold.sql.sqlalchemy import Inbox

JOB = Job(*json.loads(os.environ[JOB_VARIABLE]))
DIRECTORY = Path(os.environ[work.OUTPUT_VARIABLE]) / JOB.group
SCHEMA = pa.schema({"number": pa.int64(), "tenant": pa.string(), "units": pa.int64()})
RETRY = Retry(attempts_max=1_000)
"""Each kill counts as an attempt."""
WINDOW_S = 0.2
IS_REPEATABLE = JOB.workload != "batch"


def report_write(rows: list[Any], ctx: SyncBatchContext) -> Iterator[None]:
    """Runs after the file was renamed, or the transaction was committed."""
    yield
    is_held = ctx.attempt == 1 and (DIRECTORY / work.HOLD_FILE).exists()
    with (DIRECTORY / f"{ctx.function.name.rpartition('.')[2]}.writes").open("a") as file:
        file.write(f"{len(rows)} {time.process_time_ns()} {is_held:d}\n")
    if is_held:
        time.sleep(ctx.function.timeout_s)


@function(
    name=f"{JOB.group}.parquet",
    on=JOB.orders,
    batch=Batch(size=work.BATCH_SIZE, window_s=WINDOW_S, repeatable=IS_REPEATABLE),
    retry=RETRY,
    around=report_write,
)
def archive(rows: list[dict[str, Any]], ctx: SyncBatchContext) -> None:
    draft = DIRECTORY / f"{uuid.uuid4()}.tmp"
    with draft.open("wb") as file:
        pq.write_table(pa.Table.from_pylist(rows, SCHEMA), file)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(DIRECTORY / f"{ctx.batch_id if IS_REPEATABLE else draft.stem}.parquet")


def open_database() -> Iterator[sa.Engine]:
    engine = sa.create_engine(os.environ[work.DATABASE_VARIABLE])
    yield engine
    engine.dispose()


inbox = Inbox(sa.MetaData(), open_database)


@function(
    name=f"{JOB.group}.inbox",
    on=JOB.orders,
    # Not repeatable, so that the inbox alone must recognize each event, also in another batch.
    batch=Batch(size=work.BATCH_SIZE, window_s=WINDOW_S, bisect=False),
    retry=RETRY,
    around=report_write,
    resources=open_database,
    start="earliest",
)
@inbox.transactional
def store(rows: list[dict[str, Any]], ctx: SyncBatchContext, connection: sa.Connection) -> None:
    statement = "INSERT INTO usage SELECT * FROM json_populate_recordset(NULL::usage, :rows)"
    connection.execute(sa.text(statement), {"rows": json.dumps(rows)})


# Each job is an application of its own, or its functions would count as the renamed ones of the last job.
app = App(JOB.group, functions=(archive, store) if JOB.workload == "faults" else (archive,))
