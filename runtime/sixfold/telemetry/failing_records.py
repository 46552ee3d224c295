"""The records that wait for another attempt, as a worker reports them and as pages and commands describe them."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from sixfold.machine import times
from sixfold.telemetry import logs
from sixfold_events.types.system import FailingRecord, FunctionReport

RECORDS_MAX = 50
"""Entries of one function, in a report and in its status."""
PROCESS_RECORDS_MAX = 200
"""Entries of all functions in the report of a process. Each function has at least one."""
ERROR_BYTES_MAX = 500


class Failure(NamedTuple):
    """What a worker remembers of a record's last failed attempt."""

    record: FailingRecord
    """Its error may still have secrets."""
    error_hash: int
    pattern_hash: int
    """That of the error without its numbers and quoted values."""
    change_count: int


def to_report(failures: Iterable[Failure]) -> list[FailingRecord]:
    """Returns the oldest failure of each kind of error, and then the others. So a frequent error hides no other one."""
    by_age = sorted(failures, key=lambda failure: failure.record.since_ms)
    oldest = {failure.pattern_hash: failure for failure in reversed(by_age)}
    by_age.sort(key=lambda failure: oldest[failure.pattern_hash] is not failure)
    records = [failure.record for failure in by_age[:RECORDS_MAX]]
    return [msgspec.structs.replace(record, error=_clean(record.error)) for record in records]


def _clean(error: str) -> str:
    """Returns `error` as one short line without secrets."""
    line = " ".join(logs.hide_secrets(error, os.environ).split())
    data = logs.escape_control(line).encode()
    return data[:ERROR_BYTES_MAX].decode(errors="ignore") + ("…" if len(data) > ERROR_BYTES_MAX else "")


def limit(reports: Sequence[FunctionReport]) -> list[FunctionReport]:
    """Shortens the lists of a process's functions, so that its report fits into a record even if all of them fail."""
    function_count = sum(bool(report.failing) for report in reports)
    count_max = max(1, PROCESS_RECORDS_MAX // max(1, function_count))
    return [msgspec.structs.replace(report, failing=report.failing[:count_max]) for report in reports]


def merge(reports: Sequence[FunctionReport]) -> tuple[FailingRecord, ...]:
    """Returns the first entries of each process of a function."""
    rounds = itertools.zip_longest(*(report.failing for report in reports))
    records = [record for entries in rounds for record in entries if record is not None]
    return tuple(records[:RECORDS_MAX])


def format_position(record: FailingRecord) -> str:
    return f"{record.topic}:{record.partition}:{record.offset}"


def describe_error(record: FailingRecord) -> str:
    """Returns the newest error, with the name of the file and the line that raised it."""
    return f"{record.error} ({record.location.rpartition('/')[2]})" if record.location else record.error


def describe_attempts(record: FailingRecord) -> str:
    """Returns for example `18 of 1,000`."""
    text = f"{record.attempts:,} of {record.attempts_max:,}"
    return f"{text}, and {record.excused:,} in an outage" if record.excused else text


def describe_end(record: FailingRecord, now_ms: int) -> str:
    """Returns what happens if all further attempts fail."""
    if record.gives_up_at_ms is None:
        return "it waits, and uses no attempts meanwhile"
    outcome = "the function stops" if record.stops_function else "it becomes a dead letter"
    remaining_s = max(1, round((record.gives_up_at_ms - now_ms) / 1000))
    return f"{outcome} in about {times.format_duration(remaining_s)}"


def describe(record: FailingRecord, now_ms: int) -> str:
    """Returns one line with the key, the age of its failure, its attempts, its end and its newest error."""
    subject = "one record" if record.key is None else f"the key {record.key!r}"
    age = times.format_duration(max(1, (now_ms - record.since_ms) // 1000))
    place = f"at {format_position(record)}" + (", before the rest of its partition" if record.holds_partition else "")
    details = f"{place}; attempts: {describe_attempts(record)}; {describe_end(record, now_ms)}"
    return f"{subject} has failed for {age} ({details}): {describe_error(record)}"
