"""A pushed object is read only after git has reported its size."""

from __future__ import annotations

import subprocess
import tracemalloc
from pathlib import Path

import pytest

from sixfold_functions.git.client import GitError, GitRepositories, git
from sixfold_functions.git.storage import command, working_copy

LARGE_BYTES = 64 << 20
"""Some 64 KB as they are pushed."""


def write(path: Path, kind: str, data: bytes) -> str:
    """Put an object into a repository as it is; its id."""
    argv = ["git", f"--git-dir={path}", "hash-object", "-w", "--literally", "--stdin", "-t", kind]
    completed = subprocess.run(argv, input=data, capture_output=True, check=True, env=command.build_base_environment())
    return completed.stdout.decode().strip()


def commit(path: Path, tree: str, message: bytes = b"") -> str:
    person = b"a <a@localhost> 0 +0000"
    return write(path, "commit", b"tree %s\nauthor %s\ncommitter %s\n\n%s" % (tree.encode(), person, person, message))


def entry(name: bytes, mode: bytes, oid: str) -> bytes:
    return mode + b" " + name + b"\0" + bytes.fromhex(oid)


@pytest.mark.slow
@pytest.mark.parametrize("large", ["file", "directory", "message"])
async def test_what_is_too_large_is_rejected_before_it_is_in_memory(
    large: str, web: Path, repositories: GitRepositories
) -> None:
    sizes = {"file": 0, "directory": 0, "message": 0, large: LARGE_BYTES}
    tree = entry(b"f" + b"0" * sizes["directory"], b"100644", write(web, "blob", bytes(sizes["file"])))
    commit_id = commit(web, write(web, "tree", tree), b"m" * sizes["message"])
    tracemalloc.start()
    try:
        with pytest.raises(GitError) as rejected:
            repositories.file("web", commit_id, "f")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < LARGE_BYTES / 8
    assert "bytes; expected at most" in str(rejected.value)


async def test_a_replace_ref_does_not_change_the_commit_that_is_read(web: Path, repositories: GitRepositories) -> None:
    true, false = (
        commit(web, write(web, "tree", entry(b"f", b"100644", write(web, "blob", text)))) for text in (b"1", b"2")
    )
    await git(f"--git-dir={web}", "update-ref", f"refs/replace/{true}", false)
    assert repositories.file("web", true, "f") == b"1"


@pytest.mark.parametrize(("limit", "most"), [("WORKING_COPY_BYTES_MAX", 2999), ("WORKING_COPY_FILES_MAX", 4)])
async def test_a_working_copy_that_is_too_large_is_rejected_before_it_is_written(
    web: Path, repositories: GitRepositories, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, most: int
) -> None:
    """One file in many places is many files on the disk, though it was pushed once."""
    directory = write(web, "tree", entry(b"f", b"100644", write(web, "blob", b"f" * 1000)))
    commit_id = commit(
        web, write(web, "tree", b"".join(entry(name, b"40000", directory) for name in (b"a", b"b", b"c")))
    )
    await repositories.checkout("web", commit_id, tmp_path / "whole")
    assert (tmp_path / "whole" / "c" / "f").stat().st_size == 1000
    monkeypatch.setattr(working_copy, limit, most)
    with pytest.raises(GitError, match="push fewer or smaller files"):
        await repositories.checkout("web", commit_id, tmp_path / "rejected")
    assert not (tmp_path / "rejected").exists()


@pytest.mark.parametrize(
    "attributes", ["ident", "eol=crlf", "working-tree-encoding=UTF-32", "ident eol=crlf working-tree-encoding=UTF-16"]
)
async def test_the_limit_of_a_working_copy_counts_what_attributes_add(
    web: Path, repositories: GitRepositories, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, attributes: str
) -> None:
    files = {b".gitattributes": f"[attr]grows {attributes}\nf* grows\n".encode(), b"f\n\xff": b"$Id$\n" * 1000}
    tree = b"".join(entry(name, b"100644", write(web, "blob", content)) for name, content in files.items())
    commit_id = commit(web, write(web, "tree", tree))
    await repositories.checkout("web", commit_id, tmp_path / "whole")
    written_bytes = sum(path.stat().st_size for path in (tmp_path / "whole").iterdir() if path.is_file())
    assert written_bytes > 6000
    monkeypatch.setattr(working_copy, "WORKING_COPY_BYTES_MAX", 4 * written_bytes)
    await repositories.checkout("web", commit_id, tmp_path / "allowed")
    monkeypatch.setattr(working_copy, "WORKING_COPY_BYTES_MAX", written_bytes - 1)
    with pytest.raises(GitError, match="push fewer or smaller files"):
        await repositories.checkout("web", commit_id, tmp_path / "rejected")
    assert not list((tmp_path / "rejected").glob("f*"))
