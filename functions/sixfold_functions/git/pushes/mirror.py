"""Mirrors: local repositories whose branches and tags follow those of a repository on another server."""

from __future__ import annotations

import asyncio
import base64
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from sixfold.files.lock import FileLock
from sixfold.process import Process
from sixfold_functions.git import catalog
from sixfold_functions.git.pushes import bulk_push, recovery
from sixfold_functions.git.pushes.push_events import PushEventPublisher
from sixfold_functions.git.storage import command, packing, reflog
from sixfold_functions.git.storage.command import git_bytes
from sixfold_functions.git.storage.errors import GitCommandError
from sixfold_functions.git.storage.repositories import GitRepositories, is_ref_name

LISTING_BYTES_MAX = 16 << 20
"""Maximum size of a remote's list of refs. Enough for about 200,000."""
_PUBLIC = ("refs/heads/", "refs/tags/")
_PROXY_VARIABLES = ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY")


@dataclass(frozen=True)
class Remote:
    """A repository on another server, reached by HTTP."""

    url: str
    user: str
    password: str = field(repr=False)

    async def run(self, *args: str, settings: Mapping[str, str] | None = None, stdin: bytes = b"") -> str:
        """Runs a git command that talks to the server. Passes the password in the environment, not as an argument."""
        basic = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
        http_settings = {
            "http.extraHeader": f"Authorization: Basic {basic}",
            "http.followRedirects": "false",  # git would send the header to the other address
            "http.lowSpeedLimit": "1",
            "http.lowSpeedTime": "60",
        }
        extra = {name: os.environ[name] for name in _PROXY_VARIABLES if name in os.environ}
        extra |= {"GIT_SSL_CAINFO": os.environ["SSL_CERT_FILE"]} if "SSL_CERT_FILE" in os.environ else {}
        extra |= {
            "GIT_ALLOW_PROTOCOL": "http:https",
            **command.to_environment({**(settings or {}), **http_settings}),
        }
        try:
            stdout = await git_bytes(*args, extra=extra, stdin=stdin, bytes_max=LISTING_BYTES_MAX)
        except GitCommandError as error:
            reason = str(error).partition(" failed with exit code ")[2].partition(": ")[2] or str(error)
            reason = "the server rejected the token" if "could not read Username" in reason else reason
            raise GitCommandError(f"cannot fetch from {self.url}; check the address and the token: {reason}") from None
        return stdout.decode(errors="surrogateescape")

    async def _ls_remote(self, *options: str, patterns: Sequence[str] = ()) -> list[list[str]]:
        # Without `--git-dir`, git would use the settings of a repository around the current directory.
        listing = await self.run(f"--git-dir={os.devnull}", "ls-remote", *options, "--", self.url, *patterns)
        return [line.split("\t", 1) for line in listing.split("\n") if "\t" in line]

    async def read_default_branch(self) -> str:
        """Returns the short name of the remote's default branch; empty without commits. Raises GitCommandError."""
        targets = (value for value, name in await self._ls_remote("--symref", patterns=["HEAD"]) if name == "HEAD")
        return next((target.removeprefix("ref: refs/heads/") for target in targets if target.startswith("ref: ")), "")

    async def list_refs(self) -> dict[str, str]:
        """Returns the remote's branches and tags with their ids. Raises GitCommandError."""
        rows = await self._ls_remote("--heads", "--tags", "--refs")
        return {ref: value for value, ref in rows if ref.startswith(_PUBLIC) and is_ref_name(ref)}


class Mirror:
    """A local repository that copies the branches and tags of a remote repository. Methods raise GitError."""

    def __init__(self, process: Process, name: str, remote: Remote) -> None:
        self._process = process
        self._name = name
        self._remote = remote
        self._repositories = GitRepositories(process.data_dir)

    async def update(self, refs: Collection[str] | None, *, actor: str, options: Sequence[str] = ()) -> None:
        """Sets `refs` (None: all) to their values at the remote, and publishes `git.pushed` for each change.

        Branch and tag protections are not checked, because the remote has its own. After a crash, call it again with
        the same arguments to complete the update.
        """
        process = self._process
        repositories = self._repositories
        name = self._name
        await recovery.ensure_compared(process)
        if (await catalog.STORE.read(process)).get_repository(repositories.get_id(name)).archived:
            return
        event_publisher = PushEventPublisher(repositories, process.require_bus(), process.clock)
        async with (
            repositories.lock_for_writing(name) as path,
            FileLock(path / "sixfold" / "mirror").hold(process.clock),
        ):
            remote_refs = await self._remote.list_refs()
            local_refs = await asyncio.to_thread(repositories.list_refs, name)
            selected_refs = {
                ref
                for ref in (remote_refs.keys() | local_refs.keys() if refs is None else refs)
                if ref.startswith(_PUBLIC)
            }
            other_tags = _find_other_tags(selected_refs, remote_refs, local_refs)
            selected_refs |= other_tags
            changed_refs = {
                ref: remote_refs[ref]
                for ref in selected_refs & remote_refs.keys()
                if remote_refs[ref] != local_refs.get(ref)
            }
            deleted_refs = [
                ref
                for ref in local_refs.keys() - remote_refs.keys()
                if ref in selected_refs or _has_name_conflict(ref, changed_refs)
            ]
            await self._fetch(changed_refs.values())
            if deleted_refs:
                await event_publisher.prepare_deletion(name, deleted_refs, actor, options)
                await self._set_refs(dict.fromkeys(deleted_refs, reflog.NO_COMMIT), actor, options)
            await self._set_refs(changed_refs, actor, options)
            newest = max(changed_refs, key=bulk_push.to_version_key, default="")
            if other_tags and newest not in other_tags:
                # GitHub has no webhooks for a push of many tags. Those must not keep a later release from starting.
                await event_publisher.publish(name, other_tags)
            await event_publisher.publish(name, [*selected_refs, *deleted_refs])
        await packing.repack_if_needed(path, repositories.settings, repositories.clock_guard)

    async def fetch(self, refs: Collection[str], commits: Collection[str]) -> dict[str, str]:
        """Fetches `commits`, and the commits to which `refs` point in the remote repository. Changes no local ref.

        Returns the remote's object id for each of `refs` that exists there.
        """
        remote_refs = {ref: value for ref, value in (await self._remote.list_refs()).items() if ref in refs}
        async with self._repositories.lock_for_writing(self._name):
            await self._fetch([*remote_refs.values(), *commits])
        return remote_refs

    async def resolve_prefix(self, digits: str) -> str:
        """Returns the id of the local commit that starts with `digits`; empty unless there is exactly one."""
        if not digits:
            return ""
        # `git rev-parse DIGITS` would prefer a branch or a tag with that name.
        candidates = await self._repositories.run(self._name, "rev-parse", f"--disambiguate={digits}")
        object_lines = await self._repositories.run(self._name, "cat-file", "--batch-check", stdin=candidates)
        commits = [line.split()[0] for line in object_lines.decode().splitlines() if " commit " in line]
        return commits[0] if len(commits) == 1 else ""

    async def merge_base(self, commit: str, other: str | None) -> str:
        """Returns the newest commit that two commits share; empty if there is none."""
        try:
            return (await self._repositories.run(self._name, "merge-base", commit, other or "")).decode().strip()
        except GitCommandError:
            return ""

    async def pin_commit(self, name: str, commit: str) -> None:
        """Points a hidden ref to a commit, so that the commit is never removed."""
        async with self._repositories.lock_for_writing(self._name):
            await self._set_refs({f"{reflog.SERVER_REFS.rstrip('/')}/{name}": commit}, "", ())

    async def _fetch(self, ids: Collection[str]) -> None:
        """Fetches the git objects `ids` and all objects that they refer to. Git checks them like pushed objects."""
        if not ids:
            return
        path = self._repositories.path(self._name)
        settings = command.build_configuration(path, self._repositories.settings)
        checks = ("receive.fsck", "receive.unpackLimit")
        settings |= {"fetch" + key.removeprefix("receive"): settings[key] for key in settings if key.startswith(checks)}
        options = (
            "--quiet",
            "--no-tags",
            "--no-write-fetch-head",
            "--no-auto-gc",
            "--no-recurse-submodules",
            "--stdin",
        )
        oid_lines = "".join(f"{oid}\n" for oid in sorted(set(ids))).encode()
        await self._remote.run(
            f"--git-dir={path}", "fetch", *options, self._remote.url, settings=settings, stdin=oid_lines
        )

    async def _set_refs(self, values: Mapping[str, str], actor: str, options: Sequence[str]) -> None:
        if not values:
            return
        path = self._repositories.path(self._name)
        environment = command.build_serving_environment(
            path, self._repositories.settings, pusher=actor, options=options
        )
        packing.remove_stale_ref_locks(path, values, self._repositories.clock_guard)
        lines = "".join(f"update {ref}\0{value}\0\0" for ref, value in values.items()).encode(errors="surrogateescape")
        await git_bytes(
            f"--git-dir={path}", "update-ref", "--no-deref", "-z", "--stdin", extra=environment, stdin=lines
        )


def _find_other_tags(refs: set[str], remote_refs: Mapping[str, str], local_refs: Mapping[str, str]) -> set[str]:
    """Returns the remote's other new tags, if `refs` has a new tag.

    A server may report each tag of one push separately, in any order. They must be counted and sorted together.
    """
    new_tags = {ref for ref in remote_refs.keys() - local_refs.keys() if ref.startswith(bulk_push.TAGS)}
    return new_tags - refs if new_tags & refs else set()


def _has_name_conflict(ref: str, others: Collection[str]) -> bool:
    """Returns whether the name `ref` conflicts with one of `others`, as `a` does with `a/b`. Git cannot store both."""
    return any(other.startswith(f"{ref}/") or ref.startswith(f"{other}/") for other in others)
