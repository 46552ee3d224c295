"""Posts a commit status to GitHub or Bitbucket Cloud.

Sources: GitHub's REST API, "Create a commit status" and "Rate limits"; Bitbucket Cloud's REST API, "Create a build
status for a commit".
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping

import httpx

from sixfold.errors import PermanentError, TemporaryError
from sixfold.process import Process
from sixfold_events.types.git import CommitStatusPosted
from sixfold_functions.pipeline.catalog import Connection
from sixfold_functions.shared import github

TIMEOUT_S = 20.0
WAIT_S_MAX = 3600.0
"""Longest wait that a provider may ask for. GitHub's rate limits start again each hour."""
_DESCRIPTION_CHARS_MAX = 140
_KEY_CHARS_MAX = 40
_FOUR_BYTE_CHARACTER = re.compile("[\U00010000-\U0010ffff]")
"""GitHub rejects a status with such a character, for example an emoji."""
_BITBUCKET_STATES = {"pending": "INPROGRESS", "success": "SUCCESSFUL", "failure": "FAILED", "error": "FAILED"}


class StatusClient:
    """Posts commit statuses to GitHub or Bitbucket.

    It does not follow redirects, so the access token is sent only to the configured address.
    """

    def __init__(self, process: Process) -> None:
        self._clock = process.clock
        limits = httpx.Limits(max_keepalive_connections=0)
        self._http = httpx.AsyncClient(timeout=TIMEOUT_S, limits=limits, headers={"User-Agent": "sixfold"})

    async def post(self, connection: Connection, token: str, status: CommitStatusPosted) -> None:
        """Posts a status. A failure raises TemporaryError if a later attempt may succeed, otherwise PermanentError."""
        url, body = build_request(connection, status)
        headers = {"Authorization": f"Bearer {token}", "Accept": "application/json", "Accept-Encoding": "identity"}
        try:
            async with self._http.stream("POST", url, json=body, headers=headers) as response:
                excerpt = await anext(response.aiter_raw(github.EXCERPT_BYTES), b"")
        except httpx.TransportError as error:
            raise TemporaryError(
                f"{connection.api_url} does not respond: {str(error) or type(error).__name__}"
            ) from None
        if response.is_success:
            return
        text = f"POST {url} returned {response.status_code}: {excerpt.decode(errors='replace').replace(token, '…')}"
        delay_s = _parse_retry_delay_s(response.headers, self._clock.now())
        if github.is_rate_limited(response.status_code, response.headers, excerpt):
            raise TemporaryError(text, delay_s=delay_s or github.RATE_LIMIT_WAIT_S)
        if response.status_code == 408 or response.is_server_error:
            raise TemporaryError(text, delay_s=delay_s)
        if response.status_code in (401, 403, 404):
            text += f"; check that the token may write commit statuses of {connection.remote}"
        raise PermanentError(text)

    async def close(self) -> None:
        """Closes its connections."""
        await self._http.aclose()


def build_request(connection: Connection, status: CommitStatusPosted) -> tuple[str, dict[str, str]]:
    """Returns the URL and the body of the request that posts a commit status to GitHub or Bitbucket.

    Providers have one status for each commit and context. That of a pull request therefore gets the context
    `<context>/into/<destination>`, which neither a push nor a pull request into another branch can set.
    """
    context = status.context
    if status.destination_ref:
        context += f"/into/{status.destination_ref.removeprefix('refs/heads/')}"
    description = " ".join(status.description.split())
    if len(description) > _DESCRIPTION_CHARS_MAX:
        description = description[: _DESCRIPTION_CHARS_MAX - 1] + "…"
    if connection.provider == "github":
        # The number keeps the contexts of two branches apart.
        context = _FOUR_BYTE_CHARACTER.sub(lambda match: f"U+{ord(match[0]):X}", context)
        description = _FOUR_BYTE_CHARACTER.sub("\N{REPLACEMENT CHARACTER}", description)
        body = {"state": status.state, "context": context, "description": description}
        link = {"target_url": status.url} if status.url else {}
        return f"{connection.api_url}/repos/{connection.remote}/statuses/{status.commit}", body | link
    digest = hashlib.sha256(context.encode()).hexdigest()[:_KEY_CHARS_MAX]
    body = {
        "state": _BITBUCKET_STATES[status.state],
        "key": context if len(context) <= _KEY_CHARS_MAX else digest,
        "name": context,
        "description": description,
        "url": status.url or f"{connection.url}/{connection.remote}/commits/{status.commit}",  # required
    }
    return f"{connection.api_url}/repositories/{connection.remote}/commit/{status.commit}/statuses/build", body


def _parse_retry_delay_s(headers: Mapping[str, str], now_s: float) -> float | None:
    """Returns the seconds (1 to `WAIT_S_MAX`) that a rate limit lasts, from response `headers`; None if unknown."""
    try:
        if "retry-after" in headers:
            return min(max(int(headers["retry-after"]), 1), WAIT_S_MAX)
        if headers.get("x-ratelimit-remaining") == "0":
            return min(max(int(headers.get("x-ratelimit-reset", "")) - now_s, 1), WAIT_S_MAX)
    except ValueError, OverflowError:
        pass
    return None
