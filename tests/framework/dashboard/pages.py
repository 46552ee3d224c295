"""Requests pages from the dashboard, as its script does."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from typing import Any

import httpx
from tests.cloud.kms.local_system import System

from sixfold.dashboard import tokens
from sixfold.network import credentials


def read_secret(system: System) -> str:
    return credentials.read_token(system.data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)


def sign_token(system: System, secret: str = "", *, age_s: int = 0, **claims: Any) -> str:
    fields = {"purpose": "session", "id": secrets.token_hex(16), "access_key": "bootstrap", **claims}
    return tokens.sign(tokens.Claims(signed_s=int(system.clock.now()) - age_s, **fields), secret or read_secret(system))


async def sign_token_of_role(system: System, name: str) -> str:
    keys = await system.assume(name)
    return sign_token(system, keys.secret_access_key, access_key=keys.access_key_id, session_token=keys.session_token)


async def send(system: System, method: str, path: str, token: str, body: object = None) -> httpx.Response:
    async with system.http() as http:
        return await http.request(
            method, f"/dashboard/api/{path}", headers={"Authorization": f"Bearer {token}"}, json=body
        )


async def fetch_page(system: System, page: str, token: str) -> Any:
    """The menu with the first version of a page; its HTTP status if it is rejected."""
    headers = {"Authorization": f"Bearer {token}"}
    content = dict[str, Any]()
    async with system.http() as http, http.stream("GET", f"/dashboard/api/pages/{page}", headers=headers) as response:
        lines = response.aiter_lines()
        while response.status_code == 200 and "page" not in content:
            content |= json.loads((await anext(lines)).removeprefix("data: ") or "{}")
        return content or response.status_code


def _iter_actions(value: Any) -> Iterator[Any]:
    if isinstance(value, dict) and value.get("kind") == "action":
        yield value
    elif isinstance(value, dict | list):
        for child in value.values() if isinstance(value, dict) else value:
            yield from _iter_actions(child)


def find_actions(page: Any) -> dict[str, str]:
    """The ids of a page's buttons by their label."""
    return {action["label"]: action["id"] for action in _iter_actions(page)}


def build_bulk_click(page: Any, label: str) -> dict[str, Any]:
    """The request of a table's button, without a filter."""
    [action] = (action for action in _iter_actions(page) if action["label"] == label)
    return {"action": action["id"], "rows": [name for name in action["rows"] if name]}
