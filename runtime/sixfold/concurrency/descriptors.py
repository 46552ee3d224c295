"""Waits for file descriptors on the event loop."""

from __future__ import annotations

import asyncio


async def wait_until_ready(descriptor: int, *, writing: bool = False) -> None:
    """Waits until a pipe or a socket can be read, or written. The descriptor of a process is ready at its end."""
    ready = asyncio.Event()
    loop = asyncio.get_running_loop()
    (loop.add_writer if writing else loop.add_reader)(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        (loop.remove_writer if writing else loop.remove_reader)(descriptor)
