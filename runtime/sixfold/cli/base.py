"""Shared by all commands: global options, loading user code, running coroutines, opening the bus.

The commands of capabilities use only this module, `output` and `progress`.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import importlib
import importlib.machinery
import importlib.util
import logging
import os
import re
import sys
import types
from collections.abc import AsyncIterator, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, BinaryIO, TypeVar

import structlog
import typer

from sixfold import capability, errors
from sixfold import catalog as catalogs
from sixfold import clock as clocks
from sixfold.app import App
from sixfold.bus import open_bus
from sixfold.catalog import Catalog
from sixfold.cli import liveness, output, progress
from sixfold.errors import UsageError
from sixfold.files import system_file
from sixfold.function import AnyFunction, Function
from sixfold.process import Process
from sixfold.telemetry import logs, tracing
from sixfold.waits import Wait
from sixfold_events import Event
from sixfold_events.type_registry import TypeRegistry

if TYPE_CHECKING:
    import httpx

    from sixfold.aws_lambda.execution_environment import HandlerReference

# Loading user code by name: `module:attribute`, `path/to/file.py`, or `path/to/file.py:attribute`.


class AppReferenceError(errors.UsageError):
    """The module or file that the user named, for example with `--app`, cannot be imported or has no function."""


def is_reference(text: str) -> bool:
    """Whether `text` names user code (`MODULE:ATTRIBUTE` or a `.py` file) instead of an installed function."""
    return ":" in text or text.endswith(".py")


def is_module(name: str, catalog: Catalog | None = None) -> bool:
    """Whether `name`, such as `shop.app`, names a module. A function or service of `catalog` has priority.

    Imports nothing, so it runs no user code.
    """
    if catalog is not None and (name in catalog.services or name in catalog.functions):
        return False
    package, *submodules = name.split(".")
    if not all(part.isidentifier() for part in (package, *submodules)) or package == "__main__":
        return False
    add_path(Path.cwd())
    spec = importlib.util.find_spec(package)
    for submodule in submodules:
        if spec is None or spec.submodule_search_locations is None:
            return False
        spec = importlib.machinery.PathFinder.find_spec(submodule, list(spec.submodule_search_locations))
    return spec is not None and spec.origin is not None  # a mere directory has no origin


def load_functions(reference: str) -> tuple[AnyFunction, ...]:
    """Returns the functions in the user code that `reference` names: an App, a Function, a module or a Lambda handler.

    A Lambda handler has no topics and can only be invoked. Raises AppReferenceError.
    """
    if ":" in reference and (handler := _find_plain_handler(reference)) is not None:
        from sixfold.aws_lambda import lambda_function

        return (lambda_function(handler),)
    value = resolve_reference(reference)
    if isinstance(value, Function):
        return (value,)
    if isinstance(value, App):
        return value.functions
    if isinstance(value, types.ModuleType):
        apps = [member for member in vars(value).values() if isinstance(member, App)]
        functions = tuple(function for app in apps for function in app.functions) or capability.functions_in(value)
        if functions:
            return tuple(dict.fromkeys(functions))
        raise AppReferenceError(f"{reference}: contains no function; decorate one with @function(on=…)")
    if callable(value) and not isinstance(value, type):
        from sixfold.aws_lambda import lambda_function

        summary = lambda_function(value).summary  # raises an error if the handler takes other arguments
        return (lambda_function(replace(resolve_handler(reference), summary=summary)),)
    raise AppReferenceError(f"{reference}: expected a Function, an App or a module, found {type(value).__name__}")


def resolve_handler(reference: str) -> HandlerReference:
    """The Lambda handler named by `reference`. Raises AppReferenceError if the file is missing.

    Only the packages above its module are imported here. The handler's own process imports the module.
    """
    from sixfold.aws_lambda.execution_environment import HandlerReference

    module_path, _, attribute = reference.partition(":")
    if not attribute:
        raise AppReferenceError(f"{reference}: expected MODULE:HANDLER or path/to/file.py:HANDLER")
    if module_path.endswith(".py"):
        path, name = _locate_file(Path(module_path))
        return HandlerReference(name, attribute, str(path))
    add_path(Path.cwd())
    try:
        spec = importlib.util.find_spec(module_path)
    except Exception:  # it ran the user's packages; the import of the module reports their error
        spec = None
    return HandlerReference(module_path, attribute, None if spec is None or not spec.has_location else spec.origin)


def _find_plain_handler(reference: str) -> HandlerReference | None:
    """Returns the Lambda handler that `reference` names; None unless it is a `def` without decorators.

    The source is only parsed. It is not imported, because it may need Lambda's environment or have side effects.
    """
    candidate = resolve_handler(reference)
    if candidate.file is None or not candidate.file.endswith(".py"):
        return None
    try:
        statements = ast.parse(Path(candidate.file).read_bytes()).body
    except SyntaxError:
        return None
    handler = None
    for statement in statements:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef) and statement.name == candidate.attribute:
            handler = None if statement.decorator_list else statement
        elif isinstance(statement, ast.Assign) and any(
            ast.unparse(target) == candidate.attribute for target in statement.targets
        ):
            handler = None
    return None if handler is None else replace(candidate, summary=ast.get_docstring(handler) or "")


def resolve_reference(reference: str) -> Any:
    """The object named by `module:attribute` or `path/to/file.py:attribute`. Raises AppReferenceError."""
    module_path, _, attribute = reference.partition(":")
    module = _import_file(Path(module_path)) if module_path.endswith(".py") else _import_module(module_path)
    if not attribute:
        return module
    value = getattr(module, attribute, None)
    if value is None:
        names = ", ".join(name for name, member in vars(module).items() if _is_runnable(member, module))
        raise AppReferenceError(
            f"{reference}: {module_path} has no {attribute!r}; its functions are: {names or 'none'}"
        )
    return value


def _is_runnable(value: Any, module: types.ModuleType) -> bool:
    """Whether `value` can be run: a function, an app, or a Lambda handler defined in the module."""
    return isinstance(value, App | Function) or (
        isinstance(value, types.FunctionType) and value.__module__ == module.__name__
    )


def _import_module(name: str) -> types.ModuleType:
    # Include the current directory, as `python -m` does, because user modules are there.
    if "" not in sys.path:
        add_path(Path.cwd())
    try:
        return importlib.import_module(name)
    except (Exception, SystemExit) as error:
        raise AppReferenceError(f"cannot import {name}: {_format_error(error)}") from error


def _import_file(path: Path) -> types.ModuleType:
    path, name = _locate_file(path)
    try:
        if package := name.rpartition(".")[0]:
            importlib.import_module(package)  # may import the file itself
        module = sys.modules.get(name)
        if module is not None and getattr(module, "__file__", None) == str(path):
            return module
        return _execute_file(path, name)
    except (Exception, SystemExit) as error:
        raise AppReferenceError(f"cannot import {path}: {_format_error(error)}") from error


def _execute_file(path: Path, name: str) -> types.ModuleType:
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None  # the name ends with .py
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    # Needed to resolve the type hints of its event classes.
    sys.modules[name] = module
    try:
        spec.loader.exec_module(module)
    except BaseException:
        sys.modules.pop(name, None)
        raise
    return module


def _locate_file(path: Path) -> tuple[Path, str]:
    """Returns the absolute path and the module name of a Python file.

    Also extends `sys.path`, so that the imports in the file work. The file's directory counts as a package if it has an
    `__init__.py`, or if the file contains `from .` imports.
    """
    path = path.absolute()
    if not path.is_file():
        raise AppReferenceError(f"{path} does not exist")
    name, directory = path.stem.replace("-", "_"), path.parent
    add_path(directory)
    is_in_package = re.search(rb"^\s*from\s+\.", path.read_bytes(), re.MULTILINE) is not None
    while is_in_package or (directory / "__init__.py").is_file():
        name, directory, is_in_package = f"{directory.name}.{name}", directory.parent, False
        add_path(directory)
    return path, name


def _check_module_names(references: Iterable[str]) -> None:
    """Raises AppReferenceError if two files would be imported under one name, so that one replaces the other."""
    files: dict[str, Path] = {}
    search_path = [*sys.path]
    for reference in references:
        module_path, _, attribute = reference.partition(":")
        if module_path.endswith(".py") and not (attribute and _find_plain_handler(reference)):
            path, name = _locate_file(Path(module_path))
            sys.path[:] = search_path  # an earlier file must not import its modules from this one's directory
            if not files.setdefault(name, path).samefile(path):
                raise AppReferenceError(
                    f"{files[name]} and {path} are both the module {name}; rename one, or add __init__.py to its directory"
                )


def add_path(directory: Path) -> None:
    """Makes the modules in `directory` importable."""
    if str(directory) not in sys.path:
        sys.path.insert(0, str(directory))


def _format_error(error: BaseException) -> str:
    """Formats `error` for a message, with the file and line of the user code that raised it."""
    if isinstance(error, SyntaxError):
        return f"{type(error).__name__}: {error}"  # a syntax error contains its position, and no user code was running
    location = errors.user_code_location(error)
    return f"{type(error).__name__}: {error}" + (f" ({location})" if location else "")


T = TypeVar("T")
DATA_DIR = Path(".sixfold")
BUS_URL = "embedded:"


def _on_only_option(ctx: typer.Context, only: str | None) -> str | None:
    if only is not None:
        names = tuple(filter(None, (name.strip() for name in only.split(","))))
        if not names:
            raise UsageError("--only: name capabilities, such as git,pipeline")
        ctx.find_root().obj = replace(settings(ctx), only=names)
    return only


OnlyOption = Annotated[
    str | None,
    typer.Option(
        "--only", callback=_on_only_option, metavar="NAME,…", help="Only these capabilities, and those that they need."
    ),
]
"""The option `--only`. Its callback stores the value in the settings, which `get_catalog` reads."""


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


def resolve_settings(data_dir: Path | None, bus_url: str | None, apps: Sequence[str] = ()) -> Settings:
    """Creates the settings from the global options.

    For an option that is None, uses the running system's value or the default.
    """
    directory = (data_dir or DATA_DIR).absolute()
    if bus_url is None:
        system = system_file.read(directory)
        bus_url = system.bus_url if system else BUS_URL
    return Settings(directory, bus_url, tuple(apps))


def settings(ctx: typer.Context) -> Settings:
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
    return load_catalog(settings(ctx))


def functions(ctx: typer.Context) -> tuple[system_file.DeclaredFunction, ...]:
    """Returns the declarations of the running system's functions.

    If no system runs, or if `--app` is given, returns those of the installed functions and of the functions in `--app`.
    """
    system = None if settings(ctx).apps else running_system(ctx)
    return (system.functions if system else ()) or get_catalog(ctx).declared


def selected_functions(ctx: typer.Context) -> tuple[AnyFunction, ...]:
    """Returns the functions of `--app`, or else those of Sixfold's services. Raises UsageError if there are none."""
    selection = get_catalog(ctx).user_functions or tuple(get_catalog(ctx).functions.values())
    if not selection:
        raise UsageError("expected functions, found none; name your code with --app FILE, or set SIXFOLD_APP")
    return selection


def running_system(ctx: typer.Context) -> system_file.System | None:
    """The system that runs in the data directory; None if there is none, or if `--bus` names another bus."""
    options = settings(ctx)
    system = system_file.read_if_running(options.data_dir)
    return system if system is not None and system.bus_url == options.bus_url else None


def load_catalog(options: Settings) -> Catalog:
    """Returns the catalog of the capabilities and user functions that the options `--only` and `--app` select."""
    if len(options.apps) > 1:
        _check_module_names(options.apps)
    functions = [function for app in options.apps for function in load_functions(app)]
    return catalogs.load_catalog(functions, only=options.only)


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs `coroutine` on uvloop. If it raises a SixfoldError, prints the error and exits.

    The exit code is 1, or 2 for a UsageError. While the command is silent, standard error shows what it waits for.
    """
    with progress.reporting():
        return serve(coroutine)


def serve(coroutine: Coroutine[Any, Any, T]) -> T:
    """Like `run`, but shows no waits. For processes that run until they are stopped, and have a log."""
    try:
        import uvloop

        if not structlog.is_configured():
            logs.to_terminal(level=logging.WARNING, include_stdlib=False)
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(coroutine)
    except BrokenPipeError:
        output.exit_on_broken_pipe()
    except Exception as error:
        failure = output.as_failure(error)
        if failure is None:
            raise
        output.fail(failure)
    finally:
        coroutine.close()  # prevents a warning if an interrupt came before its start


@contextlib.contextmanager
def standard_input() -> Iterator[BinaryIO]:
    """Yields standard input. If it is a terminal, says so once, and shows no spinner over what the user types."""
    if sys.stdin.isatty():
        output.errors.print("reading standard input; end it with Ctrl-D", highlight=False)
    with Wait("" if sys.stdin.isatty() else "reading standard input"):
        yield sys.stdin.buffer


@contextlib.asynccontextmanager
async def process(ctx: typer.Context, events: Iterable[type[Event]] | None = None) -> AsyncIterator[Process]:
    """Opens the bus and yields a `Process` object for one CLI command. Closes both afterwards.

    `events` lists the event classes that the object can decode. None means all installed event classes, which are slow
    to import. Raises ProcessDownError if the command waits for a process that is down; see `liveness`.
    """
    options = settings(ctx)
    registry = get_catalog(ctx).events_only.registry if events is None else TypeRegistry(events)
    options.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    tracing.configure(os.environ, "cli")
    monitor = liveness.LivenessMonitor(options.data_dir, options.bus_url, clocks.SystemClock())
    async with open_bus(options.bus_url, data_dir=options.data_dir) as bus:
        cli_process = Process(name="cli", data_dir=options.data_dir, registry=registry, bus=bus)
        try:
            async with monitor.watching():
                yield cli_process
        finally:
            await cli_process.resources.close()


async def gateway_client(ctx: typer.Context) -> httpx.AsyncClient:
    """A client for the running gateway, authenticated as operator. Use it as an async context manager.

    Raises UsageError if no gateway uses the data directory.
    """
    from sixfold.gateway_client import OperatorSignature, WaitingClient

    options = settings(ctx)
    system = system_file.read(options.data_dir)
    if system is None:
        raise UsageError(f"no gateway runs on {options.data_dir}; start it with `sixfold up`, or check --data-dir")
    return WaitingClient(
        base_url=system.gateway_url, auth=OperatorSignature(options.data_dir), timeout=60.0, trust_env=False
    )
