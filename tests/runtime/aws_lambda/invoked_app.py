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

from tests.support.told import tell, told

from sixfold import Context, Event, PermanentError, TemporaryError, function
from sixfold.aws_lambda import lambda_function


class Asked(Event, key="name"):
    name: str


class Greeted(Event, key="name"):
    name: str
    greeting: str


@function(on=Asked, emits=[Greeted], name="greet")
async def greet(asked: Asked, ctx: Context) -> dict[str, str]:
    if asked.name == "nobody":
        raise PermanentError("nobody is there")
    if asked.name == "cut":
        raise PermanentError("cut \ud83d")
    if asked.name == "later":
        raise TemporaryError("not now")
    print(f"greeting {asked.name}")  # noqa: T201 (as handlers do)
    ctx.emit(Greeted(name=asked.name, greeting=f"hello {asked.name}"))
    if asked.name == "tomorrow":
        ctx.schedule(datetime.timedelta(days=1), Greeted(name=asked.name, greeting="again"))
    return {"greeting": f"hello {asked.name}"}


class SilentError(Exception):
    """Its text cannot be made."""

    def __str__(self) -> str:
        raise ValueError("no text")


@function(on=Asked, name="unruly")
def unruly(asked: Asked, ctx: Context) -> None:
    if asked.name == "exit":
        sys.exit(3)
    if asked.name == "stop":
        next(iter([]))
    raise SilentError


@function(on=Asked, name="counting", tables=["counts"])
async def counting(asked: Asked, ctx: Context) -> None: ...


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


echo = lambda_function(handler, name="echo", timeout_s=0.5)


async def collect(event: Any, context: Any) -> Any:
    failures = []
    for partition, records in event["records"].items():
        for record in records:
            number = json.loads(base64.b64decode(record["value"]))["n"]
            tell({"name": context.function_name, "n": number})
            if number < 0:
                failures.append({"itemIdentifier": {"partition": partition, "offset": record["offset"]}})
    return {"batchItemFailures": failures}


worked = lambda_function(collect, name="worked")


def hold(event: Any, context: Any) -> None:
    tell("began")
    while "release" not in told():
        time.sleep(0.01)


held = lambda_function(hold, name="held")
