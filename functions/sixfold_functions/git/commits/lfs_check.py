"""Rejects new commits whose Git LFS objects were not uploaded. All calls block.

Most packs have no object of a pointer's size. This is read from the pack's headers, so they need no git process.

Sources: git's `gitformat-pack`; git-lfs, `docs/spec.md` and `git-lfs-config`.
"""

from __future__ import annotations

import functools
import mmap
import tempfile
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from sixfold_functions.git import client
from sixfold_functions.git.storage import lfs
from sixfold_functions.git.storage.object_database import OBJECT_BYTES_MAX, Commit, ObjectDatabase

SKIP_OPTION = "lfs.allowincompletepush"
"""The push option that turns the check off. It has the name of git-lfs's own setting."""
_POINTER_SIZES = range(126, 145)
"""The sizes in bytes of what `lfs.parse_pointer` accepts."""
_BLOB = 3
_OFFSET_DELTA = 6
_REF_DELTA = 7
_DELTA_BYTES_MAX = 2 * _POINTER_SIZES.stop
"""A larger delta makes an object that is larger than a pointer."""
_OBJECTS_PER_COMMAND = 1000
_TIPS_MAX = 10
_SERVER_SETTINGS = r"^(lfs\.(push)?url|remote\..*\.lfsurl)$"


def require_objects(objects: ObjectDatabase, quarantine: Path, tips: Mapping[str, str]) -> None:
    """Raises LfsObjectError if a new commit adds a file that LFS tracks, and its object is missing.

    `quarantine` has the packs with the new objects, and `tips` maps the changed refs to their new values. A ref is not
    checked if its `.lfsconfig`, or that of the default branch, names an LFS server.
    """
    missing = {}
    for blob in _list_candidates(quarantine):
        pointer = lfs.parse_pointer(objects.read_blob(blob, OBJECT_BYTES_MAX) or b"")
        if pointer and not objects.lfs.has(objects.path, *pointer):
            missing[blob] = pointer[0]
    if not missing:
        return
    try:
        for commit, blobs in _find_files(objects, _list_checked_commits(objects, tips), list(missing)):
            if paths := _filter_tracked(objects, commit, blobs):
                raise _missing_error(f"{missing[blobs[paths[0]]][:12]} of {paths[0][:200]!r} in commit {commit[:12]}")
    except client.TooLargeError:  # the history is too large to find the file
        raise _missing_error(min(missing.values())[:12]) from None


def _missing_error(description: str) -> client.LfsObjectError:
    return client.LfsObjectError(
        f"the LFS object {description} was not uploaded to this repository; in a clone, run "
        "`git lfs fetch --all OLD_REMOTE` and `git lfs push --all REMOTE`, and try again. "
        f"If the object is lost, push with `-o {SKIP_OPTION}`."
    )


def _list_candidates(quarantine: Path) -> Iterator[str]:
    """Yields the ids of the objects that can be pointers. Git has checked the packs."""
    from dulwich.object_format import SHA1
    from dulwich.pack import load_pack_index  # large, and an idle system does not need it

    for index_path in quarantine.glob("pack/*.idx"):
        index = load_pack_index(index_path, SHA1)
        try:
            with (
                index_path.with_suffix(".pack").open("rb") as file,
                mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as pack,
            ):
                yield from (oid.hex() for oid, offset, _ in index.iterentries() if _may_be_pointer(pack, offset))
        finally:
            index.close()


def _may_be_pointer(pack: mmap.mmap, offset: int) -> bool:
    kind = pack[offset] >> 4 & 7
    if kind not in (_BLOB, _OFFSET_DELTA, _REF_DELTA):
        return False
    header, offset = _read_varint(pack, offset)
    size = header >> 7 << 4 | header & 15  # without the three bits of the type
    if kind == _BLOB:
        return size in _POINTER_SIZES
    if size > _DELTA_BYTES_MAX:
        return False
    offset = offset + 20 if kind == _REF_DELTA else _read_varint(pack, offset)[1]
    delta = zlib.decompressobj().decompress(pack[offset : offset + 2 * _DELTA_BYTES_MAX], 20)
    _, position = _read_varint(delta, 0)  # the size of the base
    return _read_varint(delta, position)[0] in _POINTER_SIZES


def _read_varint(data: mmap.mmap | bytes, offset: int) -> tuple[int, int]:
    """Returns the number at `offset` and the offset after it."""
    value = shift = 0
    for byte in data[offset : offset + 10]:
        value |= (byte & 127) << shift
        shift += 7
        if byte < 128:
            break
    return value, offset + shift // 7


def _list_checked_commits(objects: ObjectDatabase, tips: Mapping[str, str]) -> list[Commit]:
    """Returns the commits of `tips` whose LFS objects belong on this server."""

    @functools.cache
    def has_server_setting(blob: str) -> bool:
        options = ("--no-includes", "--blob", blob, "--get-regexp", _SERVER_SETTINGS)
        return objects.git("config", *options, codes=range(256))[0] == 0

    def has_other_server(commit: Commit | None) -> bool:
        entry = commit and objects.entry(commit.tree, ".lfsconfig")
        return entry is not None and has_server_setting(entry.oid)

    default_ref = (objects.path / "HEAD").read_text(errors="replace").strip().removeprefix("ref: ")
    # A new repository adopts `master` as its default branch after the push.
    default = objects.resolve(tips.get(default_ref, "HEAD")) or objects.resolve(tips.get("refs/heads/master", "HEAD"))
    if has_other_server(default):
        return []
    commits = map(objects.resolve, dict.fromkeys(tips.values()))
    return [commit for commit in commits if commit and not has_other_server(commit)]


def _find_files(objects: ObjectDatabase, tips: list[Commit], blobs: list[str]) -> Iterator[tuple[str, dict[str, str]]]:
    """Yields each new commit that adds some of `blobs`, with the blobs by their paths."""
    if not tips:
        return
    revisions = "".join(f"{tip.oid}\n" for tip in tips).encode()
    for start in range(0, len(blobs), _OBJECTS_PER_COMMAND):
        batch = set(blobs[start : start + _OBJECTS_PER_COMMAND])
        options = ["--format=%H", "--raw", "-z", "-m", "--root", "--no-abbrev", "--no-renames"]
        options += [f"--find-object={blob}" for blob in batch]
        _, output = objects.git("log", *options, "--stdin", "--not", "--all", stdin=revisions)
        files = defaultdict[str, dict[str, str]](dict)
        commit = ""
        fields = iter(output.decode(errors="surrogateescape").split("\0"))
        for field in fields:
            if not field.lstrip().startswith(":"):
                commit = field.strip()
                continue
            _, mode, _, blob, _ = field.split()
            path = next(fields)
            if blob in batch and mode.startswith("100"):
                files[commit][path] = blob
        yield from files.items()
        # A later commit may have added the attribute.
        added = {file for commit_files in files.values() for file in commit_files.items()}
        for tip in tips[:_TIPS_MAX]:
            entries = ((path, blob, objects.entry(tip.tree, path)) for path, blob in added)
            yield tip.oid, {path: blob for path, blob, entry in entries if entry and entry.oid == blob}


def _filter_tracked(objects: ObjectDatabase, commit: str, paths: Collection[str]) -> list[str]:
    """Returns those of `paths` that have the attribute `filter=lfs` in a commit."""
    with tempfile.TemporaryDirectory(prefix="sixfold-index-") as directory:
        index = {"GIT_INDEX_FILE": f"{directory}/index"}
        objects.git("read-tree", commit, extra=index)
        names = "".join(f"{path}\0" for path in paths).encode(errors="surrogateescape")
        _, output = objects.git("check-attr", "-z", "--stdin", "--cached", "filter", stdin=names, extra=index)
    fields = output.decode(errors="surrogateescape").split("\0")[:-1]
    return [path for path, value in zip(fields[::3], fields[2::3], strict=True) if value == "lfs"]
