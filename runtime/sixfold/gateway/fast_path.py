"""The fast path for signed AWS calls: answers small requests without the layers of the ASGI app.

A general HTTP parser would take a fifth of the gateway's time per call. The parser here accepts only requests with a
single possible meaning, as every SDK sends them: one complete request, each header once and on its own line, printable
ASCII. All other requests use the general parser. So the two parsers can never interpret a request differently.
"""

from __future__ import annotations

from typing import NamedTuple

import structlog

from sixfold import sigv4
from sixfold.gateway import auth
from sixfold.gateway.auth import HostNames
from sixfold.gateway.aws import endpoint
from sixfold.gateway.aws.endpoint import AwsEndpoint, AwsRequest, AwsResponse
from sixfold.gateway.monitoring_api import MonitoringApi
from sixfold.gateway.problems import Problem

BODY_BYTES_MAX = 16 * 1024
"""Maximum size of a body that is buffered before its signature is verified. With the maximum number of connections,
this is 64 MiB in total."""
_REQUEST_LINE = b"POST / HTTP/1.1\r\n"
_PRINTABLE = bytes(range(0x20, 0x7F))
_SPECIAL = frozenset({"expect", "transfer-encoding", "upgrade", "x-forwarded-for", "x-forwarded-proto"})
"""Requests with these headers need the general parser."""


class ParsedRequest(NamedTuple):
    """The headers and the body of a signed AWS API request, as parsed by this module's fast HTTP parser."""

    headers: dict[str, str]
    """Headers by lower-case name."""
    body: bytes


def parse_request(data: bytes) -> ParsedRequest | None:
    """Parses `data` if it is exactly one small, signed `POST /` request with ordinary headers.

    Returns None for anything else. The general HTTP parser must then handle it.
    """
    if not data.startswith(_REQUEST_LINE):
        return None
    head, _, body = data.partition(b"\r\n\r\n")
    lines = head[len(_REQUEST_LINE) :].decode("latin-1").split("\r\n")
    headers = {}
    for line in lines:
        name, _, value = line.partition(": ")
        headers[name.lower()] = value
    names = "".join(headers)
    if (
        headers.get("content-length") != str(len(body))
        or not headers.get("authorization", "").startswith(sigv4.ALGORITHM)
        or headers.get("connection", "keep-alive") != "keep-alive"
        or not _SPECIAL.isdisjoint(headers)
        # Duplicate or invalid names, missing values, or values with surrounding blanks.
        or len(headers) != len(lines)
        or not names.replace("-", "").isalnum()
        or "" in headers
        or "" in headers.values()
        or b":  " in head
        or b" \r\n" in head
        or head.endswith(b" ")
        # Invalid line breaks, and characters that no client sends.
        or head.translate(None, _PRINTABLE) != b"\r\n" * len(lines)
        or len(head) > auth.HEADER_BYTES_MAX
        or len(body) > BODY_BYTES_MAX
    ):
        return None
    return ParsedRequest(headers, body)


# Answers the parsed calls. `server.py` passes them on.
# Users of keys make thousands of small calls per second, and ASGI with Starlette's layers and routing costs more than
# the call itself. Signatures, operations and errors are the same as in the app.
# A plain ASGI app in front of Starlette, without its own parser, needs 1.2 times the CPU time per call
# (GenerateDataKey, December 2026).


class FastPath:
    """Answers small signed AWS calls (`POST /`) directly. This saves the CPU time of ASGI middleware and routing."""

    def __init__(
        self, aws: AwsEndpoint, signatures: auth.SignatureAuthenticator, monitoring: MonitoringApi, names: HostNames
    ) -> None:
        self._aws = aws
        self._signatures = signatures
        self._monitoring = monitoring
        self._names = names

    def accepts(self, call: ParsedRequest, address: str) -> bool:
        """Whether the Host header of the request `call` names this gateway, so that the fast path may answer it.

        Other requests go to the regular ASGI app, which rejects them.
        """
        return self._names.has(call.headers.get("host", ""), address)

    async def handle(self, call: ParsedRequest, source_ip: str) -> AwsResponse:
        """Answers a signed `POST /` request without a query string."""
        headers, body = call
        try:
            request = sigv4.Request("POST", "/", "", list(headers.items()))
            claim = await self._signatures.look_up_key(headers["authorization"], request)
            await self._signatures.verify(claim, body)
        except Problem as problem:
            response = endpoint.error_response(headers, problem)
        except Exception as error:
            structlog.get_logger().error("a request failed", action="request_failed", path="/", exc_info=error)
            response = endpoint.error_response(headers, Problem(500, "The call failed; see the gateway's log"))
        else:

            async def read() -> bytes:
                return body

            aws_request = AwsRequest(headers, claim.principal, source_ip, claim.signed.region, claim.signed.service)
            response = await self._aws.dispatch(aws_request, read)
        self._monitoring.count_response("POST", response.status)
        return response
