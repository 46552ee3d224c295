"""`sixfold user …`: manages users and their access keys."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from sixfold.cli import base, output
from sixfold.files import private_files
from sixfold_functions.iam.cli import common

app = typer.Typer(
    no_args_is_help=True,
    help="Manage users, their access keys and their policies.",
    epilog="Example:  sixfold user create alice",
)
NameArgument = Annotated[str, typer.Argument(help="Name of the user.")]
KeyArgument = Annotated[str, typer.Argument(help="Id of the access key (AKIA…).")]


@app.command()
def create(ctx: typer.Context, name: NameArgument, as_json: output.JsonOption = False) -> None:
    """Create a user. A new user has no permissions.

    Example:  sixfold user create alice
    """
    user = common.iam(ctx, "create_user", UserName=name)["User"]
    common.show(user, lambda: f"User [bold]{user['Arn']}[/bold] is created.", as_json=as_json)


@app.command("list")
def list_users(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List users.

    Example:  sixfold user list
    """
    rows = common.iam(ctx, "list_users")["Users"]
    common.show_table(rows, {"user": "UserName", "arn": "Arn", "created": "CreateDate"}, as_json=as_json)


@app.command()
def show(ctx: typer.Context, name: NameArgument, as_json: output.JsonOption = False) -> None:
    """Print a user, its access keys and the names of its policies.

    Example:  sixfold user show alice
    """
    user = common.iam(ctx, "get_user", UserName=name)["User"]
    user["AccessKeys"] = common.iam(ctx, "list_access_keys", UserName=name)["AccessKeyMetadata"]
    user["Policies"] = common.iam(ctx, "list_user_policies", UserName=name)["PolicyNames"]
    common.show(user, None, as_json=as_json)


@app.command()
def delete(
    ctx: typer.Context,
    name: NameArgument,
    force: Annotated[bool, typer.Option("--force", help="Also delete its access keys and policies.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Delete a user. If it has access keys, policies or groups, this needs --force.

    Example:  sixfold user delete alice --force
    """
    if force:
        for key in common.iam(ctx, "list_access_keys", UserName=name)["AccessKeyMetadata"]:
            common.iam(ctx, "delete_access_key", UserName=name, AccessKeyId=key["AccessKeyId"])
        for policy in common.iam(ctx, "list_user_policies", UserName=name)["PolicyNames"]:
            common.iam(ctx, "delete_user_policy", UserName=name, PolicyName=policy)
        for attachment in common.iam(ctx, "list_attached_user_policies", UserName=name)["AttachedPolicies"]:
            common.iam(ctx, "detach_user_policy", UserName=name, PolicyArn=attachment["PolicyArn"])
        for group in common.iam(ctx, "list_groups_for_user", UserName=name)["Groups"]:
            common.iam(ctx, "remove_user_from_group", UserName=name, GroupName=group["GroupName"])
    common.iam(ctx, "delete_user", UserName=name)
    common.show({"UserName": name}, lambda: f"User {name} is deleted.", as_json=as_json)


@app.command("create-key")
def create_key(
    ctx: typer.Context,
    name: NameArgument,
    out: Annotated[
        Path | None, typer.Option(help="Write the key to this file (mode 0600) for AWS_SHARED_CREDENTIALS_FILE.")
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Create an access key. The secret key is shown only once.

    Example:  sixfold user create-key alice --out alice.credentials
    """
    access_key = common.iam(ctx, "create_access_key", UserName=name)["AccessKey"]
    key_id, secret = access_key["AccessKeyId"], access_key["SecretAccessKey"]
    if out is None:
        common.show(access_key, lambda: f"AWS_ACCESS_KEY_ID={key_id}\nAWS_SECRET_ACCESS_KEY={secret}", as_json=as_json)
        return
    text = f"[default]\naws_access_key_id = {key_id}\naws_secret_access_key = {secret}\n"

    async def write() -> None:
        private_files.replace(out, text.encode())

    try:
        base.run(write())
    except BaseException:  # the secret is lost, and the key would count against the user's quota
        common.iam(ctx, "delete_access_key", UserName=name, AccessKeyId=key_id)
        raise
    summary = {"AccessKeyId": key_id, "UserName": name, "file": str(out)}
    common.show(summary, lambda: f"Access key {key_id} is stored in {out}.", as_json=as_json)


@app.command()
def keys(ctx: typer.Context, name: NameArgument, as_json: output.JsonOption = False) -> None:
    """List the access keys of a user with their last use.

    Example:  sixfold user keys alice
    """
    rows = common.iam(ctx, "list_access_keys", UserName=name)["AccessKeyMetadata"]
    for row in rows:
        used = common.iam(ctx, "get_access_key_last_used", AccessKeyId=row["AccessKeyId"])["AccessKeyLastUsed"]
        row |= {"LastUsed": used.get("LastUsedDate", ""), "LastService": used["ServiceName"]}
    columns = {
        "key": "AccessKeyId",
        "status": "Status",
        "created": "CreateDate",
        "used": "LastUsed",
        "for": "LastService",
    }
    common.show_table(rows, columns, as_json=as_json)


@app.command("disable-key")
def disable_key(ctx: typer.Context, name: NameArgument, key: KeyArgument, as_json: output.JsonOption = False) -> None:
    """Disable an access key. Calls that are signed with it are rejected.

    Example:  sixfold user disable-key alice AKIAOGQPS2MNN5AP24J6
    """
    common.iam(ctx, "update_access_key", UserName=name, AccessKeyId=key, Status="Inactive")
    common.show({"AccessKeyId": key}, lambda: f"Access key {key} is disabled.", as_json=as_json)


@app.command("enable-key")
def enable_key(ctx: typer.Context, name: NameArgument, key: KeyArgument, as_json: output.JsonOption = False) -> None:
    """Enable an access key again.

    Example:  sixfold user enable-key alice AKIAOGQPS2MNN5AP24J6
    """
    common.iam(ctx, "update_access_key", UserName=name, AccessKeyId=key, Status="Active")
    common.show({"AccessKeyId": key}, lambda: f"Access key {key} is enabled.", as_json=as_json)


@app.command("delete-key")
def delete_key(ctx: typer.Context, name: NameArgument, key: KeyArgument, as_json: output.JsonOption = False) -> None:
    """Delete an access key.

    Example:  sixfold user delete-key alice AKIAOGQPS2MNN5AP24J6
    """
    common.iam(ctx, "delete_access_key", UserName=name, AccessKeyId=key)
    common.show({"AccessKeyId": key}, lambda: f"Access key {key} is deleted.", as_json=as_json)


common.add_policy_commands(app, "User")
