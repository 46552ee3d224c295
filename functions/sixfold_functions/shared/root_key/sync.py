"""Copies the secrets in the root key file from the home zone to the other zones over HTTP.

The home zone is the zone that changes these secrets. The service `kms.sync` in each other zone requests them from
there. `replication.py` defines the messages.
"""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import httpx
import structlog
from starlette.requests import Request
from starlette.responses import Response

from sixfold import errors
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import Route
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.network.tls import trust
from sixfold.process import Process
from sixfold_functions.shared.root_key import replication, root_key, vault

PATH = "/zones/key-set"
SYNC_INTERVAL_S = 60.0
"""Interval of requests."""
JOIN_INTERVAL_S = 2.0
"""Interval of requests until this zone has its first copy."""
TIMEOUT = httpx.Timeout(5.0, read=60.0)
"""With a passphrase, each reply takes seconds of CPU time. Early retries would queue up faster than they are served."""
MESSAGE_BYTES_MAX = 4096


def route(process: Process) -> Route:
    """Returns the HTTP route at which other zones fetch the root key secrets of the home zone.

    The route needs no credential, because each request is signed with the secret that the zones share.
    """

    async def respond(request: Request) -> Response:
        body = await request.body()
        now_ms = clocks.now_ms(process.clock)
        try:
            reply = await asyncio.to_thread(
                lambda: replication.build_reply(process.data_dir, zones.read_secret(), body, now_ms)
            )
        except replication.RejectedError as error:
            raise Problem(403, str(error)) from error
        except errors.SixfoldError as error:
            structlog.get_logger().error("cannot hand out the key set", action="kms.sync.failed", error=str(error))
            raise Problem(503, "the home zone cannot open its root key or its secret; see its log") from error
        return Response(reply, media_type="application/octet-stream", headers={"Cache-Control": "no-store"})

    return Route(path=PATH, endpoint=respond, methods=("POST",), public=True, body_bytes_max=MESSAGE_BYTES_MAX)


async def run(process: Process) -> None:
    """Runs the service `kms.sync`, which regularly copies the root key secrets from the home zone to this zone.

    The service is ready as soon as this zone has a copy, even if the home zone does not respond now.
    """
    if not zones.get_home_url(process.data_dir):
        raise errors.UsageError(f"kms.sync runs outside the home zone; set {zones.HOME_URL}")
    if replication.list_other_zones(process.data_dir):  # a former home zone
        replication.mark_as_copy(process.data_dir)
    vault.harden()
    log = structlog.get_logger()
    last_error = ""
    while not process.stopping.is_set():
        try:
            async with open_client(process.data_dir) as home:
                # The next request tells the home zone that it is stored.
                while await process.unless_stopped(fetch(process, home)):
                    log.info("stored the key set of the home zone", action="kms.sync.stored")
            last_error = ""
        except (errors.SixfoldError, httpx.HTTPError) as error:
            if (text := str(error) or type(error).__name__) != last_error:
                log.warning("cannot get the key set of the home zone", action="kms.sync.failed", error=text)
            last_error = text
        if has_copy := replication.is_copy(process.data_dir):
            process.ready()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.stopping.wait(), SYNC_INTERVAL_S if has_copy else JOIN_INTERVAL_S)


def open_client(data_dir: Path) -> httpx.AsyncClient:
    """Returns a client for the home zone."""
    url = zones.get_home_url(data_dir)
    return httpx.AsyncClient(base_url=url, verify=trust.create_zone_context(url, data_dir), timeout=TIMEOUT)


async def fetch(process: Process, home: httpx.AsyncClient) -> bool:
    """Fetches and stores the root key secrets of the home zone. Returns whether they have changed.

    Raises SixfoldError or httpx.HTTPError.
    """
    data_dir = process.data_dir
    secret = zones.read_secret()
    now_ms = clocks.now_ms(process.clock)
    request = await asyncio.to_thread(replication.build_request, data_dir, secret, zones.get_name(), now_ms)
    body = b""
    async with home.stream("POST", PATH, content=request.body) as response:
        async for chunk in response.aiter_raw():
            if len(body := body + chunk) > MESSAGE_BYTES_MAX:
                break
    if response.status_code != 200:
        raise root_key.RootKeyError(
            f"{home.base_url} responded with {response.status_code} {body[:400].decode(errors='replace')}; "
            f"expected the gateway of the home zone, started with {zones.SECRET_FILE}"
        )
    return await asyncio.to_thread(replication.store, data_dir, secret, request, body)
