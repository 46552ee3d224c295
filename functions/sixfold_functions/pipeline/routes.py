"""HTTP routes of pipelines: CodePipeline's API, logs, the artifacts of job workers, webhooks, connected repositories."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.permissions import Permission
from sixfold.gateway.problems import Problem
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import catalog, client, model
from sixfold_functions.pipeline.api import artifact_store, service, webhooks
from sixfold_functions.pipeline.build import logs
from sixfold_functions.pipeline.connections import routes as connections
from sixfold_functions.shared.aws import frame

READ_LOG = "sixfold:GetBuildLog"
FOLLOWERS_MAX = 100
"""Maximum number of requests that follow a log at the same time."""
_HISTORY_AGE_S_MAX = 0.5
_NO_CONNECTIONS = (
    "Sixfold has no API for connections. Connect the repository with `sixfold pipeline connections create`; a source action's "
    "ConnectionArn is not used"
)
_ALTERNATIVES = {
    "codebuild": "Sixfold has no CodeBuild API and no projects. Remove the project, and keep the pipeline's CodeBuild "
    "action with any ProjectName: it runs the buildspec.yml of its input. `sixfold pipeline logs` shows its output",
    "codeconnections": _NO_CONNECTIONS,
    "codestar-connections": _NO_CONNECTIONS,
}


def routes(gateway: Gateway) -> Sequence[Route]:
    """Registers CodePipeline's API at the gateway. Returns the HTTP routes for logs, artifacts and webhooks."""
    frame.serve(gateway, service.CODEPIPELINE)
    gateway.aws_alternatives.update(_ALTERNATIVES)
    path = "/pipelines/{pipeline}/runs/{run}/log"
    principal_kinds = ("operator", "user", "role", "federated")
    permission = Permission((READ_LOG,), (catalog.to_arn("*"),))
    log = Route(path=path, endpoint=_LogEndpoint(gateway).read, allow=principal_kinds, permission=permission)
    return (log, *artifact_store.routes(gateway), *webhooks.routes(gateway), *connections.routes(gateway))


class _LogEndpoint:
    """Serves the logs of builds to people who cannot read the data directory."""

    def __init__(self, gateway: Gateway) -> None:
        self._process = gateway.process
        self._recorder = iam.CallRecorder(gateway.process, "/gateway/pipeline")
        self._followers = 0

    async def read(self, request: Request) -> Response:
        """Streams a log as text. With `?follow=true`, the response ends when the build does."""
        process = self._process
        name = request.path_params["pipeline"]
        run = request.path_params["run"]
        await self._authorize(request, name)
        history = await client.read_history(process)
        pipeline_id = history.pipeline(name).id
        execution = next(
            (
                candidate
                for candidate in history.search(run)
                if candidate.pipeline_id == pipeline_id and candidate.run(run)
            ),
            None,
        )
        if execution is None:
            raise Problem(404, "this pipeline has no such run; ListActionExecutions has their `actionExecutionId`")
        follow = request.query_params.get("follow") == "true"
        if follow and self._followers >= FOLLOWERS_MAX:
            raise Problem(503, f"{FOLLOWERS_MAX} requests follow logs already; try again, or omit `follow`")

        async def has_ended() -> bool:
            latest = (await client.read_history(process, age_s_max=_HISTORY_AGE_S_MAX)).find_execution(
                pipeline_id, execution.id
            )
            state = latest.run(run) if latest else None
            return state is None or state.status != model.IN_PROGRESS

        async def stream_chunks() -> AsyncIterator[bytes]:
            self._followers += 1
            try:
                async for chunk in logs.follow(process, run, until=has_ended if follow else None):
                    yield chunk
            finally:
                self._followers -= 1

        return StreamingResponse(
            stream_chunks(), media_type="text/plain", headers={"X-Content-Type-Options": "nosniff"}
        )

    async def _authorize(self, request: Request, name: str) -> None:
        call = iam.ApiCall.from_route(request, "codepipeline", "GetBuildLog", name=name)
        api = iam.ApiCall(self._process, call, self._recorder)
        tags = (await catalog.read(self._process)).get_tags(name)
        try:
            await api.authorize(catalog.to_arn(name), action=READ_LOG, tags=tags)
        except AwsError as rejection:
            raise Problem(403 if rejection.code == "AccessDeniedException" else 503, rejection.message) from None
