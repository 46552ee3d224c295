"""The context of one API call: its caller, the catalog, permission checks, and requests to the pipeline functions.

Source of actions and ARNs: AWS Service Authorization Reference, "AWS CodePipeline".
"""

from __future__ import annotations

from collections.abc import Mapping, Sized

from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold_events.types.pipeline import ActionReported, PipelineDefined, PipelineSignalled, PipelineTriggered
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import catalog, client
from sixfold_functions.pipeline.model import Declaration
from sixfold_functions.shared.aws.operation import ApiContext, ApiRequest
from sixfold_functions.shared.catalog import Change

SOURCE = "/gateway/pipeline"
NO_PIPELINE = "Pipeline with name {name} does not exist in account {account}."
_NO_PIPELINE: Mapping[str, str] = {
    "GetPipeline": "Account '{account}' does not have a pipeline with name '{name}'",
    "GetPipelineExecution": "The account with id '{account}' does not include a pipeline with the name '{name}'",
    "ListPipelineExecutions": "The account with AWS account ID '{account}' does not include a pipeline named '{name}'",
    "PutApprovalResult": "{name} was not found in account {account}. Make sure you are using the correct name for the "
    "pipeline, and then try again.",
    "RollbackStage": "Pipeline '{name}' does not exist.",
}
"""AWS's message for a missing pipeline, for the operations that do not use `NO_PIPELINE`."""
_UNRECORDED = frozenset(
    {
        "pipeline",
        "webhook",
        "variables",
        "outputVariables",
        "continuationToken",
        "nonce",
        "clientToken",
    }
)


class CodePipelineRequest(ApiRequest[catalog.Catalog]):
    """One call of CodePipeline's API, with its caller and the catalog of pipelines.

    An operation must check the permission with the method `authorize` before it reveals anything. It makes changes with
    the methods `commit` and `send`.
    """

    def __init__(self, context: ApiContext[catalog.Catalog], call: Call, pipeline_catalog: catalog.Catalog) -> None:
        super().__init__(context, call, pipeline_catalog)
        assert call.principal is not None, "ApiCall rejects a call without a caller"
        self.region = call.region or account.REGION
        self.actor = iam.format_actor(call.principal)

    def is_recorded(self, member: str) -> bool:
        return member not in _UNRECORDED

    def arn(self, resource: str) -> str:
        """Returns the ARN of `resource` for an API response, with the caller's region.

        For policy checks, use the function `catalog.to_arn` instead.
        """
        return f"arn:aws:codepipeline:{self.region}:{account.ACCOUNT}:{resource}"

    async def authorize_resource(self, resource: str, *parts: str, action: str = "", shown_as: str = "") -> None:
        """Checks that the caller may perform the IAM action `action` on `resource`, such as a pipeline.

        `parts` narrow the resource to one stage of the pipeline, or to one action in a stage.
        """
        await self.authorize(
            catalog.to_arn("/".join((resource, *parts))),
            action=action,
            tags=self.catalog.get_tags(resource),
            shown_as=shown_as,
        )

    async def require_pipeline(self, name: str, *parts: str) -> Declaration:
        """Checks the caller's permission for the pipeline `name`, and returns the pipeline.

        `parts` can name a stage, or a stage and an action; the permission is then checked for that stage or action.
        Raises AwsError if the pipeline does not exist.
        """
        await self.authorize_resource(name, *parts)
        if name not in self.catalog.declarations:
            text = _NO_PIPELINE.get(self.call.operation, NO_PIPELINE)
            raise AwsError("PipelineNotFoundException", text.format(name=name, account=account.ACCOUNT))
        return self.catalog.declarations[name]

    async def commit(self, *changes: Change, **details: str) -> None:
        """Records the call in the audit trail, then stores those of `changes` that change an entry."""
        effective_changes = [change for change in changes if not self.catalog.is_applied(change)]
        await super().commit(*effective_changes, **details)

    async def send(
        self, request: PipelineDefined | PipelineTriggered | PipelineSignalled | ActionReported
    ) -> client.History:
        """Records the API call in the audit trail, sends `request`, and waits for the reply.

        The function `pipeline.advance` handles the request. Raises client.RejectedError.
        """
        await self.record()
        return await client.send(self.process, request)


def check_limit(existing: Sized, limit: int, label: str) -> None:
    """Raises AwsError if the number of `existing` resources has reached `limit`. `label` names them in the message."""
    if len(existing) >= limit:
        raise AwsError("LimitExceededException", f"There are {len(existing)} {label}, which is the limit; delete one")
