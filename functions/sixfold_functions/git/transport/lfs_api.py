"""Git LFS over HTTP: the batch API and the basic transfer. Locking is not supported.

Source: git-lfs, `docs/api/batch.md`, `basic-transfers.md` and `locking.md`.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse

from sixfold import errors
from sixfold.gateway import Route
from sixfold.gateway.permissions import NoPermission
from sixfold_functions.git import access
from sixfold_functions.git.storage.errors import LfsObjectError
from sixfold_functions.git.transport.service import ClientDisconnectedError, GitService, RequestError, to_http_status
from sixfold_functions.git.transport.smart_http import RequestBody, get_repository_name, open_call

MEDIA_TYPE = "application/vnd.git-lfs+json"
BODY_BYTES_MAX = 1 << 20


class Pointer(msgspec.Struct, frozen=True):
    """The id (SHA-256) and the size of an LFS object, in a client's request."""

    oid: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    size: Annotated[int, msgspec.Meta(ge=0)]


class BatchRequest(msgspec.Struct, frozen=True):
    """Body of a request to the batch API of Git LFS: the objects that a client wants to upload or download."""

    operation: Literal["upload", "download"]
    objects: list[Pointer]
    transfers: list[str] | None = None
    hash_algo: Literal["sha256", ""] = "sha256"


class LfsApi:
    """The endpoints under `<repository>/info/lfs`. Downloads need `GitPull`, uploads `GitPush`."""

    def __init__(self, service: GitService) -> None:
        self._service = service
        self._settings = service.settings
        self._store = service.repositories.lfs

    def routes(self, prefix: str) -> list[Route]:
        """Returns the routes. `prefix` is the URL path of a repository, with the placeholder `{repository}`."""
        pull = access.declare(access.PULL)
        push = access.declare(access.PUSH)
        table = (
            ("objects/batch", ("POST",), self._handle_batch, BODY_BYTES_MAX, access.declare(access.PULL, access.PUSH)),
            ("objects/verify", ("POST",), self._verify, BODY_BYTES_MAX, push),
            ("objects/{oid}", ("GET",), self._download, BODY_BYTES_MAX, pull),
            ("objects/{oid}", ("PUT",), self._upload, None, push),
            (
                "locks{rest:path}",
                ("GET", "POST"),
                _reject_locks,
                BODY_BYTES_MAX,
                NoPermission("the response is always an error"),
            ),
        )
        return [
            Route(
                path=f"{prefix}/info/lfs/{path}",
                endpoint=functools.partial(_with_json_errors, endpoint),
                methods=methods,
                allow=access.KINDS,
                body_bytes_max=bytes_max,
                permission=permission,
                writes_files="PUT" in methods,
            )
            for path, methods, endpoint, bytes_max, permission in table
        ]

    async def _admit(self, request: Request, *, writes: bool) -> Path:
        """Checks the caller's permission, and returns the repository's directory. Audits the transfer of an object."""
        call = open_call(self._service, request, writes=writes)
        name = get_repository_name(request)
        path = await self._service.admit(call, name, writes=writes)
        if oid := request.path_params.get("oid"):
            await access.record(call, name, lfsObject=oid)
        return path

    async def _handle_batch(self, request: Request) -> Response:
        batch = await _decode_body(request, BatchRequest)
        path = await self._admit(request, writes=batch.operation == "upload")
        if len(batch.objects) > (objects_max := self._settings.lfs_batch_objects_max):
            raise RequestError(
                413, f"expected at most {objects_max} objects, found {len(batch.objects)}; ask for fewer"
            )
        if "basic" not in (batch.transfers or ["basic"]):
            raise RequestError(422, "only the transfer `basic` is supported; unset lfs.standalonetransferagent")
        base = str(request.url.replace(query="")).removesuffix("/batch")
        # The transfers use the credential of this request. If it expires, git-lfs asks again with a new one.
        header = {"Authorization": request.headers.get("authorization", "")}
        objects = [
            {
                "oid": pointer.oid,
                "size": pointer.size,
                **await self._build_actions(path, batch.operation, pointer, base, header),
            }
            for pointer in batch.objects
        ]
        return JSONResponse({"transfer": "basic", "objects": objects, "hash_algo": "sha256"}, media_type=MEDIA_TYPE)

    async def _build_actions(
        self, path: Path, operation: str, pointer: Pointer, base: str, header: dict[str, str]
    ) -> dict[str, Any]:
        size_bytes = await self._store.size(path, pointer.oid)
        bytes_max = self._settings.lfs_object_bytes_max
        if operation == "upload" or size_bytes != pointer.size:  # a client must be able to replace a damaged object
            size_bytes = await self._store.size(path, pointer.oid, verify=True)
        transfer = {"href": f"{base}/{pointer.oid}", "header": header}
        if size_bytes not in (None, pointer.size):
            return _object_error(422, f"the object has {size_bytes} bytes, not {pointer.size}; check its pointer file")
        if operation == "download":
            if size_bytes is None:
                return _object_error(404, _MISSING_MESSAGE)
            return {"authenticated": True, "actions": {"download": transfer}}
        if size_bytes is not None:
            return {}
        if pointer.size > bytes_max:
            return _object_error(
                422, f"expected an object of at most {bytes_max} bytes, found {pointer.size}; split it"
            )
        verify = {"href": f"{base}/verify", "header": header}
        return {"authenticated": True, "actions": {"upload": transfer, "verify": verify}}

    async def _verify(self, request: Request) -> Response:
        pointer = await _decode_body(request, Pointer)
        if await self._store.size(await self._admit(request, writes=True), pointer.oid) != pointer.size:
            raise RequestError(404, _MISSING_MESSAGE)
        return JSONResponse({}, media_type=MEDIA_TYPE)

    async def _download(self, request: Request) -> Response:
        oid = request.path_params["oid"]
        path = await self._admit(request, writes=False)
        size_bytes = await self._store.size(path, oid)
        if size_bytes is None:
            raise RequestError(404, _MISSING_MESSAGE)
        headers = {"Content-Length": str(size_bytes), "X-Content-Type-Options": "nosniff"}
        chunks = self._store.objects.open(self._store.get_owner(path), oid)
        return StreamingResponse(chunks, media_type="application/octet-stream", headers=headers)

    async def _upload(self, request: Request) -> Response:
        await self._admit(request, writes=True)
        length = request.headers.get("content-length", "")
        bytes_max = self._settings.lfs_object_bytes_max
        if not length.isdecimal():
            raise RequestError(411, "expected the size of the object in Content-Length")
        if int(length) > bytes_max:
            raise RequestError(413, f"expected an object of at most {bytes_max} bytes, found {length}; split it")
        body = RequestBody(request.receive, "", bytes_max, self._settings.idle_timeout_s)
        try:
            async with (
                asyncio.timeout(self._settings.call_timeout_s),
                self._service.repositories.lock_for_writing(get_repository_name(request)) as path,
            ):
                await self._store.put(path, request.path_params["oid"], int(length), body)
        except LfsObjectError as error:
            raise RequestError(422, str(error)) from None
        except ClientDisconnectedError:
            raise RequestError(400, "the client disconnected before the end of the object") from None
        return Response()


_MISSING_MESSAGE = "the repository does not have this object; upload it with: git lfs push --all REMOTE"


async def _reject_locks(_: Request) -> Response:
    raise RequestError(404, "this server does not support LFS locks; turn them off: git config lfs.locksverify false")


async def _decode_body[T](request: Request, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(await request.body(), type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise RequestError(422, f"expected a request of the Git LFS API: {error}") from None


def _object_error(code: int, message: str) -> dict[str, Any]:
    return {"error": {"code": code, "message": message}}


async def _with_json_errors(endpoint: Callable[[Request], Awaitable[Response]], request: Request) -> Response:
    try:
        return await endpoint(request)
    except errors.SixfoldError as error:
        return JSONResponse({"message": str(error)}, status_code=to_http_status(error), media_type=MEDIA_TYPE)
