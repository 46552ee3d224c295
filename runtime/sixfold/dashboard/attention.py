"""The overview's two lists: what needs attention, and the work in progress. A caller sees only what they may read."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from sixfold.capability import Problem
from sixfold.dashboard.blocks import Action, Age, Cell, Status, Table, link, sentence
from sixfold.dashboard.panel import Panel, View
from sixfold.gateway.attention import describe_error

PROBLEMS_MAX = 100
NOTICES_MAX = 20
"""Maximum number of rows of work in progress from each panel."""
TIMEOUT_S = 15.0
"""Time limit of each part of the overview."""
_REFRESH_WAIT_S = 0.25
"""How long the page waits for a check that has a recent result. Its next update has the new one."""


async def build_problems_table(view: View, panels: Sequence[Panel]) -> Table:
    """Returns the list that `sixfold status` shows too, with the buttons of `panels`."""
    open_panels = {panel.name: panel for panel in panels if await view.is_offered(panel)}
    problems = await view.context.attention.read(refresh_wait_s=_REFRESH_WAIT_S) if open_panels else []
    rows = []
    for problem in problems:
        if (actions := await _find_actions(view, problem, open_panels.get(problem.panel))) is not None:
            rows.append(_build_row(problem, actions))
        elif not problem.panel:
            view.omissions.add("A check has no result, so the list of what needs attention may be incomplete.")
        if len(rows) > PROBLEMS_MAX:
            break
    columns = ("What", "Cause", "If nobody acts", "Next step")
    shown = view.limit(rows, PROBLEMS_MAX, "problems, the most urgent,")
    return Table("Needs attention", columns, shown, "Nothing waits for you.")


async def _find_actions(view: View, problem: Problem, panel: Panel | None) -> list[Action] | None:
    """Returns the buttons of a problem; None if the caller may not see it. `panel` is None unless they may open it."""
    if panel is not None and panel.problem_actions is not None:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await panel.problem_actions(view, problem)
        except Exception as error:  # the other rows must stay
            view.omissions.add(f"Rows or buttons of the panel {panel.title} are missing: {describe_error(error)}")
    return [] if view.is_operator else None


def _build_row(problem: Problem, actions: Sequence[Action]) -> Sequence[Cell]:
    step = sentence(problem.fix)
    cause = (
        sentence(problem.description) if problem.status in ("paused", "skipping") else problem.description
    )  # may quote data
    subject: list[Cell] = [
        Status(problem.status, "bad" if problem.is_failure else "warning"),
        link(problem.subject, problem.panel, **problem.query) if problem.panel else problem.subject,
        None if problem.since_ms is None else Age(problem.since_ms),
    ]
    return subject, cause, sentence(problem.consequence), [[*actions], step] if actions else step


async def build_progress_table(view: View, panels: Sequence[Panel]) -> Table:
    """Returns the builds, deployments and other work that `panels` report as in progress."""
    lists = await asyncio.gather(*(_collect_notices(view, panel) for panel in panels))
    return Table("In progress", ("Status", "Subject", "Detail", "Actions"), [row for rows in lists for row in rows])


async def _collect_notices(view: View, panel: Panel) -> Sequence[Sequence[Cell]]:
    """An error is returned as a row, so that it does not hide the rows of other panels."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            rows = await panel.notices(view) if panel.notices and await view.is_offered(panel) else []
            return view.limit(rows, NOTICES_MAX, f"of {len(rows):,} notices from the panel {panel.title}")
    except Exception as error:
        return [(Status("unknown", "warning"), link(panel.title, panel.name), describe_error(error), "")]
