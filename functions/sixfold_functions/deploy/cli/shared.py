"""What the commands of `sixfold deploy` have in common."""

from __future__ import annotations

import datetime
from collections.abc import Awaitable, Callable
from typing import Annotated, TypeVar

import typer

from sixfold.cli import base
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.types.deploy import AgentSeen, DeployCatalogChanged, DeploymentChanged, DeploymentTargetChanged

T = TypeVar("T")
_EVENTS: tuple[type[Event], ...] = (AgentSeen, DeployCatalogChanged, DeploymentChanged, DeploymentTargetChanged)
SOURCE = "/cli"
DeploymentArgument = Annotated[str, typer.Argument(help="Id of the deployment; see `sixfold deploy list`.")]


def run(ctx: typer.Context, work: Callable[[Process], Awaitable[T]]) -> T:
    """Runs `work` with a process that can read the catalog and the status of deployments."""

    async def run_in_process() -> T:
        async with base.process(ctx, events=_EVENTS) as process:
            return await work(process)

    return base.run(run_in_process())


def format_time(moment_ms: int) -> str:
    """Formats a time in UTC for a table."""
    return f"{datetime.datetime.fromtimestamp(moment_ms / 1000, datetime.UTC):%Y-%m-%d %H:%M:%S}"
