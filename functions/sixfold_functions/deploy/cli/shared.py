"""What the commands of `sixfold deploy` have in common.

A command that changes something calls an operation of `api/`, which checks, locks and audits the change. It imports
`api/` only when it runs, because botocore is slow to load.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from sixfold.process import Process
from sixfold_events.types.deploy import AgentSeen, DeployCatalogChanged, DeploymentChanged, DeploymentTargetChanged

if TYPE_CHECKING:
    from sixfold_functions.deploy.api.request import Request
    from sixfold_functions.shared.aws.operation import LocalOperation


EVENTS = (AgentSeen, DeployCatalogChanged, DeploymentChanged, DeploymentTargetChanged)
"""The events that the commands decode."""
DeploymentArgument = Annotated[str, typer.Argument(help="Id of the deployment; see `sixfold deploy list`.")]


async def call_api(process: Process, operation: str, /, **parameters: Any) -> None:
    """Calls an operation of CodeDeploy or CloudWatch. See `frame.call`."""
    from sixfold_functions.deploy.api.service import CLOUDWATCH, CODEDEPLOY
    from sixfold_functions.shared.aws import frame  # slow, and the commands that only read do not need it

    api = CODEDEPLOY if operation in CODEDEPLOY.operations else CLOUDWATCH
    await frame.call(process, api, operation, **parameters)


async def call_local[**P, T](
    process: Process, operation: LocalOperation[Request, P, T], /, *args: P.args, **parameters: P.kwargs
) -> T:
    """Calls an operation that AWS's APIs lack. See `frame.call_local`."""
    from sixfold_functions.deploy.api.service import CODEDEPLOY
    from sixfold_functions.shared.aws import frame

    return await frame.call_local(process, CODEDEPLOY, operation, *args, **parameters)
