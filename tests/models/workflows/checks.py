"""Compares what real workers did with the oracle, and checks the guarantees of workflows."""

from __future__ import annotations

import contextlib
import itertools
import json
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from tests.models.workflows import plain, values
from tests.models.workflows.application import ATTEMPTS, Attempt, get_history_path
from tests.models.workflows.plain import Arrival, Results
from tests.models.workflows.programs import Note
from tests.models.workflows.scenario import Scenario, Script, limit
from tests.models.workflows.system import EndedRun, System

from sixfold.workflows import stored_values
from sixfold.workflows.execution import Execution
from sixfold.workflows.failures import StuckError
from sixfold.workflows.history import Action, Entry

SET_ORDERS = 200
"""asyncio leaves the order open in which a group cancels its tasks. One of so many drawn orders must fit."""


def expect_equal(what: str, actual: Mapping[str, Any], expected: Mapping[str, Any]) -> None:
    keys = sorted(key for key in {*actual, *expected} if actual.get(key) != expected.get(key))
    lines = [f"{key}: expected {expected.get(key)}, found {actual.get(key)}" for key in keys[:10]]
    assert not keys, "\n".join([f"{what} differ", *lines])


def check_run(scenario: Scenario, system: System, script: Script) -> None:
    """Checks a run and its children."""
    run_id = script.start.run_id
    runs = {other_id: run for other_id, run in system.runs.items() if other_id.partition("/")[0] == run_id}
    arrivals = {other_id: list(read_arrivals(run)) for other_id, run in runs.items()}
    attempts: dict[str, list[Attempt]] = defaultdict(list)
    for attempt in system.application.attempts:
        if attempt.call.path.startswith(f"{run_id}/"):
            attempts[attempt.call.path].append(attempt)
    actual = Results({other_id: describe_outcome(run) for other_id, run in runs.items()})
    for report in system.reports:
        if report.path.startswith(f"{run_id}/"):
            actual.events[report.path] = report.value
            actual.notes |= {path: Note(*note) for path, note in json.loads(report.notes).items()}
    actual.calls = {path: calls[0].call for path, calls in attempts.items()}

    def compare_with_same_arrivals(rng: random.Random) -> Results:
        expected = plain.follow(script.start, arrivals, scenario.tick_s, rng)
        expect_equal("notes", actual.notes, expected.notes)
        compare(actual, expected)
        check_steps(attempts, expected)
        return expected

    def compare_with_prediction(rng: random.Random) -> Results:
        with contextlib.suppress(plain.RaceError):  # with this order of a set, which the real run need not have
            expected = plain.predict(script.start, limit(script.schedule, scenario.tick_s), scenario.tick_s, rng)
            tick_ms = round(scenario.tick_s * 1000)
            expect_equal("ticks", to_ticks(actual, system.started_ms, tick_ms), to_ticks(expected, 0, tick_ms))
            compare(actual, expected)
        return actual

    expected = find_set_order(compare_with_same_arrivals)
    check_inputs(system.sent[run_id], arrivals[run_id])
    check_outcomes(system, script)
    # An interrupted attempt changes the time of a step that is cancelled, or that waits for its timeout.
    is_cut_short = any(not attempts[path] or attempts[path][0].is_interrupted for path in expected.cancelled)
    is_prolonged = any(len(calls) > ATTEMPTS["hangs"] and calls[0].call.kind == "hangs" for calls in attempts.values())
    if scenario.is_punctual and not is_cut_short and not is_prolonged:
        find_set_order(compare_with_prediction)


def find_set_order(comparison: Callable[[random.Random], Results]) -> Results:
    for order in range(1, SET_ORDERS):
        with contextlib.suppress(AssertionError):
            return plain.call_in_thread(comparison, random.Random(order))
    return plain.call_in_thread(comparison, random.Random(0))


def to_ticks(results: Results, started_ms: int, tick_ms: int) -> dict[str, tuple[str, int]]:
    return {path: (note.outcome, (note.time_ms - started_ms) // tick_ms) for path, note in results.notes.items()}


def compare(actual: Results, expected: Results) -> None:
    expect_equal("events", actual.events, expected.events)
    expect_equal("outcomes", actual.outcomes, expected.outcomes)
    calls = {
        path: call for path, call in expected.calls.items() if path in actual.calls or path not in expected.cancelled
    }
    expect_equal("calls", actual.calls, calls)


def describe_outcome(run: EndedRun) -> str:
    if run.info.status == "completed":
        return str(run.workflow.result_codec.decode(run.info.result).value)
    if run.info.status == "cancelled" or run.info.failure is None:
        return "CancelledError"
    return run.info.failure.type.replace("ChildError", "StepError")


def read_arrivals(run: EndedRun) -> Iterator[Arrival]:
    """Replays the histories of a run, which must succeed. Yields their entries as the oracle takes them."""
    carried = 0
    for seed, entries in run.histories:
        with contextlib.closing(Execution(run.workflow, run.info.id, seed)) as execution:
            for position, entry in enumerate(entries):
                if entry.kind == "cancel" and not execution.has_started:  # the run was stuck at its start
                    yield to_arrival(entry, None)
                    return
                open_actions = dict(execution.open_actions)
                try:
                    execution.replay([entry])
                except StuckError as error:
                    raise AssertionError(f"commands differ in a replay of {run.info.id}: {error}") from error
                check_entry(entry, open_actions)
                if entry.kind != "retry" and position >= carried:
                    yield to_arrival(entry, open_actions.get(entry.number))
            assert execution.outcome is not None, f"ends differ: the replay of {run.info.id} does not end"
            carried = len(execution.outcome.signals)


def to_arrival(entry: Entry, action: Action | None) -> Arrival:
    if entry.kind == "signal":
        value = stored_values.to_json_data(entry.data)["value"]
        return Arrival(entry.time_ms, "signal", entry.name.rpartition(".")[2], value)
    if action is None:
        return Arrival(entry.time_ms, "start" if entry.kind == "start" else "cancel")
    if entry.kind == "timer":
        return Arrival(max(entry.time_ms, action.command.due_ms), "timer", "", action.command.due_ms)
    return Arrival(entry.time_ms, "end", action.command.run_id or stored_values.to_json_data(action.data)[0]["path"])


def check_entry(entry: Entry, open_actions: Mapping[int, Action]) -> None:
    """A timer fires neither early nor before an older one that is due earlier. A step ends with its last attempt."""
    command = open_actions[entry.number].command if entry.number else None
    if command and command.kind == "timer":
        assert entry.time_ms >= command.due_ms, f"times differ: {command} has fired at {entry.time_ms}"
        older = [action.command for number, action in open_actions.items() if number < entry.number]
        overtaken = [other for other in older if other.kind == "timer" and other.due_ms < command.due_ms]
        assert not overtaken, f"orders differ: {command} has fired before {overtaken}"
    elif command and command.kind == "step" and entry.kind != "retry":
        assert entry.attempt <= ATTEMPTS[command.name], f"attempts differ: {entry}"


def check_steps(attempts: Mapping[str, list[Attempt]], expected: Results) -> None:
    for path, calls in attempts.items():
        if not calls:
            continue
        assert len({(call.key, call.call) for call in calls}) == 1, f"keys or arguments of one step differ: {calls}"
        if path not in expected.cancelled and calls[0].call.kind != "outage":
            numbers = {call.number for call in calls}
            assert numbers == {*range(1, ATTEMPTS[calls[0].call.kind] + 1)}, f"attempts differ: {calls}"
        # This covers a finished step that starts again, and a compensation that overtakes a cancelled step.
        for earlier in itertools.chain.from_iterable(attempts.get(other, ()) for other in expected.predecessors[path]):
            assert 0 < earlier.ended < calls[0].started, f"orders differ: {earlier} did not end before {calls[0]}"


def check_inputs(sent: list[Arrival], arrivals: list[Arrival]) -> None:
    """Inputs arrive once and in order. A signal that was stored before a timer was due arrives before that timer."""
    for name in {arrival.name for arrival in sent if arrival.kind == "signal"}:
        values = [arrival.value for arrival in arrivals if (arrival.kind, arrival.name) == ("signal", name)]
        sent_values = [arrival.value for arrival in sent if arrival.name == name]
        assert values == sent_values[: len(values)], f"signals differ: sent {sent_values}, found {values}"
    for position, timer in enumerate(arrivals):
        if timer.kind == "timer":
            received = {(arrival.name, arrival.value) for arrival in arrivals[:position]}
            in_time = [arrival for arrival in sent if arrival.kind == "signal" and arrival.time_ms < timer.value]
            overtaken = [signal for signal in in_time if (signal.name, signal.value) not in received]
            assert not overtaken, f"orders differ: {timer} has overtaken {overtaken}"


def check_outcomes(system: System, script: Script) -> None:
    """Each signal is received or a dead letter, and so is each second start that is no copy."""
    run_id = script.start.run_id
    run = system.runs[run_id]
    expected = {("started", start.value) for start in script.second_starts if start.value}
    if system.has_expired or run.info.status != "failed":  # until then, they wait for a resumption
        expected |= {(arrival.name, arrival.value) for arrival in system.sent[run_id] if arrival.kind == "signal"}
    for _, entries in run.histories:
        received = (to_arrival(entries[position], None) for entry in entries for position in entry.received)
        expected -= {(arrival.name, arrival.value) for arrival in received}
    found = system.dead_letters[run_id]
    assert found == expected, f"dead letters differ: {run_id} lacks {expected - found}, and has {found - expected}"


def check_identifiers(system: System) -> None:
    """Each step has its own key, and each emitted event its own id and one content."""
    pairs_by_name = {
        "keys of steps": {(attempt.call.path, attempt.key) for attempt in system.application.attempts},
        "ids of events": {(report.path, report.event_id) for report in system.reports},
    }
    for name, pairs in pairs_by_name.items():
        paths = {path for path, _ in pairs}
        identifiers = {identifier for _, identifier in pairs}
        assert len(pairs) == len(paths) == len(identifiers), f"{name} differ from one for each path: {sorted(pairs)}"
    repeated = {report.path for report in system.reports if system.reports.count(report) > 1}
    assert len(system.reports) == len(pairs_by_name["ids of events"]), f"events differ: some are repeated: {repeated}"


def check_compensations(paths: Collection[str]) -> None:
    """Each compensation that has begun has finished. `paths` are those of the emitted events."""
    started = [path.removesuffix("/started") for path in paths if path.endswith("/started")]
    unfinished = sorted(path for path in started if f"{path}/finished" not in paths)
    assert not unfinished, f"compensations differ: {unfinished} have not finished"


def check_arguments(attempts: Iterable[Attempt]) -> None:
    """All steps of a history get the same values, and these are the values that its first result had."""
    first_fields: dict[str, dict[str, str]] = defaultdict(dict)
    for attempt in attempts:
        expected = first_fields[get_history_path(attempt.call.path)]
        if path := attempt.fields.get("path", "").rstrip("!"):
            expected.setdefault("path", f"{path}!")
            expected.setdefault("at", values.format_time(values.compute_time(path)))
        for name, value in attempt.fields.items():
            assert expected.setdefault(name, value) == value, f"arguments differ: {attempt} got {value}, not {expected}"
