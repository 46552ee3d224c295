"""What all pages of a repository share: permission checks, links, and the bar with the menu of branches and tags."""

from __future__ import annotations

import asyncio
import functools
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from sixfold.dashboard.blocks import Block, Cell, Copy, DescriptionList, Link, Menu, Note, Toolbar, link
from sixfold.dashboard.panel import View
from sixfold_functions.git import access, catalog, client
from sixfold_functions.git.pushes import bulk_push
from sixfold_functions.git.storage.object_database import OID
from sixfold_functions.iam import client as iam

REFS_MAX = 1000
"""Maximum number of branches in the menu, and of tags."""
HEADS = "refs/heads/"
TAGS = "refs/tags/"


async def get_tags(view: View, name: str) -> dict[str, str]:
    """Returns the resource tags of a repository, for a check of policies."""
    return await catalog.read_tags(view.process, name, age_s_max=iam.FRESH_S)


async def is_allowed(view: View, operation: str, name: str, ref: str = "") -> bool:
    """Returns whether the caller may do an operation of CodeCommit on a repository."""
    context = {access.REFERENCES: (ref,)} if ref else None
    return await view.is_allowed(f"codecommit:{operation}", access.arn(name), await get_tags(view, name), context)


def link_repository(name: str, text: str = "", **query: str) -> Link:
    """Creates a link to a page of the repository `name`."""
    return link(text or name, "repositories", name=name, **query)


def get_revision(view: View, metadata: Mapping[str, Any]) -> str:
    """Returns the revision that the page's address names, or else the default branch."""
    return view.query.get("ref") or f"{HEADS}{metadata['defaultBranch']}"


async def render_toolbar(view: View, metadata: Mapping[str, Any], path: Sequence[Cell] = ()) -> Toolbar:
    """Returns the bar above files and commits. Its menu leads to the same page at another branch or tag."""
    name = metadata["repositoryName"]
    revision = get_revision(view, metadata)
    place = {parameter: view.query.get(parameter, "") for parameter in ("tab", "directory", "file")}
    groups = {}
    for title, prefix, names in (
        ("Branches", HEADS, await _list_branches(view, name)),
        ("Tags", TAGS, await _list_tags(view, name)),
    ):
        heading = title if len(names) < REFS_MAX else f"{title} (the first {REFS_MAX:,})"
        # A full ref, because a branch and a tag can have the same name.
        groups[heading] = [link_repository(name, ref, ref=prefix + ref, **place) for ref in names[:REFS_MAX]]
    if revision.startswith(TAGS):
        label = f"Tag: {revision.removeprefix(TAGS)}"
    else:
        label = f"Commit: {revision[:12]}" if OID.fullmatch(revision) else revision.removeprefix(HEADS)
    return Toolbar(Menu(label, "Find a branch or tag", groups), path, {} if path else _list_clone_urls(metadata))


async def _list_branches(view: View, name: str) -> list[str]:
    if not await is_allowed(view, "ListBranches", name):
        return []
    return list((await view.call("codecommit", "ListBranches", repositoryName=name))["branches"])


async def _list_tags(view: View, name: str) -> list[str]:
    """Returns the tags, the highest version first. CodeCommit's API has none, so this needs the permission to clone."""
    if not await is_allowed(view, "GitPull", name):
        return []

    repositories = client.open_repositories(view.process)
    return await asyncio.to_thread(lambda: _sort_by_version(tuple(repositories.iter_short_names(name, TAGS))))


@functools.lru_cache(maxsize=16)
def _sort_by_version(tags: tuple[str, ...]) -> list[str]:
    return sorted(tags, key=bulk_push.to_version_key, reverse=True)


def _list_clone_urls(metadata: Mapping[str, Any]) -> dict[str, Copy]:
    """Returns the URLs by protocol, with the short path that the command line prints too."""
    urls = filter(None, (metadata["cloneUrlHttp"], metadata.get("cloneUrlSsh")))
    return {url.partition(":")[0].upper(): Copy(url.replace("/v1/repos/", "/git/")) for url in urls}


def render_empty(view: View, metadata: Mapping[str, Any]) -> list[Block]:
    """Returns the page of a repository without branches."""
    name = metadata["repositoryName"]
    urls = _list_clone_urls(metadata)
    url = next(iter(urls.values())).text
    login = f"sixfold git login {url.removesuffix(f'/git/{name}')} --access-key ACCESS_KEY_ID"
    push = "git push sixfold HEAD:main"
    steps: dict[str, Cell] = {"As a user": Copy(f"{login}\ngit remote add sixfold {url}\n{push}")}
    if view.is_operator:
        data_dir = shlex.quote(str(view.process.data_dir.absolute()))
        steps["As the operator"] = Copy(f"sixfold git setup . --remote {name} --data-dir {data_dir}\n{push}")
    first_commit = Copy(f'git init\necho "# {name}" > README.md\ngit add README.md\ngit commit -m "Add a README"')
    return [
        Note("This repository has no branch yet. Its files appear here after the first push.", "busy"),
        DescriptionList("Clone address", dict(urls)),
        DescriptionList("Start a project, if you have none", {"In a new directory": first_commit}),
        DescriptionList("Push from your working copy", steps),
    ]
