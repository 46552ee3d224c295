"""Runs the Kafka client in its own thread, for processes that run user handlers.

A handler can block its event loop. The client's event loop still sends heartbeats and commits finished records. Only
calls and encoded batches cross between the threads; records are decoded in the thread that handles them.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Self, cast

import uvloop

from sixfold import errors
from sixfold.bus.base import EARLIEST, Listener, Record, Start, SyncRowReader, TopicPartition
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client import client_lifecycle
from sixfold.bus.kafka.client.record_buffer import RecordBuffer
from sixfold.bus.kafka.consumer import KafkaConsumer
from sixfold.machine import clock as clocks

CLOSE_TIMEOUT_S = 5.0
"""Time for remaining tasks after the bus was closed."""


class ClientThread:
    """A thread with an event loop that runs coroutines for other threads."""

    def __init__(self) -> None:
        self._loop = uvloop.new_event_loop()
        self._thread = threading.Thread(target=self._run_loop, name="kafka", daemon=True)

    def _run_loop(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()

    def start(self) -> None:
        """Starts the thread and returns when it accepts calls."""
        running = threading.Event()
        self._loop.call_soon(running.set)
        self._thread.start()
        running.wait()

    def call[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        """Runs `coroutine` in the Kafka client's thread.

        Returns a future for the caller's event loop. Raises UsageError if the bus is not open.
        """
        if not self._loop.is_running():
            coroutine.close()
            raise errors.UsageError("the bus is not open; use it inside `async with`")
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self._loop))

    def post(self, function: Any, *arguments: Any) -> None:
        """Schedules a call of `function` in the thread. Calls keep their order."""
        self._loop.call_soon_threadsafe(function, *arguments)

    async def close(self) -> None:
        """Ends the thread. Cancels tasks that do not end by themselves."""
        await self.call(self._end_tasks())
        self._loop.call_soon_threadsafe(self._loop.stop)
        await asyncio.to_thread(self._thread.join)
        self._loop.close()

    async def _end_tasks(self) -> None:
        if tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            _, pending = await asyncio.wait(tasks, timeout=CLOSE_TIMEOUT_S)
            for task in pending:
                task.cancel()
            if pending:
                await asyncio.wait(pending, timeout=CLOSE_TIMEOUT_S)


class _ThreadProxy:
    """Proxy of an object that lives in the thread of the Kafka client.

    Its async methods run in that thread. Its other methods run in the caller's thread, so they must be safe there.
    """

    def __init__(self, thread: ClientThread, target: Any) -> None:
        self._thread = thread
        self._target = target
        self._is_entered = False
        self._entering = asyncio.Lock()

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._target, name)
        if not inspect.iscoroutinefunction(value):
            return value

        async def call(*arguments: Any, **keywords: Any) -> Any:
            return await self._thread.call(value(*arguments, **keywords))

        return call

    async def __aenter__(self) -> Self:
        with self._exiting_if_cancelled():
            await self._thread.call(self._enter())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._exiting_if_cancelled():
            await self._thread.call(self._exit(kind, error, trace))

    @contextlib.contextmanager
    def _exiting_if_cancelled(self) -> Iterator[None]:
        """A cancellation may reach the thread after the target was entered, or before its exit has started."""
        try:
            yield
        except asyncio.CancelledError as error:
            with contextlib.suppress(errors.UsageError):  # the thread has ended
                self._thread.call(self._exit(type(error), error, None))
            raise

    async def _enter(self) -> None:
        async with self._entering:
            await self._target.__aenter__()
            self._is_entered = True

    async def _exit(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        async with self._entering:
            is_entered, self._is_entered = self._is_entered, False
        if is_entered:
            await self._target.__aexit__(kind, error, trace)


class ThreadedBus(_ThreadProxy):
    """A `Bus` that passes all calls to a Kafka client, which runs in a separate thread."""

    def __init__(self, bus: KafkaBus, clock: clocks.Clock) -> None:
        super().__init__(ClientThread(), bus)
        self._clock = clock

    async def __aenter__(self) -> Self:
        self._thread.start()
        try:
            return await super().__aenter__()
        except BaseException:
            await self._thread.close()
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await super().__aexit__(kind, error, trace)
        finally:
            await self._thread.close()

    def subscribe(
        self, group: str, topics: Sequence[str], *, listener: Listener | None = None, **options: Any
    ) -> ThreadedConsumer:
        """Creates a member of `group`, as `Bus.subscribe` does. `listener` is called in the consumer's event loop."""
        threaded_listener = _ThreadedListener(listener)
        return ThreadedConsumer(
            self._thread,
            self._target.subscribe(group, topics, listener=threaded_listener, **options),
            self._clock,
            threaded_listener,
        )

    def assign(
        self, partitions: Sequence[TopicPartition], *, start: Start = EARLIEST, group: str | None = None
    ) -> ThreadedConsumer:
        """Creates a consumer of exactly these partitions, without rebalances, as `Bus.assign` does."""
        return ThreadedConsumer(self._thread, self._target.assign(partitions, start=start, group=group), self._clock)

    def channel(self, partition: TopicPartition, offset: int | None = None) -> _ThreadProxy:
        """Creates a low-level connection ("channel") that reads `partition` from `offset` or from its end.

        The channel runs in the Kafka client's thread.
        """
        return _ThreadProxy(self._thread, self._target.channel(partition, offset))

    def open_state_exporter(self, group: str, tables: Collection[str]) -> _ThreadProxy:
        """Does the same as `Bus.open_state_exporter`, in the Kafka client's thread."""
        return _ThreadProxy(self._thread, self._target.open_state_exporter(group, tables))

    def create_in_thread[T](self, factory: Callable[[KafkaBus], T]) -> T:
        """Calls `factory` with the bus. Returns a proxy that runs the result's async methods in the client's thread."""
        return cast("T", _ThreadProxy(self._thread, factory(self._target)))


class _ThreadedListener:
    """Forwards the client's rebalance callbacks to the worker's listener, in the worker's event loop."""

    def __init__(self, listener: Listener | None) -> None:
        self._listener = listener
        self.consumer: ThreadedConsumer

    async def on_assigned(self, partitions: Sequence[TopicPartition]) -> None:
        """Tells the worker's listener about newly assigned partitions, and waits until it has handled them."""
        await self._call(self._notify_assigned(partitions, self.consumer.owned))

    async def on_revoked(self, partitions: Sequence[TopicPartition]) -> None:
        """Tells the worker's listener about revoked partitions, and waits until it has finished with them."""
        if self._listener is not None:
            await self._call(self._listener.on_revoked(partitions))

    async def on_lost(self, partitions: Sequence[TopicPartition]) -> None:
        """Tells the worker's listener about lost partitions, without waiting for it.

        The worker's event loop may be blocked, and that must not delay the consumer group.
        """
        if self._listener is not None:
            self._call(self._listener.on_lost(partitions))

    def _call(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Future[None]:
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self.consumer.loop))

    async def _notify_assigned(self, partitions: Sequence[TopicPartition], owned: frozenset[TopicPartition]) -> None:
        if self.consumer.buffer.assignment is not owned:  # otherwise it is a further step of the same takeover
            self.consumer.buffer.clear(owned)
        if self._listener is not None:
            await self._listener.on_assigned(partitions)


class ThreadedConsumer(_ThreadProxy):
    """Proxy of a `KafkaConsumer` that runs in the Kafka client's thread.

    Fetched records are buffered and decoded in the caller's thread.
    """

    def __init__(
        self,
        thread: ClientThread,
        consumer: KafkaConsumer,
        clock: clocks.Clock,
        listener: _ThreadedListener | None = None,
    ) -> None:
        super().__init__(thread, consumer)
        self.loop: asyncio.AbstractEventLoop
        """The worker's event loop."""
        self.buffer = RecordBuffer(
            clock,
            is_ready=lambda: consumer.is_ready,
            fetch=lambda wait_s: thread.call(self._fetch(wait_s)),
            seek=lambda partition, offset: thread.call(consumer.seek(partition, offset)),
        )
        self._listener = listener
        if listener is not None:
            listener.consumer = self

    async def __aenter__(self) -> Self:
        self.loop = asyncio.get_running_loop()
        await super().__aenter__()
        if self._listener is None:
            self.buffer.clear(self.owned)
        return self

    async def _fetch(self, wait_s: float) -> bool:
        """Fetches the next record batches and adds them to the buffer. Returns whether there were any.

        The batches are not returned, because they would be lost if the caller was cancelled while it waits.
        """
        batches = await self._target.fetch_batches(wait_s)
        self.loop.call_soon_threadsafe(self.buffer.add, batches)
        return bool(batches)

    async def fetch(self, *, records_max: int = 500, wait_s: float = 0.5) -> dict[TopicPartition, list[Record]]:
        """Returns the next records by partition. Waits up to `wait_s` for the first one."""
        return await self.buffer.fetch(records_max, wait_s)

    def position(self, partition: TopicPartition) -> int:
        """The offset at which the next `fetch` continues in `partition`."""
        buffered = self.buffer.position(partition)
        return int(self._target.position(partition)) if buffered is None else buffered

    async def seek(self, partition: TopicPartition, offset: int) -> None:
        """Continues reading `partition` at `offset`, and discards its buffered records."""
        await self._thread.call(self._target.seek(partition, offset))
        self.buffer.drop(partition)

    async def commit(self, *, offsets: Mapping[TopicPartition, int] | None = None, **commit_args: Any) -> None:
        """Commits records, state and offsets in the Kafka client's thread, as `Consumer.commit` does.

        Raises FencedError after a rebalance that the worker has not seen yet. Even if the same partitions came back,
        another member may have owned them meanwhile.
        """
        await self._thread.call(self._commit(self.buffer.assignment, offsets or {}, commit_args))

    async def _commit(
        self,
        assignment: Collection[TopicPartition],
        offsets: Mapping[TopicPartition, int],
        commit_args: Mapping[str, Any],
    ) -> None:
        partitions = {*offsets, *commit_args.get("sources", ())}
        if partitions and self._listener is not None and self._target.owned is not assignment:
            raise client_lifecycle.fenced_error(
                ", ".join(map(str, sorted(partitions))), "reassigned since the records were handled"
            )
        await self._target.commit(offsets=offsets, **commit_args)

    def pause(self, partitions: Sequence[TopicPartition]) -> None:
        """Excludes these partitions from `fetch` until `resume` is called."""
        self.buffer.pause(partitions)
        self._thread.post(self._target.pause, partitions)

    def resume(self, partitions: Sequence[TopicPartition]) -> None:
        """Includes these paused partitions in `fetch` again."""
        self.buffer.resume(partitions)
        self._thread.post(self._target.resume, partitions)

    @property
    def get_row_nowait(self) -> SyncRowReader:
        """The function that reads a table row directly in the caller's thread.

        Passing the read to the Kafka client's thread would take longer than the read itself.
        """
        read: SyncRowReader = self._target.get_row_nowait
        return read
