"""`sixfold iam users …`: manages users and their access keys."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from sixfold.cli import base
from sixfold.cli.command import Result, command, styled, table
from sixfold.files import private_files, system_file
from sixfold.network.tls import trust
from sixfold_functions.iam.cli import common
from sixfold_functions.iam.cli.common import call_iam

app = typer.Typer(
    no_args_is_help=True,
    help="Manage users, their access keys and their policies.",
    epilog="Example:  sixfold iam users create alice",
)
NameArgument = Annotated[str, typer.Argument(help="Name of the user.")]
KeyArgument = Annotated[str, typer.Argument(help="Id of the access key (AKIA…).")]


@command(app)
async def create(ctx: typer.Context, name: NameArgument) -> Result:
    """Create a user. A new user has no permissions.

    Example:  sixfold iam users create alice
    """
    user = (await call_iam(ctx, "create_user", UserName=name))["User"]
    return Result(user, styled("User [bold]{}[/bold] is created.", user["Arn"]))


@command(app, "list")
async def list_users(ctx: typer.Context) -> Result:
    """List users.

    Example:  sixfold iam users list
    """
    rows = (await call_iam(ctx, "list_users"))["Users"]
    return Result(rows, table(rows, {"user": "UserName", "arn": "Arn", "created": "CreateDate"}))


@command(app)
async def show(ctx: typer.Context, name: NameArgument) -> Result:
    """Print a user, its access keys with their last use, and its policies.

    Example:  sixfold iam users show alice
    """
    user = (await call_iam(ctx, "get_user", UserName=name))["User"]
    user["AccessKeys"] = (await call_iam(ctx, "list_access_keys", UserName=name))["AccessKeyMetadata"]
    for key in user["AccessKeys"]:
        response = await call_iam(ctx, "get_access_key_last_used", AccessKeyId=key["AccessKeyId"])
        last_use = response["AccessKeyLastUsed"]
        key |= {"LastUsed": last_use.get("LastUsedDate", ""), "LastService": last_use["ServiceName"]}
    user |= await common.fetch_policies(ctx, "User", name)
    return common.build_document_result(user)


@command(app)
async def delete(
    ctx: typer.Context,
    name: NameArgument,
    force: Annotated[bool, typer.Option("--force", help="Also delete its access keys and policies.")] = False,
) -> Result:
    """Delete a user. If it has access keys, policies or groups, this needs --force.

    Example:  sixfold iam users delete alice --force
    """
    if force:
        for key in (await call_iam(ctx, "list_access_keys", UserName=name))["AccessKeyMetadata"]:
            await call_iam(ctx, "delete_access_key", UserName=name, AccessKeyId=key["AccessKeyId"])
        await common.remove_policies(ctx, "User", name)
        for group in (await call_iam(ctx, "list_groups_for_user", UserName=name))["Groups"]:
            await call_iam(ctx, "remove_user_from_group", UserName=name, GroupName=group["GroupName"])
    await call_iam(ctx, "delete_user", UserName=name)
    return Result({"UserName": name}, f"User {name} is deleted.")


@command(app, "create-key")
async def create_key(
    ctx: typer.Context,
    name: NameArgument,
    out: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Write the key to this file (mode 0600) for AWS_SHARED_CREDENTIALS_FILE."),
    ] = None,
) -> Result:
    """Create an access key. The secret key is shown only once.

    Example:  sixfold iam users create-key alice --output alice.credentials
    """
    access_key = (await call_iam(ctx, "create_access_key", UserName=name))["AccessKey"]
    key_id = access_key["AccessKeyId"]
    secret = access_key["SecretAccessKey"]
    if out is None:
        lines = [f"AWS_ACCESS_KEY_ID={key_id}", f"AWS_SECRET_ACCESS_KEY={secret}"]
        data_dir = base.get_settings(ctx).data_dir
        if bundle := trust.find_bundle(system_file.read_gateway_url(data_dir) or "", data_dir):
            lines.append(f"AWS_CA_BUNDLE={shlex.quote(str(bundle))}")
        return Result(access_key, "\n".join(lines))
    text = f"[default]\naws_access_key_id = {key_id}\naws_secret_access_key = {secret}\n"
    try:
        private_files.replace(out, text.encode())
    except BaseException:  # the secret is lost, and the key would count against the user's quota
        await call_iam(ctx, "delete_access_key", UserName=name, AccessKeyId=key_id)
        raise
    summary = {"AccessKeyId": key_id, "UserName": name, "file": str(out)}
    return Result(summary, f"Access key {key_id} is stored in {out}.")


@command(app, "disable-key")
async def disable_key(ctx: typer.Context, name: NameArgument, key: KeyArgument) -> Result:
    """Disable an access key. Calls that are signed with it are rejected.

    Example:  sixfold iam users disable-key alice AKIAOGQPS2MNN5AP24J6
    """
    await call_iam(ctx, "update_access_key", UserName=name, AccessKeyId=key, Status="Inactive")
    return Result({"AccessKeyId": key}, f"Access key {key} is disabled.")


@command(app, "enable-key")
async def enable_key(ctx: typer.Context, name: NameArgument, key: KeyArgument) -> Result:
    """Enable an access key again.

    Example:  sixfold iam users enable-key alice AKIAOGQPS2MNN5AP24J6
    """
    await call_iam(ctx, "update_access_key", UserName=name, AccessKeyId=key, Status="Active")
    return Result({"AccessKeyId": key}, f"Access key {key} is enabled.")


@command(app, "delete-key")
async def delete_key(ctx: typer.Context, name: NameArgument, key: KeyArgument) -> Result:
    """Delete an access key.

    Example:  sixfold iam users delete-key alice AKIAOGQPS2MNN5AP24J6
    """
    await call_iam(ctx, "delete_access_key", UserName=name, AccessKeyId=key)
    return Result({"AccessKeyId": key}, f"Access key {key} is deleted.")


common.add_policy_commands(app, "User")
