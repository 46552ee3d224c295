"""Limits, intervals and timeouts of a worker."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from sixfold import errors
from sixfold.bus.base import ANY_PARTITION, Placement
from sixfold.concurrency.backoff import Backoff
from sixfold.state import row_cache

if TYPE_CHECKING:
    from sixfold.declaration.functions import Batch
    from sixfold.worker.control.start_offsets import StartOffsets

STOP_VARIABLE = "SIXFOLD_STOP_TIMEOUT_S"
"""Seconds that running handlers may take to finish when a process stops, or when another one takes over their
partitions; 20 by default, at most 3600."""
STOP_MAX_S = 3600.0
"""A rebalance stops the whole consumer group for this long."""

HANDOVER_MAX_S = 86400.0
"""The longest wait for a call in a handover, whatever its time limit is."""

OPEN_VARIABLE = "SIXFOLD_OPEN_TIMEOUT_S"
"""Seconds that the opener of one resource may take before the start fails; 60 by default, at most 3600."""

CACHED_RUNS_VARIABLE = "SIXFOLD_CACHED_RUNS"
"""Runs of each workflow whose coroutines a worker keeps in memory; 1000 by default. Other runs are replayed for each
message. 0 turns the cache off, which reveals code that is not deterministic."""

FETCH_RECORDS = 2_000
"""Maximum records per fetch for large batches. More would block the event loop for too long."""

LONG_SLICE_RECORDS = 300
LONG_SLICE_S = 0.05
"""Replace `time_slice_records` and `time_slice_s`; see `WorkerSettings.lengthen_time_slices`. A slice can delay a
checkpoint, so it must be shorter than the reserve of `table_lag_s`."""

EXACTLY_ONCE_BACKLOG = 500
"""`backlog_records_max` for "exactly-once" if records finish out of order. Only the metadata of the committed offset
keeps finished records from being repeated, and it has room for about 650 gaps (`bus/offset_metadata.py`)."""

WORKFLOW_RECORDS_MAX = 500
"""Limit of the backlog, and of the uncommitted results, in the functions of a workflow."""


class DrainTimeouts(NamedTuple):
    """Maximum duration of each step when partitions are released."""

    handlers_s: float
    """Time for running handlers to finish."""
    cleanup_s: float
    """Time for cancelled handlers to clean up."""
    commit_timeout_s: float
    """Time for the commit of finished records, even if the handlers have used all of theirs."""

    @classmethod
    def from_handler_timeout(cls, handlers_s: float) -> DrainTimeouts:
        """Computes the timeouts of all shutdown steps from `handlers_s`, the time that handlers get to finish."""
        return cls(handlers_s, handlers_s / 10, handlers_s / 10 + 1)


REVOKE_SHARE = 0.8
"""Share of the time for releasing partitions that running handlers get."""

LINGER_PER_FUNCTION_S = 0.02
"""Commit interval per function of a process. A commit costs the client 0.2 ms of CPU time and the broker some more;
with this value, a process with up to fifty functions commits at most 50 times a second."""
LINGER_MAX_S = 1.0
"""Longest commit interval of a process with many functions. After a crash, at most one second of work is repeated, a
fifth of the default in Kafka's clients."""


@dataclass(frozen=True, kw_only=True)
class WorkerSettings:
    """Limits and intervals of one worker."""

    fetch_records_max: int = 100
    """Records per fetch. Equal to `time_slice_records`, so that they are handled at once. Further records of a Kafka
    response stay encoded."""
    fetch_wait_s: float = 0.5
    """How long a fetch waits for the first record. Each empty fetch doubles it, up to `idle_wait_s`."""
    idle_wait_s: float = 30.0
    """The longest wait of a fetch. A record ends it at once. Shorter than two intervals of the watchdog, which takes a
    fetch that does not return for longer as a fault."""
    backlog_records_max: int = 2_000
    """Maximum number of fetched, unfinished records over all partitions. Large enough to keep concurrent queues
    supplied."""
    batching_records_max: int = 0
    """Added to `backlog_records_max` for each partition, so that one partition's growing batch does not block the
    others."""
    backlog_bytes_max: int = 16 * 1024 * 1024
    """As `backlog_records_max`, in bytes: sixteen records of the default maximum size."""
    span_records_max: int = 50_000
    """A partition is paused if this many records follow its first unfinished one. A crash would repeat all of them."""
    shares_process: bool = False
    """Whether the handlers of other functions run in the same process, and can end it."""
    is_hosted: bool = False
    """Whether the worker runs in another program, such as a web server. Its crashes count without a supervisor."""
    isolates_early: bool = True
    """Whether a record that crashes have interrupted may hold up those functions before its last attempt."""
    unfinished_records_max: int = 500
    """With tables and `ordering="key"`: a record waits while this many earlier ones of its partition are unfinished. The
    metadata of an offset has no room for many more gaps (`row_locks.py`)."""
    parked_keys_max: int = 25
    """Keys of a partition number that can be parked (`parking.py`). Each needs up to 20 bytes of an offset's metadata."""
    parks_early: bool = False
    """Whether a key is parked as soon as the backlog is full, even if its calls are fast."""
    parked_bytes_max: int = 64 * 1024
    """The records of a parked key are in memory up to this size, and those of one more page."""
    uncommitted_records_max: int = 5_000
    """Handlers wait if this many results are uncommitted. Bounds the memory while the bus is unavailable."""
    uncommitted_bytes_max: int = 64 * 1024 * 1024
    """As `uncommitted_records_max`, in bytes of outputs and rows. Each running handler may exceed it by one record's
    results and `handled_run.RUN_BYTES_MAX`."""
    uncommitted_bytes_min: int = 128 * 1024
    """The limit starts here, and follows the measured rate of commits up to `uncommitted_bytes_max`."""
    uncommitted_s: float = 4.0
    """The limit is what the bus commits in this time. So a stop or a rebalance can commit the rest at any rate."""
    commit_bytes_max: int = 8 * 1024 * 1024
    """Outputs and rows per commit, about ten milliseconds of disk time. The results of one record are never split."""
    result_bytes_max: int = 32 * 1024 * 1024
    """Maximum size of one record's outputs and rows. A record with more goes to the dead-letter topic: its results must
    fit in one commit, and the embedded bus accepts calls of 64 MiB including overhead."""
    topics_s: float = 5.0
    """How often a function checks for new topics that it must read: those that match its patterns, and its retry
    topic. It also checks whether it is paused, and the settings of the topics with its state. See `topic_monitor.py`."""
    linger_s: float = 0.05
    """Delay before offsets without outputs or state are committed. On Kafka, each commit interrupts the handlers about
    twenty times, because the client's thread needs the interpreter's lock."""
    linger_records: int = 4_000
    """Commit earlier after this many records. Most handlers finish fewer during the delay."""
    collect_s: float = 0.05
    """On Kafka, results wait up to this long for further ones, but only while handlers finish records without a pause."""
    workflow_collect_s: float = 0.01
    """The same for the results of steps, on each bus. It is shorter, because the next steps wait for the commit."""
    checkpoint_s: float = 0.3
    """On Kafka without "exactly-once", a busy function pauses this long between two commits of rows. Outputs do not
    wait for them."""
    table_lag_s: float = 0.4
    """That pause is shorter if it and the slowest recent commit would take longer than this. The guarantee is that a
    table lags an output by at most 0.5 s; the difference is a reserve."""
    fetch_interval_s: float = 0.055
    """On Kafka, frequent small fetches are this far apart, except for replies, workflows and capabilities. A fetch and
    the publish of its outputs cost as much CPU time as fifty records."""
    time_slice_s: float = 0.01
    """How long the records of one queue are handled before the next queue. A running handler is not interrupted."""
    time_slice_records: int = 100
    """As `time_slice_s`, as a number of records, so that a very fast handler does not block the event loop."""
    slow_s: float = 0.25
    """If handling records of one queue took this long, they are committed before the next queue, which may also be
    slow."""
    drain_s: float = 20.0
    """How long running handlers may take to finish when the process stops. Kubernetes kills a process after 30 s."""
    open_s: float = 60.0
    """How long the opener of one resource may take."""
    revoke_s: float = 30.0
    """The time for releasing partitions in a rebalance. Handlers get `REVOKE_SHARE` of it, the commit gets the rest."""
    handover_s: float = 0.0
    """How long each running call may take when the worker releases its partition while the process is not asked to
    stop. `drain_s` or `revoke_s` starts afterwards. See `fit_to_calls`."""
    start_offsets: StartOffsets | None = None
    """For `start="latest"`: the ends of its topics at the user's command. By default, those at the function's start."""
    bus_backoff_s: float = 0.1
    """Wait before the first retry of a call while the bus is unavailable. Doubles each time."""
    bus_backoff_max_s: float = 5.0
    stuck_s: float = 60.0
    """A worker that has work but makes no progress for this long is restarted (`worker.py`)."""
    round_s: float = 0.2
    """With `ordering="time"`: the pause between two rounds, in which a worker reads how far time may advance."""
    buffer_bytes_max: int = 16 * 1024 * 1024
    """With `ordering="time"`: memory for records that wait for their turn. Further ones go to a temporary file."""
    window_bytes_max: int = 32 * 1024 * 1024
    """Memory for the committed rows of open windows, over all partitions and specs: about 150,000 small windows.
    Further ones are read from their table."""
    fenced_max: int = 10
    """The worker is restarted after this many commits in a row were fenced although the bus reports its partitions as
    assigned."""
    cached_rows_max: int = row_cache.ROWS_MAX
    """Rows of a table partition that stay in memory."""
    cached_runs_max: int = 1_000
    """Runs of a workflow whose coroutines stay in memory."""
    placement: Placement = ANY_PARTITION
    """Which partitions the worker accepts, and its priority in the group."""
    version: str = ""
    """The id of the released version that the worker runs. Its metrics reports and dead letters name it."""
    stops_at_dead_letter: bool = False
    """For a canary: the function stops for good instead of writing a dead letter, and does not commit that record. So
    after a rollback, the old version handles the record in order."""

    def fit_to_batches(self, batch: Batch, batch_count: int, *, by_partition: bool) -> WorkerSettings:
        """Returns a copy of these settings, with limits that are large enough to fill a batch handler's batches.

        `batch_count` is the number of full batches that the backlog of fetched records must hold. With `by_partition`,
        the backlog can hold one more batch for each partition.
        """
        return dataclasses.replace(
            self,
            fetch_records_max=max(self.fetch_records_max, min(batch.size, FETCH_RECORDS)),
            backlog_records_max=max(self.backlog_records_max, batch.size * batch_count),
            batching_records_max=batch.size if by_partition else 0,
            backlog_bytes_max=max(self.backlog_bytes_max, batch.bytes_max * batch_count),
        )

    def fit_to_calls(self, timeout_s: float) -> WorkerSettings:
        """Returns a copy with which only the stop of the process cancels a call that takes at most `timeout_s`."""
        return dataclasses.replace(self, handover_s=min(timeout_s, HANDOVER_MAX_S) + 1)

    @property
    def release_s(self) -> float:
        """Maximum time for releasing partitions in a rebalance. A call that fills a gap can start late in a handover."""
        return 2 * self.handover_s + self.revoke_s

    def lengthen_time_slices(self) -> WorkerSettings:
        """Returns a copy for a function that delays no other. It saves up to a tenth of the CPU time of large events."""
        return dataclasses.replace(
            self, fetch_records_max=LONG_SLICE_RECORDS, time_slice_records=LONG_SLICE_RECORDS, time_slice_s=LONG_SLICE_S
        )

    def fit_to_key_limits(self, *, is_exactly_once: bool) -> WorkerSettings:
        """Returns a copy with which keys take turns after each call, and fetches pass a flood faster than its calls."""
        records_max = self.fetch_records_max * (1 if is_exactly_once else 10)  # see `EXACTLY_ONCE_BACKLOG`
        return dataclasses.replace(self, time_slice_records=1, fetch_records_max=records_max, parks_early=True)

    def shrink_buffers(self) -> WorkerSettings:
        """Returns a copy with smaller limits, because a process keeps the memory that a burst of messages has needed.

        Only active runs read their rows again, so the cache of rows follows the cache of runs.
        """
        return dataclasses.replace(
            self,
            backlog_records_max=min(self.backlog_records_max, WORKFLOW_RECORDS_MAX),
            uncommitted_records_max=min(self.uncommitted_records_max, WORKFLOW_RECORDS_MAX),
            cached_rows_max=max(self.cached_runs_max // 2, WORKFLOW_RECORDS_MAX),
        )

    def divide_among(self, functions: int) -> WorkerSettings:
        """Returns a copy of the settings for a process that runs `functions` functions.

        A function that has no outputs waits a little before it commits its offsets. This wait grows with the number of
        functions, so that a process with up to 50 functions commits at most 50 times a second.
        """
        return dataclasses.replace(
            self, linger_s=max(self.linger_s, min(LINGER_PER_FUNCTION_S * functions, LINGER_MAX_S))
        )

    def wait_s(self, empty_fetches: int) -> float:
        """Returns how many seconds the next fetch may wait for records.

        `empty_fetches` is the number of fetches in a row that returned no record.
        """
        return Backoff(self.fetch_wait_s, self.idle_wait_s).compute_delay_s(empty_fetches + 1)

    def compute_bus_delay_s(self, failures: int) -> float:
        """Returns the seconds to wait after `failures` consecutive calls to the bus have failed."""
        return Backoff(self.bus_backoff_s, self.bus_backoff_max_s).compute_delay_s(failures)

    @property
    def stop_s(self) -> float:
        """Maximum time from the stop request until the worker has released all partitions."""
        return sum(DrainTimeouts.from_handler_timeout(self.drain_s))


def read_settings(environ: Mapping[str, str]) -> WorkerSettings:
    """Returns the default worker settings, with those that `environ` sets. Raises UsageError for an invalid one."""
    stop_s = _read_timeout_s(environ, STOP_VARIABLE, WorkerSettings.drain_s)
    return WorkerSettings(
        drain_s=stop_s,
        revoke_s=max(WorkerSettings.revoke_s, stop_s / REVOKE_SHARE),
        open_s=_read_timeout_s(environ, OPEN_VARIABLE, WorkerSettings.open_s),
        cached_runs_max=_read_cached_runs(environ),
    )


def _read_cached_runs(environ: Mapping[str, str]) -> int:
    text = environ.get(CACHED_RUNS_VARIABLE, "").strip()
    if text and not (text.isdecimal() and len(text) < 10):
        raise errors.UsageError(
            f"{CACHED_RUNS_VARIABLE}={text[:64]}: expected a number of runs from 0, for example 5000"
        )
    return int(text or WorkerSettings.cached_runs_max)


def _read_timeout_s(environ: Mapping[str, str], variable: str, default_s: float) -> float:
    text = environ.get(variable, "").strip()
    try:
        timeout_s = float(text or default_s)
    except ValueError:
        timeout_s = 0.0
    if not 0 < timeout_s <= STOP_MAX_S:
        raise errors.UsageError(
            f"{variable}={text[:64]}: expected seconds, more than 0 and at most {STOP_MAX_S:g}, for example 90"
        )
    return timeout_s


DEFAULT = read_settings(os.environ)
