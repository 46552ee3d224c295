"""Functions and Lambda handlers for tests of the Invoke API."""

from __future__ import annotations

import base64
import datetime
import json
import logging
import os
import sys
import time
from typing import Any

from tests.support.handler_messages import read_messages, send_message

from sixfold import Context, Event, PermanentError, TemporaryError, function
from sixfold.aws_lambda import lambda_function


class GreetingRequested(Event, key="name"):
    name: str


class Greeted(Event, key="name"):
    name: str
    greeting: str


@function(on=GreetingRequested, emits=[Greeted], timers=True, name="greet")
async def greet(request: GreetingRequested, ctx: Context) -> dict[str, str]:
    if request.name == "nobody":
        raise PermanentError("nobody is there")
    if request.name == "cut":
        raise PermanentError("cut \ud83d")
    if request.name == "later":
        raise TemporaryError("not now")
    print(f"greeting {request.name}")  # noqa: T201 (as handlers do)
    ctx.emit(Greeted(name=request.name, greeting=f"hello {request.name}"))
    if request.name == "tomorrow":
        ctx.schedule(datetime.timedelta(days=1), Greeted(name=request.name, greeting="again"))
    return {"greeting": f"hello {request.name}"}


class SilentError(Exception):
    """Its text cannot be made."""

    def __str__(self) -> str:
        raise ValueError("no text")


@function(on=GreetingRequested, name="unruly")
def unruly(request: GreetingRequested, ctx: Context) -> None:
    if request.name == "exit":
        sys.exit(3)
    if request.name == "stop":
        next(iter([]))
    raise SilentError


@function(on=GreetingRequested, name="counting", tables=["counts"])
async def counting(request: GreetingRequested, ctx: Context) -> None: ...


def handler(event: Any, context: Any) -> Any:
    """Whatever the event says."""
    print("printed by the handler")  # noqa: T201 (as handlers do)
    logging.getLogger("app").warning("logged by the handler")
    if event == "fail":
        raise ValueError("a bad event")
    if event == "sleep":
        time.sleep(60.0)
    if event == "process":
        return os.getpid()
    if event == "chatty":
        print("x" * 10_000 + "end")  # noqa: T201 (as handlers do)
    client = context.client_context
    return {"got": event, "id": context.aws_request_id, "custom": client.custom if client else None}


echo = lambda_function(handler, name="echo")
hasty = lambda_function(handler, name="hasty", timeout_s=0.5)


async def collect(event: Any, context: Any) -> Any:
    failures = []
    for partition, records in event["records"].items():
        for record in records:
            number = json.loads(base64.b64decode(record["value"]))["n"]
            send_message({"name": context.function_name, "n": number})
            if number < 0:
                failures.append({"itemIdentifier": {"partition": partition, "offset": record["offset"]}})
    return {"batchItemFailures": failures}


worked = lambda_function(collect, name="worked")


def hold(event: Any, context: Any) -> None:
    send_message("began")
    while "release" not in read_messages():
        time.sleep(0.01)


blocking = lambda_function(hold, name="held")
