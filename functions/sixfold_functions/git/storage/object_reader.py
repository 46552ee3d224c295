"""Reads objects with `git cat-file`, which reports an object's size before its content.

The size is checked first, because a push of a few kilobytes can unpack to gigabytes. dulwich parses the objects.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dulwich.errors import ObjectFormatException
from dulwich.objects import Blob, Commit, ObjectID, ShaFile, Tag, Tree

from sixfold_functions.git.storage.errors import GitCommandError, TooLargeError

OID = re.compile(r"[0-9a-f]{40}")
OBJECT_BYTES_MAX = 8 << 20
"""Maximum size of a commit, tag or tree object that is read. A tree with 200,000 entries has about 8 MiB."""
_TIME_ZONE = re.compile(rb"^((?:author|committer|tagger) [^>\n]*> \d+) .*", re.MULTILINE)


class ObjectReader:
    """Reads objects of a repository with `git cat-file --batch`, up to a size that the caller sets."""

    def __init__(self, child: subprocess.Popen[bytes]) -> None:
        self._child = child

    @classmethod
    @contextmanager
    def open(cls, repository: Path, environment: dict[str, str]) -> Iterator[ObjectReader]:
        """Runs `git cat-file` for `repository` during the `with` block."""
        # Ignore replace refs: with a pushed one, git would return a different object than the requested one.
        command = ["git", "--no-replace-objects", f"--git-dir={repository}", "cat-file", "--batch"]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment
        ) as child:
            try:
                yield cls(child)
            finally:
                child.kill()  # it may still be writing an object that is not needed

    def __getitem__(self, oid: ObjectID) -> ShaFile:
        return self.read(oid, OBJECT_BYTES_MAX)

    def read(self, oid: ObjectID, bytes_max: int) -> ShaFile:
        """Returns the git object with the id `oid`. Raises KeyError if it does not exist.

        Raises TooLargeError, without reading the content, if the object exceeds `bytes_max`. This reader cannot be used
        after that error.
        """
        if not OID.fullmatch(oid.decode("latin-1")):  # git would evaluate it as a revision expression
            raise KeyError(oid)
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        self._child.stdin.write(oid + b"\n")
        self._child.stdin.flush()
        head = self._child.stdout.readline().split()
        if len(head) == 2:  # the id, and "missing"
            raise KeyError(oid)
        exit_error = GitCommandError(
            f"git cat-file exited while it read {oid.decode()}; check that the machine has enough memory"
        )
        if not head:
            raise exit_error
        kind = head[1]
        size = int(head[2])
        if size > bytes_max:
            raise TooLargeError(f"{kind.decode()} {oid.decode()[:12]} has {size} bytes; expected at most {bytes_max}")
        data = self._child.stdout.read(size + 1)
        if len(data) <= size:
            raise exit_error
        try:
            return ShaFile.from_raw_string(_TYPES[kind], data[:-1], oid)
        except ObjectFormatException:  # a push accepts the malformed time zones that old histories have
            fields, gap, message = data[:-1].partition(b"\n\n")
            return ShaFile.from_raw_string(_TYPES[kind], _TIME_ZONE.sub(rb"\1 +0000", fields) + gap + message, oid)


_TYPES = {object_class.type_name: object_class.type_num for object_class in (Blob, Commit, Tag, Tree)}
