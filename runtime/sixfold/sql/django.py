"""The outbox and the inbox for Django's ORM. Import this after `django.setup()`. See docs/guides/transactions.md.

Subclass `OutboxEvent` and `InboxEntry` in a `models.py`, so that `makemigrations` creates their tables.
"""

from __future__ import annotations

import contextlib
import datetime
import re
from collections.abc import Callable, Iterator
from typing import Any

from django import db
from django.db import models, transaction

from sixfold import errors
from sixfold.declaration.functions import AnyFunction, EventTypes, FunctionDefinitionError, format_callable, is_async
from sixfold.sql import database, inbox, outbox
from sixfold.sql.database import Cursor, Parameters, Result
from sixfold.worker.calls.call_limits import CallLimit
from sixfold_events import AnyEvent, Tombstone

__all__ = ["Inbox", "InboxEntry", "Outbox", "OutboxEvent"]


_PARAMETER = re.compile(r":(\w+)")
_WRITE = re.compile(r"\s*(INSERT|UPDATE|DELETE)\b", re.IGNORECASE)
_POOL_SIZE = 4
"""The default of psycopg's pool."""
_REJECTIONS = ("This is forbidden when an 'atomic' block is active", "A durable atomic block cannot be nested")
"""How Django rejects the control of a transaction inside `atomic()`."""


class OutboxEvent(models.Model):  # type: ignore[misc]  # Django has no types
    """The abstract model of the outbox's table."""

    id = models.BigAutoField(primary_key=True)
    event_id = models.CharField(max_length=32)
    key_hash = models.CharField(max_length=32)
    payload = models.TextField()
    created_at_ms = models.BigIntegerField()
    attempts = models.BigIntegerField()
    attempted_at_ms = models.BigIntegerField(null=True)
    is_stopping_key = models.SmallIntegerField(null=True)
    error = models.TextField(null=True)

    class Meta:
        abstract = True
        db_table = database.OUTBOX_TABLE
        indexes = (
            models.Index(fields=["key_hash", "id", "is_stopping_key"], name="ix_sixfold_outbox_key_hash"),
            models.Index(fields=["is_stopping_key", "id"], name="ix_sixfold_outbox_state"),
        )


class InboxEntry(models.Model):  # type: ignore[misc]
    """The abstract model of the inbox's table."""

    id = models.CharField(max_length=32, primary_key=True)
    expires_at_ms = models.BigIntegerField(db_index=True)
    outcome = models.TextField(null=True)

    class Meta:
        abstract = True
        db_table = database.INBOX_TABLE


class _Binding(models.Model):  # type: ignore[misc]
    id = models.SmallIntegerField(primary_key=True)
    bus_id = models.TextField()

    class Meta:
        abstract = True
        db_table = database.BINDING_TABLE


def _on_model_prepared(sender: Any, **_: object) -> None:
    """Checks a subclass of the abstract models. Adds the model of the outbox's second table to its app."""
    options = sender._meta  # noqa: SLF001 (public despite its name)
    for base, table in ((OutboxEvent, database.OUTBOX_TABLE), (InboxEntry, database.INBOX_TABLE)):
        if issubclass(sender, base) and options.db_table != table:
            raise errors.DeclarationError(
                f"expected the table {table} for {sender.__name__}, found {options.db_table}; derive its Meta from "
                f"{base.__name__}.Meta, and set no db_table"
            )
    if issubclass(sender, OutboxEvent) and not options.proxy:
        meta = type("Meta", (_Binding.Meta,), {"app_label": options.app_label, "managed": options.managed})
        type(f"{sender.__name__}Binding", (_Binding,), {"__module__": sender.__module__, "Meta": meta})


models.signals.class_prepared.connect(_on_model_prepared)


class Outbox:
    """Events that are published if, and only if, your transaction in the database `using` commits."""

    def __init__(self, using: str | None = None) -> None:
        self._using = using or db.DEFAULT_DB_ALIAS
        self._has_alias = using is not None

    def add(self, *events: AnyEvent | Tombstone) -> None:
        """Adds `events` to the open transaction.

        Raises EventDataError for an event that could not be published, and DeclarationError outside a transaction.
        """
        if not self._has_alias:
            _check_routers(OutboxEvent, "Outbox")
        if transaction.get_autocommit(self._using):
            raise database.no_transaction_error(
                f'the outbox is in the database "{self._using}", so use transaction.atomic() or ATOMIC_REQUESTS there'
            )
        outbox.add(_Cursor(self._using), events)

    def relay(self, *, name: str, events: EventTypes) -> AnyFunction:
        """Returns the function that publishes this outbox. `events` must have the classes of all its events."""
        using = self._using
        return outbox.declare_relay(
            name, events, (), lambda *_: database.open_thread(lambda: _begin(using), db.connections.close_all)
        )


class Inbox:
    """Makes the writes of handlers and steps to the database `using` take effect once, for `retention`."""

    def __init__(self, using: str | None = None, *, retention: datetime.timedelta = inbox.RETENTION) -> None:
        self._using = using or db.DEFAULT_DB_ALIAS
        self._has_alias = using is not None
        self._expiry = inbox.Expiry(retention)
        self._logged_aliases: set[str] = set()

    def transactional[R, A, C](self, handler: Callable[[A, C], R]) -> Callable[[A, C], R]:
        """Runs a plain `def` handler or step in `transaction.atomic()`.

        A repeat is skipped, and has the first call's events, timers and result.
        A batch has one transaction, and the handler gets only its new events.
        Put it below `@function` or `@step`. Raises FunctionDefinitionError.
        """
        if is_async(handler):
            raise FunctionDefinitionError(f"{format_callable(handler)}: Django's transactions need a plain `def`")

        def call(argument: Any, ctx: Any) -> Any:
            if not self._has_alias:
                _check_routers(InboxEntry, "Inbox")
            entry = inbox.Entry(argument, ctx, self._expiry.retention)
            if self._expiry.is_due(ctx.process):
                with _begin(self._using) as cursor:
                    self._expiry.delete(ctx.process, cursor)
            with _begin(self._using) as cursor:
                if not entry.claim(cursor):
                    return entry.first_result
                with _guard_transaction(self._using, handler), self._watch_other_databases(ctx):
                    return entry.complete(handler(*entry.arguments), cursor)

        wrapped: Callable[[A, C], R] = inbox.wrap(handler, call, ("event", "ctx"), self._find_limit)
        return wrapped

    @contextlib.contextmanager
    def _watch_other_databases(self, ctx: Any) -> Iterator[None]:
        """Warns of the first write to each other database. With a router, the handler's code does not show it."""

        def on_execute(execute: Callable[..., Any], statement: object, values: Any, many: bool, context: Any) -> Any:
            alias = context["connection"].alias
            if alias not in self._logged_aliases and _WRITE.match(str(statement)):
                self._logged_aliases.add(alias)
                ctx.log.warning(
                    "the handler writes to another database than its inbox's; that is not rolled back, and can repeat",
                    action="inbox.other_database",
                    database=alias,
                )
            return execute(statement, values, many, context)

        with contextlib.ExitStack() as stack:
            for alias in set(db.connections) - {self._using}:
                stack.enter_context(db.connections[alias].execute_wrapper(on_execute))
            yield

    def _find_limit(self, *_: object) -> CallLimit:
        if self._using not in db.connections:
            raise errors.DeclarationError(f"expected an entry of DATABASES for the inbox, found {self._using!r}")
        connection = db.connections[self._using]
        if connection.vendor == "sqlite":  # it has one writer at a time
            return CallLimit(self._using, 1)
        pool = connection.settings_dict["OPTIONS"].get("pool")
        if not pool:
            return CallLimit(self._using, inbox.TRANSACTIONS_MAX)
        options = {} if pool is True else pool
        size = options.get("max_size") or options.get("min_size", _POOL_SIZE)
        return CallLimit(self._using, max(1, size - 1))  # one is left for a relay and other code


def _check_routers(base: Any, class_name: str) -> None:
    """Raises DeclarationError if a router takes the user's subclass of `base` out of the default database."""
    for model in base.__subclasses__():
        if (alias := db.router.db_for_write(model)) != db.DEFAULT_DB_ALIAS:
            raise errors.DeclarationError(
                f'expected {model.__name__} in the default database, found a router that writes it to "{alias}"; use '
                f'{class_name}("{alias}")'
            )


@contextlib.contextmanager
def _guard_transaction(using: str, handler: Callable[..., Any]) -> Iterator[None]:
    """Raises DeclarationError if the block fails because it tried to end its transaction. A retry would do the same."""
    try:
        yield
    except (db.Error, RuntimeError) as error:
        if db.connections[using].closed_in_transaction or errors.get_message(error).startswith(_REJECTIONS):
            advice = "remove that call, or use an inner transaction.atomic() without durable=True"
            raise inbox.transaction_control_error(handler, advice) from error
        raise


class _Cursor:
    """Implements `Cursor` for this thread's connection."""

    def __init__(self, using: str) -> None:
        self._connection = db.connections[using]
        self.dialect = database.check_dialect(self._connection.vendor)

    def execute(self, statement: str, parameters: Parameters) -> Result:
        values = [parameters[name] for name in _PARAMETER.findall(statement)]
        with self._connection.cursor() as cursor:
            cursor.execute(_PARAMETER.sub("%s", statement), values)
            return Result(cursor.fetchall(), 0) if cursor.description else Result((), cursor.rowcount)


@contextlib.contextmanager
def _begin(using: str) -> Iterator[Cursor]:
    """Django replaces a broken connection only at the end of a request, and a relay has none."""
    _check_connection(db.connections[using])
    try:
        with transaction.atomic(using, durable=True):
            yield _Cursor(using)
    except db.Error:
        db.connections[using].close()
        raise
    finally:
        if db.connections[using].settings_dict["OPTIONS"].get("pool"):
            db.connections[using].close()  # returns it to the pool


def _check_connection(connection: Any) -> None:
    """Raises DeclarationError unless `connection` can commit a transaction of its own."""
    if connection.vendor == "sqlite" and connection.is_in_memory_db():
        raise errors.DeclarationError(
            "expected an SQLite database in a file, found one in memory, where threads do not wait for locks; for "
            f'tests, set DATABASES["{connection.alias}"]["TEST"] = {{"NAME": "test.sqlite3"}}'
        )
    if not connection.get_autocommit():
        raise errors.DeclarationError(
            "expected to begin a transaction, found one that is open; remove transaction.atomic() from the hooks and "
            "decorators around @inbox.transactional, and leave AUTOCOMMIT on"
        )
