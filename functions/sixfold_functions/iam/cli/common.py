"""Helpers for the IAM commands: they call the IAM API at the running gateway as the operator."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from sixfold import errors
from sixfold.cli import base
from sixfold.cli.command import Result, command
from sixfold.files import text_files
from sixfold_functions.iam import policy_check
from sixfold_functions.shared.aws import gateway_client
from sixfold_functions.shared.policy import document


async def call_iam(ctx: typer.Context, method: str, **parameters: Any) -> dict[str, Any]:
    """Calls an IAM operation. Returns its result with all pages, and with times as strings. Raises SixfoldError."""
    response = await gateway_client.call(base.get_settings(ctx).data_dir, "iam", method, **parameters)
    result: dict[str, Any] = json.loads(json.dumps(response, default=lambda timestamp: timestamp.isoformat()))
    return result


def read_document(path: Path, description: str) -> str:
    """Reads a policy from a file. Raises UsageError."""
    try:
        return text_files.read(path)
    except OSError as error:
        raise errors.UsageError(f"cannot read {description} {path}: {error}; check the path") from error


def build_document_result(document: Any) -> Result:
    """Returns a result whose view is `document` as indented JSON."""
    return Result(document, json.dumps(document, indent=2))


# Commands for the inline policies of users and roles.

NameArgument = Annotated[str, typer.Argument(help="Name of the user or role.")]
PolicyArgument = Annotated[str, typer.Argument(help="Name of the policy.")]


def warn_about_statements(text: str) -> None:
    """Prints a warning for each statement, or part of a Deny, in the valid permission policy `text` that can never apply."""
    for problem in policy_check.check_policy(document.parse_permission_policy(text)):
        typer.echo(f"warning: {problem}", err=True)


async def fetch_policies(ctx: typer.Context, kind: str, name: str) -> dict[str, Any]:
    """Returns the documents of the inline policies of a "User" or "Role" by name, and its attached policies."""
    noun = kind.lower()
    owner = {f"{kind}Name": name}
    documents = {}
    for policy in (await call_iam(ctx, f"list_{noun}_policies", **owner))["PolicyNames"]:
        response = await call_iam(ctx, f"get_{noun}_policy", **owner, PolicyName=policy)
        documents[policy] = response["PolicyDocument"]
    attached = await call_iam(ctx, f"list_attached_{noun}_policies", **owner)
    return {"Policies": documents, "AttachedPolicies": attached["AttachedPolicies"]}


async def remove_policies(ctx: typer.Context, kind: str, name: str) -> None:
    """Deletes the inline policies of a "User" or "Role", and detaches its managed policies."""
    noun = kind.lower()
    owner = {f"{kind}Name": name}
    for policy in (await call_iam(ctx, f"list_{noun}_policies", **owner))["PolicyNames"]:
        await call_iam(ctx, f"delete_{noun}_policy", **owner, PolicyName=policy)
    for attachment in (await call_iam(ctx, f"list_attached_{noun}_policies", **owner))["AttachedPolicies"]:
        await call_iam(ctx, f"detach_{noun}_policy", **owner, PolicyArn=attachment["PolicyArn"])


def add_policy_commands(app: typer.Typer, kind: str) -> None:
    """Adds commands to `app` that put and delete policies. `kind` is their owner: "User" or "Role"."""
    noun = kind.lower()
    member = f"{kind}Name"

    async def put(
        ctx: typer.Context,
        name: NameArgument,
        policy: PolicyArgument,
        file: Annotated[Path, typer.Argument(help="File with the policy (JSON).")],
    ) -> Result:
        text = read_document(file, "the policy")
        await call_iam(ctx, f"put_{noun}_policy", **{member: name}, PolicyName=policy, PolicyDocument=text)
        warn_about_statements(text)
        summary = {member: name, "PolicyName": policy}
        return Result(summary, f"Policy {policy} of {noun} {name} is stored.")

    async def delete(ctx: typer.Context, name: NameArgument, policy: PolicyArgument) -> Result:
        await call_iam(ctx, f"delete_{noun}_policy", **{member: name}, PolicyName=policy)
        summary = {member: name, "PolicyName": policy}
        return Result(summary, f"Policy {policy} of {noun} {name} is deleted.")

    example = "alice" if kind == "User" else "reader"
    for command_name, function, summary, example_args in (
        ("put-policy", put, f"Add or replace a policy of a {noun}.", " payments policy.json"),
        ("delete-policy", delete, f"Delete a policy of a {noun}.", " payments"),
    ):
        help_text = f"{summary}\n\nExample:  sixfold iam {noun}s {command_name} {example}{example_args}"
        command(app, command_name, help=help_text)(function)
