"""`sixfold generate …`: writes a function for a topic, Kafka ACLs, objects of Kubernetes, or AsyncAPI."""

from __future__ import annotations

import contextlib
import difflib
import enum
import functools
import importlib.metadata
import itertools
import json
import os
import sys
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
import yaml
from rich.markup import escape

from sixfold import encryption, user_code
from sixfold.bus import Record, binding
from sixfold.catalog import Catalog
from sixfold.cli import base, output, schema, topics
from sixfold.cli.command import Result, Verbatim, command
from sixfold.declaration.topology import Topology
from sixfold.errors import UsageError
from sixfold.generate import asyncapi as asyncapi_document
from sixfold.generate import keda, release_controller, topic_module
from sixfold.generate.kafka_acls import PRINCIPAL, Grant, list_required_grants, to_commands, to_strimzi
from sixfold.operations.search.scan import Budget
from sixfold.operations.search.topic import Query, TopicSearch
from sixfold.process import Process
from sixfold.schema_registry import NotRegisteredError, SchemaUnavailableError, UnusableSchemaError
from sixfold.schema_registry.resolver import SchemaResolver
from sixfold.schema_registry.settings import RegistrySettings
from sixfold_events import DecodeError


class Format(enum.Enum):
    """Output format of ACLs."""

    COMMANDS = "commands"
    JSON = "json"
    STRIMZI = "strimzi"


@command()
def acl(
    ctx: typer.Context,
    functions: Annotated[
        list[str] | None,
        typer.Argument(metavar="[FUNCTION]…", help="Functions; by default all of --app, or all installed."),
    ] = None,
    template: Annotated[
        str, typer.Option("--principal-template", help="Principal of a function; {function} is its name.")
    ] = PRINCIPAL,
    output_format: Annotated[Format, typer.Option("--format", help="Output format.")] = Format.COMMANDS,
    config: Annotated[
        str, typer.Option("--command-config", help="For commands: file with the administrator's credentials.")
    ] = "",
    cluster: Annotated[str, typer.Option("--cluster", help="For strimzi: name of the Kafka resource.")] = "kafka",
    has_server: Annotated[
        bool, typer.Option("--run-port", help="Add what `run --port` reads for probes, metrics and the dashboard.")
    ] = False,
) -> Result:
    """Print the minimal Kafka ACLs of functions.

    Example:  sixfold generate acls pipeline.source --format json
    """
    catalog = base.get_catalog(ctx)
    selected = [catalog.function(name) for name in functions or ()] or base.select_functions(ctx)
    if not template.startswith("User:"):
        raise UsageError(f"--principal-template {template!r}: expected a text that starts with User:")
    names = [spec.name for spec in catalog.topics]
    keys = encryption.get_key_topics()
    # An installed function and one of the user never await each other, so they are in separate topologies.
    installed = Topology(Catalog(catalog.capabilities).functions.values())
    application = user_code.load_topology(base.get_settings(ctx).apps)
    acl_grants: list[Grant] = []
    for function in selected:
        topology = application if function.name in application.functions else installed
        acl_grants += list_required_grants(
            function, names, template=template, key_topics=keys, topology=topology, has_server=has_server
        )
    acl_grants = list(dict.fromkeys(acl_grants))
    if output_format is Format.JSON:
        text = f"{msgspec.json.encode(acl_grants).decode()}\n"
    elif output_format is Format.STRIMZI:
        text = yaml.safe_dump_all(to_strimzi(acl_grants, cluster=cluster), sort_keys=False)
    else:
        bus_url = base.get_settings(ctx).bus_url
        bootstrap = bus_url.removeprefix("kafka://") if bus_url.startswith("kafka://") else "$KAFKA"
        text = "".join(f"{line}\n" for line in to_commands(acl_grants, bootstrap=bootstrap, config=config))
    return Result(acl_grants, Verbatim(text))


@command()
def scaled_object(
    ctx: typer.Context,
    deployment: Annotated[str, typer.Argument(help="Name of the Deployment that runs the functions of --app.")],
    lag_per_pod: Annotated[
        int, typer.Option("--lag-per-pod", min=1, help="Unhandled events of a function and topic for each pod.")
    ] = 1000,
    replicas_max: Annotated[int, typer.Option("--replicas-max", min=1, help="Maximum number of pods.")] = 6,
    authentication: Annotated[
        str | None, typer.Option("--authentication", help="Name of the TriggerAuthentication for a secured cluster.")
    ] = None,
) -> Result:
    """Print the ScaledObject with which KEDA scales your functions by their lag. Does not connect to Kafka.

    Example:  sixfold --app app.py --bus kafka://kafka.kafka.svc:9092 generate keda shop --replicas-max 12
    """
    functions = base.get_catalog(ctx).user_functions
    bus_url = base.get_settings(ctx).bus_url
    if not functions:
        raise UsageError("expected functions, found none; name your code with --app FILE, or set SIXFOLD_APP")
    if not bus_url.startswith("kafka://") or "@" in bus_url:
        raise UsageError("expected --bus kafka://HOST:PORT; name the brokers as KEDA reaches them, without a user")
    document = keda.build_scaled_object(
        functions,
        deployment=deployment,
        bootstrap=bus_url.removeprefix("kafka://").strip("/"),
        lag_per_pod=lag_per_pod,
        replicas_max=replicas_max,
        authentication=authentication,
    )
    return Result(document, Verbatim(_to_yaml(document)))


@command()
def controller(
    ctx: typer.Context,
    image: Annotated[str, typer.Argument(help="An image that has Sixfold with the extra `kubernetes`.")],
) -> Result:
    """Print the objects of the controller that carries out `sixfold release --image` in one namespace.

    Example:  sixfold --bus kafka://kafka.kafka.svc:9092 generate controller registry.example/shop:1
    """
    bus_url = base.get_settings(ctx).bus_url
    if not bus_url.startswith("kafka://"):
        raise UsageError("expected --bus kafka://HOST:PORT; name the brokers as pods reach them")
    documents = release_controller.build_objects(image, bus_url)
    return Result(documents, Verbatim("---\n".join(map(_to_yaml, documents))))


def asyncapi(
    ctx: typer.Context,
    as_yaml: Annotated[bool, typer.Option("--yaml/--json", help="Output format.")] = True,
    title: Annotated[str, typer.Option("--title", help="Title of the document.")] = "Sixfold",
    version: Annotated[
        str | None, typer.Option("--version", help="Version of your API.", show_default="Sixfold's version")
    ] = None,
    check: Annotated[
        Path | None, typer.Option("--check", help="Compare with this file instead; exit code 1 if it differs.")
    ] = None,
    registry: schema.RegistryOption = None,
) -> None:
    """Print the AsyncAPI 3.0 document of the functions of --app, or of all installed functions.

    Example:  sixfold generate asyncapi --check asyncapi.yaml
    """
    catalog = base.get_catalog(ctx)
    functions = base.select_functions(ctx)
    bus_url = base.get_settings(ctx).bus_url
    document = asyncapi_document.build_document(
        functions,
        catalog.topics,
        title=title,
        version=version or importlib.metadata.version("sixfold"),
        brokers=bus_url.removeprefix("kafka://").split(",") if bus_url.startswith("kafka://") else (),
        registry=schema.resolve_registry_settings(os.environ, registry),
    )
    if check is None:
        sys.stdout.write(_to_yaml(document) if as_yaml else json.dumps(document, indent=2) + "\n")
        return
    stored_lines = _to_yaml(_read_document(check)).splitlines(keepends=True)
    lines = _to_yaml(document).splitlines(keepends=True)
    if stored_lines != lines:
        sys.stdout.writelines(difflib.unified_diff(stored_lines, lines, str(check), "now"))
        raise typer.Exit(1)


SAMPLES_MAX = 1_000
"""Records that `sixfold generate function` reads."""


def write_function(
    ctx: typer.Context,
    topic: Annotated[str, typer.Argument(help="Name of a topic; `sixfold topics list` lists them.")],
    file: Annotated[
        Path | None, typer.Option("--output", "-o", help="Write to this file, which must not exist.")
    ] = None,
    registry: schema.RegistryOption = None,
) -> None:
    """Write a function for an existing topic, with an event class made from its Avro schema or its JSON records.

    To create a project, use `sixfold init`.

    Example:  sixfold generate function orders --output app.py
    """
    if file is not None and file.exists():
        raise UsageError(f"{file} exists already; name a new file")
    source, problem, warnings = base.run(
        _generate_module(ctx, topic, schema.resolve_registry_settings(os.environ, registry))
    )
    if file is not None:
        file.write_text(source)
    for warning in warnings:
        output.print_note(f"warning: {warning}")
    if problem:
        advice = "write it to a file with --output, and correct it" if file is None else f"correct it in {file}"
        raise UsageError(f"the generated class cannot read {topic}: {problem}; {advice}")
    if file is None:
        sys.stdout.write(source)
    else:
        output.console.print(f"wrote {escape(str(file))}; run it with `sixfold run {escape(str(file))}`")


async def _generate_module(ctx: typer.Context, topic: str, settings: RegistrySettings) -> topic_module.Module:
    registered = await _fetch_schemas(ctx, topic, settings) if settings.urls else {}
    records = []
    async with base.process(ctx) as process, contextlib.AsyncExitStack() as stack:
        if "value" not in registered or await process.require_bus().topics([topic]):
            records = await _read_samples(process, topic)
        resolver = SchemaResolver(process, settings)
        stack.push_async_callback(resolver.close)
        for record, read in itertools.product(records, (topic_module.read_key, topic_module.read_value)):
            try:
                await resolver.decode_with_lookup(functools.partial(read, record, process.registry))
            except (DecodeError, SchemaUnavailableError) as error:  # `generate` reports the others
                if isinstance(error, UnusableSchemaError) and read is topic_module.read_value:
                    raise UsageError(f"cannot generate a class for {topic}: {error}") from error
        process.registry.checked_rules = None  # nothing is looked up from here on
        return topic_module.generate(topic, records, process.registry, registered)


async def _fetch_schemas(ctx: typer.Context, topic: str, settings: RegistrySettings) -> dict[str, Any]:
    """Returns the latest Avro schemas of the topic's `key` and `value`, as far as they are registered."""
    schemas = {}
    async with schema.open_client(ctx, settings) as client:
        for part in ("key", "value"):
            with contextlib.suppress(NotRegisteredError, UnusableSchemaError):
                schemas[part] = (await client.version(f"{topic}-{part}")).schema
    return schemas


async def _read_samples(process: Process, topic: str) -> list[Record]:
    event_bus = process.require_bus()
    await topics.list_partitions(event_bus, topic)
    search = TopicSearch(process, (await event_bus.topics([topic]))[topic], Query(), Budget(process.clock))
    await search.plan()
    return [binding.verify(record) async for record in search.stream(SAMPLES_MAX)]


def _to_yaml(document: Any) -> str:
    return yaml.dump(document, Dumper=_NoAliasDumper, sort_keys=False, allow_unicode=True, width=100)


class _NoAliasDumper(yaml.SafeDumper):
    """A YAML dumper that writes repeated values in full. Anchors and aliases would be harder to read."""

    def ignore_aliases(self, data: Any) -> bool:
        return True


def _read_document(path: Path) -> Any:
    try:
        return yaml.safe_load(base.read_input(path))  # JSON is valid YAML
    except yaml.YAMLError as error:
        raise UsageError(f"{path} is neither YAML nor JSON: {error}") from error
