"""Re-encryption: rewrites full segments under the current data key, one by one, while the node runs.

The new file is written next to the old one, checked, synced and renamed to the old name. Then the directory is synced.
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

# Segments in a node's directory and their data keys. They can be listed without a key.


class SegmentKey(NamedTuple):
    """A segment file of a node, and the data key under which it is encrypted."""

    segment: int
    """Segment number."""
    size: int
    """Bytes on the disk."""
    envelope: Envelope | None
    """None for an unencrypted file."""
    reencrypt: bool = False
    """Whether older files were to be re-encrypted when this segment was started."""


def list_segment_keys(disk: Disk, directory: Path) -> list[SegmentKey]:
    """Lists the segment files in `directory` with their sizes and data keys, in order. Raises OSError.

    Files whose header cannot be read are left out.
    """
    segment_keys = []
    for name in disk.names(directory):
        if name.endswith(frames.SUFFIX) and name[: -len(frames.SUFFIX)].isdigit():
            file = disk.open(directory / name)
            try:
                header = segment_cipher.decode_header(segment_cipher.read_first_frame(file))
                if header is not None:
                    segment_keys.append(
                        SegmentKey(int(name[: -len(frames.SUFFIX)]), file.size(), header.envelope, header.reencrypt)
                    )
            finally:
                file.close()
    return segment_keys


def collect_envelopes(segment_keys: Iterable[SegmentKey]) -> list[Envelope]:
    """Returns one key header for each distinct data key that encrypts a segment file in `segment_keys`."""
    return list(
        {
            segment_key.envelope.data_key: segment_key.envelope
            for segment_key in segment_keys
            if segment_key.envelope is not None
        }.values()
    )


def filter_stale(segment_keys: Sequence[SegmentKey], data_key: bytes) -> list[SegmentKey]:
    """Returns those of the segment files `segment_keys` that are not encrypted with `data_key`.

    `data_key` is given in its encrypted form.
    """
    return [
        segment_key
        for segment_key in segment_keys
        if segment_key.envelope is None or segment_key.envelope.data_key != data_key
    ]


TEMP_SUFFIX = ".new"
SYNC_BYTES = 4 * 1024 * 1024
"""Number of bytes after which the new file is synced. A single sync of a whole segment would delay the node's own
syncs."""


class DiskFullError(disk.LogError):
    """The disk has no space for the re-encrypted version of a segment file. Nothing was changed."""


class SegmentRewriter:
    """Rewrites the full segment files of a storage node, so that they are encrypted with its current data key."""

    def __init__(
        self, disk: Disk, directory: Path, log: segment_log.SegmentLog, *, label: str, keyring: Keyring
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._log = log
        self._label = label
        self._keyring = keyring

    def remove_temporary_files(self) -> None:
        """Deletes the temporary files that an interrupted re-encryption has left. Raises LogFailedError."""
        try:
            for name in self._disk.names(self._directory):
                if name.endswith(frames.SUFFIX + TEMP_SUFFIX):
                    self._disk.remove(self._directory / name)
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error

    def list_stale_segments(self) -> list[SegmentKey]:
        """Segments that must be re-encrypted. Raises LogFailedError."""
        current = self._keyring.current
        if current is None or not self._keyring.reencrypt:
            return []
        try:
            full = [
                segment_key
                for segment_key in list_segment_keys(self._disk, self._directory)
                if segment_key.segment < self._log.newest
            ]
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error
        return filter_stale(full, current.blob)

    def rewrite(self, segment: int) -> Generator[int]:
        """Re-encrypts a segment in steps. Each step yields the number of bytes written or read.

        Raises LogDamagedError or DiskFullError (the segment is unchanged), or LogFailedError (the node must stop).
        """
        path = self._log.path(segment)
        new = path.with_name(path.name + TEMP_SUFFIX)
        if segment < self._log.first:
            return  # deleted in the meantime
        try:
            yield from self._write(segment, path, new)
            if segment < self._log.first:
                self.remove_temporary_files()
                return
            self._disk.rename(new, path)
            self._disk.sync_directory(self._directory)
        except disk.LogDamagedError:
            self._log.suspects.add(segment)
            self.remove_temporary_files()
            raise
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                self.remove_temporary_files()
                raise DiskFullError(
                    f"{self._label}: not enough disk space in {self._directory} to re-encrypt segment {segment} "
                    f"({error.strerror}); free some space, the node will retry"
                ) from error
            raise disk.write_error(error, self._directory, self._label) from error
        self._log.reopen_segment(segment)

    def _write(self, segment: int, path: Path, new: Path) -> Iterator[int]:
        source, target = self._disk.open(path), self._disk.open(new, create=True)
        try:
            target.truncate(0)
            decrypted = segment_cipher.open_decrypted(source, segment, self._label, self._keyring)
            size, unsynced, buffer, checksum = decrypted.size(), 0, bytearray(), 0
            writer = segment_cipher.ChunkWriter(
                target, segment, self._label, self._keyring, size, segment_cipher.CHUNK_BYTES
            )
            for piece in self._read_plaintext(segment, path, decrypted):
                checksum = zlib.crc32(piece, checksum)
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
            yield from self._verify(segment, target, size, checksum)
        finally:
            source.close()
            target.close()

    def _verify(self, segment: int, target: File, size: int, checksum: int) -> Iterator[int]:
        """Checks that the re-encrypted file `target` decrypts to `size` bytes with the CRC-32 `checksum`.

        Yields the number of bytes read in each step. Raises LogDamagedError if the content differs.
        """
        decrypted, actual_checksum = segment_cipher.open_decrypted(target, segment, self._label, self._keyring), 0
        for position in range(0, size, segment_cipher.CHUNK_BYTES):
            data = decrypted.read_at(position, segment_cipher.CHUNK_BYTES)
            actual_checksum = zlib.crc32(data, actual_checksum)
            yield len(data)
        if decrypted.size() != size or actual_checksum != checksum:
            raise disk.LogDamagedError(f"{self._label}: the re-encrypted segment {segment} differs from the original")

    def _read_plaintext(self, segment: int, path: Path, decrypted: File) -> Iterator[bytes]:
        """Yields the decrypted content of a segment file, piece by piece. Each frame keeps its byte position."""
        header = segment_cipher.decode_header(segment_cipher.read_first_frame(decrypted))
        if isinstance(decrypted, segment_cipher.ChunkedFile) or header is None or header.envelope is None:
            yield from self._read_chunks(path, decrypted)
            return
        cipher, position = SegmentCipher(self._keyring, self._label), 0
        while position < decrypted.size():
            length = frames.parse_length(disk.read_or_zeros(decrypted, position, frames.HEAD_BYTES))
            frame = frames.decode(disk.read_or_zeros(decrypted, position, length)) if length else None
            plain_frame = None if frame is None else cipher.decrypt(segment, decrypted, position, frame)
            if plain_frame is None:
                raise self._damage_error(path, position)
            yield _encode_plain_frame(plain_frame)
            position += plain_frame.size

    def _read_chunks(self, path: Path, decrypted: File) -> Iterator[bytes]:
        for position in range(0, decrypted.size(), segment_cipher.CHUNK_BYTES):
            # A damaged chunk reads as zeros. Once rewritten, these would look like valid data.
            if isinstance(decrypted, segment_cipher.ChunkedFile) and not decrypted.is_readable(
                position, segment_cipher.CHUNK_BYTES
            ):
                raise self._damage_error(path, position)
            try:
                yield decrypted.read_at(position, segment_cipher.CHUNK_BYTES)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                raise self._damage_error(path, position) from error

    def _damage_error(self, path: Path, position: int) -> disk.LogDamagedError:
        return disk.LogDamagedError(
            f"{path}: the frame at byte {position} is damaged, so the segment was not changed and keeps its "
            f"old data key until it is repaired. If that fails: {disk.repair_advice(self._directory, self._label)}"
        )


def _encode_plain_frame(frame: frames.Frame) -> bytes:
    """Encodes a decrypted `frame` as bytes, without the header that held its old data key.

    Adds padding, so that the frame keeps the size that it had when it was encrypted.
    """
    entries = [_without_envelope(entry) if entry.kind is frames.EntryKind.SEGMENT else entry for entry in frame.entries]
    padding_bytes = frame.size - frames.HEAD_BYTES - len(frames.encode_entries(entries))
    if padding_bytes:
        entries.append(frames.FrameEntry(frames.EntryKind.PADDING, -1, bytes(padding_bytes - frames.ENTRY_HEAD_BYTES)))
    return frames.encode(frame.sequence, entries)


def _without_envelope(entry: frames.FrameEntry) -> frames.FrameEntry:
    header = msgspec.json.decode(entry.data, type=segment_cipher.SegmentHeader)
    return entry._replace(data=msgspec.json.encode(msgspec.structs.replace(header, envelope=None, reencrypt=False)))
