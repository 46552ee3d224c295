"""One life of a volume, drawn from a seed: clients append, things break, and each step is followed by a look at it.

Each step draws from a generator of its own, of the seed and the step's number: one that is left out changes nothing of
what the others draw. That is how a life that fails is made shorter.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import hashlib
import itertools
import logging
import random
from collections.abc import Callable, Iterator

import structlog
from tests.models.volume import decoding
from tests.models.volume.backups import Backups
from tests.models.volume.checks import Checker
from tests.models.volume.gossip import Gossips
from tests.models.volume.maintenance import scrub_any
from tests.models.volume.mutations import MUTATIONS, Mutation
from tests.models.volume.outcomes import STOPPED, TRIMMED_TAKE, Outcome, Plan, ViolationError, is_short
from tests.models.volume.replicas import Replicas
from tests.models.volume.world import World
from tests.models.volume.writer import Writer, stabilize

from sixfold_functions.volume.protocol import placement

LAST_STEP = (1 << 24) - 1
"""What happens at the end draws as this one; two writers must not draw the same tag."""
WAITING_MAX = 100
"""Appends that a writer's clients make before they wait for a reply."""
HEALING = 10
"""Times eighteen virtual seconds within which all nodes must be level again."""
LOST_MAX = 2
"""Nodes that may be without what they once acknowledged: any three of the four others still meet every write quorum."""
SEGMENT_BYTES = (3_000, 6_000, 16_000)
"""Two checkpoints and some frames at least; a log of one segment would be read back whole at each start."""
TRIMMED_EVERY = 4
TRIMMED_FIRST = 2
"""One life of so many, from this one on, is of a log whose user gives up the oldest records."""
LINKS_PERIOD = 2 * TRIMMED_EVERY
"""Of so many seeds, the first half have links."""
TRIM_STEP = 40
TRIM_KEPT = 10
"""Once nobody reads so many records, all but the last of them are given up."""


class Trims:
    """What writers tell the nodes of a log whose user gives up the oldest records, as a rule or a command does."""

    def __init__(self, world: World, checker: Checker, replicas: Replicas, backups: Backups) -> None:
        self._replicas = replicas
        self._backups = backups
        self._mark = self._trimmed_lsn = 0
        replicas.from_the_beginning = 0.0
        checker.needed_lsn = lambda: min(self._mark, backups.last_lsn)
        broken = world.on_writer_created

        def configure_writer(writer: Writer) -> None:
            writer.redo.retention = self
            broken(writer)

        world.on_writer_created = configure_writer

    def compute_low_water(self, durable_lsn: int) -> int:
        self._mark = max(self._mark, min([durable_lsn, *self._replicas.reading()]))
        return self._mark

    def compute_retention_limits(self, low_water_lsn: int) -> tuple[int, int]:
        if low_water_lsn > self._trimmed_lsn + TRIM_STEP:
            self._trimmed_lsn = low_water_lsn - TRIM_KEPT
        return min(low_water_lsn, self._backups.last_lsn), self._trimmed_lsn


class Simulation:
    """A world, its writers, and what may happen to them."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        mutation = MUTATIONS[plan.mutation] if plan.mutation else Mutation()
        self.world = World(
            plan.seed,
            honest_disks=mutation.honest_disks,
            quorum=mutation.quorum,
            segment_bytes_max=SEGMENT_BYTES[plan.seed % len(SEGMENT_BYTES)],
            registry=decoding.registry_for_seed(plan.seed),
            has_links=plan.seed % LINKS_PERIOD < LINKS_PERIOD // 2,
        )
        self.world.on_node_started = mutation.node
        self.world.on_writer_created = mutation.writer
        self.world.on_node_opening = mutation.opening
        for node in self.world.nodes.values():
            mutation.node(node)
        self.gossips = Gossips(self.world, on_plan=mutation.plan)
        mutation.gossips(self.gossips)
        self.checker = Checker(self.world)
        self.replicas = Replicas(self.world, self.checker, mutation.replica)
        self.backups = Backups(self.world, mutation.backups)
        self._is_trimmed = plan.seed % TRIMMED_EVERY == TRIMMED_FIRST
        if self._is_trimmed:
            Trims(self.world, self.checker, self.replicas, self.backups)
        self.writers: list[Writer] = []
        self.steps: list[str] = []
        self.appends = 0
        self._away: list[str] = []
        self._weighted: list[tuple[float, Callable[[], None]]] = [
            (16, self.append),
            (40, self.deliver),
            (24, self.listen),
            (4, self.send_heartbeat),
            (8, self.start),
            (6, self.cut_off),
            (3, self.crash_brokers),
            (3, self.retain),
            (1.8, self.lose_power),
            (1.8, self.kill),
            (1.8, self.fail_disk),
            (0.3, self.black_out),
            (1.2, self.follow),
            (0.9, self.turn_over),
            (0.9, self.wipe),
            (0.9, self.flip),
            (2.4, self.backups.back_up),
            (1.8, self.replace),
            (1.8, self.undo),
        ]
        self._weighted += [(6, self.gossip), (1.2, self.scrub)]
        if self.world.has_links:
            self._weighted += [(30, self.use_links), (12, self.tick), (8, self.report)]
            self._weighted += [(2, self.cut_link), (2, self.stall_link)]

    @property
    def _rng(self) -> random.Random:
        return self.world.rng

    @property
    def acknowledged(self) -> dict[int, bytes]:
        """What clients were told is durable."""
        return self.world.acknowledged

    def run(self) -> None:
        self._draw_for(0)
        self.writers.append(self._new_writer("w0"))
        self._stabilize("the first writer")
        self.world.unreliable = self._rng.choice([0.0, 0.01, 0.05])
        started_s = self.world.clock.seconds
        step = 0
        happenings = [happening for _, happening in self._weighted]
        weights = list(itertools.accumulate(weight for weight, _ in self._weighted))
        while self._goes_on(step, self.world.clock.seconds - started_s):
            step += 1
            self._draw_for(step)
            self.world.clock.seconds += self._rng.random() * 0.2
            happens = self._rng.choices(happenings, cum_weights=weights)[0]
            self.steps.append(happens.__name__)
            if step not in self._plan.left_out:
                happens()
                self.replicas.step(self.writers[-4:])
                self.checker.check(self.writers[-4:])
                self.replicas.check()
        self.heal()

    def _goes_on(self, step: int, seconds: float) -> bool:
        if self._plan.steps is not None:
            return step < self._plan.steps
        times = TRIMMED_TAKE if self._is_trimmed else 1
        return is_short(step / times, seconds, self.appends / times, len(self.acknowledged) / times)

    def _draw_for(self, step: int) -> None:
        self._rng.seed(self._plan.seed << 24 | step)

    def _new_writer(self, name: str) -> Writer:
        skew_s = self._rng.uniform(-5, 5)
        rate = self._rng.choice([0.9, 1.0, 1.1])
        self.world.hits["clock that is wrong"] += 1
        hint = None  # what was announced last
        if self._rng.random() < 0.3:
            self._hit("old membership at the start")
            hint = self._rng.choice(self.world.announced)
        return Writer(self.world, name, skew_s=skew_s, clock_rate=rate, hint=hint)

    def _stabilize(self, writer_name: str) -> None:
        try:
            stabilize(self.world, self.writers[-1], resting=True)
        except AssertionError as error:
            raise ViolationError("I7", f"{writer_name} does not get the volume: {error}") from error

    @property
    def _writer(self) -> Writer:
        """Mostly the newest."""
        return self.writers[-1] if self._rng.random() < 0.8 else self._rng.choice(self.writers[-4:])

    def _hit(self, fault: str) -> None:
        self.world.hits[fault] += 1

    # -- what happens ----------------------------------------------------------------------------------------------

    def append(self) -> None:
        writer = self._writer
        if not writer.superseded and writer.sequencer.count_waiting()[0] < WAITING_MAX:
            for _ in range(self._rng.choice([5, 10, 25, 25])):
                writer.append(self._rng.choice([1, 1, 1, 3]))
                self.appends += 1

    def deliver(self) -> None:
        reachable = sorted(set(self.world.nodes) - set(self._away))
        for node in self._rng.sample(reachable, len(reachable)):
            self.world.deliver(node, self._rng.choice([1, 5, 50, 50]))
        if self._rng.random() < 0.5:
            self.listen()

    def listen(self) -> None:
        writer = self._writer
        if not writer.superseded:
            writer.listen(self._rng.choice([3, 50, 1000]))
            writer.pump()

    def use_links(self) -> None:
        """Links are independent of the bus: nodes that are cut off from it may still get frames."""
        names = self.world.names
        self.world.deliver_links(self._rng.sample(names, self._rng.choice([2, 4, len(names), len(names)])), whole=False)
        writer = self._writer
        if not writer.superseded and self._rng.random() < 0.8:
            writer.read_responses(whole=False)
            writer.pump()

    def tick(self) -> None:
        self._writer.links.tick()

    def report(self) -> None:
        self.world.report(self._rng.sample(self.world.names, 4))

    def cut_link(self) -> None:
        if self.world.links:
            self._hit("link cut")
            self._rng.choice(self.world.links[-12:]).cut()

    def stall_link(self) -> None:
        """One link stalls, and the others continue."""
        for link in self.world.links:
            link.is_stalled = False
        if self.world.links:
            self._hit("link stalled")
            self._rng.choice(self.world.links[-12:]).is_stalled = True

    def send_heartbeat(self) -> None:
        self._writer.send_heartbeat()

    def lose_power(self) -> None:
        if len(self.world.nodes) > 3:
            self._hit("power lost")
            self.world.lose_power(self._rng.choice(sorted(self.world.nodes)))

    def black_out(self) -> None:
        """A zone loses power, or all do: what is on the disks must be enough."""
        zone = self._rng.choice([*placement.ZONES, "all"])
        self._hit("power lost everywhere" if zone == "all" else "power of a zone lost")
        for node in self.world.in_zone(zone):
            self.world.lose_power(node)

    def fail_disk(self) -> None:
        if self.world.nodes:
            self.world.fail_disk(self._rng.choice(sorted(self.world.nodes)))

    def kill(self) -> None:
        if len(self.world.nodes) > 3:
            self._hit("node killed")
            self.world.kill(self._rng.choice(sorted(self.world.nodes)))

    def start(self) -> None:
        for node in sorted(self.world.down)[:1]:
            self.world.start(node)

    def follow(self) -> None:
        self._hit("writer followed")
        self.writers.append(self._new_writer(f"w{len(self.writers)}"))

    def turn_over(self) -> None:
        """Those that were cut off are alone with a new writer."""
        self._away = sorted(set(self.world.names) - set(self._away))
        self._hit("network turned over")
        self.follow()

    def cut_off(self) -> None:
        count = self._rng.choice([0, 0, 0, 2, 3, 3])
        self._away = sorted(self._rng.sample(self.world.names, count))
        if count == 2 and self._rng.random() < 0.5:
            self._away = self.world.in_zone(self._rng.choice(placement.ZONES))
            self._hit("zone cut off")
        elif count:
            self._hit("nodes cut off")

    def crash_brokers(self) -> None:
        for node in self._away:
            self.world.lose_tail(node)

    def wipe(self) -> None:
        if self._may_lose():
            self._hit("directory lost")
            self.world.lose_disk(self._rng.choice(self._intact()))

    def flip(self) -> None:
        if self._may_lose():
            self.world.flip(self._rng.choice(self._intact()))

    def _intact(self) -> list[str]:
        return sorted(set(self.world.names) - self._lost())

    def _reached_by(self, name: str) -> set[str]:
        """Of those that are cut off, each reaches the others."""
        away = set(self._away)
        return away if name in away else set(self.world.names) - away

    def _lost(self) -> set[str]:
        return self.world.joining() | self.world.flipped

    def _may_lose(self) -> bool:
        """Whether one more node may lose its directory."""
        return len(self._lost()) < LOST_MAX

    def retain(self) -> None:
        self._hit("partition cut by retention")
        self.world.retain(self._rng.choice(self.world.names), self._rng.choice([0, 3, 30]))

    def gossip(self) -> None:
        if self.world.nodes:
            node = self._rng.choice(sorted(self.world.nodes))
            self.gossips.step(node, self._reached_by(node))

    def scrub(self) -> None:
        scrub_any(self.world, self._reached_by)

    def replace(self) -> None:
        writer = self._writer
        may_burn = self._may_lose()
        members = writer.membership.members
        node = self._rng.choice([node for node in self.world.down if node in members] or members)
        if writer.replace(node):
            self._hit("replacement started")
            if self._rng.random() < 0.5 and may_burn:
                self._hit("machine lost for good")
                self.world.lose_disk(node)
                self.world.burnt.add(node)

    def undo(self) -> None:
        if self._writer.undo():
            self._hit("replacement undone")

    # -- and at the end --------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """All faults pass, a new writer comes; everything must work again."""
        self._draw_for(LAST_STEP)
        self.clear_faults()
        last = Writer(self.world, "last")
        self.writers.append(last)
        self._stabilize("the last writer")
        last.append()
        self.wait_until_caught_up(last)
        if not last.acknowledged:
            raise ViolationError("I7", "the last writer's append is not acknowledged")

    def clear_faults(self) -> None:
        """All faults pass, and no writer is there."""
        self.world.unreliable = 0.0
        self._away = []
        self.gossips.converge()
        self.checker.check(self.writers[-4:])
        self.world.start_all()

    def wait_until_caught_up(self, last: Writer) -> None:
        """All nodes and replicas of the last writer's volume have everything. Raises ViolationError."""
        for _ in range(HEALING):
            if last.membership.change is None:
                self.world.burnt.clear()  # a writer that was followed had started a replacement that nobody heard of
            self.world.start_all()
            self._stabilize("the last writer")
            self.checker.check(self.writers[-4:])  # which reads, and may find a flipped bit
            self.checker.check_content(last)
            ends = {name: node.acceptor.prefix.complete_lsn for name, node in self.world.nodes.items()}
            members = last.membership.members
            level = len({ends[name] for name in members if name in ends}) == 1 and set(members) <= set(ends)
            others = {node_placement.node for node_placement in last.membership.placements} - set(members)
            if (
                level
                and not self.world.joining() & set(members)
                and last.membership.change is None
                and others <= self.world.removed
            ):
                break
        else:
            raise ViolationError("I7", f"the nodes end at {ends}, {sorted(self.world.joining())} do not count")
        self.backups.check(self.checker.batches)
        self.replicas.catch_up(last)


@contextlib.contextmanager
def gc_paused() -> Iterator[None]:
    """Search once in the end, and only what was made meanwhile, instead of all the time, which takes a fifth of a life."""
    searched = gc.isenabled()
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        gc.collect()
        gc.unfreeze()
        if searched:
            gc.enable()


@gc_paused()
def simulate(plan: Plan) -> Outcome:
    """One life from its beginning to its end, or to the first thing that does not hold."""
    simulation = Simulation(plan)
    violation = ""
    started_s = simulation.world.clock.seconds
    try:
        simulation.run()
    except ViolationError as error:
        violation = str(error)
    except STOPPED as error:
        violation = f"I1 a part of the volume stopped: {type(error).__name__}: {error}"
    acknowledged = simulation.acknowledged
    digest = hashlib.sha256(repr(sorted(acknowledged.items())).encode()).hexdigest()[:16]
    return Outcome(
        plan=plan,
        violation=violation,
        steps=tuple(simulation.steps),
        hits=simulation.world.hits,
        appends=simulation.appends,
        acknowledged=len(acknowledged),
        seconds=simulation.world.clock.seconds - started_s,
        digest=digest,
    )


def shorten(outcome: Outcome, *, runs_max: int = 200) -> Outcome:
    """A life that breaks the same invariant with as many of its steps left out as `runs_max` tries find."""
    steps = len(outcome.steps)
    remaining = list(range(1, steps + 1))
    size = max(steps // 2, 1)
    runs = 0
    while size and runs < runs_max:
        start = 0
        while start < len(remaining) and runs < runs_max:
            fewer = remaining[:start] + remaining[start + size :]
            runs += 1
            left_out = frozenset(range(1, steps + 1)) - frozenset(fewer)
            tried = simulate(dataclasses.replace(outcome.plan, left_out=left_out, steps=steps))
            if tried.violation and tried.invariant == outcome.invariant:
                outcome = tried
                remaining = [step for step in fewer if step <= len(tried.steps)]
            else:
                start += size
        size //= 2
    return outcome


def silence_logs() -> None:
    """In a process that does nothing but live: what nodes log of their damage would hide what is found."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
