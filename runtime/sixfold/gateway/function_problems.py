"""Describes what a function does not get done: the cause, what happens if nobody acts, and the next step."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence

from sixfold.capability import Problem, WorkStatus
from sixfold.declaration import key_by
from sixfold.gateway.dead_letter_counter import WaitingLetters
from sixfold.gateway.function_status import FunctionStatus, is_lasting
from sixfold.machine import times
from sixfold.supervisor.control import ProcessStatus
from sixfold.telemetry import failing_records
from sixfold_events.types.system import Blocker, FailingRecord

KEYS_MAX = 3
"""Failing keys of one function that are listed, one for each error, and slow ones. Its page has more."""
_EVENTS_WAIT = "its events wait, until their topic's retention deletes them"
_ADVICE: dict[WorkStatus, tuple[str, str]] = {
    "halted": (_EVENTS_WAIT, "correct the cause, and start it again; `sixfold logs --function {name}` has more"),
    "gone": (_EVENTS_WAIT, "start it again; if it ran out of memory, the kernel's log (dmesg) says so"),
    "stalled": (_EVENTS_WAIT, "see `sixfold logs --function {name}`; correct the cause, and start it again"),
    "stopped": (_EVENTS_WAIT, "start it again as before, with `sixfold run FILE` or `sixfold up`"),
    "paused": (_EVENTS_WAIT, "`sixfold resume {name}`"),
    "waiting": ("its later events, windows and timers wait too", "let the function that it waits for catch up"),
    "skipping": ("it does not return to the records that it has left out", "check its filter and its event types"),
}
"""The consequence and the next step, by the status of a function."""


def find(status: FunctionStatus, now_ms: int, processes: Sequence[ProcessStatus]) -> Iterator[Problem]:
    """Yields the problems of a function as a whole, and those of its keys and partitions. `processes` are the supervised ones."""
    for word, (consequence, fix) in _ADVICE.items():
        # Without events, a stopped function loses nothing. It may have been removed.
        if status.status == word and (word != "stopped" or (status.lag and status.age_s != 0)):
            separator = ": " if status.reason and word not in ("paused", "waiting") else " "
            lag = f"; lag: {status.lag:,}" if status.lag else ""
            has_ended = word in ("stopped", "stalled") and status.ended_at_ms is not None
            yield Problem(
                f"{status.name} is {word}{separator}{status.reason}".rstrip() + lag,
                _advise_start(status.name, processes) if has_ended else fix.format(name=status.name),
                is_warning=status.is_healthy,
                status=word,
                subject=status.name,
                consequence=consequence,
                since_ms=now_ms - round(status.age_s * 1000) if status.age_s else status.ended_at_ms,
                count=status.lag,
                panel="functions",
                query={"name": status.name},
            )
    blockers = {blocker.name: blocker for blocker in status.blockers}
    by_error: dict[str, Problem] = {}
    for record in filter(is_lasting, status.failing):
        problem = _describe_failure(status, record, blockers.pop(record.key or "", None), now_ms)
        if record.error not in by_error or by_error[record.error].is_warning > problem.is_warning:
            by_error[record.error] = problem
    yield from sorted(by_error.values(), key=lambda problem: problem.is_warning)[:KEYS_MAX]
    for blocker in list(blockers.values())[:KEYS_MAX]:
        yield _describe_blocker(status, blocker, now_ms)


def _advise_start(name: str, processes: Sequence[ProcessStatus]) -> str:
    """Returns the next step for a function that no process runs."""
    own = [process for process in processes if name.removesuffix(key_by.SUFFIX) in process.functions]
    if stopped := [process.name for process in own if process.state == "stopped"]:
        return f"`sixfold start {' '.join(stopped)}`"
    _, fix = _ADVICE["stalled" if own else "stopped"]  # a supervisor tries to start it
    return fix.format(name=name)


def _describe_failure(status: FunctionStatus, record: FailingRecord, blocker: Blocker | None, now_ms: int) -> Problem:
    name = status.name
    subject = "one record" if record.key is None else f"the key {record.key!r}"
    facts = [f"at {failing_records.format_position(record)}", f"attempts: {failing_records.describe_attempts(record)}"]
    if status.failing_count > 1:
        facts.append(f"{status.failing_count:,} records fail in all")
    description = f"{name}: {subject} fails with {failing_records.describe_error(record)} ({'; '.join(facts)})"
    consequence = failing_records.describe_end(record, now_ms)
    if record.holds_partition:
        consequence += "; the rest of its partition waits until then"
    skip = "see docs/operations/pause.md#rewind"
    if record.skip_command:
        skip = f"run `sixfold pause {name}`, `{record.skip_command}` and `sixfold resume {name}` while it still fails"
    return Problem(
        f"{description}; {blocker.description}" if blocker else description,
        f"correct the cause, and its next attempt succeeds. To skip the event, {skip}",
        is_warning=not (blocker and blocker.is_near_deletion),
        status="failing",
        subject=name,
        consequence=consequence,
        since_ms=record.since_ms,
        count=status.failing_count,
        panel="functions",
        query={"name": name},
    )


def _describe_blocker(status: FunctionStatus, blocker: Blocker, now_ms: int) -> Problem:
    create = functools.partial(
        Problem,
        is_warning=not blocker.is_near_deletion,
        subject=status.name,
        since_ms=now_ms - 1000 * blocker.age_s,
        panel="functions",
        query={"name": status.name},
    )
    if blocker.holds_all_keys:
        cause, _, fix = blocker.description.partition("; ")
        consequence = "the other keys of this partition wait too, until these have caught up"
        since_ms = now_ms - round(1000 * max(blocker.age_s, status.age_s or 0))  # no key may be parked yet
        return create(f"{status.name}: {cause}", fix, status="blocked", consequence=consequence, since_ms=since_ms)
    return create(
        f"{status.name}: {blocker.description}",
        f"make these calls faster, or raise their limits; see `sixfold logs --function {status.name}`",
        status="blocked" if blocker.is_near_deletion else "waiting",
        consequence="they are handled late, or their topic's retention deletes them",
    )


def describe_letters(letters: WaitingLetters, *, has_page: bool) -> Problem:
    """Describes the waiting dead letters of a function. Without `has_page`, the dashboard may no longer know it."""
    name = letters.function.name
    consequence = "they are not tried again"
    if letters.retention_ms:
        consequence += f", and are deleted after {times.format_duration(letters.retention_ms / 1000)}"
    return Problem(
        f"dead letters wait in {letters.function.dead_letter_topic}: {letters.number:,} could not be handled, "
        f"{'with' if letters.has_one_error else 'most often with'} {shorten(letters.error)}",
        f"correct the cause, then run `sixfold dlq redrive {name} --all`; `sixfold dlq list {name}` shows them",
        is_warning=True,
        status="dead letters",
        subject=name,
        consequence=consequence,
        since_ms=letters.since_ms,
        count=letters.number,
        panel="functions" if has_page else "dead-letters",
        query={"name": name, "tab": "dead-letters"} if has_page else {"function": name},
    )


def shorten(error: str) -> str:
    """Returns the beginning of an error as one line."""
    line = " ".join(error.split())
    return line if len(line) <= failing_records.ERROR_BYTES_MAX else f"{line[: failing_records.ERROR_BYTES_MAX]}…"
