"""Describes the public API, and compares it with that of a release. docs/stability.md says what is public.

`python -m tests.release.public_api` records the API of a new version in api/. It never replaces a record.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import griffe
from docs.reference import __main__ as reference
from tests.support import commandline, releases

RECORDS = Path(__file__).with_name("api")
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
    "sixfold.errors.AttemptEndedError",
    "sixfold.bus.NewRecord",
    "sixfold.bus.Record",
    "sixfold_events.types.system.ScheduleFired",
)
INTERNAL = re.compile(
    r"""(
      .*\.(__post_init__|__repr__|__str__)
    | .*\.(Function|LambdaFunction|Service|Workflow|step\(\))\.(?!(name|__call__)$)\w+  # what a decorator returns
    | .*(\(\)|Context|Client|Run|RunHandle|Table|Run\w*Error|StepError|ChildError)\.__init__  # Sixfold creates these
    | .*\.(Hopping|Session|Sliding|Tumbling)\.(aggregate_\w+|compute_starts|has_result|\w+_ms)
    | .*\.(Table|table\(\)|window\(\))\.(checks_fields|codec|event_key|end_attempt|reopen|writes|find_row|list_rows)
    | .*\.(App\.event_classes|Retry\.validation_error|RunHandle\.(read|sent|start)|Faults\.draw|LocalKeys\.get_\w+)
    | .*\.(service|boot_time)\(\)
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
    objects["sixfold.Event.__init_subclass__"] = modules["sixfold_events.event.EventMeta.__new__"]  # `key=` and others
    api = describe_python(objects)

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
    """Describes griffe's objects by their public names. A returned class without such a name is called `FUNCTION()`."""
    described = {member.canonical_path for member in objects.values()}
    return dict(entry for name, member in objects.items() for entry in _describe_object(name, member, described))


def _describe_object(name: str, member: Any, described: set[str]) -> Entries:
    if INTERNAL.fullmatch(name):
        return
    if member.is_class:
        yield from _describe_class(name, member, described | {member.canonical_path})
    elif member.is_function:
        yield from _describe_function(name, member)
        for cls in _find_returned_classes(member):
            if cls.canonical_path not in described:
                yield from _describe_object(f"{name}()", cls, described)
    else:
        yield name, ["attribute"]


def _describe_class(name: str, cls: Any, described: set[str]) -> Entries:
    bases = [str(base).rpartition(".")[2] for ancestor in (cls, *cls.mro()) for base in ancestor.bases]
    yield name, ["class", *sorted({f"is a {base}" for base in bases if base.endswith(("Error", "Exception"))})]
    for member_name, member in cls.all_members.items():
        if not member_name.startswith("_") or (member.is_special and member.is_function):
            yield from _describe_object(f"{name}.{member_name}", member, described)


def _find_returned_classes(function: Any) -> Iterator[Any]:
    if isinstance(function.returns, griffe.Expr):
        for part in function.returns.iterate(flat=True):
            target = _look_up(function, part)
            if target is not None and target.is_class:
                yield target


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
        yield name + PARAMETER + key, facts


def _resolve_constant(function: Any, expression: Any) -> str:
    """Returns the value of a named constant, because the value is public and the name is not."""
    constant = _look_up(function, expression)
    if constant is None or not constant.is_attribute or constant.name in CHANGING_DEFAULTS:
        return str(expression)
    return _resolve_constant(function, constant.value)


def describe_command(name: str, parameters: Iterable[Any]) -> Entries:
    yield name, ["command"]
    position = 0
    for parameter in parameters:
        if not parameter.expose_value and name != "sixfold":  # a copy of a global option
            continue
        facts = [REQUIRED if parameter.required else f"default {_format_value(parameter.default)}"]
        facts += [f"accepts {_format_value(choice)}" for choice in getattr(parameter.type, "choices", ())]
        if parameter.multiple or parameter.nargs < 0:
            facts.append("repeatable")
        if parameter.param_type_name == "argument":
            yield f"{name}{PARAMETER}{position}", facts
            position += 1
            continue
        facts.append("flag" if parameter.is_flag else "takes a value")
        for option in (*parameter.opts, *parameter.secondary_opts):
            yield name + PARAMETER + option, facts


def _format_value(value: Any) -> str:
    return "computed" if callable(value) else str(getattr(value, "value", value))


if __name__ == "__main__":
    lines = [f"{json.dumps(name)}: {json.dumps(facts)}" for name, facts in sorted(describe().items())]
    with (RECORDS / f"{releases.PROJECT['version']}.json").open("x") as record:
        record.write("{\n" + ",\n".join(lines) + "\n}\n")
