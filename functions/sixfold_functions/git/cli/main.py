"""`sixfold git …`: creates, lists and changes repositories, and configures git to authenticate to the gateway."""

from __future__ import annotations

import datetime
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.table import Table

from sixfold import credentials, errors
from sixfold.cli import base, output
from sixfold.files import private_files, system_file
from sixfold_events.types.git import GitCatalogChanged
from sixfold_functions.git import credential_helper, reflog
from sixfold_functions.git.cli import ssh_keys
from sixfold_functions.git.review.cli import protections
from sixfold_functions.git.storage.repositories import GitRepositories

app = typer.Typer(
    no_args_is_help=True, help="Git repositories over HTTP and SSH.", epilog="Example:  sixfold git create web"
)
app.add_typer(protections.app)
app.add_typer(ssh_keys.app, name="ssh-key")
NameArgument = Annotated[str, typer.Argument(help="Name of the repository.")]


def _open_repositories(ctx: typer.Context) -> GitRepositories:
    return GitRepositories(base.settings(ctx).data_dir)


def _get_clone_url(ctx: typer.Context, name: str) -> str | None:
    url = system_file.gateway_url(base.settings(ctx).data_dir)
    return f"{url}/git/{name}" if url else None


@app.command()
def create(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(help="Name of the repository: at most 100 letters, digits, '.', '_' or '-'.")],
    branch: Annotated[str, typer.Option(help="Name of the default branch.")] = "main",
    fast_forward_only: Annotated[
        bool, typer.Option("--fast-forward-only", help="Reject pushes that delete a branch or rewrite its history.")
    ] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Create an empty repository.

    Example:  sixfold git create web
    """
    path = base.run(_open_repositories(ctx).create(name, branch=branch, fast_forward_only=fast_forward_only))
    url = _get_clone_url(ctx, name)
    advice = (
        f"to push to it from a working copy, first run: sixfold git setup . --remote {name}"
        if url
        else f"no gateway is running for {base.settings(ctx).data_dir}; start it with `sixfold up`, or check --data-dir"
    )
    output.show(
        {"name": name, "path": str(path), "clone_url": url},
        as_json=as_json,
        render=lambda: f"Created repository [bold]{name}[/bold]; {advice}",
    )


@app.command("list")
def list_(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List the repositories with their branches.

    Example:  sixfold git list
    """
    repositories = _open_repositories(ctx)
    rows: list[dict[str, Any]] = [
        {"name": name, "clone_url": _get_clone_url(ctx, name), "refs": _filter_public_refs(repositories.refs(name))}
        for name in repositories.names()
    ]

    def render_table() -> Table:
        table = Table("repository", "branches", "tags", "clone")
        for row in rows:
            heads = [ref.removeprefix("refs/heads/") for ref in row["refs"] if ref.startswith("refs/heads/")]
            tags = sum(ref.startswith("refs/tags/") for ref in row["refs"])
            table.add_row(
                row["name"], ", ".join(heads[:5]) or "(empty)", str(tags), row["clone_url"] or "(not running)"
            )
        return table

    output.show(rows, as_json=as_json, render=render_table)


def _filter_public_refs(refs: dict[str, str]) -> dict[str, str]:
    return {ref: oid for ref, oid in refs.items() if not ref.startswith(reflog.SERVER_REFS)}


@app.command()
def log(
    ctx: typer.Context,
    name: str,
    revision: Annotated[str, typer.Argument(help="A branch, tag or commit.")] = "HEAD",
    limit: Annotated[int, typer.Option("-n", "--limit", min=1, max=10_000)] = 20,
    as_json: output.JsonOption = False,
) -> None:
    """List the newest commits of a branch, tag or commit.

    Example:  sixfold git log web main -n 5
    """
    try:
        commits = _open_repositories(ctx).log(name, revision, entries_max=limit)
    except errors.SixfoldError as error:
        output.fail(error)

    def render_table() -> Table:
        table = Table("commit", "when", "author", "subject")
        for commit in commits:
            authored_at = datetime.datetime.fromtimestamp(commit.authored_at_ms / 1000, datetime.UTC)
            cells = map(output.escape_markup, (commit.author, commit.subject))
            table.add_row(commit.commit[:12], f"{authored_at:%Y-%m-%d %H:%M}", *cells)
        return table

    output.show(commits, as_json=as_json, render=render_table)


@app.command("clone-url")
def clone_url(
    ctx: typer.Context,
    name: str,
    ssh: Annotated[bool, typer.Option("--ssh", help="Print the URL for SSH.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Print the URL for cloning a repository and pushing to it.

    Example:  sixfold git clone-url web
    """
    try:
        _open_repositories(ctx).path(name)
    except errors.SixfoldError as error:
        output.fail(error)
    url = f"{base.run(ssh_keys.describe_ssh_server(ctx))['url']}/git/{name}" if ssh else _get_clone_url(ctx, name)
    if url is None:
        output.fail(
            errors.UsageError(
                "no gateway is running for this data directory; start it with `sixfold up`, or check --data-dir"
            )
        )
    if as_json:
        output.print_json({"name": name, "clone_url": url})
    else:
        sys.stdout.write(url + "\n")


@app.command()
def login(
    url: Annotated[str, typer.Argument(help="URL of the gateway, for example http://build-server:6480.")],
    access_key: Annotated[
        str | None,
        typer.Option(
            "--access-key", help="Access key id of an IAM user.", show_default="from the AWS CLI's configuration"
        ),
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Configure git to authenticate to a gateway with an IAM access key.

    Prompts for the secret key, or reads both from the AWS CLI's configuration. IAM policies decide what the user can
    do.

    Example:  sixfold git login http://build-server:6480 --access-key AKIA…
    """
    url = url.rstrip("/")
    if access_key is None:
        import botocore.session

        aws_credentials = botocore.session.Session().get_credentials()
        if aws_credentials is None:
            output.fail(
                errors.UsageError(
                    "no access key found; set --access-key, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
                )
            )
        access_key, secret = aws_credentials.access_key, f"{aws_credentials.secret_key}\n{aws_credentials.token or ''}"
    else:
        secret = typer.prompt("Secret access key", hide_input=True, err=True)
    directory = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "sixfold" / "git"
    path = directory / f"{re.sub(r'[^A-Za-z0-9.-]', '_', url)}.secret"
    private_files.make_directory(directory)
    private_files.replace(path, secret.encode())
    _configure(["--global"], _build_credential_config(url, access_key, path))
    output.show(
        {"url": url, "access_key": access_key, "secret_file": str(path)},
        as_json=as_json,
        render=lambda: (
            f"git now authenticates to {url} as {access_key}; to clone a repository: git clone {url}/git/NAME"
        ),
    )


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


@app.command()
def setup(
    ctx: typer.Context,
    directory: Annotated[
        Path | None, typer.Argument(help="Working copy to configure. Default: only print the settings.")
    ] = None,
    name: Annotated[
        str | None, typer.Option("--remote", help="Also add the remote `sixfold` for this repository.")
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Configure git to authenticate to this machine's gateway as the operator.

    Other users run `sixfold git login` instead.

    Example:  sixfold git setup . --remote web
    """
    data_dir = base.settings(ctx).data_dir
    url = system_file.gateway_url(data_dir)
    if url is None:
        output.fail(
            errors.UsageError(f"no gateway is running for {data_dir}; start it with `sixfold up`, or check --data-dir")
        )
    changes = _build_credential_config(
        url, credential_helper.OPERATOR, data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP
    )
    if name is not None:
        changes.append(["remote.sixfold.url", f"{url}/git/{name}"])
        changes.append(["--replace-all", "remote.sixfold.fetch", "+refs/heads/*:refs/remotes/sixfold/*"])
    if directory is not None:
        _configure(["-C", str(directory)], changes)
    remote = f"{url}/git/{name}" if name is not None else None
    if as_json:
        commands = [["git", "config", *change] for change in changes]
        output.print_json({"directory": str(directory) if directory else None, "remote": remote, "commands": commands})
    elif directory is None:
        sys.stdout.writelines(f"git config {shlex.join(change)}\n" for change in changes)
    else:
        push = f"; to push to {remote}: git push sixfold HEAD:main" if remote else ""
        sys.stdout.write(f"git in {directory} now authenticates to {url} as the operator{push}\n")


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
            output.fail(errors.UsageError(f"`{shlex.join(args[:4])} …` failed: {completed.stderr.strip()}{hint}"))


# Commands that change a repository. They work in the data directory, as the operator.


@app.command()
def rename(
    ctx: typer.Context,
    name: NameArgument,
    new_name: Annotated[str, typer.Argument(help="Its new name.")],
    as_json: output.JsonOption = False,
) -> None:
    """Rename a repository. Its settings, pull requests and LFS objects stay with it.

    Example:  sixfold git rename web shop
    """
    base.run(_open_repositories(ctx).rename(name, new_name))
    text = f"Renamed {name} to [bold]{new_name}[/bold]; change the remotes, IAM policies and pipelines that name it"
    output.show({"name": new_name, "old_name": name}, as_json=as_json, render=lambda: text)


@app.command()
def delete(
    ctx: typer.Context,
    name: NameArgument,
    force: Annotated[bool, typer.Option("--force", help="Delete it although it has commits.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Delete a repository with its settings and pull requests. This cannot be undone.

    Example:  sixfold git delete web --force
    """
    from sixfold_functions.git import catalog

    async def run() -> None:
        repositories = _open_repositories(ctx)
        if not force and repositories.refs(name):
            raise errors.UsageError(
                f"repository '{name}' has commits; add --force to delete them, or keep them: sixfold git archive {name}"
            )
        async with base.process(ctx, [GitCatalogChanged]) as process, catalog.STORE.lock(process) as git_catalog:
            repository_id = repositories.get_id(name)
            await repositories.delete(name)
            await catalog.STORE.write(process, *git_catalog.deletions(repository_id))

    base.run(run())
    output.show({"name": name}, as_json=as_json, render=lambda: f"Deleted repository {name}")


@app.command()
def archive(ctx: typer.Context, name: NameArgument, as_json: output.JsonOption = False) -> None:
    """Make a repository read-only, for git and for the API. `sixfold git unarchive` undoes it.

    Example:  sixfold git archive web
    """
    base.run(_set_archived(ctx, name, archived=True))
    output.show({"name": name, "archived": True}, as_json=as_json, render=lambda: f"Repository {name} is read-only")


@app.command()
def unarchive(ctx: typer.Context, name: NameArgument, as_json: output.JsonOption = False) -> None:
    """Allow changes to an archived repository again.

    Example:  sixfold git unarchive web
    """
    base.run(_set_archived(ctx, name, archived=False))
    output.show({"name": name, "archived": False}, as_json=as_json, render=lambda: f"Repository {name} accepts changes")


async def _set_archived(ctx: typer.Context, name: str, *, archived: bool) -> None:
    from sixfold_functions.git import catalog

    repositories = _open_repositories(ctx)
    repository_id = repositories.get_id(name)
    async with base.process(ctx, [GitCatalogChanged]) as process, catalog.STORE.lock(process) as git_catalog:
        settings = msgspec.structs.replace(
            git_catalog.repository(repository_id), archived=archived, modified_s=process.clock.now()
        )
        await catalog.STORE.write(process, catalog.REPOSITORIES.put(repository_id, settings))
    if archived:
        async with repositories.lock_for_writing(name, exclusive=True):
            pass  # getting the lock waits for pushes that are still running


@app.command("default-branch")
def default_branch(
    ctx: typer.Context,
    name: NameArgument,
    branch: Annotated[str | None, typer.Argument(help="The new default branch. Default: only print it.")] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Print or change the branch that a clone checks out.

    Example:  sixfold git default-branch web main
    """
    from sixfold_functions.git import catalog

    async def run() -> str:
        repositories = _open_repositories(ctx)
        if branch is not None:
            repository_id = repositories.get_id(name)
            async with base.process(ctx, [GitCatalogChanged]) as process:
                if (await catalog.STORE.read(process)).repository(repository_id).archived:
                    raise errors.UsageError(f"repository '{name}' is archived; first run: sixfold git unarchive {name}")
            await repositories.set_default_branch(name, branch)
        return repositories.default_branch(name)

    current_branch = base.run(run())
    output.show(
        {"name": name, "default_branch": current_branch},
        as_json=as_json,
        render=lambda: output.escape_markup(current_branch),
    )
