"""Renders `functions/README.md` from the declarations of the functions and services."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from docs.reference.markdown import HEAD, code_list, table

from sixfold.capability import Capability, load_services
from sixfold.catalog import load_catalog, load_functions
from sixfold.workflows.functions import WorkflowFunction
from sixfold_events import Event
from sixfold_functions.volume.protocol import placement

PACKAGE = Path(__file__).parents[2] / "functions" / "sixfold_functions"
STANDARD_MODULES = {
    "handlers": "The functions and services. Start here.",
    "capability": "Tells the framework where the other modules are, and which files and topics the capability stores.",
    "client": "What programs and other capabilities may import. They import nothing else.",
    "routes": "What the capability adds to the gateway: HTTP routes, AWS APIs and metrics.",
    "panels": "Its pages in the dashboard.",
    "topics": "Settings of its topics.",
    "settings": "Its limits and options.",
    "cli": "Its commands.",
}
"""The top level that all capabilities have in common, in the order of their maps."""

HTTP = "HTTP"
"""The label of an edge that is not a topic."""
CLIENT = "client"
GATEWAY = "gateway"
"""The participants of a flow that have no declaration of their topics."""
INSTANCES = {"volume.storage": placement.NODES}
"""Services whose processes a diagram shows separately."""

INTRODUCTION = """\
# Functions and services

Each capability declares what it runs in its `handlers.py`.

- A **function** (`@function`) handles one event or batch at a time. The framework consumes its topics, retries it and stores its state.
- A **workflow** (`@workflow`) is two functions, which run a process of many steps, such as a [release](../docs/guides/releases.md).
- A **service** (`@service`) is a process with its own loop, because it owns a disk, a port or another program.

Requests over HTTP and SSH go to the gateway, which serves the routes of each capability. IAM and the schema registry have only
routes. To add a capability, see [the guide](../docs/guides/capabilities.md).

Each directory of `sixfold_functions/` is a capability, except `shared/`, which has the code that several of them use. All
capabilities have the same top level. A capability omits the modules that it does not need; a large one is a package."""


class Handler(NamedTuple):
    """What the page shows of a function or a service."""

    name: str
    kind: str
    python_name: str
    summary: str
    reads: list[str]
    writes: list[str]


class Edge(NamedTuple):
    """`source` writes to `topic`, and `target` reads it."""

    source: str
    topic: str
    target: str


class Flow(NamedTuple):
    """A diagram with its text."""

    title: str
    description: str
    edges: tuple[Edge, ...]


FLOWS = (
    Flow(
        "A write to six nodes",
        "The writer ([`run_writer`](sixfold_functions/volume/services/writer.py)) publishes each batch to six partitions of "
        "`volume.redo`, one for each storage node. Each node ([`run_storage`](sixfold_functions/volume/services/storage.py)) "
        "consumes its own partition. A write is durable when four nodes have acknowledged "
        "it. A MySQL primary is the writer of its database's volume, so it sends to `volume.redo` itself. On the embedded "
        "bus, new batches go over Unix sockets instead.",
        (
            Edge(CLIENT, "volume.append", "volume.writer"),
            Edge("volume.writer", "volume.redo", "volume.storage"),
            Edge("volume.storage", "volume.acks", "volume.writer"),
            Edge("volume.storage", "volume.acks", "volume.tracker"),
            Edge("volume.writer", "volume.durable", CLIENT),
        ),
    ),
    Flow(
        "A push to a deployment",
        "`pipeline.advance` and `deploy.step` are state machines; the other functions do the work and report to them. Agents "
        "have no access to the bus, so the gateway relays their commands and reports.",
        (
            Edge(CLIENT, HTTP, GATEWAY),
            Edge(GATEWAY, "git.pushed", "pipeline.source"),
            Edge("pipeline.source", "pipeline.requests", "pipeline.advance"),
            Edge("pipeline.advance", "pipeline.builds", "pipeline.build"),
            Edge("pipeline.build", "pipeline.requests", "pipeline.advance"),
            Edge("pipeline.advance", "pipeline.tasks", "pipeline.task"),
            Edge("pipeline.task", "deploy.requests", "deploy.start"),
            Edge("deploy.start", "deploy.events", "deploy.step"),
            Edge("deploy.step", "deploy.tasks", "deploy.task"),
            Edge("deploy.task", "deploy.events", "deploy.step"),
            Edge("deploy.step", "deploy.commands", GATEWAY),
            Edge(GATEWAY, HTTP, "deploy.agent"),
            Edge("deploy.agent", HTTP, GATEWAY),
            Edge(GATEWAY, "deploy.events", "deploy.step"),
            Edge("deploy.step", "deploy.results", "pipeline.deployed"),
            Edge("pipeline.deployed", "pipeline.requests", "pipeline.advance"),
        ),
    ),
    Flow(
        "A request for a data key",
        "A client with access to the bus sends its request to `kms.serve`. The gateway creates the data key for an HTTP client "
        "itself, and records the call before it responds. Both calls end in the audit trail.",
        (
            Edge(CLIENT, "kms.requests", "kms.serve"),
            Edge("kms.serve", "kms.replies", CLIENT),
            Edge("kms.serve", "kms.audit", "kms.checkpoint"),
            Edge(CLIENT, HTTP, GATEWAY),
            Edge(GATEWAY, "kms.calls", "kms.record-uses"),
            Edge("kms.record-uses", "kms.audit", "kms.checkpoint"),
        ),
    ),
)


def render_page() -> str:
    """The common top level, the flows, and each capability's map, functions and services."""
    handlers: dict[str, Handler] = {}
    sections = []
    for capability in load_catalog().capabilities:
        directory = PACKAGE / ("aws_lambda" if capability.name == "lambda" else capability.name.replace("-", "_"))
        if directory.is_dir():
            own_handlers = list(iter_handlers(capability))
            handlers |= {handler.name: handler for handler in own_handlers}
            sections.append(f"## {capability.name}\n\n{capability.summary}.\n\n{_render_map(directory)}")
            if own_handlers:
                sections.append(_render_handlers(capability, own_handlers))
    top_level = table(("module", "content"), ((f"`{name}.py`", content) for name, content in STANDARD_MODULES.items()))
    diagrams = [render_flow(flow, handlers) for flow in FLOWS]
    return "\n\n".join((HEAD, INTRODUCTION, top_level, *diagrams, *sections))


def iter_handlers(capability: Capability) -> Iterator[Handler]:
    """Yields the capability's functions, then its services."""
    for function in load_functions(capability):
        reads = _list_topics((*function.on, *function.reads))
        writes = _list_topics((*function.emits, *function.replies))
        kind = "function"
        code = function.handler
        if isinstance(function, WorkflowFunction):
            kind = "workflow"
            code = function.workflow.body
        yield Handler(function.name, kind, code.__name__, function.summary, reads, writes)
    for service in load_services(capability):
        reads = list(service.reads)
        writes = list(service.writes)
        yield Handler(service.name, "service", service.run.__name__, service.summary, reads, writes)


def _list_topics(event_types: Iterable[type[Event]]) -> list[str]:
    return list(dict.fromkeys(event_type.__event__.topic for event_type in event_types))


def _render_map(directory: Path) -> str:
    """Lists a capability's standard modules, and then its other packages with the first lines of their docstrings."""
    candidates = (directory / (name + suffix) for name in STANDARD_MODULES for suffix in (".py", "/__init__.py"))
    lines = ["- " + ", ".join(_render_link(path) for path in candidates if path.exists())]
    for path in sorted(directory.glob("*/__init__.py")):
        if path.parent.name not in STANDARD_MODULES:
            docstring = ast.get_docstring(ast.parse(path.read_text())) or ""
            lines.append(f"- {_render_link(path)}: {docstring.splitlines()[0]}")
    return "\n".join(lines)


def _render_link(module: Path) -> str:
    target = module.relative_to(PACKAGE.parent)
    if module.name == "__init__.py":
        return f"[`{module.parent.name}/`]({target.parent}/)"
    return f"[`{module.name}`]({target})"


def _render_handlers(capability: Capability, handlers: Iterable[Handler]) -> str:
    assert capability.handlers is not None
    path = capability.handlers.replace(".", "/") + ".py"
    rows = (
        (
            f"`{handler.name}`",
            f"{handler.kind} [`{handler.python_name}`]({path})",
            handler.summary,
            code_list(handler.reads),
            code_list(handler.writes),
        )
        for handler in handlers
    )
    head = ("name", "code", "what it does", "reads", "writes")
    return table(head, rows)


def render_flow(flow: Flow, handlers: Mapping[str, Handler]) -> str:
    """Renders a flow as a Mermaid diagram. Raises ValueError if an edge contradicts the declarations."""
    participants = dict.fromkeys(name for edge in flow.edges for name in (edge.source, edge.target))
    lines = [line for name in participants for line in _render_participant(name)]
    for edge in flow.edges:
        _check_edge(edge, handlers)
        arrow = "-.->" if edge.topic == HTTP else "-->"
        lines.append(f"{_to_node_id(edge.source)} {arrow}|{edge.topic}| {_to_node_id(edge.target)}")
    diagram = "\n    ".join(("flowchart TD", *lines))
    return f"## {flow.title}\n\n{flow.description}\n\n```mermaid\n{diagram}\n```"


def _check_edge(edge: Edge, handlers: Mapping[str, Handler]) -> None:
    for name in (edge.source, edge.target):
        if name not in (CLIENT, GATEWAY, *handlers):
            raise ValueError(f"there is no function or service {name}")
    if edge.topic == HTTP:
        return
    if edge.source in handlers and edge.topic not in handlers[edge.source].writes:
        raise ValueError(f"{edge.source} does not declare that it writes {edge.topic}")
    if edge.target in handlers and edge.topic not in handlers[edge.target].reads:
        raise ValueError(f"{edge.target} does not declare that it reads {edge.topic}")


def _render_participant(name: str) -> list[str]:
    node_id = _to_node_id(name)
    if name in INSTANCES:
        return [f'subgraph {node_id} ["{name}"]', *(f"    {instance}" for instance in INSTANCES[name]), "end"]
    return [f'{node_id}(["{name}"])' if name in (CLIENT, GATEWAY) else f'{node_id}["{name}"]']


def _to_node_id(name: str) -> str:
    return re.sub(r"\W", "_", name)
