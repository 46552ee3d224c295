"""The values that a process of Sixfold passes to another one that it starts. They share one environment variable.

The started process removes each value when it reads it, so that its own children do not inherit it.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Mapping, MutableMapping

VARIABLE = "SIXFOLD_STARTUP"
"""A JSON object with what a process gets from the one that starts it, such as its name and its sockets."""


class Key(enum.StrEnum):
    """The name of a value. Those that end in `_FD` are numbers of inherited descriptors."""

    NAME = "name"
    """Name of the process in the system."""
    MEMBER = "member"
    """Name under which the process joins its consumer groups (static membership)."""
    TERMINAL = "terminal"
    """Set if the process logs to the supervisor's terminal instead of a file."""
    RELOADER_PID = "reloader_pid"
    """Pid of `sixfold run --reload`. Its child ends with that process, also after a SIGKILL."""
    LIFELINE_FD = "lifeline_fd"
    """Socket that connects the process to its supervisor."""
    LISTEN_FD = "listen_fd"
    """Listening socket of the gateway."""
    START_LOCK_FD = "start_lock_fd"
    """Lock that a command passes to the `sixfold up --detach` that it runs, so that no other start comes between them."""
    FORKSERVER_FD = "forkserver_fd"
    """Socket of a fork server to the supervisor."""
    CHANNEL_FD = "channel_fd"
    """Socket on which a process of a released version exchanges messages with the process that has requested it."""


def add(environment: Mapping[str, str], values: Mapping[Key, str] | Mapping[Key, int]) -> dict[str, str]:
    """Returns a copy of `environment` that also has `values`."""
    result = dict(environment)
    update(result, values)
    return result


def update(environment: MutableMapping[str, str], values: Mapping[Key, str] | Mapping[Key, int]) -> None:
    """Sets `values` in `environment`, and keeps its other values."""
    texts = {key.value: str(value) for key, value in values.items()}
    _write(environment, _read(environment) | texts)


def get(environment: Mapping[str, str], key: Key) -> str | None:
    """Returns a value; None if it is not set."""
    return _read(environment).get(key)


def pop(environment: MutableMapping[str, str], key: Key) -> str | None:
    """Removes a value and returns it; None if it is not set. The variable is removed with its last value."""
    values = _read(environment)
    if key not in values:
        return None
    value = values.pop(key)
    _write(environment, values)
    return value


def pop_descriptor(environment: MutableMapping[str, str], key: Key) -> int:
    """Like `pop`, for a descriptor that the process requires. Raises KeyError if it is not set."""
    number = pop(environment, key)
    if number is None:
        raise KeyError(f"expected {key} in {VARIABLE}; only Sixfold may start this process")
    return int(number)


def _read(environment: Mapping[str, str]) -> dict[str, str]:
    values: dict[str, str] = json.loads(environment.get(VARIABLE, "{}"))
    return values


def _write(environment: MutableMapping[str, str], values: Mapping[str, str]) -> None:
    if values:
        environment[VARIABLE] = json.dumps(values)
    else:
        environment.pop(VARIABLE, None)
