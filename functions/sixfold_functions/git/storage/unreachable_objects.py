"""Finds the unreachable objects of a repository, and replaces its pack by one without them.

`git gc` cannot do this. It measures the age of an object from its creation, not from the loss of its last ref, it has
no lock against writers, and it shortens the reflogs, into which `push_events.py` keeps offsets.

Every object that stays keeps all objects that it refers to, also after a crash: they are all in one pack, which is
deleted in one step. So a ref can be set to any commit that exists.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from sixfold.concurrency.tasks import shield
from sixfold.machine import platform
from sixfold_functions.git.settings import GitSettings
from sixfold_functions.git.storage import packing, reflog

_UNREACHABLE = re.compile(r"^unreachable \w+ ([0-9a-f]{40})$", re.MULTILINE)
_LOGGED_IDS = re.compile(rb"^([0-9a-f]{40}) ([0-9a-f]{40}) ", re.MULTILINE)


class Snapshot(NamedTuple):
    """The refs and packs of a repository. Each push, merge and commit of the API changes one of them."""

    refs: dict[str, str]
    packs: frozenset[str]
    """Their file names, without a suffix."""


async def take_snapshot(repository: Path, settings: GitSettings) -> Snapshot:
    """Reads the refs and lists the packs. Raises GitCommandError."""
    packs = await asyncio.to_thread(_list_packs, repository / "objects" / "pack")
    listing = await packing.run_git(repository, settings, "for-each-ref", "--format=%(refname) %(objectname)")
    rows = (line.rpartition(" ") for line in listing.split("\n") if line)
    return Snapshot({ref: oid for ref, _, oid in rows}, packs)


def _list_packs(directory: Path) -> frozenset[str]:
    return frozenset(file.stem for file in directory.glob("pack-*.pack") if file.with_suffix(".idx").exists())


async def list_unreachable(repository: Path, settings: GitSettings) -> set[str]:
    """Returns the ids of the objects that no ref leads to. Raises GitCommandError if the repository is damaged."""
    options = ("--connectivity-only", "--unreachable", "--no-reflogs", "--no-progress")
    return set(_UNREACHABLE.findall(await packing.run_git(repository, settings, "fsck", *options)))


async def list_reachable(repository: Path, settings: GitSettings, roots: Iterable[str]) -> set[str]:
    """Returns the objects `roots` and all that they lead to. May omit those that a ref leads to."""
    arguments = ("rev-list", "--objects", "--no-object-names", "--stdin", "--not", "--all")
    return set((await packing.run_git(repository, settings, *arguments, lines=roots)).split())


def list_logged_tips(repository: Path) -> set[str]:
    """Returns the last value in the reflog of each ref. An operator restores a lost ref from it."""
    logs = (reflog.parse_log(file.read_bytes()) for file in _list_files(repository / "logs" / "refs"))
    return {lines[-1].new for lines in logs if lines}


def _list_files(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file()]


async def write_pack(repository: Path, settings: GitSettings, roots: Iterable[str], directory: Path) -> None:
    """Writes a pack into `directory`, with the objects that the refs and `roots` lead to. Raises GitCommandError."""
    options = ("--quiet", "--revs", "--all", "--non-empty", "--delta-base-offset", "--write-bitmap-index")
    await packing.run_git(repository, settings, "pack-objects", *options, str(directory / "pack"), lines=roots)


async def replace_pack(repository: Path, old_pack: str, directory: Path, pruned: Collection[str]) -> None:
    """Replaces `old_pack` by the pack in `directory`, which lacks the objects `pruned`.

    The caller must exclude writers. Readers continue: git looks for new packs when it misses one.
    """
    task = asyncio.create_task(asyncio.to_thread(_replace_pack, repository, old_pack, directory, pruned))
    try:
        await shield(task)
    finally:
        await asyncio.wait([task])  # after a cancellation, the caller's locks must outlast the thread


def _replace_pack(repository: Path, old_pack: str, directory: Path, pruned: Collection[str]) -> None:
    _clear_reflogs(repository, pruned, directory / "reflog")
    (repository / "objects" / "info" / "commit-graph").unlink(missing_ok=True)  # git believes that its commits exist
    packs = repository / "objects" / "pack"
    new_files = sorted(directory.glob("pack-*"), key=lambda file: file.suffix == ".idx")
    for file in new_files:
        file.rename(packs / file.name)  # the index last, because git finds a pack by it
    platform.sync_path(packs)
    if any(file.stem == old_pack for file in new_files):
        return
    # The content first: no repack would find it without its index.
    for file in sorted(packs.glob(f"{old_pack}.*"), key=lambda file: file.suffix != ".pack"):
        file.unlink()
    platform.sync_path(packs)


def _clear_reflogs(repository: Path, pruned: Collection[str], draft: Path) -> None:
    """Replaces the ids `pruned` by zeros in all reflogs, or `git fsck` would report them. Each line keeps its offset."""

    def clear_ids(match: re.Match[bytes]) -> bytes:
        oids = map(bytes.decode, match.groups())
        return "".join(f"{reflog.NO_COMMIT if oid in pruned else oid} " for oid in oids).encode()

    for file in _list_files(repository / "logs"):
        content = file.read_bytes()
        cleared = _LOGGED_IDS.sub(clear_ids, content)
        if cleared != content:
            draft.write_bytes(cleared)
            platform.sync_path(draft)
            os.replace(draft, file)
            platform.sync_path(file.parent)
