"""`@workflow` and `@step`, and the checks of their options."""

from __future__ import annotations

import datetime
import inspect
import re
import typing
import uuid
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Never

import msgspec.inspect

from sixfold.bus.base import Start
from sixfold.declaration import event_options, filters, functions, handler_types
from sixfold.declaration.functions import (
    FunctionDefinitionError,
    Hook,
    Opener,
    Retry,
    StartName,
    format_callable,
    to_tuple,
)
from sixfold.workflows import stored_values, value_types
from sixfold.workflows.declaration import AnyStep, AnyWorkflow, Step, Workflow, get_event_type
from sixfold.workflows.functions import list_functions
from sixfold.workflows.stored_values import Codec
from sixfold_events import AnyEvent, Event, EventDefinitionError, is_event_class
from sixfold_events.classes import models
from sixfold_events.classes.event import EVENT_CLASS_HINT
from sixfold_events.classes.options import reject_unknown
from sixfold_events.records import plain

_NAME = re.compile(r"[A-Za-z0-9._-]{1,160}")


class DeclaredWorkflow[E, R](Workflow[E, R]):
    """The result of `@workflow`. It adds the functions that run the workflow, whose code imports `Workflow`."""

    def list_functions(self) -> list[functions.AnyFunction]:
        """Returns the router and the owner of this workflow and of all its children."""
        return list_functions(self)


@reject_unknown(FunctionDefinitionError)
def step[**P, R](
    *positional: Never,
    retry: Retry | None = None,
    timeout_s: float = 60.0,
    resources: Opener | Sequence[Opener] = (),
    name: str | None = None,
) -> Callable[[Callable[P, R]], Step[P, R]]:
    """Declares a step with options. A function without this decorator is a step with the defaults::

        @step(retry=Retry(attempts_max=3), timeout_s=10)
        async def charge(order: OrderPlaced, ctx: StepContext) -> Receipt: ...

    The handler is async, or plain and runs in a thread. Both parameters are optional; a single one is the context if it
    is named `ctx` or annotated as `StepContext`. The argument and the result are stored with their annotated types, and
    may have 500 kB each. A model, a named tuple or an enum needs its annotation; plain data does not.

    Raises FunctionDefinitionError for invalid options, and for types that cannot be stored.
    """
    if positional:
        raise FunctionDefinitionError("expected only keyword arguments; write @step() or @step(timeout_s=10)")

    def declare(handler: Callable[P, R]) -> Step[P, R]:
        if isinstance(handler, functions.Function):
            raise FunctionDefinitionError(
                f"expected a plain function as a step, found {handler.name} with @function, which reads a topic; remove "
                "the decorator, or use @step(…) for options"
            )
        if isinstance(handler, Step | Workflow | type) or not callable(handler):
            raise FunctionDefinitionError(
                f"expected a function as a step, found {format_callable(handler)}; a workflow belongs in children="
            )
        step_name = name or format_callable(handler).replace("_", "-")
        owner = f"step {step_name}"
        signature = handler_types.get_signature(handler)
        argument, takes_context = _split_parameters(owner, handler, signature)
        declared = Step(
            name=step_name,
            handler=handler,
            retry=retry or Retry(),
            timeout_s=timeout_s,
            resources=to_tuple(resources),
            takes_argument=argument is not None,
            default_argument=argument.default if argument else inspect.Parameter.empty,
            takes_context=takes_context,
            argument_codec=_build_codec(f"{owner}: its argument", handler, argument.annotation if argument else None),
            result_codec=_build_codec(f"{owner}: its result", handler, signature.return_annotation),
        )
        if problem := _find_step_problem(declared):
            raise FunctionDefinitionError(f"{owner}: {problem}")
        functions.check_resources(owner, declared.resources)
        return declared

    return declare


@reject_unknown(FunctionDefinitionError)
def workflow[E, R](
    *positional: Never,
    on: type[AnyEvent] | str | None = None,
    by: str | Mapping[Any, str] | None = None,
    steps: Sequence[Callable[..., Any]] = (),
    signals: type[AnyEvent] | Sequence[type[AnyEvent]] = (),
    signal_with_start: type[AnyEvent] | Sequence[type[AnyEvent]] = (),
    start: Start | StartName | datetime.datetime | None = None,
    filter: filters.Pattern | Sequence[filters.Pattern] = (),  # noqa: A002 (as for functions)
    around: Hook | Sequence[Hook] = (),
    emits: type[AnyEvent] | Sequence[type[AnyEvent]] = (),
    raises: type[Exception] | Sequence[type[Exception]] = (),
    children: Sequence[AnyWorkflow] = (),
    version: int = 1,
    name: str | None = None,
    retention: datetime.timedelta = datetime.timedelta(days=7),
    concurrency: int = 100,
    workers: functions.WorkerCount | None = None,
) -> Callable[[Callable[[E, Any], Coroutine[Any, Any, R]]], Workflow[E, R]]:
    """Declares a workflow `async def body(event, run)`. Each event of the type `on` starts a run::

        @workflow(on=OrderPlaced, by="order_id", steps=[charge], signals=[OrderApproved])
        async def fulfil(order: OrderPlaced, run: Run) -> Receipt:
            await run.receive(OrderApproved)
            return await run.step(charge, order)

    Options are explained at the fields of `Workflow`. In addition:

    - `on`: by default the annotation of the body's first parameter. For the name of a topic, that annotation is a model
      or a dict, and `by` is required.
    - `by`: one field name for all types, or a mapping as in `{OrderPlaced: "id", OrderApproved: "order_id"}`. A type
      without an entry uses the field of its `key=`. The entry of a topic has its name.
    - `signal_with_start`: these types need not be listed in `signals` too.
    - `start`: "earliest", "latest" or a time with a zone.

    The body is replayed from its history, so it must be deterministic: I/O belongs in steps. Raises
    FunctionDefinitionError if the declaration contradicts itself. Warns with DeterminismWarning about calls in the body
    that differ in a replay.
    """
    if positional:
        raise FunctionDefinitionError('expected only keyword arguments; write @workflow(on=OrderPlaced, by="order_id")')

    def declare(body: Callable[[E, Any], Coroutine[Any, Any, R]]) -> Workflow[E, R]:
        workflow_name = name or format_callable(body).replace("_", "-")
        if not inspect.iscoroutinefunction(body) or not handler_types.accepts_arguments(body, 2):
            raise FunctionDefinitionError(f"{workflow_name}: expected `async def` with the parameters (event, run)")
        if mismatch := handler_types.find_mismatch(body, 1, ["Run"]):
            raise FunctionDefinitionError(f"{workflow_name}: {mismatch}; annotate it as that")
        trigger = _select_trigger(workflow_name, body, on)
        starting_types = _to_event_classes(workflow_name, "signal_with_start", signal_with_start)
        signal_types = _to_event_classes(workflow_name, "signals", [*to_tuple(signals), *starting_types])
        result_annotation = handler_types.get_signature(body).return_annotation
        declared = DeclaredWorkflow(
            name=workflow_name,
            body=body,
            on=trigger,
            by=_select_id_fields(workflow_name, (trigger, *signal_types), by),
            steps=_index_steps(workflow_name, to_tuple(steps)),
            signals=signal_types,
            signal_with_start=starting_types,
            start=None if start is None else functions.parse_start(start),
            filter=(filter,) if isinstance(filter, Mapping) else tuple(filter),
            around=to_tuple(around),
            emits=_to_event_classes(workflow_name, "emits", emits),
            raises=to_tuple(raises),
            children=to_tuple(children),
            version=version,
            retention=retention,
            concurrency=concurrency,
            workers=functions.parse_workers(workflow_name, workers, functions.ONE_WORKER),
            result_codec=_build_codec(f"{workflow_name}: its result", body, result_annotation),
            summary=(inspect.getdoc(body) or "").partition("\n\n")[0].replace("\n", " "),
        )
        if problem := _find_option_problem(declared) or _find_list_problem(declared):
            raise FunctionDefinitionError(f"{workflow_name}: {problem}")
        for cls in declared.by:
            _build_codec(f"{workflow_name}: the event {cls.__name__}", body, get_event_type(cls))
        if problem := _find_signal_with_start_problem(declared):
            raise FunctionDefinitionError(f"{workflow_name}: signal_with_start= {problem}")
        functions.check_filter(workflow_name, declared.filter, [declared.on])
        functions.check_hooks(workflow_name, declared.around, is_plain=declared.has_plain_steps)
        declared.checker.inspect_body(body)
        return declared

    return declare


def _split_parameters(
    owner: str, handler: Callable[..., Any], signature: inspect.Signature
) -> tuple[inspect.Parameter | None, bool]:
    """Returns the parameter for a step's argument, and whether the step takes a context."""
    kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    parameters = [parameter for parameter in signature.parameters.values() if parameter.kind in kinds][:2]
    takes_context = bool(parameters) and (
        parameters[-1].name == "ctx" or "StepContext" in str(parameters[-1].annotation)
    )
    if len(parameters) == 2 and not takes_context:
        is_unannotated = parameters[-1].annotation is inspect.Parameter.empty
        takes_context = is_unannotated and parameters[-1].default is inspect.Parameter.empty
    if takes_context and handler_types.find_mismatch(handler, len(parameters) - 1, handler_types.STEP_CONTEXTS):
        takes_context = False
    arguments = parameters[:-1] if takes_context else parameters[:1]
    if not handler_types.accepts_arguments(handler, len(arguments) + takes_context):
        raise FunctionDefinitionError(
            f"{owner}: it takes {signature}, expected (argument, ctx: StepContext), of which both are optional; pass "
            "several values as one tuple or dataclass"
        )
    return (arguments[0] if arguments else None), takes_context


def _build_codec(owner: str, handler: Callable[..., Any], annotation: Any) -> Codec[Any]:
    """Returns the codec for an annotation of `handler`. Raises FunctionDefinitionError."""
    if annotation is inspect.Signature.empty:
        return stored_values.get_codec(Any)
    try:
        hint = handler_types.resolve_annotation(annotation, handler, include_extras=True)
    except Exception as error:
        raise FunctionDefinitionError(
            f"{owner} has a type that cannot be evaluated ({error}); define or import the type before the function"
        ) from error
    try:
        models.check(hint)
        codec = stored_values.get_codec(None if hint in (Never, typing.NoReturn) else hint)
        problem = _find_type_problem(hint, set())
    except (EventDefinitionError, TypeError, NameError) as error:
        raise FunctionDefinitionError(f"{owner} cannot be stored: {error}") from error
    if problem:
        raise FunctionDefinitionError(f"{owner} cannot be stored: {problem}")
    return codec


def _find_type_problem(hint: Any, visited: set[type]) -> str:
    """Says why a history cannot hold values of a type; empty if it can."""
    parts: Sequence[Any] = typing.get_args(hint)
    cls = typing.get_origin(hint) or hint
    if isinstance(cls, type) and cls.__module__ == "collections":
        return f"a history has no {cls.__name__}; use a dict or a list"
    if isinstance(hint, type) and hint not in visited:
        visited.add(hint)
        if name := models.find_encrypted_field(hint):
            return (
                f"a history would hold the encrypted field {name} as plaintext; use a "
                "type without it, and read the value in a step"
            )
        if models.has_fields(hint) and not models.is_pydantic(hint):
            parts = [info.type for info in models.list_fields(hint)]
        elif hint not in (Any, object) and not models.is_pydantic(hint) and _is_custom_type(hint):
            return f"{hint.__name__} is a plain class; use a dataclass, a msgspec Struct or a pydantic model"
    return next(filter(None, (_find_type_problem(part, visited) for part in parts)), "")


def _is_custom_type(cls: type) -> bool:
    return isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType)


def _find_step_problem(declared: AnyStep) -> str:
    if not _NAME.fullmatch(declared.name):
        return "expected a name of 1 to 160 ASCII letters, digits, dots, underscores and dashes; use @step(name=…)"
    if inspect.isgeneratorfunction(declared.handler) or inspect.isasyncgenfunction(declared.handler):
        return "it has `yield`; return a list"
    retry: object = declared.retry
    if not isinstance(retry, Retry):
        return f"retry={retry!r}, expected a Retry(…)"
    if declared.retry.validation_error:
        return f"retry: {declared.retry.validation_error}"
    if declared.retry.mode != Retry.mode or declared.retry.age_max_s is not None:
        return (
            "the retries of a step have no mode= and no age_max_s=; limit their time with asyncio.timeout in the body"
        )
    if declared.retry.breaker is not None or declared.retry.on_failure is not None:
        return "the retries of a step have no breaker= and no on_failure=; catch StepError in the body"
    if not (isinstance(declared.timeout_s, int | float) and declared.timeout_s > 0):
        return f"timeout_s is {declared.timeout_s!r}, expected more than 0 seconds"
    return ""


def _to_event_classes(name: str, option: str, classes: object) -> tuple[type[Event], ...]:
    members = [member for item in to_tuple(classes) for member in handler_types.list_members(item)]
    for member in members:
        if not is_event_class(member):
            raise FunctionDefinitionError(
                f"{name}: {option}= contains {member!r}, expected an event class: {EVENT_CLASS_HINT}"
            )
    return tuple(dict.fromkeys(members))


def _select_trigger(name: str, body: Callable[..., Any], on: object) -> type[Event]:
    annotation, _ = handler_types.read_annotations(body)
    if isinstance(on, str):
        return _select_topic(name, on, annotation)
    classes = _to_event_classes(name, "on", list(filter(is_event_class, annotation.members)) if on is None else on)
    if len(classes) != 1:
        raise FunctionDefinitionError(
            f"{name}: expected one event type that starts a run, found {len(classes)}; set on=, and list the events "
            "for running runs in signals="
        )
    if not annotation.accepts(classes[0]):
        raise FunctionDefinitionError(
            f"{name}: on= is {classes[0].__name__}, but the body's event has another annotation; correct one"
        )
    return classes[0]


def _select_topic(name: str, topic: str, annotation: handler_types.Annotation) -> type[Event]:
    try:
        classes, patterns = event_options.select_inputs(topic, annotation, is_batch=False)
    except (EventDefinitionError, ValueError) as error:
        raise FunctionDefinitionError(f"{name}: {error}") from None
    if patterns or len(classes) > 1 or annotation.is_list or {str, bytes} & {*annotation.members}:
        raise FunctionDefinitionError(
            f"{name}: on={topic!r}: expected one topic without wildcards, and a model or a dict as the annotation of the "
            "body's event; for other inputs, let a function read them and emit an event for the workflow"
        )
    return classes[0]


def _select_id_fields(name: str, classes: Sequence[type[Event]], by: object) -> dict[type[Event], str]:
    if not isinstance(by, str | Mapping | None):
        raise FunctionDefinitionError(f'{name}: by={by!r}, expected a field name, or a mapping as in {{Order: "id"}}')
    chosen: Mapping[Any, Any] = dict.fromkeys(classes, by) if isinstance(by, str) else by or {}
    topics = {cls.__event__.topic: cls for cls in classes if plain.is_plain(cls)}
    chosen = {topics.get(cls, cls): id_field for cls, id_field in chosen.items()}
    for cls in chosen:
        if cls not in classes:
            raise FunctionDefinitionError(
                f"{name}: by= contains {cls!r}, expected a type of on= or signals=, or the topic"
            )
    id_fields = {}
    for cls in classes:
        if cls.__event__.rows:
            raise FunctionDefinitionError(
                f"{name}: expected events that start or signal a run, found {cls.__name__} with rows=True, whose rows "
                "change and are deleted; let a function read the rows and emit an event for the workflow"
            )
        id_field = chosen.get(cls, cls.__event__.key)
        names = _list_id_fields(cls, id_field)
        if id_field is None:
            raise FunctionDefinitionError(
                f"{name}: {cls.__name__} has no key=, and by= names no field of it; set one of them to the field with "
                f"the run's id, one of: {', '.join(names) or 'none'}"
            )
        if id_field not in names:
            raise FunctionDefinitionError(
                f"{name}: by= has {id_field!r} for {cls.__name__}, expected the field with the run's id, one of: "
                f'{", ".join(names) or "none"}; for different names, write by={{{cls.__name__}: "FIELD", …}}'
            )
        id_fields[cls] = str(id_field)
    return id_fields


def _list_id_fields(cls: type[Event], chosen: object) -> Sequence[str]:
    """Returns the fields that can hold the run's id. A dict can have any, and each model of a union must have it."""
    hints = filter(models.has_fields, cls.hints) if plain.is_plain(cls) else [cls]
    first, *others = [models.list_field_names(hint) for hint in hints] or [(str(chosen or "its items"),)]
    return [name for name in first if all(name in names for names in others)]


def _index_steps(name: str, handlers: Sequence[Callable[..., Any]]) -> dict[str, AnyStep]:
    steps: dict[str, AnyStep] = {}
    for handler in handlers:
        declared = handler if isinstance(handler, Step) else step()(handler)
        if declared.name in steps:
            raise FunctionDefinitionError(
                f"{name}: two steps are named {declared.name!r}; list each once, or rename one with @step(name=…)"
            )
        steps[declared.name] = declared
    return steps


def _find_option_problem(declared: AnyWorkflow) -> str:
    if not _NAME.fullmatch(declared.name):
        return (
            "its topics are named after it, so expected 1 to 160 ASCII letters, digits, dots, underscores and dashes; "
            "set name="
        )
    for option, value in (("version", declared.version), ("concurrency", declared.concurrency)):
        if type(value) is not int or value < 1:
            return f"{option} is {value!r}, expected a whole number from 1"
    if not isinstance(declared.retention, datetime.timedelta) or declared.retention <= datetime.timedelta(0):
        return f"retention is {declared.retention!r}, expected a positive timedelta"
    if plain.is_plain(declared.on) and declared.on.__event__.topic in (cls.__event__.topic for cls in declared.signals):
        return f"the topic {declared.on.__name__} also has a type of signals=; give on= an event class too"
    if declared.on in declared.signals:
        return (
            f"{declared.on.__name__} is in on= and in signals=; an event either starts a run or is a signal. To let "
            "it do both, list it in signal_with_start=, and give on= a type of its own"
        )
    return ""


def _find_list_problem(declared: AnyWorkflow) -> str:
    for cls in declared.raises:
        if not (isinstance(cls, type) and issubclass(cls, Exception)) or issubclass(cls, BaseExceptionGroup):
            return f"raises= contains {cls!r}, expected a subclass of Exception that is no group"
    children: Sequence[object] = declared.children
    for child in children:
        if not isinstance(child, Workflow):
            return f"children= contains {format_callable(child)}, expected a function with @workflow"
    names_by_option = {
        "raises": [cls.__name__ for cls in declared.raises],
        "children": [declared.name, *(child.name for child in declared.children)],
        "signals": [cls.__event__.type for cls in declared.by],
    }
    for option, names in names_by_option.items():
        for name in names:
            if names.count(name) > 1:
                advice = "rename one with type=" if option == "signals" else "rename one"
                return f"{option}= has the name {name!r} a second time, but a history knows only names; {advice}"
    return ""


def _find_signal_with_start_problem(declared: AnyWorkflow) -> str:
    if not declared.signal_with_start:
        return ""
    if plain.is_plain(declared.on):
        return "creates the start event itself, so expected an event class in on=, found a topic"
    fields = value_types.index_fields(declared.on)
    id_field = declared.by[declared.on]
    for name, declared_field in fields.items():
        if name != id_field and declared_field.info.get_default is None:
            return f"creates a {declared.on.__name__} from the run's id alone; give its field {name} a default"
    id_types = fields[id_field].types.classes
    for cls in declared.signal_with_start:
        is_same = value_types.index_fields(cls)[declared.by[cls]].types.classes == id_types
        if not is_same or id_types not in ({str}, {int}, {uuid.UUID}):
            return (
                f"copies {cls.__name__}.{declared.by[cls]} to {declared.on.__name__}.{id_field}; give both the same "
                "type: str, int or UUID"
            )
    return ""
