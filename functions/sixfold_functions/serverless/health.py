"""How the functions of an application do: their status in `sixfold status`, and their waiting dead letters."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Mapping

import msgspec

from sixfold.declaration.functions import AnyFunction
from sixfold.gateway.function_status import FunctionStatus
from sixfold.process import Process
from sixfold.worker.failures.dead_letters import DeadLetters, create_placeholder
from sixfold_events.types.aws_lambda import EventSourceMappingChanged
from sixfold_functions.aws_lambda import event_source_mappings
from sixfold_functions.serverless.catalog import STORE, Catalog
from sixfold_functions.serverless.model import Application

LETTERS_MAX = 200
"""Dead letters are counted up to this number."""


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """How a released function does, or an event source mapping of a function of Lambda's API."""

    function: str
    """For a mapping, its consumer group."""
    topics: tuple[str, ...]
    status: FunctionStatus
    dead_letters: int
    """Those that were neither redriven nor discarded."""

    def list_problems(self) -> list[str]:
        """Returns what a healthy status does not show, such as `12 dead letters`."""
        count = f"{LETTERS_MAX}+" if self.dead_letters >= LETTERS_MAX else self.dead_letters
        problems = [f"{self.status.retrying:,} to retry"] if self.status.retrying else []
        return [*problems, f"{count} dead letter{'s' * (count != 1)}"] if count else problems


async def read(
    process: Process,
    application: Application,
    statuses: Mapping[str, FunctionStatus],
    count_letters: Callable[[AnyFunction], Awaitable[int]],
) -> list[Health]:
    """Returns the health of each function of `application`, by name. `statuses` are those of the gateway."""
    if application.kind == "lambda":
        functions = await _list_mappings(process, application.name)
    else:
        functions = _list_functions(await STORE.read(process, age_s_max=0.1), application.name)
    return [
        Health(
            function=function.name,
            topics=function.topics,
            status=statuses.get(function.name) or FunctionStatus(name=function.name, status="unknown"),
            dead_letters=await count_letters(function),
        )
        for function in sorted(functions, key=lambda function: function.name)
    ]


def _list_functions(catalog: Catalog, name: str) -> list[AnyFunction]:
    version = catalog.get_live_version(name)
    return [
        create_placeholder(declaration.name, declaration.topics, declaration.dead_letter_topic or None)
        for declaration in (version.declarations if version else ())
    ]


async def _list_mappings(process: Process, name: str) -> list[AnyFunction]:
    topic = EventSourceMappingChanged.__event__.topic
    if not await process.require_bus().topics([topic]):
        return []
    mappings = await process.view(topic, event_source_mappings.Mappings)
    return [
        create_placeholder(mapping.consumer_group, (mapping.topic,), mapping.destination)
        for mapping in mappings.by_uuid.values()
        if mapping.function == name and mapping.is_hosted
    ]


async def count_dead_letters(process: Process, function: AnyFunction) -> int:
    """Returns the number of waiting dead letters of `function`, at most `LETTERS_MAX`."""
    count = 0
    async with (
        DeadLetters(process.require_bus(), function, clock=process.clock) as letters,
        contextlib.aclosing(letters.iter_letters(is_complete=False)) as waiting,
    ):
        while count < LETTERS_MAX and await anext(waiting, None) is not None:
            count += 1
    return count
