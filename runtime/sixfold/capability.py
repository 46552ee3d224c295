"""`Capability`: what an installed package provides.

Capabilities are found by the entry-point group `sixfold.capabilities`, so third-party packages can add their own. The
runtime imports no capability directly. A `Capability` contains import strings (`module:attribute`) instead of objects.
Finding all capabilities is therefore cheap, and a process imports only what it runs.
"""

from __future__ import annotations

import functools
import importlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Literal

from sixfold import errors
from sixfold.machine import platform
from sixfold.services import Service

GROUP = "sixfold.capabilities"


class CapabilityError(errors.SixfoldError):
    """A capability names something that cannot be imported, or two capabilities conflict."""


class FormatError(errors.SixfoldError):
    """Another version of Sixfold wrote data that this version cannot read."""


@dataclass(frozen=True, kw_only=True)
class Format:
    """A format of stored data, with the versions of it that this release of Sixfold can read.

    `sixfold up` rejects a data directory that contains any other version.
    """

    name: str
    summary: str
    version: int
    """The newest version that is written. Raise it with every change that the release before cannot read."""
    oldest: int | None = None
    """The oldest version that can be read; by default `version`."""
    probe: str | None = None
    """`module:attribute` of `def versions(data_dir: Path) -> Iterable[tuple[str, int]]`, which yields places and the
    versions in them. It changes nothing, and raises FormatError for data of another version that has no number."""
    path: str = ""
    """A path in the data directory. The probe is called only if it exists."""
    is_outside: bool = False
    """Whether the probe reads outside the data directory. Then only `sixfold doctor --upgrade` calls it."""


@dataclass(frozen=True)
class Store:
    """A place where data accumulates, and the rule that limits its size. `sixfold doctor` shows both."""

    kind: Literal["directory", "topic", "table"]
    pattern: str
    """A path in the data directory, a topic's name, or `<function>/<table>`. `*` stands for a part of one name."""
    rule: str
    grows: bool = False
    """Whether it keeps growing while the system is used, until an operator acts."""


WorkStatus = Literal[
    "no writes",
    "halted",
    "gone",
    "stalled",
    "blocked",
    "failing",
    "stuck",
    "dead letters",
    "failed",
    "unknown",
    "stopped",
    "degraded",
    "skipping",
    "waiting",
    "paused",
    "",
]
"""What a problem means for work, the most urgent first. Empty for a problem of the set-up."""


@dataclass(frozen=True)
class Problem:
    """Something that a check has found, and how to fix it.

    `sixfold doctor` shows all problems. The overview and `sixfold status` show those of `Capability.work_checks` that
    have a `status`. Such a problem also needs a `subject` and a `consequence`.
    """

    description: str
    fix: str
    is_warning: bool = False
    """Whether the system works in spite of it."""
    _: KW_ONLY
    status: WorkStatus = ""
    subject: str = ""
    """The name of the function, volume, pipeline or other thing that has the problem."""
    consequence: str = ""
    """What happens if nobody acts."""
    since_ms: int | None = None
    """Since when its oldest work waits, or else when it began, in Unix milliseconds; None if that is unknown."""
    count: int | None = None
    """The number of events, dead letters or runs that it affects."""
    panel: str = ""
    """With `query`, its page in the dashboard."""
    query: Mapping[str, str] = field(default_factory=dict, hash=False)

    @property
    def is_failure(self) -> bool:
        """Whether work fails, and does not only wait. Such a problem is shown in red."""
        return not self.is_warning or self.status in ("blocked", "failing", "dead letters", "failed")

    @classmethod
    def from_error(cls, error: object, *, is_warning: bool = False) -> Problem:
        """Creates a problem from an error message. The last clause or sentence of the message is the suggested fix."""
        text = str(error)
        parts = re.fullmatch(r"(.+)[;.] (.+)", text, re.DOTALL) or re.fullmatch(r"(.+): (chmod .+)", text)
        description, fix = parts.groups() if parts else (text, "correct this, and run `sixfold doctor` again")
        return cls(description, fix, is_warning)


@dataclass(frozen=True, kw_only=True)
class Capability:
    """What one capability provides: functions, HTTP routes, commands, services, dashboard panels."""

    name: str
    summary: str
    needs: tuple[str, ...] = ()
    """Names of the capabilities that must also run, because this one calls their clients."""
    is_always_loaded: bool = False
    """Whether each zone loads it if its extra is installed, also if `--only` does not name it."""
    extra: str | None = None
    """The extra of Sixfold that installs its dependencies. Without that extra, `load_catalog` leaves it out."""
    client_extra: str | None = None
    """A smaller extra that is enough for its `command_groups` and `applications`, if it can run elsewhere."""
    handlers: str | None = None
    """The module that declares its functions and services, with `@function` and `@service`."""
    build_function: str | None = None
    """`module:attribute` of `def build_function(functions: Sequence[AnyFunction]) -> AnyFunction`: a function that calls
    the others, also the user's. `sixfold run --all` runs it."""
    run_with_functions: str | None = None
    """`module:attribute` of `async def run(process: Process, functions: Sequence[AnyFunction]) -> None`, which calls
    them too. `sixfold run --all` runs it beside its workers. It returns after `process.stopping` is set."""
    events: tuple[str, ...] = ()
    """Modules that contain its `Event` classes, in sixfold_events or its own package."""
    topics: str | None = None
    """`module:attribute` of a sequence of `TopicSpec`, for topics with settings other than the defaults."""
    routes: str | None = None
    """`module:attribute` of `def routes(gateway: sixfold.gateway.Gateway) -> Sequence[sixfold.gateway.Route]`."""
    aws_protocols: str | None = None
    """`module:attribute` of a class that implements `sixfold.gateway.aws_protocols.Protocols`. Each gateway uses it, for
    the AWS services of all capabilities."""
    commands: str | None = None
    """`module:attribute` of a typer.Typer, mounted as `sixfold <name> …`."""
    command_groups: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    """Further commands by name: (`module:attribute` of a typer.Typer or of a single command, summary).

    A name of two words, such as `iam roles`, belongs to the group of a capability that has no `commands`.
    """
    panels: tuple[str, ...] = ()
    """`module:attribute` of each `sixfold.dashboard.panel.Panel`."""
    field_keys: str | None = None
    """`module:attribute` of `async def open_keys(process: Process) -> sixfold.encryption.FieldKeys`, the keys for
    encrypted fields."""
    field_topics: tuple[str, str] | None = None
    """Two topics: the one where processes request the keys for encrypted fields, and the one for the replies. Every
    process with encrypted fields needs access to both."""
    applications: str | None = None
    """`module:attribute` of `async def list_applications(process: Process) -> Sequence[sixfold.released.Application]`:
    the functions and event types that commands and the gateway know without `--app`."""
    security_warning: str | None = None
    """`module:attribute` of `def unprotected() -> str`: a warning about missing security features of this machine, with
    the fix; empty if there are none. `sixfold up` prints it at the start."""
    after_stop: str | None = None
    """`module:attribute` of `async def clean_up(data_dir: Path) -> None`, which `sixfold up` calls when all its
    processes have stopped."""
    needs_linux: bool = False
    """Whether its work needs Linux. On other systems, `sixfold up` and `sixfold doctor` warn about it."""
    checks: Mapping[str, str] = field(default_factory=dict)
    """Checks of `sixfold doctor` by name: `module:attribute` of `def problems(data_dir: Path) -> Iterable[Problem]`. A
    check changes nothing, and works whether a system runs or not. An error that it raises counts as a fault."""
    bus_checks: Mapping[str, str] = field(default_factory=dict)
    """Like `checks`, for `async def problems(process: Process) -> AsyncIterator[Problem]`. They are skipped while the bus
    does not run."""
    work_checks: Mapping[str, str] = field(default_factory=dict)
    """Like `bus_checks`, for work that does not succeed. The overview and `sixfold status` show their problems too. They
    must be cheap, because the gateway repeats them every few seconds while somebody looks."""
    deep_checks: Mapping[str, str] = field(default_factory=dict)
    """Like `checks`, for `sixfold doctor --deep`. They read all stored data, and show their progress with a `Wait`."""
    state_files: tuple[str, ...] = ()
    """`module:attribute` of each `sixfold.files.state_file.StateFile`. `sixfold doctor --deep` reads their files."""
    stores: tuple[Store, ...] = ()
    """Its directories, its tables, and its topics that have no retention, each with its bound."""
    garbage: str | None = None
    """`module:attribute` of `async def find_garbage(collection: Collection) -> Garbage`, which says what the capability
    no longer needs. It changes nothing, and raises an error if it is not sure. The types are those of
    `sixfold_functions.shared.stores.garbage_collection`."""
    garbage_collector: str | None = None
    """`module:attribute` of `async def run(process: Process, capabilities: Sequence[Capability]) -> None`, which deletes
    the `garbage` of all capabilities until it is cancelled. A gateway runs it if one of its capabilities has garbage."""
    formats: tuple[Format, ...] = ()
    """Formats of the data that it stores."""
    in_every_zone: bool = False
    """Whether all zones of a system run it. Otherwise only the home zone does, because it needs that zone's disk."""
    home_only: tuple[str, ...] = ()
    """With `in_every_zone`: names of its functions and services that `sixfold up` starts only in the home zone."""
    home_commands: tuple[str, ...] = ()
    """With `in_every_zone`: its commands, or groups of them, that refuse to run outside the home zone."""
    zone_commands: tuple[str, ...] = ()
    """Without `in_every_zone`: those that run in any zone, because they use no file of the home zone."""
    needs_no_lease: tuple[str, ...] = ()
    """Its services that only follow orders. They continue in a home zone that has lost the bus."""
    sync_zone: str | None = None
    """`module:attribute` of `async def sync_zone(process: Process) -> None`. With it, the supervisor of each zone keeps
    the processes of its services equal to their `current`. It calls the function after old processes have ended, and
    before new ones start. `sixfold doctor` shows its error."""
    zone_member: str | None = None
    """`module:attribute` of a class that implements `sixfold.supervisor.zone_role.Member`, for each zone's supervisor."""
    zone_forwarding: str | None = None
    """The module with the ASGI classes `Forwarder`, `ForwardUnserved` and `AcceptForwarded`, by which each zone's
    gateway passes requests on to the home zone."""
    zone_files: str | None = None
    """The module with `protect_changes` and `has_lease`, by which a change of the home zone's files survives its loss."""
    zone_invoke: str | None = None
    """`module:attribute` of `def invoke(run, ctx)`, which runs each command of a capability, unless it needs the home
    zone and this is another."""
    zone_check: str | None = None
    """`module:attribute` of `async def check_zones(process: Process) -> tuple[list[Problem], bool]`, for `sixfold
    doctor`. It also returns whether the home zone is away."""


def format_platform_warning(capabilities: Iterable[Capability]) -> str:
    """Returns a warning that names the capabilities that cannot work on this operating system; empty if all can."""
    names = [capability.name for capability in capabilities if capability.needs_linux]
    if not names or platform.has_procfs():
        return ""
    return f"only Linux can run {', '.join(names)}; to use them, run Sixfold on Linux, or in its container image"


def list_security_warnings(capabilities: Iterable[Capability]) -> list[str]:
    """Returns the `security_warning` of each capability that has one on this machine."""
    warnings = (resolve(capability.security_warning)() for capability in capabilities if capability.security_warning)
    return list(filter(None, warnings))


@functools.cache
def discover() -> tuple[Capability, ...]:
    """All declared capabilities, sorted by name, including those whose extra is not installed.

    Raises CapabilityError if one cannot be loaded or two share a name.
    """
    import importlib.metadata  # slow, and many commands need no capability

    capabilities: dict[str, Capability] = {}
    for entry in sorted(importlib.metadata.entry_points(group=GROUP), key=lambda entry: entry.name):
        try:
            capability = entry.load()
        except Exception as error:
            raise CapabilityError(f"capability {entry.name} ({entry.value}) cannot be loaded: {error}") from error
        if not isinstance(capability, Capability):
            raise CapabilityError(
                f"capability {entry.name}: {entry.value} is a {type(capability).__name__}, expected a Capability"
            )
        if capability.name in capabilities:
            raise CapabilityError(f"two installed packages provide a capability named {capability.name}; uninstall one")
        capabilities[capability.name] = capability
    return tuple(capabilities.values())


def resolve(reference: str) -> Any:
    """Imports the object named by `module:attribute`, or the module if there is no `:attribute`."""
    module_name, _, attribute = reference.partition(":")
    try:
        module = importlib.import_module(module_name)
        return getattr(module, attribute) if attribute else module
    except (ImportError, AttributeError) as error:
        raise CapabilityError(f"{reference} cannot be imported: {error}") from error


def resolve_shared(field_name: str) -> Any:
    """Imports a hook that one capability provides for all, such as `garbage_collector`, even if `--only` omits it."""
    for provider in discover():
        if reference := getattr(provider, field_name):
            return resolve(reference)
    raise CapabilityError(f"expected a capability with `{field_name}`, found none; reinstall Sixfold")


def load_services(capability: Capability) -> tuple[Service, ...]:
    """Imports the capability's handlers, and returns its services in the order of definition."""
    attributes = vars(resolve(capability.handlers)) if capability.handlers else {}
    return tuple({id(value): value for value in attributes.values() if isinstance(value, Service)}.values())
