"""Two functions with different versions of one package run side by side."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.cloud.serverless.systems import Project, format_app, run_serverless
from tests.framework.cli.commands import Sixfold
from tests.support.projects import LOCAL_INDEX, build_wheel, write_files

from bench.broker import Broker, create_directory
from bench.runtime.outcome import Outcome
from bench.runtime.scale import Scale

RESULT = "side_by_side"
VERSIONS = {"old-shop": "1.0", "new-shop": "2.0"}
"""The version of the package that each application requires."""


def run_side_by_side(sixfold: Sixfold, directory: Path) -> dict[str, str]:
    """Releases both applications, and then returns the version of the package that each function has used."""
    wheels = {**build_wheel("greeting", "1.0"), **build_wheel("greeting", "2.0")}
    projects = [Project(sixfold, directory / name) for name in VERSIONS]
    for project in projects:
        source = "import greeting\n" + format_app(project.name, "").replace('label=""', "label=greeting.VERSION")
        requirements = f"{LOCAL_INDEX}greeting=={VERSIONS[project.name]}\n"
        write_files(project.file.parent, {**wheels, "app.py": source, "requirements.txt": requirements})
        project.release()
    for project in projects:
        project.add("ada")
    return {project.name: project.read_results(1)[0]["label"] for project in projects}


def _run_in_new_system() -> dict[str, str]:
    with create_directory() as directory, run_serverless(directory) as sixfold:
        return run_side_by_side(sixfold, directory)


async def measure(broker: Broker, size: Scale) -> Outcome:
    """`side_by_side` is 1 if each function has used its own version, else 0."""
    if not size.wants(RESULT):
        return Outcome()
    used = await asyncio.to_thread(_run_in_new_system)
    print(f"{RESULT:28} {used == VERSIONS:>10}   {used}", flush=True)
    return Outcome(values={RESULT: float(used == VERSIONS)}, details={"package_versions": used})
