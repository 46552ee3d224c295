"""Turns a run's history into spans: one for each step, child, timer, signal and emitted event. It needs no user code."""

from __future__ import annotations

import collections
from typing import Any, Literal

import msgspec

from sixfold.machine import times
from sixfold.workflows import history, stored_values
from sixfold.workflows.history import Command, Entry
from sixfold.workflows.store import RunInfo, StoredRun

SpanKind = Literal["start", "step", "child", "timer", "signal", "emit", "cancel", "terminate", "wait", "end"]
_ENDINGS = {"result": "completed", "error": "failed", "cancelled": "cancelled", "timer": "fired"}
_WAITS_MAX = 5


class Attempt(msgspec.Struct, omit_defaults=True):
    """An attempt of a step that has ended. `error` is empty if it succeeded or was cancelled."""

    number: int
    start_ms: int
    end_ms: int
    error: str = ""


class Span(msgspec.Struct, omit_defaults=True):
    """Something that happened in a run. Times are milliseconds since 1970. `end_ms` is None while it is open."""

    kind: SpanKind
    name: str
    status: str
    start_ms: int
    end_ms: int | None
    attempts: list[Attempt] = []
    error: str = ""
    data: bytes = b""
    """The event or the result; see `decode_value`."""
    due_ms: int = 0
    run_id: str = ""
    """The id of a child."""
    event_id: str = ""


def build_spans(run: StoredRun) -> list[Span]:
    """Returns the spans of `run` in the order in which they began. Entries that a stuck run holds back are last."""
    spans: list[Span] = []
    open_spans: dict[int, Span] = {}
    previous_ms = 0
    unreceived = history.find_unreceived(run.entries)
    waiting_status = "unreceived" if run.info.has_ended else "waiting"
    for position, entry in enumerate(run.entries):
        if entry.kind in ("start", "signal", "cancel", "terminate"):
            # A history does not record calls of `run.receive`. But commands show that the run waited for the signal.
            if entry.kind == "signal" and entry.commands:
                spans.append(Span("wait", entry.name, "completed", min(previous_ms, entry.time_ms), entry.time_ms))
            spans.append(_to_input_span(entry, waiting_status if position in unreceived else "received"))
        elif entry.number in open_spans:
            _update_span(open_spans[entry.number], entry)
            if entry.kind != "retry":
                del open_spans[entry.number]
        for command in entry.commands:
            _apply_command(command, entry.time_ms, spans, open_spans)
        if entry.commands or entry.kind in ("start", "signal"):
            previous_ms = entry.time_ms
    for entry in run.pending:
        if entry.number in open_spans:
            _update_span(open_spans[entry.number], entry)
        elif entry.kind in ("start", "signal", "cancel"):
            spans.append(_to_input_span(entry, "pending"))
    _mark_queued(run.queued_steps, open_spans)
    info = run.info
    spans += [_to_input_span(signal, waiting_status) for signal in run.backlog]
    _add_held([] if info.has_ended else run.held_entries, spans, open_spans)
    if info.has_ended:
        for span in open_spans.values():  # after a termination
            span.status = "abandoned"
            span.end_ms = info.ended_ms
        error = "; ".join(filter(None, (str(info.failure or ""), _format_unfinished_steps(run.entries))))
        spans.append(Span("end", "", info.status, info.ended_ms, info.ended_ms, error=error, data=info.result))
    elif info.status == "running":
        spans += [Span("wait", name, "waiting", previous_ms, None) for name in info.waiting.signals]
    return spans


def _format_unfinished_steps(entries: list[Entry]) -> str:
    names = dict.fromkeys(name for entry in entries for name in entry.unfinished_steps)
    return f"it ended while steps were in progress: {', '.join(names)}" if names else ""


def _mark_queued(numbers: list[int], open_spans: dict[int, Span]) -> None:
    for number, span in open_spans.items():
        if number in numbers and span.status == "running":
            span.status = "queued"


def _add_held(entries: list[Entry], spans: list[Span], open_spans: dict[int, Span]) -> None:
    for entry in entries:
        if entry.kind == "signal":
            spans.append(_to_input_span(entry, "held"))
        elif entry.number in open_spans:
            open_spans[entry.number].status = "held"


def _to_input_span(entry: Entry, status: str) -> Span:
    kind: Any = entry.kind
    return Span(kind, entry.name, status, entry.time_ms, entry.time_ms, data=entry.data, event_id=entry.event_id)


def _update_span(span: Span, entry: Entry) -> None:
    span.error = str(entry.failure or "")
    end_ms = entry.ended_ms or entry.time_ms
    if span.kind == "step" and entry.started_ms:
        span.attempts.append(Attempt(entry.attempt, entry.started_ms, end_ms, span.error))
    if entry.kind != "retry":
        span.status = _ENDINGS[entry.kind]
        span.end_ms = end_ms
        span.data = entry.data
    elif span.status == "running":
        span.status = "retrying"


def _apply_command(command: Command, time_ms: int, spans: list[Span], open_spans: dict[int, Span]) -> None:
    match command.kind:
        case "step" | "child" | "timer":
            status = "waiting" if command.kind == "timer" else "running"
            span = Span(command.kind, command.name, status, time_ms, None, due_ms=command.due_ms, run_id=command.run_id)
            open_spans[command.number] = span
            spans.append(span)
        case "emit":
            spans.append(Span("emit", command.name, "emitted", time_ms, time_ms))
        case "cancel_timer" if command.number in open_spans:
            span = open_spans.pop(command.number)
            span.status = "cancelled"
            span.end_ms = time_ms
        case "cancel_step" | "cancel_child" if command.number in open_spans:
            open_spans[command.number].status = "cancelling"


def decode_value(data: bytes) -> Any:
    """Returns a stored value as JSON types; None if `data` is empty."""
    return stored_values.to_json_data(data) if data else None


def format_name(span: Span) -> str:
    """Returns the name of a span for people. That of a timer is its length."""
    if span.kind == "timer":
        return times.format_duration((span.due_ms - span.start_ms) / 1000)
    return f"{span.name}/{span.run_id}" if span.kind == "child" else span.name


def format_waiting(info: RunInfo) -> str:
    """Says what a running run waits for, such as "step charge, signal order.approved"."""
    waits = [f"signal {name}" for name in info.waiting.signals]
    for command in info.waiting.commands:
        if command.kind == "timer":
            waits.append(
                f"timer until {times.format_time(command.due_ms, 'seconds')}" if command.due_ms else "a cancellation"
            )
        else:
            name = f"{command.name}/{command.run_id}" if command.run_id else command.name
            waits.append(f"{command.kind} {name}" + " (cancelling)" * (command.number in info.waiting.cancelling))
    return ", ".join(waits[:_WAITS_MAX]) + " and more" * (len(waits) > _WAITS_MAX)


def format_early_signals(signals: list[Entry]) -> str:
    """Says which signals wait for the start of a run."""
    counts = collections.Counter(signal.name for signal in signals)
    return "signals that wait for its start: " + ", ".join(f"{name} ({count:,})" for name, count in counts.items())


def format_summary(info: RunInfo) -> str:
    """Says what a run waits for, why it is stuck or has failed, and which signals it has left."""
    if info.status == "running":
        return f"waits for {format_waiting(info) or 'its worker'}"
    if info.failure is not None and info.status == "stuck":
        return info.failure.message
    counts = ", ".join(f"{name} ({count:,})" for name, count in info.unreceived_signals.items())
    return "; ".join(filter(None, (str(info.failure or ""), counts and f"signals that it has not received: {counts}")))
