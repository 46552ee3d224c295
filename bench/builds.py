"""Measuring commands in sandboxes: what one adds to a build, and to a hook of a deployment."""

from __future__ import annotations

import asyncio
import contextlib
import os
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from sixfold_functions.deploy.agent import hook_script
from sixfold_functions.deploy.agent.state_directory import StateDirectory
from sixfold_functions.pipeline.build import isolation
from sixfold_functions.pipeline.build.logs import BuildLog
from sixfold_functions.pipeline.build.shell import Shell
from sixfold_functions.pipeline.model import BuildOptions
from sixfold_functions.shared.programs.sandbox import unavailable_reason

COMMANDS = 40
Command = Callable[[tuple[str, ...]], Awaitable[object]]


async def sandbox_ms() -> dict[str, float | None]:
    """Milliseconds that a sandbox adds to a command that does nothing, medians compared; None where there is none."""
    if reason := unavailable_reason():
        print(f"no sandbox: {reason}")
        return {"sandbox_ms": None, "hook_sandbox_ms": None}
    with tempfile.TemporaryDirectory(prefix="sixfold-bench-") as name:
        return {"sandbox_ms": await _build(Path(name)), "hook_sandbox_ms": await _hook(Path(name))}


async def _build(data_dir: Path) -> float:
    files = data_dir / "files"
    for name in ("work", "tmp"):
        (files / name).mkdir(parents=True)

    def plan() -> isolation.Isolation:
        return isolation.plan(data_dir, "bench", files, BuildOptions(), None, [])

    async def run(command: tuple[str, ...]) -> None:
        variant = replace(planned, command=command or (isolation.SHELL,), confined=bool(command))
        shell = Shell(variant, log)
        try:
            await shell.start(file_bytes_max=1 << 20)
            shell.configure(isolation.SHELL, {})
            await shell.run(":")
        finally:
            await shell.close()

    planned = plan()
    with contextlib.closing(BuildLog(data_dir / "log")) as log:
        return await _added_ms(lambda: plan().command, run)


async def _hook(data_dir: Path) -> float:
    directory = StateDirectory(data_dir / "i-1")
    directory.create()
    archive = directory.revision("group", "deployment") / "deployment-archive"
    archive.mkdir(parents=True)
    (archive / "hook.sh").write_text("#!/bin/sh\n:\n")
    (archive / "hook.sh").chmod(0o755)
    with contextlib.closing(hook_script.ScriptLog(data_dir / "scripts.log")) as log:
        return await _added_ms(
            lambda: hook_script.build_sandbox(data_dir, directory, archive),
            lambda sandbox: hook_script.run(
                *(archive, "hook.sh"),
                timeout_s=60,
                environment={"PATH": os.environ["PATH"]},
                user=None,
                log=log,
                sandbox=sandbox,
            ),
        )


async def _added_ms(build_wrapper: Callable[[], tuple[str, ...]], run: Command) -> float:
    async def time_ms(*, sandboxed: bool) -> float:
        start_s = time.perf_counter()
        await run(await asyncio.to_thread(build_wrapper) if sandboxed else ())
        return (time.perf_counter() - start_s) * 1000

    pairs = [(await time_ms(sandboxed=True), await time_ms(sandboxed=False)) for _ in range(COMMANDS)]
    inside, outside = (statistics.median(durations_ms) for durations_ms in zip(*pairs, strict=True))
    return float(inside - outside)
