"""A `git upload-pack` or `git receive-pack` process that serves one request.

Requests and responses are never completely in memory: each side is read only as fast as the other side accepts data.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterable, AsyncIterator, Coroutine, Iterable, Mapping
from pathlib import Path
from typing import Literal

from sixfold import errors
from sixfold_functions.git.storage.command import GitProcess

Program = Literal["git-upload-pack", "git-receive-pack"]


class RequestError(errors.SixfoldError):
    """The request cannot be served. `status` is the HTTP status of the response."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class ClientGoneError(Exception):
    """The client closed the connection before the end of its request."""


class Child:
    """A git process with an idle timeout."""

    def __init__(self, process: GitProcess, idle_timeout_s: float) -> None:
        self.process = process
        self._idle_timeout_s = idle_timeout_s
        self._taken = 0

    @classmethod
    @contextlib.asynccontextmanager
    async def of(
        cls, program: Program, repository: Path, *options: str, environment: Mapping[str, str], idle_timeout_s: float
    ) -> AsyncIterator[Child]:
        """Starts the process. At the end of the `with` block, ends its process group."""
        # Errors for the client are sent on a side band; stderr goes to the gateway's log.
        async with GitProcess.started(
            [program.removeprefix("git-"), *options, str(repository)], environment
        ) as process:
            yield cls(process, idle_timeout_s)

    async def feed(self, request: AsyncIterable[bytes], head: Iterable[bytes] = ()) -> None:
        """Writes the client's request to git's input. `head` has the chunks that were already read from `request`.

        If the process stops reading, the rest is still read and discarded.
        """
        chunks = aiter(request)
        with contextlib.suppress(BrokenPipeError):
            for chunk in head:
                await self._take(chunk)
            async for chunk in chunks:
                await self._take(chunk)
        async for _ in chunks:
            pass
        self.process.close_input()

    async def _take(self, chunk: bytes) -> None:
        await self.process.write(chunk)
        self._taken += 1

    async def output(self) -> AsyncIterator[bytes]:
        """Yields the output until the process ends. Raises RequestError if it is idle for too long."""
        while True:
            taken = self._taken
            try:
                async with asyncio.timeout(self._idle_timeout_s):
                    chunk = await self.process.read()
            except TimeoutError:
                if self._taken != taken:
                    continue  # a long upload: git is still reading
                raise RequestError(
                    504, f"git made no progress for {self._idle_timeout_s:.0f} s and was stopped; try again"
                ) from None
            if not chunk:
                return
            yield chunk

    async def ended(self) -> int:
        """Waits for the end of the process and returns its exit code."""
        async with asyncio.timeout(self._idle_timeout_s):
            return await self.process.wait()

    @contextlib.asynccontextmanager
    async def beside(self, work: Coroutine[None, None, None]) -> AsyncIterator[asyncio.Task[None]]:
        """Runs `work` as a task during the `with` block and cancels it at the end.

        If `work` fails, the process is ended, which ends its output as well.
        """

        def finished(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and task.exception() is not None:
                self.process.signal(signal.SIGTERM)

        task = asyncio.create_task(work)
        task.add_done_callback(finished)
        try:
            yield task
        finally:
            task.cancel()
            await asyncio.wait([task])
