"""The operations on reserved concurrency, which `invocation/invoker.py` enforces. Source: AWS Lambda API Reference."""

from __future__ import annotations

from msgspec.structs import replace

from sixfold_functions.aws_lambda.reference import invalid_parameter_error
from sixfold_functions.aws_lambda.request import Result
from sixfold_functions.serverless.api.hosted_function import HostedFunction
from sixfold_functions.serverless.api.request import LambdaRequest
from sixfold_functions.serverless.catalog import APPLICATIONS
from sixfold_functions.serverless.invocation import routing
from sixfold_functions.serverless.invocation.routing import CONCURRENCY_MAX, UNRESERVED_MIN

_MEMBER = "ReservedConcurrentExecutions"


async def put_function_concurrency(request: LambdaRequest) -> Result:
    """Implements PutFunctionConcurrency."""
    application = (await request.authorize_change()).application
    count = request.parameters[_MEMBER]
    others = routing.list_reservations(request.catalog) | {application.id: 0}
    available = CONCURRENCY_MAX - UNRESERVED_MIN - sum(others.values())
    if count > available:
        raise invalid_parameter_error(
            f"Specified {_MEMBER} for function decreases account's UnreservedConcurrentExecution below its minimum "
            f"value of [{UNRESERVED_MIN}]. Reserve at most {available}."
        )
    await request.commit(APPLICATIONS.put(application.name, replace(application, reserved_concurrency=count)))
    return {_MEMBER: count}


async def get_function_concurrency(request: LambdaRequest) -> Result:
    """Implements GetFunctionConcurrency."""
    function = await request.authorize_read()
    return {_MEMBER: function.application.reserved_concurrency if isinstance(function, HostedFunction) else None}


async def delete_function_concurrency(request: LambdaRequest) -> Result:
    """Implements DeleteFunctionConcurrency."""
    application = (await request.authorize_change()).application
    await request.commit(APPLICATIONS.put(application.name, replace(application, reserved_concurrency=None)))
    return {}
