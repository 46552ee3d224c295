"""Measuring commands in sandboxes: what one adds to a build's command, and to a hook of a deployment."""

from __future__ import annotations

import asyncio
import contextlib
import os
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from sixfold_functions.deploy.agent import hook_script
from sixfold_functions.deploy.agent.state_folder import Folder
from sixfold_functions.pipeline import build_process
from sixfold_functions.sandbox import missing

COMMANDS = 40
Command = Callable[[tuple[str, ...]], Awaitable[object]]


async def sandbox_ms() -> dict[str, float | None]:
    """Milliseconds that a sandbox adds to a command that does nothing, medians compared; None where there is none."""
    if reason := missing():
        print(f"no sandbox: {reason}")
        return {"sandbox_ms": None, "hook_sandbox_ms": None}
    with tempfile.TemporaryDirectory(prefix="sixfold-bench-") as name:
        return {"sandbox_ms": await _build(Path(name)), "hook_sandbox_ms": await _hook(Path(name))}


async def _build(data_dir: Path) -> float:
    work, home, repository = data_dir / "work", data_dir / "home", data_dir / "web.git"
    for folder in (work, home, data_dir / "tmp", repository):
        folder.mkdir(parents=True)
    environment = build_process.environment("bench", home)
    with contextlib.closing(build_process.BuildLog(data_dir / "log", build_process.PipelineSettings())) as log:
        return await _added_ms(
            lambda: build_process.sandbox_of(data_dir, repository, work, home),
            lambda sandbox: build_process.run(":", work, environment, log, timeout_s=60, grace_s=1, sandbox=sandbox),
        )


async def _hook(data_dir: Path) -> float:
    folder = Folder(data_dir / "i-1")
    folder.make()
    archive = folder.revision("group", "deployment") / "archive"
    archive.mkdir(parents=True)
    (archive / "hook.sh").write_text("#!/bin/sh\n:\n")
    (archive / "hook.sh").chmod(0o755)
    with contextlib.closing(hook_script.Log(data_dir / "scripts.log")) as log:
        return await _added_ms(
            lambda: hook_script.sandbox_of(data_dir, folder, archive, {}),
            lambda sandbox: hook_script.run(
                *(archive, "hook.sh"),
                timeout_s=60,
                environment={"PATH": os.environ["PATH"]},
                user=None,
                log=log,
                sandbox=sandbox,
            ),
        )


async def _added_ms(make: Callable[[], tuple[str, ...]], run: Command) -> float:
    async def took_ms(*, sandboxed: bool) -> float:
        began = time.perf_counter()
        await run(await asyncio.to_thread(make) if sandboxed else ())
        return (time.perf_counter() - began) * 1000

    pairs = [(await took_ms(sandboxed=True), await took_ms(sandboxed=False)) for _ in range(COMMANDS)]
    inside, outside = (statistics.median(each) for each in zip(*pairs, strict=True))
    return float(inside - outside)
