"""Runs `sixfold run --port` with JSON logs, and calls its port."""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx
from tests.support import waiting
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.dashboard import tokens

START_S = 60.0


class Pod:
    """A running `sixfold run --port`, whose output goes to the file `log`."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self.log = log

    def find_logs(self, action: str) -> list[dict[str, Any]]:
        """Returns the log lines with `action`. All lines must be JSON."""
        text = self.log.read_text()
        lines = text.split("\n")[:-1]
        assert all(line.startswith("{") for line in lines), text
        return [fields for fields in map(json.loads, lines) if fields.get("action") == action]

    async def get_url(self) -> str:
        [line] = await waiting.eventually(lambda: self.find_logs("serving"), "it serves", START_S)
        return str(line["url"])

    async def get(self, path: str, token: str = "") -> httpx.Response:
        """Sends a request. Without a token it uses no TLS, as the kubelet and Prometheus do."""
        url = await self.get_url()
        async with _open_client(url if token else url.replace("https:", "http:"), token) as client:
            return await client.get(path)

    async def wait_for_status(self, path: str, status: int) -> None:
        async def has_status() -> bool:
            assert self.process.poll() is None, self.log.read_text()
            return (await self.get(path)).status_code == status

        await waiting.eventually(has_status, f"{path} has status {status}; see {self.log}", START_S, every_s=0.1)

    async def sign_in(self, secret: str) -> httpx.Response:
        """Exchanges a ticket that is signed with `secret` for a session of the dashboard."""
        now_s = int(waiting.CLOCK.now())
        claims = tokens.Claims(purpose="ticket", id=secrets.token_hex(16), signed_s=now_s, access_key="bootstrap")
        async with _open_client(await self.get_url(), tokens.sign(claims, secret)) as client:
            return await client.post("/dashboard/api/session")

    async def read_page(self, page: str, session: str) -> str:
        """Returns the first version of a page of the dashboard as JSON, or the error."""
        async with (
            _open_client(await self.get_url(), session) as client,
            client.stream("GET", f"/dashboard/api/pages/{page}") as response,
        ):
            text = ""
            async with contextlib.aclosing(response.aiter_text()) as chunks:  # type: ignore[type-var]
                async for chunk in chunks:
                    text += chunk
                    if text.count("\n\n") >= 2:  # the menu and the page
                        break
            return text

    async def wait_for_exit(self) -> int:
        await waiting.eventually(lambda: self.process.poll() is not None, "it has ended", START_S)
        return self.process.returncode


def _open_client(url: str, token: str) -> httpx.AsyncClient:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    return httpx.AsyncClient(base_url=url, headers=headers, verify=False, trust_env=False, timeout=HANG_TIMEOUT_S)


@contextlib.contextmanager
def start(command: Sequence[str], environment: Mapping[str, str], log: Path, cwd: Path) -> Iterator[Pod]:
    """Runs `command` during the block."""
    with (
        log.open("wb") as file,
        subprocess.Popen(command, env=environment, cwd=cwd, stdout=file, stderr=file) as process,
    ):
        try:
            yield Pod(process, log)
        finally:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(HANG_TIMEOUT_S)
            process.kill()


def list_processes(metrics: str) -> set[str]:
    """Returns the processes whose counters are in the text `metrics`."""
    return set(re.findall(r'^sixfold_function_records_total\{.*process="([^"]+)"', metrics, re.MULTILINE))
