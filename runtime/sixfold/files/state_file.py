"""Small state files with a checksum, and a declared rule for a damaged one.

A file is one JSON object whose first member is the CRC-32 of everything after that member. The other members are the
fields of a struct; any other value is in the member `value`. Files have mode 0600, and writes are atomic and durable.

    PUBLISHED = StateFile("git/*/sixfold/published.json", PublishedState, on_damage="recreate")
    ID = StateFile("git/*/sixfold/id", str, on_damage="refuse", fix="restore it from a backup")

Name each declaration in `Capability.state_files`, or in `RUNTIME` below, so that `sixfold doctor --deep` reads its files.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Literal

import msgspec

from sixfold import errors
from sixfold.files import json_checksum, private_files

RUNTIME: tuple[str, ...] = (
    "sixfold.bus.kafka.state.store:FILE_STATE",
    "sixfold.clock_guard:FILE",
    "sixfold.network.credentials:RECORD",
    "sixfold.state.journal:CONTAINER_ENDS",
    "sixfold.state.journal:PARTITIONS",
    "sixfold.supervisor.formats:STAMP",
    "sixfold.supervisor.member_names:IDENTITY",
    "sixfold.network.zones:HOME_FILE",
    "sixfold.network.tls.settings:CA_SECRET",
)
"""`module:attribute` of the runtime's own state files."""


class DamagedFileError(errors.SixfoldError):
    """A stored file is not what was written. The message names the file, and says what to do."""

    def __init__(self, path: Path, reason: str, fix: str) -> None:
        super().__init__(f"{path} is damaged: {reason}; {fix}")
        self.path = path
        self.reason = reason
        self.fix = fix

    def __reduce__(self) -> tuple[type[DamagedFileError], tuple[Path, str, str]]:
        return type(self), (self.path, self.reason, self.fix)


@dataclass(frozen=True)
class StateFile[T]:
    """A kind of state file: where such files are, what they contain, and what happens if one is damaged."""

    pattern: str
    """Glob pattern of the files, relative to the data directory."""
    value_type: type[T]
    _: KW_ONLY
    on_damage: Literal["recreate", "refuse"]
    """`recreate`: `read` logs a warning and returns None, so the caller must be able to compute the content again.
    `refuse`: `read` raises DamagedFileError."""
    fix: str = "restore it from a backup"
    """With `refuse`: what the operator should do."""

    def read(self, path: Path) -> T | None:
        """Returns the content; None if the file does not exist. A damaged file is treated as `on_damage` says.

        Raises OSError if the file exists but cannot be read.
        """
        try:
            return self.verify(path)
        except FileNotFoundError, NotADirectoryError:
            return None
        except DamagedFileError as error:
            if self.on_damage == "refuse":
                raise
            import structlog  # slow, and git's credential helper reads state files

            structlog.get_logger().warning(
                "a file is damaged and will be re-created", action="file.damaged", path=str(path), reason=error.reason
            )
            return None

    def verify(self, path: Path) -> T:
        """Returns the content. Raises DamagedFileError whatever the rule is, and OSError."""
        return self.decode(path.read_bytes(), path)

    def write(self, path: Path, value: T, *, wipe: bool = False) -> None:
        """Creates or replaces the file; see `private_files.replace`. Raises PrivateFileError."""
        private_files.replace(path, self.encode(value), wipe=wipe)

    def create(self, path: Path, value: T) -> T:
        """Writes `value` unless the file has a content already, and returns the file's content.

        If several processes create the same file, the first one wins. Raises PrivateFileError and what `read` raises.
        """
        existing = self.read(path)
        if existing is not None:
            return existing
        if private_files.write_new(path, self.encode(value)):
            return value
        existing = self.read(path)
        if existing is not None:
            return existing
        self.write(path, value)  # replaces a damaged file
        return value

    def encode(self, value: T) -> bytes:
        """Returns the bytes of a file that contains `value`."""
        document = value if self._is_struct else {"value": value}
        return json_checksum.add(msgspec.json.encode(document))

    def decode(self, content: bytes, path: Path) -> T:
        """Returns the value in `content`, the bytes of the file at `path`. Raises DamagedFileError."""
        try:
            encoded = json_checksum.remove(content)
        except ValueError as error:
            raise DamagedFileError(path, str(error), self.fix) from None
        try:
            if self._is_struct:
                return msgspec.json.decode(encoded, type=self.value_type)
            document = msgspec.json.decode(encoded, type=dict[str, msgspec.Raw])
            return msgspec.json.decode(document["value"], type=self.value_type)
        except (msgspec.DecodeError, KeyError) as error:
            raise DamagedFileError(path, f"it has another format ({error})", self.fix) from error

    @property
    def _is_struct(self) -> bool:
        return hasattr(self.value_type, "__struct_fields__")
