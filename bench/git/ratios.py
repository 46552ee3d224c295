"""The same work on both sides, in turns. Each measurement prepares a side, and then yields the seconds of each turn."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import shutil
import statistics
import time
from collections.abc import AsyncGenerator, Awaitable, Callable

from bench.git.sides import Side, Signals, WorkingCopy, create_working_copy, run

Turns = AsyncGenerator[float]
COMMIT_BYTES = 10_000
BRANCHES = 3
"""Pushes to each repository of `many_builds`."""


async def compare(
    name: str, sides: tuple[Side, Side], measure: Callable[[Side], Turns], rounds: int
) -> dict[str, float]:
    """Returns the median of each side in milliseconds, and ours divided by theirs."""
    seconds: list[list[float]] = [[], []]
    async with contextlib.aclosing(measure(sides[0])) as first, contextlib.aclosing(measure(sides[1])) as second:
        for round_index in range(rounds):
            for index in (0, 1) if round_index % 2 else (1, 0):
                seconds[index].append(await anext((first, second)[index]))
    own, theirs = map(statistics.median, seconds)
    return {f"{name}_ms": own * 1000, f"{name}_gitea_ms": theirs * 1000, f"{name}_vs_gitea": own / theirs}


async def _time_s(work: Awaitable[object]) -> float:
    await asyncio.sleep(0.3)  # the last turn's work in the background ends
    start_s = time.monotonic()
    await work
    return time.monotonic() - start_s


async def push(side: Side, *, helper: bool = False) -> Turns:
    """Measures `git push` of one small commit."""
    copy = await create_working_copy(side, "helper" if helper else "push")
    if helper:
        await side.use_helper(copy)
    await copy.commit()
    await copy.push()
    while True:
        await copy.commit()
        yield await _time_s(copy.push())


async def clone(side: Side, commits: int) -> Turns:
    """Measures `git clone` of a history in which each commit replaces one of 500 files with random bytes."""
    copy = await create_working_copy(side, "clone")
    rng = random.Random(1)
    stream = bytearray()
    for index in range(commits):
        stream += b"commit refs/heads/main\ncommitter Ada <ada@example.org> %d +0000\ndata 6\nChange\n" % (
            10**9 + index
        )
        stream += b"M 100644 inline %d/%d\ndata %d\n" % (index % 20, index % 500, COMMIT_BYTES)
        stream += rng.randbytes(COMMIT_BYTES) + b"\n"
    await copy.git("fast-import", "--quiet", stdin=bytes(stream))
    await copy.push()
    command = ("git", "clone", "--quiet", await copy.git("remote", "get-url", "origin"), "cloned")
    await run(*command, cwd=side.directory)
    while True:
        await asyncio.to_thread(shutil.rmtree, side.directory / "cloned")
        yield await _time_s(run(*command, cwd=side.directory))


async def merge(side: Side) -> Turns:
    """Measures creating a pull request and merging it. Both branches have commits that the other lacks."""
    copy = await create_working_copy(side, "merge")
    first = await copy.commit()
    await copy.push()
    for index in itertools.count():
        await copy.git("checkout", "--quiet", first)
        await copy.commit({f"{index}.txt": "new\n"})
        await copy.push(f"feature-{index}")
        await asyncio.sleep(1)  # Gitea handles a push in the background
        elapsed_s = await _time_s(side.merge("merge", f"feature-{index}", "main"))
        if index:
            yield elapsed_s


async def build_start(side: Side, signals: Signals) -> Turns:
    """Measures the time from the end of `git push` until the first command of the build runs."""
    copy = await create_working_copy(side, "start")
    rng = random.Random(1)
    for index in itertools.count():
        line = f"{side.name}-{index}"
        commit = await copy.commit(side.build_files(signals.command(line)))
        await asyncio.sleep(rng.uniform(0.3, 2.3))  # not in step with the runner, which asks for work at intervals
        await copy.push()
        pushed_s = time.monotonic()
        elapsed_s = await signals.wait_for_line(line) - pushed_s
        await side.wait_for_builds("start", [commit])
        if index:
            yield elapsed_s


async def many_builds(side: Side, repositories: int) -> Turns:
    """Measures three pushes by each repository's client, all clients at once, until all builds have succeeded."""
    copies = [await create_working_copy(side, f"builds-{index}") for index in range(repositories)]
    for copy in copies:
        await copy.commit()
        await copy.push()  # the first push does more than later ones
        await copy.commit(side.build_files("true"))

    async def push_all(copy: WorkingCopy, commits: list[str], turn: int) -> None:
        for index, commit in enumerate(commits):
            await copy.git("push", "--quiet", "origin", f"{commit}:refs/heads/run-{turn}-{index}")

    async def work(commits: dict[WorkingCopy, list[str]], turn: int) -> None:
        await asyncio.gather(*(push_all(copy, own, turn) for copy, own in commits.items()))
        for copy, own in commits.items():
            await side.wait_for_builds(copy.repository, own)

    for turn in itertools.count():
        yield await _time_s(work({copy: [await copy.commit() for _ in range(BRANCHES)] for copy in copies}, turn))
