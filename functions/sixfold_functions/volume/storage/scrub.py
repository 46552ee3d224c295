"""Scrubbing: a node checks its log in the background and repairs damage with data from other nodes.

The position is stored in the file `scrub`. It is not synced, because losing it only costs another pass. Damage found by
readers is repaired at once. Failed repairs are retried.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass

import msgspec
import structlog

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus.base import Bus, BusError
from sixfold_events import avro
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeScrubReported, VolumeScrubRequested
from sixfold_functions.volume import disk
from sixfold_functions.volume.node_client import CorruptLogError, NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.storage import frames, index, segment_repair
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.storage.segment_log import Location
from sixfold_functions.volume.storage.segment_repair import CorruptRange, NotMendedError, SegmentRepair

# One pass checks every frame of every segment (CRC, sequence, seal), and then the index rows that point to it. It works
# in small steps, because the node keeps running.

FILE = "scrub"
RATE = "SIXFOLD_VOLUME_SCRUB_MB_PER_S"
"""Highest rate in MB/s at which a storage node reads its log back in the background; 4 by default, 0 turns it off."""
STEP_BYTES = 262_144


class Position(msgspec.Struct, frozen=True):
    """How far the background check for damage has read the log and the index. It is kept across restarts."""

    segment: int = 1
    row: int = 0
    begun_ms: int = 0
    """When the pass began. The next one begins a day later."""


def kept_position(mender: SegmentRepair) -> Position:
    """Reads from the file `scrub` how far the log was checked. Returns the log's start if the file is unusable."""
    try:
        file = mender.disk.open(mender.folder / FILE)
        try:
            found = msgspec.json.decode(file.read_at(0, file.size()), type=Position)
        finally:
            file.close()
    except (OSError, msgspec.DecodeError):
        return Position()  # this only costs another pass
    if not 1 <= found.segment <= mender.log.newest + 1 or found.row > len(mender.rows):
        return Position()
    return found


def keep_position(mender: SegmentRepair, position: Position) -> None:
    """Saves how far the log was checked in the file `scrub`, without fsync: if the file is lost, the check repeats."""
    with contextlib.suppress(OSError):
        file = mender.disk.open(mender.folder / FILE, create=True)
        try:
            file.truncate(0)
            file.write_at(0, msgspec.json.encode(position))
        finally:
            file.close()


class Scrub:
    """One pass over a node's log that looks for damage."""

    def __init__(self, mender: SegmentRepair, begin: Position) -> None:
        self._mender = mender
        self._log = mender.log
        self.position = begin
        self.damages: list[CorruptRange] = []
        """Damage that was found. The code that repairs it removes it from the list."""
        self.known: list[CorruptRange] = []
        """Damage that waits for its repair. Index rows that point into it cannot be checked."""
        self.wrong_rows: list[int] = []
        """Index rows that are damaged or point to a wrong batch."""

    def total_bytes(self) -> int:
        """Returns the number of bytes of the log that this check still has to read."""
        first = min(max(self.position.segment, self._log.first), self._log.newest)
        return self._log.size_from(Location(first, 0))

    def steps(self) -> Iterator[int]:
        """Checks a storage node's log for damage, segment by segment. Yields the bytes read; index steps yield 0.

        The progress of the check is updated after each segment. Segments that are deleted meanwhile are skipped.
        """
        last = self._log.newest
        for segment in range(self.position.segment, last + 1):
            yield from self.segment(segment)
            yield from self.rows(segment, last=segment == last)
            self.position = msgspec.structs.replace(self.position, segment=segment + 1)

    def segment(self, segment: int) -> Iterator[int]:
        """Checks one segment file for damage, step by step. Yields the number of bytes read in each step."""
        if segment < self._log.first:
            return
        file, position, read = self._log.file(segment), 0, 0
        size = file.size()
        expected = self._first_sequence(segment)
        sealed = segment == self._log.newest
        while position < size:
            frame = self._log.frame_at(Location(segment, position))
            if frame is not None and frame.sequence == expected:
                position, expected, read = position + frame.size, expected + 1, read + frame.size
                sealed = sealed or (position == size and frame.entries[0].kind is frames.Kind.SEALED)
            else:
                following, at = self._next(segment, position, size, expected)
                self.damages.append(CorruptRange(segment, position, at, expected, following - 1))
                sealed = sealed or at == size
                position, expected, read = at, following, read + at - position
            if read >= STEP_BYTES:
                yield read
                read = 0
                if segment < self._log.first:
                    self.damages = [each for each in self.damages if each.segment != segment]
                    return
        if not sealed:
            self.damages.append(CorruptRange(segment, size, size, expected, expected))  # its end is missing
        yield read

    def _first_sequence(self, segment: int) -> int:
        head = self._log.frame_at(Location(segment, 0))
        if head is not None or segment == self._log.first:
            return head.sequence if head is not None else int(segment == 1)
        at = self._log.file(segment - 1).size() - frames.SEAL_BYTES
        end = self._log.frame_at(Location(segment - 1, max(at, 0)))
        return end.sequence + 1 if end is not None else 0

    def _next(self, segment: int, position: int, size: int, expected: int) -> tuple[int, int]:
        """Finds the next valid frame after damage at `position`. Returns (sequence number, byte position).

        If there is none, the position is the end of the segment.
        """
        data = disk.readable(self._log.file(segment), position, size - position)
        at = frames.valid_after(data, 0)
        while at is not None:
            frame = self._log.frame_at(Location(segment, position + at))
            if frame is not None and frame.sequence > expected:
                return frame.sequence, position + at
            at = frames.valid_after(data, at)
        return (self._first_sequence(segment + 1) if segment < self._log.newest else expected + 1), size

    def rows(self, segment: int, *, last: bool) -> Iterator[int]:
        """Checks that the index rows up to `segment` point to the right batches. If `last` is true, checks all rows."""
        rows, frame, read = self._mender.rows, None, 0
        number = max(self.position.row, rows.base)
        at: Location | None = None
        damaged = [(each.segment, each.start, each.end) for each in (*self.known, *self.damages)]
        before = rows.row(number - 1) if number > rows.base else None
        end_lsn = before.last_lsn if before is not None else None
        while number < len(rows):
            row = rows.row(number)
            if row is not None and row.place.frame.segment > segment and not last:
                break
            if row is None or (end_lsn is not None and row.first_lsn != end_lsn + 1):
                self.wrong_rows.append(number)
                end_lsn = None
            else:
                end_lsn = row.last_lsn
                place = row.place.frame
                if place.segment >= self._log.first and not any(
                    place.segment == each and start <= place.position < end for each, start, end in damaged
                ):
                    if place != at:
                        at, frame = place, self._log.frame_at(place)
                        read += frame.size if frame is not None else 0
                    if not self._points_right(row, frame):
                        self.wrong_rows.append(number)
            number += 1
            if read >= STEP_BYTES or number % 1024 == 0:
                self.position = msgspec.structs.replace(self.position, row=number)
                yield 0
                read = 0
                if number < rows.base:
                    number, end_lsn = rows.base, None
        self.position = msgspec.structs.replace(self.position, row=number)

    def _points_right(self, row: index.Row, frame: frames.Frame | None) -> bool:
        batch = self._mender.batch(frame, row.place.entry) if frame is not None else None
        return batch is not None and (batch.first_lsn, len(batch.payloads)) == (
            row.first_lsn,
            row.last_lsn - row.first_lsn + 1,
        )


def repaired_rows(mender: SegmentRepair, wrong: list[int]) -> Iterator[int]:
    """Rebuilds the damaged index rows whose numbers are in the list `wrong`, and removes them from that list.

    Each step yields the number of bytes read. Raises LogDamagedError if a row's batch no longer exists.
    """
    rows = mender.rows
    while wrong:
        first = wrong[0]
        last = first - 1 + next((at for at, number in enumerate(wrong) if number != first + at), len(wrong))
        before = rows.row(first - 1) if first > rows.base else None
        after = rows.row(last + 1) if last + 1 < len(rows) else None
        found: dict[tuple[int, int], tuple[index.Row, int]] = {}
        lsn = (before.last_lsn if before is not None else rows.base_lsn) + 1
        end_lsn = after.first_lsn - 1 if after is not None else mender.node.prefix.compacted_lsn
        for location, frame in mender.readable_frames():
            for number in range(len(frame.entries)):
                batch = mender.batch(frame, number)
                if batch is not None and batch.payloads and lsn <= batch.first_lsn <= end_lsn:
                    place = index.Place(location, number)
                    row = index.Row(batch.first_lsn, batch.first_lsn + len(batch.payloads) - 1, place)
                    found[row.last_lsn, batch.origin_epoch] = row, batch.backlink_epoch
            yield frame.size
        if first < rows.base:  # deleted in the meantime
            wrong[:] = [number for number in wrong if number >= rows.base]
            continue
        following = mender.batch_at(after.place) if after is not None else None
        epoch = following.backlink_epoch if following is not None else mender.node.prefix.floor_epoch
        for number in range(last, first - 1, -1):
            known = found.get((end_lsn, epoch))
            if known is None:
                raise disk.LogDamagedError(f"row {number} of the index points to a batch that no longer exists")
            rows.mend(number, known[0])
            end_lsn, epoch = known[0].first_lsn - 1, known[1]
            del wrong[number - first]


def scrub_report(request: VolumeScrubRequested, read: int, total: int, damaged: int) -> VolumeScrubReported:
    """Creates a progress report for the client that asked this node to check its log for damage."""
    return VolumeScrubReported(
        volume=request.volume,
        copy=request.copy,
        request_id=request.request_id,
        done=False,
        read_bytes=read,
        total_bytes=total,
        damaged=damaged,
    )


Report = Callable[[VolumeScrubReported], Awaitable[None]]


@dataclass(frozen=True, kw_only=True)
class ScrubRate:
    """Rates and intervals at which a node checks its log."""

    bytes_per_s_max: float = 4 * 1024 * 1024
    """Maximum rate in the background; 0 disables it. The default is about a hundredth of what a disk can read."""
    bytes_per_s_min: float = 64 * 1024
    period_s: float = 24 * 3600.0
    """Time in which a pass should finish, if the maximum rate allows it."""
    look_s: float = 3.0
    """How often to check whether a reader found damage."""
    retry_s: float = 60.0
    """Delay after a failed repair."""
    report_s: float = 0.5
    """Interval of progress reports."""


def pace_of(mb_per_s: str | None) -> ScrubRate:
    """Parses the value of `--scrub-mb-per-s` or of its environment variable. Raises UsageError."""
    if mb_per_s is None:
        return ScrubRate()
    try:
        rate = float(mb_per_s)
    except ValueError:
        rate = -1.0
    if not 0 <= rate <= 10_000:
        raise errors.UsageError(
            f"--scrub-mb-per-s {mb_per_s}: expected the maximum number of megabytes per second, or 0 to "
            "disable scrubbing"
        )
    return ScrubRate(bytes_per_s_max=rate * 1_000_000)


class Scrubber:
    """The background task of a storage node that finds damage in its log and repairs it from other nodes."""

    def __init__(
        self,
        copy: StorageNode,
        bus: Bus,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        report: Report,
        pace: ScrubRate | None = None,
    ) -> None:
        self._copy = copy
        self._bus = bus
        self._registry = registry
        self._clock = clock
        self._report = report
        self._pace = pace or ScrubRate()
        self._mender = copy.mender()
        self._log = structlog.get_logger().bind(volume=copy.node.volume, copy=copy.node.copy)
        self._requests: asyncio.Queue[VolumeScrubRequested] = asyncio.Queue()
        self._asked: list[VolumeScrubRequested] = []
        """Requests without a result. The first one is being processed."""
        self._begun = asyncio.Event()
        """Whether there may be any."""
        self._progress = 0, 0, 0
        """Progress of that request: bytes read, total bytes, damaged places."""
        self._waiting: dict[tuple[int, int], CorruptRange] = {}
        """Damage that is not repaired yet, by segment and position."""
        self._wrong_rows: set[int] = set()
        self._missing: list[int] = []  # segments whose files were missing in the last pass
        self._retry_at = 0.0

    @property
    def damaged(self) -> int:
        """Number of damaged places in the log and the index that are known and not repaired yet."""
        suspected = self._mender.log.suspects - {segment for segment, _ in self._waiting}
        found = len(self._waiting) + len(self._wrong_rows) + len(suspected) + len(self._missing)
        return found + self._mender.rows.suspect

    def request(self, request: VolumeScrubRequested) -> None:
        """Adds a client's request to check the whole log now."""
        self._asked.append(request)
        self._begun.set()
        self._requests.put_nowait(request)

    async def run(self) -> None:
        """Checks and repairs the log until cancelled. Raises LogFailedError, which stops the node."""
        self._mender.tidy()
        telling = asyncio.create_task(self._tell(), name="volume-scrub-words")
        try:
            await self._run()
        finally:
            telling.cancel()
            await asyncio.gather(telling, return_exceptions=True)

    async def _run(self) -> None:
        background = self._background()
        while True:
            try:
                wait_s = await anext(background) if self._pace.bytes_per_s_max else self._pace.look_s
                look_s = clocks.until_tick_s(self._clock.monotonic(), self._pace.look_s)
                async with asyncio.timeout(min(wait_s, look_s)):
                    request = await self._requests.get()
            except TimeoutError:
                pass
            else:
                await self._now(request)
            await self._repair_found_damage()

    # -- reading ---------------------------------------------------------------------------------------------------

    async def _background(self) -> AsyncIterator[float]:
        """Checks the log again and again, in small steps. Yields the seconds to wait after each step."""
        while True:
            position = kept_position(self._mender)
            now_ms = clocks.now_ms(self._clock)
            if position.begun_ms == 0:
                position = msgspec.structs.replace(position, begun_ms=now_ms)
            scrub = Scrub(self._mender, position)
            rate = max(scrub.total_bytes() * 1.1 / self._pace.period_s, self._pace.bytes_per_s_min)
            rate = min(rate, self._pace.bytes_per_s_max)
            due_at, segment = self._clock.monotonic(), position.segment
            for read in self._steps(scrub):
                self._note(scrub)
                if scrub.position.segment != segment:
                    segment = scrub.position.segment
                    keep_position(self._mender, scrub.position)
                due_at = max(due_at, self._clock.monotonic() - 1.0) + read / rate
                yield 0.0  # the node runs after each step, even without a delay
                while (wait_s := due_at - self._clock.monotonic()) > 0:
                    yield wait_s
            self._note(scrub)
            next_at = position.begun_ms + int(self._pace.period_s * 1000)
            while clocks.now_ms(self._clock) < next_at:
                yield (next_at - clocks.now_ms(self._clock)) / 1000
            keep_position(self._mender, Position())

    def _steps(self, scrub: Scrub) -> Iterator[int]:
        """Checks the node's log for damage, step by step, and yields the number of bytes read in each step.

        If files of the log are missing, it logs an error and checks nothing.
        """
        self._missing = self._mender.log.missing()
        if self._missing:  # the rest is not checked, because the node must begin with a new log
            self._log.error("files of the log are missing", action="volume.copy.damaged", segments=self._missing)
            return
        yield from scrub.steps()

    async def _now(self, request: VolumeScrubRequested) -> None:
        """Checks the whole log at full speed for a client, repairs damage, and reports the result."""
        scrub = Scrub(self._mender, Position())
        total, read = scrub.total_bytes(), 0
        before = {*self._waiting}, set(self._wrong_rows)
        for step in self._steps(scrub):
            read += step
            self._progress = min(read, total), total, len(scrub.damages) + len(scrub.wrong_rows)
            await asyncio.sleep(0)  # lets the node run in between
        self._note(scrub)
        found = ({*self._waiting} | before[0], self._wrong_rows | before[1])
        error = await self._mend()
        mended = len(found[0] - {*self._waiting}) + len(found[1] - self._wrong_rows)
        damaged = len(found[0]) + len(found[1])
        if self._missing:
            damaged += len(self._missing)
            error = disk.missing(self._mender.log.path(self._missing[0]))
        self._asked.remove(request)
        self._progress = 0, 0, 0
        word = scrub_report(request, total, total, damaged)
        await self._report(msgspec.structs.replace(word, done=True, mended=mended, error=error))

    async def _tell(self) -> None:
        """Regularly sends a progress report to each client that has requested a check of the log and still waits."""
        while True:
            if not self._asked:
                self._begun.clear()
            await self._begun.wait()
            await self._clock.sleep(self._pace.report_s)
            for number, request in enumerate(list(self._asked)):
                await self._report(scrub_report(request, *((0, 0, 0) if number else self._progress)))

    def _note(self, scrub: Scrub) -> None:
        for damage in scrub.damages:
            place = damage.segment, damage.start
            if place not in self._waiting:
                self._log.error(
                    "damage found in the log",
                    action="volume.copy.damaged",
                    file=str(self._mender.log.path(damage.segment)),
                    first_byte=damage.start,
                    last_byte=max(damage.end - 1, damage.start),
                )
                self._waiting[place] = damage
                self._retry_at = 0.0
        for number in scrub.wrong_rows:
            if number not in self._wrong_rows:
                self._log.error("damage found in the index", action="volume.copy.damaged", row=number)
                self._wrong_rows.add(number)
                self._retry_at = 0.0
        scrub.known = list(self._waiting.values())
        scrub.damages.clear()
        scrub.wrong_rows.clear()

    # -- repair ----------------------------------------------------------------------------------------------------

    async def _repair_found_damage(self) -> None:
        """Repairs damage that readers of the log have found, and retries failed repairs."""
        log, rows = self._mender.log, self._mender.rows
        for segment in sorted(log.suspects):
            await self._read_segment(segment)
            log.suspects.discard(segment)
        if rows.suspect:
            scrub = Scrub(self._mender, Position(segment=log.newest))
            scrub.known = list(self._waiting.values())
            for _ in scrub.rows(log.newest, last=True):
                await asyncio.sleep(0)
            self._note(scrub)
            rows.suspect = False
        if (self._waiting or self._wrong_rows) and self._clock.monotonic() >= self._retry_at:
            await self._mend()

    async def _read_segment(self, segment: int) -> None:
        for place in [place for place in self._waiting if place[0] == segment]:
            del self._waiting[place]
        scrub = Scrub(self._mender, Position(segment=segment))
        for _ in scrub.segment(segment):
            await asyncio.sleep(0)
        self._note(scrub)

    async def _mend(self) -> str:
        """Repairs the damage found in the node's log. Returns an error message if damage remains, otherwise ""."""
        problem = ""
        first = self._mender.log.first  # deleted segments need no repair
        self._waiting = {place: damage for place, damage in self._waiting.items() if place[0] >= first}
        if self._wrong_rows:
            self._copy.collector.delete_old_rows()  # rows of deleted segments cannot be rebuilt
        self._wrong_rows = {number for number in self._wrong_rows if number >= self._mender.rows.base}
        try:
            if self._waiting:
                problem = await self._mend_segments()
            wrong = sorted(self._wrong_rows)
            try:
                for _ in repaired_rows(self._mender, wrong):
                    await asyncio.sleep(0)
            finally:
                self._wrong_rows &= set(wrong)
        except (disk.LogDamagedError, BusError) as error:
            problem = str(error)
        if problem:
            self._retry_at = self._clock.monotonic() + self._pace.retry_s
            self._log.warning(
                "some damage is not repaired yet; retrying later", action="volume.copy.unmended", error=problem
            )
        return problem

    async def _mend_segments(self) -> str:
        log, problem = self._mender.log, ""
        if any(segment == log.newest for segment, _ in self._waiting):
            full = log.newest
            log.roll()  # the start of the next segment contains the known state
            await self._read_segment(full)
        volume, own, members = self._copy.node.volume, self._copy.node.copy, self._copy.node.membership
        async with NodeClient(self._bus, registry=self._registry, clock=self._clock, volume=volume) as reader:
            reader.use(members)
            peers = list(await reader.ask_all([copy for copy in members.members if copy != own]))
            for place, damage in sorted(self._waiting.items()):
                try:
                    await self._mend_one(reader, peers, damage)
                except (NotMendedError, disk.LogDamagedError) as error:
                    problem = str(error)
                    continue
                await self._read_segment(place[0])
        return problem

    async def _mend_one(self, reader: NodeClient, peers: list[str], damage: CorruptRange) -> None:
        wanted = []
        for step in self._mender.wanted(damage):
            wanted += step
            await asyncio.sleep(0)
        batches = {each.place: await self._fetch_from_peer(reader, peers, each) for each in wanted}
        for _ in self._mender.write(damage, self._mender.replacement(damage, batches)):
            await asyncio.sleep(0)
        self._log.info(
            "damage in the log repaired",
            action="volume.copy.mended",
            file=str(self._mender.log.path(damage.segment)),
            first_byte=damage.start,
            batches=len(batches),
        )

    async def _fetch_from_peer(
        self, reader: NodeClient, peers: list[str], wanted: segment_repair.MissingBatch
    ) -> bytes:
        """Reads a damaged batch from a peer. Raises NotMendedError if no peer has it."""
        for peer in list(peers):
            count = wanted.last_lsn - wanted.first_lsn + 1
            try:
                answer = await reader.ask(peer, from_lsn=wanted.first_lsn, count=count, whole_batches=True)
                batches = self._copy.batches(answer)
            except NodeUnavailableError:
                peers.remove(peer)
                continue
            except (CorruptLogError, BusError, avro.DecodeError):
                continue
            for value, batch in zip(answer.batches, batches, strict=True):
                if self._mender.agrees(wanted, answer, batch):
                    return value
        raise NotMendedError(
            f"copy {self._copy.node.copy} of volume {self._copy.node.volume}: no available copy has the "
            f"records {wanted.first_lsn} to {wanted.last_lsn}, which are damaged here; start the other copies: "
            f"{placement.starting(self._copy.node.volume)}"
        )
