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


class About(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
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


def name_of(label: str, segment: int) -> str:
    """Returns the name under which the log segment with the number `segment` is encrypted.

    The encryption authenticates this name, so segment files cannot be swapped unnoticed.
    """
    return f"segment {segment} of {label}"


def about_of(frame: frames.Frame | None) -> About | None:
    """Decodes the header of a segment file from `frame`, the file's first frame. Returns None if it has no header."""
    if frame is None or not frame.entries or frame.entries[0].kind is not frames.Kind.SEGMENT:
        return None
    try:
        return msgspec.json.decode(frame.entries[0].data, type=About)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


def first_frame(file: File) -> frames.Frame | None:
    """Reads the first frame of a segment file, which has the file's header; None if it is incomplete or damaged."""
    start = len(MAGIC) if is_chunked(file) else 0
    length = frames.length_at(disk.readable(file, start, frames.HEAD_BYTES))
    return frames.decode(disk.readable(file, start, length)) if length else None


def is_chunked(file: File) -> bool:
    """Whether `file` is a re-encrypted segment. Such a file is encrypted in fixed-size chunks, not frame by frame."""
    return disk.readable(file, 0, len(MAGIC)) == MAGIC


def opened(file: File, segment: int, label: str, keyring: Keyring) -> File:
    """Returns a decrypting view of `file` if it is a re-encrypted segment, and otherwise `file` itself.

    Raises KeyMissingError or KeyWrongError.
    """
    if not is_chunked(file):
        return file
    head = first_frame(file)
    about = about_of(head)
    if head is None or about is None or about.envelope is None or about.chunk <= 0:
        return _DamagedFile(file)
    cipher = keyring.open(about.envelope, name_of(label, segment))
    return ChunkedFile(file, cipher, len(MAGIC) + head.size, about.size, about.chunk)


class Writer:
    """Writes a re-encrypted segment file: a header, and then the content, encrypted in chunks of `chunk` bytes."""

    def __init__(self, file: File, segment: int, label: str, keyring: Keyring, size: int, chunk: int) -> None:
        begun = keyring.begin(name_of(label, segment))
        assert begun is not None, "a chunked file needs a current data key"
        made, self._cipher = begun
        about = About(format=3, label=label, segment=segment, envelope=made, size=size, chunk=chunk)
        entry = frames.Entry(frames.Kind.SEGMENT, -1, msgspec.json.encode(about))
        self._file = file
        self._size = size
        self._number = 0
        self._chunk = chunk
        file.append(MAGIC + frames.encode(0, [entry]))

    def add(self, chunk: bytes) -> None:
        """Encrypts and appends the next chunk of the content.

        Only the last chunk may be shorter than the chunk size.
        """
        self._file.append(_encoded(self._cipher, self._number, self._number * self._chunk, self._size, chunk))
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

    def chunk(self, number: int) -> bytes | None:
        """Reads and decrypts one chunk of the file. Returns None if the chunk is damaged or was tampered with."""
        size = self._length(number)
        frame = frames.decode(disk.readable(self._file, self._place(number), _FRAME_BYTES + size))
        if frame is None or frame.sequence != number + 1 or frame.entries[0].kind is not frames.Kind.ENCRYPTED:
            return None
        return self._cipher.open(_CHUNK, number * self._chunk, number, self._size, frame.entries[0].data)

    def opens(self, position: int, size: int) -> bool:
        """Whether the `size` bytes at `position` can be decrypted, that is, none of their chunks is damaged."""
        first, last = position // self._chunk, (min(position + size, self._size) - 1) // self._chunk
        return all(self.chunk(number) is not None for number in range(first, last + 1))

    def write_at(self, position: int, data: bytes) -> None:
        """Overwrites bytes for a repair. Each affected chunk is encrypted again with a new nonce."""
        if position + len(data) > self._size:
            raise OSError(errno.EROFS, "a chunked file cannot grow")
        while data:
            number, offset = divmod(position, self._chunk)
            old = self._read(number)
            part, data = data[: len(old) - offset], data[len(old) - offset :]
            new = old[:offset] + part + old[offset + len(part) :]
            encoded = _encoded(self._cipher, number, number * self._chunk, self._size, new)
            self._file.write_at(self._place(number), encoded)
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
            found = self.chunk(number)
            self._last = number, bytes(self._length(number)) if found is None else found
        return self._last[1]

    def _length(self, number: int) -> int:
        return min(self._chunk, self._size - number * self._chunk)

    def _place(self, number: int) -> int:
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


def _encoded(cipher: file_cipher.FileCipher, number: int, position: int, size: int, chunk: bytes) -> bytes:
    data = cipher.seal(_CHUNK, position, number, size, chunk)
    return frames.encode(number + 1, [frames.Entry(frames.Kind.ENCRYPTED, -1, data)])


CIPHERS_MAX = disk.OPEN_MAX
"""Maximum number of segment ciphers in memory: as many as files that are open."""
FORMAT_PLAIN, FORMAT_ENCRYPTED = 2, 3
_FRAME = b"frame"
_IN_CLEAR = (frames.Kind.SEGMENT, frames.Kind.SEALED)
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

        Decryption checks this name, so nobody can swap two files unnoticed.
        """
        return name_of(self._label, segment)

    def wrapped(self, segment: int, file: File) -> File:
        """Returns a decrypting view of `file` if it is a re-encrypted segment, and otherwise `file` itself."""
        return opened(file, segment, self._label, self.keyring)

    def about(self, segment: int) -> bytes:
        """Creates the JSON header of a new segment file.

        If the node encrypts its log, the header contains a new key for this file, in encrypted form.
        """
        begun = self.keyring.begin(self.name(segment))
        made, cipher = begun if begun is not None else (None, None)
        self._remember(segment, cipher)
        return msgspec.json.encode(
            About(
                format=FORMAT_PLAIN if made is None else FORMAT_ENCRYPTED,
                label=self._label,
                segment=segment,
                envelope=made,
                reencrypt=self.keyring.reencrypt and made is not None,
            )
        )

    def sealed(
        self, segment: int, file: File, sequence: int, entries: Sequence[frames.Entry]
    ) -> Sequence[frames.Entry]:
        """Encrypts the `entries` of the next write to the segment file `file`.

        Returns them unchanged if the segment is not encrypted.
        """
        cipher = self._cipher(segment, file)
        if cipher is None or entries[0].kind is frames.Kind.SEALED:
            return entries  # a seal contains only its position and is checked at a start without the segment's key
        clear = [entry for entry in entries if entry.kind in _IN_CLEAR]
        plaintext = frames.encode_entries(entry for entry in entries if entry.kind not in _IN_CLEAR)
        data = cipher.seal(_FRAME, file.size(), sequence, 0, plaintext)
        return [*clear, frames.Entry(frames.Kind.ENCRYPTED, -1, data)]

    def opened(self, segment: int, file: File, position: int, frame: frames.Frame) -> frames.Frame | None:
        """Decrypts a frame of `file`. Returns None if the frame was modified, or copied here from another position.

        Raises KeyMissingError, KeyWrongError or LogForeignError.
        """
        cipher = self._learn(segment, frame) if position == 0 else self._cipher(segment, file)
        encrypted = frame.entries[-1] if frame.entries[-1].kind is frames.Kind.ENCRYPTED else None
        if cipher is None:
            return frame if encrypted is None else None
        clear = frame.entries if encrypted is None else frame.entries[:-1]
        allowed = frames.Kind.SEALED if encrypted is None else frames.Kind.SEGMENT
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

    def _cipher(self, segment: int, file: File) -> file_cipher.FileCipher | None:
        if segment in self._ciphers:
            self._ciphers.move_to_end(segment)
            return self._ciphers[segment]
        return self._learn(segment, first_frame(file))

    def _learn(self, segment: int, head: frames.Frame | None) -> file_cipher.FileCipher | None:
        about = about_of(head)
        if about is not None and about.label != self._label:
            raise disk.LogForeignError(
                f"{self.name(segment)}: the file belongs to {about.label}, expected {self._label}; use a "
                "separate folder for each copy"
            )
        made = about.envelope if about is not None else None
        return self._remember(segment, None if made is None else self.keyring.open(made, self.name(segment)))

    def _remember(self, segment: int, cipher: file_cipher.FileCipher | None) -> file_cipher.FileCipher | None:
        self._ciphers[segment] = cipher
        self._ciphers.move_to_end(segment)
        while len(self._ciphers) > CIPHERS_MAX:
            self._ciphers.popitem(last=False)
        return cipher


class _AnyAbout(msgspec.Struct):
    """A segment file's header, reduced to its format version. It can be decoded from files of any version."""

    format: int


def versions(data_dir: Path) -> Iterator[tuple[str, int]]:
    """Yields path and format version of each node's oldest and newest segment files, for `sixfold upgrade --check`.

    Damaged or empty files are skipped, because their node repairs them. Raises FormatError.
    """
    for folder in sorted((data_dir / "volume").glob("*/*/")):
        segments = sorted(folder.glob(f"*{frames.SUFFIX}"))
        for path in dict.fromkeys([*segments[:1], *segments[-2:]]):
            with contextlib.suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
                if (frame := _first_frame_in(path)) is not None and frame.entries[0].kind is frames.Kind.SEGMENT:
                    yield str(path), msgspec.json.decode(frame.entries[0].data, type=_AnyAbout).format


def _first_frame_in(path: Path) -> frames.Frame | None:
    with path.open("rb") as file:  # a `Disk` would open it for writing
        if file.read(len(MAGIC)) != MAGIC:
            file.seek(0)
        head = file.read(frames.HEAD_BYTES)
        data = head + file.read(max(0, frames.length_at(head) - len(head)))
    try:
        return frames.decode(data)
    except KeyError as error:  # the checksum is right, so this is no damage
        raise FormatError(f"{path} has an entry of the unknown kind {error}; use a newer version of Sixfold") from None
