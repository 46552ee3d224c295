"""`sixfold git …`: creates, lists and changes repositories, and configures git to authenticate to the gateway."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import Annotated, Any

import typer

from sixfold import errors
from sixfold.cli import base
from sixfold.cli.command import Result, command, styled, table
from sixfold.files import private_files, system_file
from sixfold.network import credentials
from sixfold.network.tls import trust
from sixfold.process import Process
from sixfold_events.types.git import GitCatalogChanged
from sixfold_functions.git import credential_helper
from sixfold_functions.git.cli import ssh_keys, working_copy
from sixfold_functions.git.pushes import bulk_push
from sixfold_functions.git.review.cli import protections
from sixfold_functions.git.storage import reflog
from sixfold_functions.git.storage.repositories import GitRepositories
from sixfold_functions.shared.stores import private_paths

app = typer.Typer(
    no_args_is_help=True, help="Git repositories over HTTP and SSH.", epilog="Example:  sixfold git create web"
)
app.add_typer(protections.app, name="protections")
app.command()(protections.status)
app.add_typer(ssh_keys.app, name="ssh-keys")
_EVENTS = (GitCatalogChanged,)
NameArgument = Annotated[str, typer.Argument(help="Name of the repository.")]


def _open_repositories(ctx: typer.Context) -> GitRepositories:
    return GitRepositories(base.get_settings(ctx).data_dir)


def _format_clone_url(server_url: str | None, name: str) -> str | None:
    return f"{server_url}/git/{name}" if server_url else None


def _describe_missing_gateway(data_dir: Path) -> str:
    return f"no gateway is running for {data_dir}; start it with `sixfold up`, or check --data-dir"


def _require_gateway_url(data_dir: Path) -> str:
    url = system_file.read_gateway_url(data_dir)
    if url is None:
        raise errors.UsageError(_describe_missing_gateway(data_dir))
    return url


async def _call_api(process: Process, operation: str, **parameters: object) -> None:
    """Calls an operation of CodeCommit's API as the operator. The API checks the change and audits it."""
    from sixfold_functions.git.api.service import CODECOMMIT
    from sixfold_functions.shared.aws import frame  # slow, and only the commands that change something need it

    await frame.call(process, CODECOMMIT, operation, **parameters)


@command(app, events=_EVENTS)
async def create(
    process: Process,
    name: Annotated[str, typer.Argument(help="Name of the repository: at most 100 letters, digits, '.', '_' or '-'.")],
    branch: Annotated[str, typer.Option(help="Name of the default branch.")] = "main",
    fast_forward_only: Annotated[
        bool, typer.Option("--fast-forward-only", help="Reject pushes that delete a branch or rewrite its history.")
    ] = False,
    directory: Annotated[
        Path | None,
        typer.Option(help="Push this directory's current commit. If it has none, first commit its files."),
    ] = None,
) -> Result:
    """Create a repository, empty or from a directory.

    The directory becomes a working copy with the remote `sixfold`, as after `sixfold git setup`.

    Example:  sixfold git create web
    """
    if directory is not None:
        changes = _build_operator_config(process.data_dir, _require_gateway_url(process.data_dir), name)
        private_paths.report(await asyncio.to_thread(working_copy.prepare, directory, branch, process.data_dir))
    await _call_api(
        process, "CreateRepository", repositoryName=name, defaultBranchName=branch, fastForwardOnly=fast_forward_only
    )
    path = GitRepositories(process.data_dir).path(name)
    url = _format_clone_url(system_file.read_gateway_url(process.data_dir), name)
    summary = {"name": name, "path": str(path), "clone_url": url}
    if directory is not None:
        await asyncio.to_thread(_configure, ["-C", str(directory)], changes)
        summary["commit"] = commit = await asyncio.to_thread(working_copy.push, directory, branch)
        advice = f"pushed {commit[:12]} to {branch}"
        if await asyncio.to_thread(working_copy.has_uncommitted_changes, directory):
            advice += f", without the changes in {directory} that are not committed"
    elif url:
        advice = f"to push to it from a working copy, first run: sixfold git setup . --remote {name}"
    else:
        advice = _describe_missing_gateway(process.data_dir)
    view = styled("Created repository [bold]{}[/bold]; {}", name, advice)
    return Result(summary, view)


@command(app, "list")
async def list_(
    ctx: typer.Context, ssh: Annotated[bool, typer.Option("--ssh", help="Show the URLs for SSH.")] = False
) -> Result:
    """List the repositories with their branches, and their URLs for cloning and pushing.

    Example:  sixfold git list
    """
    repositories = _open_repositories(ctx)
    if ssh:
        server_url: str | None = (await ssh_keys.describe_ssh_server(ctx))["url"]
    else:
        server_url = system_file.read_gateway_url(base.get_settings(ctx).data_dir)
    rows: list[dict[str, Any]] = [
        {
            "name": name,
            "clone_url": _format_clone_url(server_url, name),
            "refs": _filter_public_refs(repositories.list_refs(name)),
        }
        for name in repositories.names()
    ]
    view = table(
        rows,
        {
            "repository": "name",
            "branches": lambda row: _format_branches(row["refs"], repositories.read_default_branch(row["name"])),
            "tags": lambda row: len(_list_short_names(row["refs"], "refs/tags/")),
            "clone": lambda row: row["clone_url"] or "(not running)",
        },
    )
    view.columns[-1].overflow = "fold"
    return Result(rows, view)


def _format_branches(refs: dict[str, str], default: str) -> str:
    branches = sorted(_list_short_names(refs, "refs/heads/"), key=lambda branch: branch != default)
    return bulk_push.join_names(branches) or "(empty)"


def _list_short_names(refs: dict[str, str], prefix: str) -> list[str]:
    return [ref.removeprefix(prefix) for ref in refs if ref.startswith(prefix)]


def _filter_public_refs(refs: dict[str, str]) -> dict[str, str]:
    return {ref: oid for ref, oid in refs.items() if not ref.startswith(reflog.SERVER_REFS)}


@command(app)
def login(
    url: Annotated[str, typer.Argument(help="URL of the gateway, for example https://build-server:6480.")],
    access_key: Annotated[
        str | None,
        typer.Option(
            "--access-key", help="Access key id of an IAM user.", show_default="from the AWS CLI's configuration"
        ),
    ] = None,
    ca_file: Annotated[
        Path | None,
        typer.Option(
            "--ca-file",
            envvar=trust.CA_FILE,
            help="The gateway's certificate authority, as `sixfold tls ca` prints it there.",
        ),
    ] = None,
) -> Result:
    """Configure git to authenticate to a gateway with an IAM access key.

    Prompts for the secret key, or reads both from the AWS CLI's configuration. IAM policies decide what the user can
    do.

    Example:  sixfold git login https://build-server:6480 --access-key AKIA…
    """
    url = url.rstrip("/")
    if access_key is None:
        import botocore.session

        aws_credentials = botocore.session.Session().get_credentials()
        if aws_credentials is None:
            raise errors.UsageError(
                "no access key found; set --access-key, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )
        access_key = aws_credentials.access_key
        secret = f"{aws_credentials.secret_key}\n{aws_credentials.token or ''}"
    else:
        secret = typer.prompt("Secret access key", hide_input=True, err=True)
    directory = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "sixfold" / "git"
    path = directory / f"{re.sub(r'[^A-Za-z0-9.-]', '_', url)}.secret"
    private_files.make_directory(directory)
    private_files.replace(path, secret.encode())
    changes = _build_credential_config(url, access_key, path)
    if ca_file is not None and url.startswith("https:"):
        trust.create_context(url, None, ca_file=str(ca_file))  # rejects a file without certificates
        ca_copy = path.with_suffix(".pem")
        private_files.replace(ca_copy, ca_file.read_bytes())
        changes.append([f"http.{url}.sslCAInfo", str(ca_copy)])
    _configure(["--global"], changes)
    view = f"git now authenticates to {url} as {access_key}; to clone a repository: git clone {url}/git/NAME"
    return Result({"url": url, "access_key": access_key, "secret_file": str(path)}, view)


def _build_credential_config(url: str, access_key: str, secret_file: Path) -> list[list[str]]:
    """Returns git's credential settings for `url`.

    A password is valid for one repository, so git must send the repository's path to the helper.
    """
    key = f"credential.{url}"
    # The empty value disables the user's own helpers (a keyring, a plain file), which would store the password.
    return [
        ["--replace-all", f"{key}.helper", ""],
        ["--add", f"{key}.helper", credential_helper.build_helper_command(url, access_key, str(secret_file))],
        [f"{key}.useHttpPath", "true"],
        [f"http.{url}.proactiveAuth", "basic"],  # git 2.46 and later then omit the first request, which gets 401
    ]


@command(app)
def setup(
    ctx: typer.Context,
    directory: Annotated[
        Path | None, typer.Argument(help="Working copy to configure. Default: only print the settings.")
    ] = None,
    name: Annotated[
        str | None, typer.Option("--remote", help="Also add the remote `sixfold` for this repository.")
    ] = None,
) -> Result:
    """Configure git to authenticate to this machine's gateway as the operator.

    Other users run `sixfold git login` instead.

    Example:  sixfold git setup . --remote web
    """
    data_dir = base.get_settings(ctx).data_dir
    url = _require_gateway_url(data_dir)
    changes = _build_operator_config(data_dir, url, name)
    if directory is not None:
        _configure(["-C", str(directory)], changes)
    remote = f"{url}/git/{name}" if name is not None else None
    commands = [["git", "config", *change] for change in changes]
    if directory is None:
        view = "\n".join(map(shlex.join, commands))
    else:
        push = f"; to push to {remote}: git push sixfold HEAD:main" if remote else ""
        view = f"git in {directory} now authenticates to {url} as the operator{push}"
    return Result({"directory": str(directory) if directory else None, "remote": remote, "commands": commands}, view)


def _build_operator_config(data_dir: Path, url: str, name: str | None) -> list[list[str]]:
    """Returns git's settings for the operator. With `name`, they include the remote `sixfold` for that repository."""
    changes = _build_credential_config(
        url, credential_helper.OPERATOR, data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP
    )
    if bundle := trust.find_bundle(url, data_dir):
        changes.append([f"http.{url}.sslCAInfo", str(bundle)])
    if name is not None:
        changes.append(["remote.sixfold.url", f"{url}/git/{name}"])
        changes.append(["--replace-all", "remote.sixfold.fetch", "+refs/heads/*:refs/remotes/sixfold/*"])
    return changes


def _configure(scope_args: list[str], changes: list[list[str]]) -> None:
    """Runs `git config` for each change. The argument `scope_args` selects the configuration: `-C DIRECTORY` or `--global`."""
    for change in changes:
        args = (
            ["git", "config", *scope_args, *change]
            if scope_args == ["--global"]
            else ["git", *scope_args, "config", *change]
        )
        completed = subprocess.run(args, capture_output=True, text=True, check=False)
        if completed.returncode:
            hint = "" if scope_args == ["--global"] else "; check that the directory is a working copy"
            raise errors.UsageError(f"`{shlex.join(args[:4])} …` failed: {completed.stderr.strip()}{hint}")


@command(app)  # it reads IAM's events too
async def rename(
    process: Process, name: NameArgument, new_name: Annotated[str, typer.Argument(help="Its new name.")]
) -> Result:
    """Rename a repository. Its settings, pull requests, LFS objects and pipeline stay with it.

    Example:  sixfold git rename web shop
    """
    if new_name == name:
        raise errors.UsageError(f"the old and the new name are both {name[:120]!r}; expected a different new name")
    await _call_api(process, "UpdateRepositoryName", oldName=name, newName=new_name)
    template = (
        "Renamed {} to [bold]{}[/bold]; change the remotes, IAM policies, required checks and pipelines that name it"
    )
    return Result({"name": new_name, "old_name": name}, styled(template, name, new_name))


@command(app)  # it reads IAM's events too
async def delete(
    process: Process,
    name: NameArgument,
    force: Annotated[bool, typer.Option("--force", help="Delete it although it has commits.")] = False,
) -> Result:
    """Delete a repository with its settings, pull requests and pipeline. This cannot be undone.

    Example:  sixfold git delete web --force
    """
    await _call_api(process, "GetRepository", repositoryName=name)  # DeleteRepository ignores a misspelled name
    if GitRepositories(process.data_dir).list_ref_names(name) and not force:
        raise errors.UsageError(
            f"repository '{name}' has commits; add --force to delete them, or keep them: sixfold git archive {name}"
        )
    await _call_api(process, "DeleteRepository", repositoryName=name)
    return Result({"name": name}, f"Deleted repository {name}")


@command(app, events=_EVENTS)
async def archive(
    process: Process,
    name: NameArgument,
    undo: Annotated[bool, typer.Option("--undo", help="Allow changes to an archived repository again.")] = False,
) -> Result:
    """Make a repository read-only, for git and for the API.

    Example:  sixfold git archive web
    """
    from sixfold_functions.git.api import repositories, service
    from sixfold_functions.shared.aws import frame

    operation = repositories.unarchive if undo else repositories.archive
    await frame.call_local(process, service.CODECOMMIT, operation, repository_name=name)
    state = "accepts changes" if undo else "is read-only"
    return Result({"name": name, "archived": not undo}, f"Repository {name} {state}")


@command(app, "default-branch")
async def default_branch(
    ctx: typer.Context,
    name: NameArgument,
    branch: Annotated[str | None, typer.Argument(help="The new default branch. Default: only print it.")] = None,
) -> Result:
    """Print or change the branch that a clone checks out.

    Example:  sixfold git default-branch web main
    """
    if branch is not None:
        async with base.process(ctx, _EVENTS) as process:
            await _call_api(process, "UpdateDefaultBranch", repositoryName=name, defaultBranchName=branch)
    current_branch = _open_repositories(ctx).read_default_branch(name)
    return Result({"name": name, "default_branch": current_branch}, current_branch)
