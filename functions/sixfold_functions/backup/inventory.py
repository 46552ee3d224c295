"""Which files of the data directory are backed up, and in which order. Does no I/O.

Everything is backed up unless it is named here, so the files of other packages' services are included.
docs/reference/system.md gives the reason for each exception.
"""

from __future__ import annotations

import re

_EXCLUDED = re.compile(
    r"""
    # backed up in another way
      bus | kms | volume | backups | volume-[^/]*
    # belong to one machine or one run
    | backup | run | logs | members | handling | tables | tls | restoring | lost\+found | [^/]*\.log
    | \.?(system|gateway|clock)\.json[^/]* | deploy/(instances|balancers) | pipeline/(scratch|caches)
    | serverless/(installed|launches|data) | release-exports
    | pipeline/builds/[^/]+/(?!(log|tests\.json|result\.json)$)[^/]+
    # a database is rebuilt from its volume
    | mysql
    # locks and unfinished work
    | [^/]*\.lock | deploy\.locks | git/.*\.lock | git/\.ssh/(lock|server\.json) | git/[^/]+/sixfold/lock
    | git/\.(creating|deleted)-[^/]* | (.*/)?\.partial-[^/]*
    | git/[^/]+/objects/(.*/)?(tmp_|\.tmp-|incoming-)[^/]* | git/[^/]+/objects/pack/[^/]*\.keep
    """,
    re.VERBOSE | re.DOTALL,
)
_IMMUTABLE = re.compile(r"git/[^/]+/objects/([0-9a-f]{2}/.*|pack/pack-[0-9a-f]+\.(pack|idx))")
_RENAMES_ONLY = re.compile(r"audit|artifacts(/.*)?|git/[^/]+/(objects|refs)(/.*)?|pipeline/builds/[^/]+")
_REPACKED = re.compile(r"git|git/[^/]+/objects")
_BUILD = re.compile(r"pipeline/builds/[^/]+")
_REPOSITORY = re.compile(r"git/[^/]+\.git")
_RANKS = {"logs": -1, "info": -1, "packed-refs": 1, "git": 1, "objects": 2, "artifacts": 2, "owners": -1}
PUBLISHED = "sixfold/published.json"
"""The file in a repository that records which pushes have a published event. It is read before the bus, so the gateway
of a restored system publishes each push event that the restored bus lacks."""


def is_excluded(path: str) -> bool:
    """Whether the file or directory at `path`, relative to the data directory, is not copied."""
    return _EXCLUDED.fullmatch(path) is not None


def is_immutable(path: str) -> bool:
    """Whether the name of the file is a digest of its content. Not so for an artifact, which an upload can repair."""
    return _IMMUTABLE.fullmatch(path) is not None


def changes_by_renames_only(directory: str) -> bool:
    """Whether files in `directory` change only by renames, so that each change updates the directory's modification time."""
    return _RENAMES_ONLY.fullmatch(directory) is not None


def has_moving_content(directory: str) -> bool:
    """Whether `git repack` or the renaming of a repository can move data within `directory` while the backup reads it."""
    return _REPACKED.fullmatch(directory) is not None


def sort_for_reading(directory: str, names: set[str]) -> list[str]:
    """Sorts the names in a directory so that each file is read before the files that it refers to.

    A reflog comes before its ref, a commit graph before its commits, loose refs before packed ones, refs
    before objects, loose objects before packs, and all of them before artifacts, which include LFS objects. A build is
    left out until it has ended.
    """
    if _BUILD.fullmatch(directory) and "result.json" not in names:
        return []
    # These may be created after the directory was listed, and before the refs are read.
    if _REPOSITORY.fullmatch(directory):
        late = {"packed-refs"}
    elif directory:
        late = set()
    else:
        late = {"artifacts"}
    return sorted(names | late, key=lambda name: (_RANKS.get(name, 0), name))
