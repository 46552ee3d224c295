"""The place of this machine in a system of several zones, and the secret that the zones share.

One zone is the home zone. It has all data that is on one disk only, such as repositories. The other zones run only what
needs no such data. The role can move to another zone. docs/operations/zones.md describes this for users.
"""

from __future__ import annotations

import os
import re
import secrets
import stat
from pathlib import Path

from sixfold import errors
from sixfold.files import private_files
from sixfold.files.state_file import StateFile

HOME_URL = "SIXFOLD_HOME_URL"
"""URL of the gateway of the first home zone. Set it in all other zones. It stays when another zone takes over."""
SECRET_FILE = "SIXFOLD_ZONE_SECRET_FILE"  # noqa: S105 (the name of a variable that holds a path)
"""File with the secret that all zones share. Set it in each zone. The home zone creates the file if it is missing."""
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
SECRET_CHARS_MIN = 32
HOME_FILE = StateFile("members/_home-url", str, on_damage="recreate")
"""The result of `get_home_url`, as the supervisor has last read it from the bus. No backup has it."""
_ZONE = "SIXFOLD_ZONE"


def is_multi_zone() -> bool:
    """Whether the system runs in several zones."""
    return bool(os.environ.get(SECRET_FILE) or get_first_home_url())


def get_home_url(data_dir: Path) -> str:
    """Returns the gateway URL of the home zone, which is the zone that holds the data that is not replicated.

    The result is empty in the home zone itself, and in a system with only one zone. Raises OSError.
    """
    url = HOME_FILE.read(data_dir / HOME_FILE.pattern)
    return get_first_home_url() if url is None else url


def set_home_url(data_dir: Path, url: str) -> None:
    """Stores the URL of the home zone; an empty one if this is the home zone. Raises PrivateFileError."""
    path = data_dir / HOME_FILE.pattern
    if HOME_FILE.read(path) != url:
        private_files.make_directory(path.parent)
        HOME_FILE.write(path, url)


def get_first_home_url() -> str:
    """Like `get_home_url`, for the zone that had the role first. Volumes and databases without zones stay there."""
    return os.environ.get(HOME_URL, "").rstrip("/")


def get_name() -> str:
    """Name of this zone; empty in a system of one zone."""
    return os.environ.get(_ZONE, "") if is_multi_zone() else ""


def format_local_note() -> str:
    """Returns the sentence that ends the output of a command for this machine only; empty in a system of one zone."""
    return f" This applies only to zone {get_name()}; repeat it in the others." if is_multi_zone() else ""


def check(bus_url: str) -> None:
    """Checks the environment variables of a system with several zones, and that its bus is Kafka. Raises UsageError."""
    if not is_multi_zone():
        return
    if not bus_url.startswith("kafka:"):
        raise errors.UsageError(f"several zones need Kafka, found the bus {bus_url}; add --bus kafka://HOST:PORT")
    if not NAME.fullmatch(get_name()):
        raise errors.UsageError(
            f"{_ZONE}={get_name()[:80]}: expected the name of this zone, such as b; set it in each zone"
        )
    if not os.environ.get(SECRET_FILE):
        raise errors.UsageError(f"{HOME_URL} is set, but {SECRET_FILE} is not; name a copy of the home zone's file")
    url = get_first_home_url()
    if url and not re.fullmatch(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?", url):
        raise errors.UsageError(f"{HOME_URL}: expected http://HOST:PORT or https://HOST:PORT, with nothing after it")


def prepare() -> None:
    """In the first home zone, creates the file with the secret that all zones share, unless it exists.

    Does nothing in other zones, or if there is only one. Raises UsageError if the file cannot be used.
    """
    if not is_multi_zone() or get_first_home_url():
        return
    path = Path(os.environ[SECRET_FILE])
    if not path.exists():
        if not path.parent.exists():
            private_files.make_directory(path.parent)
        private_files.write_new(path, f"{secrets.token_urlsafe(32)}\n".encode())
    read_secret()


def read_secret() -> bytes:
    """Reads the secret that all zones share from the file in SIXFOLD_ZONE_SECRET_FILE. Raises UsageError.

    The file may be readable by its Unix group, because Kubernetes mounts secrets that way.
    """
    path = Path(os.environ.get(SECRET_FILE, ""))
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
        content = path.read_bytes().strip()
    except OSError as error:
        raise errors.UsageError(
            f"{SECRET_FILE}: cannot read {path} ({error.strerror}); copy the home zone's file there"
        ) from error
    if mode & 0o027:
        raise errors.UsageError(f"{path} has mode {mode:04o}, expected 0600: chmod 600 {path}")
    if len(content) < SECRET_CHARS_MIN:
        raise errors.UsageError(
            f"{path} has {len(content)} characters, expected at least {SECRET_CHARS_MIN} random ones; "
            "make them with: openssl rand -base64 32"
        )
    return content
