"""The errors of workflows, and how an exception crosses the history as a `Failure`."""

from __future__ import annotations

import contextlib
import functools
import types
import typing
from collections.abc import Sequence
from typing import Any

from sixfold import errors
from sixfold.workflows import stored_values
from sixfold.workflows.history import Failure, escape_surrogates

MESSAGE_CHARS_MAX = 4_000
ATTRIBUTE_BYTES_MAX = 10_000
ATTRIBUTES_MAX = 32
_NAME_CHARS_MAX = 100

ErrorClasses = Sequence[type[Exception]]


class StepError(errors.PermanentError):
    """A step has failed for good, with an error whose class is not in the workflow's `raises=`.

    `name` is the step's name. `error_type` and `error_message` describe the error of its last attempt.
    """

    def __init__(self, name: str, error_type: str, error_message: str) -> None:
        super().__init__(name, error_type, error_message)
        self.name = name
        self.error_type = error_type
        self.error_message = error_message

    def __str__(self) -> str:
        return f"{self.name}: {Failure(self.error_type, self.error_message)}"


class ChildError(StepError):
    """A child run has failed, was cancelled from outside, or could not start. `name` is `WORKFLOW/RUN_ID`."""


class StuckError(errors.SixfoldError):
    """A run cannot continue with this code. Its history is intact, so it continues after a fix."""


class ChangedCodeError(StuckError):
    """The code does something else than it did when the history was written."""


class OperatorRequiredError(StuckError):
    """The run cannot go on with the outcome of a step. Only `resume` by a client or a command repeats that step."""


class UnfinishedCompensationError(StuckError):
    """An error has left the block of a compensation."""


class RunNotResumableError(errors.SixfoldError):
    """A failed run cannot continue from its failed step. The message says why."""


class UndeliverableError(errors.PermanentError):
    """No run can take a signal or a request of an operator, so it becomes a dead letter."""


class Again(BaseException):
    """Ends the body after `run.again`. It is no `Exception`, so that `except Exception` does not stop it."""

    def __init__(self, data: bytes) -> None:
        super().__init__()
        self.data = data


def to_failure(error: BaseException, raises: ErrorClasses = ()) -> Failure:
    """Returns `error` as data. An instance of a class in `raises` keeps its `args` and attributes.

    An attribute is kept if it has at most 10 kB, and is plain data or has the type that the class or its `__init__`
    annotates under that name. `Failure.dropped` names the others.
    """
    message = errors.get_message(error)[:MESSAGE_CHARS_MAX]
    cls = next((base for base in type(error).__mro__ if base in raises), None)
    if cls is None:
        return Failure(type(error).__name__, message)
    hints = _read_attribute_types(cls)
    args = _try_encode(list(error.args), Any)
    attributes: dict[str, bytes] = {}
    dropped = [] if args else ["args"]
    for name, value in _read_attributes(error).items():
        stored_name = escape_surrogates(str(name))[:_NAME_CHARS_MAX]
        has_room = stored_name == name and len(attributes) < ATTRIBUTES_MAX
        if has_room and (data := _try_encode(value, hints.get(name, Any))):
            attributes[name] = data
        else:
            dropped.append(stored_name)
    return Failure(type(error).__name__, message, cls.__name__, args, attributes, tuple(dropped[:ATTRIBUTES_MAX]))


def log_dropped_attributes(log: Any, failure: Failure | None) -> None:
    """Logs a warning to the structlog logger `log` if `failure` lacks attributes of its exception."""
    if failure is not None and failure.dropped:
        log.warning(
            "attributes of an error cannot be stored; annotate their types in the class that raises= lists, and keep "
            "each below 10 kB",
            action="error.attributes_dropped",
            error_type=failure.type,
            attributes=list(failure.dropped),
        )


def to_declared_error(failure: Failure, raises: ErrorClasses) -> Exception | None:
    """Returns the exception of `failure`; None if its class is not in `raises`. Raises RowTypeError.

    The constructor is not called, because its parameters need not match `args`.
    """
    cls: Any = next((cls for cls in raises if cls.__name__ == failure.declared), None)
    if cls is None:
        return None
    args = stored_values.get_codec(Any).decode(failure.args) if failure.args else [failure.message]
    builtin_base: type[Exception] = next(base for base in cls.__mro__ if base.__module__ == "builtins")
    error: Exception = builtin_base.__new__(cls, *args)
    error.args = tuple(args)
    hints = _read_attribute_types(cls)
    slots = _list_slots(cls)
    for name, data in failure.attributes.items():
        codec = stored_values.get_codec(hints.get(name, Any))
        value = codec.decode(data, f"the stored attribute {cls.__name__}.{name}")
        if name in slots:
            slots[name].__set__(error, value)
        else:
            vars(error)[name] = value
    return error


def list_leaves(error: BaseException) -> list[BaseException]:
    """Returns the exceptions in a group and its subgroups, or else `error` itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in list_leaves(member)]
    return [error]


def _list_slots(cls: type) -> dict[str, types.MemberDescriptorType]:
    """Returns the attributes that `vars` does not show, such as `OSError.filename`."""
    return {
        name: member
        for base in reversed(cls.__mro__)
        for name, member in vars(base).items()
        if isinstance(member, types.MemberDescriptorType) and not name.startswith("__")
    }


def _read_attributes(error: BaseException) -> dict[str, Any]:
    attributes = dict(vars(error))
    for name, slot in _list_slots(type(error)).items():
        with contextlib.suppress(AttributeError):
            value = slot.__get__(error)
            if value is not None or slot.__objclass__.__module__ != "builtins":  # their None means that it is not set
                attributes[name] = value
    return attributes


def _try_encode(value: object, value_type: Any) -> bytes:
    """Returns the encoded `value`; empty if it cannot be stored."""
    try:
        codec = stored_values.get_codec(value_type)
        data = codec.encode(value)
        codec.decode(data)
    except Exception:  # the codec calls validators and comparisons of the user
        return b""
    return data if len(data) <= ATTRIBUTE_BYTES_MAX else b""


@functools.lru_cache(1024)
def _read_attribute_types(cls: type[Exception]) -> dict[str, Any]:
    hints: dict[str, Any] = {}
    for annotated in (cls.__init__, cls):
        with contextlib.suppress(NameError, TypeError):
            hints |= typing.get_type_hints(annotated)
    return hints
