"""When the workers of a version are ready, and what counts against them."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from sixfold_functions.serverless.model import FunctionStatus, WorkerStatus
from sixfold_functions.serverless.release import readiness
from sixfold_functions.serverless.release.readiness import Target

CANARY = Target(["count"], revision=2, number=2, is_canary=True)
NO_ROOM: dict[str, Any] = {"state": "starting", "lacks_room": True, "problem": "exceeded quota"}
TROUBLES: list[dict[str, Any]] = [
    {"state": "waiting", "crashes": 9},
    {"state": "running", "crashes": 9},
    {"state": "starting", "problem": "version 2 has no Secret"},
    {"state": "halted", "problem": "version 2 has stopped for good"},
    {"state": "starting"},
]


def judge(target: Target, statuses: list[FunctionStatus], after_s: float) -> str:
    state = readiness.Readiness(target, 0.0, stable_s=1.0)
    state.update(statuses, 0.0)
    state.update(statuses, after_s)
    if state.must_take_turns:
        return "takes turns"
    return state.failure or ("ready" if state.is_ready else "waits")


def combine(first: FunctionStatus, second: FunctionStatus) -> FunctionStatus:
    return replace(first, workers=first.workers + second.workers, problem=first.problem or second.problem)


def create_status(
    name: str = "count", applied: int = 2, problem: str = "", revision: int = 2, **worker: Any
) -> FunctionStatus:
    fields = {"process": name, "version_id": "v", "number": 2, "revision": revision, "state": "running", **worker}
    return FunctionStatus(
        function=name,
        application="shop",
        applied_revision=applied,
        wanted_revision=revision,
        workers=(WorkerStatus(**fields, problem=problem),),
        problem=problem,
    )


@pytest.mark.parametrize(
    ("statuses", "after_s", "outcome"),
    [
        ([create_status()], 0.5, "waits"),
        ([create_status()], 1, "ready"),
        ([create_status(crashes=1)], 1, "ready"),
        ([], 1, "waits"),
        ([create_status(problem="another image")], 1, "waits"),
        ([create_status(applied=1)], 1, "waits"),
        ([create_status(applied=5, revision=5)], 1, "waits"),  # of a deleted application with the same name
        ([create_status(), create_status("removed", revision=1)], 1, "waits"),
        ([create_status(crashes=1, state="waiting")], 1, "waits"),
        ([create_status(crashes=2, reason="exit code 3")], 0, "in version 2 has crashed 2 times: exit code 3"),
        ([create_status(state="halted", reason="no topic")], 0, "has stopped: no topic"),
        ([create_status(applied=1, problem="no role")], 1, "waits"),
        ([create_status(applied=1, problem="no role")], readiness.PROBLEM_TIMEOUT_S, "cannot start: no role"),
        ([create_status(applied=1, revision=1, problem="no role", crashes=9)], readiness.PROBLEM_TIMEOUT_S, "waits"),
        ([create_status(applied=1)], readiness.TIMEOUT_S, "the workers of count were not ready"),
    ],
)
def test_workers_are_ready_only_when_all_of_the_revision_have_run_for_a_while(
    statuses: list[FunctionStatus], after_s: float, outcome: str
) -> None:
    assert outcome in judge(Target(["count"], 2, 2), statuses, after_s)


@pytest.mark.parametrize("trouble", TROUBLES)
def test_only_its_own_workers_count_against_a_canary(trouble: dict[str, Any]) -> None:
    broken_live = combine(create_status(applied=1, number=1, **trouble), create_status(is_canary=True))
    without_canary = create_status("removed", applied=1, number=1, **trouble)
    assert judge(CANARY, [broken_live, without_canary], readiness.TIMEOUT_S) == "ready"

    broken_canary = combine(create_status(applied=1, number=1), create_status(is_canary=True, **trouble))
    assert "version 2" in judge(CANARY, [broken_canary], readiness.TIMEOUT_S)


@pytest.mark.parametrize(
    ("other", "outcome"),
    [
        (create_status("mail"), "exceeded quota; a release needs room"),
        (create_status("mail", applied=1, state="starting"), "waits"),
        (combine(create_status("mail", applied=1), create_status(revision=1, state="stopping")), "waits"),
        (create_status("mail", applied=1, state="starting", problem="no Secret"), "mail cannot start: no Secret"),
    ],
)
def test_a_function_waits_for_room_while_another_one_is_replaced(other: FunctionStatus, outcome: str) -> None:
    statuses = [create_status(applied=1, **NO_ROOM), other]
    assert outcome in judge(Target(["count", "mail"], 2, 2), statuses, readiness.PROBLEM_TIMEOUT_S)


@pytest.mark.parametrize("is_canary", [True, False])
def test_canaries_take_turns_if_either_version_lacks_room(is_canary: bool) -> None:
    crowded = combine(create_status(applied=1, is_canary=not is_canary), create_status(is_canary=is_canary, **NO_ROOM))
    statuses = [crowded, create_status("mail", is_canary=True)]
    target = CANARY._replace(functions=["count", "mail"])
    assert judge(target, statuses, readiness.ROOM_TIMEOUT_S - 1) == "waits"
    assert judge(target, statuses, readiness.ROOM_TIMEOUT_S) == "takes turns"


def test_a_slow_handover_is_explained_until_it_has_ended() -> None:
    state = readiness.Readiness(Target(["count"], revision=2, number=2), 0.0)
    handover = combine(create_status(applied=1, state="starting"), create_status(revision=1))
    state.update([handover], 1.0)
    assert not state.waits_for
    state.update([handover], readiness.NOTICE_S)
    assert state.waits_for.startswith("the workers of count; those before them may finish their running calls")
    state.update([create_status()], readiness.NOTICE_S + 1)
    assert not state.waits_for
