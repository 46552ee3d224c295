"""Finds the gateway, the repository and the credential that a command should use, and makes signed calls.

The commands for code review call the gateway over HTTP, because team members run them on their own machines.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple
from urllib.parse import quote, urlencode

import msgspec
import typer

from sixfold import errors
from sixfold.cli import base, output
from sixfold.files import system_file
from sixfold.network import credentials
from sixfold_functions.git import credential_helper
from sixfold_functions.shared import role_variables

if TYPE_CHECKING:
    import httpx

Json = dict[str, Any]
UrlOption = Annotated[
    str | None,
    typer.Option(
        "--url",
        envvar=role_variables.GATEWAY_URL,
        help="URL of the gateway, for example https://build-server:6480.",
        show_default="that of the working copy or of the data directory",
    ),
]
_CLONE_URL = re.compile(r"(?:(https?://)(?:[^/]*@)?([^/]+)/(?:git|v1/repos)|ssh://.+)/([\w.-]+?)(?:\.git)?/?")
_TIMEOUT_S = 90.0


class GatewayRejectedError(errors.SixfoldError):
    """The gateway rejected a call. `code` is AWS's error code, if it has one."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(output.escape_control(message))
        self.code = code


class _AccessKey(NamedTuple):
    origin: str
    access_key: str
    secret: str
    session_token: str = ""

    def __repr__(self) -> str:
        return f"access key {self.access_key} from {self.origin}"


class Remote:
    """A repository at a gateway."""

    def __init__(self, http: httpx.AsyncClient, key: _AccessKey, repository: str) -> None:
        self._http = http
        self._key = key
        self.repository = repository
        """Empty if neither the command nor the working copy names one."""

    def require_repository(self) -> str:
        """Returns the name of the repository. Raises UsageError if it is not known."""
        if not self.repository:
            raise errors.UsageError(
                "this is no working copy of a Sixfold repository; go to one, or add --repository NAME"
            )
        return self.repository

    async def call_api(self, operation: str, **parameters: Any) -> Json:
        """Calls an operation of CodeCommit's API, omitting parameters that are None. Raises GatewayRejectedError."""
        headers = {"x-amz-target": f"CodeCommit_20150413.{operation}", "content-type": "application/x-amz-json-1.1"}
        content = _encode({name: value for name, value in parameters.items() if value is not None})
        response = await self._send(self._http.build_request("POST", "/", headers=headers, content=content))
        try:
            return msgspec.json.decode(response.content or b"{}", type=Json)
        except msgspec.DecodeError:
            raise errors.SixfoldError(f"{self._http.base_url} responds, but is no gateway; check --url") from None

    async def call_route(self, method: str, path: str, body: Json | None = None, **query: str) -> httpx.Response:
        """Sends an HTTP request to the gateway at `/git/<repository>/<path>`. Raises GatewayRejectedError."""
        target = quote(f"/git/{self.require_repository()}/{path}") + (
            f"?{urlencode(query, quote_via=quote)}" if query else ""
        )
        return await self._send(self._http.build_request(method, target, content=_encode(body) if body else None))

    async def _send(self, request: httpx.Request) -> httpx.Response:
        import httpx  # slow, and `--help` does not need it

        try:
            response = await self._http.send(request)
        except httpx.TransportError as error:
            reason = str(error) or type(error).__name__
            raise errors.SixfoldError(f"{self._http.base_url} does not respond ({reason}); check --url") from None
        try:
            if response.is_success:
                return response
            problem = msgspec.json.decode(response.content, type=Json)
        except msgspec.DecodeError:
            problem = {}
        code = str(problem.get("__type") or response.headers.get("x-amzn-errortype", "")).rpartition("#")[2]
        message = problem.get("message") or problem.get("Message") or problem.get("detail")
        message = message or f"expected a response from a gateway, found HTTP {response.status_code}; check --url"
        if code == "PullRequestDoesNotExistException":  # AWS's text names a call of the API
            message = "there is no pull request with this number; see `sixfold pr list`"
        is_about_key = response.status_code == 401 or code.startswith(
            ("UnrecognizedClient", "InvalidSignature", "Expired")
        )
        raise GatewayRejectedError(
            code, f"the gateway rejects the {self._key!r}: {message}" if is_about_key else str(message)
        )


def _encode(body: Json) -> bytes:
    return json.dumps(body).encode()


@contextlib.asynccontextmanager
async def connect(ctx: typer.Context, url: str | None, repository: str | None) -> AsyncIterator[Remote]:
    """Connects to a repository at a gateway.

    `url` and `repository` are the command's options. The defaults come from the working copy and the data directory.
    """
    from sixfold.network.gateway_client import (
        Signature,  # slow, and `--help` does not need it
        open_client,
    )

    data_dir = base.get_settings(ctx).data_dir
    local_url = None
    with contextlib.suppress(OSError):  # a team member may be unable to read the data directory
        local_url = system_file.read_gateway_url(data_dir)
    origin_url, origin_repository = _find_origin()
    default_url = (local_url or origin_url) if repository else (origin_url or local_url)
    gateway_url = (url or default_url or "").rstrip("/")
    if not re.fullmatch(r"https?://[\w.\[\]:-]+", gateway_url):
        detail = f"found {gateway_url!r}" if gateway_url else f"and no gateway runs on {data_dir}"
        raise errors.UsageError(f"expected a working copy or --url http://HOST:6480, {detail}")
    key = _find_key(gateway_url, data_dir if gateway_url == local_url else None)
    is_tls = gateway_url.startswith("https:")
    ca_file = run_git("config", "--type=path", "--get-urlmatch", "http.sslCAInfo", gateway_url) if is_tls else ""
    signature = Signature(key.access_key, key.secret, service="codecommit", session_token=key.session_token)
    async with open_client(data_dir, gateway_url, signature, timeout_s=_TIMEOUT_S, ca_file=ca_file) as http:
        yield Remote(http, key, repository or origin_repository)


def run_git(*arguments: str) -> str:
    """Runs `git` with `arguments` in the current directory. Returns its output, or an empty string if it fails."""
    try:
        completed = subprocess.run(["git", *arguments], capture_output=True, check=False, timeout=_TIMEOUT_S)
    except OSError, subprocess.TimeoutExpired:
        return ""
    return "" if completed.returncode else completed.stdout.decode(errors="replace").strip()


def read_current_branch() -> str:
    """Returns the short name of the branch that is checked out; empty if there is none."""
    return run_git("branch", "--show-current")


def _find_origin() -> tuple[str, str]:
    """Returns the gateway URL and the repository name from a git remote of the current working copy.

    The URL is empty for an SSH remote.
    """
    rows = [row.split(" ", 1) for row in run_git("config", "--get-regexp", r"^remote\..*\.url$").splitlines()]
    remotes = [(row[0], match) for row in rows if (match := _CLONE_URL.fullmatch(row[-1]))]
    if not remotes:
        return "", ""
    preferred = run_git("config", f"branch.{read_current_branch()}.remote") if len(remotes) > 1 else ""
    _, match = min(remotes, key=lambda remote: (not remote[1][1], remote[0] != f"remote.{preferred}.url"))
    return (match[1] or "") + (match[2] or ""), match[3]


def _find_key(url: str, data_dir: Path | None) -> _AccessKey:
    """Returns the first access key that is found.

    The order is: environment variables, `sixfold git login`, the data directory, the AWS CLI's configuration.
    """
    if access_key := os.environ.get("AWS_ACCESS_KEY_ID"):
        secret = os.environ.get("AWS_SECRET_ACCESS_KEY", "")
        token = os.environ.get("AWS_SESSION_TOKEN", "")
        return _AccessKey("AWS_ACCESS_KEY_ID", access_key, secret, token)
    with contextlib.suppress(OSError, ValueError):
        # `credential_helper.build_helper_command` wrote this command.
        args = shlex.split(run_git("config", "--get-urlmatch", "credential.helper", url).removesuffix("; }; f"))
        access_key, secret_file = args[args.index(url) + 1 :]
        secret, *tokens = Path(secret_file).read_text().split()
        return _AccessKey("git's login", access_key, secret, "".join(tokens))
    if data_dir is not None:
        secret = credentials.read_token(data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)
        return _AccessKey("the data directory", credential_helper.OPERATOR, secret)
    import botocore.exceptions
    import botocore.session

    session = botocore.session.Session()
    with contextlib.suppress(botocore.exceptions.BotoCoreError):
        session.get_component("credential_provider").remove("iam-role")  # it would wait for EC2's metadata service
        if aws_credentials := session.get_credentials():
            frozen = aws_credentials.get_frozen_credentials()
            return _AccessKey(
                "the AWS CLI's configuration", frozen.access_key or "", frozen.secret_key or "", frozen.token or ""
            )
    raise errors.UsageError(f"found no access key for {url}; run `sixfold git login {url} --access-key AKIA…`")
