"""Read replicas in a simulated world, and the look at them: they hear what nodes hear, and read what they lack."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Iterable

from tests.models.volume.checks import Checker
from tests.models.volume.outcomes import ViolationError
from tests.models.volume.world import World
from tests.models.volume.writer import Writer

from sixfold_events.types.volume import VolumeDurableAdvanced, VolumeRedoBatch
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.acceptor import Redo
from sixfold_functions.volume.protocol.replica import Replica

NAMES = ("r1", "r2")
CAUGHT_UP = 400
"""So many rounds of hearing and reading at most until a replica has everything, once all is well."""
READ_MAX = 100
"""Records that a replica asks for at once: a page of a reply, so to speak."""
FROM_THE_BEGINNING = 0.2
"""Chance that a replica that restarts has nothing, so that it reads all records again."""
INITIAL_STATE = hashlib.sha256().digest()


def _next(state: bytes, data: bytes) -> bytes:
    """The state with one more record applied."""
    return hashlib.sha256(state + data).digest()


class Follower:
    """One replica: the core that `VolumeReplica` has, and a state that is a hash of all records that it applied."""

    def __init__(self, world: World, name: str, on_created: Callable[[Replica], None]) -> None:
        self._world = world
        self._on_created = on_created
        self.name = name
        self.node = placement.NODES[0]
        self.applied: dict[int, bytes] = {0: INITIAL_STATE}
        """The state at each consistency point that was applied."""
        self.points: deque[tuple[int, bytes]] = deque()
        """Consistency points whose state is not compared yet, each with its last record."""
        self.announced = 0
        self.start(0)

    def start(self, lsn: int) -> None:
        self.core = Replica("default", start_lsn=lsn)
        self._on_created(self.core)
        self._state = self.applied[lsn]
        self.points.clear()
        self._log_position = len(self._world.log)
        self.move(self.node)

    def move(self, node: str) -> None:
        self.node = node
        self._position = self._world.dropped[node] + len(self._world.partitions[node])

    def receive_redo(self, count: int) -> None:
        """The next records of the partition."""
        log = self._world.partitions[self.node]
        dropped = self._world.dropped[self.node]
        first = min(max(self._position - dropped, 0), len(log))
        for record in log[first : first + count]:
            event = self._world.registry.decode(record.value, record.headers)
            assert isinstance(event, Redo)
            self.core.on_redo(event)
            self._apply()
        self._position = dropped + min(first + count, len(log))

    def receive_log(self, count: int) -> None:
        """The next records of `volume.log`."""
        for batch in self._world.log[self._log_position : self._log_position + count]:
            self._log_position += 1
            self.core.on_redo(batch)
            self._apply()

    def receive_announcements(self, events: list[VolumeDurableAdvanced]) -> None:
        for event in events:
            self.core.on_announcement(event)
            self._apply()

    def read(self, node: str) -> None:
        """Ask a node for what is missing."""
        first_lsn, last_lsn = self.core.find_first_gap()
        if not last_lsn or node not in self._world.nodes:
            return
        reply = self._world.request(node, first_lsn, min(last_lsn - first_lsn + 1, READ_MAX))
        if reply.error:
            return  # its log is damaged; another node is asked
        events = [self._world.registry.decode_as(VolumeRedoBatch, value) for value in reply.batches]
        self.core.on_reply(reply.status, [event for event in events if isinstance(event, VolumeRedoBatch)])
        self._apply()

    def _apply(self) -> None:
        for point in self.core.pop_applicable():
            for record in point.records:
                self._state = _next(self._state, record)
            self.applied[point.last_lsn] = self._state
            self.points.append((point.last_lsn, point.records[-1]))


class Replicas:
    """All replicas of a world; `step` is what happens to them in a step, `check` raises ViolationError."""

    def __init__(self, world: World, checker: Checker, on_created: Callable[[Replica], None]) -> None:
        self._world = world
        self._checker = checker
        self._followers = [Follower(world, name, on_created) for name in NAMES]
        self.from_the_beginning = FROM_THE_BEGINNING
        self._announcements: list[VolumeDurableAdvanced] = []
        """All announcements; a replica that starts hears the last ones again."""
        self._states: list[bytes] = [INITIAL_STATE]
        """Of the durable records: the state after each LSN, as far as it is known what they are."""

    def step(self, writers: Iterable[Writer]) -> None:
        """Writers announce now and then; a replica hears something, reads, moves, or restarts."""
        rng = self._world.rng
        for writer in writers:
            if writer.established and rng.random() < 0.1:
                self._announce(writer)
        follower = rng.choice(self._followers)
        if self._world.has_links and rng.random() < 0.3:
            follower.receive_log(rng.choice([1, 5, 50]))
        chance = rng.random()
        if chance < 0.45:
            follower.receive_redo(rng.choice([1, 5, 50]))
        elif chance < 0.75:
            offset = follower.announced
            if rng.random() < 0.1:
                offset = max(offset - 3, 0)
            follower.receive_announcements(self._announcements[offset : offset + rng.choice([1, 5])])
            follower.announced = min(offset + 5, len(self._announcements))
        elif chance < 0.93:
            follower.read(rng.choice(self._world.names))
        elif chance < 0.977:
            self._world.hits["replica moved"] += 1
            follower.move(rng.choice(self._world.names))
        else:
            self._world.hits["replica restarted"] += 1
            from_scratch = rng.random() < self.from_the_beginning
            follower.start(0 if from_scratch else follower.core.delivered_lsn)

    def _announce(self, writer: Writer) -> None:
        if self._world.rng.random() < self._world.unreliable:
            return
        self._announcements.append(
            VolumeDurableAdvanced(
                volume="default", epoch=writer.recovery.epoch, durable_lsn=writer.sequencer.durable_lsn, append_offset=0
            )
        )

    def reading(self) -> list[int]:
        return [follower.core.delivered_lsn for follower in self._followers]

    def check(self) -> None:
        """Each replica's state is the durable records' at each consistency point, and never ahead of what is durable."""
        while (data := self._checker.durable_record(len(self._states))) is not None:
            self._states.append(_next(self._states[-1], data))
        for follower in self._followers:
            name = follower.name
            core = follower.core
            if core.diverged:
                raise ViolationError("I4", f"{name} stopped: {core.diverged}")
            if core.delivered_lsn > self._checker.durable_lsn:
                raise ViolationError(
                    "I4", f"{name} has applied LSN {core.delivered_lsn}, {self._checker.durable_lsn} is durable"
                )
            while follower.points and follower.points[0][0] < len(self._states):
                lsn, record = follower.points.popleft()
                if (lsn, record) not in self._world.ends:
                    raise ViolationError("I4", f"{name} applied up to LSN {lsn}, inside of an append")
                if follower.applied[lsn] != self._states[lsn]:
                    raise ViolationError("I4", f"{name} is another volume at LSN {lsn}, where {record!r} is its record")

    def catch_up(self, writer: Writer) -> None:
        """All is well: each replica has everything before long. Raises ViolationError."""
        self._announce(writer)
        for follower in self._followers:
            follower.receive_announcements(self._announcements[-1:])
            members = writer.membership.members
            if follower.node not in members:
                follower.move(members[0])
            for number in range(CAUGHT_UP):
                follower.receive_redo(1000)
                follower.read(members[number % len(members)])
                if follower.core.delivered_lsn == writer.tracker.durable_lsn:
                    break
            else:
                raise ViolationError(
                    "I7", f"{follower.name} ends at {follower.core.delivered_lsn} of {writer.tracker.durable_lsn}"
                )
        self.check()
        if any(follower.points for follower in self._followers):
            raise ViolationError("I4", f"nobody knows what is durable behind LSN {len(self._states) - 1}")
