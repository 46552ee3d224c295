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
from sixfold import clock as clocks
from sixfold.app import App
from sixfold.bus import open_bus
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


def is_module(name: str, known: capability.Catalog | None = None) -> bool:
    """Whether `name`, such as `shop.app`, names a module. A function or service of `known` has priority.

    Imports nothing, so it runs no user code.
    """
    if known is not None and (name in known.services or name in known.functions):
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


def functions_in(reference: str) -> tuple[AnyFunction, ...]:
    """Returns the functions in the user code that `reference` names: an App, a Function, a module or a Lambda handler.

    A Lambda handler has no topics and can only be invoked. Raises AppReferenceError.
    """
    if ":" in reference and (handler := _plain_handler(reference)) is not None:
        from sixfold.aws_lambda import lambda_function

        return (lambda_function(handler),)
    value = value_of(reference)
    if isinstance(value, Function):
        return (value,)
    if isinstance(value, App):
        return value.functions
    if isinstance(value, types.ModuleType):
        apps = [each for each in vars(value).values() if isinstance(each, App)]
        found = tuple(function for app in apps for function in app.functions) or capability.functions_in(value)
        if found:
            return tuple(dict.fromkeys(found))
        raise AppReferenceError(f"{reference}: contains no function; decorate one with @function(on=…)")
    if callable(value) and not isinstance(value, type):
        from sixfold.aws_lambda import lambda_function

        summary = lambda_function(value).summary  # raises an error if the handler takes other arguments
        return (lambda_function(replace(handler_reference(reference), summary=summary)),)
    raise AppReferenceError(f"{reference}: expected a Function, an App or a module, found {type(value).__name__}")


def handler_reference(reference: str) -> HandlerReference:
    """The Lambda handler named by `reference`. Raises AppReferenceError if the file is missing.

    Only the packages above its module are imported here. The handler's own process imports the module.
    """
    from sixfold.aws_lambda.execution_environment import HandlerReference

    place, _, attribute = reference.partition(":")
    if not attribute:
        raise AppReferenceError(f"{reference}: expected MODULE:HANDLER or path/to/file.py:HANDLER")
    if place.endswith(".py"):
        path, name = _located(Path(place))
        return HandlerReference(name, attribute, str(path))
    add_path(Path.cwd())
    try:
        spec = importlib.util.find_spec(place)
    except Exception:  # it ran the user's packages; the import of the module reports their error
        spec = None
    return HandlerReference(place, attribute, None if spec is None or not spec.has_location else spec.origin)


def _plain_handler(reference: str) -> HandlerReference | None:
    """Returns the Lambda handler that `reference` names; None unless it is a `def` without decorators.

    The source is only parsed. It is not imported, because it may need Lambda's environment or have side effects.
    """
    found = handler_reference(reference)
    if found.file is None or not found.file.endswith(".py"):
        return None
    try:
        statements = ast.parse(Path(found.file).read_bytes()).body
    except SyntaxError:
        return None
    handler = None
    for each in statements:
        if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef) and each.name == found.attribute:
            handler = None if each.decorator_list else each
        elif isinstance(each, ast.Assign) and any(ast.unparse(target) == found.attribute for target in each.targets):
            handler = None
    return None if handler is None else replace(found, summary=ast.get_docstring(handler) or "")


def value_of(reference: str) -> Any:
    """The object named by `module:attribute` or `path/to/file.py:attribute`. Raises AppReferenceError."""
    place, _, attribute = reference.partition(":")
    module = _file(Path(place)) if place.endswith(".py") else _module(place)
    if not attribute:
        return module
    value = getattr(module, attribute, None)
    if value is None:
        names = ", ".join(name for name, each in vars(module).items() if _callable(each, module))
        raise AppReferenceError(f"{reference}: {place} has no {attribute!r}; its functions are: {names or 'none'}")
    return value


def _callable(value: Any, module: types.ModuleType) -> bool:
    """Whether `value` can be run: a function, an app, or a Lambda handler defined in the module."""
    return isinstance(value, App | Function) or (
        isinstance(value, types.FunctionType) and value.__module__ == module.__name__
    )


def _module(name: str) -> types.ModuleType:
    # Include the current directory, as `python -m` does, because user modules are there.
    if "" not in sys.path:
        add_path(Path.cwd())
    try:
        return importlib.import_module(name)
    except (Exception, SystemExit) as error:
        raise AppReferenceError(f"cannot import {name}: {_said(error)}") from error


def _file(path: Path) -> types.ModuleType:
    path, name = _located(path)
    try:
        if package := name.rpartition(".")[0]:
            importlib.import_module(package)  # may import the file itself
        loaded = sys.modules.get(name)
        if loaded is not None and getattr(loaded, "__file__", None) == str(path):
            return loaded
        return _executed(path, name)
    except (Exception, SystemExit) as error:
        raise AppReferenceError(f"cannot import {path}: {_said(error)}") from error


def _executed(path: Path, name: str) -> types.ModuleType:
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


def _located(path: Path) -> tuple[Path, str]:
    """Returns the absolute path and the module name of a Python file.

    Also extends `sys.path`, so that the imports in the file work. The file's directory counts as a package if it has an
    `__init__.py`, or if the file contains `from .` imports.
    """
    path = path.absolute()
    if not path.is_file():
        raise AppReferenceError(f"{path} does not exist")
    name, folder = path.stem.replace("-", "_"), path.parent
    add_path(folder)
    inside = re.search(rb"^\s*from\s+\.", path.read_bytes(), re.MULTILINE) is not None
    while inside or (folder / "__init__.py").is_file():
        name, folder, inside = f"{folder.name}.{name}", folder.parent, False
        add_path(folder)
    return path, name


def _check_module_names(references: Iterable[str]) -> None:
    """Raises AppReferenceError if two files would be imported under one name, so that one replaces the other."""
    files: dict[str, Path] = {}
    search_path = [*sys.path]
    for reference in references:
        place, _, attribute = reference.partition(":")
        if place.endswith(".py") and not (attribute and _plain_handler(reference)):
            path, name = _located(Path(place))
            sys.path[:] = search_path  # an earlier file must not import its modules from this one's folder
            if not files.setdefault(name, path).samefile(path):
                raise AppReferenceError(
                    f"{files[name]} and {path} are both the module {name}; rename one, or add __init__.py to its folder"
                )


def add_path(folder: Path) -> None:
    """Makes the modules in `folder` importable."""
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))


def _said(error: BaseException) -> str:
    """Formats `error` for a message, with the file and line of the user code that raised it."""
    if isinstance(error, SyntaxError):
        return f"{type(error).__name__}: {error}"  # a syntax error contains its position, and no user code was running
    place = errors.user_code_location(error)
    return f"{type(error).__name__}: {error}" + (f" ({place})" if place else "")


T = TypeVar("T")
DATA_DIR = Path(".sixfold")
BUS_URL = "embedded:"


def _add_only(ctx: typer.Context, only: str | None) -> str | None:
    if only is not None:
        names = tuple(filter(None, (name.strip() for name in only.split(","))))
        if not names:
            raise UsageError("--only: name capabilities, such as git,pipeline")
        ctx.find_root().obj = replace(settings(ctx), only=names)
    return only


OnlyOption = Annotated[
    str | None,
    typer.Option(
        "--only", callback=_add_only, metavar="NAME,…", help="Only these capabilities, and those that they need."
    ),
]
"""The option `--only`. Its callback stores the value in the settings, which `known` reads."""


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


def resolved(data_dir: Path | None, bus_url: str | None, apps: Sequence[str] = ()) -> Settings:
    """Creates the settings from the global options.

    For an option that is None, uses the running system's value or the default.
    """
    folder = (data_dir or DATA_DIR).absolute()
    if bus_url is None:
        recorded = system_file.read(folder)
        bus_url = recorded.bus_url if recorded else BUS_URL
    return Settings(folder, bus_url, tuple(apps))


def settings(ctx: typer.Context) -> Settings:
    """Returns the global options of the running command, such as --data-dir and --bus."""
    root = ctx.find_root()
    if not isinstance(root.obj, Settings):
        data_dir = root.params.get("data_dir")
        root.obj = resolved(Path(data_dir) if data_dir else None, root.params.get("bus"), root.params.get("app") or ())
    return root.obj


def known(ctx: typer.Context) -> capability.Catalog:
    """Returns the catalog of all functions, event types and topics: the installed ones and those of `--app`."""
    return catalog(settings(ctx))


def functions(ctx: typer.Context) -> tuple[system_file.DeclaredFunction, ...]:
    """Returns the declarations of the running system's functions.

    If no system runs, or if `--app` is given, returns those of the installed functions and of the functions in `--app`.
    """
    recorded = None if settings(ctx).apps else running_system(ctx)
    return (recorded.functions if recorded else ()) or known(ctx).declared


def selected_functions(ctx: typer.Context) -> tuple[AnyFunction, ...]:
    """Returns the functions of `--app`, or else those of Sixfold's services. Raises UsageError if there are none."""
    selection = known(ctx).user_functions or tuple(known(ctx).functions.values())
    if not selection:
        raise UsageError("expected functions, found none; name your code with --app FILE, or set SIXFOLD_APP")
    return selection


def running_system(ctx: typer.Context) -> system_file.System | None:
    """The system that runs in the data directory; None if there is none, or if `--bus` names another bus."""
    chosen = settings(ctx)
    recorded = system_file.running(chosen.data_dir)
    return recorded if recorded is not None and recorded.bus_url == chosen.bus_url else None


def catalog(chosen: Settings) -> capability.Catalog:
    """Returns the catalog of the capabilities and user functions that the options `--only` and `--app` select."""
    if len(chosen.apps) > 1:
        _check_module_names(chosen.apps)
    functions = [function for app in chosen.apps for function in functions_in(app)]
    return capability.installed(functions, only=chosen.only)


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
            logs.to_terminal(level=logging.WARNING, everything=False)
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(coroutine)
    except BrokenPipeError:
        output.leave_quietly()
    except Exception as error:
        expected = output.as_failure(error)
        if expected is None:
            raise
        output.fail(expected)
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
    chosen = settings(ctx)
    registry = known(ctx).events_only.registry if events is None else TypeRegistry(events)
    chosen.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    tracing.configure(os.environ, "cli")
    monitor = liveness.Monitor(chosen.data_dir, chosen.bus_url, clocks.SystemClock())
    async with open_bus(chosen.bus_url, data_dir=chosen.data_dir) as bus:
        this = Process(name="cli", data_dir=chosen.data_dir, registry=registry, bus=bus)
        try:
            async with monitor.watching():
                yield this
        finally:
            await this.resources.close()


async def gateway_client(ctx: typer.Context) -> httpx.AsyncClient:
    """A client for the running gateway, authenticated as operator. Use it as an async context manager.

    Raises UsageError if no gateway uses the data directory.
    """
    from sixfold.files.gateway_client import OperatorSignature, WaitingClient

    chosen = settings(ctx)
    recorded = system_file.read(chosen.data_dir)
    if recorded is None:
        raise UsageError(f"no gateway runs on {chosen.data_dir}; start it with `sixfold up`, or check --data-dir")
    return WaitingClient(
        base_url=recorded.gateway_url, auth=OperatorSignature(chosen.data_dir), timeout=60.0, trust_env=False
    )
