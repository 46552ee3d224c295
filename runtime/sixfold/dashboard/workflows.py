"""The panel of workflows: their runs by status, and each run as a timeline. Like events, it is for the operator only."""

from __future__ import annotations

import asyncio
import collections
from collections.abc import Awaitable, Callable, Sequence
from typing import get_args

from sixfold import encryption, errors
from sixfold.dashboard import blocks, publishing, records
from sixfold.dashboard.blocks import Bar, Block, Cell, Link, Note, Page, Status, Table, Time, Tone, Track, link
from sixfold.dashboard.panel import Panel, View
from sixfold.dashboard.time_axis import TimeAxis
from sixfold.gateway import events_api
from sixfold.gateway.problems import Problem
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.workflows import client, store, timeline
from sixfold.workflows.failures import OperatorRequiredError, RunNotResumableError
from sixfold.workflows.functions import WorkflowFunction
from sixfold.workflows.store import RunInfo
from sixfold.workflows.timeline import Span
from sixfold_events.errors import EventDataError
from sixfold_events.formats import json_format

NAME = "workflows"
RUNS_MAX = 50
TRACKS_MAX = 100
"""Rows of a timeline on one page."""
COUNTED_RUNS_MAX = 5_000
ATTEMPTS_MAX = 20
"""The last attempts of a step that are shown."""
_ROWS_PER_REFRESH_S = 500
"""A page that reads many runs or entries is updated less often."""
_STATUSES: tuple[store.Status, ...] = get_args(store.Status)
_TONES: dict[str, Tone] = {
    **dict.fromkeys(("completed", "received", "emitted", "fired"), "good"),
    **dict.fromkeys(("running", "waiting"), "busy"),
    **dict.fromkeys(("queued", "retrying", "cancelling", "pending", "unreceived"), "warning"),
    **dict.fromkeys(("stuck", "failed"), "bad"),
}


def _to_status(word: str) -> Status:
    return Status(word, _TONES.get(word, ""))


def _link_to_run(workflow: str, run_id: str, text: str = "") -> Link:
    return link(blocks.shorten(text or run_id), NAME, name=workflow, run=run_id)


def _compute_refresh_s(rows: int) -> float:
    return max(2.0, rows / _ROWS_PER_REFRESH_S)


def _is_in_scope(view: View, workflow: str) -> bool:
    """The server of `sixfold run --port` shows only its own workflows."""
    return not view.context.monitor.is_scoped or workflow in view.context.catalog.functions


async def _show(view: View) -> Page:
    if not (name := view.query.get("name")):
        return await _show_workflows(view)
    if not _is_in_scope(view, name):
        raise errors.unknown_name_error("workflow", name[:200], (), "this server shows only the workflows that it runs")
    workflow = await client.open_workflow(view.process, name)
    if run_id := view.query.get("run"):
        return await _show_run(view, workflow, run_id)
    return await _show_runs(view, workflow)


async def _show_workflows(view: View) -> Page:
    bus = view.process.require_bus()
    rows: list[Sequence[Cell]] = []
    total = 0
    for name in await store.list_workflows(bus):
        if not _is_in_scope(view, name):
            continue
        reader = store.RunReader(bus, view.process.clock, name)
        runs = await client.list_runs(reader, limit=COUNTED_RUNS_MAX + 1)
        total += len(runs)
        counts = collections.Counter(info.status for info in runs[:COUNTED_RUNS_MAX])
        texts = {status: f"{counts[status]:,}" + "+" * (len(runs) > COUNTED_RUNS_MAX) for status in _STATUSES}
        texts["stuck"] = f"{len(await reader.list_stuck_ids()):,}"
        if len(runs) > COUNTED_RUNS_MAX:
            view.omissions.add(f"Only {COUNTED_RUNS_MAX:,} runs of a workflow are counted, and all that are stuck.")
        cells = [text if text == "0" else link(text, NAME, name=name, status=status) for status, text in texts.items()]
        rows.append((link(name, NAME, name=name), *cells))
    columns = ("Workflow", *(status.capitalize() for status in _STATUSES))
    listing = Table("", columns, rows, "No workflow has run. Declare one with @workflow.")
    return Page("Workflows", [listing], refresh_s=_compute_refresh_s(total))


async def _show_runs(view: View, workflow: client.WorkflowClient) -> Page:
    name = workflow.name
    prefix = view.query.get("prefix", "")
    chosen = view.query.get("status", "")
    status = next((status for status in _STATUSES if status == chosen), None)
    if chosen and status is None:
        raise errors.unknown_name_error("status", chosen[:200], _STATUSES, "choose one of the tabs")
    started_s = view.process.clock.monotonic()
    after = view.query.get("after")
    runs = await client.list_runs(workflow.reader, status=status, prefix=prefix, after=after, limit=RUNS_MAX + 1)
    rows = [
        (
            _link_to_run(name, info.id),
            _to_status(info.status),
            Time(info.started_ms),
            times.format_duration((info.ended_ms - info.started_ms) / 1000) if info.has_ended else "",
            blocks.shorten(timeline.format_summary(info)),
        )
        for info in runs[:RUNS_MAX]
    ]
    actions = [_build_resume_action(view, workflow, runs[:RUNS_MAX])]
    page_blocks: list[Block] = [
        blocks.Search(link("Find", NAME, name=name, status=chosen), [blocks.Field("Id or prefix", "prefix", prefix)]),
        Table("", ("Run", "Status", "Started", "Duration", "Detail"), rows, "No such runs.", actions),
    ]
    if len(runs) > RUNS_MAX:
        last_id = runs[RUNS_MAX - 1].id
        page_blocks.append(Note(link("Next page", NAME, name=name, status=chosen, prefix=prefix, after=last_id)))
    tabs = [link(word.capitalize() or "All", NAME, name=name, status=word) for word in ("", *_STATUSES)]
    is_slow = view.process.clock.monotonic() - started_s > 0.5  # a rare status takes a scan of all runs
    trail = [link("Workflows", NAME)]
    return Page(name, page_blocks, trail=trail, tabs=tabs, refresh_s=None if is_slow else 2.0)


def _build_resume_action(view: View, workflow: client.WorkflowClient, runs: Sequence[RunInfo]) -> blocks.Action:
    async def resume(run_ids: list[str]) -> Note:
        controls = [client.RunControl(workflow, run_id) for run_id in run_ids]
        outcomes = await asyncio.gather(*(_send(view, control, control.resume, "completed") for control in controls))
        problems = [outcome for outcome in outcomes if outcome.tone in ("warning", "bad")]
        summary = f"{len(outcomes) - len(problems):,} of {len(outcomes):,} failed runs continue."
        return Note([summary, problems[0].text], problems[0].tone) if problems else Note(summary, "busy")

    rows = [
        (f"{info.id}, failed at {times.format_time(info.ended_ms)}" if info.status == "failed" else "", info.id)
        for info in runs
    ]
    question = "Continue these runs from their failed steps?"
    return view.bulk_action("Resume listed", resume, rows, about={"Workflow": workflow.name}, confirm=question)


async def _send(
    view: View, control: client.RunControl, send: Callable[[], Awaitable[bool]], wanted: store.Status
) -> Note:
    """Sends a request to a run, and returns what the run does afterwards. It has succeeded with the status `wanted`."""
    name = f"The run {blocks.shorten(control.id)}"
    try:
        if not await send():
            return Note(f"{name} has changed meanwhile, so nothing was done.", "bad")
    except (RunNotResumableError, client.RunNotFoundError, client.RunEndedError) as error:
        return Note(f"Nothing was done: {error}.", "bad")
    info = await view.wait_for(control.describe)
    if info is None:
        return Note(f"{name} gets the request when a worker runs. None has handled it yet.", "warning")
    summary = blocks.shorten(timeline.format_summary(info))
    text = f"{name} is now {info.status}{summary and ': '}{summary}."
    if info.status == wanted:
        return Note(text, "good")
    return Note(text, "busy" if info.status == "running" else "bad")


async def _show_run(view: View, workflow: client.WorkflowClient, run_id: str) -> Page:
    control = client.RunControl(workflow, run_id)
    trail = [link("Workflows", NAME), link(workflow.name, NAME, name=workflow.name)]
    try:
        run = await control.read()
    except client.RunNotFoundError:
        note = Note("No worker has started a run with this id, or the run has expired.", "warning")
        if signals := await workflow.reader.read_early_signals(run_id):
            note = Note(f"The run has not started; {timeline.format_early_signals(signals)}.", "warning")
        return Page(blocks.shorten(run_id), [note], trail=trail)
    info = run.info
    summary = timeline.format_summary(info)
    facts: dict[str, Cell] = {
        "Started": Time(info.started_ms),
        "Ended": Time(info.ended_ms) if info.has_ended else None,
        "Version": info.version,
        "Restarts": f"{info.restarts:,} by run.again. The timeline begins at the last one." if info.restarts else None,
        "Parent": _link_to_run(info.parent.workflow, info.parent.run_id) if info.parent else None,
        "Trace": link(info.correlation_id, "trace", subject=info.correlation_id),
        "Result": _format_value(info.result),
        **{f"State {blocks.shorten(name)}": records.format_code(value) for name, value in info.state.items()},
    }
    if info.status == "running":
        awaited = dict.fromkeys(info.waiting.signals)
        facts["Signals"] = [await _render_signal(view, workflow, run, signal) for signal in awaited]
    page_blocks: list[Block] = [blocks.DescriptionList("", facts)]
    if spans := timeline.build_spans(run):
        page_blocks.append(await asyncio.to_thread(_build_timeline, view, workflow.name, info, spans))
    if summary:
        page_blocks.insert(
            0, Note(f"It {summary}." if info.status == "running" else summary, _TONES.get(info.status, ""))
        )
    actions = _build_actions(view, workflow.name, control, info)
    refresh_s = None if info.has_ended else _compute_refresh_s(len(run.entries))
    return Page(blocks.shorten(run_id), page_blocks, _to_status(info.status), trail, (), actions, refresh_s)


def _describe(workflow: str, info: RunInfo) -> dict[str, Cell]:
    """Returns the facts by which a dialog names a run."""
    return {
        "Workflow": workflow,
        "Run": info.id,
        "Status": _to_status(info.status),
        "Started": Time(info.started_ms),
        "Ended": Time(info.ended_ms) if info.has_ended else None,
        "Trace": blocks.Code(info.correlation_id),
    }


async def _render_signal(view: View, workflow: client.WorkflowClient, run: store.StoredRun, signal: str) -> Cell:
    """Returns a button that sends a signal for which a run waits, and a link to the signal's topic."""
    function = view.context.catalog.functions.get(workflow.name)
    declared = function.workflow if isinstance(function, WorkflowFunction) else None
    classes = {cls.__event__.type: cls for cls in declared.signals} if declared else {}
    cls = classes.get(signal) or await publishing.find_class(view, signal)
    if cls is None:
        return f"To send {blocks.shorten(signal)} here, name its code: `sixfold --app FILE up`."
    topic = link(f"Topic {cls.__event__.topic}", "topics", name=cls.__event__.topic)
    if declared is None or signal not in classes or encryption.has_encrypted_fields([cls]):
        # Only the workflow's code can encode a message for its inbox, and only `POST /events` encrypts.
        can_publish = view.has_route(events_api.PATH)
        return [publishing.build_event_action(view, cls, run.info.id), topic] if can_publish else topic
    handle = client.RunHandle(workflow, declared, run.info.id)

    async def send(data: str) -> bool:
        try:
            await handle.signal(json_format.decode(cls, data.encode()))
        except (EventDataError, errors.UsageError, errors.PermanentError) as error:
            raise Problem(422, str(error)) from None
        return True

    # A run can wait for the same type again, for example for a second approval.
    count = sum(entry.kind == "signal" and entry.name == signal for entry in run.entries)
    about = _describe(workflow.name, run.info)
    about |= {"Signal": signal, "Sent before": count, "Restarts": run.info.restarts or None}
    action = view.action(
        f"Send {signal}",
        lambda data: _send(view, handle, lambda: send(data), "completed"),
        about=about,
        confirm="Send this signal? Only this run gets it, and it is not published to its topic.",
        prompt=publishing.PROMPT,
        text=publishing.format_sample(cls, declared.by[cls], run.info.id),
    )
    return [action, topic]


def _build_actions(view: View, workflow: str, control: client.RunControl, info: RunInfo) -> list[blocks.Action]:
    about = _describe(workflow, info)

    def offer(label: str, send: Callable[[], Awaitable[bool]], confirm: str, tone: Tone) -> blocks.Action:
        wanted: store.Status = "completed" if label == "Resume" else "cancelled"
        return view.action(label, lambda _: _send(view, control, send, wanted), about=about, confirm=confirm, tone=tone)

    if info.status == "failed":
        return [
            offer("Resume", control.resume, "Continue this run from its failed step?", "good"),
            offer("Terminate", control.terminate, "Mark this run as cancelled, so that it cannot be resumed?", "bad"),
        ]
    if info.has_ended:
        return []
    needs_operator = info.failure is not None and info.failure.type == OperatorRequiredError.__name__
    question = "Run the step again?" if needs_operator else "Let this run try again?"
    actions = [offer("Resume", control.resume, question, "good")] if info.status == "stuck" else []
    return [
        *actions,
        offer("Cancel run", control.cancel, "Cancel this run? Its code can undo its steps.", "bad"),
        offer("Terminate", control.terminate, "End this run without running its code? Nothing is undone.", "bad"),
    ]


def _build_timeline(view: View, workflow: str, info: RunInfo, spans: Sequence[Span]) -> blocks.Timeline:
    """Shows one page of `spans`, by default the last. The page "problems" has those that had an error or are open."""
    page = view.query.get("page", "")
    pages = (len(spans) - 1) // TRACKS_MAX + 1
    numbered = list(enumerate(spans))
    problems = [(index, span) for index, span in numbered if span.end_ms is None or _has_error(span)]
    number = min(max(int(page), 1), pages) if page.isdecimal() and len(page) < 9 else pages
    if page == "problems" and problems:
        shown = list(view.limit(problems[::-1], TRACKS_MAX, "of the last rows that are open or had an error"))[::-1]
        title = "Timeline: rows that are open or had an error"
    else:
        first = (number - 1) * TRACKS_MAX if page else max(len(spans) - TRACKS_MAX, 0)
        shown = numbered[first : first + TRACKS_MAX]
        title = f"Timeline: rows {first + 1:,} to {first + len(shown):,} of {len(spans):,}" if pages > 1 else "Timeline"
    targets = {"First": "1", "Earlier": str(number - 1) * (number > 2), "Later": str(number + 1) * (number < pages)}
    targets["Open or with errors"] = "problems" * bool(problems)
    tabs = [link(text, NAME, name=workflow, run=info.id, page=target) for text, target in targets.items() if target]
    tabs.append(_link_to_run(workflow, info.id, "Latest"))
    now_ms = max(clocks.now_ms(view.process.clock), info.updated_ms)
    axis = TimeAxis(time_ms for _, span in shown for period in _list_periods(span, now_ms) for time_ms in period[:2])
    tracks = [_build_track(index, span, axis, now_ms) for index, span in shown]
    return blocks.Timeline(title, tracks, axis.list_ticks(), axis.breaks, tabs if pages > 1 else ())


def _has_error(span: Span) -> bool:
    return bool(span.error) or any(attempt.error for attempt in span.attempts)


def _list_periods(span: Span, now_ms: int) -> list[tuple[int, int, str, str]]:
    """Returns start, end, status and label of each bar, from back to front. A wait has no status."""
    end_ms = max(now_ms if span.end_ms is None else span.end_ms, span.start_ms)
    if span.kind in ("timer", "wait"):
        periods = [(span.start_ms, end_ms, "", "waiting")] if end_ms > span.start_ms else []
        return [*periods, (end_ms, end_ms, span.status, span.status)]
    if not span.attempts:
        return [(span.start_ms, end_ms, span.status, span.status)]
    periods = [(span.start_ms, end_ms, "", "waiting for an attempt")]
    for attempt in span.attempts[-ATTEMPTS_MAX:]:
        label = f"attempt {attempt.number}: {blocks.shorten(attempt.error) or span.status}"
        start_ms = min(attempt.start_ms, attempt.end_ms)
        periods.append((start_ms, attempt.end_ms, "failed" if attempt.error else span.status, label))
    return periods


def _build_track(index: int, span: Span, axis: TimeAxis, now_ms: int) -> Track:
    bars = [
        Bar(axis.locate(start_ms), axis.locate(end_ms), _TONES.get(status, "") if status else "idle", label)
        for start_ms, end_ms, status, label in _list_periods(span, now_ms)
    ]
    name = timeline.format_name(span)
    facts: dict[str, Cell] = {
        "Name": _link_to_run(span.name, span.run_id, name) if span.kind == "child" else name,
        "From": times.format_time(span.start_ms),
        "To": times.format_time(span.end_ms) if span.end_ms and span.end_ms != span.start_ms else None,
        "Due": Time(span.due_ms) if span.due_ms else None,
        "Event": link(span.event_id, "trace", subject=span.event_id),
        "Value": _format_value(span.data),
        "Error": None if span.attempts else span.error,
    }
    for attempt in span.attempts[-ATTEMPTS_MAX:]:
        duration = times.format_duration((attempt.end_ms - attempt.start_ms) / 1000)
        error_chars_max = records.VALUE_CHARS_MAX if attempt is span.attempts[-1] else 300
        facts[f"Attempt {attempt.number}"] = f"{duration}  {blocks.shorten(attempt.error, error_chars_max)}"
    duration_ms = (now_ms if span.end_ms is None else span.end_ms) - span.start_ms
    return Track(
        str(index),
        span.kind,
        name,
        _to_status(span.status),
        times.format_duration(duration_ms / 1000) if duration_ms or span.attempts else "",
        bars,
        facts,
    )


def _format_value(data: bytes) -> Cell:
    value = timeline.decode_value(data)
    return None if value is None else records.format_code(value)


PANEL = Panel(name=NAME, title="Workflows", group="Events", show=_show)
