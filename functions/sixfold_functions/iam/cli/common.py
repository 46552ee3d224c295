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

from sixfold import credentials, errors
from sixfold.cli import base, output
from sixfold.files import system_file
from sixfold.gateway.aws import account
from sixfold.waits import Wait


class IamError(errors.SixfoldError):
    """IAM rejected a call. `code` is AWS's error code."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code


def iam(ctx: typer.Context, method: str, **parameters: Any) -> dict[str, Any]:
    """Calls an IAM operation. Returns its result with all pages. Exits with an error message on failure."""
    arguments = {name: value for name, value in parameters.items() if value is not None}
    return base.run(_call(ctx, method, arguments))


async def _call(ctx: typer.Context, method: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    data_dir = base.settings(ctx).data_dir
    recorded = system_file.read(data_dir)
    if recorded is None:
        raise errors.UsageError(
            f"no gateway is running for {data_dir}; start it with `sixfold up`, or check --data-dir"
        )
    token = credentials.read_token(data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)

    def send() -> dict[str, Any]:
        client = botocore.session.Session().create_client(
            "iam",
            endpoint_url=recorded.gateway_url,
            region_name=account.REGION,
            aws_access_key_id=credentials.BOOTSTRAP.removesuffix(".token"),
            aws_secret_access_key=token,
            config=Config(retries={"total_max_attempts": 1}, proxies={}, ignore_configured_endpoint_urls=True),
        )
        if client.can_paginate(method):
            all_pages: dict[str, Any] = client.get_paginator(method).paginate(**arguments).build_full_result()
            return all_pages
        response: dict[str, Any] = getattr(client, method)(**arguments)
        return response

    try:
        with Wait(f"waiting for the gateway at {recorded.gateway_url}"):
            response = await asyncio.to_thread(send)
    except ClientError as error:
        details = error.response.get("Error", {})
        raise IamError(details.get("Code", "Unknown"), details.get("Message", "")) from error
    except BotoCoreError as error:
        raise errors.SixfoldError(f"cannot call IAM: {error}; check the gateway with `sixfold status`") from error
    response.pop("ResponseMetadata", None)
    return response


def read_document(path: Path, description: str) -> str:
    """Reads a policy from a file. Raises UsageError."""
    try:
        return path.read_text()
    except (OSError, UnicodeDecodeError) as error:
        raise errors.UsageError(f"cannot read {description} {path}: {error}; check the path") from error


def to_json_types(value: Any) -> Any:
    """Converts a result to JSON types, with times as strings."""
    return json.loads(json.dumps(value, default=lambda timestamp: timestamp.isoformat()))


def show(value: Any, text: Callable[[], str] | None, *, as_json: bool) -> None:
    """Prints the message that `text` returns. With `as_json`, or if `text` is None, prints `value` as JSON instead."""
    output.show(
        to_json_types(value),
        as_json=as_json,
        render=text or (lambda: escape(json.dumps(to_json_types(value), indent=2))),
    )


def show_table(rows: list[dict[str, Any]], columns: Mapping[str, str], *, as_json: bool) -> None:
    """Prints `rows` as a table. `columns` maps each heading to the key of its value in a row."""

    def render() -> Table:
        table = Table(*columns)
        for row in to_json_types(rows):
            cells = (row.get(member, "") for member in columns.values())
            table.add_row(*(escape(", ".join(cell) if isinstance(cell, list) else str(cell)) for cell in cells))
        return table

    output.show(to_json_types(rows), as_json=as_json, render=render)


# Commands for the inline policies of users and roles.

NameArgument = Annotated[str, typer.Argument(help="Name of the user or role.")]
PolicyArgument = Annotated[str, typer.Argument(help="Name of the policy.")]


def add_policy_commands(app: typer.Typer, kind: str) -> None:
    """Adds commands to `app` that list, put, show and delete policies. `kind` is their owner: "User" or "Role"."""
    noun, member = kind.lower(), f"{kind}Name"

    def policies(ctx: typer.Context, name: NameArgument, as_json: output.JsonOption = False) -> None:
        names = iam(ctx, f"list_{noun}_policies", **{member: name})["PolicyNames"]
        attached = iam(ctx, f"list_attached_{noun}_policies", **{member: name})["AttachedPolicies"]
        rows = [{"PolicyName": policy_name, "Kind": "inline"} for policy_name in names]
        rows += [{"PolicyName": attachment["PolicyName"], "Kind": attachment["PolicyArn"]} for attachment in attached]
        show_table(rows, {"policy": "PolicyName", "kind": "Kind"}, as_json=as_json)

    def put(
        ctx: typer.Context,
        name: NameArgument,
        policy: PolicyArgument,
        file: Annotated[Path, typer.Argument(help="File with the policy (JSON).")],
        as_json: output.JsonOption = False,
    ) -> None:
        text = read_document(file, "the policy")
        iam(ctx, f"put_{noun}_policy", **{member: name}, PolicyName=policy, PolicyDocument=text)
        summary = {member: name, "PolicyName": policy}
        show(summary, lambda: f"Policy {policy} of {noun} {name} is stored.", as_json=as_json)

    def get(ctx: typer.Context, name: NameArgument, policy: PolicyArgument, as_json: output.JsonOption = False) -> None:
        response = iam(ctx, f"get_{noun}_policy", **{member: name}, PolicyName=policy)
        show(response["PolicyDocument"], None, as_json=as_json)

    def delete(
        ctx: typer.Context, name: NameArgument, policy: PolicyArgument, as_json: output.JsonOption = False
    ) -> None:
        iam(ctx, f"delete_{noun}_policy", **{member: name}, PolicyName=policy)
        summary = {member: name, "PolicyName": policy}
        show(summary, lambda: f"Policy {policy} of {noun} {name} is deleted.", as_json=as_json)

    example = "alice" if kind == "User" else "reader"
    for command, run, help_text, example_args in (
        ("policies", policies, f"List the policies of a {noun}.", ""),
        ("put-policy", put, f"Add or replace a policy of a {noun}.", " payments policy.json"),
        ("show-policy", get, f"Print a policy of a {noun}.", " payments"),
        ("delete-policy", delete, f"Delete a policy of a {noun}.", " payments"),
    ):
        app.command(command, help=f"{help_text}\n\nExample:  sixfold {noun} {command} {example}{example_args}")(run)
