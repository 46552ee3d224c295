"""`sixfold dashboard`: opens the dashboard in the browser, signed in."""

from __future__ import annotations

import os
import re
import secrets
from pathlib import Path
from typing import Annotated

import typer

from sixfold.cli import base, output
from sixfold.cli.command import Result
from sixfold.dashboard import tokens
from sixfold.errors import UsageError
from sixfold.files import private_files, system_file
from sixfold.machine import clock as clocks
from sixfold.machine import extras, platform
from sixfold.network import credentials
from sixfold.supervisor import control


def dashboard(
    ctx: typer.Context,
    url: Annotated[
        str | None,
        typer.Option(help="URL of the gateway, for example https://build-server.", show_default="that of the system"),
    ] = None,
    as_operator: Annotated[
        bool, typer.Option("--operator", help="Use the data directory's credential, even if AWS_ACCESS_KEY_ID is set.")
    ] = False,
    print_only: Annotated[bool, typer.Option("--print", help="Print the link, and open no browser.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Open the dashboard in your browser, signed in.

    You are the user or role of AWS_ACCESS_KEY_ID if it is set, and otherwise the operator. The link works once, within
    two minutes. It does not contain your secret.

    Example:  sixfold dashboard
    """
    data_dir = base.get_settings(ctx).data_dir
    if url is None:
        system = system_file.read_if_running(data_dir) or base.run(control.find_status(data_dir, control.DETACHED))
        if system is None or not system.gateway_url:
            extras.require("gateway", "the dashboard")
            raise UsageError(f"no gateway runs on {data_dir}; start it with `sixfold up`, or name one with --url")
        url = system.gateway_url
    if not re.fullmatch(r"https?://[\w.\[\]:-]+/?", url):
        raise UsageError(f"--url: expected a URL like http://HOST:6480, found {url!r}")
    access_key = "" if as_operator else os.environ.get("AWS_ACCESS_KEY_ID", "")
    if access_key:
        secret = os.environ.get("AWS_SECRET_ACCESS_KEY", "")
        session_token = os.environ.get("AWS_SESSION_TOKEN", "")
        if not secret:
            raise UsageError("found AWS_ACCESS_KEY_ID without AWS_SECRET_ACCESS_KEY; set both, or use --operator")
        identity = f"the owner of the access key {access_key}"
    else:
        secret = _read_operator_token(data_dir)
        session_token = ""
        access_key = credentials.BOOTSTRAP.removesuffix(".token")
        identity = "the operator"
    now_s = int(clocks.SystemClock().now())
    lifetime_s = tokens.LIFETIME_S["ticket"]
    claims = tokens.Claims(
        purpose="ticket", id=secrets.token_hex(16), signed_s=now_s, access_key=access_key, session_token=session_token
    )
    # A browser sends the part after `#` to no server, so no proxy logs it.
    link = f"{url.rstrip('/')}/dashboard/#ticket={tokens.sign(claims, secret)}"
    text = f"Open this link within {lifetime_s // 60} minutes. It signs you in once, as {identity}:\n{link}"
    Result({"url": link, "expires_at_s": now_s + lifetime_s}, text).print(as_json=as_json)
    if not print_only and not as_json:
        _open(link)


def _read_operator_token(data_dir: Path) -> str:
    if token_file := credentials.get_dashboard_token_file():
        return credentials.read_dashboard_token(token_file)
    return credentials.read_token(data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)


def _open(link: str) -> None:
    """Opens `link` in the browser, through a private HTML file that redirects to it.

    The link is not passed as an argument, because other users can read the arguments of a process.
    """
    import webbrowser

    if not (platform.has_desktop() or os.environ.get("BROWSER")):
        return  # a browser in the terminal runs no scripts
    directory = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute() / "sixfold" / "dashboard"
    private_files.make_directory(directory)
    page = f'<!doctype html><title>Sixfold</title><meta http-equiv="refresh" content="0;url={link}">\n'
    private_files.replace(directory / "open.html", page.encode())
    webbrowser.open((directory / "open.html").as_uri())
