"""Reads and writes the registry's topic, and detects concurrent writes by other gateways."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from sixfold import clock as clocks
from sixfold import publisher
from sixfold.bus.base import RecordTooLargeError
from sixfold.process import Process
from sixfold_functions.schema_registry import errors
from sixfold_functions.schema_registry.subjects import Decision, State
from sixfold_functions.schema_registry.topics import TOPIC

Decide = Callable[[State, int], Decision]


class Store:
    """Reads and writes the registry's state for one gateway process."""

    def __init__(self, process: Process) -> None:
        self._clock = process.clock
        self._state = State()
        self._follower = process.follower(TOPIC, self._state.apply)
        self._publisher = publisher.Publisher(process.require_bus(), source="/registry", clock=process.clock)
        self._writing = asyncio.Lock()

    async def read(self) -> State:
        """Returns the state with everything that was written before this call."""
        await self._follower.catch_up()
        if self._state.shadowed:
            await self.write(lambda _state, _now_ms: Decision((), None))
        return self._state

    async def write(self, decide: Decide) -> object:
        """Writes the events that `decide(state, now_ms)` returns. Returns its answer once they are durable.

        Calls `decide` again if another gateway has changed the subject at the same time. Raises RefusedError, and
        writes nothing, if `decide` raises it or if a record is too large.
        """
        async with self._writing:
            await self._follower.catch_up()
            while True:
                self._state.rejected.clear()
                decision = decide(self._state, clocks.now_ms(self._clock))
                events = (*self._state.shadowed.values(), *decision.events)
                if events:
                    try:
                        await self._publisher.publish(*events)
                    except RecordTooLargeError as error:
                        raise errors.invalid_schema(f"the schema is too large: {error}") from error
                    await self._follower.catch_up()
                if not any(event in self._state.rejected for event in decision.events):
                    if self._state.shadowed:  # compaction may come before the next request
                        await self._publisher.publish(*self._state.shadowed.values())
                    return decision.answer
                # Another gateway has changed the subject in the meantime, so decide again with the new state.

    async def close(self) -> None:
        """Stops reading the topic."""
        await self._follower.close()
