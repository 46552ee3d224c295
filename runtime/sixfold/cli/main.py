"""The root of the `sixfold` command line. Commands are imported when they are called."""

from __future__ import annotations

import contextlib
import copy
import functools
import gc
import importlib
import io
import itertools
import os
import sys
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import typer
import typer.core
import typer.main

from sixfold import errors
from sixfold.cli import completion
from sixfold.machine import extras, platform

# A command group that imports each command only when it is called, so that `sixfold --help` is fast.


class CommandEntry(NamedTuple):
    """An entry of the command line's menu: a command's import path and help summary. The command is imported later."""

    reference: str
    """`module:attribute` of a function, or of a typer.Typer for a command group. Empty if it has `members`."""
    summary: str
    """In the main help, neighbours with the same summary share a line."""
    panel: str = "Commands"
    extra: str | None = None
    """The extra of Sixfold that the command needs."""
    members: Mapping[str, CommandEntry] | None = None
    """The commands of a group that has no module of its own."""
    may_need_home: bool = False
    """Whether `Capability.zone_invoke` decides in which zones it runs."""


class LazyGroup(typer.core.TyperGroup):
    """A command group that imports a command only when it is called."""

    entries: Mapping[str, CommandEntry]
    _is_summarizing = False

    def get_entries(self) -> Mapping[str, CommandEntry]:
        """All commands by name, in the order of the help."""
        return self.entries

    def get_entry(self, name: str) -> CommandEntry | None:
        """The command `name`; None if there is none."""
        return self.get_entries().get(name)

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self.get_entries())

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        entry = self.get_entry(cmd_name)
        if entry is None:
            return None
        if self._is_summarizing or (ctx.resilient_parsing and not extras.is_installed(entry.extra)):
            note = _format_missing_extra(entry)
            return typer.core.TyperCommand(name=cmd_name, help=entry.summary + note, rich_help_panel=entry.panel)
        return _add_global_options(load(cmd_name, entry), ctx.find_root().command.params)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        with self._use_summary_mode():
            super().format_help(ctx, formatter)

    def shell_complete(self, ctx: Any, incomplete: str) -> Any:
        with self._use_summary_mode():
            return super().shell_complete(ctx, incomplete)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if (entry := self.get_entry(args[0])) is not None:
            if ctx.resilient_parsing and not extras.is_installed(entry.extra):  # a completion must print no error
                return args[0], self.get_command(ctx, args[0]), args[1:]
            command = load(args[0], entry, args[1:], has_apps=bool(ctx.params.get("app")))
            if entry.may_need_home:
                _add_zone_check(command)
            return args[0], _add_global_options(command, ctx.find_root().command.params), args[1:]
        names: dict[str, Any] = dict.fromkeys(self.get_entries())  # the names are sufficient for "did you mean"
        self.commands = names
        return super().resolve_command(ctx, args)

    @contextmanager
    def _use_summary_mode(self) -> Iterator[None]:
        self._is_summarizing = True
        try:
            yield
        finally:
            self._is_summarizing = False


_GLOBAL_OPTIONS = ("data_dir", "bus", "app")
"""The parameters of `root` that may also follow a command. `base.get_settings` reads their values."""
_COPY_PREFIX = "global_"
"""Distinguishes the name of a global option's copy from the names of a command's own parameters."""


def _add_global_options(command: Any, root_parameters: Sequence[Any]) -> Any:
    """Adds a copy of each global option to `command` and to all of its subcommands. Returns `command`."""
    own_options = {name for parameter in command.params for name in parameter.opts}
    for parameter in root_parameters:
        if parameter.name in _GLOBAL_OPTIONS and own_options.isdisjoint(parameter.opts):
            option = copy.copy(parameter)
            option.name = _COPY_PREFIX + parameter.name
            option.envvar = None  # the root has read it
            option.expose_value = False
            option.is_eager = True  # the callbacks of other options may read the settings
            option.callback = _on_global_option
            option.rich_help_panel = "Global options"
            command.params.append(option)
    for subcommand in getattr(command, "commands", {}).values():
        _add_global_options(subcommand, root_parameters)
    return command


def _add_zone_check(command: Any) -> None:
    """Applies `Capability.zone_invoke` to `command`, or to all of its subcommands."""
    from sixfold import capability

    if not hasattr(command, "commands"):
        command.invoke = functools.partial(capability.resolve_shared("zone_invoke"), command.invoke)
    for subcommand in getattr(command, "commands", {}).values():
        _add_zone_check(subcommand)


def _on_global_option(ctx: Any, option: Any, value: Any) -> None:
    """Stores the value of a global option that follows a command as if it had preceded the command."""
    if value is None or value == ():
        return
    root_context = ctx.find_root()
    name = option.name.removeprefix(_COPY_PREFIX)
    command_line = ctx.get_parameter_source(option.name)
    if option.multiple and root_context.get_parameter_source(name) is command_line:
        value = (*root_context.params[name], *value)
    root_context.params[name] = value
    root_context.set_parameter_source(name, command_line)
    root_context.obj = None  # a group's callback may have read the settings already


def _import_structlog() -> None:
    """Imports structlog without Rich's modules for tracebacks.

    These would import Pygments and attrs, which take 30 ms and 2 MB. Our logs never use them.
    """
    hidden = [name for name in ("rich.pretty", "rich.traceback") if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None: it cannot be imported
    importlib.import_module("structlog")
    for name in hidden:
        del sys.modules[name]


def load(name: str, entry: CommandEntry, args: Sequence[str] = (), *, has_apps: bool = False) -> Any:
    """Imports and builds the CLI command `name`. `entry` says where its code is.

    `args` holds the arguments that follow the command's name. If the first argument names a subcommand, only that
    subcommand is built. `has_apps` says whether the global option `--app` is set.
    """
    extras.require(entry.extra, f"`sixfold {name}`")
    if entry.members is not None:
        group = LazyGroup(name=name, help=entry.summary, no_args_is_help=True, rich_markup_mode="rich")
        group.entries = entry.members
        return group
    has_apps = has_apps or any(arg.partition("=")[0] == "--app" for arg in args)
    if name != "run" and not (name == "up" and has_apps):  # users' code may use all of structlog
        _import_structlog()
    module_name, _, attribute = entry.reference.partition(":")
    value = getattr(importlib.import_module(module_name), attribute)
    if name not in _LONG_RUNNING_COMMANDS and not gc.isenabled():
        gc.freeze()  # otherwise the next collections would look at everything that was imported
    gc.enable()  # `main` disabled it
    if isinstance(value, typer.Typer):
        command: Any = typer.main.get_group(_narrow_group(value, args[0] if args else ""))
        command.name = name
        command.help = command.help or entry.summary
        return command
    app = typer.Typer(add_completion=False, rich_markup_mode="rich")
    # Pass unknown options on to the command: they belong to the services that it runs.
    allows_unknown_options = getattr(value, "passes_options_on", False)
    settings = {"ignore_unknown_options": True, "allow_extra_args": True} if allows_unknown_options else None
    app.command(name=name, context_settings=settings)(value)
    return typer.main.get_command(app)


def _narrow_group(group: typer.Typer, name: str) -> typer.Typer:
    """A copy of `group` with only its command `name`; `group` itself if it has no such command.

    Typer would evaluate the annotations of all commands, which takes about a millisecond for each.
    """
    for command in group.registered_commands:
        if command.callback and name == (command.name or typer.main.get_command_name(command.callback.__name__)):
            narrowed = copy.copy(group)
            narrowed.registered_commands = [command]
            narrowed.registered_groups = []
            return narrowed
    return group


_LONG_RUNNING_COMMANDS = ("up", "run")
"""Commands that keep running. They freeze their objects themselves, after all imports."""
_EVERYDAY = "Everyday commands"
_FUNCTIONS = "Functions and events"
_SERVICES = "Services"
_MAINTENANCE = "Maintenance"
_PANELS = (_EVERYDAY, _FUNCTIONS, _SERVICES, _MAINTENANCE)
_EVERYDAY_SERVICE_COMMANDS = ("release", "releases")
_NAMES_COLUMNS = 23
"""Width of the names in the main help."""

_STATUS_TOP = "Show the processes; watch the functions' rate and lag."
_EVENT_TYPES = "List event types; check and register their schemas."
_COMPARE = "Compare new code on recorded events."
_PAUSE_RESUME = "Pause or resume a function."
_REWIND_GROW = "Move a function to other offsets, or more partitions."
_START_STOP = "Start or stop single processes of the running system."

_GENERATE_COMMANDS = {
    "function": CommandEntry("sixfold.cli.generate:write_function", "Write a function for an existing topic."),
    "acls": CommandEntry("sixfold.cli.generate:acl", "Print the minimal Kafka ACLs of functions."),
    "keda": CommandEntry("sixfold.cli.generate:scaled_object", "Print a ScaledObject for KEDA."),
    "controller": CommandEntry("sixfold.cli.generate:controller", "Print the controller of releases on Kubernetes."),
    "asyncapi": CommandEntry("sixfold.cli.generate:asyncapi", "Describe functions and topics as AsyncAPI."),
}

COMMANDS = {
    "init": CommandEntry("sixfold.cli.init:init", "Create a project with an application and its tests.", _EVERYDAY),
    "run": CommandEntry("sixfold.cli.run:run", "Run your functions, or one service.", _EVERYDAY),
    "up": CommandEntry("sixfold.cli.system:up", "Start the whole system.", _EVERYDAY, extra="gateway"),
    "down": CommandEntry("sixfold.cli.system:down", "Stop the system, and detached functions.", _EVERYDAY),
    "status": CommandEntry("sixfold.cli.system:status", _STATUS_TOP, _EVERYDAY),
    "top": CommandEntry("sixfold.cli.functions:top", _STATUS_TOP, _EVERYDAY),
    "logs": CommandEntry("sixfold.cli.logs:logs", "Show what processes and functions logged.", _EVERYDAY),
    "dashboard": CommandEntry("sixfold.dashboard.cli:dashboard", "Open the dashboard in your browser.", _EVERYDAY),
    "publish": CommandEntry("sixfold.cli.publish:publish", "Publish events.", _EVERYDAY),
    "tail": CommandEntry("sixfold.cli.topics:tail", "Print or search the events of a topic.", _EVERYDAY),
    "dlq": CommandEntry("sixfold.cli.dead_letters:app", "Failed events: list, show why, redrive, delete.", _EVERYDAY),
    "functions": CommandEntry(
        "sixfold.cli.functions:app", "List functions with their events, status and lag.", _FUNCTIONS
    ),
    "workflows": CommandEntry(
        "sixfold.cli.workflows:app", "List, show, cancel and resume the runs of workflows.", _FUNCTIONS
    ),
    "topics": CommandEntry("sixfold.cli.topics:app", "List, show, create and delete topics.", _FUNCTIONS),
    "events": CommandEntry("sixfold.cli.publish:app", _EVENT_TYPES, _FUNCTIONS),
    "schemas": CommandEntry("sixfold.cli.schema:app", _EVENT_TYPES, _FUNCTIONS),
    "tables": CommandEntry("sixfold.cli.tables:app", "Read, export and import the state of functions.", _FUNCTIONS),
    "trace": CommandEntry("sixfold.cli.trace:trace", "Show the causes and effects of an event.", _FUNCTIONS),
    "invoke": CommandEntry(
        "sixfold.cli.invoke:invoke", "Call a function with an event, without side effects.", _FUNCTIONS
    ),
    "record": CommandEntry("sixfold.cli.replay:record", _COMPARE, _FUNCTIONS),
    "replay": CommandEntry("sixfold.cli.replay:replay", _COMPARE, _FUNCTIONS),
    "pause": CommandEntry("sixfold.cli.pause:pause_function", _PAUSE_RESUME, _FUNCTIONS),
    "resume": CommandEntry("sixfold.cli.pause:resume_function", _PAUSE_RESUME, _FUNCTIONS),
    "rewind": CommandEntry("sixfold.cli.pause:rewind_function", _REWIND_GROW, _FUNCTIONS),
    "grow": CommandEntry("sixfold.cli.pause:grow_function", _REWIND_GROW, _FUNCTIONS),
    "generate": CommandEntry(
        "", "Write a function, ACLs, Kubernetes or AsyncAPI files.", _FUNCTIONS, members=_GENERATE_COMMANDS
    ),
    "start": CommandEntry("sixfold.cli.system:start", _START_STOP, _MAINTENANCE),
    "stop": CommandEntry("sixfold.cli.system:stop", _START_STOP, _MAINTENANCE),
    "doctor": CommandEntry(
        "sixfold.cli.doctor:doctor", "Check the set-up, or the data before an upgrade.", _MAINTENANCE
    ),
    "tls": CommandEntry("sixfold.cli.tls:app", "Print the certificate authority of the gateway.", _MAINTENANCE),
    "clock": CommandEntry("sixfold.cli.clock:app", "Confirm that time has passed.", _MAINTENANCE),
    "completion": CommandEntry(
        "sixfold.cli.completion:completion", "Print the completion script of a shell.", _MAINTENANCE
    ),
}


class Root(LazyGroup):
    """The top-level group of `sixfold`: the built-in commands, and the command groups of the capabilities."""

    def get_entries(self) -> Mapping[str, CommandEntry]:
        entries = dict(COMMANDS)
        for name, entry in _find_service_commands().items():
            entries.setdefault(name, entry)
        return dict(sorted(entries.items(), key=lambda item: _PANELS.index(item[1].panel)))

    def get_entry(self, name: str) -> CommandEntry | None:
        return COMMANDS.get(name) or super().get_entry(name)  # without a look at the capabilities, if possible

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Prints the help, as Typer does, but without its frames, so that it fits on one screen."""
        typer.echo("Usage: sixfold COMMAND [ARGS]... [--app FILE] [--bus URL] [--data-dir PATH]")
        typer.echo("`sixfold COMMAND --help` explains a command and these options.")
        entries = self.get_entries()
        installed = {name: entry for name, entry in entries.items() if extras.is_installed(entry.extra)}
        for panel, items in itertools.groupby(installed.items(), key=lambda item: item[1].panel):
            typer.secho(f"\n{panel}", bold=True)
            for line in _format_entries(dict(items)):
                typer.echo(line)
        if missing := [entry for name, entry in entries.items() if name not in installed]:
            typer.echo(f"\n{_format_missing_commands(missing)}")


def _find_service_commands() -> dict[str, CommandEntry]:
    """Returns the commands of the installed capabilities by their first word."""
    from sixfold import capability

    capabilities = capability.discover()
    entries: dict[str, CommandEntry] = {}
    members: dict[str, dict[str, CommandEntry]] = {}
    for installed in capabilities:
        for name, (reference, summary) in installed.command_groups.items():
            group, _, member = name.partition(" ")
            if member:
                members.setdefault(group, {})[member] = CommandEntry(
                    reference, summary, extra=installed.extra, may_need_home=True
                )
    for installed in capabilities:
        if installed.commands or installed.name in members:
            entries[installed.name] = CommandEntry(
                installed.commands or "", installed.summary, _SERVICES, installed.extra, members.get(installed.name)
            )
        for name, (reference, summary) in installed.command_groups.items():
            if " " not in name:
                panel = _EVERYDAY if name in _EVERYDAY_SERVICE_COMMANDS else _SERVICES
                extra = installed.client_extra or installed.extra
                entries.setdefault(name, CommandEntry(reference, summary, panel, extra))
    return {name: entry._replace(may_need_home=True) for name, entry in entries.items()}


def _format_entries(entries: Mapping[str, CommandEntry]) -> Iterator[str]:
    """Yields the lines of the main help for `entries`."""
    for summary, neighbours in itertools.groupby(entries, key=lambda name: entries[name].summary):
        yield f"  {', '.join(neighbours):{_NAMES_COLUMNS}} {summary.removesuffix('.')}"


def _format_missing_commands(missing: Sequence[CommandEntry]) -> str:
    """Returns the line of the main help about the commands whose extra is not installed."""
    names = dict.fromkeys(f"`{entry.extra}`" for entry in missing)
    return f"More commands come with the extra {' or '.join(names)}."


def _format_missing_extra(entry: CommandEntry) -> str:
    return "" if extras.is_installed(entry.extra) else f" (needs the extra `{entry.extra}`)"


app = typer.Typer(
    name="sixfold",
    cls=Root,
    help="An event-driven function framework on Kafka, and a small cloud built on it.",
    rich_markup_mode="rich",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    add_completion=False,
)
completion.register_shells()


def _on_version_option(ctx: typer.Context, is_requested: bool) -> None:
    if is_requested and not ctx.resilient_parsing:
        from importlib import metadata  # slow

        typer.echo(f"sixfold {metadata.version('sixfold')}")
        raise typer.Exit


@app.callback()
def root(
    data_dir: Annotated[
        Path | None,
        typer.Option(
            "--data-dir", envvar="SIXFOLD_DATA_DIR", help="Data directory of the system.", show_default=".sixfold"
        ),
    ] = None,
    bus: Annotated[
        str | None,
        typer.Option(
            "--bus",
            envvar="SIXFOLD_BUS",
            help="embedded: or kafka://HOST:PORT[,HOST:PORT…].",
            show_default="that of the running system, else embedded:",
        ),
    ] = None,
    app: Annotated[
        list[str] | None,
        typer.Option(
            "--app", envvar="SIXFOLD_APP", help="Your own functions: a file, MODULE or MODULE:ATTRIBUTE. Repeatable."
        ),
    ] = None,
    version: Annotated[
        bool, typer.Option("--version", callback=_on_version_option, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """An event-driven function framework on Kafka, and a small cloud built on it."""


def main(arguments: list[str] | None = None) -> Any:
    """Run the command line. Exit codes: 0 done, 1 failed, 2 wrong usage, 130 interrupted, 141 if the reader of the output has gone."""
    if arguments is not None:
        with _report_errors(arguments):
            return app(args=arguments, prog_name="sixfold")
    # The garbage collector would take a quarter of a short command's time: during the imports, which leave no garbage, and
    # at the end of the process.
    gc.disable()
    platform.raise_open_files_limit()  # the processes of a system inherit it
    try:
        with _report_errors(sys.argv[1:]):
            return app(prog_name="sixfold")
    finally:
        gc.freeze()


def run_planned(args: list[str]) -> None:
    """Runs a child process of the supervisor, from the arguments `args` that `supervisor/plan.py` wrote.

    An error is printed and becomes the exit code, as for any other command.
    """
    from sixfold.cli import run

    with _report_errors(args):
        try:
            run.run_planned(args)
        except typer.Exit as exit_request:
            sys.exit(exit_request.exit_code)


@contextmanager
def _report_errors(args: list[str]) -> Iterator[None]:
    buffer_streams()
    try:
        try:
            yield
        finally:
            sys.stdout.flush()  # flush here, where a full disk can still be reported
    except KeyboardInterrupt:
        sys.exit(130)  # 128 and the signal's number, as shells do
    except BrokenPipeError:
        sys.exit(141)
    except Exception as error:
        from sixfold.cli import output

        failure = output.as_failure(error)
        root_cause = output.unwrap_group(error)
        if failure is None and isinstance(root_cause, OSError) and root_cause.strerror:
            path = f"{root_cause.filename}: " if root_cause.filename else ""
            failure = errors.SixfoldError(f"{path}{root_cause.strerror}")
        if failure is not None:
            output.print_error(failure)
            sys.exit(output.to_exit_code(failure))
        output.print_note(f"error: {type(error).__name__}: {error}")
        traceback_note = _write_traceback(error, args)
        output.print_note(f"Internal error. {traceback_note}.")
        sys.exit(1)
    finally:
        flush_streams()


def _write_traceback(error: Exception, args: list[str]) -> str:
    """Appends the traceback to a log file in the data directory. Returns a message that says where the traceback is.

    `args` is the list of command-line arguments, which may name the data directory.
    """
    from sixfold.cli import base

    text = "".join(traceback.format_exception(error))
    directory = Path(_find_data_dir(args) or base.DATA_DIR) / "logs"
    with contextlib.suppress(OSError):
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        path = directory / "command-line.log"
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        with os.fdopen(descriptor, "w") as file:
            file.write(f"{text}\n")
        return f"Traceback: {path}"
    sys.stderr.write(text)
    return "The traceback is printed above"


def _find_data_dir(args: list[str]) -> str | None:
    """Returns the data directory that the arguments or the environment name. Loads no command, as that may fail."""
    group = typer.main.get_command(app)
    context = group.make_context(
        "sixfold", list(args), resilient_parsing=True, allow_interspersed_args=True, ignore_unknown_options=True
    )
    data_dir: str | None = context.params["data_dir"]
    return data_dir


# Standard output and error.
# With PYTHONUNBUFFERED (usual in containers) or `python -u`, Python passes each text to one `write` system call. This
# call may write only a part, for example to a pipe with a slow reader, or when a signal arrives. Python then drops the
# rest without an error. A buffer in between writes until everything is out.


def buffer_streams() -> None:
    """Adds a buffer to standard output and error if they have none, so that a partial write loses no text.

    The buffer is flushed after each line.
    """
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        raw = getattr(stream, "buffer", None)
        # Do not change streams that were replaced. The original ones remain in `sys.__stdout__` and `sys.__stderr__`.
        if stream is getattr(sys, f"__{name}__") and isinstance(raw, io.RawIOBase):
            setattr(
                sys,
                name,
                io.TextIOWrapper(
                    io.BufferedWriter(raw), encoding=stream.encoding, errors=stream.errors, line_buffering=True
                ),
            )


def flush_streams() -> None:
    """Flushes standard output and error, and redirects a stream that fails to /dev/null.

    Otherwise Python's own flush at exit would fail again and change the exit code.
    """
    for stream in filter(None, (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)):
        try:
            stream.flush()
        except OSError, ValueError:
            with contextlib.suppress(OSError, ValueError):
                os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
