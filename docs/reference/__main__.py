"""Writes the pages of this directory and `functions/README.md` from the code: `python -m docs.reference`, or `make docs`."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from docs.reference.handlers import render_page
from docs.reference.markdown import HEAD, code_list, table
from tests.support import commandline

from sixfold.bus.base import Cleanup, TopicSpec
from sixfold.catalog import load_catalog
from sixfold.cli import main
from sixfold.declaration.functions import INTERNAL_TOPIC_SUFFIXES
from sixfold.outcomes import SkipReason
from sixfold.supervisor import plan
from sixfold.telemetry import metrics
from sixfold_functions.backup.metrics import METRICS as BACKUP_METRICS
from sixfold_functions.deploy.api.metrics import METRICS as DEPLOY_METRICS
from sixfold_functions.mysql.metrics import METRICS as MYSQL_METRICS
from sixfold_functions.volume.metrics import METRICS

DIRECTORY = Path(__file__).parent
ROOT = DIRECTORY.parents[1]
SOURCES = ("events", "runtime", "functions")
VARIABLE = re.compile(r"SIXFOLD_[A-Z0-9_]*[A-Z0-9]")
SECTIONS = {
    "SIXFOLD_KAFKA_": "Kafka",
    "SIXFOLD_REGISTRY_": "Schema registry",
    "SIXFOLD_KMS_": "Root key",
    "SIXFOLD_VOLUME_": "Volumes",
    "SIXFOLD_DEPLOY_": "Deployments",
    "SIXFOLD_SANDBOX_": "Builds and deployment scripts",
}
"""Headings for variables, by how their names begin."""
INTERNAL = ("spawn.py", "startup_values.py", "processes.py")
"""Modules that declare variables for Sixfold's own processes."""
ALL_METRICS = (*metrics.METRICS, *DEPLOY_METRICS, *METRICS, *MYSQL_METRICS, *BACKUP_METRICS)


# The command line.


def cli() -> str:
    """Every command with its options."""
    commands = commandline.commands()
    entries = main.Root().get_entries()
    panels: dict[str, list[commandline.Command]] = {}
    for command in commands:
        panels.setdefault(entries[command.path[0]].panel, []).append(command)
    parts = [
        HEAD,
        "# Command line",
        "Global options, except `--version`, may come before or after the command: `sixfold status --data-dir /srv/sixfold`.",
        _options(commandline.root().params),
        f"Exit codes: {(main.main.__doc__ or '').partition('Exit codes: ')[2]}",
    ]
    for panel, members in panels.items():
        parts.append(f"**{panel}**: " + ", ".join(f"[`{command.name}`](#{_anchor(command)})" for command in members))
    parts += [_command(command) for members in panels.values() for command in members]
    return "\n\n".join(parts)


def _anchor(command: commandline.Command) -> str:
    return f"sixfold-{'-'.join(command.path)}"


def _command(command: commandline.Command) -> str:
    text = re.sub(r"\[/?bold\]", "", command.command.help or "")
    description, _, example_text = text.partition("Example:")
    examples = [line for part in re.split(r"\s{2,}|\n|, or[^:]*: ", example_text) for line in _extract_example(part)]
    parts = [f"## sixfold {command.name}", description.strip(), "```bash\n" + "\n".join(examples) + "\n```"]
    return "\n\n".join([*parts, _options(command.command.params)])


def _extract_example(text: str) -> Iterator[str]:
    if commandline.extract_commands(text.removeprefix("Example:").strip()):
        yield text.removeprefix("Example:").strip()


def _options(parameters: Iterable[Any]) -> str:
    rows = []
    for parameter in parameters:
        if not parameter.expose_value:  # --help, and a command's copies of the global options
            continue
        argument = parameter.param_type_name == "argument"
        name = parameter.name.upper() if argument else ", ".join((*parameter.opts, *parameter.secondary_opts))
        default = "required" if parameter.required else _default(parameter)
        variable = f" Variable: `{parameter.envvar}`." if parameter.envvar else ""
        rows.append((f"`{name}`", (getattr(parameter, "help", None) or "") + _choices(parameter) + variable, default))
    return table(("argument or option", "description", "default"), rows)


def _choices(parameter: Any) -> str:
    choices = getattr(parameter.type, "choices", ())
    return f" One of {code_list(str(getattr(choice, 'value', choice)) for choice in choices)}." if choices else ""


def _default(parameter: Any) -> str:
    if isinstance(parameter.show_default, str):
        return parameter.show_default
    default = getattr(parameter.default, "value", parameter.default)
    return "" if default in (None, False, "", (), []) or callable(default) else f"`{default}`"


# Environment variables.


def configuration() -> str:
    """Every environment variable that Sixfold reads."""
    sections: dict[str, dict[str, str]] = {"General": {}, **{heading: {} for heading in SECTIONS.values()}}
    own: dict[str, str] = {}
    for name, (text, path) in variables().items():
        if path.name in INTERNAL:
            own[name] = text
        else:
            heading = next((title for start, title in SECTIONS.items() if name.startswith(start)), "General")
            sections[heading][name] = text
    parts = [
        HEAD,
        "# Environment variables",
        "The processes that `sixfold up` and `sixfold run` start inherit these variables.",
    ]
    parts += [f"## {heading}\n\n{_variables(descriptions)}" for heading, descriptions in sections.items()]
    parts.append(
        "## Internal\n\nSixfold sets these for its own processes. Do not set them yourself.\n\n" + _variables(own)
    )
    return "\n\n".join(parts)


def _variables(descriptions: dict[str, str]) -> str:
    return table(("variable", "description"), ((f"`{name}`", text) for name, text in descriptions.items()))


def variables() -> dict[str, tuple[str, Path]]:
    """Every variable with its description and the module that declares it.

    A declaration is an option with `envvar=`, a constant that holds the name with a docstring below it, or an entry of
    `VARIABLES` in a module with a `PREFIX`.
    """
    declarations = {
        parameter.envvar: (parameter.help, Path(main.__file__))
        for parameter in commandline.root().params
        if getattr(parameter, "envvar", None)
    }
    for path in sources():
        source = path.read_text()
        if "SIXFOLD_" not in source and "VARIABLES" not in source:
            continue  # parsing all modules takes seconds
        body = ast.parse(source).body
        constants = {
            node.targets[0].id: (node.value, _docstring(after))
            for node, after in zip(body, [*body[1:], None], strict=True)
            if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name)
        }
        for value, text in constants.values():
            name = value.value if isinstance(value, ast.Constant) else None
            if text and isinstance(name, str) and VARIABLE.fullmatch(name):
                declarations[name] = (text, path)
        if "VARIABLES" in constants:
            prefix = ast.literal_eval(constants["PREFIX"][0])
            for name, text in ast.literal_eval(constants["VARIABLES"][0]).items():
                declarations[prefix + name] = (text, path)
    return declarations


def sources() -> list[Path]:
    """The modules that are shipped."""
    return sorted(path for directory in SOURCES for path in (ROOT / directory).rglob("*.py"))


def _docstring(node: ast.stmt | None) -> str:
    value = node.value if isinstance(node, ast.Expr) else None
    return value.value if isinstance(value, ast.Constant) and isinstance(value.value, str) else ""


# Functions, processes and topics.


def functions() -> str:
    """Everything that an installation runs, and its topics."""
    catalog = load_catalog()
    handlers = (
        (f"`{function.name}`", code_list(function.topics), code_list(_emitted(function)))
        for function in catalog.functions.values()
    )
    services = (
        (f"`{service.name}`", service.summary, code_list(f"--{name}" for name in (*service.options, *service.settings)))
        for service in (plan.GATEWAY, *catalog.services.values())
    )
    topics = (
        (f"`{spec.name}`", str(spec.partitions), _describe_retention(spec))
        for spec in sorted(catalog.topics, key=lambda spec: spec.name)
        if not spec.name.endswith(INTERNAL_TOPIC_SUFFIXES)
    )
    return "\n\n".join(
        (
            HEAD,
            "# Installed functions, processes and topics",
            "These belong to the services that come with Sixfold. `sixfold functions list --all` lists them together with your own.",
            "## Functions",
            "Each function has a dead-letter topic, `FUNCTION.dlq`.",
            table(("function", "consumes", "emits"), handlers),
            "## Processes",
            "`sixfold up` starts these besides the functions. `sixfold run PROCESS` starts one by itself.",
            table(("process", "purpose", "options"), services),
            "## Topics",
            table(("topic", "partitions", "records are kept"), topics),
        )
    )


def _emitted(function: Any) -> list[str]:
    return [cls.__event__.type for cls in function.emits]


def _describe_retention(spec: TopicSpec) -> str:
    if spec.cleanup is Cleanup.COMPACT:
        return "the newest of each key"
    if spec.retention_ms is None:
        return "forever"
    hours = spec.retention_ms // 3_600_000
    if hours > 48:
        return f"{hours // 24} days"
    return f"{hours} hours" if hours > 1 else "1 hour"


# Metrics.


def metric_names() -> str:
    """Every metric of the gateway's `/metrics`."""
    rows = ((f"`{metric.name}`", metric.kind, metric.help) for metric in ALL_METRICS)
    source = ast.parse(inspect.getsource(SkipReason)).body[0]
    assert isinstance(source, ast.ClassDef)
    texts = {
        str(node.value.value): _docstring(after)
        for node, after in zip(source.body, [*source.body[1:], None], strict=True)
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant)
    }
    return "\n\n".join(
        (
            HEAD,
            "# Metrics",
            "The gateway serves these at `/metrics`. See [monitoring](../operations/monitoring.md).",
            table(("metric", "type", "description"), rows),
            "## Metrics of handlers",
            (
                "Each process reports the default registry of `prometheus_client`, if its code has imported that library.\n\n"
                "- Counters, histograms and summaries are summed over the processes, including those that have ended. A "
                "series begins at zero again once the newest report of no process has it. The port of `sixfold run` has "
                "the sums of its own processes since its start.\n"
                "- Gauges, `Info` and `Enum` get the label `process`, unless they have one, and end with their process. "
                "Those of a `cpu_bound` function are summed over the child processes of each worker.\n"
                "- A name that begins with `sixfold_` or is not ASCII is left out, and so is a gauge histogram. If the "
                "metrics of a process exceed 250 kB, about 2,000 series, the largest metric is left out. If a collector "
                "raises an error, the previous values stay. The log has a warning with the action `metrics.left_out`.\n"
                "- If two processes give one name different types, only one type is served.\n"
                "- Not served: the library's metrics of the process and of Python, `_created`, exemplars, and the metrics "
                "of functions that were created through Lambda's API."
            ),
            "## Skipped records",
            (
                "`sixfold_function_skipped_total` counts the records that were left out, by `reason`. For `other_type`, "
                "the label `type` has the name of the type."
            ),
            table(("reason", "description"), ((f"`{name}`", text) for name, text in texts.items())),
        )
    )


PAGES: dict[str, Callable[[], str]] = {
    "cli.md": cli,
    "configuration.md": configuration,
    "functions.md": functions,
    "metrics.md": metric_names,
    "../../functions/README.md": render_page,
}

if __name__ == "__main__":
    for page, write in PAGES.items():
        (DIRECTORY / page).write_text(write() + "\n")
        sys.stdout.write(f"{(DIRECTORY / page).relative_to(ROOT)}\n")
