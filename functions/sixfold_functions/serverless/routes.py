"""The HTTP routes of the capability: releases, and Lambda's API."""

from __future__ import annotations

from sixfold.gateway import Gateway, Route
from sixfold_functions.serverless.api import service
from sixfold_functions.serverless.release import routes as release_routes


def routes(gateway: Gateway) -> list[Route]:
    """Returns the routes for `gateway`."""
    return [*release_routes.routes(gateway), *service.serve(gateway)]
