"""Parses and writes git's pkt-line format: ref updates, push reports and side bands. Does no I/O.

Sources: git's `gitprotocol-common`, `gitprotocol-pack` (sections "Reference Update Request", "Report Status", "Packfile
Data": side-band) and `gitprotocol-http`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Literal

from sixfold_events.types.git import NO_COMMIT

FLUSH = b"0000"
_COMMAND = re.compile(rb"([0-9a-f]{40}) ([0-9a-f]{40}) ([^\0\n]{1,4096})(?:\0([^\0]*))?")
_SHALLOW = re.compile(rb"shallow [0-9a-f]{40}")
DATA_BAND = 1
PROGRESS_BAND = 2
ERROR_BAND = 3
_BAND_BYTES = 60_000
RefChange = Literal["create", "update", "delete"]


class ProtocolError(ValueError):
    """The client or git sent data that is not valid in the pkt-line format."""


def encode_packet(data: bytes) -> bytes:
    """Encodes `data` as a pkt-line: four hex digits for the length including themselves, then the data."""
    return b"%04x" % (len(data) + 4) + data


def encode_band(channel: int, text: str) -> bytes:
    """Encodes at most 900 bytes of `text` as a pkt-line for git's side-band channel `channel`."""
    return encode_packet(bytes((channel,)) + text.encode()[:900])


class PacketParser:
    """Splits a byte stream into pkt-lines."""

    def __init__(self, *, to_flush: bool = False) -> None:
        self._to_flush = to_flush
        """Stop after the first flush packet, because the data after it is not in pkt-line format."""
        self.rest = b""
        """Bytes of an incomplete packet."""

    def feed(self, data: bytes) -> list[bytes]:
        """Returns the packets that are now complete, each with its length prefix."""
        buffer = self.rest + data
        position = 0
        packets = []
        while len(buffer) - position >= 4:
            try:
                length = int(buffer[position : position + 4], 16)
            except ValueError as error:
                start = buffer[position : position + 4]
                raise ProtocolError(f"expected four hex digits as the length of a pkt-line, found {start!r}") from error
            size = max(length, 4)  # 0000, 0001 and 0002 are the flush, delimiter and response-end packets
            if len(buffer) - position < size:
                break
            packets.append(buffer[position : position + size])
            position += size
            if self._to_flush and length == 0:
                break
        self.rest = buffer[position:]
        return packets


class PushCommands:
    """Parses the ref updates and the push options at the start of a push request. Ignores the pack after them.

    Permissions are checked for what this class finds, so it rejects every line that it does not understand.
    """

    def __init__(self, bytes_max: int) -> None:
        self.changes: list[tuple[str, RefChange]] = []
        """Full name of each ref that the push changes, and how."""
        self.tips: dict[str, str] = {}
        """The new value of each ref that is not deleted."""
        self.options: list[str] = []
        self.capabilities: set[bytes] = set()
        self.is_complete = False
        self._in_options = False
        self._packets = PacketParser(to_flush=True)
        self._bytes_left = bytes_max

    @property
    def refs(self) -> list[str]:
        return [ref for ref, _ in self.changes]

    @property
    def side_band(self) -> bool:
        """Whether the client accepts progress and errors on side bands."""
        return b"side-band-64k" in self.capabilities

    def feed(self, data: bytes) -> None:
        """Parses more bytes of the request. Raises ProtocolError if they are not valid."""
        while not self.is_complete and (packets := self._packets.feed(data)):
            data = b""
            for packet in packets:
                self._bytes_left -= len(packet)
                self._parse_packet(packet)
        if self._bytes_left < (0 if self.is_complete else len(self._packets.rest)):
            raise ProtocolError("the push updates too many refs; push fewer at a time")

    def _parse_packet(self, packet: bytes) -> None:
        line = packet[4:].removesuffix(b"\n")
        if packet == FLUSH:
            self.is_complete = self._in_options or b"push-options" not in self.capabilities
            self._in_options = True
        elif self._in_options and len(packet) > 4:
            self.options.append(line.decode(errors="replace"))
        elif match := _COMMAND.fullmatch(line):
            old, new, ref, capabilities = match.groups(b"")
            change = classify_change(old.decode(), new.decode())
            self.changes.append((ref.decode(errors="surrogateescape"), change))
            if change != "delete":
                self.tips[ref.decode(errors="surrogateescape")] = new.decode()
            self.capabilities.update(capabilities.split())
        elif not _SHALLOW.fullmatch(line):
            raise ProtocolError(
                f"expected the update of a ref, found {packet[:100]!r}; signed pushes are not supported"
            )

    def build_rejection(self, reasons: Mapping[str, str]) -> bytes:
        """Returns the response that rejects all refs of this push. `reasons` maps some of the refs to a reason."""
        lines = [f"ng {ref} {reasons.get(ref, 'another ref of this push is rejected')[:900]}\n" for ref in self.refs]
        report = (
            b"".join(encode_packet(line.encode(errors="surrogateescape")) for line in ("unpack ok\n", *lines)) + FLUSH
        )
        if not self.side_band:
            return report
        parts = (report[start : start + _BAND_BYTES] for start in range(0, len(report), _BAND_BYTES))
        return b"".join(encode_packet(bytes((DATA_BAND,)) + part) for part in parts) + FLUSH


class ReportBuffer:
    """Holds back git's report of a push until the events are published; forwards progress immediately.

    The client therefore never sees "ok" before the events are durable.
    """

    def __init__(self, bytes_max: int) -> None:
        self.side_band = False
        self._packets = PacketParser()
        self._buffered: list[bytes] = []
        self._bytes_left = bytes_max

    def feed(self, data: bytes) -> bytes:
        """Takes git's output during a push, and returns the part that may be sent to the client now.

        Git's report of the result is held back.
        """
        if not self.side_band:
            self._buffer(data)
            return b""
        forwarded = []
        for packet in self._packets.feed(data):
            if len(packet) > 4 and packet[4] != DATA_BAND:
                forwarded.append(packet)
            else:
                self._buffer(packet)
        return b"".join(forwarded)

    def _buffer(self, data: bytes) -> None:
        self._bytes_left -= len(data)
        if self._bytes_left < 0:
            raise ProtocolError("git's report of the push is too large; push fewer refs at a time")
        self._buffered.append(data)

    def release(self, notice: Sequence[str] = ()) -> bytes:
        """Returns git's buffered report of the push. Call it only after the push's events are published.

        The client shows the lines of `notice`, if it accepts side bands.
        """
        packets = [encode_band(PROGRESS_BAND, f"{line}\n") for line in notice if self.side_band]
        return b"".join([*packets, *self._buffered, self._packets.rest])

    def reject(self, message: str) -> bytes:
        """Returns an error message for the git client, to send instead of git's report on the result of the push."""
        if self.side_band:
            return encode_band(ERROR_BAND, message) + FLUSH
        return encode_packet(f"unpack {message}\n".encode()) + FLUSH


def classify_change(old: str, new: str) -> RefChange:
    """Returns what happens to a ref that moves from the commit `old` to `new`."""
    if new == NO_COMMIT:
        return "delete"
    return "create" if old == NO_COMMIT else "update"
