"""Operations that connect repositories at GitHub and Bitbucket. AWS's API lacks them, so only commands call them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from sixfold.errors import UsageError
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.aws.operation import Access, Operation, Result
from sixfold_functions.pipeline.api.request import CodePipelineRequest
from sixfold_functions.pipeline.catalog import Connection
from sixfold_functions.pipeline.connections import connection


@contextlib.contextmanager
def _reject_usage_errors() -> Iterator[None]:
    try:
        yield
    except UsageError as error:
        raise AwsError("ValidationException", str(error)) from error


async def _put(request: CodePipelineRequest) -> Result:
    async def record(requested: Connection) -> None:
        # The URLs are recorded only after their validation, because a rejected one may contain a password.
        details = {"name": requested.repository, "providerUrl": requested.url, "providerApiUrl": requested.api_url}
        await request.record(details=details)

    parameters = request.parameters
    await request.authorize("*")
    with _reject_usage_errors():
        link, secrets = await connection.connect(
            request.process,
            parameters["provider"],
            parameters["remote"],
            parameters["accessToken"],
            name=parameters.get("name", ""),
            url=parameters.get("url", ""),
            api_url=parameters.get("apiUrl", ""),
            forks=parameters.get("forks", False),
            on_allowed=record,
        )
    return {"connection": link, "webhookSecret": secrets.webhook_secret}


async def _delete(request: CodePipelineRequest) -> Result:
    await request.authorize("*")
    with _reject_usage_errors():
        link = await connection.disconnect(request.process, request.parameters["name"], on_allowed=request.record)
    return {"connection": link}


# `connection` takes the catalog's lock itself, so that it is not held during a fetch.
LOCAL_OPERATIONS: Mapping[str, Operation[CodePipelineRequest]] = {
    "PutConnection": Operation(
        _put, Access.WRITE, local_parameters=("provider", "remote", "accessToken", "name", "url", "apiUrl", "forks")
    ),
    "DeleteConnection": Operation(_delete, Access.WRITE, local_parameters=("name",)),
}
