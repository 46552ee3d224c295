"""Finds the ref updates of a repository that are not published yet, from git's reflogs. Does no I/O.

Git appends to a ref's reflog while it holds the ref's lock, so the reflog has every update by git in order. A crash
between an update and its event therefore loses nothing.

Git writes the line just before it changes the ref. After a crash, the last line can describe an update that did not
happen. Such a line is detected and skipped: the ref's value, or the next line, does not continue from it.
"""

from __future__ import annotations

import hashlib
import re
import urllib.parse
from collections.abc import Sequence

import msgspec

from sixfold_events.unique_ids import NO_PRINCIPAL, PrincipalId

NO_COMMIT = "0" * 40
SERVER_REFS = "refs/sixfold/"
"""Prefix of the refs that the server keeps for itself. Clients neither see nor change them, and they have no events."""
NAME = re.compile(r"[A-Za-z0-9_.-]{1,100}")
"""CodeCommit's rule for repository names."""
_LINE = re.compile(rb"([0-9a-f]{40}) ([0-9a-f]{40}) (.*) <([^>]*)> (\d+) [+-]\d{4}(?:\t.*)?", re.DOTALL)
_ESCAPED_IN_NAME = re.compile(r"""[%<>]|[.,:;"'\\]$""")
_ID_DOMAIN = ".localhost"
_OPTIONS = re.compile(rb"options\+((?:[0-9a-f]{2})+)@.*")


class PublishedPosition(msgspec.Struct, frozen=True):
    """How far the updates of a git ref have been published as events: a position in the ref's reflog."""

    commit: str = NO_COMMIT
    """Value of the ref after the last published update."""
    log_bytes: int = 0
    """Number of bytes of the ref's reflog that are published."""
    update_count: int = 0
    """Number of published updates. It distinguishes the event ids of identical updates."""
    log_id: int = 0
    """Checksum of the reflog's first line; 0 if unknown. It tells a reflog that lost lines from a new one."""


class ReflogLine(msgspec.Struct, frozen=True):
    """A line of a reflog."""

    old: str
    new: str
    pusher: str
    at_ms: int
    end: int
    """Offset of the end of this line in the file."""
    options: tuple[str, ...] = ()
    pusher_id: PrincipalId = NO_PRINCIPAL


class RefUpdate(msgspec.Struct, frozen=True):
    """An update of a ref from commit `old` to commit `new`."""

    ref: str
    old: str
    new: str
    pusher: str
    at_ms: int
    index: int
    """Index of this update among all updates of the ref, starting at 0."""
    options: tuple[str, ...] = ()
    pusher_id: PrincipalId = NO_PRINCIPAL


def check_name(name: str) -> str:
    """Returns an error message if `name` is not a valid repository name, otherwise an empty string."""
    if not NAME.fullmatch(name):
        return f"{name[:120]!r} is not a valid repository name; expected 1 to 100 letters, digits, '.', '_' or '-'"
    if name.startswith((".", "-")):
        return f"{name!r} is not a valid repository name; it must not start with {name[0]!r}"
    if name.lower().endswith((".git", ".lock")):
        return f"{name!r} is not a valid repository name; remove the suffix {name[name.rindex('.') :]!r}"
    return ""


def encode_name(pusher: str) -> str:
    """Encodes a pusher as the name of git's committer. Git would remove angle brackets, and punctuation at the end."""
    return _ESCAPED_IN_NAME.sub(lambda match: f"%{ord(match[0]):02X}", pusher)


def encode_address(options: Sequence[str], pusher_id: PrincipalId) -> str:
    """Encodes the options of a push and the pusher's id as an email address, for git's committer.

    The address is the only free text that `git receive-pack` writes to the reflog, so both are kept in it.
    """
    mailbox = f"options+{msgspec.json.encode(options).hex()}" if options else "sixfold"
    return f"{mailbox}@{pusher_id}{_ID_DOMAIN}" if pusher_id else f"{mailbox}@localhost"


def _decode_pusher_id(address: bytes) -> PrincipalId:
    domain = address.decode(errors="replace").rpartition("@")[2]
    return PrincipalId(domain.removesuffix(_ID_DOMAIN)) if domain.endswith(_ID_DOMAIN) else NO_PRINCIPAL


def _decode_options(address: bytes) -> tuple[str, ...]:
    match = _OPTIONS.fullmatch(address)
    try:
        return msgspec.json.decode(bytes.fromhex(match[1].decode()), type=tuple[str, ...]) if match else ()
    except ValueError:
        return ()


def parse_log(data: bytes, start: int = 0) -> list[ReflogLine]:
    """Parses the complete lines of a reflog. `start` is the offset of `data` in its file.

    An incomplete last line is ignored.
    """
    lines = []
    for raw in data.splitlines(keepends=True):
        start += len(raw)
        match = _LINE.fullmatch(raw.rstrip(b"\n"))
        if match and raw.endswith(b"\n"):
            old, new, name = (group.decode(errors="replace") for group in match.groups()[:3])
            pusher = urllib.parse.unquote(name)
            options = _decode_options(match[4])
            pusher_id = _decode_pusher_id(match[4])
            lines.append(ReflogLine(old, new, pusher, int(match[5]) * 1000, start, options, pusher_id))
    return lines


def find_unpublished_updates(
    ref: str,
    published_position: PublishedPosition,
    current: str,
    before: str | None,
    lines: Sequence[ReflogLine],
    now_ms: int,
) -> tuple[list[RefUpdate], PublishedPosition]:
    """Returns the unpublished updates of `ref`, oldest first, and the position to store after publishing them.

    `published_position` is the position up to which updates are already published, and `lines` has the reflog's lines
    after it. `before` is the ref's value that the reflog shows at that position; None if the reflog was replaced, for
    example after a deletion. `current` is the ref's value (NO_COMMIT if the ref does not exist), read before the
    reflog.
    """
    updates: list[RefUpdate] = []
    position = published_position.commit

    def advance(new: str, line: ReflogLine | None = None) -> None:
        nonlocal position
        if new != position:
            index = published_position.update_count + len(updates)
            if line is None:
                updates.append(RefUpdate(ref, position, new, "", now_ms, index))
            else:
                updates.append(
                    RefUpdate(ref, position, new, line.pusher, line.at_ms, index, line.options, line.pusher_id)
                )
            position = new

    applied_lines = [] if current == NO_COMMIT else _filter_applied(lines, current)
    if before is None and applied_lines and applied_lines[0].old != NO_COMMIT:
        # The reflog was rewritten: its lines up to the last published value are already published.
        published = max(
            (index for index, line in enumerate(applied_lines) if line.new == published_position.commit), default=-1
        )
        applied_lines = applied_lines[published + 1 :]
    read_bytes = published_position.log_bytes if before is not None else 0
    if current == NO_COMMIT:
        read_bytes = 0  # git deletes the reflog together with the ref
    for line in applied_lines:
        advance(line.old)  # fills a gap: the reflog was deleted with the ref, or lost its end in a power failure
        advance(line.new, line)
        read_bytes = line.end
    advance(current)
    return updates, PublishedPosition(position, read_bytes, published_position.update_count + len(updates))


def _filter_applied(lines: Sequence[ReflogLine], current: str) -> list[ReflogLine]:
    """Returns the reflog lines whose update really happened, up to the last one that sets the ref to `current`.

    An earlier update happened if its new value is the old value of the next line.
    """
    last = max((index for index, line in enumerate(lines) if line.new == current), default=-1)
    return [line for index, line in enumerate(lines[: last + 1]) if index == last or lines[index + 1].old == line.new]


def derive_event_id(repository_id: str, update: RefUpdate) -> str:
    """Returns the id for the event that reports the ref update `update`. The same update always gets the same id."""
    text = f"git.pushed\0{repository_id}\0{update.ref}\0{update.index}\0{update.old}\0{update.new}"
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
