"""Describes the public API. docs/stability.md says what is public.

`make docs` writes it to api.json, so that each change is a diff to review. It prints the
changes that can break a caller; after the first release, each needs a line in the changelog.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import pkgutil
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import griffe
from docs.reference import __main__ as reference
from tests.support import commandline, releases

RECORD = Path(__file__).with_name("api.json")
MODULES = (
    "sixfold",
    "sixfold.aws_lambda",
    "sixfold.sql.django",
    "sixfold.sql.sqlalchemy",
    "sixfold.testing",
    "sixfold.testing.containers",
)
"""All names in their `__all__` are public."""
OTHER_NAMES = (
    "sixfold.testing.simulation.run",
    "sixfold.errors.AttemptEndedError",
    "sixfold.bus.NewRecord",
    "sixfold.bus.Record",
    "sixfold_events.types.system.ScheduleFired",
)
INDIRECT_NAMES = {
    "sixfold.Event.__init_subclass__": "sixfold_events.classes.event.EventMeta.__new__",
    "sixfold.aws_lambda.lambda_function.context": "sixfold.aws_lambda.bootstrap.LambdaContext",
}
"""What users call without importing it, and where it is defined."""
CONSTANTS = {
    "data directory": "sixfold.files.system_file:DATA_DIR",
    "table of the inbox": "sixfold.sql.database:INBOX_TABLE",
    "table of the outbox": "sixfold.sql.database:OUTBOX_TABLE",
    "table of the outbox's bus": "sixfold.sql.database:BINDING_TABLE",
}
STRUCTS = ("sixfold.Tombstone", "sixfold.bus.NewRecord")
"""Users create these, and their constructors exist only at run time."""
INTERNAL = re.compile(
    r"""(
      .*\.(__post_init__|__repr__|__str__)
    | .*\.(Function|LambdaFunction|Service|Workflow|step\(\))\.(?!(name|__call__)$)\w+  # what a decorator returns
    | .*(\(\)|Context|Client|Run|RunHandle|Table|Run\w*Error|StepError|ChildError)\.__init__  # Sixfold creates these
    | .*\.(Hopping|Session|Sliding|Tumbling)\.(aggregate_\w+|has_result|\w+_ms)
    | .*\.(Table|table\(\)|window\(\))\.(checks_fields|codec|event_key|end_attempt|reopen|writes|find_row|list_rows)
    | .*\.(App\.event_classes|Retry\.validation_error|RunHandle\.(read|sent|start)|Faults\.draw|LocalKeys\.get_\w+)
    | .*\.(service|boot_time|bus|process|commands|LIMITS|ALL)\(\)
    | .*\.Harness\.(chaos|event_classes|has_function|open_client|worker)
    )""",
    re.VERBOSE,
)
"""Members without an underscore that only Sixfold's other modules use."""
CHANGING_DEFAULTS = ("KAFKA_IMAGE", "LIMITS")
"""Defaults of the test tools, whose values a new version may change."""
PARAMETER = " / "
"""Separates a function or a command from its parameter."""
REQUIRED = "required"

Api = dict[str, list[str]]
"""For each name, the facts on which a caller may rely. A compatible version can add names and facts."""
Entries = Iterator[tuple[str, list[str]]]


def find_breaking_changes(recorded: Api, current: Api) -> list[str]:
    changes = []
    for name, facts in recorded.items():
        if name not in current:
            changes.append(f"{name}: removed")
        elif lost := set(facts) - {REQUIRED, *current[name]}:
            changes.append(f"{name}: expected {sorted(lost)}, found {current[name]}")
    for name, facts in current.items():
        owner = name.partition(PARAMETER)[0]
        if owner in recorded and REQUIRED in facts and REQUIRED not in recorded.get(name, ()):
            changes.append(f"{name}: now required")
    return changes


def describe() -> Api:
    """Returns the API of this checkout."""
    loader = griffe.GriffeLoader(search_paths=[releases.ROOT / "runtime", releases.ROOT / "events"])
    loader.load("sixfold_events")
    loader.load("sixfold")
    modules = loader.modules_collection
    exported = [f"{module}.{name}" for module in MODULES for name in modules[module].exports]
    objects = {name: modules[name] for name in (*exported, *OTHER_NAMES)}
    api = describe_python(objects | {name: modules[path] for name, path in INDIRECT_NAMES.items()})
    for name in objects:
        if not name.startswith("sixfold.sql.django."):  # it needs a Django project
            pkgutil.resolve_name(name)  # a lazy import can fail although the source has the name
    for name in STRUCTS:
        api.update(_describe_constructor(name))
    for name, location in CONSTANTS.items():
        api[name] = [str(pkgutil.resolve_name(location))]

    api.update(describe_command("sixfold", commandline.root().params))
    for command in commandline.commands():
        api.update(describe_command(f"sixfold {command.name}", command.command.params))
    for name, (_, path) in reference.variables().items():
        if path.name not in reference.INTERNAL:
            api[name] = ["variable"]
    for metric in reference.ALL_METRICS:
        api[metric.name] = [metric.kind]
    return api


def describe_python(objects: dict[str, Any]) -> Api:
    """Describes griffe's objects by their public names. `NAME()` is the class of a result or an attribute, if it has none."""
    described = {member.canonical_path for member in objects.values()}
    return dict(entry for name, member in objects.items() for entry in _describe_object(name, member, described))


def _describe_object(name: str, member: Any, described: set[str]) -> Entries:
    if INTERNAL.fullmatch(name):
        return
    if member.is_class:
        yield from _describe_class(name, member, described | {member.canonical_path})
        return
    if member.is_module:
        return
    if member.is_function:
        yield from _describe_function(name, member)
    else:
        kind = "async attribute" if "async" in member.labels else "attribute"
        yield name, [kind, *_list_literals(member, member.annotation)]
    for cls in _find_referenced(member, member.annotation):
        if cls.is_class and cls.canonical_path not in described:
            yield from _describe_object(f"{name}()", cls, described)


def _describe_constructor(name: str) -> Entries:
    for position, parameter in enumerate(inspect.signature(pkgutil.resolve_name(name)).parameters.values()):
        facts = [REQUIRED if parameter.default is parameter.empty else f"default {parameter.default}"]
        if parameter.kind is not parameter.KEYWORD_ONLY:
            facts.append(f"position {position}")
        yield name + PARAMETER + parameter.name, facts


def _describe_class(name: str, cls: Any, described: set[str]) -> Entries:
    bases = [str(base).rpartition(".")[2] for ancestor in (cls, *cls.mro()) for base in ancestor.bases]
    yield name, ["class", *sorted({f"is a {base}" for base in bases if base.endswith(("Error", "Exception"))})]
    for member_name, member in cls.all_members.items():
        if not member_name.startswith("_") or (member.is_special and member.is_function):
            yield from _describe_object(f"{name}.{member_name}", member, described)


def _find_referenced(member: Any, annotation: Any) -> Iterator[Any]:
    if isinstance(annotation, griffe.Expr):
        for part in annotation.iterate(flat=True):
            target = _look_up(member, part)
            if target is not None:
                yield target


def _list_literals(member: Any, annotation: Any) -> list[str]:
    """Returns a fact for each text of a `Literal` in an annotation, or in the type aliases that it names."""
    aliases = [target.value for target in _find_referenced(member, annotation) if target.is_attribute]
    literals = re.findall(r"Literal\[(.*?)\]", " ".join(map(str, (annotation, *aliases))))
    return [f"value {value}" for literal in literals for value in literal.split(", ")]


def _look_up(function: Any, expression: Any) -> Any:
    """Returns the object that a name in a signature refers to; None for other expressions and for other packages."""
    if isinstance(expression, griffe.ExprName | griffe.ExprAttribute):
        with contextlib.suppress(KeyError):
            return function.modules_collection[expression.canonical_path]
    return None


def _describe_function(name: str, function: Any) -> Entries:
    yield name, ["async function" if "async" in function.labels else "function"]
    parameters = [parameter for parameter in function.parameters if parameter.name not in ("self", "cls")]
    kinds = griffe.ParameterKind
    for position, parameter in enumerate(parameters):
        default = REQUIRED if parameter.required else f"default {_resolve_constant(function, parameter.default)}"
        key, facts = {
            kinds.positional_only: (str(position), [default]),
            kinds.positional_or_keyword: (parameter.name, [default, f"position {position}"]),
            kinds.var_positional: ("*", [f"position {position}"]),
            kinds.keyword_only: (parameter.name, [default]),
            kinds.var_keyword: ("**", []),
        }[parameter.kind]
        yield name + PARAMETER + key, facts + _list_literals(function, parameter.annotation)


def _resolve_constant(function: Any, expression: Any) -> str:
    """Returns the value of a named constant, because the value is public and the name is not."""
    constant = _look_up(function, expression)
    if constant is None or not constant.is_attribute or constant.name in CHANGING_DEFAULTS:
        return str(expression)
    return _resolve_constant(function, constant.value)


def describe_command(name: str, parameters: Sequence[Any]) -> Entries:
    global_options = [parameter.opts[0] for parameter in parameters if not parameter.expose_value]
    yield name, ["command", *global_options]
    position = 0
    for parameter in parameters:
        if not parameter.expose_value:
            continue
        facts = [REQUIRED if parameter.required else f"default {_format_value(parameter.default)}"]
        facts += [f"accepts {_format_value(choice)}" for choice in getattr(parameter.type, "choices", ())]
        if parameter.multiple or parameter.nargs < 0:
            facts.append("repeatable")
        if parameter.param_type_name == "argument":
            yield f"{name}{PARAMETER}{position}", [*facts, f"named {parameter.name}"]
            position += 1
            continue
        facts.append("flag" if parameter.is_flag else "takes a value")
        for option in (*parameter.opts, *parameter.secondary_opts):
            yield name + PARAMETER + option, facts


def _format_value(value: Any) -> str:
    return "computed" if callable(value) else str(getattr(value, "value", value))


def update_record(path: Path, current: Api) -> list[str]:
    """Writes `current` with one line for each name. Returns the breaking changes against the file's earlier content."""
    changes = find_breaking_changes(json.loads(path.read_bytes()), current)
    lines = [f"{json.dumps(name)}: {json.dumps(facts)}" for name, facts in sorted(current.items())]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    return changes


if __name__ == "__main__":
    for change in update_record(RECORD, describe()):
        sys.stdout.write(f"Can break a caller: {change}\n")
