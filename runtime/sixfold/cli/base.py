"""Shared by all commands: global options, running coroutines, opening the bus.

The commands of capabilities use only this module, `command`, `output` and `progress`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
from collections.abc import AsyncIterator, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, BinaryIO

import structlog
import typer

from sixfold import catalog as catalogs
from sixfold import released, user_code
from sixfold.bus import open_bus
from sixfold.catalog import Catalog
from sixfold.cli import liveness, output, progress
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import AnyFunction
from sixfold.errors import UnknownNameError, UsageError
from sixfold.files import system_file, text_files
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.telemetry import logs, tracing
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry

if TYPE_CHECKING:
    import httpx


DATA_DIR = system_file.DATA_DIR
BUS_URL = system_file.BUS_URL
CONFIRMATION = "sixfold.confirmation"
"""The key in `ctx.meta` of a function that waits until the backup has what the command has written."""


def _on_only_option(ctx: typer.Context, only: str | None) -> str | None:
    if only is not None:
        names = tuple(filter(None, (name.strip() for name in only.split(","))))
        if not names:
            raise UsageError("--only: name capabilities, such as git,pipeline")
        ctx.find_root().obj = replace(get_settings(ctx), only=names)
    return only


SharedProcessOption = Annotated[
    bool,
    typer.Option(
        "--shared-process",
        help="Run your functions in one process, to save memory and connections. A crash interrupts all of them.",
    ),
]
OnlyOption = Annotated[
    str | None,
    typer.Option(
        "--only", callback=_on_only_option, metavar="NAME,…", help="Only these capabilities, and those that they need."
    ),
]
"""The option `--only`. Its callback stores the value in the settings, which `get_catalog` reads."""
NoWaitOption = Annotated[bool, typer.Option("--no-wait", help="Return as soon as it has started.")]
"""The option of every command that starts long work and waits for its end."""


@dataclass(frozen=True)
class Settings:
    """Global options, from the command line and the environment."""

    data_dir: Path = DATA_DIR
    """Data directory of the system; `--data-dir` or SIXFOLD_DATA_DIR."""
    bus_url: str = BUS_URL
    """`embedded:` or `kafka://HOST:PORT`, from `--bus`, SIXFOLD_BUS, or the running system."""
    apps: tuple[str, ...] = ()
    """The user's own apps, each `module:attribute` or a file; `--app` or SIXFOLD_APP."""
    only: tuple[str, ...] = ()
    """Names of the capabilities to use, with those that they need; empty for all."""
    started_ms: int | None = None
    """When the command began, before it imported the user's code, in Unix milliseconds."""


def resolve_settings(data_dir: Path | None, bus_url: str | None, apps: Sequence[str] = ()) -> Settings:
    """Creates the settings from the global options.

    For an option that is None, uses the running system's value or the default.
    """
    directory, bus_url = system_file.locate(data_dir, bus_url)
    return Settings(directory, bus_url, tuple(apps), started_ms=clocks.now_ms(clocks.SystemClock()))


def get_settings(ctx: typer.Context) -> Settings:
    """Returns the global options of the running command, such as --data-dir and --bus."""
    root = ctx.find_root()
    if not isinstance(root.obj, Settings):
        data_dir = root.params.get("data_dir")
        root.obj = resolve_settings(
            Path(data_dir) if data_dir else None, root.params.get("bus"), root.params.get("app") or ()
        )
    return root.obj


def get_catalog(ctx: typer.Context) -> Catalog:
    """Returns the catalog of all functions, event types and topics: the installed ones and those of `--app`."""
    return load_catalog(get_settings(ctx))


def get_function(ctx: typer.Context, name: str) -> AnyFunction:
    """Returns the function `name` with its code, for which a release is not enough. Raises UnknownNameError."""
    try:
        return get_catalog(ctx).function(name)
    except UnknownNameError as error:
        if not released.may_exist(get_settings(ctx).data_dir, get_settings(ctx).bus_url):
            raise
        raise UnknownNameError(f"{error}. A released function needs --app too, because this uses its code") from None


def functions(ctx: typer.Context) -> tuple[system_file.DeclaredFunction, ...]:
    """Returns the declarations of the running system's functions.

    If no system runs, or if `--app` is given, returns those of the installed functions and of the functions in `--app`.
    """
    system = None if get_settings(ctx).apps else find_running_system(ctx)
    return (system.functions if system else ()) or get_catalog(ctx).declared


def select_functions(ctx: typer.Context) -> tuple[AnyFunction, ...]:
    """Returns the functions of `--app`, or else those of Sixfold's services. Raises UsageError if there are none."""
    selection = get_catalog(ctx).user_functions or tuple(get_catalog(ctx).functions.values())
    if not selection:
        raise UsageError("expected functions, found none; name your code with --app FILE, or set SIXFOLD_APP")
    return selection


def find_running_system(ctx: typer.Context) -> system_file.System | None:
    """The system that runs in the data directory; None if there is none, or if `--bus` names another bus."""
    options = get_settings(ctx)
    system = system_file.read_if_running(options.data_dir)
    return system if system is not None and system.bus_url == options.bus_url else None


def load_catalog(options: Settings) -> Catalog:
    """Returns the catalog of the capabilities and user functions that the options `--only` and `--app` select."""
    if len(options.apps) > 1:
        user_code.check_module_names(options.apps)
    functions = [function for app in options.apps for function in user_code.load_functions(app)]
    events = [cls for app in options.apps for cls in user_code.load_client_events(app)]
    return catalogs.load_catalog(functions, events=events, only=options.only)


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs `coroutine` on uvloop. If it raises a SixfoldError, prints the error and exits.

    The exit code is 1, or 2 for a UsageError. While the command is silent, standard error shows what it waits for.
    """
    with progress.report_waits():
        return serve(coroutine)


def serve[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Like `run`, but shows no waits. For processes that run until they are stopped, and have a log."""
    try:
        import uvloop

        if not structlog.is_configured():
            logs.to_terminal(level=logging.WARNING, include_stdlib=False)
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return _run_to_completion(runner, coroutine)
    except BrokenPipeError:
        output.exit_on_broken_pipe()
    except Exception as error:
        failure = output.as_failure(error)
        if failure is None:
            raise
        output.fail(failure)
    finally:
        coroutine.close()  # prevents a warning if an interrupt came before its start


def _run_to_completion[T](runner: asyncio.Runner, coroutine: Coroutine[Any, Any, T]) -> T:
    """asyncio stops its loop at `sys.exit` in any task. This resumes it, so that the task's caller gets the SystemExit."""
    main_task: asyncio.Task[T] | None = None

    async def run_main() -> T:
        nonlocal main_task
        main_task = asyncio.current_task()
        return await coroutine

    while True:
        try:
            return runner.run(run_main()) if main_task is None else runner.get_loop().run_until_complete(main_task)
        except SystemExit:
            if main_task is None or main_task.done():
                raise


def serve_program(coroutine: Coroutine[Any, Any, object]) -> None:
    """Like `serve`, outside a command. An expected error is the last line of the output, without a traceback."""
    try:
        serve(coroutine)
    except typer.Exit as exit_request:
        sys.exit(exit_request.exit_code)


@contextlib.contextmanager
def open_input(file: str | Path) -> Iterator[BinaryIO]:
    """Opens `file`, or standard input for `-`. Raises UsageError.

    If the input is a terminal, says so once, and shows no spinner over what the user types.
    """
    try:
        if str(file) != "-":
            with open(file, "rb") as stream:
                yield stream
            return
        if sys.stdin.isatty():
            output.errors.print("reading standard input; end it with Ctrl-D", highlight=False)
        with Wait("" if sys.stdin.isatty() else "reading standard input"):
            yield sys.stdin.buffer
    except OSError as error:
        raise UsageError(f"cannot read {file}: {error.strerror}") from error


def name_input(file: str | Path) -> str:
    """Returns the name of an input for messages."""
    return "standard input" if str(file) == "-" else str(file)


def read_input(file: str | Path, *, chars_max: int = -1) -> str:
    """Returns the text of `file`, or of standard input for `-`, up to `chars_max` characters. Raises UsageError."""
    with open_input(file) as stream:
        return text_files.read(stream, name_input(file), chars_max=chars_max)


@contextlib.asynccontextmanager
async def process(ctx: typer.Context, events: Iterable[type[Event]] | None = None) -> AsyncIterator[Process]:
    """Opens the bus and yields a `Process` object for one CLI command. Closes both afterwards.

    `events` lists the event classes that the object can decode. None means all installed event classes, which are slow
    to import. Raises ProcessDownError if the command waits for a process that is down; see `liveness`. Raises
    FormatError if the data directory needs another version.
    """
    from sixfold.supervisor import formats  # `--help` and the completion do not need it

    options = get_settings(ctx)
    formats.require_known_formats(options.data_dir)
    registry = get_catalog(ctx).events_only.registry if events is None else TypeRegistry(events)
    options.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    tracing.configure(os.environ, "cli")
    monitor = liveness.LivenessMonitor(options.data_dir, options.bus_url, clocks.SystemClock())
    async with open_bus(options.bus_url, data_dir=options.data_dir) as bus:
        cli_process = Process(name="cli", data_dir=options.data_dir, registry=registry, bus=bus)
        async with cli_process.resources, monitor.watch():
            yield cli_process


async def list_released(ctx: typer.Context) -> list[released.Application]:
    """Returns the released applications. Opens the bus, unless nothing can have been released."""
    if not released.may_exist(get_settings(ctx).data_dir, get_settings(ctx).bus_url):
        return []
    async with process(ctx, ()) as cli_process:
        return await released.list_applications(cli_process, get_catalog(ctx))


async def open_gateway_client(ctx: typer.Context) -> httpx.AsyncClient:
    """A client for the running gateway, authenticated as operator. Use it as an async context manager.

    Raises UsageError if no gateway uses the data directory.
    """
    from sixfold.network.gateway_client import OperatorSignature, open_client

    data_dir = get_settings(ctx).data_dir
    url = system_file.require_gateway_url(data_dir)
    return open_client(data_dir, url, OperatorSignature(data_dir))


def confirm_changes(ctx: typer.Context) -> None:
    """Calls the command's `CONFIRMATION`, if it has one that was not called yet. Call it before a success is printed."""
    if confirm := ctx.meta.pop(CONFIRMATION, None):
        confirm()
