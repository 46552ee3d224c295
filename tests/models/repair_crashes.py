"""Finds the outputs that a worker may send again, because an injected crash came between them and their commit."""

from __future__ import annotations

import collections
from collections.abc import Sequence
from typing import Any, Self, cast

from sixfold.bus.base import Consumer
from sixfold.operations.repair.outputs import get_id
from sixfold.testing import Harness


class CrashObserver:
    """Observes the commits that the workers of `group` pass to the bus. Create it before `harness` starts."""

    def __init__(self, harness: Harness, group: str) -> None:
        self.allowed_copies: collections.Counter[str] = collections.Counter()
        """By event id."""
        self._chaos = harness.chaos
        self._group = group
        self._subscribe = harness.bus.subscribe
        cast("Any", harness.bus).subscribe = self._subscribe_observed

    def count_crashes(self) -> int:
        return sum(kind.startswith("crash") and group == self._group for kind, group, *_ in self._chaos.injected)

    def _subscribe_observed(self, group: str, topics: Sequence[str], **options: Any) -> Consumer:
        consumer = self._subscribe(group, topics, **options)
        return cast("Consumer", _ObservedConsumer(consumer, self)) if group == self._group else consumer


class _ObservedConsumer:
    def __init__(self, consumer: Consumer, observer: CrashObserver) -> None:
        self._consumer = consumer
        self._observer = observer
        self._earlier_crashes = observer.count_crashes()
        self._uncommitted_ids: set[str] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._consumer, name)

    async def __aenter__(self) -> Self:
        await self._consumer.__aenter__()
        return self

    async def __aexit__(self, *arguments: Any) -> None:
        if self._observer.count_crashes() > self._earlier_crashes:
            self._observer.allowed_copies.update(self._uncommitted_ids)
        await self._consumer.__aexit__(*arguments)

    async def commit(self, **arguments: Any) -> None:
        """Outputs can be sent before the call that stores their offsets and rows."""
        if not arguments.get("atomic"):
            self._uncommitted_ids.update(map(get_id, arguments.get("records", ())))
        sent_ids = set(self._uncommitted_ids)
        await self._consumer.commit(**arguments)
        if arguments.get("offsets"):
            self._uncommitted_ids -= sent_ids
