"""Git's smart HTTP protocol: ref advertisement, fetch and push.

Source: git's `gitprotocol-http`, section "Smart Clients", and `http-backend.c`.
"""

from __future__ import annotations

import asyncio
import functools
import zlib
from collections.abc import AsyncIterator

import structlog
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import Message, Receive, Scope, Send

from sixfold import errors
from sixfold.gateway import Route
from sixfold_functions.git import access
from sixfold_functions.git.storage.command import CHUNK_BYTES
from sixfold_functions.git.transport import pkt_line
from sixfold_functions.git.transport.service import (
    PROGRAMS,
    ClientDisconnectedError,
    Exchange,
    GitService,
    Program,
    RequestError,
    get_operation,
    to_http_status,
)
from sixfold_functions.iam import client as iam

log = structlog.get_logger()


def get_repository_name(request: Request) -> str:
    """Returns the name of the repository in the path of a request."""
    return str(request.path_params["repository"]).removesuffix(".git")


def open_call(service: GitService, request: Request, *, writes: bool) -> iam.ApiCall:
    """Returns the object that checks the permissions of an HTTP request to a repository, and audits it."""
    operation = get_operation(writes=writes)
    name = get_repository_name(request)
    call = iam.ApiCall.from_route(request, "codecommit", operation, repositoryName=name, protocol="HTTP")
    return service.open_call(call)


class SmartHttp:
    """The HTTP endpoints for git fetches and pushes. Their errors are plain text, which git shows after `remote:`."""

    def __init__(self, service: GitService) -> None:
        self._service = service

    def routes(self, prefix: str) -> list[Route]:
        """Returns the routes. `prefix` is the URL path of a repository, with the placeholder `{repository}`."""
        # Fetches and pushes are streamed and have limits of their own (`settings.py`).
        streamed = functools.partial(Route, methods=("POST",), allow=access.KINDS, body_bytes_max=None)
        return [
            Route(
                path=f"{prefix}/info/refs",
                endpoint=self.advertise_refs,
                allow=access.KINDS,
                permission=access.declare(access.PULL, access.PUSH),
            ),
            streamed(
                path=f"{prefix}/git-upload-pack", endpoint=self.upload_pack, permission=access.declare(access.PULL)
            ),
            streamed(
                path=f"{prefix}/git-receive-pack", endpoint=self.receive_pack, permission=access.declare(access.PUSH)
            ),
        ]

    async def advertise_refs(self, request: Request) -> Response:
        """`GET …/info/refs?service=…`: lists the refs and the server's features."""
        program = request.query_params.get("service", "")
        try:
            if program not in PROGRAMS:
                raise RequestError(403, f"expected ?service=git-upload-pack or git-receive-pack, found {program!r}")
            call = open_call(self._service, request, writes=program == "git-receive-pack")
            protocol = request.headers.get("git-protocol", "")
            body = await self._service.advertise_refs(PROGRAMS[program], call, get_repository_name(request), protocol)
        except errors.SixfoldError as error:
            return PlainTextResponse(f"{error}\n", status_code=to_http_status(error))
        if not body.startswith(b"000eversion 2"):
            body = pkt_line.encode_packet(f"# service={program}\n".encode()) + pkt_line.FLUSH + body
        headers = {"Cache-Control": "no-cache, max-age=0, must-revalidate"}
        return Response(body, media_type=f"application/x-{program}-advertisement", headers=headers)

    async def upload_pack(self, request: Request) -> Response:
        """`POST …/git-upload-pack`: a fetch or a clone."""
        return _GitRpcResponse(self._service, "git-upload-pack", request)

    async def receive_pack(self, request: Request) -> Response:
        """`POST …/git-receive-pack`: a push."""
        return _GitRpcResponse(self._service, "git-receive-pack", request)


class _GitRpcResponse(Response):
    """A response that reads the request while it sends; Starlette's own responses cannot do that."""

    def __init__(self, service: GitService, program: Program, request: Request) -> None:
        super().__init__()
        self._service = service
        self._program: Program = program
        self._request = request

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        service = self._service
        headers = self._request.headers
        name = get_repository_name(self._request)
        response = StreamingResponse(send, f"application/x-{self._program}-result")
        try:
            if headers.get("content-type") != f"application/x-{self._program}-request":
                raise RequestError(415, f"expected Content-Type application/x-{self._program}-request")
            encoding = headers.get("content-encoding", "")
            bytes_max = service.request_bytes_max(self._program)
            body = RequestBody(receive, encoding, bytes_max, service.settings.idle_timeout_s)
            exchange = Exchange(
                call=open_call(service, self._request, writes=self._program == "git-receive-pack"),
                repository=name,
                protocol=headers.get("git-protocol", ""),
                stateless=True,
                request=body,
                write=response.write,
                end=response.end,
                wait_for_disconnect=body.wait_for_disconnect,
            )
            await service.serve(self._program, exchange)
        except errors.SixfoldError as error:
            await response.fail(to_http_status(error), str(error))
        except ClientDisconnectedError:
            log.info("client disconnected", action="git.client_disconnected", repository=name, service=self._program)


class RequestBody:
    """The decompressed request body, up to a size limit. Also detects when the client disconnects."""

    def __init__(self, receive: Receive, encoding: str, bytes_max: int, idle_timeout_s: float) -> None:
        if encoding not in ("", "identity", "gzip", "x-gzip"):
            raise RequestError(415, f"Content-Encoding {encoding!r} is not supported; expected gzip or none")
        self._receive = receive
        self._inflater = zlib.decompressobj(wbits=31) if "gzip" in encoding else None
        self._bytes_left = bytes_max
        self._bytes_max = bytes_max
        self._idle_timeout_s = idle_timeout_s
        self.ended = False

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while not self.ended:
            message = await self._receive_message()
            if message["type"] == "http.disconnect":
                raise ClientDisconnectedError
            self.ended = not message.get("more_body", False)
            data = message.get("body", b"")
            if self._inflater is None:
                yield self._count_bytes(data)
            else:
                # A small request can decompress to gigabytes, so decompress one chunk at a time, as git consumes it.
                while data:
                    try:
                        chunk = self._inflater.decompress(data, CHUNK_BYTES)
                    except zlib.error as error:
                        raise RequestError(400, f"the request body is not valid gzip: {error}") from None
                    if self._inflater.unused_data:
                        raise RequestError(400, "the request body is not valid gzip: data follows its end")
                    data = self._inflater.unconsumed_tail
                    yield self._count_bytes(chunk)
                if self.ended and not self._inflater.eof:
                    raise RequestError(400, "the request body is not valid gzip: the end is missing")

    async def _receive_message(self) -> Message:
        try:
            async with asyncio.timeout(self._idle_timeout_s):
                return await self._receive()
        except TimeoutError:
            raise RequestError(408, f"no data received for {self._idle_timeout_s:.0f} s; push or fetch again") from None

    def _count_bytes(self, chunk: bytes) -> bytes:
        self._bytes_left -= len(chunk)
        if self._bytes_left < 0:
            raise RequestError(413, f"the request is larger than {self._bytes_max} bytes; push fewer commits at a time")
        return chunk

    async def wait_for_disconnect(self) -> None:
        """Returns when the client disconnects. Call it after the whole body was read."""
        while (await self._receive())["type"] != "http.disconnect":
            pass


class StreamingResponse:
    """A streaming response.

    The status line is sent together with the first data, so that an early error can still set the status.
    """

    def __init__(self, send: Send, content_type: str) -> None:
        self._send = send
        self._content_type = content_type
        self.started = False

    async def write(self, data: bytes) -> None:
        """Sends `data` as part of the HTTP response body. Returns when the connection is ready for more."""
        if not self.started:
            await self._send_head(200, self._content_type)
        if data:
            await self._send({"type": "http.response.body", "body": data, "more_body": True})

    async def end(self) -> None:
        await self.write(b"")
        await self._send({"type": "http.response.body", "body": b"", "more_body": False})

    async def fail(self, status: int, message: str) -> None:
        """Sends an error status with a text that git shows to the user.

        If the response has already started, it is left incomplete; the server then closes the connection, and git
        reports that.
        """
        if self.started:
            log.warning("response aborted", action="git.aborted", error=message)
            return
        await self._send_head(status, "text/plain; charset=utf-8")
        await self._send({"type": "http.response.body", "body": message.encode() + b"\n", "more_body": False})

    async def _send_head(self, status: int, content_type: str) -> None:
        self.started = True
        headers = [
            (b"content-type", content_type.encode()),
            (b"cache-control", b"no-cache, max-age=0, must-revalidate"),
        ]
        if status == 503:
            headers.append((b"retry-after", b"5"))
        if status >= 400:
            headers.append((b"connection", b"close"))
        await self._send({"type": "http.response.start", "status": status, "headers": headers})
