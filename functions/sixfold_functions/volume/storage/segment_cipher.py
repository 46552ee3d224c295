"""Encrypts a storage node's segment files: frame by frame as they are written, in chunks when re-encrypted.

    magic "S6CHUNKS" | frame 0: unencrypted, about the file, with its envelope | frame n: chunk n, encrypted

This is the format of a re-encrypted segment; the envelope is the file's encrypted key. A chunk can be decrypted only in
its own file, at its own position and with the same total size. Its frame has an unencrypted CRC, so that damage is
found without a key. Readers see the same batches at the same positions as in the original file, so the index and the
checkpoints stay valid.
"""

from __future__ import annotations

import collections
import contextlib
import errno
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from sixfold.capability import FormatError
from sixfold_functions.volume import disk
from sixfold_functions.volume.disk import File
from sixfold_functions.volume.encryption import file_cipher
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.storage import frames

MAGIC = b"S6CHUNKS"
CHUNK_BYTES = 65_536
"""Bytes per chunk. A chunk is decrypted as a whole, in about 10 microseconds, for each frame read from it."""
_CHUNK = b"chunk"
_FRAME_BYTES = frames.HEAD_BYTES + frames.ENTRY_HEAD_BYTES + file_cipher.OVERHEAD_BYTES


class SegmentHeader(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The unencrypted header of a segment file.

    It has the file's format, the name of the storage node, the segment's number, and the file's key in encrypted form.
    """

    format: int
    label: str
    segment: int
    envelope: file_cipher.Envelope | None = None
    """None for an unencrypted segment."""
    reencrypt: bool = False
    """Whether older segments were to be re-encrypted under this data key when this one was started."""
    size: int = 0
    """Total size of the decrypted content of a chunked file."""
    chunk: int = 0
    """Size of each chunk except the last."""


def format_cipher_name(label: str, segment: int) -> str:
    """Returns the name under which the log segment with the number `segment` is encrypted.

    The encryption authenticates this name, so segment files cannot be swapped unnoticed.
    """
    return f"segment {segment} of {label}"


def decode_header(frame: frames.Frame | None) -> SegmentHeader | None:
    """Decodes the header of a segment file from `frame`, the file's first frame. Returns None if it has no header."""
    if frame is None or not frame.entries or frame.entries[0].kind is not frames.EntryKind.SEGMENT:
        return None
    try:
        return msgspec.json.decode(frame.entries[0].data, type=SegmentHeader)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


def read_first_frame(file: File) -> frames.Frame | None:
    """Reads the first frame of a segment file, which has the file's header; None if it is incomplete or damaged."""
    start = len(MAGIC) if is_chunked(file) else 0
    length = frames.parse_length(disk.read_or_zeros(file, start, frames.HEAD_BYTES))
    return frames.decode(disk.read_or_zeros(file, start, length)) if length else None


def is_chunked(file: File) -> bool:
    """Whether `file` is a re-encrypted segment. Such a file is encrypted in fixed-size chunks, not frame by frame."""
    return disk.read_or_zeros(file, 0, len(MAGIC)) == MAGIC


def open_decrypted(file: File, segment: int, label: str, keyring: Keyring) -> File:
    """Returns a decrypting view of `file` if it is a re-encrypted segment, and otherwise `file` itself.

    Raises KeyMissingError or WrongKeyError.
    """
    if not is_chunked(file):
        return file
    head = read_first_frame(file)
    header = decode_header(head)
    if head is None or header is None or header.envelope is None or header.chunk <= 0:
        return _DamagedFile(file)
    cipher = keyring.open(header.envelope, format_cipher_name(label, segment))
    return ChunkedFile(file, cipher, len(MAGIC) + head.size, header.size, header.chunk)


class ChunkWriter:
    """Writes a re-encrypted segment file: a header, and then the content, encrypted in chunks of `chunk` bytes."""

    def __init__(self, file: File, segment: int, label: str, keyring: Keyring, size: int, chunk: int) -> None:
        new_key = keyring.create_file_key(format_cipher_name(label, segment))
        assert new_key is not None, "a chunked file needs a current data key"
        envelope, self._cipher = new_key
        header = SegmentHeader(format=3, label=label, segment=segment, envelope=envelope, size=size, chunk=chunk)
        entry = frames.FrameEntry(frames.EntryKind.SEGMENT, -1, msgspec.json.encode(header))
        self._file = file
        self._size = size
        self._number = 0
        self._chunk = chunk
        file.append(MAGIC + frames.encode(0, [entry]))

    def add(self, chunk: bytes) -> None:
        """Encrypts and appends the next chunk of the content.

        Only the last chunk may be shorter than the chunk size.
        """
        self._file.append(_encode_chunk(self._cipher, self._number, self._number * self._chunk, self._size, chunk))
        self._number += 1


class ChunkedFile:
    """A decrypting view of a segment file that is encrypted in fixed-size chunks. It reads like a plain file.

    A damaged chunk reads as zeros. So damage is detected by the CRC of the frames, as in other files.
    """

    def __init__(self, file: File, cipher: file_cipher.FileCipher, start: int, size: int, chunk: int) -> None:
        self._file = file
        self._cipher = cipher
        self._start = start
        self._size = size
        self._chunk = chunk
        self._last: tuple[int, bytes] = -1, b""
        """The chunk that was read last. Readers read frame by frame."""

    def size(self) -> int:
        return self._size

    def read_at(self, position: int, size: int) -> bytes:
        end = min(position + size, self._size)
        parts = []
        while position < end:
            number, offset = divmod(position, self._chunk)
            part = self._read(number)[offset : offset + end - position]
            parts.append(part)
            position += len(part)
        return b"".join(parts)

    def read_chunk(self, number: int) -> bytes | None:
        """Reads and decrypts one chunk of the file. Returns None if the chunk is damaged or was tampered with."""
        size = self._compute_chunk_length(number)
        frame = frames.decode(disk.read_or_zeros(self._file, self._locate_chunk(number), _FRAME_BYTES + size))
        if frame is None or frame.sequence != number + 1 or frame.entries[0].kind is not frames.EntryKind.ENCRYPTED:
            return None
        return self._cipher.open(_CHUNK, number * self._chunk, number, self._size, frame.entries[0].data)

    def is_readable(self, position: int, size: int) -> bool:
        """Whether the `size` bytes at `position` can be decrypted, that is, none of their chunks is damaged."""
        first, last = position // self._chunk, (min(position + size, self._size) - 1) // self._chunk
        return all(self.read_chunk(number) is not None for number in range(first, last + 1))

    def write_at(self, position: int, data: bytes) -> None:
        """Overwrites bytes for a repair. Each affected chunk is encrypted again with a new nonce."""
        if position + len(data) > self._size:
            raise OSError(errno.EROFS, "a chunked file cannot grow")
        while data:
            number, offset = divmod(position, self._chunk)
            old = self._read(number)
            part, data = data[: len(old) - offset], data[len(old) - offset :]
            new = old[:offset] + part + old[offset + len(part) :]
            encoded = _encode_chunk(self._cipher, number, number * self._chunk, self._size, new)
            self._file.write_at(self._locate_chunk(number), encoded)
            self._last = number, new
            position += len(part)

    def append(self, data: bytes) -> None:
        raise OSError(errno.EROFS, "a chunked file is written only once")

    def truncate(self, size: int) -> None:
        raise OSError(errno.EROFS, "a chunked file is written only once")

    def fdatasync(self) -> None:
        self._file.fdatasync()

    def close(self) -> None:
        self._file.close()

    def _read(self, number: int) -> bytes:
        if self._last[0] != number:
            chunk = self.read_chunk(number)
            self._last = number, bytes(self._compute_chunk_length(number)) if chunk is None else chunk
        return self._last[1]

    def _compute_chunk_length(self, number: int) -> int:
        return min(self._chunk, self._size - number * self._chunk)

    def _locate_chunk(self, number: int) -> int:
        return self._start + number * (_FRAME_BYTES + self._chunk)


class _DamagedFile:
    """A stand-in for an encrypted segment file whose header with the key is damaged. Reading it returns zeros."""

    def __init__(self, file: File) -> None:
        self._file = file

    def size(self) -> int:
        return self._file.size()

    def read_at(self, position: int, size: int) -> bytes:
        return bytes(max(min(size, self.size() - position), 0))

    def append(self, data: bytes) -> None:
        raise OSError(errno.EROFS, "the start of the file is damaged")

    def write_at(self, position: int, data: bytes) -> None:
        raise OSError(errno.EROFS, "the start of the file is damaged")

    def truncate(self, size: int) -> None:
        raise OSError(errno.EROFS, "the start of the file is damaged")

    def fdatasync(self) -> None:
        self._file.fdatasync()

    def close(self) -> None:
        self._file.close()


def _encode_chunk(cipher: file_cipher.FileCipher, number: int, position: int, size: int, chunk: bytes) -> bytes:
    data = cipher.seal(_CHUNK, position, number, size, chunk)
    return frames.encode(number + 1, [frames.FrameEntry(frames.EntryKind.ENCRYPTED, -1, data)])


CIPHERS_MAX = disk.OPEN_MAX
"""Maximum number of segment ciphers in memory: as many as files that are open."""
FORMAT_PLAIN, FORMAT_ENCRYPTED = 2, 3
_FRAME = b"frame"
_IN_CLEAR = (frames.EntryKind.SEGMENT, frames.EntryKind.SEALED)
OVERHEAD_BYTES = frames.ENTRY_HEAD_BYTES + file_cipher.OVERHEAD_BYTES
"""How many bytes longer an encrypted frame is than the unencrypted one."""


class SegmentCipher:
    """Encrypts and decrypts the log segments of one storage node.

    The first entry of a segment is unencrypted and says whether the segment is encrypted. If so, the entries of each
    frame are stored as one ENCRYPTED entry, which is valid only for its node, segment, position and sequence number. A
    frame's magic bytes, length, CRC and sequence number stay unencrypted, so that torn frames and damage are found
    without a key. A re-encrypted segment is stored in chunks; the class `ChunkedFile` reads it like an unencrypted one.
    """

    def __init__(self, keyring: Keyring, label: str) -> None:
        self.keyring = keyring
        self._label = label
        self._ciphers: collections.OrderedDict[int, file_cipher.FileCipher | None] = collections.OrderedDict()

    def name(self, segment: int) -> str:
        """Returns the name that identifies a segment file in its encryption.

        Decryption checks this name, so two files cannot be swapped unnoticed.
        """
        return format_cipher_name(self._label, segment)

    def wrap_file(self, segment: int, file: File) -> File:
        """Returns a decrypting view of `file` if it is a re-encrypted segment, and otherwise `file` itself."""
        return open_decrypted(file, segment, self._label, self.keyring)

    def create_header(self, segment: int) -> bytes:
        """Creates the JSON header of a new segment file.

        If the node encrypts its log, the header contains a new key for this file, in encrypted form.
        """
        new_key = self.keyring.create_file_key(self.name(segment))
        envelope, cipher = new_key if new_key is not None else (None, None)
        self._cache_cipher(segment, cipher)
        return msgspec.json.encode(
            SegmentHeader(
                format=FORMAT_PLAIN if envelope is None else FORMAT_ENCRYPTED,
                label=self._label,
                segment=segment,
                envelope=envelope,
                reencrypt=self.keyring.reencrypt and envelope is not None,
            )
        )

    def encrypt(
        self, segment: int, file: File, sequence: int, entries: Sequence[frames.FrameEntry]
    ) -> Sequence[frames.FrameEntry]:
        """Encrypts the `entries` of the next write to the segment file `file`.

        Returns them unchanged if the segment is not encrypted.
        """
        cipher = self._read_cipher(segment, file)
        if cipher is None or entries[0].kind is frames.EntryKind.SEALED:
            return entries  # a seal contains only its position and is checked at a start without the segment's key
        clear = [entry for entry in entries if entry.kind in _IN_CLEAR]
        plaintext = frames.encode_entries(entry for entry in entries if entry.kind not in _IN_CLEAR)
        data = cipher.seal(_FRAME, file.size(), sequence, 0, plaintext)
        return [*clear, frames.FrameEntry(frames.EntryKind.ENCRYPTED, -1, data)]

    def decrypt(self, segment: int, file: File, position: int, frame: frames.Frame) -> frames.Frame | None:
        """Decrypts a frame of `file`. Returns None if the frame was modified, or copied here from another position.

        Raises KeyMissingError, WrongKeyError or LogForeignError.
        """
        cipher = self._load_cipher(segment, frame) if position == 0 else self._read_cipher(segment, file)
        encrypted = frame.entries[-1] if frame.entries[-1].kind is frames.EntryKind.ENCRYPTED else None
        if cipher is None:
            return frame if encrypted is None else None
        clear = frame.entries if encrypted is None else frame.entries[:-1]
        allowed = frames.EntryKind.SEALED if encrypted is None else frames.EntryKind.SEGMENT
        if any(entry.kind is not allowed for entry in clear):
            return None  # entries that must be encrypted in this segment are not
        if encrypted is None:
            return frame
        plaintext = cipher.open(_FRAME, position, frame.sequence, 0, encrypted.data)
        if plaintext is None:
            return None
        return frame._replace(entries=[*clear, *frames.decode_entries(plaintext)])

    def forget(self, segment: int) -> None:
        """Removes the cached cipher of `segment`. Call it after the segment's file was replaced or deleted."""
        self._ciphers.pop(segment, None)

    def _read_cipher(self, segment: int, file: File) -> file_cipher.FileCipher | None:
        if segment in self._ciphers:
            self._ciphers.move_to_end(segment)
            return self._ciphers[segment]
        return self._load_cipher(segment, read_first_frame(file))

    def _load_cipher(self, segment: int, head: frames.Frame | None) -> file_cipher.FileCipher | None:
        header = decode_header(head)
        if header is not None and header.label != self._label:
            raise disk.LogForeignError(
                f"{self.name(segment)}: the file belongs to {header.label}, expected {self._label}; use a "
                "separate directory for each node"
            )
        envelope = header.envelope if header is not None else None
        return self._cache_cipher(
            segment, None if envelope is None else self.keyring.open(envelope, self.name(segment))
        )

    def _cache_cipher(self, segment: int, cipher: file_cipher.FileCipher | None) -> file_cipher.FileCipher | None:
        self._ciphers[segment] = cipher
        self._ciphers.move_to_end(segment)
        while len(self._ciphers) > CIPHERS_MAX:
            self._ciphers.popitem(last=False)
        return cipher


class _VersionHeader(msgspec.Struct):
    """A segment file's header, reduced to its format version. It can be decoded from files of any version."""

    format: int


def versions(data_dir: Path) -> Iterator[tuple[str, int]]:
    """Yields path and format version of each node's oldest and newest segment files, for `sixfold upgrade --check`.

    Damaged or empty files are skipped, because their node repairs them. Raises FormatError.
    """
    for directory in sorted((data_dir / "volume").glob("*/*/")):
        segments = sorted(directory.glob(f"*{frames.SUFFIX}"))
        for path in dict.fromkeys([*segments[:1], *segments[-2:]]):
            with contextlib.suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
                if (frame := _read_first_frame_in(path)) is not None and frame.entries[
                    0
                ].kind is frames.EntryKind.SEGMENT:
                    yield str(path), msgspec.json.decode(frame.entries[0].data, type=_VersionHeader).format


def _read_first_frame_in(path: Path) -> frames.Frame | None:
    with path.open("rb") as file:  # a `Disk` would open it for writing
        if file.read(len(MAGIC)) != MAGIC:
            file.seek(0)
        head = file.read(frames.HEAD_BYTES)
        data = head + file.read(max(0, frames.parse_length(head) - len(head)))
    try:
        return frames.decode(data)
    except KeyError as error:  # the checksum is right, so this is no damage
        raise FormatError(f"{path} has an entry of the unknown kind {error}; use a newer version of Sixfold") from None
