"""Runs the requests of a sender or a fetcher: at most one for each broker at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from sixfold.bus.base import TopicPartition
from sixfold.bus.kafka.client.raw_protocol import NO_BROKER
from sixfold.concurrency.tasks import cancel_and_wait


class BrokerTasks:
    """Calls `plan` to start tasks: on request, after each task, and after each update of the metadata of `network`."""

    def __init__(
        self, network: Any, plan: Callable[[], None], on_error: Callable[[Exception], None], backoff_s: float
    ) -> None:
        """`on_error` gets the errors of tasks and of `plan`. `backoff_s` is the pause between searches for a leader."""
        self.running: dict[int, asyncio.Task[Any]] = {}
        """By broker. The task of `NO_BROKER` does what is not for one broker."""
        self._network = network
        self._plan = plan
        self._on_error = on_error
        self._backoff_s = backoff_s
        self._loop = asyncio.get_running_loop()
        self._is_plan_due = False
        self._is_closed = False
        network.cluster.add_listener(lambda _: self.request_plan())

    def request_plan(self) -> None:
        """Calls `plan` in the next turn of the event loop, once for all requests until then."""
        if not self._is_plan_due:
            self._is_plan_due = True
            self._loop.call_soon(self._call_plan)

    def _call_plan(self) -> None:
        self._is_plan_due = False
        try:
            if not self._is_closed:
                self._plan()
        except Exception as error:
            self._on_error(error)

    def start(self, broker: int, work: Coroutine[Any, Any, object]) -> None:
        """Runs `work` as the task of `broker`, which must have none. It starts during this call."""
        asyncio.Task(self._run(broker, work), loop=self._loop, name=f"broker {broker}", eager_start=True)

    async def _run(self, broker: int, work: Coroutine[Any, Any, object]) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.running[broker] = task
        try:
            await work
        except Exception as error:
            self._on_error(error)
        finally:
            del self.running[broker]
            self.request_plan()

    def find_leader(self, partition: TopicPartition) -> int | None:
        """Returns the leader of `partition`. If it is unknown, updates the metadata and returns None."""
        leader: int | None = self._network.cluster.leader_for_partition(partition)
        if leader is not None and leader != NO_BROKER:
            return leader
        if NO_BROKER not in self.running:
            self.start(NO_BROKER, self._update_metadata())
        return None

    async def _update_metadata(self) -> None:
        await self._network.force_metadata_update()
        await asyncio.sleep(self._backoff_s)

    async def close(self) -> None:
        """Cancels the tasks, and starts no more."""
        self._is_closed = True
        await cancel_and_wait(*self.running.values())
