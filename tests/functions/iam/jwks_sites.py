"""An issuer's web site for tests: what it answers can be changed, and what it was asked is counted."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

from tests.functions.iam.tokens import TestIssuer

DISCOVERY, KEYS = "/.well-known/openid-configuration", "/keys"


@dataclass
class Site:
    """Paths with (status, headers, body)."""

    url: str = ""
    answers: dict[str, tuple[int, dict[str, str], bytes]] = field(default_factory=dict)
    asked: list[str] = field(default_factory=list)

    def publish(self, keys: list[dict[str, Any]], *, jwks_uri: str = "", issuer: str = "", max_age: int = 0) -> None:
        document = {"issuer": issuer or self.url, "jwks_uri": jwks_uri or f"{self.url}{KEYS}"}
        headers = {"Cache-Control": f"public, max-age={max_age}"} if max_age else {}
        self.answers[DISCOVERY] = (200, {}, json.dumps(document).encode())
        self.answers[KEYS] = (200, headers, json.dumps({"keys": keys}).encode())

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            head = await reader.readuntil(b"\r\n\r\n")
            path = head.split(b" ")[1].decode()
            self.asked.append(path)
            status, headers, body = self.answers.get(path, (404, {}, b""))
            lines = {**headers, "Content-Length": str(len(body)), "Connection": "close"}
            text = "".join(f"{name}: {value}\r\n" for name, value in lines.items())
            writer.write(f"HTTP/1.1 {status} -\r\n{text}\r\n".encode() + body)
            await writer.drain()
        writer.close()


@contextlib.asynccontextmanager
async def site() -> AsyncIterator[Site]:
    found = Site()
    async with await asyncio.start_server(found.serve, "127.0.0.1", 0) as server:
        found.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield found


def issuer_at(found: Site, key_id: str = "k1") -> TestIssuer:
    """An issuer of that address with a key of its own."""
    return TestIssuer("ES256", url=found.url, key_id=key_id)
