"""HTTP routes of pipelines: CodePipeline's API, logs, the artifacts of job workers, webhooks, connected repositories."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.service import AwsError
from sixfold.gateway.problems import Problem
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import catalog, client, model
from sixfold_functions.pipeline.api import artifact_store, service, webhooks
from sixfold_functions.pipeline.build import logs
from sixfold_functions.pipeline.connections import routes as connections

READ_LOG = "sixfold:GetBuildLog"
FOLLOWERS_MAX = 100
"""Maximum number of requests that follow a log at the same time."""
_AGE_S = 0.5


def routes(gateway: Gateway) -> Sequence[Route]:
    """Registers CodePipeline's API at the gateway. Returns the HTTP routes for logs, artifacts and webhooks."""
    service.register(gateway)
    path, people = "/pipelines/{pipeline}/runs/{run}/log", ("operator", "user", "role", "federated")
    log = Route(path=path, endpoint=_Logs(gateway).read, allow=people)
    return (log, *artifact_store.routes(gateway), *webhooks.routes(gateway), *connections.routes(gateway))


class _Logs:
    """Serves the logs of builds to people who cannot read the data folder."""

    def __init__(self, gateway: Gateway) -> None:
        self._process = gateway.process
        self._recorder = iam.Recorder(gateway.process, "/gateway/pipeline")
        self._followers = 0

    async def read(self, request: Request) -> Response:
        """Streams a log as text. With `?follow=true`, the response ends when the build does."""
        process, name, run = self._process, request.path_params["pipeline"], request.path_params["run"]
        await self._allow(request, name)
        known = await client.history(process)
        execution = next((each for each in known.mentioning(run) if each.pipeline == name and each.run(run)), None)
        if execution is None:
            raise Problem(404, "this pipeline has no such run; ListActionExecutions has their `actionExecutionId`")
        follow = request.query_params.get("follow") == "true"
        if follow and self._followers >= FOLLOWERS_MAX:
            raise Problem(503, f"{FOLLOWERS_MAX} requests follow logs already; try again, or omit `follow`")

        async def has_ended() -> bool:
            found = (await client.history(process, age_s_max=_AGE_S)).execution(name, execution.id)
            state = found.run(run) if found else None
            return state is None or state.status != model.IN_PROGRESS

        async def chunks() -> AsyncIterator[bytes]:
            self._followers += 1
            try:
                async for chunk in logs.follow(process, run, until=has_ended if follow else None):
                    yield chunk
            finally:
                self._followers -= 1

        return StreamingResponse(chunks(), media_type="text/plain", headers={"X-Content-Type-Options": "nosniff"})

    async def _allow(self, request: Request, name: str) -> None:
        call = iam.ApiCall.of_route(request, "codepipeline", "GetBuildLog", name=name)
        api = iam.ApiCall(self._process, call, self._recorder)
        tags = (await catalog.read(self._process)).all("tags").get(name, {}).get("tags", ())
        try:
            await api.allow(catalog.arn_of(name), action=READ_LOG, tags=tags)
        except AwsError as refusal:
            with contextlib.suppress(AwsError):
                await api.record(refusal)
            raise Problem(403, refusal.message) from None
