"""The plan of the system: which processes exist, with which commands.

`sixfold up --dry-run` prints it.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold import services
from sixfold.capability import Capability, load_services, resolve
from sixfold.catalog import Catalog, load_catalog, load_functions
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import extras
from sixfold.network.tls import settings as tls_settings
from sixfold.process import Process
from sixfold.services import Service
from sixfold.supervisor import spawn

HOST = "127.0.0.1"
PORT = 6480


async def run_gateway(process: Process, catalog: Catalog | None = None) -> None:
    """Serves the HTTP gateway: APIs, Git, events, health and metrics."""
    await resolve("sixfold.gateway.server:run")(process, catalog=catalog)  # the gateway imports the supervisor


GATEWAY = services.service(name="gateway", options=("host", "port", "number"), settings=tls_settings.OPTIONS)(
    run_gateway
)
FUNCTIONS = "functions"
SHARED = f"{FUNCTIONS}.shared"
"""The process of the user's functions with `sixfold up --shared-process`."""
ALL = "--all"
WITHOUT = "without"
"""Option that follows `ALL`: names of functions that run in other processes, separated by commas."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Options of `sixfold up`."""

    data_dir: Path
    bus_url: str = "embedded:"
    host: str = HOST
    """Address of the gateway."""
    port: int = PORT
    """Port of the gateway; 0 selects a free one."""
    tls: tls_settings.TlsSettings = field(default_factory=tls_settings.TlsSettings)
    gateways: int = 1
    """Number of gateway processes that share the port. Each can use one CPU core."""
    without: tuple[str, ...] = ()
    """Processes, services or functions that are not started here, because they run elsewhere."""
    only: tuple[str, ...] = ()
    """Names of the capabilities to start, with those that they need; empty for all."""
    apps: tuple[str, ...] = ()
    """The user's apps (`module:attribute` or a file) whose functions are also run."""
    shared_process: bool = False
    """Whether the user's functions run in one process, instead of one each."""
    home: bool = True
    """False in a zone other than the home zone; see `adapt_outside_home`."""
    started_ms: int | None = None
    """When the user's command began, in Unix milliseconds."""

    def get_elapsed_ms(self, now_ms: int) -> range:
        """Returns the times from the user's command until `now_ms`."""
        return range(now_ms if self.started_ms is None else self.started_ms, now_ms)


def adapt_outside_home(settings: Settings, capabilities: Iterable[Capability]) -> Settings:
    """Adapts `settings` for a zone that is not the home zone. Only the home zone has the data that is not replicated.

    Capabilities and processes that need this data are left out.
    """
    every_zone = {capability.name: capability for capability in capabilities if capability.in_every_zone}
    selected = [capability.name for capability in load_catalog(only=settings.only).capabilities]
    needed = [
        name
        for name, capability in every_zone.items()
        if extras.is_installed(capability.extra) and any(service.outside_home for service in load_services(capability))
    ]
    only = dict.fromkeys((*(name for name in selected if name in every_zone), *needed))
    without = dict.fromkeys(
        (*settings.without, *(name for capability in every_zone.values() for name in capability.home_only))
    )
    return replace(settings, home=False, only=tuple(only), without=tuple(without))


def list_home_services(capabilities: Iterable[Capability]) -> dict[str, bool]:
    """Returns the services that only the home zone runs, each with whether it must stop when that zone's lease ends."""
    return {
        service.name: service.name not in capability.needs_no_lease
        for capability in capabilities
        for service in load_services(capability)
        if not capability.in_every_zone or service.name in capability.home_only
    }


class ProcessSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A process that the supervisor must run: its name, its command line, and its place in the start order."""

    name: str
    """For example `volume.storage.a1`. Also the name of its log."""
    command: tuple[str, ...]
    stage: int = 0
    """Processes of a lower stage are ready before those of a higher one start; they stop in reverse."""
    listens: bool = False
    """Whether it gets the gateway's listening socket."""
    stops_after: tuple[str, ...] = ()
    """See `Service.stops_after`."""
    functions: tuple[str, ...] = ()
    """The user's functions that it runs."""

    def is_stopped_after(self, other: ProcessSpec) -> bool:
        """Whether `other` must have ended before this process is asked to stop."""
        return matches_any(other.name, self.stops_after)


def plan(
    capabilities: Iterable[Capability],
    settings: Settings,
    current: Mapping[str, Sequence[Mapping[str, str]]] | None = None,
    own_functions: Iterable[str] = (),
    empty_topics: Collection[str] = (),
) -> tuple[ProcessSpec, ...]:
    """Returns the processes that `sixfold up` must run, in the order of their start.

    Some services have instances that come and go. `current` maps the name of such a service to the options of each
    instance that it has now. `own_functions` names the user's functions that consume topics. Services
    without bus access come last, because they need the gateway. A service that waits for one of `empty_topics` is left
    out.
    """
    capabilities = tuple(capabilities)
    services_by_spec = {
        _build_spec(settings, service, options): service
        for capability in capabilities
        for service in load_services(capability)
        if not (service.outside_home and settings.home)
        for options in (current or {}).get(service.name, service.instances)
    }
    specs = [spec for spec, service in services_by_spec.items() if _is_needed(service, settings, empty_topics)]
    if settings.apps or any(load_functions(capability) for capability in capabilities):
        names = [service.name for capability in capabilities for service in load_services(capability)]
        names += [spec.name for spec in services_by_spec]
        others = [prefix for prefix in settings.without if not any(matches(name, prefix) for name in names)]
        left_out = (f"--{WITHOUT}", ",".join(others)) if others else ()
        specs.append(ProcessSpec(name=FUNCTIONS, command=(*run_command(settings, ALL), *left_out)))
    specs += _plan_own_functions(settings, own_functions)
    numbers = range(1, settings.gateways + 1) if settings.gateways > 1 else ()
    for options in [{"number": str(number)} for number in numbers] or [{}]:
        spec = _build_spec(settings, GATEWAY, options | settings.tls.to_options())
        specs.append(msgspec.structs.replace(spec, listens=True))
    selected = [spec for spec in specs if not matches_any(spec.name, settings.without)]
    return tuple(sorted(selected, key=lambda spec: (spec.stage, spec.name)))


def _plan_own_functions(settings: Settings, functions: Iterable[str]) -> list[ProcessSpec]:
    names = [name for name in functions if not matches_any(f"{FUNCTIONS}.{name}", settings.without)]
    if settings.shared_process and names:
        return [ProcessSpec(name=SHARED, command=run_command(settings, *names), functions=tuple(names))]
    return [
        ProcessSpec(name=f"{FUNCTIONS}.{name}", command=run_command(settings, name), functions=(name,))
        for name in names
    ]


def run_command(settings: Settings, *names: str) -> tuple[str, ...]:
    """Returns the command line that runs the functions `names`. The name "--all" runs all installed functions."""
    return (*_build_run_prefix(settings, bus=True), *names)


def list_consuming_functions(functions: Iterable[AnyFunction]) -> list[str]:
    """Returns the names of those functions that consume topics."""
    return [function.name for function in functions if function.topics or function.topic_patterns]


def format_instance_name(service: Service, options: Mapping[str, str]) -> str:
    """Returns the process name of a service's instance: `volume.storage.a1` for the option {"node": "a1"}."""
    return ".".join((service.name, *(options[name] for name in service.options if name in options)))


def _is_needed(service: Service, settings: Settings, empty_topics: Collection[str]) -> bool:
    if service.waits_for in empty_topics:
        return False
    return service.settings_file is None or (settings.data_dir / service.settings_file).exists()


def matches(name: str, prefix: str) -> bool:
    """Whether `name` is `prefix`, or a name below it."""
    return name == prefix or name.startswith(f"{prefix}.")


def matches_any(name: str, prefixes: Iterable[str]) -> bool:
    """Whether `name` is one of `prefixes`, or a name below one."""
    return any(matches(name, prefix) for prefix in prefixes)


def _build_spec(settings: Settings, service: Service, options: Mapping[str, str]) -> ProcessSpec:
    args = [word for option, value in options.items() for word in (f"--{option}", value)]
    program = (*_build_run_prefix(settings, bus=service.bus), service.name)
    if service.outside_home:
        stage = -1
    elif service.starts_last:
        stage = 1
    else:
        stage = 0
    return ProcessSpec(
        name=format_instance_name(service, options),
        command=(*program, *args),
        stage=stage,
        stops_after=service.stops_after,
    )


def _build_run_prefix(settings: Settings, *, bus: bool) -> tuple[str, ...]:
    """Returns the command line `sixfold … run` for a child process. The caller appends a function or service name."""
    command = [*spawn.PYTHON, "sixfold", "--data-dir", str(settings.data_dir)]
    if bus:
        command += ["--bus", settings.bus_url]
        command += [word for app in settings.apps for word in ("--app", app)]
    command.append("run")
    if settings.only:
        command += ["--only", ",".join(settings.only)]
    return tuple(command)


class Command(NamedTuple):
    """The parsed command line of a supervised process: what it runs, and with which global options."""

    data_dir: Path
    bus_url: str | None
    """None for a process without bus access."""
    apps: tuple[str, ...]
    only: tuple[str, ...]
    names: tuple[str, ...]
    """One service, functions, or `ALL`."""
    options: dict[str, str]
    """Options that follow the names, without dashes."""


def parse_command(args: Sequence[str]) -> Command:
    """Parses the command line of a supervised process, as this module builds it. The first word is `--data-dir`."""
    run_index = next(index for index in range(0, len(args), 2) if args[index] == "run")
    before = list(zip(args[:run_index:2], args[1:run_index:2], strict=True))
    global_options = dict(before)
    rest = args[run_index + 1 :]
    only = tuple[str, ...]()
    if rest[0] == "--only":
        only, rest = tuple(rest[1].split(",")), rest[2:]
    names = (rest[0], *itertools.takewhile(lambda word: not word.startswith("--"), rest[1:]))
    rest = rest[len(names) :]
    return Command(
        data_dir=Path(global_options["--data-dir"]),
        bus_url=global_options.get("--bus"),
        apps=tuple(value for option, value in before if option == "--app"),
        only=only,
        names=names,
        options={option.removeprefix("--"): value for option, value in zip(rest[::2], rest[1::2], strict=True)},
    )
