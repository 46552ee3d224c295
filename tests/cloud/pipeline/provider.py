"""GitHub and Bitbucket on loopback: real git behind a token, an API that records statuses, and their webhooks' payloads."""

from __future__ import annotations

import base64
import contextlib
import hmac
import json
import os
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

TOKEN = "token-of-the-provider"
REMOTE = "team/web"
_LOGINS = [
    f"Basic {base64.b64encode(f'{user}:{TOKEN}'.encode()).decode()}" for user in ("x-access-token", "x-token-auth")
]


class Provider(ThreadingHTTPServer):
    """Serves the repositories in `directory`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.directory = directory
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.statuses: list[tuple[str, dict[str, str]]] = []
        """Path and body of each accepted status."""
        self.rejections: list[tuple[int, dict[str, str], bytes]] = []
        """Status code, headers and body of the next responses of the API."""
        self.requests = 0


class _Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests += 1
        path, _, query = self.path.partition("?")
        if self.headers["authorization"] not in (_LOGINS if ".git/" in path else [f"Bearer {TOKEN}"]):
            self._respond(401, {"WWW-Authenticate": "Basic"})
        elif ".git/" in path:
            self._git(path, query, body)
        elif self.server.rejections:
            self._respond(*self.server.rejections.pop(0))
        elif "/repos/" in path and any(byte >= 0xF0 for byte in body):
            self._respond(422, {}, b"Description doesn't accept 4-byte Unicode")
        else:
            self.server.statuses.append((path, json.loads(body)))
            self._respond(201, {})

    do_GET = do_POST  # noqa: N815 (the name that the base class calls)

    def _git(self, path: str, query: str, body: bytes) -> None:
        environment = {f"HTTP_{name.upper().replace('-', '_')}": value for name, value in self.headers.items()}
        environment |= {
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "PATH": os.environ["PATH"],
        }
        environment |= {"GIT_PROJECT_ROOT": str(self.server.directory), "GIT_HTTP_EXPORT_ALL": "1"}
        environment["CONTENT_TYPE"] = self.headers.get("content-type", "")
        stdout = subprocess.run(
            ["git", "http-backend"], input=body, env=environment, capture_output=True, check=False
        ).stdout
        head, _, content = stdout.partition(b"\r\n\r\n")
        headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
        self._respond(int(headers.pop("Status", "200").split()[0]), headers, content)

    def _respond(self, status: int, headers: dict[str, str], content: bytes = b"") -> None:
        self.send_response_only(status)
        for name, value in {**headers, "Content-Length": str(len(content))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)


@contextlib.contextmanager
def serve_provider(directory: Path) -> Iterator[Provider]:
    with Provider(directory) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


Delivery = tuple[str, dict[str, Any]]
"""The name of an event, and its payload."""


def sign(provider: str, secret: str, event: str, body: bytes) -> dict[str, str]:
    names = ("X-GitHub-Event", "X-Hub-Signature-256") if provider == "github" else ("X-Event-Key", "X-Hub-Signature")
    return {names[0]: event, names[1]: "sha256=" + hmac.digest(secret.encode(), body, "sha256").hex()}


def _build_payload(provider: str, **fields: Any) -> dict[str, Any]:
    sender = {"sender": {"login": "ada"}} if provider == "github" else {"actor": {"nickname": "ada"}}
    return {"repository": {"full_name": REMOTE, "clone_url": "http://127.0.0.1:1/other.git"}, **sender, **fields}


def push(provider: str, ref: str) -> Delivery:
    if provider == "github":
        return "push", _build_payload(provider, ref=ref)
    _, kind, name = ref.split("/", 2)
    change = {"old": None, "new": {"type": "tag" if kind == "tags" else "branch", "name": name}}
    return "repo:push", _build_payload(provider, push={"changes": [change]})


def pull_request(
    provider: str, action: str, commit: str, second: int, *, merged: str = "", source_repository: str = REMOTE
) -> Delivery:
    """A pull request from `feature` into `main`. `action` is GitHub's."""
    timestamp = f"2026-01-01T00:00:{second:02}"
    if provider == "github":
        head = {"ref": "feature", "sha": commit, "repo": {"full_name": source_repository}}
        base = {"ref": "main", "sha": "1" * 40, "repo": {"full_name": REMOTE}}
        merge = {"merged": bool(merged), "merge_commit_sha": merged or "2" * 40}
        pull = {"number": 7, "head": head, "base": base, "updated_at": f"{timestamp}Z", **merge}
        return "pull_request", _build_payload(provider, action=action, pull_request=pull)
    event, state = {"opened": ("created", "OPEN"), "closed": ("fulfilled", "MERGED")}.get(action, ("updated", "OPEN"))
    pull = {
        "id": 7,
        "state": state,
        "source": {
            "branch": {"name": "feature"},
            "commit": {"hash": commit[:12]},
            "repository": {"full_name": source_repository},
        },
        "destination": {"branch": {"name": "main"}},
        "merge_commit": {"hash": merged[:12]} if merged else None,
        "updated_on": f"{timestamp}.123456+00:00",
    }
    return f"pullrequest:{event}", _build_payload(provider, pullrequest=pull)
