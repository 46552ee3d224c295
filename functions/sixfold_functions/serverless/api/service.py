"""The table of Lambda's operations, with their permissions."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import TYPE_CHECKING

from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.permissions import NO_RESOURCE, Permission, declare
from sixfold.gateway.routes import InvocationTarget
from sixfold.gateway.signed_requests import BUFFERED_BYTES_MAX
from sixfold.process import Process
from sixfold_functions.aws_lambda import members
from sixfold_functions.aws_lambda import routes as lambda_routes
from sixfold_functions.aws_lambda.api import INVOKE_ACTION
from sixfold_functions.aws_lambda.bindings import BINDINGS
from sixfold_functions.aws_lambda.reference import INVALID
from sixfold_functions.serverless.api import aliases, concurrency, downloads, functions, tags
from sixfold_functions.serverless.api.request import LambdaRequest
from sixfold_functions.serverless.build.errors import BuildError
from sixfold_functions.serverless.catalog import STORE
from sixfold_functions.serverless.invocation import routing
from sixfold_functions.serverless.isolation.launches import VariablesError
from sixfold_functions.shared.aws import frame, rest
from sixfold_functions.shared.aws.operation import Access, Operation

if TYPE_CHECKING:
    from botocore.model import OperationModel

OPERATIONS: dict[str, Operation[LambdaRequest]] = {
    **{name: Operation(run, Access.READ) for name, run in lambda_routes.READS.items()},
    **{name: Operation(run, Access.WRITE) for name, run in lambda_routes.WRITES.items()},
    "CreateFunction": Operation(functions.create_function, Access.LOCKED_WRITE),
    "UpdateFunctionCode": Operation(functions.update_function_code, Access.LOCKED_WRITE),
    "UpdateFunctionConfiguration": Operation(functions.update_function_configuration, Access.LOCKED_WRITE),
    "DeleteFunction": Operation(functions.delete_function, Access.LOCKED_WRITE),
    "PublishVersion": Operation(functions.publish_version, Access.LOCKED_WRITE),
    "ListVersionsByFunction": Operation(functions.list_versions_by_function, Access.READ),
    "GetFunctionCodeSigningConfig": Operation(functions.get_function_code_signing_config, Access.READ),
    "CreateAlias": Operation(aliases.create_alias, Access.LOCKED_WRITE),
    "UpdateAlias": Operation(aliases.update_alias, Access.LOCKED_WRITE),
    "DeleteAlias": Operation(aliases.delete_alias, Access.LOCKED_WRITE),
    "GetAlias": Operation(aliases.get_alias, Access.READ),
    "ListAliases": Operation(aliases.list_aliases, Access.READ),
    "PutFunctionConcurrency": Operation(concurrency.put_function_concurrency, Access.LOCKED_WRITE),
    "DeleteFunctionConcurrency": Operation(concurrency.delete_function_concurrency, Access.LOCKED_WRITE),
    "GetFunctionConcurrency": Operation(concurrency.get_function_concurrency, Access.READ),
    "TagResource": Operation(tags.tag_resource, Access.LOCKED_WRITE),
    "UntagResource": Operation(tags.untag_resource, Access.LOCKED_WRITE),
    "ListTags": Operation(tags.list_tags, Access.READ),
}
_FUNCTION = "arn:aws:lambda:*:function:*"
_MAPPING = "arn:aws:lambda:*:event-source-mapping:*"
DECLARATIONS = {
    **declare("lambda", OPERATIONS, _FUNCTION),
    **declare("lambda", ("ListFunctions", "CreateEventSourceMapping", "ListEventSourceMappings"), NO_RESOURCE),
    **declare("lambda", ("GetEventSourceMapping", "UpdateEventSourceMapping", "DeleteEventSourceMapping"), _MAPPING),
    **declare("lambda", ("TagResource", "UntagResource", "ListTags"), _FUNCTION, _MAPPING),
    "Invoke": Permission((INVOKE_ACTION,), (_FUNCTION,)),
}


@contextlib.contextmanager
def _translate_errors(_operation: OperationModel) -> Iterator[None]:
    try:
        yield
    except BuildError as error:
        raise AwsError(INVALID, f"Could not unzip uploaded file: {error}") from error
    except VariablesError as error:
        # Only Invoke has errors for the state of a key.
        raise AwsError(INVALID if error.code.startswith("KMS") else error.code, str(error)) from error


LAMBDA = frame.Api(
    name=lambda_routes.SERVICE,
    addresses=(),
    operations=OPERATIONS,
    declarations=DECLARATIONS,
    store=STORE,
    request_type=LambdaRequest,
    source="/lambda/api",
    validate=members.validate,
    translate_errors=_translate_errors,
)


async def _find_target(process: Process, name: str, qualifier: str) -> InvocationTarget | None:
    catalog = await STORE.read(process)
    application = routing.find_application(catalog, name)
    if application is None:
        return None
    return InvocationTarget(
        is_hosted=True,
        is_handler=application.kind == "lambda",
        has_qualifier=routing.find_version(catalog, application, qualifier) is not None,
        tags=application.tags,
    )


def serve(gateway: Gateway) -> list[Route]:
    """Replaces the routes of the capability `lambda` in `gateway`. Returns the other routes that it needs."""
    limits = dict.fromkeys(("CreateFunction", "UpdateFunctionCode"), BUFFERED_BYTES_MAX)
    handlers = frame.build_handlers(gateway, LAMBDA)
    gateway.rest_apis[LAMBDA.name] = rest.routes(LAMBDA.name, BINDINGS, handlers, DECLARATIONS, limits)
    gateway.target_lookups.append(functools.partial(_find_target, gateway.process))
    return [downloads.build_route(gateway.process)]
