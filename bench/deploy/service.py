"""The web service that the releases replace: `service.py ADDRESS PORT COLLECTOR_PORT`. It needs only Python.

Before it handles a request, it sends the request's id and its own process id to the collector of the benchmark.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys

SLOW_S = 2.0


async def serve(address: str, port: int, collector_port: int) -> None:
    """Answers requests until it is killed, or until the collector has ended."""
    ended, collector = await asyncio.open_connection("127.0.0.1", collector_port)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            while head := (await reader.readuntil(b"\r\n\r\n")).decode().lower():
                path = head.split()[1]
                await reader.readexactly(int(head.partition("content-length:")[2].partition("\r")[0] or 0))
                if path != "/health":
                    collector.write(f"{path.rpartition('/')[2]} {os.getpid()}\n".encode())
                if path.startswith("/slow/"):
                    await asyncio.sleep(SLOW_S)
                writer.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(path)}\r\n\r\n{path}".encode())

    async with await asyncio.start_server(respond, address, port):
        print("ready", flush=True)
        await ended.read()


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
