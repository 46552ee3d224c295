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

from sixfold import errors
from sixfold.bus.base import Bus, BusError
from sixfold.concurrency.tasks import race
from sixfold.machine import clock as clocks
from sixfold_events.errors import DecodeError
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeScrubReported, VolumeScrubRequested
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.nodes.node_client import CorruptLogError, NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.storage import frames, index, segment_repair
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.storage.segment_log import FrameLocation
from sixfold_functions.volume.storage.segment_repair import CorruptRange, RepairFailedError, SegmentRepair

# One pass checks every frame of every segment (CRC, sequence, seal), and then the index rows that point to it. It works
# in small steps, because the node keeps running.

FILE = "scrub"
RATE_VARIABLE = "SIXFOLD_VOLUME_SCRUB_MB_PER_S"
"""Highest rate in MB/s at which a storage node reads its log back in the background; 4 by default, 0 turns it off."""
STEP_BYTES = 262_144


class ScrubPosition(msgspec.Struct, frozen=True):
    """How far the background check for damage has read the log and the index. It is kept across restarts."""

    segment: int = 1
    row: int = 0
    started_at_ms: int = 0
    """When the pass started. The next one starts a day later."""


def load_position(repair: SegmentRepair) -> ScrubPosition:
    """Reads from the file `scrub` how far the log was checked. Returns the log's start if the file is unusable."""
    try:
        with contextlib.closing(repair.disk.open(repair.directory / FILE)) as file:
            position = msgspec.json.decode(file.read_at(0, file.size()), type=ScrubPosition)
    except OSError, msgspec.DecodeError:
        return ScrubPosition()  # this only costs another pass
    if not 1 <= position.segment <= repair.log.newest + 1 or position.row > len(repair.rows):
        return ScrubPosition()
    return position


def save_position(repair: SegmentRepair, position: ScrubPosition) -> None:
    """Saves how far the log was checked in the file `scrub`, without fsync: if the file is lost, the check repeats."""
    path = repair.directory / FILE
    with contextlib.suppress(OSError), contextlib.closing(repair.disk.open(path, create=True)) as file:
        file.truncate(0)
        file.write_at(0, msgspec.json.encode(position))


class Scrub:
    """One pass over a node's log that looks for damage."""

    def __init__(self, repair: SegmentRepair, start: ScrubPosition) -> None:
        self._repair = repair
        self._log = repair.log
        self.position = start
        self.damages: list[CorruptRange] = []
        """Damage that was found. The code that repairs it removes it from the list."""
        self.known_damages: list[CorruptRange] = []
        """Damage that waits for its repair. Index rows that point into it cannot be checked."""
        self.wrong_rows: list[int] = []
        """Index rows that are damaged or point to a wrong batch."""

    def count_remaining_bytes(self) -> int:
        """Returns the number of bytes of the log that this check still has to read."""
        first = min(max(self.position.segment, self._log.first), self._log.newest)
        return self._log.count_bytes_from(FrameLocation(first, 0))

    def iter_steps(self) -> Iterator[int]:
        """Checks a storage node's log for damage, segment by segment. Yields the bytes read; index steps yield 0.

        The progress of the check is updated after each segment. Segments that are deleted meanwhile are skipped.
        """
        last = self._log.newest
        for segment in range(self.position.segment, last + 1):
            yield from self.check_segment(segment)
            yield from self.check_rows(segment, last=segment == last)
            self.position = msgspec.structs.replace(self.position, segment=segment + 1)

    def check_segment(self, segment: int) -> Iterator[int]:
        """Checks one segment file for damage, step by step. Yields the number of bytes read in each step."""
        if segment < self._log.first:
            return
        size = self._log.get_size(segment)
        position = 0
        read = 0
        expected = self._get_first_sequence(segment)
        sealed = segment == self._log.newest
        while position < size:
            frame = self._log.read_frame_at(FrameLocation(segment, position))
            if frame is not None and frame.sequence == expected:
                position = position + frame.size
                expected = expected + 1
                read = read + frame.size
                sealed = sealed or (position == size and frame.entries[0].kind is frames.EntryKind.SEALED)
            else:
                next_sequence, next_position = self._find_next_frame(segment, position, size, expected)
                self.damages.append(CorruptRange(segment, position, next_position, expected, next_sequence - 1))
                sealed = sealed or next_position == size
                position, expected, read = next_position, next_sequence, read + next_position - position
            if read >= STEP_BYTES:
                yield read
                read = 0
                if segment < self._log.first:
                    self.damages = [damage for damage in self.damages if damage.segment != segment]
                    return
        if not sealed:
            self.damages.append(CorruptRange(segment, size, size, expected, expected))  # its end is missing
        yield read

    def _get_first_sequence(self, segment: int) -> int:
        head = self._log.read_frame_at(FrameLocation(segment, 0))
        if head is not None or segment == self._log.first:
            return head.sequence if head is not None else int(segment == 1)
        offset = self._log.file(segment - 1).size() - frames.SEAL_BYTES
        end = self._log.read_frame_at(FrameLocation(segment - 1, max(offset, 0)))
        return end.sequence + 1 if end is not None else 0

    def _find_next_frame(self, segment: int, position: int, size: int, expected: int) -> tuple[int, int]:
        """Finds the next valid frame after damage at `position`. Returns (sequence number, byte position).

        If there is none, the position is the end of the segment.
        """
        data = disk.read_or_zeros(self._log.file(segment), position, size - position)
        offset = frames.find_next_frame(data, 0)
        while offset is not None:
            frame = self._log.read_frame_at(FrameLocation(segment, position + offset))
            if frame is not None and frame.sequence > expected:
                return frame.sequence, position + offset
            offset = frames.find_next_frame(data, offset)
        return (self._get_first_sequence(segment + 1) if segment < self._log.newest else expected + 1), size

    def check_rows(self, segment: int, *, last: bool) -> Iterator[int]:
        """Checks that the index rows up to `segment` point to the right batches. If `last` is true, checks all rows."""
        rows = self._repair.rows
        frame = None
        read = 0
        number = max(self.position.row, rows.base)
        frame_location: FrameLocation | None = None
        damaged = [(damage.segment, damage.start, damage.end) for damage in (*self.known_damages, *self.damages)]
        before = rows.try_read_row(number - 1) if number > rows.base else None
        end_lsn = before.last_lsn if before is not None else None
        while number < len(rows):
            row = rows.try_read_row(number)
            if row is not None and row.location.frame.segment > segment and not last:
                break
            if row is None or (end_lsn is not None and row.first_lsn != end_lsn + 1):
                self.wrong_rows.append(number)
                end_lsn = None
            else:
                end_lsn = row.last_lsn
                location = row.location.frame
                if location.segment >= self._log.first and not any(
                    location.segment == damaged_segment and start <= location.position < end
                    for damaged_segment, start, end in damaged
                ):
                    if location != frame_location:
                        frame_location = location
                        frame = self._log.read_frame_at(location)
                        read += frame.size if frame is not None else 0
                    if not self._points_to_batch(row, frame):
                        self.wrong_rows.append(number)
            number += 1
            if read >= STEP_BYTES or number % 1024 == 0:
                self.position = msgspec.structs.replace(self.position, row=number)
                yield 0
                read = 0
                if number < rows.base:
                    number = rows.base
                    end_lsn = None
        self.position = msgspec.structs.replace(self.position, row=number)

    def _points_to_batch(self, row: index.IndexRow, frame: frames.Frame | None) -> bool:
        batch = self._repair.decode_batch(frame, row.location.entry) if frame is not None else None
        return batch is not None and (batch.first_lsn, len(batch.payloads)) == (
            row.first_lsn,
            row.last_lsn - row.first_lsn + 1,
        )


def repair_rows(repair: SegmentRepair, wrong: list[int]) -> Iterator[int]:
    """Rebuilds the damaged index rows whose numbers are in the list `wrong`, and removes them from that list.

    Each step yields the number of bytes read. Raises LogDamagedError if a row's batch no longer exists.
    """
    rows = repair.rows
    while wrong:
        first = wrong[0]
        last = first - 1 + next((offset for offset, number in enumerate(wrong) if number != first + offset), len(wrong))
        before = rows.try_read_row(first - 1) if first > rows.base else None
        after = rows.try_read_row(last + 1) if last + 1 < len(rows) else None
        candidates: dict[tuple[int, int], tuple[index.IndexRow, int]] = {}
        lsn = (before.last_lsn if before is not None else rows.base_lsn) + 1
        end_lsn = after.first_lsn - 1 if after is not None else repair.acceptor.prefix.compacted_lsn
        for location, frame in repair.iter_readable_frames():
            for number in range(len(frame.entries)):
                batch = repair.decode_batch(frame, number)
                if batch is not None and batch.payloads and lsn <= batch.first_lsn <= end_lsn:
                    batch_location = index.BatchLocation(location, number)
                    row = index.IndexRow(batch.first_lsn, batch.first_lsn + len(batch.payloads) - 1, batch_location)
                    candidates[row.last_lsn, batch.origin_epoch] = row, batch.backlink_epoch
            yield frame.size
        if first < rows.base:  # deleted in the meantime
            wrong[:] = [number for number in wrong if number >= rows.base]
            continue
        next_batch = repair.read_batch_at(after.location) if after is not None else None
        epoch = next_batch.backlink_epoch if next_batch is not None else repair.acceptor.prefix.floor_epoch
        for number in range(last, first - 1, -1):
            candidate = candidates.get((end_lsn, epoch))
            if candidate is None:
                raise disk.LogDamagedError(f"row {number} of the index points to a batch that no longer exists")
            rows.repair(number, candidate[0])
            end_lsn = candidate[0].first_lsn - 1
            epoch = candidate[1]
            del wrong[number - first]


def scrub_report(request: VolumeScrubRequested, read: int, total: int, damaged: int) -> VolumeScrubReported:
    """Creates a progress report for the client that asked this node to check its log for damage."""
    return VolumeScrubReported(
        volume=request.volume,
        node=request.node,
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
    poll_interval_s: float = 3.0
    """How often to check whether a reader found damage."""
    retry_s: float = 60.0
    """Delay after a failed repair."""
    report_s: float = 0.5
    """Interval of progress reports."""


def parse_rate(mb_per_s: str | None) -> ScrubRate:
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
        node: StorageNode,
        bus: Bus,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        report: Report,
        pace: ScrubRate | None = None,
    ) -> None:
        self._node = node
        self._bus = bus
        self._registry = registry
        self._clock = clock
        self._report = report
        self._pace = pace or ScrubRate()
        self._repair = node.create_segment_repair()
        self._log = structlog.get_logger().bind(volume=node.acceptor.volume, node=node.acceptor.node)
        self._requests: asyncio.Queue[VolumeScrubRequested] = asyncio.Queue()
        self._pending: list[VolumeScrubRequested] = []
        """Requests without a result. The first one is being processed."""
        self._has_requests = asyncio.Event()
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
        suspected = self._repair.log.suspects - {segment for segment, _ in self._waiting}
        damage_count = len(self._waiting) + len(self._wrong_rows) + len(suspected) + len(self._missing)
        return damage_count + self._repair.rows.has_damage

    def request(self, request: VolumeScrubRequested) -> None:
        """Adds a client's request to check the whole log now."""
        self._pending.append(request)
        self._has_requests.set()
        self._requests.put_nowait(request)

    async def run(self) -> None:
        """Checks and repairs the log until cancelled. Raises LogFailedError, which stops the node."""
        self._repair.remove_temporary_files()
        await race(self._run(), self._report_progress())

    async def _run(self) -> None:
        background = self._scrub_in_background()
        while True:
            try:
                wait_s = await anext(background) if self._pace.bytes_per_s_max else self._pace.poll_interval_s
                poll_wait_s = clocks.compute_tick_delay_s(self._clock.monotonic(), self._pace.poll_interval_s)
                async with asyncio.timeout(min(wait_s, poll_wait_s)):
                    request = await self._requests.get()
            except TimeoutError:
                pass
            else:
                await self._scrub_on_request(request)
            await self._repair_found_damage()

    # -- reading ---------------------------------------------------------------------------------------------------

    async def _scrub_in_background(self) -> AsyncIterator[float]:
        """Checks the log again and again, in small steps. Yields the seconds to wait after each step."""
        while True:
            position = load_position(self._repair)
            now_ms = clocks.now_ms(self._clock)
            if position.started_at_ms == 0:
                position = msgspec.structs.replace(position, started_at_ms=now_ms)
            scrub = Scrub(self._repair, position)
            rate = max(scrub.count_remaining_bytes() * 1.1 / self._pace.period_s, self._pace.bytes_per_s_min)
            rate = min(rate, self._pace.bytes_per_s_max)
            due_at = self._clock.monotonic()
            segment = position.segment
            for read in self._iter_steps(scrub):
                self._record_damage(scrub)
                if scrub.position.segment != segment:
                    segment = scrub.position.segment
                    save_position(self._repair, scrub.position)
                due_at = max(due_at, self._clock.monotonic() - 1.0) + read / rate
                yield 0.0  # the node runs after each step, even without a delay
                while (wait_s := due_at - self._clock.monotonic()) > 0:
                    yield wait_s
            self._record_damage(scrub)
            next_at = position.started_at_ms + int(self._pace.period_s * 1000)
            while clocks.now_ms(self._clock) < next_at:
                yield (next_at - clocks.now_ms(self._clock)) / 1000
            save_position(self._repair, ScrubPosition())

    def _iter_steps(self, scrub: Scrub) -> Iterator[int]:
        """Checks the node's log for damage, step by step, and yields the number of bytes read in each step.

        If files of the log are missing, it logs an error and checks nothing.
        """
        self._missing = self._repair.log.list_missing_segments()
        if self._missing:  # the rest is not checked, because the node must start with a new log
            self._log.error("files of the log are missing", action="volume.node.damaged", segments=self._missing)
            return
        yield from scrub.iter_steps()

    async def _scrub_on_request(self, request: VolumeScrubRequested) -> None:
        """Checks the whole log at full speed for a client, repairs damage, and reports the result."""
        scrub = Scrub(self._repair, ScrubPosition())
        total = scrub.count_remaining_bytes()
        read = 0
        before = {*self._waiting}, set(self._wrong_rows)
        for step in self._iter_steps(scrub):
            read += step
            self._progress = min(read, total), total, len(scrub.damages) + len(scrub.wrong_rows)
            await asyncio.sleep(0)  # lets the node run in between
        self._record_damage(scrub)
        all_damage = ({*self._waiting} | before[0], self._wrong_rows | before[1])
        error = await self._repair_damage()
        repaired = len(all_damage[0] - {*self._waiting}) + len(all_damage[1] - self._wrong_rows)
        damaged = len(all_damage[0]) + len(all_damage[1])
        if self._missing:
            damaged += len(self._missing)
            error = disk.format_missing_file_message(self._repair.log.path(self._missing[0]))
        self._pending.remove(request)
        self._progress = 0, 0, 0
        report = scrub_report(request, total, total, damaged)
        await self._report(msgspec.structs.replace(report, done=True, repaired=repaired, error=error))

    async def _report_progress(self) -> None:
        """Regularly sends a progress report to each client that has requested a check of the log and still waits."""
        while True:
            if not self._pending:
                self._has_requests.clear()
            await self._has_requests.wait()
            await self._clock.sleep(self._pace.report_s)
            for number, request in enumerate(list(self._pending)):
                await self._report(scrub_report(request, *((0, 0, 0) if number else self._progress)))

    def _record_damage(self, scrub: Scrub) -> None:
        for damage in scrub.damages:
            key = damage.segment, damage.start
            if key not in self._waiting:
                self._log.error(
                    "damage found in the log",
                    action="volume.node.damaged",
                    file=str(self._repair.log.path(damage.segment)),
                    first_byte=damage.start,
                    last_byte=max(damage.end - 1, damage.start),
                )
                self._waiting[key] = damage
                self._retry_at = 0.0
        for number in scrub.wrong_rows:
            if number not in self._wrong_rows:
                self._log.error("damage found in the index", action="volume.node.damaged", row=number)
                self._wrong_rows.add(number)
                self._retry_at = 0.0
        scrub.known_damages = list(self._waiting.values())
        scrub.damages.clear()
        scrub.wrong_rows.clear()

    # -- repair ----------------------------------------------------------------------------------------------------

    async def _repair_found_damage(self) -> None:
        """Repairs damage that readers of the log have found, and retries failed repairs."""
        log = self._repair.log
        rows = self._repair.rows
        for segment in sorted(log.suspects):
            await self._check_segment(segment)
            log.suspects.discard(segment)
        if rows.has_damage:
            scrub = Scrub(self._repair, ScrubPosition(segment=log.newest))
            scrub.known_damages = list(self._waiting.values())
            for _ in scrub.check_rows(log.newest, last=True):
                await asyncio.sleep(0)
            self._record_damage(scrub)
            rows.has_damage = False
        if (self._waiting or self._wrong_rows) and self._clock.monotonic() >= self._retry_at:
            await self._repair_damage()

    async def _check_segment(self, segment: int) -> None:
        for key in [key for key in self._waiting if key[0] == segment]:
            del self._waiting[key]
        scrub = Scrub(self._repair, ScrubPosition(segment=segment))
        for _ in scrub.check_segment(segment):
            await asyncio.sleep(0)
        self._record_damage(scrub)

    async def _repair_damage(self) -> str:
        """Repairs the damage found in the node's log. Returns an error message if damage remains, otherwise ""."""
        problem = ""
        first = self._repair.log.first  # deleted segments need no repair
        self._waiting = {key: damage for key, damage in self._waiting.items() if key[0] >= first}
        if self._wrong_rows:
            self._node.collector.delete_old_rows()  # rows of deleted segments cannot be rebuilt
        self._wrong_rows = {number for number in self._wrong_rows if number >= self._repair.rows.base}
        try:
            if self._waiting:
                problem = await self._repair_segments()
            wrong = sorted(self._wrong_rows)
            try:
                for _ in repair_rows(self._repair, wrong):
                    await asyncio.sleep(0)
            finally:
                self._wrong_rows &= set(wrong)
        except (disk.LogDamagedError, BusError) as error:
            problem = str(error)
        if problem:
            self._retry_at = self._clock.monotonic() + self._pace.retry_s
            self._log.warning(
                "some damage is not repaired yet; retrying later", action="volume.node.repair_failed", error=problem
            )
        return problem

    async def _repair_segments(self) -> str:
        log = self._repair.log
        problem = ""
        if any(segment == log.newest for segment, _ in self._waiting):
            full = log.newest
            log.roll()  # the start of the next segment contains the known state
            await self._check_segment(full)
        volume = self._node.acceptor.volume
        own_name = self._node.acceptor.node
        members = self._node.acceptor.membership
        async with NodeClient(
            self._bus, registry=self._registry, clock=self._clock, volume=volume, membership=members
        ) as client:
            peers = list(await client.poll_all([node for node in members.members if node != own_name]))
            for key, damage in sorted(self._waiting.items()):
                try:
                    await self._repair_range(client, peers, damage)
                except (RepairFailedError, disk.LogDamagedError) as error:
                    problem = str(error)
                    continue
                await self._check_segment(key[0])
        return problem

    async def _repair_range(self, client: NodeClient, peers: list[str], damage: CorruptRange) -> None:
        missing = []
        for step in self._repair.iter_missing_batches(damage):
            missing += step
            await asyncio.sleep(0)
        batches = {
            missing_batch.location: await self._fetch_from_peer(client, peers, missing_batch)
            for missing_batch in missing
        }
        for _ in self._repair.write(damage, self._repair.build_replacement(damage, batches)):
            await asyncio.sleep(0)
        self._log.info(
            "damage in the log repaired",
            action="volume.node.segment_repaired",
            file=str(self._repair.log.path(damage.segment)),
            first_byte=damage.start,
            batches=len(batches),
        )

    async def _fetch_from_peer(
        self, client: NodeClient, peers: list[str], missing: segment_repair.MissingBatch
    ) -> bytes:
        """Reads a damaged batch from a peer. Raises RepairFailedError if no peer has it."""
        for peer in list(peers):
            count = missing.last_lsn - missing.first_lsn + 1
            try:
                reply = await client.request(peer, from_lsn=missing.first_lsn, count=count, raw_batches=True)
                batches = self._node.decode_batches(reply)
            except NodeUnavailableError:
                peers.remove(peer)
                continue
            except CorruptLogError, BusError, DecodeError:
                continue
            for value, batch in zip(reply.batches, batches, strict=True):
                if self._repair.is_same_batch(missing, reply, batch):
                    return value
        raise RepairFailedError(
            f"node {self._node.acceptor.node} of volume {self._node.acceptor.volume}: no available node has the "
            f"records {missing.first_lsn} to {missing.last_lsn}, which are damaged here; start the other nodes: "
            f"{placement.start_command(self._node.acceptor.volume)}"
        )
