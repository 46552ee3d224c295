"""The steps of the demo, in order.

A step checks its result and returns one line that describes it. It raises StepError if the result is wrong, and
SkipError if it cannot run on this machine.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from examples.demo.context import Demo
from examples.demo.steps import data_key, deployment, failover, function, release, startup, volume


class Step(NamedTuple):
    """One thing that the demo shows."""

    title: str
    run: Callable[[Demo], Awaitable[str]]
    needs: Step | None = None
    """If that step is skipped, this one is too."""


FUNCTION = Step("Run a function, and redrive a dead letter", function.run_function)
# Before the start of the system, which looks for bubblewrap only once.
SANDBOX = Step("Set up the sandbox for builds", startup.set_up_sandbox)
START = Step("Start the services", startup.start_system)
FUNCTION_PUSH = Step("Release a function with git push", release.push_function, needs=START)
CANARY = Step("Push a broken version, which its canary rolls back", release.push_broken_version, needs=FUNCTION_PUSH)
REPAIR = Step("Repair a row that a bug has written", release.repair_wrong_row, needs=FUNCTION_PUSH)
PUSH = Step("Push a web service with git", deployment.push, needs=START)
PIPELINE = Step("Build and deploy it", deployment.run_pipeline, needs=PUSH)
RELEASE = Step("Release a new revision under load", deployment.release, needs=PIPELINE)
VOLUME = Step("Write while a zone is down", volume.write_without_zone, needs=START)
DATA_KEY = Step("Issue a data key to a role", data_key.issue_data_key, needs=START)
FAILOVER = Step("Kill the primary of a MySQL database", failover.kill_primary, needs=START)

STEPS = (FUNCTION, SANDBOX, START, FUNCTION_PUSH, CANARY, REPAIR, PUSH, PIPELINE, RELEASE, VOLUME, DATA_KEY, FAILOVER)
