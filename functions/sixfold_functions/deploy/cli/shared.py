"""What the commands of `sixfold deploy` have in common.

A command that changes something calls an operation of `api/`, which checks, locks and audits the change. It imports
`api/` only when it runs, because botocore is slow to load.
"""

from __future__ import annotations

from typing import Annotated

import typer

from sixfold_events.types.deploy import AgentSeen, DeployCatalogChanged, DeploymentChanged, DeploymentTargetChanged

EVENTS = (AgentSeen, DeployCatalogChanged, DeploymentChanged, DeploymentTargetChanged)
"""The events that the commands decode."""
DeploymentArgument = Annotated[str, typer.Argument(help="Id of the deployment; see `sixfold deploy list`.")]
