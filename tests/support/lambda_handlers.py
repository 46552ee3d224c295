"""Lambda handlers that report their input or fail."""

import base64
import os
import signal
import sys
import threading
import time
from typing import Any

from tests.support.told import tell, told


def records_of(event: dict[str, Any]) -> list[dict[str, Any]]:
    return [record for records in event["records"].values() for record in records]


def values_of(event: dict[str, Any]) -> list[str]:
    return [base64.b64decode(record["value"]).decode() for record in records_of(event)]


def given(event: dict[str, Any], context: Any) -> None:
    names = [name for name in vars(context) if not name.startswith("_") and name not in ("identity", "client_context")]
    tell(
        {
            "event": event,
            "context": {name: getattr(context, name) for name in names},
            "left_ms": context.get_remaining_time_in_millis(),
            "cognito": context.identity.cognito_identity_id,
            "client": context.client_context,
            "environment": dict(os.environ),
            "pid": os.getpid(),
            "main": threading.current_thread() is threading.main_thread(),
        }
    )


async def misspelled(event: dict[str, Any], context: Any) -> Any:
    tell(len(records_of(event)))
    return {"batchItemfailures": []}


def once(event: dict[str, Any], context: Any) -> str:
    tell(len(records_of(event)))
    if len(told()) == 1:
        raise RuntimeError("once")
    return "OK"


def together(event: dict[str, Any], context: Any) -> None:
    """Returns when another process is called too."""
    tell(os.getpid())
    while len(set(told())) < 2:
        time.sleep(0.01)


def values(event: dict[str, Any], context: Any) -> None:
    for value in values_of(event):
        tell(value)


def endless(event: Any, context: Any) -> None:
    tell(os.getpid())
    time.sleep(600)


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise ValueError("no text")


def ending(event: dict[str, Any], context: Any) -> None:
    """End the process in the way that the record names."""
    [value] = values_of(event)
    tell({"value": value, "pid": os.getpid()})
    match value:
        case "exit":
            sys.exit(3)
        case "unprintable":
            raise UnprintableError
        case "stop":
            next(iter([]))
        case "crash":
            os.kill(os.getpid(), signal.SIGSEGV)
        case "hang":
            time.sleep(600)
