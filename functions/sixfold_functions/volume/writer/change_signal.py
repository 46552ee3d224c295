"""`ChangeSignal`: tells the writer's tasks that the state for which they wait may have changed."""

from __future__ import annotations

import asyncio


class ChangeSignal(asyncio.Event):
    """An asyncio event for repeated notifications: the method `next` always waits for a new call of `set()`."""

    async def next(self) -> None:
        """Waits for the next call of `set`. Earlier calls do not count."""
        self.clear()
        await self.wait()
