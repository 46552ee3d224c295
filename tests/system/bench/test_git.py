"""The crashes of `make bench NAME=git`: that their judge finds each fault, and a short run."""

from __future__ import annotations

import pytest
from bench.deploy.system import running
from bench.git import crashes, sides

from sixfold_events.types.pipeline import Origin
from sixfold_events.unique_ids import PipelineId
from sixfold_functions.pipeline.model import Declaration, Execution, Phase, Run


def execution(name: str = "e", phase: Phase = Phase.SUCCEEDED, starts: int = 1) -> Execution:
    return Execution(
        pipeline="web",
        pipeline_id=PipelineId("web"),
        id=name,
        number=1,
        declaration=Declaration(name="web", stages=[]),
        in_file=True,
        trigger="",
        actor="",
        started_at_ms=0,
        changed_at_ms=0,
        origin=Origin(repository="web", commit="c"),
        phase=phase,
        runs=[Run(id="r", stage="build", name="build", started_at_ms=0, changed_at_ms=0, starts=starts)],
    )


@pytest.mark.parametrize(
    ("executions", "starts", "faults"),
    [
        ([execution()], 1, []),
        ([execution(starts=2)], 2, []),
        ([execution()], 2, ["builds_repeated_unseen"]),
        ([execution(), execution("second")], 1, ["builds_repeated_unseen"]),
        ([execution(phase=Phase.RUNNING)], 1, ["executions_not_continued"]),
        ([], 0, ["executions_not_continued"]),
    ],
)
def test_the_judge_of_crashes_finds_each_fault(executions: list[Execution], starts: int, faults: list[str]) -> None:
    """For one accepted commit, whose build has signalled `starts` times."""
    results = crashes.judge({"c"}, executions, {"e": starts})
    assert [name for name in crashes.FAULTS if results.get(name)] == faults


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.integrity
async def test_crashes_lose_no_push_and_each_execution_goes_on() -> None:
    """Also no ref points to a missing object, and a build that ran twice is shown so."""
    async with running() as system, sides.ours(system) as side:
        results = await crashes.measure(side, kills=4, seed=1)
    assert {name: results[name] for name in crashes.FAULTS} == dict.fromkeys(crashes.FAULTS, 0)
