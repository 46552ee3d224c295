"""`sixfold iam roles …`: manages roles, their trust policies and their permissions."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Annotated, Any

import typer

from sixfold import errors
from sixfold.cli.command import Result, command, styled, table
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold_functions.iam.cli import common
from sixfold_functions.iam.cli.common import call_iam
from sixfold_functions.shared.policy import document, trust_policy

app = typer.Typer(
    no_args_is_help=True,
    help="Manage roles, their trust policies and their permissions.",
    epilog="Example:  sixfold iam roles create auditor --trust trust.json --policy policy.json",
)
NameArgument = Annotated[str, typer.Argument(help="Name of the role.")]
TrustOption = Annotated[
    Path, typer.Option("--trust", help="File with the trust policy (JSON): who may assume the role.")
]
REVOKE_POLICY_NAME = "AWSRevokeOlderSessions"
"""Name of the policy that revokes a role's sessions. AWS's console uses the same name."""
_INSTANCE_TRUST_POLICY = json.dumps(
    {
        "Version": "2012-10-17",
        "Statement": {"Effect": "Allow", "Principal": {"Service": "ec2.amazonaws.com"}, "Action": "sts:AssumeRole"},
    }
)


_NAME = re.compile(r"[A-Za-z0-9_.-]{1,100}")


def _read_permission_policy(path: Path) -> str:
    """Reads and validates a permission policy. Raises UsageError.

    Call it before the role is created, so that an invalid file does not leave a role without permissions.
    """
    text = common.read_document(path, "the policy")
    try:
        document.parse_permission_policy(text)
    except document.MalformedPolicyError as error:
        raise errors.UsageError(f"{path}: {error}") from error
    return text


def _build_trust_policy(option: str, service: str, arn_prefix: str, name: str) -> str:
    """Returns a policy that trusts `service` for the one resource `name`."""
    if not _NAME.fullmatch(name):  # a wildcard would trust other resources, too
        raise typer.BadParameter(f"{option}: expected one name without wildcards, found {name!r}")
    statement = {
        "Effect": "Allow",
        "Principal": {"Service": service},
        "Action": "sts:AssumeRole",
        "Condition": {"ArnLike": {"aws:SourceArn": arn_prefix + name}},
    }
    return json.dumps({"Version": "2012-10-17", "Statement": statement})


@command(app)
async def create(
    ctx: typer.Context,
    name: NameArgument,
    trust: Annotated[
        Path | None, typer.Option(help="File with the trust policy (JSON): who may assume the role.")
    ] = None,
    for_instances: Annotated[
        bool,
        typer.Option("--for-instances", help="Trust instances, and create an instance profile with the same name."),
    ] = False,
    for_pipeline: Annotated[
        str | None, typer.Option("--for-pipeline", metavar="REPOSITORY", help="Trust the pipeline of this repository.")
    ] = None,
    for_application: Annotated[
        str | None,
        typer.Option("--for-application", metavar="NAME", help="Trust the functions of this released application."),
    ] = None,
    policy: Annotated[
        Path | None, typer.Option(help="File with the permission policy (JSON), stored as `own`.")
    ] = None,
    description: Annotated[str | None, typer.Option(help="Description of the role.")] = None,
    session_s_max: Annotated[
        int, typer.Option(min=3600, max=43_200, help="Maximum duration of a session in seconds.")
    ] = 3600,
) -> Result:
    """Create a role. Specify who may assume it: --trust, --for-instances, --for-pipeline or --for-application.

    Assign a role for instances with `sixfold deploy instances associate-profile`.

    Example:  sixfold iam roles create reader --trust trust.json --policy policy.json
    """
    if (trust is not None) + for_instances + (for_pipeline is not None) + (for_application is not None) != 1:
        raise typer.BadParameter(
            "expected one of --trust FILE, --for-instances, --for-pipeline REPOSITORY and --for-application NAME"
        )
    if for_pipeline is not None:
        prefix = "arn:aws:codepipeline:*:*:"
        trust_text = _build_trust_policy("--for-pipeline", trust_policy.PIPELINES, prefix, for_pipeline)
    elif for_application is not None:
        prefix = "arn:aws:lambda:*:*:function:"
        trust_text = _build_trust_policy("--for-application", trust_policy.FUNCTIONS, prefix, for_application)
    else:
        trust_text = _INSTANCE_TRUST_POLICY if trust is None else common.read_document(trust, "the trust policy")
    policy_text = None if policy is None else _read_permission_policy(policy)
    role = (
        await call_iam(
            ctx,
            "create_role",
            RoleName=name,
            AssumeRolePolicyDocument=trust_text,
            Description=description,
            MaxSessionDuration=session_s_max,
        )
    )["Role"]
    if policy_text is not None:
        await call_iam(ctx, "put_role_policy", RoleName=name, PolicyName="own", PolicyDocument=policy_text)
        common.warn_about_statements(policy_text)
    if for_instances:
        await call_iam(ctx, "create_instance_profile", InstanceProfileName=name)
        await call_iam(ctx, "add_role_to_instance_profile", InstanceProfileName=name, RoleName=name)
    return Result(role, styled("Role [bold]{}[/bold] is created.", role["Arn"]))


@command(app, "list")
async def list_roles(ctx: typer.Context) -> Result:
    """List roles and the principals that they trust.

    Example:  sixfold iam roles list
    """
    rows = (await call_iam(ctx, "list_roles"))["Roles"]
    for row in rows:
        row["Trusts"] = sorted(_list_trusted_principals(row["AssumeRolePolicyDocument"]))
    columns = {"role": "Arn", "session (s)": "MaxSessionDuration", "trusts": "Trusts"}
    return Result(rows, table(rows, columns))


def _list_trusted_principals(policy: dict[str, Any]) -> set[str]:
    """Returns the principals that a trust policy names. A deleted user or role appears as its unique id."""
    statements = document.parse(json.dumps(policy))
    return {
        trust_policy.to_issuer_url(principal.name) for statement in statements for principal in statement.principals
    }


@command(app)
async def show(ctx: typer.Context, name: NameArgument) -> Result:
    """Print a role, its trust policy and its permission policies.

    Example:  sixfold iam roles show reader
    """
    role = (await call_iam(ctx, "get_role", RoleName=name))["Role"]
    role |= await common.fetch_policies(ctx, "Role", name)
    return common.build_document_result(role)


@command(app)
async def trust(ctx: typer.Context, name: NameArgument, trust: TrustOption) -> Result:
    """Replace a role's trust policy.

    Example:  sixfold iam roles trust reader --trust trust.json
    """
    text = common.read_document(trust, "the trust policy")
    await call_iam(ctx, "update_assume_role_policy", RoleName=name, PolicyDocument=text)
    return Result({"RoleName": name}, f"The trust policy of role {name} is replaced.")


@command(app)
async def delete(
    ctx: typer.Context,
    name: NameArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Also delete its policies and its own instance profile.")
    ] = False,
) -> Result:
    """Delete a role. If it has policies or is in an instance profile, this needs --force.

    Example:  sixfold iam roles delete reader --force
    """
    if force:
        await common.remove_policies(ctx, "Role", name)
        for instance_profile in (await call_iam(ctx, "list_instance_profiles_for_role", RoleName=name))[
            "InstanceProfiles"
        ]:
            profile = instance_profile["InstanceProfileName"]
            await call_iam(ctx, "remove_role_from_instance_profile", InstanceProfileName=profile, RoleName=name)
            if profile == name:
                await call_iam(ctx, "delete_instance_profile", InstanceProfileName=profile)
    await call_iam(ctx, "delete_role", RoleName=name)
    return Result({"RoleName": name}, f"Role {name} is deleted.")


@command(app, "revoke-sessions")
async def revoke_sessions(ctx: typer.Context, name: NameArgument) -> Result:
    """Revoke the current sessions of a role. Sessions that start later are not affected.

    Example:  sixfold iam roles revoke-sessions reader
    """
    before = times.format_time(clocks.now_ms(clocks.SystemClock()) + 1000, "seconds")
    statement = {
        "Effect": "Deny",
        "Action": "*",
        "Resource": "*",
        "Condition": {"DateLessThan": {"aws:TokenIssueTime": before}},
    }
    text = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    await call_iam(ctx, "put_role_policy", RoleName=name, PolicyName=REVOKE_POLICY_NAME, PolicyDocument=text)
    summary = {"RoleName": name, "PolicyName": REVOKE_POLICY_NAME, "before": before}
    return Result(summary, f"Sessions of {name} that started before {before} are revoked.")


common.add_policy_commands(app, "Role")
