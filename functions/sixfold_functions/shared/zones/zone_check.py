"""The check `zones` of `sixfold doctor`."""

from __future__ import annotations

from sixfold.capability import Problem
from sixfold.process import Process
from sixfold_functions.shared.zones import zone_client


async def check_zones(process: Process) -> tuple[list[Problem], bool]:
    """Finds zones that are away, or cannot follow the stored definitions. Also returns whether the home zone is away."""
    reports, away = await zone_client.probe(process)
    home = await zone_client.load_home(process.require_bus())
    problems = []
    is_home_away = False
    for zone, report in reports.items():
        if zone not in away:
            problems += [Problem.from_error(f"zone {zone}: {problem}") for problem in report.problems]
            continue
        state = "is stopped" if report.is_stopped else "does not respond"
        description = f"zone {zone} is away: {report.machine} {state}"
        fix = "check that machine, and run `sixfold up` there"
        if home and home.zone == zone:
            is_home_away = True
            description += "; Git, pipelines, deployments, backups and changes of IAM wait for it"
            problems.append(Problem(description, f"{fix}; or run `sixfold zones promote` in another zone"))
        else:
            problems.append(Problem(description, f'{fix}; or see "Replace a zone" in docs/operations/zones.md'))
    return problems, is_home_away
