"""`make demo`: runs the steps in order, stops everything that they started, and prints how to open the dashboard."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import signal
import sys
from pathlib import Path
from typing import Annotated

import typer
from examples.demo import data_directory, system
from examples.demo.context import APP, Demo, SkipError
from examples.demo.steps import STEPS, Step
from examples.demo.system import CLOCK, Shell, StepError

from sixfold.cli import base, main, output
from sixfold.errors import SixfoldError
from sixfold.machine import platform

app = typer.Typer(pretty_exceptions_enable=False, add_completion=False)


@app.command()
def run_demo(
    bus: Annotated[str, typer.Option(help="embedded: or kafka://HOST:PORT[,HOST:PORT…].")] = base.BUS_URL,
    data_dir: Annotated[
        Path, typer.Option(envvar="SIXFOLD_DATA_DIR", help="The demo creates its own directory in this one.")
    ] = base.DATA_DIR,
    launcher: Annotated[
        str, typer.Option(hidden=True, help="The shell command that has started the brokers and this program.")
    ] = "",
    dashboard: Annotated[
        bool, typer.Option("--dashboard", help="Run no step; open the dashboard on the data of the last run.")
    ] = False,
    host: Annotated[str, typer.Option(help="With --dashboard: the address of the gateway.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="With --dashboard: its port; 0 for any free one.")] = 0,
) -> None:
    """Show a function and the services: releases, a repair, deployments, a volume, keys and a MySQL failover.

    A step that cannot run on this machine is skipped. With CI=true, that is a failure.

    Exit codes: 0 no step failed, 1 a step failed, 2 the demo cannot start, 130 Ctrl-C, 143 SIGTERM, 129 SIGHUP.
    """
    demo = Demo(data_directory.path_for(data_dir.absolute(), bus), bus)
    arguments = _dashboard_arguments(demo.shell)
    if dashboard:
        command = [sys.executable, "-P", "-m", "sixfold", *arguments, "--host", host, "--port", str(port)]
        os.execv(sys.executable, command)
    started_s = CLOCK.monotonic()
    skipped = base.serve(_run_and_clean_up(demo))  # the demo reports its waits itself
    if skipped and os.environ.get("CI") == "true":
        titles = "; ".join(step.title for step in skipped)
        output.fail(StepError(f"with CI=true every step must run, but these were skipped: {titles}"))
    duration_s = CLOCK.monotonic() - started_s
    demo.print(f"\nSteps: {len(STEPS) - len(skipped)} passed, {len(skipped)} skipped, in {duration_s:.0f} s.", "bold")
    demo.print("Everything is stopped. This command starts it again and opens the dashboard; Ctrl-C stops it:\n")
    if launcher:
        demo.print(f"{launcher} --dashboard")
    else:
        demo.print(f"{system.sixfold_executable()} {shlex.join(arguments)} --port 0")


def _dashboard_arguments(shell: Shell) -> list[str]:
    """Returns the arguments with which `sixfold` starts the demo's system and opens the dashboard."""
    arguments = ["--data-dir", system.short_path(shell.data_dir)]
    if shell.bus_url != base.BUS_URL or "SIXFOLD_BUS" in os.environ:
        arguments += ["--bus", shell.bus_url]
    arguments += ["--app", system.short_path(APP), "up", "--dashboard"]
    if not platform.has_procfs():
        arguments += ["--only", "iam"]
    return arguments


async def _run_and_clean_up(demo: Demo) -> list[Step]:
    """Runs the steps, and stops their processes however they end. Returns the skipped steps.

    The first signal cancels the current step. A further one makes `sixfold up` kill its processes.
    """
    signals: list[signal.Signals] = []
    running = asyncio.create_task(_run_steps(demo))
    reporting = asyncio.create_task(demo.report_waits())

    def on_signal(number: signal.Signals) -> None:
        if signals:
            demo.shell.terminate()
        else:
            running.cancel()
        signals.append(number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, on_signal, number)
    await asyncio.wait([running])
    if demo.owns_data_dir:  # otherwise the services there may belong to a system that is still running
        await _clean_up(demo)
    reporting.cancel()
    if signals:
        with contextlib.suppress(OSError, typer.Exit):
            output.errors.print(f"stopped by {signals[0].name}")
        raise typer.Exit(128 + signals[0])
    return running.result()


async def _clean_up(demo: Demo) -> None:
    with contextlib.suppress(OSError, typer.Exit):  # the terminal or the pipe may be closed
        demo.print("\nStopping all processes")
    await demo.cancel_program_searches()
    await demo.shell.stop()
    await system.stop_deployed_services(demo.shell.data_dir)


async def _run_steps(demo: Demo) -> list[Step]:
    """Returns the skipped steps. Raises StepError at the first step that fails."""
    shell = demo.shell
    demo.print(f"Sixfold's demo runs on the bus {shell.bus_url} with its data in {system.short_path(shell.data_dir)}")
    if await data_directory.prepare(shell.data_dir, shell.bus_url):
        demo.print("It continues with the data of an earlier run.")
    demo.owns_data_dir = True
    if platform.has_procfs():
        demo.start_program_searches()
    skipped: list[Step] = []
    for number, step in enumerate(STEPS, 1):
        demo.print(f"\n[{number}/{len(STEPS)}] {step.title}", "bold")
        started_s = CLOCK.monotonic()
        try:
            if step.needs in skipped:
                raise SkipError(f"needs step {STEPS.index(step.needs) + 1}, which was skipped")
            result = await step.run(demo)
        except SkipError as reason:
            demo.print(f"    skipped: {' '.join(str(reason).split())}", "yellow")
            skipped.append(step)
        except SixfoldError as error:
            cause = _background_error(shell, error)
            raise StepError(f"{step.title}: {error}{cause}; see the logs in {shell.data_dir}") from error
        else:
            demo.print(f"    ok: {result} ({CLOCK.monotonic() - started_s:.1f} s)", "green")
    return skipped


def _background_error(shell: Shell, step_error: SixfoldError) -> str:
    """Returns the addition to a step's error if the system has exited, which is then the likely cause."""
    try:
        shell.check_background()
    except StepError as error:
        if str(error) not in str(step_error):
            return f"; {error}"
    return ""


if __name__ == "__main__":
    main.buffer_streams()
    try:
        app(prog_name="make demo")
    finally:
        main.flush_streams()
