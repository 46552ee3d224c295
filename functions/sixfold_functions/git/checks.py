"""The checks of repositories that `sixfold doctor` runs, `problems` only with `--deep`. They change nothing."""

from __future__ import annotations

import contextlib
import hashlib
import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from sixfold.capability import Problem
from sixfold.concurrency.waits import Wait
from sixfold.files.state_file import DamagedFileError
from sixfold.process import Process
from sixfold_functions.git import catalog
from sixfold_functions.git.model.entries import PULL_REQUESTS
from sixfold_functions.git.pushes import lost_pushes, push_events
from sixfold_functions.git.storage import command, reflog, repositories

_ERROR_LINES_MAX = 5
_PACK_SUFFIXES = (".pack", ".idx", ".rev", ".bitmap")


def problems(data_dir: Path) -> Iterator[Problem]:
    """Finds damaged refs and objects in all repositories."""
    paths = sorted((data_dir / "git").glob("[!.]*.git"))
    with Wait("reading repositories") as wait:
        for count, path in enumerate(paths):
            wait.count(count, len(paths), f"done, now {path.name}")
            with contextlib.suppress(FileNotFoundError):  # deleted or renamed meanwhile
                file_problems = dict.fromkeys([*_check_head(path), *_check_refs(path), *_check_packs(path)])
                yield from file_problems
                if all(problem.is_warning for problem in file_problems):  # otherwise git would only repeat them
                    yield from _check_objects(path)


def _check_head(path: Path) -> Iterator[Problem]:
    head = path / "HEAD"
    content = os.fsdecode(head.read_bytes()) if head.exists() else ""
    if path.exists() and not content.startswith("ref: refs/heads/"):
        yield Problem(
            f"{head} is damaged: expected the name of a branch, found {content[:50]!r}", repositories.HEAD_FIX
        )
        return
    ref = content.removeprefix("ref: ").strip()
    with contextlib.suppress(DamagedFileError):  # `_check_refs` reports it
        if any((path / "logs" / "refs" / "heads").glob("*")) and not repositories.read_refs(path, [ref]):
            yield Problem(f"{head} names {ref!r}, which does not exist", repositories.HEAD_FIX, is_warning=True)


def _check_packs(path: Path) -> Iterator[Problem]:
    """Finds damaged packs and their indexes. Each ends with the SHA-1 of its content; `git fsck` may not name the file."""
    for file in sorted((path / "objects" / "pack").glob("pack-*")):
        with contextlib.suppress(FileNotFoundError):  # a repack has deleted it meanwhile
            if file.suffix in _PACK_SUFFIXES and not _has_valid_trailer(file):
                yield Problem(f"{file} is damaged: its checksum does not match", repositories.REPOSITORY_FIX)


def _has_valid_trailer(path: Path) -> bool:
    hasher = hashlib.sha1(usedforsecurity=False)
    with path.open("rb") as file:
        remaining_bytes = os.fstat(file.fileno()).st_size - hasher.digest_size
        while remaining_bytes > 0 and (chunk := file.read(min(remaining_bytes, 1 << 20))):
            hasher.update(chunk)
            remaining_bytes -= len(chunk)
        return file.read() == hasher.digest()


def _check_refs(path: Path) -> Iterator[Problem]:
    """Finds refs that cannot be read, and refs that were lost."""
    published = push_events.PublishedState()
    with contextlib.suppress(FileNotFoundError, DamagedFileError):
        published = push_events.PUBLISHED.verify(path / repositories.PUBLISHED_FILE)
    existing = {ref for ref, position in published.refs.items() if position.commit != reflog.NO_COMMIT}
    loose = {str(file.relative_to(path)) for file in (path / "refs").rglob("*") if file.is_file()}
    for ref in sorted(existing | loose):
        try:
            if not repositories.read_refs(path, [ref]) and ref not in loose:
                repositories.require_deleted(path, ref)
        except DamagedFileError as error:
            yield Problem(f"{error.path} is damaged: {error.reason}", error.fix)


def _check_objects(path: Path) -> Iterator[Problem]:
    """Runs `git fsck`, which reads all objects and follows all refs."""
    result = _run_fsck(path)
    if result.returncode:
        result = _run_fsck(path)  # a repack may have moved objects meanwhile
    if result.returncode and path.exists():
        lines = dict.fromkeys([*result.stderr.splitlines(), *result.stdout.splitlines()])
        details = ", ".join([line for line in lines if not line.startswith("notice:")][:_ERROR_LINES_MAX])
        yield Problem(f"{path} is damaged, git says: {details}", repositories.REPOSITORY_FIX)


def _run_fsck(path: Path) -> subprocess.CompletedProcess[str]:
    arguments = ["git", f"--git-dir={path}", "fsck", "--full", "--no-dangling", "--no-reflogs", "--no-progress"]
    environment = command.build_base_environment()
    return subprocess.run(arguments, env=environment, capture_output=True, text=True, errors="replace", check=False)


async def check_pushes(process: Process) -> AsyncIterator[Problem]:
    """Finds the pushes, renames and deletions that the bus has, and that `recovery.py` could not repeat."""
    if not await process.require_bus().topics([catalog.STORE.topic.name]):
        return
    git_catalog = await catalog.STORE.read(process)
    store = repositories.GitRepositories(process.data_dir)
    for name in store.names():
        repository_id = repositories.REPOSITORY_ID.read(store.path(name) / "sixfold" / "id") or ""
        if repository_id in git_catalog.deleted_ids:
            fix = f"sixfold git delete {name}; to keep it without its protections, run `sixfold git archive --undo {name}`"
            yield Problem(f"repository '{name}' was deleted, but a restore has brought it back", fix)
        elif (stored_name := git_catalog.get_repository(repository_id).name) not in ("", name):
            fix = f"sixfold git rename {name} {stored_name}"
            yield Problem(f"repository '{name}' was last named '{stored_name}'", fix, is_warning=True)
        file = store.path(name) / lost_pushes.FILE
        for push in lost_pushes.LOST_PUSHES.read(file) or ():
            pull = git_catalog[PULL_REQUESTS].get(push.pull_request_id)
            if not (pull and pull.merged):
                cure = f"merge pull request {pull.id} again" if pull else "push it again from a clone that has it"
                yield Problem(
                    f"repository '{name}' has lost {push.commit}, which {push.pusher or 'a user'} pushed to {push.ref}",
                    f"{cure}; to accept all losses of this repository, delete {file}",
                )
