"""`make demo`: the whole system at work once, driven as a user drives it, by commands, git and HTTP.

However it ends, what it started has ended; the first thing that went wrong is what it says, and its exit code tells.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import shutil
import signal
import sysconfig
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Self

import msgspec
import typer
from examples.demo import steps, system
from examples.demo.system import Shell, StepError
from rich.console import Console
from rich.markup import escape
from rich.progress import Progress, SpinnerColumn, TaskID, TextColumn, TimeElapsedColumn
from rich.table import Column, Table

from sixfold import clock as clocks
from sixfold import errors
from sixfold.cli import base, main, output

app = typer.Typer(pretty_exceptions_enable=False, add_completion=False)


@app.command()
def demo(
    bus: Annotated[str, typer.Option(help="embedded: or kafka://HOST:PORT[,HOST:PORT…].")] = base.BUS_URL,
    data_dir: Annotated[
        Path, typer.Option(envvar="SIXFOLD_DATA_DIR", help="The demonstration makes its own folder in this one.")
    ] = base.DATA_DIR,
    repository: Annotated[
        Path, typer.Option(help="A working copy with a pipeline.yaml; its whole history is pushed.")
    ] = Path(),
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port of the gateway; 0 takes a free one.")] = 0,
    as_json: output.JsonOption = False,
) -> None:
    """Show the whole system at work: a push that is built and deployed, a write that outlives a zone, a data key.

    It runs in a folder of its own below the data folder and stops what it started. On the embedded bus the folder is
    made anew each time; on Kafka it stays, since the keys and the volume on the cluster need its content.

    Exit codes: 0 all was shown, 1 a step failed, 2 it cannot start here, 130 Ctrl-C, 143 SIGTERM, 129 SIGHUP.
    """
    shell = Shell(system.folder_of(data_dir.absolute(), bus), bus, repository.absolute())
    if not (shell.repository / "pipeline.yaml").exists():
        output.fail(
            errors.UsageError(f"{shell.repository} has no pipeline.yaml; name a working copy with --repository")
        )
    lines = base.run(_demonstrate(shell, port))
    output.show(lines, as_json=as_json, render=lambda: summary(lines))
    if not as_json:
        text = advice(shell.data_dir, shell.bus_url)
        output.console.print(text, markup=False, highlight=False, soft_wrap=True)


class _Interruption:
    """SIGINT, SIGTERM, SIGHUP: the first one ends the step that runs, so that cleaning up comes next; another kills."""

    def __init__(self, kill: Callable[[], None]) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        self._kill = kill
        self.number: int | None = None
        """The first that came."""
        self.cleaning = False
        """From now on a first signal interrupts nothing: what was started is being stopped anyway."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, self._asked, number)

    def _asked(self, number: int) -> None:
        if self.number is not None:
            self._kill()
            return
        self.number = number
        if not self.cleaning:
            self._task.cancel()

    def check(self) -> None:
        """Raises CancelledError where one came: whatever ran may have ended in the very moment of its cancellation."""
        if self.number is not None:
            raise asyncio.CancelledError


async def _demonstrate(shell: Shell, port: int) -> list[Line]:
    clock = clocks.SystemClock()
    not_ours = frozenset(system.descendants())
    system.adopt_orphans()

    def started() -> list[int]:
        return system.descendants(but=not_ours)

    interruption = _Interruption(lambda: system.kill_processes(started()))
    lines: list[Line] = []
    failure: BaseException | None = None
    trouble: errors.SixfoldError | None = None
    try:
        with Showing(output.errors, clock) as show:
            await _steps(steps.Demo(shell, port=port), show, interruption, lines)
    except BaseException as error:
        failure = error
    interruption.cleaning = True
    with contextlib.suppress(OSError, typer.Exit):  # whoever read what is printed may have gone
        output.errors.print("Stop what was started …", highlight=False)
    try:
        await shell.stop()
        await system.end_processes(started, clock)
    except errors.SixfoldError as error:
        trouble = error
    if trouble is not None:
        output.say(trouble)
    if interruption.number is not None:
        with contextlib.suppress(OSError, typer.Exit):
            output.errors.print(f"ended by {signal.Signals(interruption.number).name}")
        raise typer.Exit(128 + interruption.number)
    if failure is not None:
        raise failure
    if trouble is not None:
        raise typer.Exit(output.exit_code(trouble))
    return lines


async def _steps(demo: steps.Demo, show: Showing, interruption: _Interruption, lines: list[Line]) -> None:
    for step in steps.STEPS:
        interruption.check()
        show.begin(step.title)
        try:
            seen = await step.run(demo, show.say)
        except system.PlaceError:
            raise
        except errors.SixfoldError as error:
            more = demo.shell.problem()
            raise StepError(f"{step.title}: {error}{f'; {more}' if more and more not in str(error) else ''}") from error
        lines.append(Line(step.title, round(show.done(seen.what), 1), seen.what, seen.look))
    interruption.check()


class Line(msgspec.Struct, frozen=True):
    """One line of the summary."""

    step: str
    took_s: float
    what: str
    look: str


class Showing:
    """Shows steps on `console` as they go. Use as a context manager."""

    def __init__(self, console: Console, clock: clocks.Clock) -> None:
        self._console = console
        self._clock = clock
        self._begun_s = 0.0
        self._task: TaskID | None = None
        # A live display that cannot move the cursor prints nothing until its end.
        self._live = (
            Progress(
                SpinnerColumn(finished_text="[green]✓"),
                TextColumn("{task.description}", table_column=Column(no_wrap=True)),
                TimeElapsedColumn(),
                TextColumn("[dim]{task.fields[said]}", table_column=Column(no_wrap=True, overflow="ellipsis", ratio=1)),
                console=console,
                expand=True,
            )
            if console.is_terminal
            else None
        )

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def begin(self, title: str) -> None:
        """A step begins."""
        self._begun_s = self._clock.monotonic()
        if self._live is not None:
            self._task = self._live.add_task(title, total=1, said="")
        else:
            self._print(f"{title} …")

    def say(self, text: str) -> None:
        """Something happens in it."""
        text = next(iter(text.splitlines()), "")
        if self._live is not None and self._task is not None:
            self._live.update(self._task, said=escape(text))
        elif text:
            self._print(f"    {text}")

    def done(self, what: str) -> float:
        """It has ended well; how long it took."""
        took_s = self._clock.monotonic() - self._begun_s
        if self._live is not None and self._task is not None:
            self._live.update(self._task, completed=1, said=escape(what))
        else:
            self._print(f"    {what} ({took_s:.1f} s)")
        return took_s

    def _print(self, text: str) -> None:
        self._console.print(text, markup=False, highlight=False, soft_wrap=True)


def summary(lines: Sequence[Line]) -> Table:
    """What was shown, how long each took, where to look."""
    table = Table(
        "what",
        Column("took", no_wrap=True),
        Column("seen", overflow="fold"),
        Column("where to look", overflow="fold"),
        title="Sixfold at work",
    )
    for line in lines:
        table.add_row(line.step, f"{line.took_s:.1f} s", escape(line.what), escape(line.look))
    table.add_section()
    table.add_row("in all", f"{sum(line.took_s for line in lines):.1f} s", "", "")
    return table


def advice(data_dir: Path, bus_url: str) -> str:
    """How to look further: the system that the summary tells of has been stopped."""
    variables = {"SIXFOLD_DATA_DIR": str(data_dir)}
    if bus_url.startswith("kafka://"):
        variables["SIXFOLD_BUS"] = bus_url
    lines = ["It is stopped now. To look further, start it again, then use the commands above:"]
    if shutil.which("sixfold") is None:
        lines.append(f"  export PATH={shlex.quote(sysconfig.get_path('scripts'))}:$PATH")
    lines.append(f"  export {' '.join(f'{name}={shlex.quote(value)}' for name, value in variables.items())}")
    lines.append("  sixfold up --detach    (`sixfold down` ends it)")
    return "\n".join(lines)


if __name__ == "__main__":
    main.buffer_streams()
    try:
        app(prog_name="make demo")
    finally:
        main.flush_streams()
