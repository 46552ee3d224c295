"""`sixfold schemas`: checks, freezes, compares and registers the schemas of event types."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer
from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Table

from sixfold import bus, errors
from sixfold.bus import binding
from sixfold.catalog import SCHEMAS, Catalog, load_catalog
from sixfold.cli import base, output
from sixfold.cli.command import Result, command, styled, table
from sixfold.errors import UsageError
from sixfold.process import Process
from sixfold.schema_registry import registration, resolver
from sixfold.schema_registry.registration import RegistrationStep
from sixfold.schema_registry.settings import (
    RegistrySettings,
    SubjectStrategy,
    format_subject_name,
    from_environment,
    with_url,
)
from sixfold_events import DecodeError, Event, EventDefinitionError
from sixfold_events.formats import avro, canonical, compatibility, field_rules
from sixfold_events.formats.compatibility import Level

if TYPE_CHECKING:
    from sixfold.schema_registry.client import RegistryClient

# Shared by the schema commands: selected classes and directory, and the registry's client.

DirectoryOption = Annotated[
    Path | None,
    typer.Option(
        "--directory", help="Directory of the frozen schemas.", show_default="schemas/ beside your app, or Sixfold's"
    ),
]
RegistryOption = Annotated[
    str | None,
    typer.Option(
        "--registry",
        help="URL of a schema registry, or embedded: for that of the running gateway.",
        show_default="SIXFOLD_REGISTRY_URL",
    ),
]


def select_classes(ctx: typer.Context, directory: Path | None) -> tuple[Path, list[type[Event]]]:
    """Returns the directory with the saved ("frozen") schemas, and the event classes whose schemas belong there.

    These are the classes of `--app`, or all classes if that option is not set. A class that writes JSON has an Avro
    schema too, which describes its fields. A class is omitted with a warning if Avro has no type for a field.
    """
    base.select_functions(ctx)  # without the services, Sixfold's own frozen schemas have no classes
    catalog = base.get_catalog(ctx)
    classes = [cls for cls in catalog.event_classes if _is_described(cls)]
    if catalog.user_functions or catalog.client_events:
        installed = set(load_catalog().events.values())
        classes = [cls for cls in classes if cls not in installed]
    for name in sorted({cls.__event__.type for cls in classes}):
        _check_one_schema(name, [cls for cls in classes if cls.__event__.type == name])
    return directory or _get_default_directory(ctx), classes


def _check_one_schema(event_type: str, classes: list[type[Event]]) -> None:
    """Raises UsageError if the classes of a type differ. They would share one directory of frozen schemas."""
    if any(avro.build_schema(cls) != avro.build_schema(classes[0]) for cls in classes[1:]):
        raise errors.ambiguous_type_error(event_type, [cls.__event__.topic for cls in classes])


def _get_default_directory(ctx: typer.Context) -> Path:
    """Returns `schemas` beside the first app, or the directory of Sixfold's own schemas if there is no app."""
    if not base.get_settings(ctx).apps:
        return SCHEMAS
    module_path = base.get_settings(ctx).apps[0].partition(":")[0]
    return (Path(module_path).absolute().parent if module_path.endswith(".py") else Path.cwd()) / "schemas"


def _is_described(cls: type[Event]) -> bool:
    try:
        avro.build_schema(cls)
    except EventDefinitionError as error:
        if cls.__event__.format == "avro":
            raise
        output.errors.print(f"{cls.__event__.type} is not checked: {error}", markup=False, soft_wrap=True)
        return False
    return True


def resolve_registry_settings(environ: Mapping[str, str], url: str | None) -> RegistrySettings:
    """Registry settings from the environment, with `url` if it is given."""
    settings = from_environment(environ)
    return with_url(settings, url) if url else settings


def open_client(ctx: typer.Context, settings: RegistrySettings) -> RegistryClient:
    """Returns a client for the schema registry in `settings`. Use it as an async context manager."""
    from sixfold.schema_registry.client import RegistryClient

    return RegistryClient(settings, data_dir=base.get_settings(ctx).data_dir)


async def resolve_schema_prefix(ctx: typer.Context, cls: type[Event]) -> avro.SchemaIdPrefix | None:
    """Returns the schema id prefix for records of `cls`, with the id that the schema registry gave its schema.

    Returns None if no registry is configured.
    """
    process = Process(
        name="cli", data_dir=base.get_settings(ctx).data_dir, registry=base.get_catalog(ctx).events_only.registry
    )
    async with process.resources:
        return await resolver.get_schema_prefix(process, cls)


async def load_record_schema(process: Process, record: bus.Record) -> None:
    """Loads the schemas that are needed to show `record`. If this fails, the record is shown raw."""
    with contextlib.suppress(DecodeError, errors.TemporaryError):
        await resolver.decode_with_lookup(process, lambda: output.decode_key(record, process.registry))
    if record.value is not None:
        value = record.value
        headers = binding.verify(record).headers
        with contextlib.suppress(DecodeError, errors.TemporaryError):
            await resolver.decode_with_lookup(
                process, lambda: process.registry.decode_any(value, headers, record.topic)
            )


app = typer.Typer(
    help="Check, freeze, compare and register the schemas of event types.",
    epilog="Example:  sixfold schemas check",
    no_args_is_help=True,
)


@command(app)
def check(ctx: typer.Context, directory: DirectoryOption = None) -> Result:
    """Check that all event types are frozen, unchanged and compatible with all versions.

    Exit code 1 if not.

    Example:  sixfold schemas check
    """
    schemas_dir, classes = select_classes(ctx, directory)
    problems = compatibility.check(schemas_dir, classes)
    rows = [{"type": problem.event_type, "path": str(problem.path), "message": problem.message} for problem in problems]
    if not problems:
        return Result(rows, f"{len(classes)} event types are frozen and compatible")
    return Result(
        rows, [styled("[red]{}[/red] {}: {}", row["type"], row["path"], row["message"]) for row in rows], exit_code=1
    )


@command(app)
def freeze(ctx: typer.Context, directory: DirectoryOption = None) -> Result:
    """Write the schemas of all versions that are not frozen yet. Existing files are not changed.

    Example:  sixfold schemas freeze
    """
    schemas_dir, classes = select_classes(ctx, directory)
    written = [str(path) for path in compatibility.freeze(schemas_dir, classes)]
    return Result(written, "\n".join(written) or "nothing new: every version is frozen")


# `sixfold schemas diff`: changes between two schemas, and the compatibility that they break.

_REGISTRY = "registry:"
Reference = Annotated[
    str, typer.Argument(metavar="OLD", help="TYPE, TYPE@VERSION, a file.avsc, or registry:SUBJECT[@VERSION].")
]


class _NamedSchema(NamedTuple):
    """An Avro schema to compare, with its name in the output and its event class, if that is known."""

    name: str
    schema: Any
    cls: type[Event] | None = None
    rules: field_rules.Rules | None = None


@command(app)
async def diff(
    ctx: typer.Context,
    old: Reference,
    new: Annotated[
        str | None,
        typer.Argument(
            metavar="NEW",
            help="As OLD; by default TYPE's code. OLD without @ is then the frozen version before the code's, or else the newest.",
        ),
    ] = None,
    level: Annotated[
        Level | None,
        typer.Option(
            "--level", help="Required compatibility.", show_default="that of the type, else FULL", case_sensitive=False
        ),
    ] = None,
    directory: DirectoryOption = None,
    registry: RegistryOption = None,
) -> Result:
    """Show the changes between two schemas and their compatibility. Exit code 1 if it violates --level.

    Example:  sixfold schemas diff order.placed@1 order.placed
    """
    before, after = await _resolve_pair(ctx, old, new, directory, registry)
    changes = compatibility.diff(before.schema, after.schema)
    json_data = after.cls is not None and after.cls.__event__.format != "avro"
    breaks = {
        "BACKWARD": compatibility.explain_incompatibilities(after.schema, before.schema, as_json=json_data),
        "FORWARD": compatibility.explain_incompatibilities(before.schema, after.schema, as_json=json_data),
    }
    breaks["BACKWARD"] += field_rules.explain_incompatibilities(after.rules, before.rules)
    breaks["FORWARD"] += field_rules.explain_incompatibilities(before.rules, after.rules)
    required_level = level or Level(after.cls.__event__.compatibility if after.cls else "FULL")
    violated = (required_level.backward and breaks["BACKWARD"]) or (required_level.forward and breaks["FORWARD"])
    data = {
        "old": before.name,
        "new": after.name,
        "changes": [change._asdict() for change in changes],
        "breaks": breaks,
        "level": required_level.value,
        "compatible": not violated,
    }
    return Result(data, _render_diff(data), exit_code=1 if violated else 0)


async def _resolve_pair(
    ctx: typer.Context, old: str, new: str | None, directory: Path | None, registry: str | None
) -> tuple[_NamedSchema, _NamedSchema]:
    catalog = base.get_catalog(ctx)
    schemas_dir = directory or _get_default_directory(ctx)
    if new is None:
        name, at, _ = old.partition("@")
        cls = catalog.event(name)
        before = _load_local(catalog, old, schemas_dir) if at else _load_previous(cls, schemas_dir)
        return before, _NamedSchema(name, avro.build_schema(cls), cls, field_rules.describe(cls))
    schemas = []
    for reference in (old, new):
        if reference.startswith(_REGISTRY):
            schemas.append(await _fetch_registered(ctx, reference, registry))
        else:
            schemas.append(_load_local(catalog, reference, schemas_dir))
    return schemas[0], schemas[1]


def _load_previous(cls: type[Event], directory: Path) -> _NamedSchema:
    """Returns the saved schema to compare the event class `cls` with. `sixfold schemas freeze` saves such schemas.

    Takes the newest version in `directory` that is older than the class's version. If there is none, takes the newest.
    """
    declared = cls.__event__
    versions = sorted(int(path.stem[1:]) for path in (directory / declared.type).glob("v*.avsc"))
    if not versions:
        raise UsageError(f"{declared.type} is not frozen in {directory}; run `sixfold schemas freeze` first")
    older = [version for version in versions if version < declared.version] or versions
    return _load_frozen(cls, older[-1], directory)


def _load_frozen(cls: type[Event], version: int, directory: Path) -> _NamedSchema:
    path = directory / cls.__event__.type / f"v{version}.avsc"
    try:
        rules = compatibility.read_rules(path)
    except ValueError as error:
        raise UsageError(f"cannot read {error}; restore it from version control") from error
    return _NamedSchema(f"{cls.__event__.type}@{version}", _read_schema_file(path), cls, rules)


def _load_local(catalog: Catalog, reference: str, directory: Path) -> _NamedSchema:
    path = Path(reference)
    if path.suffix == ".avsc" or path.is_file():
        return _NamedSchema(reference, _read_schema_file(path))
    name, at, version = reference.partition("@")
    cls = catalog.event(name)
    if not at:
        return _NamedSchema(name, avro.build_schema(cls), cls, field_rules.describe(cls))
    if not version.isdecimal():
        raise UsageError(f"{reference}: expected TYPE@VERSION with a number, for example {name}@1")
    return _load_frozen(cls, int(version), directory)


def _read_schema_file(path: Path) -> Any:
    try:
        return canonical.parse(base.read_input(path))
    except ValueError as error:
        raise UsageError(f"{path}: {error}") from error


async def _fetch_registered(ctx: typer.Context, reference: str, registry: str | None) -> _NamedSchema:
    subject, _, version = reference.removeprefix(_REGISTRY).rpartition("@")
    if not subject or not version.isdecimal():
        subject = reference.removeprefix(_REGISTRY)
        version = ""
    settings = resolve_registry_settings(os.environ, registry)
    async with open_client(ctx, settings) as client:
        registered = await client.version(subject, int(version) if version else None)
    return _NamedSchema(f"{_REGISTRY}{subject}@{registered.version}", registered.schema)


def _render_diff(data: dict[str, Any]) -> RenderableType:
    parts: list[RenderableType] = [f"[bold]{escape(data['old'])}[/bold] → [bold]{escape(data['new'])}[/bold]"]
    columns = {"Field": "place", "Change": "what", "Before": "before", "After": "after"}
    parts.append(table(data["changes"], columns) if data["changes"] else "the schemas are identical")
    for direction, reads in (("BACKWARD", "new readers, old data"), ("FORWARD", "old readers, new data")):
        reasons = data["breaks"][direction]
        verdict = "[red]breaks[/red]" if reasons else "[green]holds[/green]"
        parts.append(f"{direction} ({reads}) {verdict}")
        parts += [f"  {escape(reason)}" for reason in reasons]
    if not data["compatible"]:
        parts.append(f"[red]{data['level']} compatibility is required but violated[/red]")
    return Group(*parts)


# `sixfold schemas register`: registers frozen schemas. Without --apply, it prints the plan.

_COLOURS = {"register": "green", "known": "dim", "incompatible": "red"}


@command(app)
async def register(
    ctx: typer.Context,
    types: Annotated[
        list[str] | None,
        typer.Argument(metavar="[TYPE]…", help="Event types; by default all of --app, or all installed."),
    ] = None,
    apply: Annotated[bool, typer.Option("--apply", help="Execute the plan; without it, the plan is printed.")] = False,
    strategy: Annotated[
        SubjectStrategy | None,
        typer.Option("--subjects", help="Naming strategy for subjects.", show_default="SIXFOLD_REGISTRY_SUBJECTS"),
    ] = None,
    directory: DirectoryOption = None,
    registry: RegistryOption = None,
) -> Result:
    """Register all frozen versions in order. If one is incompatible, nothing is registered; exit code 1.

    Example:  sixfold schemas register --registry http://127.0.0.1:8081
    """
    settings = resolve_registry_settings(os.environ, registry)
    strategy = strategy or settings.subjects
    schemas_dir, classes = select_classes(ctx, directory)
    classes = [cls for cls in classes if cls.__event__.format == "avro"]  # the schema of JSON is no Avro schema
    known_types = {cls.__event__.type for cls in classes}
    for name in types or ():
        if name not in known_types:
            raise errors.unknown_name_error(
                "event type", name, known_types, base.get_catalog(ctx).advise_app("`sixfold events list` lists all")
            )
    schemas = registration.read_frozen(
        schemas_dir, [cls for cls in classes if not types or cls.__event__.type in types]
    )
    if not schemas:
        raise errors.UsageError("no frozen schemas to register; run `sixfold schemas freeze` first")
    async with open_client(ctx, settings) as client:
        subjects = [
            format_subject_name(strategy, frozen_schema.topic, frozen_schema.schema) for frozen_schema in schemas
        ]
        steps = registration.plan(schemas, strategy, await registration.fetch_subjects(client, subjects))
        is_incompatible = any(step.action == "incompatible" for step in steps)
        if apply and not is_incompatible:
            steps = await registration.apply(client, steps, schemas)
    return Result(steps, _build_registration_table(steps, apply=apply), exit_code=int(is_incompatible))


def _build_registration_table(steps: list[RegistrationStep], *, apply: bool) -> RenderableType:
    table = Table("Event type", "Version", "Subject", "Id", "")
    for step in steps:
        label = "registered" if apply and step.id is not None and step.action == "register" else step.action
        colour = _COLOURS[step.action]
        identifier = str(step.id) if step.id is not None else ""
        row = (escape(step.type), str(step.version), escape(step.subject), identifier)
        table.add_row(*row, f"[{colour}]{label}[/{colour}]")
    reasons = [f"[red]{escape(step.subject)}[/red] {escape(reason)}" for step in steps for reason in step.reasons]
    pending_count = sum(step.action == "register" for step in steps)
    if reasons:
        return Group(table, *reasons, "nothing was registered")
    if not apply and pending_count:
        return Group(table, f"{pending_count} to register; use --apply to do it")
    return table
