"""The outbox: events that are committed with the user's rows. `relay.py` publishes them."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import uuid
from collections.abc import Sequence
from typing import Any

from sixfold import errors
from sixfold.declaration.functions import AnyFunction, EventTypes, Opener, function
from sixfold.invocation.context import Context
from sixfold.invocation.dry_run_mode import check_outbox_use
from sixfold.machine import clock as clocks
from sixfold.sql import stored_events
from sixfold.sql.database import OUTBOX_TABLE, Cursor
from sixfold.sql.relay import RETRY_INTERVAL, OpenDatabase, Relay
from sixfold.telemetry import tracing
from sixfold_events.classes.event import get_key
from sixfold_events.types.system import ScheduleFired


def add(cursor: Cursor, events: Sequence[Any]) -> None:
    """Inserts `events`. If one raises EventDefinitionError or EventDataError, none is inserted."""
    check_outbox_use()
    trace = tracing.get_current_context()
    payloads = [stored_events.to_text(stored_events.store_for_relay(event, *trace)) for event in events]
    now_ms = clocks.now_ms(clocks.SystemClock())
    for event, payload in zip(events, payloads, strict=True):
        event_id = uuid.uuid4().hex
        key = get_key(event)
        key_hash = event_id if key is None else hashlib.blake2b(key, digest_size=16).hexdigest()
        cursor.execute(
            f"INSERT INTO {OUTBOX_TABLE} (event_id, key_hash, payload, created_at_ms, attempts) "
            "VALUES (:event_id, :key_hash, :payload, :now_ms, 0)",
            {"event_id": event_id, "key_hash": key_hash, "payload": payload, "now_ms": now_ms},
        )


def declare_relay(
    name: str, events: EventTypes, resources: Sequence[Opener], open_database: OpenDatabase
) -> AnyFunction:
    """Returns the function that publishes the rows with `events`. Raises FunctionDefinitionError."""

    async def check_database(_tick: ScheduleFired, ctx: Context) -> None:
        """Publishes the events in an outbox."""
        # `Relay` does that. The ticks show a canary whether the new version reaches the database.
        async with open_database(ctx.function, ctx.process) as begin, begin() as transaction:
            await transaction(lambda cursor: cursor.execute(f"SELECT 1 FROM {OUTBOX_TABLE} LIMIT 0", {}), is_last=True)

    declare = function(name=name, every=RETRY_INTERVAL, emits=events, resources=resources, workers=1)
    relay = declare(check_database)
    if not relay.emits:
        raise errors.UsageError(f"relay {name}: expected the event classes of the outbox in events=, found none")
    return dataclasses.replace(relay, reads=relay.emits, background=functools.partial(Relay, open_database))
