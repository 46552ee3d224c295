"""Reads and verifies the whole audit trail: the segments of the archive, then the topics."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import structlog

from sixfold.bus import own_events, reader
from sixfold.bus.base import Record, TopicPartition
from sixfold.process import Process
from sixfold_events import DecodeError, Event
from sixfold_events.types.kms import AuditArchiveChanged, AuditCheckpointed, AuditRecordAppended
from sixfold_functions.kms.audit import checkpoints, segments
from sixfold_functions.kms.audit.checkpoints import VerifiedCheckpoint, Verifier
from sixfold_functions.kms.audit.entries import Problem, unpack_entries
from sixfold_functions.kms.audit.segments import ArchiveError, Header, Position, Segment, State

DIRECTORY = "audit"
"""The archive's directory in the data directory."""
ENTRIES = TopicPartition("kms.audit", 0)
CHECKPOINTS = TopicPartition("kms.audit.checkpoints", 0)
_RESTORE_ADVICE = (
    "restore it from a backup, name its directory with --archive, or give it up with `sixfold audit expire`"
)


@dataclasses.dataclass
class Archive:
    """The segments of the audit trail.

    The topic `kms.audit.archive` says which segments exist. So the loss of the first or last file is noticed too.
    """

    directories: Sequence[Path]
    """The system's own directory, then those to which segments were moved."""
    verifiers: Sequence[Verifier] | None
    """None if signatures are not checked."""
    newest: Header = dataclasses.field(default_factory=Header)
    expired: Header = dataclasses.field(default_factory=Header)
    """The newest segment that the operator has removed."""

    def list_numbers(self) -> range:
        """Returns the numbers of the segments that must exist, and of expired ones from the oldest that was found."""
        paths = [path for directory in self.directories[1:] for path in directory.iterdir()]
        moved = filter(None, (segments.parse_name(path.name) for path in paths))
        return range(min([self.expired.number + 1, *moved]), self.newest.number + 1)

    def find_path(self, number: int) -> Path:
        """Returns the path of a segment. If the file is missing, returns the path that it should have."""
        paths = [directory / segments.format_name(number) for directory in self.directories]
        return next(filter(Path.exists, paths), paths[0])

    def read_header(self, number: int) -> Header:
        """Reads only the header of a segment. Raises ArchiveError, which names the file."""
        with self._name_errors(number) as path, path.open("rb") as file:
            header = segments.decode_header(file.read(segments.HEADER_BYTES_MAX), self.verifiers)
            self._check_header(header, number)
            return header

    def read(self, number: int) -> Segment:
        """Reads a segment. Raises ArchiveError, which names the file."""
        with self._name_errors(number) as path:
            segment = segments.decode(path.read_bytes(), self.verifiers)
            self._check_header(segment.header, number)
            return segment

    def _check_header(self, header: Header, number: int) -> None:
        if header.number != number:
            raise ArchiveError(f"expected segment {number} in it, found segment {header.number}")
        if any(announced.number == number and announced != header for announced in (self.newest, self.expired)):
            raise ArchiveError("it belongs to another audit trail")

    @contextlib.contextmanager
    def _name_errors(self, number: int) -> Iterator[Path]:
        path = self.find_path(number)
        try:
            yield path
        except FileNotFoundError:
            raise ArchiveError(f"{path} is missing (only the home zone has the archive); {_RESTORE_ADVICE}") from None
        except OSError as error:
            raise ArchiveError(
                f"{path} cannot be read: {error.strerror}; check the disk and the file's mode"
            ) from error
        except ArchiveError as error:
            raise ArchiveError(f"{path} was changed: {error}; {_RESTORE_ADVICE}") from error


async def open_archive(
    process: Process, verifiers: Sequence[Verifier] | None, moved_to: Sequence[Path] = ()
) -> Archive:
    """Finds out which segments exist. Raises ArchiveError if they and the topic do not fit together, and BusError."""
    bus = process.require_bus()
    archive = Archive([process.data_dir / DIRECTORY, *moved_to], verifiers)
    start, _ = await bus.offsets(ENTRIES)
    events: list[Event] = []
    await reader.read_once(bus, process.registry, AuditArchiveChanged.__event__.topic, events.append)
    headers = {state: [Header()] for state in State}
    for event in events:
        if isinstance(event, AuditArchiveChanged) and event.state in headers:
            with contextlib.suppress(ArchiveError):  # a forged event has no effect
                headers[State(event.state)].append(segments.open_header(event.note, State(event.state), verifiers))
    archive.expired = max(headers[State.EXPIRED], key=lambda header: header.number)
    archive.newest = max([*headers[State.ARCHIVED], archive.expired], key=lambda header: header.number)
    # A backup of Kafka does not read all topics at one instant, so a restored system can lack the last event.
    while archive.newest.end.entries_offset < start:
        try:
            archive.newest = archive.read_header(archive.newest.number + 1)
        except ArchiveError as error:
            raise ArchiveError(
                f"expected the records of {ENTRIES.topic} from offset {archive.newest.end.entries_offset}, but it "
                f"starts at {start}, and {error}"
            ) from error
    _, end = await bus.offsets(ENTRIES)
    if end < archive.newest.end.entries_offset:
        raise ArchiveError(
            f"the archive ends at offset {archive.newest.end.entries_offset} of {ENTRIES.topic}, but the topic ends at "
            f"{end}; restore the topic from a backup"
        )
    return archive


async def read_records(
    process: Process, partition: TopicPartition, start: int = 0, end: int | None = None
) -> AsyncGenerator[Record]:
    """Yields the existing records from offset `start` to before `end`, which is the current end by default."""
    bus = process.require_bus()
    offsets = await bus.offsets(partition)
    start = max(start, offsets.start)
    end = offsets.end if end is None else min(end, offsets.end)
    async with contextlib.aclosing(reader.read_range(bus, partition, start, end)) as records:
        async for record in records:
            if record.offset < end:
                yield record


def decode_event(process: Process, record: Record) -> Event | None:
    """Returns the event in `record`; None if it is invalid. The function `kms.checkpoint` skips such a record too."""
    if record.value is None:
        return None
    try:
        return process.registry.decode(record.value, record.headers)
    except DecodeError as error:
        own_events.check_skippable(process.registry, record, error)
        structlog.get_logger().error(
            "skipped an invalid record of the audit trail",
            action="kms.audit.skipped",
            topic=record.topic,
            offset=record.offset,
            reason=str(error),
        )
        return None


@dataclasses.dataclass
class Trail:
    """The end of the audit trail: all entries and checkpoints after the position `start`, in their order."""

    archive: Archive
    start: Position
    entries: list[AuditRecordAppended]
    checkpoints: list[AuditCheckpointed]
    end_offset: int
    """The offset of `kms.audit` after the last entry."""

    def read_back(self, is_enough: Callable[[Trail], bool]) -> None:
        """Adds segments of the archive at the front, newest first, until `is_enough` or none is left.

        Call it only once. Raises ArchiveError.
        """
        for number in reversed(self.archive.list_numbers()):
            if is_enough(self):
                return
            segment = self.archive.read(number)
            if segment.header.end != self.start:
                raise ArchiveError(_format_discontinuity(self.archive, number))
            self.start = segment.header.start
            self.entries[:0] = segment.entries
            self.checkpoints[:0] = [*segment.checkpoints, *segment.header.checkpoints]


async def read(process: Process, verifiers: Sequence[Verifier] | None = None, moved_to: Sequence[Path] = ()) -> Trail:
    """Reads the part of the audit trail that is not archived. Raises ArchiveError and BusError."""
    archived = (await open_archive(process, verifiers, moved_to)).newest.end  # the topic keeps these for slow consumers
    # In this order, the entries of each checkpoint are read, and the archive has what was deleted meanwhile.
    checkpoint_records = [record async for record in read_records(process, CHECKPOINTS)]
    entry_records = [record async for record in read_records(process, ENTRIES, archived.entries_offset)]
    archive = await open_archive(process, verifiers, moved_to)
    start = archive.newest.end
    trail = Trail(archive, start, [], list(archive.newest.checkpoints), start.entries_offset)
    for record in checkpoint_records:
        if record.offset >= start.checkpoints_offset:
            event = decode_event(process, record)
            trail.checkpoints += [event] if isinstance(event, AuditCheckpointed) else []
    for record in entry_records:
        if record.offset >= start.entries_offset:
            trail.entries += unpack_entries(decode_event(process, record))
            trail.end_offset = record.offset + 1
    return trail


@dataclasses.dataclass
class Report:
    """The result of verifying the archive and the topics."""

    entry_count: int = 0
    covered: dict[str, int] = dataclasses.field(default_factory=dict)
    """The number of entries that match signed checkpoints, by chain."""
    problems: list[Problem] = dataclasses.field(default_factory=list)
    segment_problems: list[SegmentProblem] = dataclasses.field(default_factory=list)
    expired_count: int = 0
    """The number of entries that were not checked, because the operator has removed them."""

    def add(self, entry_count: int, part: checkpoints.VerificationReport) -> None:
        """Adds the result for consecutive entries."""
        self.entry_count += entry_count
        self.problems += part.problems
        for chain, count in part.covered.items():
            self.covered[chain] = self.covered.get(chain, 0) + count


class SegmentProblem(NamedTuple):
    """A segment that is missing, changed or in the wrong place."""

    segment: int
    message: str


def verify(trail: Trail, saved: Sequence[VerifiedCheckpoint], track: Callable[[range], Iterable[int]] = iter) -> Report:
    """Verifies the archive and then `trail`, as `read` returned it. Holds one segment in memory at a time.

    `saved` has checkpoints that were stored outside of the system. `track` wraps the segments' numbers to show progress.
    """
    archive = trail.archive
    report = Report()
    verifiers = archive.verifiers or ()
    numbers = archive.list_numbers()
    later = [*saved, *(verified for _, verified in checkpoints.filter_verified(trail.checkpoints, verifiers))]
    first = archive.expired.end
    previous: Position | None = None
    for number in track(numbers):
        if number == archive.expired.number + 1:
            previous = archive.expired.end
        try:
            segment = archive.read(number)
        except ArchiveError as error:
            report.segment_problems.append(SegmentProblem(number, str(error)))
            previous = None
            continue
        header = segment.header
        if previous not in (None, header.start):
            report.segment_problems.append(SegmentProblem(number, _format_discontinuity(archive, number)))
        first = min(first, header.start, key=lambda position: position.entry_count)
        previous = header.end
        report.add(len(segment.entries), _check_segment(segment, verifiers, later))
    report.add(
        len(trail.entries), checkpoints.check(trail.entries, trail.checkpoints, verifiers, saved, trail.start.trees)
    )
    report.expired_count = first.entry_count
    report.problems += _find_expired_checkpoints(saved, first)
    return report


def _check_segment(
    segment: Segment, verifiers: Sequence[Verifier], later: Sequence[VerifiedCheckpoint]
) -> checkpoints.VerificationReport:
    """Compares a segment with its own checkpoints, and with those of `later` that end in it."""
    start = segment.header.start
    end = segment.header.end
    inside = [verified for verified in later if verified.checkpoint.size <= end.get_size(verified.chain)]
    events = [*segment.checkpoints, *segment.header.checkpoints]
    report = checkpoints.check(segment.entries, events, verifiers, inside, start.trees)
    # The next entries are verified from the header's trees, so these must be the trees of this segment's entries.
    problems = [
        Problem(chain, start.get_size(chain) + 1, f"rewritten: segment {segment.header.number} has a wrong tree")
        for chain in sorted({*report.trees, *end.trees})
        if report.trees.get(chain) != end.trees.get(chain)
    ]
    return report._replace(problems=(*report.problems, *problems))


def _find_expired_checkpoints(saved: Sequence[VerifiedCheckpoint], first: Position) -> list[Problem]:
    """Reports the chains whose saved checkpoints all end before `first`. They prove nothing about the rest."""
    sizes: dict[str, int] = {}
    for chain, checkpoint in saved:
        sizes[chain] = max(sizes.get(chain, 0), checkpoint.size)
    advice = "name the directory of the expired segments with --archive, or use a newer checkpoint"
    return [
        Problem(chain, size, f"expired: the saved checkpoint ends before entry {first.get_size(chain)}; {advice}")
        for chain, size in sizes.items()
        if size < first.get_size(chain)
    ]


def _format_discontinuity(archive: Archive, number: int) -> str:
    return f"{archive.find_path(number)} does not fit its neighbor: one is of another audit trail; {_RESTORE_ADVICE}"
