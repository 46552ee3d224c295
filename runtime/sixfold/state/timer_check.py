"""Decides whether a handler may set and cancel timers.

It needs `timers=True`, so that other functions get no changelogs for timers. 0.1.0 has no such option, so a function
without it may use the changelogs that exist. The embedded bus has none; there, it must have stored timers. Stored timers
fire in any case.
"""

from __future__ import annotations

import structlog

from sixfold import errors
from sixfold.bus import changelog_topics, has_changelogs
from sixfold.bus.base import Bus
from sixfold.declaration.functions import NAMED_TIMERS_TABLE, TIMERS_TABLE, AnyFunction
from sixfold.state import timers
from sixfold.state.timer_store import TimerStore
from sixfold.topics import TICKS

_SCHEDULED_RANGES = (
    (b"", timers.RETRY_PREFIX.encode()),
    (timers.FAR_PREFIX, timers.FAR_PREFIX + timers.RETRY_PREFIX.encode()),
)
"""The keys of the near and far timers of handlers. Event ids and `NAMED_PREFIX` sort before retries and the tick."""


class TimerCheck:
    """Checks the timers of one function's handler. Asks the bus only at the first use without a declaration."""

    def __init__(self, function: AnyFunction, bus: Bus | None) -> None:
        self._function = function
        self._bus = bus
        self._admitted_tables = {TIMERS_TABLE, NAMED_TIMERS_TABLE} if function.timers else set()
        self._had_timers = False

    def note_loaded(self, store: TimerStore) -> None:
        """Notes the timers of a new partition, which may all have fired before the handler sets the next one."""
        own_topics = (self._function.retry_topic, TICKS.name)
        has_near = any(timer.topic not in own_topics for timer in store.near.all())
        has_far = store.next_page_ms is not None and not store.far_retries
        self._had_timers = self._had_timers or has_near or has_far

    async def admit(self, *, is_named: bool) -> None:
        """Checks a call that has set or cancelled a timer. Raises DeclarationError and BusError."""
        table = NAMED_TIMERS_TABLE if is_named else TIMERS_TABLE
        if table in self._admitted_tables:
            return
        name = self._function.name
        if not await self._is_in_use(table):
            raise errors.DeclarationError(
                f"{name} called ctx.schedule or ctx.unschedule, but does not declare timers; add timers=True to its "
                "@function. If it may not create topics on Kafka, then run `sixfold --app APP topics apply`"
            )
        if not self._admitted_tables:
            structlog.get_logger().warning(
                "timers are not declared, and would stop the function on a new bus; add timers=True",
                action="timers.undeclared",
                function=name,
            )
        self._admitted_tables.add(table)

    async def _is_in_use(self, table: str) -> bool:
        bus = self._bus
        name = self._function.name
        if bus is None:
            return False
        if has_changelogs(bus.url):
            return bool(await bus.topics([changelog_topics.format_topic_name(name, table)]))
        if self._had_timers:
            return True
        for number in range(await bus.count_table_partitions(name, TIMERS_TABLE)):
            for start, end in _SCHEDULED_RANGES:
                if await bus.read_rows(name, TIMERS_TABLE, number, start=start, end=end, limit=1):
                    return True
        return False
