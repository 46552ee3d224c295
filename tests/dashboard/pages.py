"""Asks the dashboard for pages, as its script does."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from typing import Any

import httpx
from tests.functions.kms.local_system import System

from sixfold.dashboard import tokens
from sixfold.files import credentials


def secret_of(system: System) -> str:
    return credentials.token(system.data_dir / credentials.FOLDER / credentials.BOOTSTRAP)


def token_of(system: System, secret: str = "", *, age_s: int = 0, **claims: Any) -> str:
    given = {"purpose": "session", "id": secrets.token_hex(16), "access_key": "bootstrap", **claims}
    return tokens.sign(tokens.Claims(signed_s=int(system.clock.now()) - age_s, **given), secret or secret_of(system))


async def send(system: System, method: str, path: str, token: str, body: object = None) -> httpx.Response:
    async with system.http() as http:
        return await http.request(
            method, f"/dashboard/api/{path}", headers={"Authorization": f"Bearer {token}"}, json=body
        )


async def look(system: System, page: str, token: str) -> Any:
    """The menu with the first version of a page; its HTTP status if it is refused."""
    headers, seen = {"Authorization": f"Bearer {token}"}, dict[str, Any]()
    async with system.http() as http, http.stream("GET", f"/dashboard/api/pages/{page}", headers=headers) as answer:
        lines = answer.aiter_lines()
        while answer.status_code == 200 and "page" not in seen:
            seen |= json.loads((await anext(lines)).removeprefix("data: ") or "{}")
        return seen or answer.status_code


def offered(page: Any) -> dict[str, str]:
    """The ids of a page's buttons by their label."""

    def find(value: Any) -> Iterator[tuple[str, str]]:
        if isinstance(value, dict) and value.get("kind") == "action":
            yield value["label"], value["id"]
        elif isinstance(value, dict | list):
            for each in value.values() if isinstance(value, dict) else value:
                yield from find(each)

    return dict(find(page))
