"""Draws the steps of a history from a seed, and compares a real system with the model after each step."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from pathlib import Path

from botocore.exceptions import ClientError
from tests.cloud.git.git_client import GitFailedError
from tests.models.delivery.model import BUILT_BRANCHES, SOURCE_BRANCHES, TAGS_MAX, Execution, Model, RejectionError
from tests.models.delivery.system import System, run_delivery
from tests.support.waiting import eventually

Step = tuple[str, ...]
"""The name of a method of `Model` and `System`, and its arguments."""

FIRST_STEPS: tuple[Step, ...] = (
    ("push", "main"),
    ("finish", "main c1", "Succeeded"),
    ("finish", "main c1", "Succeeded"),
)
"""Each history starts with a deployment, so that there is a revision to roll back to."""
WEIGHTS = {
    "push": 12,
    "amend": 3,
    "push_tags": 1,
    "delete_branch": 2,
    "open_pull": 6,
    "close_pull": 1,
    "merge_pull": 3,
    "rename": 1,
    "finish": 14,
    "stop": 4,
    "retry": 5,
    "roll_back": 2,
    "fill_balancer": 3,
    "retag": 6,
    "restart": 2,
    "restore": 1,
}
STEP_DEADLINE_S = 60.0


def generate(seed: int, count: int) -> list[Step]:
    """Returns `count` steps after the first ones. They depend only on the seed."""
    generator = random.Random(seed)
    model = Model()
    steps = list(FIRST_STEPS)
    for step in steps:
        apply(model, step)
    while len(steps) < len(FIRST_STEPS) + count:
        [kind] = generator.choices(list(WEIGHTS), list(WEIGHTS.values()))
        if choices := _list_arguments(model)[kind]:
            steps.append((kind, *generator.choice(choices)))
            apply(model, steps[-1])
    return steps


def _list_arguments(model: Model) -> dict[str, list[tuple[str, ...]]]:
    """Returns the arguments that each kind of step can have now. Repeated ones are more likely."""
    pulls = {ref: pull for ref, pull in model.pulls.items() if pull.state == "open"}
    sources = [
        branch
        for branch in SOURCE_BRANCHES
        if branch in model.refs
        and model.refs[branch] not in model.merged_commits
        and all(pull.source != branch for pull in pulls.values())
    ]
    tag_count = sum(ref.startswith("v") for ref in model.refs)
    tags = [f"v{tag_count + number:02}" for number in range(1, TAGS_MAX + 2)]
    executions = list(model.executions.values())
    active = [execution for execution in executions if execution.is_active]
    unfinished = [execution for execution in executions if execution.status in ("Failed", "Stopped")]
    retried = [execution for execution in [*unfinished[-4:], executions[-1]] if _is_current(model, execution)]
    deployed = [execution for execution in executions if execution.has_deployed]
    deletable = [branch for branch in ("topic", *SOURCE_BRANCHES) if branch in model.refs]
    # Only a stopped execution shows that a deletion was handled. A push before that would keep the pull request open.
    idle_sources = {pull.source for ref, pull in pulls.items() if all(execution.ref != ref for execution in active)}
    return {
        "push": [
            *[("main",)] * 4,
            *[(branch,) for branch in ("topic", *BUILT_BRANCHES, *SOURCE_BRANCHES, *SOURCE_BRANCHES)],
            *[(branch, "force") for branch in ("main", *deletable)],
            ("main", "ci.skip"),
            *[("main", "docs"), ("topic", "docs"), ("topic", "docs")],
        ],
        "amend": [(branch,) for branch in ("main", "topic") if model.refs.get(branch) in model.changes_paths],
        "push_tags": [("main", *tags[:count]) for count in (1, TAGS_MAX, TAGS_MAX + 1)],
        "delete_branch": [(branch,) for branch in deletable if branch not in idle_sources],
        "open_pull": [(source, destination) for source in sources for destination in ("main", "release")],
        "close_pull": [(ref,) for ref in pulls],
        "merge_pull": [(ref, method) for ref in pulls for method in ("squash", "three_way")],
        "rename": [(name,) for name in ("web", "shop", "site") if name != model.name],
        "finish": [
            (execution.name, result) for execution in model.list_at_gates() for result in (*["Succeeded"] * 3, "Failed")
        ],
        "stop": [
            (execution.name, mode) for execution in [*active, *active, executions[-1]] for mode in ("now", "wait")
        ],
        "retry": [(execution.name, execution.stage) for execution in retried],
        "roll_back": [(execution.name,) for execution in [*deployed, executions[-1]]],
        "fill_balancer": [] if model.balancer.servers else [()],
        "retag": [
            (mode, *changes) for changes in model.balancer.list_changes() for mode in ("running", "paused", "paused")
        ],
        "restart": [("SIGTERM",), ("SIGKILL",)],
        # A deployment whose agent has lost its files fails only after the agent's timeout.
        "restore": [] if model.list_at_gates("deploy") else [()],
    }


def _is_current(model: Model, execution: Execution) -> bool:
    """Whether its branch exists, or its pull request is open. If not, a retry may overtake the event that stops it."""
    if execution.commit in model.amended_commits:  # the same holds for a forced push that has no other effect
        return False
    pull = model.pulls.get(execution.ref)
    return (pull.state, pull.commit) == ("open", execution.commit) if pull else execution.ref in model.refs


def apply(model: Model, step: Step) -> str:
    """Applies a step to the model. Returns a part of the error message if the system must reject it."""
    kind, *arguments = step
    try:
        getattr(model, kind)(*arguments)
    except RejectionError as rejection:
        return str(rejection)
    return ""


async def run(steps: Iterable[Step], directory: Path) -> None:
    """Runs the steps on a new system in `directory`. An error has the history up to its step as a note."""
    model = Model()
    lines = ["The history:"]
    try:
        async with run_delivery(directory) as system:
            for number, step in enumerate(steps, 1):
                rejection = apply(model, step)
                lines.append(f"{number:4} {step}" + (f"  # rejected: {rejection}" if rejection else ""))
                await _perform(system, step, rejection)
                await _wait_for_state(system, model.describe())
    except BaseException as error:  # also pytest's timeout
        error.add_note("\n".join(lines))
        raise


async def _perform(system: System, step: Step, rejection: str) -> None:
    kind, *arguments = step
    try:
        await getattr(system, kind)(*arguments)
    except (ClientError, GitFailedError) as error:
        if not rejection or rejection not in str(error):
            raise
    else:
        assert not rejection, f"expected the rejection {rejection}, but the step succeeded"


async def _wait_for_state(system: System, expected: Mapping[str, object]) -> None:
    differences: list[str] = []

    async def has_state() -> bool:
        actual = await system.describe()
        differences[:] = [
            f"  {key}: expected {expected.get(key)}, found {actual.get(key)}"
            for key in {**expected, **actual}
            if expected.get(key) != actual.get(key)
        ]
        return not differences

    try:
        await eventually(has_state, "the system is like the model", STEP_DEADLINE_S, every_s=0.1)
    except AssertionError as error:
        error.add_note("\n".join(differences))
        raise
