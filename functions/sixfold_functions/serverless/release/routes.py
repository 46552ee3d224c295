"""HTTP routes that release, roll back, describe and delete applications. docs/reference/releases.md has their bodies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.permissions import Declaration, Filtered, Permission
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import BODY_BYTES_MAX, POLICY_KINDS
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless import client

Handler = Callable[[iam.ApiCall, Request], Awaitable[object]]

_SMALL_BODY_BYTES_MAX = 1024
_SETTINGS_BYTES_MAX = 64 * 1024
_STATUSES = {"AccessDeniedException": 403, "AccessDenied": 403, "ServiceUnavailable": 503}


class _ReleaseBody(client.Options, frozen=True, kw_only=True):
    entry_point: str
    archive: bytes
    """A ZIP archive, in base64."""


class _RollbackBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    number: int | None = None
    force: bool = False
    redrive: bool = False


def routes(gateway: Gateway) -> Sequence[Route]:
    """Returns the routes below `/applications`."""
    recorder = iam.CallRecorder(gateway.process, "/gateway/serverless")

    def build_route(
        method: str, path: str, handler: Handler, *actions: str, body_bytes_max: int = _SMALL_BODY_BYTES_MAX
    ) -> Route:
        async def endpoint(request: Request) -> Response:
            parameters = {"functionName": request.path_params["name"][:200]} if request.path_params else {}
            call = iam.ApiCall.from_route(request, "lambda", actions[0] if actions else "ListFunctions", **parameters)
            try:
                result = await handler(iam.ApiCall(gateway.process, call, recorder), request)
            except AwsError as rejection:
                raise Problem(_STATUSES.get(rejection.code, 400), rejection.message) from None
            except client.ConflictError as error:
                raise Problem(409, str(error)) from None
            if result is None:
                return Response(status_code=204)
            return Response(
                msgspec.json.encode(result), 202 if method == "POST" else 200, media_type="application/json"
            )

        permission: Declaration = Filtered("applications")
        if actions:
            permission = Permission(tuple(f"lambda:{action}" for action in actions), (client.format_arn("*"),))
        return Route(
            path=f"/applications{path}",
            endpoint=endpoint,
            methods=(method,),
            allow=("operator", *POLICY_KINDS),
            body_bytes_max=body_bytes_max,
            permission=permission,
            writes_files=handler is not _roll_back,
        )

    return (
        build_route("GET", "", _list),
        build_route("GET", "/{name}", _describe, "GetFunction"),
        build_route("DELETE", "/{name}", _delete, "DeleteFunction"),
        build_route(
            "POST", "/{name}/releases", _release, "UpdateFunctionCode", "CreateFunction", body_bytes_max=BODY_BYTES_MAX
        ),
        build_route(
            "POST",
            "/{name}/configuration",
            _configure,
            "UpdateFunctionConfiguration",
            body_bytes_max=_SETTINGS_BYTES_MAX,
        ),
        build_route("GET", "/{name}/releases/{release}", _read_release, "GetFunction"),
        build_route("POST", "/{name}/rollback", _roll_back, "UpdateAlias"),
        build_route("POST", "/{name}/promotion", _promote, "UpdateAlias"),
    )


async def _list(call: iam.ApiCall, _: Request) -> object:
    return await client.list_applications(call)


async def _describe(call: iam.ApiCall, request: Request) -> object:
    return await client.describe(call, request.path_params["name"])


async def _delete(call: iam.ApiCall, request: Request) -> None:
    await client.delete_application(call, request.path_params["name"])


async def _release(call: iam.ApiCall, request: Request) -> object:
    body = await _read_body(request, _ReleaseBody)
    return await client.start_release(call, request.path_params["name"], body.archive, body)


async def _configure(call: iam.ApiCall, request: Request) -> object:
    options = await _read_body(request, client.Options)
    return await client.start_configuration(call, request.path_params["name"], options)


async def _read_release(call: iam.ApiCall, request: Request) -> object:
    return await client.describe_release(call, request.path_params["name"], request.path_params["release"])


async def _roll_back(call: iam.ApiCall, request: Request) -> object:
    body = await _read_body(request, _RollbackBody)
    return await client.start_rollback(
        call, request.path_params["name"], number=body.number, force=body.force, redrive=body.redrive
    )


async def _promote(call: iam.ApiCall, request: Request) -> object:
    return await client.promote(call, request.path_params["name"])


async def _read_body[T](request: Request, body_type: type[T]) -> T:
    try:
        return msgspec.json.decode(await request.body() or b"{}", type=body_type)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Problem(400, f"the body is not the expected JSON object: {str(error)[:300]}") from None
