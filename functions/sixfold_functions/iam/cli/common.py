"""Helpers for the IAM commands: they call the IAM API at the running gateway as the operator."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any

import botocore.session
import typer
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from rich.markup import escape
from rich.table import Table

from sixfold import errors
from sixfold.cli import base, output
from sixfold.files import credentials, system_file
from sixfold.gateway.aws import account
from sixfold.waits import Wait


class IamError(errors.SixfoldError):
    """IAM rejected a call. `code` is AWS's error code."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code


def iam(ctx: typer.Context, method: str, **parameters: Any) -> dict[str, Any]:
    """Calls an IAM operation. Returns its result with all pages. Exits with an error message on failure."""
    given = {name: value for name, value in parameters.items() if value is not None}
    return base.run(_call(ctx, method, given))


async def _call(ctx: typer.Context, method: str, given: Mapping[str, Any]) -> dict[str, Any]:
    folder = base.settings(ctx).data_dir
    recorded = system_file.read(folder)
    if recorded is None:
        raise errors.UsageError(f"no gateway is running for {folder}; start it with `sixfold up`, or check --data-dir")
    token = credentials.token(folder / credentials.FOLDER / credentials.BOOTSTRAP)

    def ask() -> dict[str, Any]:
        client = botocore.session.Session().create_client(
            "iam",
            endpoint_url=recorded.gateway_url,
            region_name=account.REGION,
            aws_access_key_id=credentials.BOOTSTRAP.removesuffix(".token"),
            aws_secret_access_key=token,
            config=Config(retries={"total_max_attempts": 1}, proxies={}, ignore_configured_endpoint_urls=True),
        )
        if client.can_paginate(method):
            found: dict[str, Any] = client.get_paginator(method).paginate(**given).build_full_result()
            return found
        answer: dict[str, Any] = getattr(client, method)(**given)
        return answer

    try:
        with Wait(f"waiting for the gateway at {recorded.gateway_url}"):
            answer = await asyncio.to_thread(ask)
    except ClientError as error:
        told = error.response.get("Error", {})
        raise IamError(told.get("Code", "Unknown"), told.get("Message", "")) from error
    except BotoCoreError as error:
        raise errors.SixfoldError(f"cannot call IAM: {error}; check the gateway with `sixfold status`") from error
    answer.pop("ResponseMetadata", None)
    return answer


def document(path: Path, what: str) -> str:
    """Reads a policy from a file. Raises UsageError."""
    try:
        return path.read_text()
    except (OSError, UnicodeDecodeError) as error:
        raise errors.UsageError(f"cannot read {what} {path}: {error}; check the path") from error


def plain(value: Any) -> Any:
    """Converts a result to JSON types, with times as strings."""
    return json.loads(json.dumps(value, default=lambda each: each.isoformat()))


def show(value: Any, text: Callable[[], str] | None, *, as_json: bool) -> None:
    """Prints the message that `text` returns. With `as_json`, or if `text` is None, prints `value` as JSON instead."""
    output.show(plain(value), as_json=as_json, render=text or (lambda: escape(json.dumps(plain(value), indent=2))))


def table(rows: list[dict[str, Any]], columns: Mapping[str, str], *, as_json: bool) -> None:
    """Prints `rows` as a table. `columns` maps each heading to the key of its value in a row."""

    def drawn() -> Table:
        found = Table(*columns)
        for row in plain(rows):
            cells = (row.get(member, "") for member in columns.values())
            found.add_row(*(escape(", ".join(each) if isinstance(each, list) else str(each)) for each in cells))
        return found

    output.show(plain(rows), as_json=as_json, render=drawn)


# Commands for the inline policies of users and roles.

NameArgument = Annotated[str, typer.Argument(help="Name of the user or role.")]
PolicyArgument = Annotated[str, typer.Argument(help="Name of the policy.")]


def add_to(app: typer.Typer, kind: str) -> None:
    """Adds commands to `app` that list, put, show and delete policies. `kind` is their owner: "User" or "Role"."""
    low, member = kind.lower(), f"{kind}Name"

    def policies(ctx: typer.Context, name: NameArgument, as_json: output.JsonOption = False) -> None:
        names = iam(ctx, f"list_{low}_policies", **{member: name})["PolicyNames"]
        attached = iam(ctx, f"list_attached_{low}_policies", **{member: name})["AttachedPolicies"]
        rows = [{"PolicyName": each, "Kind": "inline"} for each in names]
        rows += [{"PolicyName": each["PolicyName"], "Kind": each["PolicyArn"]} for each in attached]
        table(rows, {"policy": "PolicyName", "kind": "Kind"}, as_json=as_json)

    def put(
        ctx: typer.Context,
        name: NameArgument,
        policy: PolicyArgument,
        file: Annotated[Path, typer.Argument(help="File with the policy (JSON).")],
        as_json: output.JsonOption = False,
    ) -> None:
        text = document(file, "the policy")
        iam(ctx, f"put_{low}_policy", **{member: name}, PolicyName=policy, PolicyDocument=text)
        told = {member: name, "PolicyName": policy}
        show(told, lambda: f"Policy {policy} of {low} {name} is stored.", as_json=as_json)

    def get(ctx: typer.Context, name: NameArgument, policy: PolicyArgument, as_json: output.JsonOption = False) -> None:
        found = iam(ctx, f"get_{low}_policy", **{member: name}, PolicyName=policy)
        show(found["PolicyDocument"], None, as_json=as_json)

    def delete(
        ctx: typer.Context, name: NameArgument, policy: PolicyArgument, as_json: output.JsonOption = False
    ) -> None:
        iam(ctx, f"delete_{low}_policy", **{member: name}, PolicyName=policy)
        told = {member: name, "PolicyName": policy}
        show(told, lambda: f"Policy {policy} of {low} {name} is deleted.", as_json=as_json)

    example = "alice" if kind == "User" else "reader"
    for command, run, words, more in (
        ("policies", policies, f"List the policies of a {low}.", ""),
        ("put-policy", put, f"Add or replace a policy of a {low}.", " payments policy.json"),
        ("show-policy", get, f"Print a policy of a {low}.", " payments"),
        ("delete-policy", delete, f"Delete a policy of a {low}.", " payments"),
    ):
        app.command(command, help=f"{words}\n\nExample:  sixfold {low} {command} {example}{more}")(run)
