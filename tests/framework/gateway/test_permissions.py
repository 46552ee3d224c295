"""The gateway sends no result of a call whose declared permission was not allowed."""

from __future__ import annotations

from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response

from sixfold.gateway import Route, permissions
from sixfold.gateway.app import mount
from sixfold.gateway.aws.service import Address, Call, Service
from sixfold.network.credentials import Principal
from sixfold_functions.shared.aws.endpoint import AwsEndpoint, AwsRequest

ACTION = "sts:GetCallerIdentity"
SECRET = "the result"
PERMISSION = permissions.Permission((ACTION,), ("arn:*:web",))
DECISIONS = pytest.mark.parametrize(
    ("allowed", "status"),
    [([(ACTION, "arn:a:web")], 200), ([], 500), ([(ACTION, "arn:a:other"), ("sts:Other", "arn:a:web")], 500)],
)


@DECISIONS
async def test_a_route_without_a_decision_fails(allowed: list[tuple[str, str]], status: int) -> None:
    async def handle(_: Request) -> Response:
        for action, resource in allowed:
            permissions.report_allowed(action, resource)
        return Response(SECRET)

    app = Starlette(routes=mount([Route(path="/", endpoint=handle, public=True, permission=PERMISSION)]))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app, raise_app_exceptions=False)) as http:
        response = await http.get("http://gateway/")
    assert (response.status_code, SECRET in response.text) == (status, status == 200)


@DECISIONS
async def test_an_operation_without_a_decision_fails(allowed: list[tuple[str, str]], status: int) -> None:
    async def handle(_: Call) -> dict[str, Any]:
        for action, resource in allowed:
            permissions.report_allowed(action, resource)
        return {"Arn": SECRET}

    async def read() -> bytes:
        return b"Action=GetCallerIdentity&Version=2011-06-15"

    endpoint = AwsEndpoint(
        [
            Service(
                "sts",
                {"GetCallerIdentity": handle},
                {"GetCallerIdentity": PERMISSION},
                (Address("query", "2011-06-15"),),
            )
        ],
        [],
    )
    headers = {"content-type": "application/x-www-form-urlencoded"}
    response = await endpoint.dispatch(AwsRequest(headers, Principal("user", "ann"), "", "", ""), read)
    assert (response.status_code, SECRET.encode() in response.body) == (status, status == 200)


def test_a_route_or_operation_without_a_declaration_is_rejected() -> None:
    async def handle(_: object) -> Any:
        return {}

    with pytest.raises(ValueError, match="declares no permission"):
        Route(path="/", endpoint=handle, allow=("user",))
    with pytest.raises(ValueError, match="found none for AssumeRole"):
        AwsEndpoint([Service("sts", {"AssumeRole": handle}, {}, ())], [])
