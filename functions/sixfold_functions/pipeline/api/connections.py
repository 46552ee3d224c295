"""Operations that connect repositories at GitHub and Bitbucket. AWS's API lacks them, so only commands call them."""

from __future__ import annotations

from sixfold_functions.pipeline.api.request import CodePipelineRequest
from sixfold_functions.pipeline.catalog import Connection, Provider
from sixfold_functions.pipeline.connections import connection
from sixfold_functions.shared.aws.operation import Access, local_operation


# `connection` takes the catalog's lock itself, so that it is not held during a fetch.
@local_operation("PutConnection", Access.WRITE, secrets=("token", "url", "api_url"))
async def put(
    request: CodePipelineRequest,
    *,
    provider: Provider,
    remote: str,
    token: str,
    name: str = "",
    url: str = "",
    api_url: str = "",
    forks: bool | None = None,
) -> tuple[Connection, str]:
    """Connects a repository, or changes its connection. Returns the connection and the secret of its webhook."""

    async def record(requested: Connection) -> None:
        # The URLs are recorded only after their validation, because a rejected one may contain a password.
        details = {"name": requested.repository, "providerUrl": requested.url, "providerApiUrl": requested.api_url}
        await request.record(details=details)

    link, secrets = await connection.connect(
        request.process, provider, remote, token, name=name, url=url, api_url=api_url, forks=forks, on_allowed=record
    )
    return link, secrets.webhook_secret


@local_operation("DeleteConnection", Access.WRITE)
async def delete(request: CodePipelineRequest, *, name: str) -> Connection:
    """Deletes a connection with its token and secret. Returns the deleted connection."""
    return await connection.disconnect(request.process, name, on_allowed=request.record)
