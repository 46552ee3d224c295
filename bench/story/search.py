"""Searches files and topics for secrets: as text, in base64 and in hex, and in compressed data at any offset."""

from __future__ import annotations

import base64
import bz2
import contextlib
import hashlib
import lzma
import re
import struct
import zlib
from collections.abc import Iterator, Mapping
from compression import zstd
from pathlib import Path

from sixfold.bus import open_bus, reader

_GZIP = b"\x1f\x8b\x08"
_ZIP_MEMBER = b"PK\x03\x04"
_ZSTD = b"\x28\xb5\x2f\xfd"
_XZ = b"\xfd7zXZ\x00"
_BZIP2 = b"BZh"
_ZLIB = (b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda")
"""Git's objects are such streams, also in packs."""
_MAGIC = re.compile(b"|".join(map(re.escape, (_GZIP, _ZIP_MEMBER, _ZSTD, _XZ, _BZIP2, *_ZLIB))))
_ZIP_HEADER = struct.Struct("<26xHH")
"""The local header of a member, which ends with the lengths of its name and its extra field."""
_CHUNK_BYTES = 16_384
_DEPTH_MAX = 6


class Search:
    """Collects the places of secrets."""

    def __init__(self, secrets: Mapping[str, str]) -> None:
        self.places: dict[str, set[str]] = {name: set() for name in secrets}
        """For the name of each secret, the files and topics that have it."""
        self.searched_bytes = 0
        self._forms = {name: _encode(secret.encode()) for name, secret in secrets.items()}
        self._names_by_digest: dict[bytes, set[str]] = {}

    def search_files(self, directory: Path) -> None:
        """Searches all files below `directory`, without following links."""
        for parent, _, names in directory.walk():
            for path in (parent / name for name in names):
                with contextlib.suppress(FileNotFoundError):  # the system runs
                    if path.is_file(follow_symlinks=False):
                        self._search(str(path.relative_to(directory)), path.read_bytes())

    async def search_topics(self, data_dir: Path) -> None:
        """Searches all records. In the file of the embedded log, a secret could be split between two pages."""
        async with open_bus("embedded:", data_dir=data_dir) as bus:
            for topic in await bus.topics():
                async for records in reader.read_topic(bus, topic):
                    for record in records:
                        parts = (record.key, record.value, *(value for _, value in record.headers))
                        self._search(f"topic {topic}", b"\n".join(filter(None, parts)))

    def _search(self, place: str, data: bytes) -> None:
        for name in self._find_names(data, depth=0):
            self.places[name].add(place)

    def _find_names(self, data: bytes, depth: int) -> set[str]:
        digest = hashlib.sha256(data).digest()  # the instances have the same packages many times
        if digest not in self._names_by_digest:
            self.searched_bytes += len(data)
            names = {name for name, forms in self._forms.items() if any(form in data for form in forms)}
            if depth < _DEPTH_MAX:
                for content in _decompress_streams(data):
                    names |= self._find_names(content, depth + 1)
            self._names_by_digest[digest] = names
        return self._names_by_digest[digest]


def _encode(secret: bytes) -> set[bytes]:
    """Returns the forms of a secret. Its base64 depends on its offset in the encoded data, so there are three."""
    forms = {secret, secret.hex().encode(), base64.b16encode(secret)}
    for skipped in range(3):
        rest = secret[skipped:]
        whole_groups = rest[: len(rest) // 3 * 3]
        forms |= {base64.b64encode(whole_groups), base64.urlsafe_b64encode(whole_groups)}
    return forms


def _decompress_streams(data: bytes) -> Iterator[bytes]:
    """Yields the content of each compressed stream in `data`; of a truncated one, its beginning."""
    for match in _MAGIC.finditer(data):
        chunks: list[bytes] = []
        # Most matches are chance, and fail in their first bytes.
        with contextlib.suppress(zlib.error, zstd.ZstdError, lzma.LZMAError, OSError, struct.error):
            chunks.extend(_decompress(data, match[0], match.start()))
        if content := b"".join(chunks):
            yield content


def _decompress(data: bytes, magic: bytes, start: int) -> Iterator[bytes]:
    decompressor: zlib._Decompress | zstd.ZstdDecompressor | lzma.LZMADecompressor | bz2.BZ2Decompressor
    if magic == _ZIP_MEMBER:
        start += _ZIP_HEADER.size + sum(_ZIP_HEADER.unpack_from(data, start))
        decompressor = zlib.decompressobj(-zlib.MAX_WBITS)
    elif magic == _ZSTD:
        decompressor = zstd.ZstdDecompressor()
    elif magic == _XZ:
        decompressor = lzma.LZMADecompressor()
    elif magic == _BZIP2:
        decompressor = bz2.BZ2Decompressor()
    else:
        decompressor = zlib.decompressobj(zlib.MAX_WBITS | 32)  # gzip or zlib
    for offset in range(start, len(data), _CHUNK_BYTES):
        yield decompressor.decompress(data[offset : offset + _CHUNK_BYTES])
        if decompressor.eof:
            return
