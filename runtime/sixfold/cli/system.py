"""`sixfold up`, `down`, `status`, `start` and `stop`: run and control the system on this machine."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Self

import msgspec
import typer
from rich.console import Console, Group
from rich.live import Live
from rich.markup import escape
from rich.spinner import Spinner
from rich.table import Table

from sixfold import bus, capability, user_code
from sixfold.catalog import Catalog, load_catalog
from sixfold.cli import base, output, progress
from sixfold.cli import problems as problem_commands
from sixfold.cli.command import Markup, Result, View, command, table
from sixfold.concurrency.waits import Wait
from sixfold.errors import UsageError
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks
from sixfold.machine import extras, platform
from sixfold.network import credentials, zones
from sixfold.network.tls import settings as tls_settings
from sixfold.network.tls import trust
from sixfold.schema_registry import settings as registry_settings
from sixfold.supervisor import control, formats, plan, spawn, startup_values, supervisor
from sixfold.supervisor.control import SystemStatus
from sixfold.telemetry import logs

if TYPE_CHECKING:
    from sixfold.gateway.function_status import FunctionStatus

# `sixfold status`, `down`, `start` and `stop`: commands for the running system.

_COLOURS = {"running": "green", "starting": "cyan", "stopping": "yellow", "waiting": "red"}
_DOWN_WAIT_S = 90.0
_GATEWAY_WAIT_S = 8.0
_BUS_WAIT_S = 8.0

Names = Annotated[list[str], typer.Argument(help="Names of processes, or their beginnings: volume.storage.a")]


@command()
async def status(
    ctx: typer.Context,
    name: Annotated[str | None, typer.Argument(help="A function. Shows what has become of its records.")] = None,
) -> Result:
    """Show what needs attention, all processes of the running system, and its functions.

    Also shows the functions of `sixfold run`, and the processes of `sixfold run --detach`.

    Example:  sixfold status      sixfold status total --json
    """
    if name is not None:
        from sixfold.cli.functions import show_outcomes

        has_gateway = base.find_running_system(ctx) is not None and await fetch_function_statuses(ctx) is not None
        return await show_outcomes(ctx, name, has_gateway=has_gateway)
    result = await _read_status(ctx)
    has_gateway = base.find_running_system(ctx) is not None and result.data["functions"] is not None
    problems = await problem_commands.read(ctx, has_gateway=has_gateway)
    stuck_runs = {problem.subject: problem.count for problem in problems or () if problem.status == "stuck"}
    notes: list[View] = []
    if zones.is_multi_zone():
        notes.append(f"the processes are those of zone {zones.get_name()}; `sixfold doctor` checks all zones")
        data_dir = base.get_settings(ctx).data_dir
        home_files = capability.resolve_shared("zone_files")
        if not zones.get_home_url(data_dir) and not home_files.has_lease(data_dir, clocks.SystemClock()):
            notes.append("the gateway, the services and the backup are stopped until this home zone reaches the bus")
    assert isinstance(result.view, list)
    data = {**result.data, "problems": problems, "stuck_runs": None if problems is None else stuck_runs}
    # The list is last, because a terminal shows the end of a long output.
    return Result(data, [*result.view, *notes, *([problem_commands.render(problems)] if problems else [])])


async def _read_status(ctx: typer.Context) -> Result:
    from sixfold.cli import functions as function_commands

    data_dir = base.get_settings(ctx).data_dir
    statuses = await control.list_supervisors(data_dir)
    if not statuses:
        return await _read_foreground_status(ctx)

    first_status = next(iter(statuses.values()))
    processes = tuple(process for status in statuses.values() for process in status.processes)
    system_status = msgspec.structs.replace(first_status, processes=processes)
    views: list[View] = [render_table(system_status)]
    if control.SYSTEM not in statuses:
        is_same_bus = system_status.bus_url == base.get_settings(ctx).bus_url
        running = await function_commands.read_status_from_bus(ctx) if is_same_bus else {}
        running_functions = [running[name] for name in sorted(running)]
        if running_functions:
            views.append(function_commands.render_running(running_functions))
        views.append("started by `sixfold run --detach`; `sixfold top` shows rates and lags, `sixfold down` stops them")
        return Result({**msgspec.structs.asdict(system_status), "functions": running_functions}, views)
    functions = await fetch_function_statuses(ctx)
    if functions is None:
        views.append("function status unavailable: gateway not responding")
    elif active_functions := [function for function in functions if function.status != "idle"]:
        views.append(function_commands.render_table(active_functions))
    return Result({**msgspec.structs.asdict(system_status), "functions": functions}, views)


async def _read_foreground_status(ctx: typer.Context) -> Result:
    """Returns the status of the functions that run on the bus without a supervisor. Raises NoSystemError if none does."""
    from sixfold.cli import functions

    settings = base.get_settings(ctx)
    running = {}
    is_bus_down = False
    if not settings.bus_url.startswith("embedded:") or bus.log_has_owner(settings.data_dir):
        try:
            async with asyncio.timeout(_BUS_WAIT_S):
                running = await functions.read_status_from_bus(ctx)
        except TimeoutError:
            is_bus_down = True
            output.errors.print(f"running functions are not shown: the bus did not respond within {_BUS_WAIT_S:g} s")
    if not running:
        if not is_bus_down and (problems := await problem_commands.read(ctx, has_gateway=False)):
            output.errors.print(problem_commands.render(problems), highlight=False, soft_wrap=True)
        raise control.no_system_error(settings.data_dir)
    running_functions = [running[name] for name in sorted(running)]
    no_supervisor = SystemStatus(pid=0, bus_url=settings.bus_url, gateway_url="", data_dir=str(settings.data_dir))
    hint = "these functions report on the bus; `sixfold top` shows rates and lags"
    return Result(
        {**msgspec.structs.asdict(no_supervisor), "functions": running_functions},
        [functions.render_running(running_functions), hint],
    )


async def fetch_function_statuses(ctx: typer.Context) -> list[FunctionStatus] | None:
    """Returns the gateway's status of the functions; None if no gateway responds."""
    from sixfold.cli import functions

    try:
        async with asyncio.timeout(_GATEWAY_WAIT_S), await base.open_gateway_client(ctx) as client:
            return (await functions.fetch_status(client)).functions
    except Exception as error:
        if output.as_failure(error) is None and not isinstance(error, TimeoutError):
            raise
        return None


@command()
async def start(ctx: typer.Context, names: Names) -> Result:
    """Start stopped processes. Returns when they are ready.

    Example:  sixfold start volume.storage.a
    """
    return await _send_request(ctx, "start", names)


@command()
async def stop(ctx: typer.Context, names: Names) -> Result:
    """Stop processes. Returns when they have ended. They stay stopped until `start` or the next `up`.

    Example:  sixfold stop volume.storage.a
    """
    return await _send_request(ctx, "stop", names)


@command()
async def down(ctx: typer.Context) -> Result:
    """Stop the running system, and functions of `sixfold run --detach`. Returns when all processes have ended.

    Example:  sixfold down
    """
    data_dir = base.get_settings(ctx).data_dir
    functions_ran = await control.shut_down(data_dir, control.DETACHED)
    system_ran = await control.shut_down(data_dir, control.SYSTEM, _DOWN_WAIT_S)
    if not (functions_ran or system_ran):
        raise control.no_system_error(data_dir)
    subject = f"zone {zones.get_name()}" if zones.is_multi_zone() else "the system"
    return Result({"stopped": True}, f"{subject} is stopped")


async def _send_request(ctx: typer.Context, action: control.Action, names: list[str]) -> Result:
    data_dir = base.get_settings(ctx).data_dir
    states = await control.request(data_dir, action, names, supervisor=await _find_supervisor(data_dir, names))
    return Result(
        states, table(states, {"Process": str, "State": lambda name: Markup(output.colorize(states[name], _COLOURS))})
    )


async def _find_supervisor(data_dir: Path, names: list[str]) -> str:
    """Returns the first supervisor that has processes for all `names`. If none has, returns the first that runs."""
    if await control.find_status(data_dir, control.DETACHED) is None:
        return control.SYSTEM
    statuses = await control.list_supervisors(data_dir)
    for name, status in statuses.items():
        with contextlib.suppress(UsageError):
            control.select_names(names, [process.name for process in status.processes])
            return name
    return next(iter(statuses), control.SYSTEM)


def render_table(status: SystemStatus) -> Table:
    """A table of the processes with states, pids and restarts."""
    now_ms = clocks.now_ms(clocks.SystemClock())
    table = Table("Process", "State", "Pid", "For", "Restarts", "Last end")
    for process in status.processes:
        since = f"{max(0, now_ms - process.started_at_ms) // 1000} s" if process.pid and process.started_at_ms else ""
        table.add_row(
            escape(process.name),
            output.colorize(process.state, _COLOURS),
            str(process.pid or ""),
            since,
            str(process.restarts or ""),
            escape(process.reason),
        )
    return table


# Progress of the start: a live table on a terminal, otherwise one line per change.


class StartupProgress:
    """Shows the progress of `sixfold up` on a console.

    Calls the constructor's callback `on_started` when all processes are ready or have failed. Implements
    `supervisor.SupervisorListener`. Use it as a context manager. With `is_detached`, the parent process shows the
    waits.
    """

    def __init__(self, console: Console, *, started: Callable[[SystemStatus], None], is_detached: bool = False) -> None:
        self._console = console
        self._started = started
        self._live: Live | None = None
        self._states: dict[str, str] = {}
        self._is_up = False
        self._is_detached = is_detached
        self._wait = Wait("starting the system")
        self._reporting = contextlib.ExitStack()

    def __enter__(self) -> Self:
        if self._console.is_terminal:
            self._live = Live(Spinner("dots", "opening the bus"), console=self._console, transient=True)
            self._live.start()
        elif not self._is_detached:
            self._reporting.enter_context(progress.report_waits())
            self._reporting.enter_context(self._wait)
        return self

    def __exit__(self, *_: object) -> None:
        self._end_live()

    def on_change(self, status: SystemStatus) -> None:
        """Called when a process has changed its state."""
        self._wait.update(status.describe_pending())
        if self._live is not None:
            ready = sum(process.state == "running" for process in status.processes)
            spinner = Spinner("dots", f"{ready} of {len(status.processes)} processes ready")
            self._live.update(Group(render_table(status), spinner))
        for process in status.processes:
            if self._states.get(process.name) != process.state:
                self._states[process.name] = process.state
                if self._live is None and (process.state != "stopped" or self._is_up):
                    self._print_state(process.name, process.state, process.reason if process.state == "waiting" else "")

    def on_started(self, status: SystemStatus) -> None:
        """Called when all processes are ready or have failed."""
        self._end_live()
        self._is_up = True
        self._started(status)
        if not self._is_detached:
            self._console.print("the system runs until Ctrl-C or `sixfold down`", highlight=False)

    def on_stopping(self) -> None:
        """Called when the system is asked to stop."""
        self._end_live()
        self._is_up = True
        self._console.print("stopping; press Ctrl-C again to stop immediately")

    def _print_state(self, name: str, state: str, reason: str) -> None:
        tail = f": {escape(reason)}" if reason else ""
        self._console.print(f"{escape(name)} {state}{tail}", highlight=False, soft_wrap=True)

    def _end_live(self) -> None:
        self._reporting.close()
        if self._live is not None:
            self._live.stop()
            self._live = None


START_LOCK = "up.lock"
_STDERR = 2
_HEAD = b"what `sixfold up --detach` says:\n"


def up(
    ctx: typer.Context,
    port: Annotated[
        int, typer.Option("--port", min=0, max=65535, help="Port of the gateway; 0 for any free port.")
    ] = plan.PORT,
    host: Annotated[
        str, typer.Option("--host", help="Address of the gateway. Beyond loopback it serves TLS.")
    ] = plan.HOST,
    tls: Annotated[
        str | None,
        typer.Option(
            "--tls",
            help="auto: TLS beyond loopback or with a certificate. on: always. proxy: never; a proxy terminates it.",
            show_default="auto",
        ),
    ] = None,
    tls_cert: Annotated[
        str | None,
        typer.Option(
            "--tls-cert",
            help="PEM file with the gateway's certificate chain. It is reloaded.",
            show_default="generated",
        ),
    ] = None,
    tls_key: Annotated[str | None, typer.Option("--tls-key", help="PEM file with the key of --tls-cert.")] = None,
    gateways: Annotated[
        int,
        typer.Option(
            "--gateways", min=1, help="Number of gateway processes that share the port, to use more CPU cores."
        ),
    ] = 1,
    without: Annotated[
        list[str] | None, typer.Option("--without", help="Do not start this process, service or function. Repeatable.")
    ] = None,
    only: base.OnlyOption = None,
    shared_process: base.SharedProcessOption = False,
    detach: Annotated[
        bool, typer.Option("--detach", help="Return when the system is running; stop it with `down`.")
    ] = False,
    dashboard: Annotated[
        bool, typer.Option("--dashboard", help="Open the dashboard as the operator when the system is running.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the processes without starting them.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Start the whole system. Stop it with Ctrl-C or `sixfold down`.

    Example:  sixfold up --bus kafka://127.0.0.1:9092 --port 6480
    """
    cli_settings = base.get_settings(ctx)
    settings = plan.Settings(
        data_dir=cli_settings.data_dir,
        bus_url=cli_settings.bus_url,
        host=host,
        port=port,
        tls=tls_settings.read({"tls": tls, "tls-cert": tls_cert, "tls-key": tls_key}),
        gateways=gateways,
        without=tuple(without or ()),
        only=_add_embedded_registry(cli_settings.only),
        apps=tuple(_to_absolute(app) for app in cli_settings.apps),
        shared_process=shared_process,
        started_ms=cli_settings.started_ms,
    )
    if shared_process and not settings.apps:
        raise UsageError("--shared-process is for the functions of --app, and none is given; add --app, or omit it")
    if dashboard and plan.GATEWAY.name in settings.without:
        raise UsageError("--dashboard needs the gateway; omit --without gateway")
    zones.check(settings.bus_url)
    tls_settings.get_public_url()  # rejects an invalid one here, and not in the gateway
    if dry_run and zones.is_multi_zone() and zones.get_home_url(settings.data_dir):
        settings = plan.adapt_outside_home(settings, capability.discover())
    server = None
    if not dry_run:
        formats.require_readable(settings.data_dir, settings.bus_url, load_catalog(only=settings.only))
        settings.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        if detach:
            _detach(settings, as_json=as_json, dashboard=dashboard)
        zones.prepare()
        server = supervisor.start_fork_server(settings)  # before a user's apps are imported
    with contextlib.redirect_stdout(sys.stderr):  # what an app prints at its import must not mix with our JSON
        catalog = base.load_catalog(dataclasses.replace(cli_settings, only=settings.only))
    if catalog.user_functions:
        _ = catalog.registry  # rejects their event classes here, and not in each process
        user_code.load_topology(cli_settings.apps)  # the same for a missing ordering=
    if dry_run:
        # Only the bus tells which storage nodes a zone has.
        unknown = [name for name, service in catalog.services.items() if service.current and zones.is_multi_zone()]
        own_functions = plan.list_consuming_functions(catalog.user_functions)
        specs = plan.plan(catalog.capabilities, settings, dict.fromkeys(unknown, ()), own_functions)
        view = table(specs, {"Process": "name", "Stage": "stage", "Command": lambda spec: " ".join(spec.command)})
        Result(specs, view).print(as_json=as_json)
        return
    if not detach:
        _print_warnings(settings)
    base.serve(
        _run_system(settings, catalog, server, as_json=as_json or detach, is_detached=detach, dashboard=dashboard)
    )


def _add_embedded_registry(only: tuple[str, ...]) -> tuple[str, ...]:
    """Adds the schema registry to the capabilities of `--only`, if the system's processes are told to use it."""
    if only and registry_settings.EMBEDDED in registry_settings.from_environment(os.environ).urls:
        return tuple(dict.fromkeys((*only, "schema_registry")))
    return only


def _print_warnings(settings: plan.Settings) -> None:
    if not extras.is_installed("services"):
        hint = f"Only the gateway and your functions start. To add the services: {extras.install_command('services')}"
        output.print_note(hint)
    if zones.is_multi_zone() and zones.get_home_url(settings.data_dir):
        settings = plan.adapt_outside_home(settings, capability.discover())
    capabilities = load_catalog(only=settings.only).capabilities
    if warning := capability.format_platform_warning(capabilities):
        output.errors.print(f"[yellow]Not available[/yellow]: {escape(warning)}", soft_wrap=True, highlight=False)
        capabilities = tuple(provider for provider in capabilities if not provider.needs_linux)
    for message in capability.list_security_warnings(capabilities):
        output.errors.print(f"[yellow]Not protected[/yellow]: {escape(message)}", soft_wrap=True, highlight=False)


async def _run_system(
    settings: plan.Settings,
    catalog: Catalog,
    server: spawn.ForkServer | None,
    *,
    as_json: bool,
    is_detached: bool,
    dashboard: bool,
) -> None:
    logs.to_file(settings.data_dir / logs.DIRECTORY / f"{control.SYSTEM}.log", process=control.SYSTEM)

    def on_started(status: SystemStatus) -> None:
        if as_json:
            output.print_json(status)
        else:
            print_summary(status, settings)
        if dashboard and not is_detached:  # in a thread, because some browsers return only when they are closed
            threading.Thread(target=_open_dashboard, args=(settings.data_dir, as_json), daemon=True).start()

    with StartupProgress(output.errors, started=on_started, is_detached=is_detached) as watch:
        system_supervisor = supervisor.SystemSupervisor(settings, catalog, status_listener=watch, first=server)
        loop = asyncio.get_running_loop()

        def on_stop_signal() -> None:
            if system_supervisor.stopping.is_set():
                system_supervisor.kill()
                output.errors.print("stopping immediately")
            system_supervisor.stopping.set()

        for signal_number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(signal_number, on_stop_signal)
        await system_supervisor.run()


def _open_dashboard(data_dir: Path, as_json: bool) -> None:
    """Runs `sixfold dashboard`, which prints a sign-in link and opens it, or prints why it cannot."""
    command = [sys.executable, "-P", "-m", "sixfold", "--data-dir", str(data_dir), "dashboard", "--operator"]
    if as_json:
        command.append("--json")
    sys.stdout.flush()
    subprocess.run(command, stdin=subprocess.DEVNULL, check=False)


def print_summary(status: SystemStatus, settings: plan.Settings) -> None:
    """Prints the running processes, the gateway's address and the next steps."""
    not_running = [process for process in status.processes if process.state != "running"]
    data_dir = Path(status.data_dir)
    table = Table.grid(padding=(0, 2))
    table.add_row("App", escape(", ".join(settings.apps)) or "none; for your own functions, give --app or SIXFOLD_APP")
    table.add_row("Gateway", status.gateway_url)
    if bundle := trust.find_bundle(status.gateway_url, data_dir):
        table.add_row("TLS", escape(f"AWS_CA_BUNDLE={bundle}; for other machines: sixfold tls ca"))
    table.add_row("Bus", escape(status.bus_url))
    table.add_row("Data", escape(str(data_dir)))
    table.add_row("Credential", escape(str(data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)))
    table.add_row("Logs", escape(str(data_dir / logs.DIRECTORY)))
    table.add_row("Next", "sixfold status · sixfold functions list · sixfold logs · sixfold down")
    ready = len(status.processes) - len(not_running)
    output.console.print(f"[bold green]Sixfold is up[/bold green]: {ready} of {len(status.processes)} processes ready.")
    output.console.print(table)
    for process in not_running:
        output.errors.print(
            f"[yellow]{escape(process.name)} is {process.state}[/yellow]: "
            f"{escape(process.reason or 'it is not ready yet')}; see {escape(process.log)}",
            soft_wrap=True,
            highlight=False,
        )


def _to_absolute(app: str) -> str:
    """Makes the path of a file absolute. The name of a module is not changed."""
    module_path, colon, attribute = app.partition(":")
    return f"{Path(module_path).absolute()}{colon}{attribute}" if module_path.endswith(".py") else app


def ensure_running(ctx: typer.Context) -> None:
    """Runs `sixfold up --detach` unless the system is running. Waits for another start. Raises `typer.Exit`."""
    settings = base.get_settings(ctx)
    lock = _acquire_start_lock(settings.data_dir)
    try:
        if base.find_running_system(ctx) is not None:
            return
        location_args = ("--data-dir", str(settings.data_dir), "--bus", settings.bus_url)
        apps = [arg for app in settings.apps for arg in ("--app", app)]
        command = (sys.executable, "-P", "-m", "sixfold", *location_args, *apps, "up", "--detach", "--json")
        environment = startup_values.add(os.environ, {startup_values.Key.START_LOCK_FD: str(lock.descriptor)})
        result = subprocess.run(
            command, stdout=subprocess.DEVNULL, env=environment, pass_fds=[lock.descriptor], check=False
        )
    finally:
        lock.release()
    if result.returncode:
        raise typer.Exit(result.returncode)
    output.errors.print("started the system; stop it with: sixfold down")


def _acquire_start_lock(data_dir: Path) -> FileLock:
    """Waits until no other command starts the system in the background, unless the parent has passed the lock."""
    lock = FileLock(data_dir / control.DIRECTORY / START_LOCK)
    if descriptor := startup_values.pop(os.environ, startup_values.Key.START_LOCK_FD):
        lock.descriptor = int(descriptor)
        return lock
    data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    with progress.report_waits(), Wait("waiting for another command that starts the system"):
        lock.acquire(wait=True)
    return lock


def _detach(settings: plan.Settings, *, as_json: bool, dashboard: bool) -> None:
    """Forks, so that the system runs in the background. Returns only in the child, which has its own session.

    The child must print the system's status as one line of JSON. The parent waits for that line, shows it, and exits.
    If the child ends before it prints the line, the parent shows the child's error. The exit code is also 1 if one of
    the user's functions fails to start; the system then continues to run, and restarts it.
    """
    lock = _acquire_start_lock(settings.data_dir)  # also protects the log, which has the child's error
    log = settings.data_dir / logs.DIRECTORY / "up.log"
    log.parent.mkdir(exist_ok=True, mode=0o700)
    log_descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    os.write(log_descriptor, _HEAD)  # if the disk is full, the system's output could not be written either
    read_fd, write_fd = os.pipe()
    if not (child := os.fork()):
        os.setsid()
        os.dup2(write_fd, 1)
        os.dup2(log_descriptor, _STDERR)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        # The caller of this command may wait until its pipes are closed.
        for descriptor in platform.open_descriptors():
            if descriptor > _STDERR:
                with contextlib.suppress(OSError):  # it is not open
                    os.close(descriptor)
        # It is None if the caller had closed its own.
        sys.stderr = sys.stderr or os.fdopen(_STDERR, "w", buffering=1, closefd=False)
        output.reset_error_console()
        return
    os.close(write_fd)
    os.close(log_descriptor)
    _print_warnings(settings)
    wait = Wait(
        "starting the system",
        lambda: control.describe_pending(settings.data_dir) or "loading the code and opening the bus",
    )
    with os.fdopen(read_fd, "rb") as pipe, progress.report_waits(), wait:
        line = pipe.readline()
    if not line:
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        text = log.read_text().removeprefix(_HEAD.decode()).strip()
        text = text or f"the system ended with exit code {code}"
        lock.release()
        output.print_note(text)
        raise typer.Exit(code if code > 0 else 1)
    lock.release()
    status = msgspec.json.decode(line, type=SystemStatus)
    Result(status, render_table(status)).print(as_json=as_json)
    if not as_json:
        print_summary(status, settings)
    if dashboard:
        _open_dashboard(settings.data_dir, as_json)
    own_functions = [process for process in status.processes if process.name.startswith(f"{plan.FUNCTIONS}.")]
    raise typer.Exit(int(any(process.state in ("starting", "waiting") for process in own_functions)))
