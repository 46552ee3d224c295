"""A call of Lambda's API in a system that has the catalog."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.routes import Tags
from sixfold_functions.aws_lambda import api
from sixfold_functions.aws_lambda.reference import INVALID, Reference, invalid_parameter_error, parse_reference
from sixfold_functions.aws_lambda.request import FunctionResource, authorize_function, get_reference
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless.api.hosted_function import HostedFunction
from sixfold_functions.serverless.catalog import APPLICATIONS, Catalog
from sixfold_functions.serverless.invocation import routing
from sixfold_functions.shared.aws.operation import ApiRequest
from sixfold_functions.shared.aws.tags import ErrorTemplate, TagRules

TAG_RULES = TagRules(
    reserved_key=ErrorTemplate(INVALID, "The tag key {key} starts with aws:, which is reserved; use another key"),
    too_many=ErrorTemplate(INVALID, "Number of tags exceeds resource tag limit."),
)
_UNRECORDED = frozenset({"ClientContext", "Code", "Environment", "Payload", "ZipFile"})


class LambdaRequest(ApiRequest[Catalog]):
    """The `Request` of the operations in `aws_lambda`, with the lookups of the other operations."""

    def is_recorded(self, member: str) -> bool:
        return member not in _UNRECORDED and super().is_recorded(member)

    async def authorize(
        self,
        resource: str,
        *,
        action: str = "",
        tags: Tags = (),
        context: Mapping[str, tuple[str, ...]] | None = None,
        shown_as: str = "",
        details: Mapping[str, str] | None = None,
    ) -> None:
        """Also denies users and roles the functions of Sixfold's services, which act with the system's permissions."""
        await super().authorize(resource, action=action, tags=tags, context=context, shown_as=shown_as, details=details)
        if action == api.INVOKE_ACTION and self.session.kind != iam.ROOT:
            assert self.gateway is not None
            name = parse_reference(resource).name
            if name in self.gateway.functions and name not in self.gateway.user_function_names:
                raise AwsError("AccessDeniedException", f"{name} belongs to a service; only the operator may invoke it")

    async def authorize_tags(self, resource: str) -> dict[str, str]:
        tags = self.parameters.get("Tags", {})
        if tags:
            await self.authorize(resource, action="lambda:TagResource")
        return TAG_RULES.merge({}, TAG_RULES.parse(tags.items()))

    def find_function(self, name: str) -> FunctionResource | None:
        """A function of the catalog hides one of the gateway, as its workers take the partitions of that one."""
        assert self.gateway is not None
        if application := routing.find_application(self.catalog, name):
            return HostedFunction(self, application, name)
        function = self.gateway.functions.get(name)
        return None if function is None else api.GatewayFunction(self, function)

    def list_functions(self) -> Iterable[FunctionResource]:
        assert self.gateway is not None
        return filter(None, map(self.find_function, {*self.catalog[APPLICATIONS], *self.gateway.functions}))

    def get_name(self) -> str:
        """Returns the name in FunctionName. Raises AwsError if it has a qualifier."""
        reference = get_reference(self)
        if reference.qualifier:
            raise invalid_parameter_error(
                "This operation is permitted on Lambda functions only. Aliases and versions do not support this "
                "operation. Please specify either a function name or an unqualified function ARN."
            )
        return reference.name

    async def authorize_read(self) -> FunctionResource:
        """Returns the function in FunctionName, if the caller may perform the operation on it. Raises AwsError."""
        return await authorize_function(self, Reference(self.get_name()))

    async def authorize_change(self) -> HostedFunction:
        """Like `authorize_read`, but the function must belong to this API."""
        return require_changeable(await self.authorize_read())

    def check_revision(self, revision_id: str) -> None:
        """Raises AwsError if the request has a RevisionId other than `revision_id`."""
        if self.parameters.get("RevisionId", revision_id) != revision_id:
            raise AwsError(
                "PreconditionFailedException",
                "The Revision Id provided does not match the latest Revision Id. Call the GetFunction/GetAlias API to "
                "retrieve the latest Revision Id",
            )


def require_changeable(function: FunctionResource) -> HostedFunction:
    """Returns `function`. Raises AwsError if it was not created through this API."""
    if not isinstance(function, HostedFunction):
        raise invalid_parameter_error(
            f"{function.name} is part of the running system, and this API cannot change it; change its code, and "
            "restart the system"
        )
    if not function.is_handler:
        raise invalid_parameter_error(
            f"{function.name} was released with `sixfold release`, and this API cannot change it; use `sixfold release` "
            "or `sixfold releases rollback`"
        )
    return function
