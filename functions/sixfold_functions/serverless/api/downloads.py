"""The signed URLs in the response of GetFunction, from which a client downloads the code without a credential."""

from __future__ import annotations

import functools
import hmac
import secrets

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from sixfold.files import private_files
from sixfold.files.state_file import StateFile
from sixfold.gateway import Route
from sixfold.gateway.problems import Problem
from sixfold.network import credentials
from sixfold.process import Process
from sixfold_functions.serverless.build.objects import build_owner
from sixfold_functions.serverless.model import Version
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.stores.content_store import ObjectNotFoundError

LIFETIME_S = 600
"""As on Lambda."""
KEY = StateFile(f"{credentials.DIRECTORY}/serverless/downloads.key", bytes, on_damage="recreate")
"""Signs the URLs of all gateways. With a new key, earlier URLs are rejected."""
_PATH = "/lambda/code/{application_id}/{digest}/{expires_at_s}"


def build_route(process: Process) -> Route:
    """Returns the route of the URLs."""
    return Route(path=_PATH, endpoint=functools.partial(_download, process), public=True)


async def create_url(process: Process, gateway_url: str, version: Version) -> str:
    """Returns a URL of the archive of `version`."""
    expires_at_s = int(process.clock.now()) + LIFETIME_S
    path = _PATH.format(application_id=version.application_id, digest=version.code.digest, expires_at_s=expires_at_s)
    return f"{gateway_url}{path}?signature={await _sign(process, path)}"


async def _download(process: Process, request: Request) -> Response:
    fields = request.path_params
    expected = await _sign(process, _PATH.format(**fields))
    is_signed = hmac.compare_digest(request.query_params.get("signature", "").encode(), expected.encode())
    if not is_signed or process.clock.now() > int(fields["expires_at_s"]):
        raise Problem(403, "this URL is invalid or has expired; call GetFunction for a new one")
    owner = build_owner(fields["application_id"])
    objects = content_store.get_store(process.data_dir)
    try:
        headers = {"Content-Length": str(await objects.size(owner, fields["digest"]))}
    except ObjectNotFoundError:
        raise Problem(404, "this code was deleted") from None
    return StreamingResponse(objects.open(owner, fields["digest"]), 200, headers, "application/zip")


def _open_key(process: Process) -> bytes:
    path = process.data_dir / KEY.pattern
    private_files.make_directory(path.parent)
    return KEY.create(path, secrets.token_bytes(32))


async def _sign(process: Process, path: str) -> str:
    return hmac.digest(await process.resources.get(_open_key), path.encode(), "sha256").hex()
