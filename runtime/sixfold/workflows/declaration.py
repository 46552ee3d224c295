"""Frozen descriptions of a workflow and its steps. `decorators.py` creates them."""

from __future__ import annotations

import datetime
import functools
import inspect
import operator
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any

from sixfold import errors, row_codec
from sixfold.bus.base import Start
from sixfold.declaration import filters, functions
from sixfold.declaration.functions import (
    Hook,
    Opener,
    Retry,
)
from sixfold.workflows import determinism, stored_values, value_types
from sixfold.workflows.failures import StuckError
from sixfold.workflows.history import VALUE_BYTES_MAX
from sixfold.workflows.stored_values import Codec
from sixfold_events import Event, EventDefinitionError
from sixfold_events.classes import instances, models
from sixfold_events.classes.event import join_key, read_path
from sixfold_events.records import plain

RUN_ID_BYTES_MAX = 500


@dataclass(frozen=True, kw_only=True, eq=False)
class Step[**P, R]:
    """A step's handler with its options. Outside a workflow's body, calling it calls the handler."""

    name: str
    """Name in histories. Keep it when you rename the handler."""
    handler: Callable[P, R]
    retry: Retry
    timeout_s: float
    """Time limit of one attempt."""
    resources: tuple[Opener, ...]
    takes_argument: bool
    default_argument: Any
    """`inspect.Parameter.empty` if there is none."""
    takes_context: bool
    argument_codec: Codec[Any]
    result_codec: Codec[Any]

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        determinism.reject_in_body(f"the step {self.name} was called directly", "use `await run.step(STEP, argument)`")
        return self.handler(*args, **kwargs)

    def build_arguments(self, data: bytes) -> list[Any]:
        """Returns the handler's arguments before its context. The encoded `data` may be empty. Raises RowTypeError."""
        arguments = []
        if self.takes_argument and data:
            arguments = [self.argument_codec.decode(data, "its stored argument")]
        elif self.needs_argument:
            raise row_codec.RowTypeError("it was called without an argument; give its parameter a default")
        elif self.takes_argument:
            arguments = [self.default_argument]
        return arguments

    @property
    def needs_argument(self) -> bool:
        return self.takes_argument and self.default_argument is inspect.Parameter.empty


AnyStep = Step[..., Any]


@dataclass(frozen=True, kw_only=True, eq=False)
class Workflow[E, R](functions.FunctionGroup):
    """A workflow's body with its declaration. `E` is the event that starts a run, and `R` is the result."""

    name: str
    body: Callable[[E, Any], Coroutine[Any, Any, R]]
    on: type[Event]
    """The event type that starts a run, or the `PlainType` of a topic."""
    by: Mapping[type[Event], str]
    """For `on` and each signal, the field that holds the run's id."""
    steps: Mapping[str, AnyStep]
    """By name."""
    signals: tuple[type[Event], ...]
    """Event types that `run.receive` may wait for."""
    signal_with_start: tuple[type[Event], ...]
    """Those of `signals` that start a run if their id has no open one. Its start event has only the id and defaults."""
    start: Start | None
    """Where it first reads the topics of `on` and `signals`. With None, it stops if they have events that start runs."""
    filter: tuple[filters.Pattern, ...]
    """A published event of the type `on` starts a run if it matches one of these, or if there are none."""
    around: tuple[Hook, ...]
    """Hooks that run around each attempt of a step, with its argument and its context."""
    emits: tuple[type[Event], ...]
    raises: tuple[type[Exception], ...]
    """Expected errors. A step that raises one is not retried, and the body gets it as this class. If one leaves the
    body, the run has failed."""
    children: tuple[AnyWorkflow, ...]
    """Workflows that `run.child` may start."""
    version: int
    """`run.version` of the runs that start from now on."""
    retention: datetime.timedelta
    """How long an ended run is kept. Its id cannot be used again during this time."""
    concurrency: int
    """Maximum number of step attempts that run at once in a worker."""
    workers: functions.Workers
    """How many processes run it after `sixfold release`; see `Function.workers`. One by default."""
    result_codec: Codec[Any]
    summary: str = ""
    """First paragraph of the body's docstring, as one line."""
    _steps_by_handler: dict[Any, AnyStep] = field(default_factory=dict, init=False, repr=False)

    def __post_init__(self) -> None:
        self._steps_by_handler.update({declared.handler: declared for declared in self.steps.values()})

    @functools.cached_property
    def checker(self) -> determinism.Checker:
        return determinism.Checker(self._steps_by_handler)

    @property
    def has_plain_steps(self) -> bool:
        return not all(functions.is_async(declared.handler) for declared in self.steps.values())

    def find_step(self, target: object) -> AnyStep | None:
        """Returns the declared step for a `Step` or its handler; None if there is none."""
        if isinstance(target, Step):
            return target if self.steps.get(target.name) is target else None
        return self._steps_by_handler.get(target)

    def get_signal_class(self, event_type: str) -> type[Event]:
        """Returns the class of a stored signal. Raises StuckError if `signals=` lacks it."""
        for cls in self.signals:
            if cls.__event__.type == event_type:
                return cls
        raise StuckError(
            f"the run has a signal of the type {event_type}, but signals= has "
            f"{', '.join(cls.__event__.type for cls in self.signals) or 'none'}; keep it in signals=, and give a renamed "
            f'class type="{event_type}"'
        )

    def get_class(self, event: object) -> type[Event]:
        """Returns the class of a start event or a signal. That of a plain value is `on`."""
        return self.on if plain.is_plain(self.on) and type(event) not in self.signals else type(event)  # type: ignore[return-value]

    def get_run_id(self, event: Any) -> str:
        """Returns the id of the run that a start event or a signal belongs to. Raises PermanentError if it has none."""
        cls = self.get_class(event)
        id_field = self.by[cls]
        try:
            value = read_path(event, id_field)
            key = join_key([value])
            found = f"{len(key):,} bytes" if key else repr(value)
        except KeyError, AttributeError, EventDefinitionError:
            key = None
            found = "no such field with text, a number or an id"
        if not key or len(key) > RUN_ID_BYTES_MAX:
            raise errors.PermanentError(
                f"{self.name}: expected a run id of 1 to {RUN_ID_BYTES_MAX} bytes in {cls.__name__}.{id_field}, "
                f"found {found}; set this field, or choose another with by="
            )
        return key.hex() if isinstance(value, bytes) else key.decode()

    def find_start_problem(self, event: object) -> str:
        """Says why `event` cannot start a run; empty if it can. `encode_event` checks the items of a dict."""
        hints = self.on.hints if plain.is_plain(self.on) else [self.on]
        classes = [hint if models.has_fields(hint) else dict for hint in hints]
        if type(event) in classes:
            return ""
        return f"{self.name} starts with a {' or '.join(cls.__name__ for cls in classes)}, found {type(event).__name__}"

    def encode_event(self, event: Any) -> bytes:
        """Returns a start event or a signal as `Entry.data`. Raises RowValueError if it cannot be stored."""
        return encode_value(get_event_codec(self.get_class(event)), event, f"the event {type(event).__name__}")

    def create_start_event(self, run_id: str) -> Event:
        """Returns the event with which a signal of `signal_with_start` starts a run."""
        fields = value_types.index_fields(self.on)
        id_field = self.by[self.on]
        values = {name: field.info.get_default() for name, field in fields.items() if field.info.get_default}
        (id_type,) = fields[id_field].types.classes
        values[id_field] = id_type(run_id)
        event: Event = instances.construct(self.on, values, fields.keys() - {id_field})
        instances.set_attributes(event, instances.derive_attributes(self.on, values))
        return event

    def starts_on_signal(self, event_type: str) -> bool:
        """Whether `signal_with_start` has this type."""
        return any(cls.__event__.type == event_type for cls in self.signal_with_start)

    def is_retryable(self, error: BaseException) -> bool:
        """Whether another attempt may follow after a step raised `error`."""
        return not isinstance(error, (errors.PermanentError, *self.raises))


AnyWorkflow = Workflow[Any, Any]


def get_event_type(cls: type[Event]) -> Any:
    """Returns the type as which a history stores the events of `cls`."""
    return functools.reduce(operator.or_, cls.hints) if plain.is_plain(cls) else cls


def get_event_codec(cls: type[Event]) -> Codec[Any]:
    return stored_values.get_codec(get_event_type(cls))


def encode_value(codec: Codec[Any], value: object, description: str) -> bytes:
    """Encodes a value for a history. Raises RowValueError, also if it does not have the type of `codec`."""
    data = encode_any_value(codec, value, description)
    try:
        codec.decode(data, description)
    except row_codec.RowTypeError as error:
        raise row_codec.RowValueError(str(error)) from error
    return data


def encode_any_value(codec: Codec[Any], value: object, description: str) -> bytes:
    """As `encode_value`, but accepts a value of another type."""
    try:
        data = codec.encode(value)
    except row_codec.RowValueError as error:
        raise row_codec.RowValueError(f"{description}: {error}") from error
    if len(data) > VALUE_BYTES_MAX:
        raise row_codec.RowValueError(
            f"{description} has {len(data):,} bytes, expected at most {VALUE_BYTES_MAX:,}; store large data elsewhere "
            "and pass a reference"
        )
    return data
