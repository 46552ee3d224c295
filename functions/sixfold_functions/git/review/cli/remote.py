"""Finds the gateway, the repository and the credential that a command should use, and makes signed calls."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import ssl
import subprocess
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypeVar
from urllib.parse import quote, urlencode

import msgspec
import typer

from sixfold import clock as clocks
from sixfold import errors, sigv4
from sixfold.cli import base, output
from sixfold.files import credentials, system_file
from sixfold.waits import Wait
from sixfold_functions.git import credential_helper

if TYPE_CHECKING:
    import httpx

T = TypeVar("T")
Json = dict[str, Any]
URL_VARIABLE = "SIXFOLD_GIT_URL"
"""URL of the gateway for `sixfold pr` and for the commands about protections and statuses."""
UrlOption = Annotated[
    str | None,
    typer.Option(
        "--url",
        envvar=URL_VARIABLE,
        help="URL of the gateway, for example http://build-server:6480.",
        show_default="that of the working copy or of the data folder",
    ),
]
_CLONE_URL = re.compile(r"(?:(https?://)(?:[^/]*@)?([^/]+)/(?:git|v1/repos)|ssh://.+)/([\w.-]+?)(?:\.git)?/?")
_TIMEOUT_S = 90.0


class RefusedError(errors.SixfoldError):
    """The gateway refused a call. `code` is AWS's error code, if it has one."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(output.plain(message))
        self.code = code


class _Key(NamedTuple):
    origin: str
    access_key: str
    secret: str
    session_token: str = ""

    def __repr__(self) -> str:
        return f"access key {self.access_key} from {self.origin}"


class Remote:
    """A repository at a gateway."""

    def __init__(self, http: httpx.AsyncClient, key: _Key, repository: str) -> None:
        self._http = http
        self._key = key
        self.repository = repository
        """Empty if neither the command nor the working copy names one."""

    def named(self) -> str:
        """Returns the name of the repository. Raises UsageError if it is not known."""
        if not self.repository:
            raise errors.UsageError("this is no working copy of a Sixfold repository; go to one, or add --repo NAME")
        return self.repository

    async def api(self, operation: str, **given: Any) -> Json:
        """Calls an operation of CodeCommit's API, without the parameters that are None. Raises RefusedError."""
        headers = {"x-amz-target": f"CodeCommit_20150413.{operation}", "content-type": "application/x-amz-json-1.1"}
        content = _encoded({name: value for name, value in given.items() if value is not None})
        answer = await self._send(self._http.build_request("POST", "/", headers=headers, content=content))
        try:
            return msgspec.json.decode(answer.content or b"{}", type=Json)
        except msgspec.DecodeError:
            raise errors.SixfoldError(f"{self._http.base_url} answers, but is no gateway; check --url") from None

    async def route(self, method: str, path: str, body: Json | None = None, **query: str) -> httpx.Response:
        """Sends an HTTP request to the gateway at `/git/<repository>/<path>`. Raises RefusedError."""
        where = quote(f"/git/{self.named()}/{path}") + (f"?{urlencode(query, quote_via=quote)}" if query else "")
        return await self._send(self._http.build_request(method, where, content=_encoded(body) if body else None))

    async def _send(self, request: httpx.Request) -> httpx.Response:
        import httpx  # slow, and `--help` does not need it

        key, (path, _, query) = self._key, request.url.raw_path.decode().partition("?")
        request.headers["x-amz-date"] = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(clocks.SystemClock().now()))
        if key.session_token:
            request.headers["x-amz-security-token"] = key.session_token
        signed = [
            (name, value) for name, value in request.headers.items() if name == "host" or name.startswith("x-amz-")
        ]
        described = sigv4.Request(request.method, path, query, signed)
        request.headers["authorization"] = sigv4.authorization(
            key.access_key, key.secret, described, request.content, "codecommit", credential_helper.REGION
        )
        try:
            with Wait(f"waiting for the gateway at {self._http.base_url}"):
                answer = await self._http.send(request)
        except httpx.TransportError as error:
            reason = str(error) or type(error).__name__
            raise errors.SixfoldError(f"{self._http.base_url} does not respond ({reason}); check --url") from None
        try:
            if answer.is_success:
                return answer
            problem = msgspec.json.decode(answer.content, type=Json)
        except msgspec.DecodeError:
            problem = {}
        code = str(problem.get("__type") or answer.headers.get("x-amzn-errortype", "")).rpartition("#")[2]
        message = problem.get("message") or problem.get("Message") or problem.get("detail")
        message = message or f"expected an answer of a gateway, found HTTP {answer.status_code}; check --url"
        if code == "PullRequestDoesNotExistException":  # AWS's text names a call of the API
            message = "there is no pull request with this number; see `sixfold pr list`"
        is_about_key = answer.status_code == 401 or code.startswith(
            ("UnrecognizedClient", "InvalidSignature", "Expired")
        )
        raise RefusedError(code, f"the gateway refuses the {key!r}: {message}" if is_about_key else str(message))


def _encoded(body: Json) -> bytes:
    return json.dumps(body).encode()


def run(ctx: typer.Context, url: str | None, repository: str | None, work: Callable[[Remote], Awaitable[T]]) -> T:
    """Connects to a repository at a gateway, and calls `work` with that connection.

    `url` and `repository` are the command's options. The defaults come from the working copy and the data folder.
    """

    async def connected() -> T:
        import httpx

        data_dir = base.settings(ctx).data_dir
        local = None
        with contextlib.suppress(OSError):  # a team member may be unable to read the data folder
            local = system_file.gateway_url(data_dir)
        cloned_from, cloned = _origin()
        chosen = (url or ((local or cloned_from) if repository else (cloned_from or local)) or "").rstrip("/")
        if not re.fullmatch(r"https?://[\w.\[\]:-]+", chosen):
            found = f"found {chosen!r}" if chosen else f"and no gateway runs on {data_dir}"
            raise errors.UsageError(f"expected a working copy or --url http://HOST:6480, {found}")
        key = _key(chosen, data_dir if chosen == local else None)
        try:
            http = httpx.AsyncClient(base_url=chosen, timeout=_TIMEOUT_S, trust_env=False, verify=_tls(chosen))
        except httpx.InvalidURL as error:
            raise errors.UsageError(f"expected a URL like http://HOST:6480, found {chosen!r}: {error}") from None
        async with http:
            return await work(Remote(http, key, repository or cloned))

    return base.run(connected())


def _tls(url: str) -> ssl.SSLContext:
    """Returns a TLS context. It loads the machine's CA certificates only for HTTPS, because that is slow."""
    return ssl.create_default_context() if url.startswith("https:") else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def local_git(*arguments: str) -> str:
    """Runs `git` with `arguments` in the current folder. Returns its output, or an empty string if it fails."""
    try:
        done = subprocess.run(["git", *arguments], capture_output=True, check=False, timeout=_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return "" if done.returncode else done.stdout.decode(errors="replace").strip()


def current_branch() -> str:
    """Returns the short name of the branch that is checked out; empty if there is none."""
    return local_git("branch", "--show-current")


def _origin() -> tuple[str, str]:
    """Returns the gateway URL and the repository name from a git remote of the current working copy.

    The URL is empty for an SSH remote.
    """
    rows = [row.split(" ", 1) for row in local_git("config", "--get-regexp", r"^remote\..*\.url$").splitlines()]
    found = [(row[0], match) for row in rows if (match := _CLONE_URL.fullmatch(row[-1]))]
    if not found:
        return "", ""
    preferred = local_git("config", f"branch.{current_branch()}.remote") if len(found) > 1 else ""
    _, match = min(found, key=lambda each: (not each[1][1], each[0] != f"remote.{preferred}.url"))
    return (match[1] or "") + (match[2] or ""), match[3]


def _key(url: str, data_dir: Path | None) -> _Key:
    """Returns the first access key that is found.

    The order is: environment variables, `sixfold git login`, the data folder, the AWS CLI's configuration.
    """
    if access_key := os.environ.get("AWS_ACCESS_KEY_ID"):
        secret, token = os.environ.get("AWS_SECRET_ACCESS_KEY", ""), os.environ.get("AWS_SESSION_TOKEN", "")
        return _Key("AWS_ACCESS_KEY_ID", access_key, secret, token)
    with contextlib.suppress(OSError, ValueError):
        # `credential_helper.helper` wrote this command.
        words = shlex.split(local_git("config", "--get-urlmatch", "credential.helper", url).removesuffix("; }; f"))
        access_key, secret_file = words[words.index(url) + 1 :]
        secret, *tokens = Path(secret_file).read_text().split()
        return _Key("git's login", access_key, secret, "".join(tokens))
    if data_dir is not None:
        secret = credentials.token(data_dir / credentials.FOLDER / credentials.BOOTSTRAP)
        return _Key("the data folder", credential_helper.OPERATOR, secret)
    import botocore.exceptions
    import botocore.session

    session = botocore.session.Session()
    with contextlib.suppress(botocore.exceptions.BotoCoreError):
        session.get_component("credential_provider").remove("iam-role")  # it would wait for EC2's metadata service
        if configured := session.get_credentials():
            found = configured.get_frozen_credentials()
            return _Key(
                "the AWS CLI's configuration", found.access_key or "", found.secret_key or "", found.token or ""
            )
    raise errors.UsageError(f"found no access key for {url}; run `sixfold git login {url} --access-key AKIA…`")
