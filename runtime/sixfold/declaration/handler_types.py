"""Reads the event types of a handler from its annotations: those of its first parameter and of its result."""

from __future__ import annotations

import annotationlib
import collections.abc
import contextlib
import inspect
import re
import types
import typing
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

_UNIONS = (typing.Union, types.UnionType)
_SEQUENCES = (list, tuple, collections.abc.Sequence, collections.abc.Collection, collections.abc.Iterable)

_VALIDATING_MODULES = ("annotated_types", "msgspec", "pydantic.functional_validators")

CONTEXTS = ("Context", "SyncContext", "BaseContext")
"""The names of the classes that can annotate the context of one event. Their modules import this one."""
BATCH_CONTEXTS = ("BatchContext", "SyncBatchContext", "BaseBatchContext")
STEP_CONTEXTS = ("StepContext", "SyncStepContext", "BaseStepContext")
ALL_CONTEXTS = (*CONTEXTS, *BATCH_CONTEXTS, *STEP_CONTEXTS)


class Annotation(NamedTuple):
    """An annotation as a flat list of alternatives. `list[A | B] | None` has the members A and B, and `is_list`."""

    members: tuple[Any, ...] = ()
    """Empty if the annotation is missing or cannot be evaluated."""
    is_list: bool = False
    problem: str = ""
    """Why the annotation cannot be evaluated."""
    text: str = ""
    """The source of an annotation that cannot be evaluated."""
    hint: Any = Any
    """The whole annotation."""
    constraints: tuple[Any, ...] = ()
    """The rules of validation in its `Annotated` parts, which `hint` lacks."""

    def list_hints(self, *, is_batch: bool) -> tuple[Any, ...]:
        """Returns the types that one event can have, with their arguments and without None."""
        return list_members(self._get_event_hint(is_batch=is_batch))

    def is_optional(self, *, is_batch: bool) -> bool:
        """Whether the type of one event is a union with None."""
        hint = self._get_event_hint(is_batch=is_batch)
        return typing.get_origin(hint) in _UNIONS and types.NoneType in typing.get_args(hint)

    def _get_event_hint(self, *, is_batch: bool) -> Any:
        if not is_batch or (typing.get_origin(self.hint) or self.hint) not in _SEQUENCES:
            return self.hint
        item_hint, *_ = typing.get_args(self.hint) or [Any]
        return item_hint

    def mentions(self, cls: type) -> bool:
        """Whether `cls` is a member, or its name occurs in an annotation that cannot be evaluated."""
        return cls in self.members or cls.__name__ in re.findall(r"\w+", self.text)

    def accepts(self, cls: type) -> bool:
        """Whether an instance of `cls` may be a member. True if that cannot be decided, as for a protocol."""
        return not self.members or any(
            member is Any or not isinstance(member, type) or _is_protocol(member) or issubclass(cls, member)
            for member in self.members
        )


def get_signature(handler: Callable[..., Any]) -> inspect.Signature:
    """Returns the signature of `handler`, even if its annotations use names that are not defined yet."""
    return inspect.signature(handler, annotation_format=annotationlib.Format.FORWARDREF)


def accepts_arguments(target: Callable[..., Any], count: int) -> bool:
    """Whether `target` can be called with `count` positional arguments."""
    with contextlib.suppress(ValueError):  # no signature is available for functions written in C
        try:
            get_signature(target).bind(*[None] * count)
        except TypeError:
            return False
    return True


def count_arguments(handler: Callable[..., Any]) -> int:
    """Returns how many of the arguments `(event, ctx)` a handler gets. Another parameter keeps its default."""
    if not accepts_arguments(handler, 2):
        return int(accepts_arguments(handler, 1))
    second = _find_parameter(handler, 1)
    if second is None or not accepts_arguments(handler, 1):
        return 2
    is_named_context = re.search("ctx|context", f"{second.name} {second.annotation}", re.IGNORECASE)
    keeps_default = second.default is not second.empty and not is_named_context
    return 1 if keeps_default or find_mismatch(handler, 1, ALL_CONTEXTS) else 2


def find_mismatch(target: Callable[..., Any], index: int, class_names: Sequence[str]) -> str:
    """Describes the parameter for the argument at `index`, if its annotation excludes Sixfold's classes `class_names`."""
    parameter = _find_parameter(target, index)
    if parameter is None or parameter.annotation is parameter.empty:
        return ""
    annotation = _evaluate(parameter.annotation, target)
    if annotation.problem:  # a name that only type checkers import
        is_match = bool(
            re.search("|".join(("ctx", *class_names)), f"{parameter.name} {annotation.text}", re.IGNORECASE)
        )
    else:
        is_match = any(_may_be_class(hint, class_names) for hint in list_members(annotation.hint))
    return "" if is_match else f"the parameter `{parameter}` would get a {class_names[0]}"


def _find_parameter(target: Callable[..., Any], index: int) -> inspect.Parameter | None:
    """Returns the parameter that gets the positional argument at `index`."""
    try:
        signature = get_signature(target)
        *_, name = signature.bind_partial(*[None] * (index + 1)).arguments
    except TypeError, ValueError:  # it has fewer parameters, or is written in C
        return None
    return signature.parameters[name]


def _may_be_class(hint: Any, class_names: Sequence[str]) -> bool:
    cls = typing.get_origin(hint) or hint
    if hint in (Any, object) or isinstance(hint, typing.TypeVar | typing.ParamSpecArgs):
        return True
    if cls in (collections.abc.Sequence, collections.abc.Iterable) and "BatchContext" in class_names:
        return all(_may_be_class(item, CONTEXTS) for item in typing.get_args(hint))
    if not isinstance(cls, type):
        return False
    return typing.Protocol in cls.__bases__ or (cls.__module__.startswith("sixfold.") and cls.__name__ in class_names)


def read_annotations(handler: Callable[..., Any]) -> tuple[Annotation, Annotation]:
    """Returns the annotations of the event and of the result. Other parameters may use names that do not exist."""
    try:
        signature = get_signature(handler)
    except TypeError, ValueError:  # not callable, or written in C
        return Annotation(), Annotation()
    parameters = [parameter.annotation for parameter in signature.parameters.values()]
    event = _evaluate(parameters[0], handler) if parameters else Annotation()
    return event, _evaluate(signature.return_annotation, handler)


def list_members(hint: Any) -> tuple[Any, ...]:
    """Returns the alternatives of a union, without None. Any other `hint` is its only alternative."""
    if type(hint).__name__ == "TypeAliasType":  # `type Name = …`, or the class of typing_extensions
        return list_members(hint.__value__)
    if typing.get_origin(hint) in _UNIONS:
        return tuple(member for argument in typing.get_args(hint) for member in list_members(argument))
    return () if hint is types.NoneType or hint is Ellipsis else (hint,)


def resolve_annotation(annotation: Any, handler: Callable[..., Any], *, include_extras: bool = False) -> Any:
    """Returns the type that an annotation of `handler` names. Raises any error of evaluating it."""
    definition = inspect.unwrap(getattr(handler, "func", handler))  # `func` is that of `functools.partial`
    if not inspect.isroutine(definition):
        definition = type(definition).__call__
    holder = types.SimpleNamespace(__annotations__={"value": annotation})
    global_names = getattr(definition, "__globals__", {})
    return typing.get_type_hints(holder, global_names, _find_locals(definition), include_extras)["value"]


def _list_constraints(hint: Any) -> list[Any]:
    constraints = [constraint for argument in typing.get_args(hint) for constraint in _list_constraints(argument)]
    for item in getattr(hint, "__metadata__", ()):
        rules = getattr(item, "metadata", [item])  # pydantic's `Field` has its rules there
        constraints += [rule for rule in rules if type(rule).__module__.startswith(_VALIDATING_MODULES)]
    return constraints


def _evaluate(annotation: Any, handler: Callable[..., Any]) -> Annotation:
    if annotation is inspect.Signature.empty:
        return Annotation()
    try:
        hint = resolve_annotation(annotation, handler)
        constraints = _list_constraints(resolve_annotation(annotation, handler, include_extras=True))
    except Exception as error:
        return Annotation(problem=f"{type(error).__name__}: {error}", text=str(annotation))
    members: list[Any] = []
    is_list = False
    for member in list_members(hint):
        if (typing.get_origin(member) or member) in _SEQUENCES:
            is_list = True
            members += [item for argument in typing.get_args(member) or [Any] for item in list_members(argument)]
        else:
            members.append(typing.get_origin(member) or member)
    return Annotation(tuple(dict.fromkeys(members)), is_list, hint=hint, constraints=tuple(constraints))


def _find_locals(definition: Any) -> dict[str, Any]:
    """Returns the local names of the running function that defines `definition`; an annotation as text has no closure."""
    code = getattr(definition, "__code__", None)
    frame = inspect.currentframe()
    while frame is not None and not any(constant is code for constant in frame.f_code.co_consts):
        frame = frame.f_back
    return {} if frame is None or code is None else dict(frame.f_locals)


def _is_protocol(cls: type) -> bool:
    return typing.Protocol in cls.__bases__ or typing.is_typeddict(cls)
