"""Runs a call of an AWS API: authenticate, validate, lock, run, audit.

The gateway's calls (`serve`) and the command line's (`call`, `call_local`) take the same path. Writes and denied calls
are recorded in the audit trail. A write that fails after it was recorded gets a second record, with the error.
"""

from __future__ import annotations

import contextlib
import functools
import os
import pwd
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec

from sixfold import errors
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Address, Call, Handler, Service
from sixfold.gateway.permissions import Declaration
from sixfold.network.credentials import Principal
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.shared.aws import models, parser, validation
from sixfold_functions.shared.aws.operation import Access, ApiContext, ApiRequest, LocalOperation, Operation, Result
from sixfold_functions.shared.catalog import Entries, Store
from sixfold_functions.shared.zones import home_files

if TYPE_CHECKING:
    from botocore.model import OperationModel

    from sixfold.gateway import Gateway


@dataclass(frozen=True, kw_only=True)
class Api[D: Entries, R: ApiRequest[Any]]:
    """The declaration of an AWS API whose resources are stored in a catalog."""

    name: str
    """The service's botocore name, for example `codedeploy`."""
    addresses: tuple[Address, ...]
    operations: Mapping[str, Operation[R]]
    declarations: Mapping[str, Declaration]
    """The permission that each operation needs."""
    store: Store[D]
    request_type: Callable[[ApiContext[D], Call, D], R]
    source: str
    """The `source` of the audit records' events."""
    validate: Callable[[OperationModel, Mapping[str, Any]], None] | None = None
    """Checks parameters against the model, for a service with its own error codes. Raises AwsError."""
    prepare: Callable[[Process], Awaitable[None]] | None = None
    """Runs before each call reads or locks the catalog."""
    translate_errors: Callable[[OperationModel], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
    """Returns a context manager that turns the service's own exceptions into AwsError."""
    allows_large_bodies: bool = False
    """Whether calls contain files."""


class CallRejectedError(errors.UsageError):
    """An API rejected a command's call. `code` is AWS's error code."""

    def __init__(self, rejection: AwsError) -> None:
        message = " ".join(rejection.message.split())
        super().__init__(f"{message} ({rejection.code})")
        self.code = rejection.code


def serve[D: Entries, R: ApiRequest[Any]](gateway: Gateway, api: Api[D, R]) -> None:
    """Adds `api` to a gateway. Nothing is loaded or read before the first request."""
    gateway.aws.append(
        Service(
            api.name,
            build_handlers(gateway, api),
            api.declarations,
            addresses=api.addresses,
            validates=api.validate is not None,
            allows_large_bodies=api.allows_large_bodies,
        )
    )


def build_handlers[D: Entries, R: ApiRequest[Any]](gateway: Gateway, api: Api[D, R]) -> dict[str, Handler]:
    """Returns the handlers of a gateway for `api`, by operation."""
    process = gateway.process
    context = ApiContext(process, api.store, iam.CallRecorder(process, api.source), gateway)
    handle = functools.partial(_handle, api, context)

    async def handle_change(api_call: Call) -> Result:
        async with home_files.protect_changes(process.data_dir, process.clock):
            return await handle(api_call)

    return {operation: handle_change if home_files.may_write(operation) else handle for operation in api.operations}


async def call[D: Entries, R: ApiRequest[Any]](
    process: Process, api: Api[D, R], operation: str, /, **parameters: Any
) -> Result:
    """Calls an operation in this process as the operator, without a gateway.

    Parameters and result have boto3's names and types. A parameter that is None is omitted. The audit record has the
    name of the operating system's user in `localOperator`. Raises CallRejectedError, or SixfoldError if the call
    cannot be recorded or stored.
    """
    declaration = api.operations[operation]
    model = models.load_model(api.name).operation_model(operation)
    parameters = {name: value for name, value in parameters.items() if value is not None}
    local_parameters = {name: parameters.pop(name) for name in declaration.local_parameters if name in parameters}
    context = ApiContext(process, api.store, iam.CallRecorder(process, api.source), None)
    await context.recorder.create_topic()
    try:
        aws_parameters = _parse_parameters(model, parameters)
        local_call = build_local_call(api.name, operation, {**aws_parameters, **local_parameters})
        if api.validate is None:  # over HTTP, the gateway does this
            validation.check(model.input_shape, aws_parameters)
        return await _handle(api, context, local_call)
    except AwsError as error:
        raise _command_error(api.name, error) from error


async def call_local[D: Entries, R: ApiRequest[Any], **P, T](
    process: Process, api: Api[D, R], operation: LocalOperation[R, P, T], /, *args: P.args, **parameters: P.kwargs
) -> T:
    """Calls an operation that AWS's API lacks. It is locked and audited like one that `call` runs.

    The audit record has the parameters in camel case, like AWS's. Raises UsageError if the call is rejected,
    or SixfoldError if it fails.
    """
    from botocore.model import OperationModel

    context = ApiContext(process, api.store, iam.CallRecorder(process, api.source), None)
    await context.recorder.create_topic()
    audited = {_to_camel_case(name): value for name, value in parameters.items() if name not in operation.secrets}
    local_call = build_local_call(api.name, operation.name, msgspec.to_builtins(audited))
    model = OperationModel({"name": operation.name}, models.load_model(api.name))  # it has no errors of its own
    try:
        async with _open_request(api, context, local_call, operation.access) as request:
            with api.translate_errors(model):
                return await operation.run(request, *args, **parameters)
    except AwsError as error:
        raise _command_error(api.name, error) from error


def _to_camel_case(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(word.title() for word in others)


def build_local_call(service_name: str, operation: str, parameters: Mapping[str, Any]) -> Call:
    """Returns a call that a command makes as the operator."""
    return Call(
        request_id=str(uuid.uuid4()),
        service=service_name,
        operation=operation,
        parameters=parameters,
        principal=Principal("operator", _get_user_name()),
        source_ip="",
        user_agent="sixfold",
        region=account.REGION,
        is_tls=False,
    )


def _command_error(service_name: str, error: AwsError) -> errors.SixfoldError:
    if models.get_status(error, models.load_model(service_name)) >= 500:
        return errors.SixfoldError(error.message)
    return CallRejectedError(error)


async def _handle[D: Entries, R: ApiRequest[Any]](api: Api[D, R], context: ApiContext[D], api_call: Call) -> Result:
    """Runs one call. Raises AwsError."""
    operation = api.operations[api_call.operation]
    model = models.load_model(api.name).operation_model(api_call.operation)
    # An unknown caller is rejected before the parameters are checked.
    iam.get_caller(api_call, int(context.process.clock.now()))
    if api.validate is not None:
        aws_parameters = {
            name: value for name, value in api_call.parameters.items() if name not in operation.local_parameters
        }
        api.validate(model, aws_parameters)
    async with _open_request(api, context, api_call, operation.access, operation.catalog_age_s_max) as request:
        with api.translate_errors(model):
            result = await operation.run(request)
    return validation.filter_output(model.output_shape, result)


@contextlib.asynccontextmanager
async def _open_request[D: Entries, R: ApiRequest[Any]](
    api: Api[D, R], context: ApiContext[D], api_call: Call, access: Access, catalog_age_s_max: float = 0.0
) -> AsyncIterator[R]:
    """Yields the request for an operation, and records a rejection or a failure in the audit trail."""
    if api.prepare is not None:
        await api.prepare(context.process)
    async with _open_catalog(context, access, catalog_age_s_max) as catalog:
        request = api.request_type(context, api_call, catalog)
        if context.gateway is None:
            request.audit_details["localOperator"] = request.session.name
        try:
            yield request
        except AwsError as rejection:
            if access is not Access.READ or rejection.code == "AccessDeniedException":
                await request.record(rejection)
            raise
        except Exception as error:
            if access is not Access.READ:
                with contextlib.suppress(AwsError):  # the caller needs the original error
                    await request.record(_to_audited_error(error))
            raise


def _to_audited_error(error: Exception) -> AwsError:
    """Returns the code and message with which the audit trail records an exception."""
    if isinstance(error, errors.UsageError):
        return AwsError("InvalidInputException", str(error))
    if isinstance(error, errors.SixfoldError):
        return AwsError("InternalFailure", str(error))
    return AwsError("InternalFailure", type(error).__name__)  # its message may contain a secret


@contextlib.asynccontextmanager
async def _open_catalog[D: Entries](context: ApiContext[D], access: Access, age_s_max: float) -> AsyncIterator[D]:
    """Yields the catalog, and holds its lock if the operation needs it."""
    if access is Access.LOCKED_WRITE:
        async with context.store.lock(context.process) as catalog:
            yield catalog
    else:
        yield await context.store.read(context.process, age_s_max=age_s_max)


def _parse_parameters(model: OperationModel, parameters: Mapping[str, Any]) -> Mapping[str, Any]:
    """Passes parameters through the gateway's parser, so that an operation gets the same types as over HTTP."""
    members = model.input_shape.members if model.input_shape else {}
    if unknown_names := parameters.keys() - members.keys():
        raise TypeError(f"{model.name} has no parameter {', '.join(sorted(unknown_names))}")
    try:
        body = msgspec.json.encode(parameters)
    except UnicodeEncodeError:
        raise AwsError("SerializationException", "A parameter is not valid UTF-8") from None
    return parser.parse_json(model.input_shape, body)


def _get_user_name() -> str:
    """Returns the name of the user who runs this process, or the user id if it has no name, as in some containers."""
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())
