"""S3's wire format: request bodies with their checksums, and XML responses.

The signature of an S3 request covers the stated hash of its body. So the caller is known before the body is read, and
the body can be streamed.

Source: Amazon S3 User Guide, "Checking object integrity".
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import re
from collections.abc import AsyncIterator, Mapping
from typing import Protocol
from xml.sax.saxutils import escape

from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.types import Message, Receive, Scope

from sixfold.gateway import aws_protocols as protocols
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import BODY_TIMEOUT_S

SERVICE = protocols.S3
PARTS_MAX = 10_000
"""Maximum number of parts of a multipart upload, as at AWS."""
_CHUNKED = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
_UNSIGNED = "UNSIGNED-PAYLOAD"
"""What clients sign instead of the body's hash if TLS protects the body."""
_SHA256 = re.compile(r"[0-9a-f]{64}")
_CHUNK_SIZE = re.compile(rb"[0-9a-fA-F]{1,8}")
_LINE_BYTES_MAX = 256
_CHECKSUM = "x-amz-checksum-"
_NO_CHECKSUMS = frozenset({"algorithm", "mode", "type"})
"""Headers with the prefix of checksums that have other values."""
_CRCS = {"crc32": ("CRC32-ISO-HDLC", 4), "crc32c": ("CRC32-ISCSI", 4), "crc64nvme": ("CRC64-NVME", 8)}
"""The catalogue's name and the size in bytes of each CRC."""
_HASHES = ("md5", "sha1", "sha256", "sha512")
_CODES = {
    "InvalidSignatureException": "SignatureDoesNotMatch",
    "UnrecognizedClientException": "InvalidAccessKeyId",
    "ExpiredTokenException": "ExpiredToken",
}
_CODES_BY_STATUS = {403: "AccessDenied", 413: "EntityTooLarge", 503: "ServiceUnavailable"}


def build_error(status: int, code: str, message: str) -> Problem:
    """Returns an error that an S3 client gets with this code."""
    return Problem(status, message, headers={"x-amzn-ErrorType": code})


def build_response(root: str, status: int = 200, **members: str) -> Response:
    """Returns an XML document with one element for each of `members`."""
    inner = "".join(f"<{name}>{escape(text)}</{name}>" for name, text in members.items())
    return Response(f"<{root}>{inner}</{root}>", status, media_type="application/xml")


def to_error_response(scope: Scope, problem: Problem) -> Response | None:
    """Returns `problem` in S3's format if the request is signed for S3; otherwise None."""
    headers = Headers(scope=scope)
    if f"/{SERVICE}/aws4_request" not in headers.get("authorization", ""):
        return None
    code = problem.headers.get("x-amzn-ErrorType") or _CODES_BY_STATUS.get(problem.status, "InvalidRequest")
    response = build_response("Error", problem.status, Code=_CODES.get(code, code), Message=str(problem))
    if "expect" in headers:  # the client may never send its body, and its next request would be read in its place
        response.headers["Connection"] = "close"
    return response


def get_payload_hash(scope: Scope) -> str:
    """Returns what the client has signed in place of the body. Raises Problem if that would not protect the body."""
    stated = Headers(scope=scope).get("x-amz-content-sha256", "")
    if _SHA256.fullmatch(stated) or (stated in (_CHUNKED, _UNSIGNED) and scope["scheme"] == "https"):
        return stated
    raise build_error(
        403,
        "InvalidSignatureException",
        f"expected the body's SHA-256 in X-Amz-Content-Sha256, or over https {_UNSIGNED} or {_CHUNKED}; found "
        f"{stated[:64]!r}. Use the gateway's https address",
    )


def open_body(scope: Scope, receive: Receive) -> Receive:
    """Returns an ASGI `receive` that delivers the decoded body of a request whose signature is verified.

    It raises Problem before the end of the body if the signed hash or a checksum does not match.
    """
    headers = Headers(scope=scope)
    chunks = _receive_chunks(receive)
    trailers = dict[str, str]()
    if headers["x-amz-content-sha256"] == _CHUNKED:
        chunks = _ChunkDecoder(chunks).decode(trailers)
        scope["headers"] = [(name, value) for name, value in scope["headers"] if name != b"content-length"]
    elif headers["x-amz-content-sha256"] != _UNSIGNED:
        chunks = _verify_payload_hash(chunks, headers["x-amz-content-sha256"])
    if scope["method"] == "PUT":  # the checksum of a POST is that of a whole multipart upload
        chunks = verify_checksums(chunks, headers, trailers)
    has_ended = False

    async def receive_decoded() -> Message:
        nonlocal has_ended
        if has_ended:
            return await receive()
        chunk = await anext(chunks, None)
        has_ended = chunk is None
        return {"type": "http.request", "body": chunk or b"", "more_body": not has_ended}

    return receive_decoded


async def _receive_chunks(receive: Receive) -> AsyncIterator[bytes]:
    has_more = True
    while has_more:
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S):
                message = await receive()
        except TimeoutError:
            raise build_error(400, "RequestTimeout", f"the body has stalled for {BODY_TIMEOUT_S:g} s") from None
        if message["type"] != "http.request":
            raise ClientDisconnect
        has_more = message.get("more_body", False)
        yield message.get("body", b"")


async def _verify_payload_hash(chunks: AsyncIterator[bytes], expected: str) -> AsyncIterator[bytes]:
    hasher = hashlib.sha256()
    async for chunk in chunks:
        hasher.update(chunk)
        yield chunk
    if hasher.hexdigest() != expected:
        raise build_error(400, "XAmzContentSHA256Mismatch", "the body does not have the SHA-256 that was signed")


async def verify_checksums(
    chunks: AsyncIterator[bytes], headers: Mapping[str, str], trailers: Mapping[str, str]
) -> AsyncIterator[bytes]:
    """Yields `chunks`. Raises Problem at their end unless they match each checksum that `headers` has or announces.

    `trailers` is read after the last chunk.
    """
    names = [*headers, headers.get("x-amz-trailer", "").strip().lower()]
    algorithms = {name: name.removeprefix(_CHECKSUM) for name in names if name.startswith(_CHECKSUM)}
    if "content-md5" in headers:
        algorithms["content-md5"] = "md5"
    hashers = {name: _create_hasher(kind) for name, kind in algorithms.items() if kind not in _NO_CHECKSUMS}
    async for chunk in chunks:
        for hasher in hashers.values():
            hasher.update(chunk)
        yield chunk
    for name, hasher in hashers.items():
        expected = headers.get(name) or trailers.get(name, "")
        actual = base64.b64encode(hasher.digest()).decode()
        if actual != expected:
            raise build_error(400, "BadDigest", f"expected {name} {expected[:100]!r}, found {actual}; upload it again")


class _Hasher(Protocol):
    def update(self, data: bytes, /) -> object: ...

    def digest(self) -> bytes: ...


class _Crc:
    """A CRC with the methods of hashlib's objects."""

    def __init__(self, model: str, size_bytes: int) -> None:
        import anycrc  # an idle gateway does not need it

        self._model = anycrc.Model(model)
        self._size_bytes = size_bytes
        self._value: int = self._model.calc(b"")

    def update(self, chunk: bytes) -> None:
        self._value = self._model.calc(chunk, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(self._size_bytes)


def _create_hasher(algorithm: str) -> _Hasher:
    if algorithm in _CRCS:
        return _Crc(*_CRCS[algorithm])
    if algorithm in _HASHES:
        return hashlib.new(algorithm, usedforsecurity=False)
    expected = ", ".join((*_CRCS, *_HASHES))
    raise build_error(400, "InvalidRequest", f"found the checksum {algorithm[:40]!r}; expected one of {expected}")


class _ChunkDecoder:
    """Decodes a stream with the content encoding `aws-chunked`."""

    def __init__(self, source: AsyncIterator[bytes]) -> None:
        self._source = source
        self._buffer = bytearray()

    async def decode(self, trailers: dict[str, str]) -> AsyncIterator[bytes]:
        """Yields the content, and then adds the trailer to `trailers`. Raises Problem."""
        while remaining := await self._read_size():
            while remaining:
                if not self._buffer:
                    await self._fill()
                content = self._take(remaining)
                remaining -= len(content)
                yield content
            if await self._read_line():
                raise _framing_error()
        name, _, value = (await self._read_line()).decode("latin-1").partition(":")
        trailers[name.lower()] = value.strip()

    async def _read_size(self) -> int:
        line = await self._read_line()
        if not _CHUNK_SIZE.fullmatch(line):
            raise _framing_error()
        return int(line, 16)

    async def _read_line(self) -> bytes:
        while (end := self._buffer.find(b"\r\n", 0, _LINE_BYTES_MAX)) < 0:
            if len(self._buffer) >= _LINE_BYTES_MAX:
                raise _framing_error()
            await self._fill()
        return self._take(end + 2)[:end]

    def _take(self, bytes_max: int) -> bytes:
        content = bytes(self._buffer[:bytes_max])
        del self._buffer[:bytes_max]
        return content

    async def _fill(self) -> None:
        chunk = await anext(self._source, None)
        if chunk is None:
            raise _framing_error()
        self._buffer += chunk


def _framing_error() -> Problem:
    return build_error(400, "IncompleteBody", "expected a complete body in the encoding aws-chunked")
