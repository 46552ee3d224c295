"""Lambda handlers that report their input or fail."""

import base64
import os
import signal
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Any

from tests.support.handler_messages import read_messages, send_message


def get_records(event: dict[str, Any]) -> list[dict[str, Any]]:
    return [record for records in event["records"].values() for record in records]


def get_values(event: dict[str, Any]) -> list[str]:
    return [base64.b64decode(record["value"]).decode() for record in get_records(event)]


def report_arguments(event: dict[str, Any], context: Any) -> None:
    names = [name for name in vars(context) if not name.startswith("_") and name not in ("identity", "client_context")]
    send_message(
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
    send_message(len(get_records(event)))
    return {"batchItemfailures": []}


def once(event: dict[str, Any], context: Any) -> str:
    send_message(len(get_records(event)))
    if len(read_messages()) == 1:
        raise RuntimeError("once")
    return "OK"


def together(event: dict[str, Any], context: Any) -> None:
    """Returns when another process is called too."""
    send_message(os.getpid())
    while len(set(read_messages())) < 2:
        time.sleep(0.01)


def write_report(event: dict[str, Any], context: Any) -> str:
    """Writes a file, and reads it after a server has responded."""
    report = Path(event["report"])
    report.write_text(context.aws_request_id)
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(event["socket"])
        connection.recv(1)
    return report.read_text()


def values(event: dict[str, Any], context: Any) -> None:
    for value in get_values(event):
        send_message(value)


def endless(event: Any, context: Any) -> None:
    send_message(os.getpid())
    time.sleep(600)


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise ValueError("no text")


def ending(event: dict[str, Any], context: Any) -> None:
    """End the process in the way that the record names."""
    [value] = get_values(event)
    send_message({"value": value, "pid": os.getpid()})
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
