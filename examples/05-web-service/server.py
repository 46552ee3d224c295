"""A tiny web service that says which revision of itself it is: `/`, `/version` and `/health` answer JSON.

It listens on port 8480 of its instance's address, or on a free port of 127.0.0.1 if the instance has no address. It
writes its URL and its process id to `--state`, and ends on SIGTERM.
Nothing but the standard library, so it runs wherever Python does.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import socketserver
import sys
import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from types import FrameType
from typing import Any

MESSAGE = "Hello from Sixfold"
PORT = 8480


def revision() -> str:
    """The commit that this was built from: the REVISION file that the build wrote beside it."""
    return Path(__file__).with_name("REVISION").read_text().strip()


class Handler(BaseHTTPRequestHandler):
    """Answers GET."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # a load balancer resets the connections of its health checks
            super().handle()

    def do_GET(self) -> None:
        if self.path not in ("/", "/version", "/health"):
            self.send_error(404, "try / or /version")
            return
        body = json.dumps(self.server.response_body).encode() + b"\n"  # type: ignore[attr-defined]
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 (the base class's word)
        if getattr(self, "path", "") != "/health":
            sys.stderr.write(f"{self.address_string()} {format % args}\n")


class Server(socketserver.ThreadingTCPServer):
    """Serves each connection in a thread."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128


def create_server(address: str = "") -> Server:
    """Returns a server that is bound and ready to serve."""
    server = Server((address, PORT) if address else ("127.0.0.1", 0), Handler)
    server.response_body = {  # type: ignore[attr-defined]
        "message": MESSAGE,
        "revision": revision(),
        "instance": os.environ.get("INSTANCE_ID", ""),
    }
    return server


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--state", type=Path, required=True, help="file that tells our process id and URL")
    state = parser.parse_args().state
    server = create_server(os.environ.get("INSTANCE_ADDRESS", ""))

    def stop(_number: int, _frame: FrameType | None) -> None:
        threading.Thread(target=server.shutdown).start()

    signal.signal(signal.SIGTERM, stop)
    temporary = state.with_name(f".{state.name}.new")
    host, port = server.socket.getsockname()
    temporary.write_text(json.dumps({"pid": os.getpid(), "url": f"http://{host}:{port}"}) + "\n")
    temporary.replace(state)
    server.serve_forever(poll_interval=0.1)
    server.server_close()


if __name__ == "__main__":
    main()
