"""Re-encryption: rewrites full segments under the current data key, one by one, while the node runs.

The new file is written next to the old one, checked, synced and renamed to the old name. Then the folder is synced.
After a crash, the name belongs to the old or the new file, and both are complete. An unfinished new file is deleted at
the next start. Both files show the same data at the same positions.
"""

from __future__ import annotations

import errno
import zlib
from collections.abc import Generator, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold_functions.volume import disk
from sixfold_functions.volume.disk import Disk, File
from sixfold_functions.volume.encryption.file_cipher import Envelope
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.storage import frames, segment_cipher, segment_log
from sixfold_functions.volume.storage.segment_cipher import SegmentCipher

# Segments in a node's folder and their data keys. They can be listed without a key.


class Held(NamedTuple):
    """A segment file of a node, and the data key under which it is encrypted."""

    segment: int
    """Segment number."""
    size: int
    """Bytes on the disk."""
    envelope: Envelope | None
    """None for an unencrypted file."""
    reencrypt: bool = False
    """Whether older files were to be re-encrypted when this segment was started."""


def segments(disk: Disk, folder: Path) -> list[Held]:
    """Lists the segment files in `folder` with their sizes and data keys, in order. Raises OSError.

    Files whose header cannot be read are left out.
    """
    found = []
    for name in disk.names(folder):
        if name.endswith(frames.SUFFIX) and name[: -len(frames.SUFFIX)].isdigit():
            file = disk.open(folder / name)
            try:
                about = segment_cipher.about_of(segment_cipher.first_frame(file))
                if about is not None:
                    found.append(Held(int(name[: -len(frames.SUFFIX)]), file.size(), about.envelope, about.reencrypt))
            finally:
                file.close()
    return found


def envelopes(held: Iterable[Held]) -> list[Envelope]:
    """Returns one key header for each distinct data key that encrypts a segment file in `held`."""
    return list({each.envelope.data_key: each.envelope for each in held if each.envelope is not None}.values())


def stale(held: Sequence[Held], data_key: bytes) -> list[Held]:
    """Returns those of the segment files `held` that are not encrypted with `data_key`.

    `data_key` is given in its encrypted form.
    """
    return [each for each in held if each.envelope is None or each.envelope.data_key != data_key]


NEW = ".new"
SYNC_BYTES = 4 * 1024 * 1024
"""Number of bytes after which the new file is synced. A single sync of a whole segment would delay the node's own
syncs."""


class NoRoomError(disk.LogError):
    """The disk has no space for the re-encrypted copy of a segment file. Nothing was changed."""


class Rewriter:
    """Rewrites the full segment files of a storage node, so that they are encrypted with its current data key."""

    def __init__(self, disk: Disk, folder: Path, log: segment_log.SegmentLog, *, label: str, keyring: Keyring) -> None:
        self._disk = disk
        self._folder = folder
        self._log = log
        self._label = label
        self._keyring = keyring

    def tidy(self) -> None:
        """Deletes the temporary files that an interrupted re-encryption has left. Raises LogFailedError."""
        try:
            for name in self._disk.names(self._folder):
                if name.endswith(frames.SUFFIX + NEW):
                    self._disk.remove(self._folder / name)
        except OSError as error:
            raise disk.failure(error, self._folder, self._label) from error

    def stale(self) -> list[Held]:
        """Segments that must be re-encrypted. Raises LogFailedError."""
        current = self._keyring.current
        if current is None or not self._keyring.reencrypt:
            return []
        try:
            full = [each for each in segments(self._disk, self._folder) if each.segment < self._log.newest]
        except OSError as error:
            raise disk.failure(error, self._folder, self._label) from error
        return stale(full, current.blob)

    def rewrite(self, segment: int) -> Generator[int]:
        """Re-encrypts a segment in steps. Each step yields the number of bytes written or read.

        Raises LogDamagedError or NoRoomError (the segment is unchanged), or LogFailedError (the node must stop).
        """
        path = self._log.path(segment)
        new = path.with_name(path.name + NEW)
        if segment < self._log.first:
            return  # deleted in the meantime
        try:
            yield from self._write(segment, path, new)
            if segment < self._log.first:
                self.tidy()
                return
            self._disk.rename(new, path)
            self._disk.sync_folder(self._folder)
        except disk.LogDamagedError:
            self._log.suspects.add(segment)
            self.tidy()
            raise
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                self.tidy()
                raise NoRoomError(
                    f"{self._label}: not enough disk space in {self._folder} to re-encrypt segment {segment} "
                    f"({error.strerror}); free some space, the copy will retry"
                ) from error
            raise disk.failure(error, self._folder, self._label) from error
        self._log.replaced(segment)

    def _write(self, segment: int, path: Path, new: Path) -> Iterator[int]:
        source, target = self._disk.open(path), self._disk.open(new, create=True)
        try:
            target.truncate(0)
            shown = segment_cipher.opened(source, segment, self._label, self._keyring)
            size, unsynced, buffer, check = shown.size(), 0, bytearray(), 0
            writer = segment_cipher.Writer(
                target, segment, self._label, self._keyring, size, segment_cipher.CHUNK_BYTES
            )
            for piece in self._pieces(segment, path, shown):
                check = zlib.crc32(piece, check)
                buffer += piece
                while len(buffer) >= segment_cipher.CHUNK_BYTES:
                    writer.add(bytes(buffer[: segment_cipher.CHUNK_BYTES]))
                    del buffer[: segment_cipher.CHUNK_BYTES]
                    unsynced += segment_cipher.CHUNK_BYTES
                    if unsynced >= SYNC_BYTES:
                        target.fdatasync()
                        unsynced = 0
                    yield segment_cipher.CHUNK_BYTES
            if buffer:
                writer.add(bytes(buffer))
            target.fdatasync()
            yield len(buffer)
            yield from self._check(segment, target, size, check)
        finally:
            source.close()
            target.close()

    def _check(self, segment: int, target: File, size: int, check: int) -> Iterator[int]:
        """Checks that the re-encrypted file `target` decrypts to `size` bytes with the CRC-32 `check`.

        Yields the number of bytes read in each step. Raises LogDamagedError if the content differs.
        """
        shown, found = segment_cipher.opened(target, segment, self._label, self._keyring), 0
        for position in range(0, size, segment_cipher.CHUNK_BYTES):
            data = shown.read_at(position, segment_cipher.CHUNK_BYTES)
            found = zlib.crc32(data, found)
            yield len(data)
        if shown.size() != size or found != check:
            raise disk.LogDamagedError(f"{self._label}: the re-encrypted segment {segment} differs from the original")

    def _pieces(self, segment: int, path: Path, shown: File) -> Iterator[bytes]:
        """Yields the decrypted content of a segment file, piece by piece. Each frame keeps its byte position."""
        about = segment_cipher.about_of(segment_cipher.first_frame(shown))
        if isinstance(shown, segment_cipher.ChunkedFile) or about is None or about.envelope is None:
            yield from self._plain(path, shown)
            return
        sealing, position = SegmentCipher(self._keyring, self._label), 0
        while position < shown.size():
            length = frames.length_at(disk.readable(shown, position, frames.HEAD_BYTES))
            frame = frames.decode(disk.readable(shown, position, length)) if length else None
            opened = None if frame is None else sealing.opened(segment, shown, position, frame)
            if opened is None:
                raise self._damaged(path, position)
            yield _in_plain(opened)
            position += opened.size

    def _plain(self, path: Path, shown: File) -> Iterator[bytes]:
        for position in range(0, shown.size(), segment_cipher.CHUNK_BYTES):
            # A damaged chunk reads as zeros. Once rewritten, these would look like valid data.
            if isinstance(shown, segment_cipher.ChunkedFile) and not shown.opens(position, segment_cipher.CHUNK_BYTES):
                raise self._damaged(path, position)
            try:
                yield shown.read_at(position, segment_cipher.CHUNK_BYTES)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                raise self._damaged(path, position) from error

    def _damaged(self, path: Path, position: int) -> disk.LogDamagedError:
        return disk.LogDamagedError(
            f"{path}: the frame at byte {position} is damaged, so the segment was not changed and keeps its "
            f"old data key until it is repaired. If that fails: {disk.remedy(self._folder, self._label)}"
        )


def _in_plain(frame: frames.Frame) -> bytes:
    """Encodes a decrypted `frame` as bytes, without the header that held its old data key.

    Adds padding, so that the frame keeps the size that it had when it was encrypted.
    """
    entries = [_without_envelope(entry) if entry.kind is frames.Kind.SEGMENT else entry for entry in frame.entries]
    room = frame.size - frames.HEAD_BYTES - len(frames.encode_entries(entries))
    if room:
        entries.append(frames.Entry(frames.Kind.PADDING, -1, bytes(room - frames.ENTRY_HEAD_BYTES)))
    return frames.encode(frame.sequence, entries)


def _without_envelope(entry: frames.Entry) -> frames.Entry:
    about = msgspec.json.decode(entry.data, type=segment_cipher.About)
    return entry._replace(data=msgspec.json.encode(msgspec.structs.replace(about, envelope=None, reencrypt=False)))
