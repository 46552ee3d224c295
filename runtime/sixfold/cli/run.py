"""`sixfold run`: runs functions or one service.

The supervisor starts all processes of the system with this command.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import importlib.util
import os
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated

import typer

from sixfold import capability, extras, platform
from sixfold.capability import Service
from sixfold.cli import base, output, progress
from sixfold.errors import UsageError
from sixfold.function import AnyFunction, Retry
from sixfold.process import Process as HostProcess
from sixfold.supervisor import entrypoint, formats, function_processes, plan
from sixfold.telemetry import logs
from sixfold.waits import Wait

# `sixfold run --reload`: runs the functions in a child process and restarts it when a source file changes.
#
# The library watchfiles reports changes. While a changed file does not compile, the running version continues. If the
# start fails, the next change restarts it.

SETTLE_S = 0.1
"""A change is complete after this time without another one: editors truncate a file first and then fill it."""
IGNORED = frozenset({"node_modules", "__pycache__", "site-packages"})


def roots_of(names: Iterable[str]) -> list[Path]:
    """Returns the directories that `--reload` watches: those of the files and modules in `names`.

    Raises UsageError for the name of an installed function, or if no directory is found.
    """
    found: dict[Path, None] = {}
    for name in names:
        if not base.is_reference(name) and not base.is_module(name):
            raise UsageError(
                f"--reload watches your own code, but {name} is installed; name FILE.py or MODULE:ATTRIBUTE"
            )
        place = name.partition(":")[0]
        if place.endswith(".py"):
            found[Path(place).absolute().parent] = None
            continue
        base.add_path(Path.cwd())
        with contextlib.suppress(ImportError, ValueError):
            spec = importlib.util.find_spec(place.partition(".")[0])
            if spec is not None and spec.origin is not None:
                found[Path(spec.origin).parent] = None
            elif spec is not None:  # a package without `__init__.py`
                found |= dict.fromkeys(map(Path, spec.submodule_search_locations or ()))
    if not found:
        raise UsageError("nothing to watch for --reload; name FILE.py or MODULE:ATTRIBUTE")
    return list(found)


def is_source(path: Path, roots: Iterable[Path]) -> bool:
    """Whether a file is Python source of the user.

    Excludes hidden directories, virtual environments and installed packages below `roots`.
    """
    for root in roots:
        if path.suffix == ".py" and path.is_relative_to(root):
            folders = path.relative_to(root).parts[:-1]
            if any(name.startswith(".") or name in IGNORED for name in folders):
                return False
            return not any(
                (root.joinpath(*folders[:depth]) / "pyvenv.cfg").exists() for depth in range(len(folders) + 1)
            )
    return False


async def changes(roots: Sequence[Path], stopping: asyncio.Event) -> AsyncIterator[list[Path]]:
    """Yields sets of source files that were changed, created or deleted together, until `stopping` is set."""
    import watchfiles

    async for found in watchfiles.awatch(
        *roots,
        watch_filter=lambda _, path: is_source(Path(path), roots),
        step=int(SETTLE_S * 1000),
        stop_event=stopping,
    ):
        yield sorted({Path(path) for _, path in found})


def broken(paths: Iterable[Path]) -> str:
    """Compiles the Python files in `paths`. Returns an error message for the first that fails; empty if none does."""
    for path in paths:
        try:
            compile(path.read_bytes(), str(path), "exec")
        except FileNotFoundError:
            continue
        except (SyntaxError, ValueError, OSError) as error:
            line = f":{error.lineno}" if isinstance(error, SyntaxError) else ""
            return f"{path}{line}: {type(error).__name__}: {getattr(error, 'msg', error)}"
    return ""


async def run_reloading(command: Sequence[str], roots: Sequence[Path]) -> int:
    """Runs `command` until SIGTERM or SIGINT, and restarts it when a file under `roots` changes.

    Returns its last exit code. Raises UsageError if watchfiles is not installed.
    """
    extras.require("reload", "--reload")
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    try:
        async with contextlib.AsyncExitStack() as stack:
            child = await _start(command, stack)
            async for changed in changes(roots, stopping):
                if wrong := await asyncio.to_thread(broken, changed):
                    runs = child.returncode is None
                    _say_reload(
                        f"{wrong}; {'the running version continues until' if runs else 'waiting for'} the next change"
                    )
                    continue
                others = f" and {len(changed) - 1} more" if len(changed) > 1 else ""
                _say_reload(f"{changed[0]}{others} changed; restarting")
                await stack.aclose()
                child = await _start(command, stack)
        code = child.returncode
        assert code is not None
        return 0 if code == -signal.SIGTERM else code  # it was still starting when it was stopped
    finally:
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)


async def _start(command: Sequence[str], stack: contextlib.AsyncExitStack) -> Process:
    """Starts a child process, which is stopped when `stack` is closed. Prints a message if it ends earlier."""
    # Cached bytecode is identified by seconds and size, so two edits within a second may look the same.
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1", entrypoint.RELOADER_VARIABLE: str(os.getpid())}
    # In its own session, so that Ctrl-C in the terminal reaches only this process, and the child is stopped once.
    child = await asyncio.create_subprocess_exec(*command, start_new_session=True, env=environment)
    reporting = asyncio.create_task(_report_end(child))

    async def stop() -> None:
        reporting.cancel()
        if child.returncode is None:
            child.terminate()
        await child.wait()

    stack.push_async_callback(stop)
    return child


async def _report_end(child: Process) -> None:
    _say_reload(f"the functions ended with exit code {await child.wait()}; waiting for a change")


def _say_reload(text: str) -> None:
    output.errors.print(f"reload: {text}", markup=False, highlight=False, soft_wrap=True)


def _detach(data_dir: Path) -> Callable[[], None]:
    """Forks, so that the command continues in the background. Returns a callback, in the child process only.

    When the child is ready, it calls the callback. The child's output then goes to a log file, and the parent exits. If
    the child ends before it is ready, the parent exits with the child's exit code. If the parent is interrupted, it
    stops the child.
    """
    reading, writing = os.pipe()
    if child := os.fork():
        os.close(writing)
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda number, _: sys.exit(128 + number))
        reason = f"your code is being imported, or see the logs in {data_dir / logs.FOLDER}"
        try:
            with progress.reporting(), Wait("waiting for the functions to start", reason):
                is_ready = os.read(reading, 1)
        except BaseException:  # the child has its own session, and no command could find it yet
            os.kill(child, signal.SIGTERM)
            raise
        if is_ready:
            raise typer.Exit
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        raise typer.Exit(code if code >= 0 else 128 - code)
    os.setsid()
    os.close(reading)

    def ready() -> None:
        output.errors.print("the functions run in the background; stop them with `sixfold down`", soft_wrap=True)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        name = function_processes.DETACHED
        logs.to_file(data_dir / logs.FOLDER / f"{name}.log", redirect=True, process=name)
        os.write(writing, b"1")  # fails if the foreground process was stopped: then the functions end too
        os.close(writing)

    return ready


def run(
    ctx: typer.Context,
    names: Annotated[
        list[str] | None,
        typer.Argument(
            help="Functions, one service with its options, a file, MODULE or MODULE:ATTRIBUTE.",
            show_default="those of --app",
        ),
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="All functions of all capabilities and of --app.")] = False,
    handler: Annotated[
        str | None,
        typer.Option("--lambda", help="An AWS Lambda handler(event, context), unchanged: path/to/app.py:handler."),
    ] = None,
    topic: Annotated[
        list[str] | None, typer.Option("--topic", help="Topic that --lambda consumes. Repeatable.")
    ] = None,
    batch_size: Annotated[int, typer.Option("--batch-size", help="Maximum records per call of --lambda.")] = 100,
    batch_window: Annotated[
        float, typer.Option("--batch-window-s", help="Maximum seconds until a batch of --lambda is complete.")
    ] = 0.5,
    attempts: Annotated[int, typer.Option("--attempts-max", help="Maximum attempts per batch.")] = 10,
    timeout: Annotated[float, typer.Option("--timeout", help="Timeout of a call of --lambda in seconds.")] = 60.0,
    name: Annotated[
        str | None, typer.Option("--name", help="Name and consumer group of --lambda.", show_default="FILE.HANDLER")
    ] = None,
    report_failures: Annotated[
        bool,
        typer.Option(help="Whether --lambda reports failed records in its response, as with ReportBatchItemFailures."),
    ] = True,
    workers: Annotated[
        int | None,
        typer.Option("--workers", min=1, max=256, help="Number of processes on this host that share the work."),
    ] = None,
    member_prefix: Annotated[
        str | None,
        typer.Option(
            "--member-prefix", help="Prefix of the workers' names in their consumer groups.", show_default="host"
        ),
    ] = None,
    only: base.OnlyOption = None,
    reload: Annotated[bool, typer.Option("--reload", help="Start anew when a source file of yours changes.")] = False,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach",
            help="Return when your functions are ready; stop them with `down`. Replaces those of an earlier call.",
        ),
    ] = False,
) -> None:
    """Run functions or a service. Ctrl-C or SIGTERM stops them after the current work.

    Each of your own functions runs in its own process.

    Example:  sixfold run --workers 4 examples/01-minimal/orders.py

    Example:  sixfold run --lambda path/to/app.py:handler --topic orders --batch-size 100

    Example:  sixfold run volume.storage --copy a1
    """
    if reloader := os.environ.pop(entrypoint.RELOADER_VARIABLE, None):
        platform.end_with_parent(int(reloader), signal.SIGTERM)
    wanted, options = split_options(names or [])
    _require_extras(wanted, every=every)
    if detach and (reload or handler):
        raise _usage("--detach cannot be combined with --reload or --lambda")
    if handler and (workers or member_prefix):
        raise _usage(
            "--lambda runs one process; omit --workers and --member-prefix, and start the command several times"
        )
    runs_apps = not (wanted or every or handler)
    if runs_apps:
        wanted = list(base.settings(ctx).apps)
    detached = _detach(base.settings(ctx).data_dir) if detach else None  # before the user's code may start threads
    if reload:
        roots = roots_of([*wanted, *([handler] if handler else [])])
        words = [word for word in sys.argv[1:] if word != "--reload"]
        raise typer.Exit(base.serve(run_reloading([sys.executable, "-m", "sixfold", *words], roots)))
    chosen = base.settings(ctx)
    known = base.known(ctx)
    bus_url = chosen.bus_url
    found = [] if runs_apps else [name for name in wanted if name in _services(known)]
    if found:
        if len(wanted) > 1 or every or workers or member_prefix or detach:
            raise _usage(f"{found[0]} is a service and must run alone; start the others separately")
        service = _service(found[0], options, known, chosen, bus_url)
        _claim(chosen.data_dir, bus_url)
        base.serve(entrypoint.run_process(service))
        return
    without = options.pop(plan.WITHOUT, "") if every else ""
    if options:
        raise _usage(f"unknown option --{next(iter(options))}; only services have their own options")
    references = [name for name in wanted if runs_apps or base.is_reference(name) or base.is_module(name, known)]
    functions: tuple[AnyFunction, ...] = ()
    if wanted or every or handler is None:
        functions = _functions(wanted, known, every=every, without=without, references=references)
    if handler is not None:
        if not topic:
            raise _usage("--lambda needs --topic, the topic to consume")
        from sixfold.aws_lambda import handler as lambda_handler

        made = lambda_handler.lambda_function(
            base.handler_reference(handler),
            topics=topic,
            name=name,
            batch=dataclasses.replace(lambda_handler.BATCH, size=batch_size, window_s=batch_window),
            retry=Retry(attempts_max=attempts),
            timeout_s=timeout,
            report_failures=report_failures,
        )
        functions = (*functions, made)
    _claim(chosen.data_dir, bus_url)
    supervised = entrypoint.VARIABLE in os.environ
    apart = plan.apart(each for each in functions if not _is_installed(each))
    if not supervised and handler is None and (apart or workers or member_prefix or detach):
        apps = tuple(dict.fromkeys([*chosen.apps, *references]))
        settings = plan.Settings(data_dir=chosen.data_dir, bus_url=bus_url, apps=apps, only=chosen.only)
        commands = {plan.FUNCTIONS: plan.run_command(settings, "--all")} if every else {}
        names = apart if every else plan.apart(functions)
        commands |= {name: plan.run_command(settings, name) for name in names}
        code = base.serve(
            function_processes.run_processes(
                commands,
                data_dir=chosen.data_dir,
                bus_url=bus_url,
                workers=workers,
                member_prefix=member_prefix,
                detached=detached,
            )
        )
        raise typer.Exit(code)
    base.serve(entrypoint.run_process(_worker(functions, chosen, bus_url, every=every)))


run.passes_options_on = True  # type: ignore[attr-defined]


def _require_extras(names: Sequence[str], *, every: bool) -> None:
    """Raises MissingExtraError if `names` has one of Sixfold's services or functions whose extra is not installed."""
    if every or plan.GATEWAY.name in names:
        extras.require("gateway", "--all" if every else "the gateway")
    for provider in capability.discover():
        for name in names:
            is_provided = name.startswith(f"{provider.name}.") or any(
                name == service.name for service in provider.services
            )
            if (
                is_provided
                and not extras.is_installed(provider.extra)
                and not (base.is_reference(name) or base.is_module(name))
            ):
                extras.require(provider.extra, name)


def _claim(data_dir: Path, bus_url: str) -> None:
    """Checks that this version of Sixfold can read `data_dir`, and writes its format versions to `formats.json`.

    Does nothing under a supervisor, or if that file is up to date. Raises FormatError.
    """
    if entrypoint.VARIABLE not in os.environ and not formats.is_current(data_dir):
        formats.require_readable(data_dir, bus_url)
        formats.record(data_dir)


def run_planned(words: Sequence[str]) -> None:
    """Runs a child process of the supervisor, from the arguments `words` that `supervisor/plan.py` wrote.

    Has the same effect as `run`, but does not use typer. Parsing with typer would cost each forked process 4 MB of
    memory that it otherwise shares.
    """
    output.errors_redirected()
    command = plan.read_command(words)
    bus_url = command.bus_url or base.BUS_URL
    chosen = base.Settings(command.data_dir, bus_url, command.apps, command.only)
    known, every = base.catalog(chosen), command.name == plan.ALL
    if command.name in _services(known):
        hosted = _service(command.name, command.options, known, chosen, bus_url)
    else:
        without = command.options.get(plan.WITHOUT, "")
        functions = _functions([] if every else [command.name], known, every=every, without=without)
        hosted = _worker(functions, chosen, bus_url, every=every)
    base.serve(entrypoint.run_process(hosted))


def _services(known: capability.Catalog) -> dict[str, Service]:
    return {**known.services, plan.GATEWAY.name: plan.GATEWAY}


def split_options(words: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Splits `words` into names and `--option value` or `--option=value` pairs.

    Raises UsageError for a missing value.
    """
    names: list[str] = []
    options: dict[str, str] = {}
    rest = list(words)
    while rest:
        word = rest.pop(0)
        if not word.startswith("-"):
            names.append(word)
            continue
        name, equals, value = word.lstrip("-").partition("=")
        if not equals:
            if not rest or rest[0].startswith("--"):
                raise _usage(f"option {word} needs a value")
            value = rest.pop(0)
        options[name] = value
    return names, options


def _usage(message: str) -> UsageError:
    return UsageError(f"{message}; see `sixfold run --help`")


def _service(
    name: str, options: Mapping[str, str], known: capability.Catalog, chosen: base.Settings, bus_url: str
) -> entrypoint.Entrypoint:
    service = _services(known)[name]
    takes = (*service.options, *service.settings)
    unknown = [name for name in options if name not in takes]
    if unknown:
        known_options = ", ".join(f"--{name}" for name in takes) or "no options"
        raise _usage(f"{service.name} has no option --{unknown[0]}; it takes {known_options}")
    run_service = capability.resolve(service.run)
    if service is plan.GATEWAY:
        run_service = functools.partial(run_service, known=known)
    return entrypoint.Entrypoint(
        name=plan.instance_name(service, options),
        data_dir=chosen.data_dir,
        registry=known.events_only.registry,
        run=run_service,
        bus_url=bus_url if service.bus else None,
        options=options,
        topics=known.topics_to_make,
    )


def _functions(
    wanted: Sequence[str], known: capability.Catalog, *, every: bool, without: str = "", references: Sequence[str] = ()
) -> tuple[AnyFunction, ...]:
    """Returns the functions to run. `references` lists the names in `wanted` that name user code, not a function."""
    if every:
        if wanted:
            raise _usage("--all runs all functions; omit the names")
        return tuple(each for name, each in known.functions.items() if name not in without.split(","))
    if not wanted:
        raise _usage("nothing to run; name functions (`sixfold functions` lists them), a service, or your own file")
    found: dict[str, AnyFunction] = {}
    for name in wanted:
        chosen = base.functions_in(name) if name in references else (_named(name, known),)
        for function in chosen:
            if found.setdefault(function.name, function) is not function:
                raise _usage(f"two functions are named {function.name!r}; rename one with name=")
    return tuple(found.values())


def _named(name: str, known: capability.Catalog) -> AnyFunction:
    if name in known.functions:
        return known.functions[name]
    raise capability.unknown(
        "function or service",
        name,
        [*known.functions, *_services(known)],
        "`sixfold functions --all` lists functions; name your own by their file or module, or add --app",
    )


def _worker(
    functions: tuple[AnyFunction, ...], chosen: base.Settings, bus_url: str, *, every: bool
) -> entrypoint.Entrypoint:
    theirs = capability.installed([each for each in functions if not _is_installed(each)], only=chosen.only)
    return entrypoint.Entrypoint(
        name=plan.FUNCTIONS if every else "run." + _joined(functions),
        data_dir=chosen.data_dir,
        registry=theirs.registry,
        run=functools.partial(_work, functions, theirs, every=every),
        bus_url=bus_url,
        alone=False,
        runs_handlers=not every and not all(map(_is_installed, functions)),
    )


def _joined(functions: Sequence[AnyFunction]) -> str:
    return "+".join(function.name for function in functions)[:64]


def _is_installed(function: AnyFunction) -> bool:
    return capability.installed().functions.get(function.name) is function


async def _work(
    functions: tuple[AnyFunction, ...], theirs: capability.Catalog, process: HostProcess, *, every: bool
) -> None:
    from sixfold.aws_lambda import LambdaFunction, invoke
    from sixfold.aws_lambda.execution_environment import open_environments
    from sixfold.worker import runner

    invocable = {each.name: each for each in functions if isinstance(each, LambdaFunction)}
    if every:
        functions = (*functions, invoke.invoker(functions))
    # The others are only invoked, or run in their own processes.
    apart = plan.apart(theirs.user_functions) if every else ()
    functions = tuple(each for each in functions if each.name in plan.apart(functions) and each.name not in apart)
    # with an explicit selection, an import error ends the command; otherwise, imports are done before the first event
    if not every:
        environments = await process.resources.get(open_environments)
        for each in functions:
            if isinstance(each, LambdaFunction):
                await environments.prepare(each.configuration)
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(
                runner.run_functions(
                    process,
                    functions,
                    stopping=process.stopping,
                    topics=theirs.topic_settings.values(),
                    ready=process.ready,
                )
            )
            if every:
                from sixfold.aws_lambda.event_source_mappings import EventSourceMappingRunner

                group.create_task(EventSourceMappingRunner(process, invocable).run(process.stopping))
    except ExceptionGroup as several:
        raise several.exceptions[0] from several
