"""The public route that receives the webhooks of connected repositories."""

from __future__ import annotations

from collections.abc import Sequence

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from sixfold.gateway import Gateway, Route
from sixfold.gateway.problems import Problem
from sixfold.gateway.signed_requests import UnverifiedBodies
from sixfold.publisher import Publisher


def routes(gateway: Gateway) -> Sequence[Route]:
    """Returns the HTTP route that receives webhooks from GitHub and Bitbucket.

    The route only publishes what has changed, and responds immediately. The function `pipeline.mirror` fetches the
    commits.
    """
    process = gateway.process
    publisher = Publisher(process.require_bus(), source="/pipeline/connections", clock=process.clock)
    bodies = UnverifiedBodies()

    async def receive(request: Request) -> Response:
        from sixfold_functions.pipeline.connections import connection, webhooks

        body = await bodies.read(request.receive)
        link = await connection.find(process, request.path_params["repository"])
        # An unknown repository gets the same response, so that no caller learns which ones exist.
        if link is None or not webhooks.is_signed(
            link, connection.read_secrets(process.data_dir, link).webhook_secret, request.headers, body
        ):
            raise Problem(
                401, "the signature is not valid; use the URL and secret from `sixfold pipeline connections create`"
            )
        try:
            await publisher.publish(webhooks.parse_change(link, request.headers, body))
        except webhooks.IgnoredError as reason:
            return JSONResponse({"ignored": str(reason)})
        return JSONResponse({"accepted": True}, status_code=202)

    return [Route(path="/pipeline/connections/{repository}", endpoint=receive, methods=("POST",), public=True)]
