"""The messages of a link: a stream socket from the writer to one storage node on the same machine.

The writer sends a frame for each new batch. It has the batch as the node stores it, after a header with all that the
node must know about it. The node replies with a response after each sync. Everything else goes through the bus. A link
that breaks may lose its last frames, which is a gap like any other.
"""

from __future__ import annotations

import struct

import msgspec

from sixfold_events.types.volume import VolumeRedoBatch
from sixfold_functions.volume.protocol import placement, redo_codec

TICK_S = 0.01
"""Interval at which a busy writer checks whether spare nodes and readers must get new batches."""
REPORT_S = 0.25
"""A full acknowledgement on the bus follows a response within about this time."""
FRAME_BYTES_MAX = 900_000
"""A larger batch goes through the bus. A writer with the default limits has none."""
_MAGIC = b"sixlink1"
"""Starts each frame and each response. Change it with their formats."""
_HEADER = struct.Struct("<8sII10q")
_RESPONSE = struct.Struct("<8s4q")


class LinkError(ValueError):
    """The other end of a link does not follow the protocol. Close the link."""


def socket_name(volume: str, node: str) -> str:
    """Returns the name of the socket on which `node` listens, for `Bus.get_socket_path`."""
    return f"volume-{volume}-{node}"


class Frame(msgspec.Struct, frozen=True, gc=False):
    """A batch as a node receives it."""

    header: VolumeRedoBatch
    """The batch with empty records. Of its consistency points and request offsets, it has only the last."""
    value: bytes
    """The whole batch in Avro."""


class Response(msgspec.Struct, frozen=True, gc=False):
    """The fields of an acknowledgement that a new batch changes. Only a node that counts in `epoch` sends it."""

    incarnation: int
    epoch: int
    complete_lsn: int
    consistent_lsn: int


def encode_frame(batch: VolumeRedoBatch) -> bytes:
    """Encodes a batch whose records are new in its epoch."""
    value = redo_codec.encode(batch)
    header = _HEADER.pack(
        _MAGIC,
        len(value),
        len(batch.payloads),
        batch.epoch,
        batch.first_lsn,
        batch.backlink_epoch,
        batch.consistency_points[-1] if batch.consistency_points else 0,
        max(batch.request_offsets) if batch.request_offsets else -1,
        batch.durable_lsn,
        batch.committed_at_ms,
        batch.low_water_lsn,
        batch.backup_lsn,
        batch.trimmed_lsn,
    )
    return header + value


def encode_response(incarnation: int, epoch: int, complete_lsn: int, consistent_lsn: int) -> bytes:
    """Encodes the fields of a `Response`."""
    return _RESPONSE.pack(_MAGIC, incarnation, epoch, complete_lsn, consistent_lsn)


class FrameReader:
    """Splits the bytes that a node receives on one link into frames."""

    def __init__(self, volume: str = placement.DEFAULT_VOLUME) -> None:
        self._volume = volume
        self._rest = b""

    def feed(self, data: bytes) -> list[Frame]:
        """Returns the frames that `data` completes. Raises LinkError."""
        data = self._rest + data
        frames = []
        start = 0
        while len(data) - start >= _HEADER.size:
            (
                magic,
                size,
                count,
                epoch,
                first_lsn,
                backlink_epoch,
                consistent_lsn,
                request_offset,
                durable_lsn,
                committed_at_ms,
                low_water_lsn,
                backup_lsn,
                trimmed_lsn,
            ) = _HEADER.unpack_from(data, start)
            if magic != _MAGIC or not 0 < count < size <= FRAME_BYTES_MAX:
                raise LinkError(
                    f"expected {_MAGIC!r} and a batch of up to {FRAME_BYTES_MAX} bytes, found {magic!r} and {size} bytes"
                )
            end = start + _HEADER.size + size
            if end > len(data):
                break
            header = VolumeRedoBatch(
                volume=self._volume,
                epoch=epoch,
                origin_epoch=epoch,
                first_lsn=first_lsn,
                backlink_lsn=first_lsn - 1,
                backlink_epoch=backlink_epoch,
                payloads=[b""] * count,
                consistency_points=[consistent_lsn] if consistent_lsn else [],
                durable_lsn=durable_lsn,
                request_offsets=[request_offset] if request_offset >= 0 else [],
                committed_at_ms=committed_at_ms,
                low_water_lsn=low_water_lsn,
                backup_lsn=backup_lsn,
                trimmed_lsn=trimmed_lsn,
            )
            frames.append(Frame(header, data[end - size : end]))
            start = end
        self._rest = data[start:]
        return frames


class ResponseReader:
    """Finds the responses in the bytes that the writer receives on one link."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> Response | None:
        """Returns the newest response that `data` completes, which includes the earlier ones. Raises LinkError."""
        data = self._rest + data
        end = len(data) - len(data) % _RESPONSE.size
        self._rest = data[end:]
        if not end:
            return None
        magic, incarnation, epoch, complete_lsn, consistent_lsn = _RESPONSE.unpack_from(data, end - _RESPONSE.size)
        if magic != _MAGIC:
            raise LinkError(f"expected a response that starts with {_MAGIC!r}, found {magic!r}")
        return Response(incarnation, epoch, complete_lsn, consistent_lsn)
