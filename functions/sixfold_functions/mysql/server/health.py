"""Watches what keeps a running server from committing or replicating: its disk, and the locks of readers.

The primary is not tested with commits of its own. They would fill the log of an idle database, and they also wait for
things that a failover does not cure: a quorum, the bus, a large transaction, or a user's lock.
"""

from __future__ import annotations

import asyncio
import errno

from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold_functions.mysql import election
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.member import Member

PROBE_S = 1.0
"""Time between two tests of the disk."""
DISK_TIMEOUT_S = 10.0
"""A disk hangs if it needs longer to store one block."""
FREE_BYTES_MIN = 16_000_000
"""A disk with less space is full. MariaDB may wait for space although one more block fits."""
STEP_DOWN_S = 3.0
"""How long the primary's disk must fail before a failover. In this time, replicas on the same disk report it too."""
BLOCKED_S_MAX = 10.0
"""How long a client's lock may block replication."""
BLOCKED_URGENT_S_MAX = 1.0
"""The same on a replica that is to become the primary."""
BLOCKER_SHOWN_S = 600.0
"""How long the status names a client that was disconnected."""
_DISK_FULL = "its disk is full"


async def check_disk(member: Member, engine: Engine) -> str:
    """Tests the server's disk, and reports the result. Returns why it cannot store commits; empty if it can."""
    free_bytes = None
    try:
        async with asyncio.timeout(DISK_TIMEOUT_S):
            free_bytes = await engine.probe_disk()
        problem = "" if free_bytes >= FREE_BYTES_MIN else _DISK_FULL
    except TimeoutError:
        problem = "its disk does not respond"
    except OSError as error:
        problem = _DISK_FULL if error.errno == errno.ENOSPC else f"its disk rejects writes ({error.strerror})"
    previous_problem = member.report.disk_problem
    member.update(disk_problem=problem, disk_free_bytes=free_bytes)
    if problem and problem != previous_problem:
        member.logger.error("the server cannot store commits", action="mysql.server.disk_failed", error=problem)
    return problem


async def watch_disk(member: Member, engine: Engine) -> None:
    """Tests the disk until cancelled. Raises DatabaseError if this server leads, and a replica must take over.

    Without a healthy replica the primary stays, because it can still serve reads.
    """
    clock = member.process.clock
    failing_since_s = None
    while True:
        await clock.sleep(PROBE_S)
        if not (problem := await check_disk(member, engine)):
            failing_since_s = None
        elif failing_since_s is None:
            failing_since_s = clock.monotonic()
        elif (
            clock.monotonic() - failing_since_s >= STEP_DOWN_S
            and member.report.role in (election.PROMOTING, election.PRIMARY)
            and member.election.healthy_replicas
        ):
            raise DatabaseError(f"{problem}, so a replica takes over")


class BlockerMonitor:
    """Disconnects clients whose locks block the replication of this server for too long."""

    def __init__(self, member: Member, engine: Engine) -> None:
        self._member = member
        self._engine = engine
        self._blocking_since_s: dict[int, float] = {}
        self._shown_until_s = 0.0

    async def check(self) -> None:
        """Looks for such clients if the replica lags. Call it after each update of the lag."""
        member = self._member
        clock = self._member.process.clock
        blockers = await self._engine.find_blockers() if member.report.lag_ms >= election.LAG_MS_MAX else []
        now_s = clock.monotonic()
        self._blocking_since_s = {session.id: self._blocking_since_s.get(session.id, now_s) for session in blockers}
        limit_s = BLOCKED_URGENT_S_MAX if member.election.requested == member.name else BLOCKED_S_MAX
        if overdue := [session for session in blockers if now_s - self._blocking_since_s[session.id] >= limit_s]:
            await self._engine.disconnect(overdue)
            for session in overdue:
                member.logger.warning(
                    "closed a connection whose lock blocked replication",
                    action="mysql.server.blocker_closed",
                    connection=str(session),
                )
            closed_at = times.format_time(clocks.now_ms(clock), "seconds")
            member.update(blocker=f"{overdue[0]} blocked replication, and was closed at {closed_at}")
            self._shown_until_s = now_s + BLOCKER_SHOWN_S
        elif now_s >= self._shown_until_s:
            member.update(blocker=f"replication waits for a lock of {blockers[0]}" if blockers else "")
