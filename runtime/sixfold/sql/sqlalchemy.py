"""The outbox and the inbox for SQLAlchemy 2, plain and async. See docs/guides/transactions.md.

Both add their table to your `MetaData`, so that Alembic's `--autogenerate` creates it. `opener` is a resource that yields
an `Engine` or a `sessionmaker`, or their async kinds.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, overload

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.orm import Session

from sixfold import errors
from sixfold.declaration.functions import AnyFunction, EventTypes, Opener, format_callable, is_async
from sixfold.invocation.resources import FunctionResources
from sixfold.process import Process
from sixfold.sql import database, inbox, outbox
from sixfold.sql.database import Begin, Cursor, Parameters, Result, Transaction
from sixfold.worker.calls.call_limits import CallLimit
from sixfold_events import AnyEvent, Tombstone

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
    from sqlalchemy.orm import scoped_session

__all__ = ["Inbox", "Outbox"]


_LONG_TEXT = sa.Text().with_variant(mysql.LONGTEXT(), "mysql", "mariadb")


class Outbox:
    """Events that are published if, and only if, your transaction commits."""

    def __init__(self, metadata: sa.MetaData, opener: Opener) -> None:
        _check_arguments(metadata, opener)
        self._opener = opener
        self.table = _define_table(
            database.OUTBOX_TABLE,
            metadata,
            sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), primary_key=True),
            sa.Column("event_id", sa.String(32), nullable=False),
            sa.Column("key_hash", sa.String(32), nullable=False),
            sa.Column("payload", _LONG_TEXT, nullable=False),
            sa.Column("created_at_ms", sa.BigInteger, nullable=False),
            sa.Column("attempts", sa.BigInteger, nullable=False),
            sa.Column("attempted_at_ms", sa.BigInteger),
            sa.Column("is_stopping_key", sa.SmallInteger),
            sa.Column("error", sa.Text),
            sa.Index("ix_sixfold_outbox_key_hash", "key_hash", "id", "is_stopping_key"),
            sa.Index("ix_sixfold_outbox_state", "is_stopping_key", "id"),
            sqlite_autoincrement=True,  # otherwise the id of a deleted row returns
        )
        _define_table(
            database.BINDING_TABLE,
            metadata,
            sa.Column("id", sa.SmallInteger, primary_key=True, autoincrement=False),
            sa.Column("bus_id", sa.Text, nullable=False),
        )

    @overload
    def add(self, connection: sa.Connection | Session | scoped_session[Any], *events: AnyEvent | Tombstone) -> None: ...

    @overload
    def add(self, connection: AsyncConnection | AsyncSession, *events: AnyEvent | Tombstone) -> Awaitable[None]: ...

    def add(self, connection: Any, *events: AnyEvent | Tombstone) -> Awaitable[None] | None:
        """Adds `events` to the open transaction of a connection or a session. Await it for an async one.

        It flushes a session first. Raises EventDataError for an event that could not be published, and DeclarationError
        with `AUTOCOMMIT`. If the result is not awaited, the commit raises DeclarationError.
        """
        if hasattr(connection, "session_factory"):  # a scoped session
            connection = connection()
        if not hasattr(connection, "run_sync"):
            _add(connection, self.table, events)
            return None
        owner = connection.sync_session if hasattr(connection, "sync_session") else connection.sync_connection
        if owner not in _await_checks:
            _await_checks[owner] = _AwaitCheck(owner)
        return _await_checks[owner].watch(functools.partial(connection.run_sync, _add, self.table, events))

    def relay(self, *, name: str, events: EventTypes) -> AnyFunction:
        """Returns the function that publishes this outbox. `events` must have the classes of all its events."""
        return outbox.declare_relay(name, events, [self._opener], self._open_database)

    @contextlib.asynccontextmanager
    async def _open_database(self, relay: AnyFunction, process: Process) -> AsyncIterator[Begin]:
        pool = (await process.resources.get(FunctionResources)).get(relay, self._opener)

        @contextlib.asynccontextmanager
        async def begin_async() -> AsyncIterator[Transaction]:
            async with pool.begin() as connection:
                yield lambda work, **_: connection.run_sync(lambda plain: work(_Cursor(_connect(plain, self.table))))

        @contextlib.contextmanager
        def begin_plain() -> Iterator[Cursor]:
            with pool.begin() as connection:
                yield _Cursor(_connect(connection, self.table))

        if _is_async_pool(pool, self._opener):
            yield begin_async
        else:
            async with database.open_thread(begin_plain) as begin:
                yield begin


class Inbox:
    """Makes the writes of handlers and steps take effect once. It knows an event for `retention`."""

    def __init__(
        self, metadata: sa.MetaData, opener: Opener, *, retention: datetime.timedelta = inbox.RETENTION
    ) -> None:
        _check_arguments(metadata, opener)
        self._opener = opener
        self._expiry = inbox.Expiry(retention)
        self.table = _define_table(
            database.INBOX_TABLE,
            metadata,
            sa.Column("id", sa.String(32), primary_key=True),
            sa.Column("expires_at_ms", sa.BigInteger, nullable=False, index=True),
            sa.Column("outcome", _LONG_TEXT),
        )

    def transactional[R, A, C](self, handler: Callable[[A, C, Any], R]) -> Callable[[A, C], R]:
        """Gives a handler or a step a connection or session with an open transaction, as its third argument.

        The transaction commits if it returns. A repeat is skipped, and has the first call's events, timers and result.
        A batch has one transaction, and the handler gets only its new events.
        A session's own `commit()` and `rollback()` end only a savepoint in it.
        Put it below `@function` or `@step`, whose `resources=` must list the opener. Raises FunctionDefinitionError.
        """
        expiry = self._expiry

        async def call_async(argument: Any, ctx: Any) -> Any:
            entry = inbox.Entry(argument, ctx, expiry.retention)
            pool = self._check_pool(await ctx.resource(self._opener), handler)
            engine = self._find_async_engine(pool)
            if expiry.is_due(ctx.process):
                async with engine.begin() as connection:
                    await _create_transaction(connection)(functools.partial(expiry.delete, ctx.process))
            async with engine.begin() as connection:
                transaction = _create_transaction(connection)
                if not await transaction(entry.claim):
                    return entry.first_result
                async with _lend_async(pool, connection, handler) as owner:
                    call: Any = handler(*entry.arguments, owner)
                    return await transaction(functools.partial(entry.complete, await call))

        def call_plain(argument: Any, ctx: Any) -> Any:
            entry = inbox.Entry(argument, ctx, expiry.retention)
            pool = self._check_pool(ctx.resource(self._opener), handler)
            engine = self._find_engine(pool)
            if expiry.is_due(ctx.process):
                with engine.begin() as connection:
                    expiry.delete(ctx.process, _Cursor(connection))
            with engine.begin() as connection:
                if not entry.claim(_Cursor(connection)):
                    return entry.first_result
                with _lend(pool, connection, handler) as owner:
                    result = handler(*entry.arguments, owner)
                    return entry.complete(result, _Cursor(connection))

        def find_limit(function: AnyFunction, resources: FunctionResources) -> CallLimit:
            pool = self._check_pool(resources.get(function, self._opener), handler)
            return _compute_limit(self._find_engine(pool))

        wrapper = call_async if is_async(handler) else call_plain
        wrapped: Callable[[A, C], R] = inbox.wrap(handler, wrapper, ("event", "ctx", "connection"), find_limit)
        return wrapped

    def _find_engine(self, pool: Any) -> sa.Engine:
        """Returns the plain kind of the engine that has the inbox's table. Raises DeclarationError."""
        bind = getattr(pool, "sync_engine", pool)
        if _is_sessionmaker(pool):
            session = pool()
            bind = _find_bind(getattr(session, "sync_session", session), self.table)
        if not isinstance(bind, sa.Engine):
            raise errors.DeclarationError(
                f"expected a session on an engine, found one on a {type(bind).__name__}; pass the engine as `bind=`"
            )
        return bind

    def _find_async_engine(self, pool: Any) -> Any:
        from sqlalchemy.ext.asyncio import AsyncEngine  # it needs greenlet

        return AsyncEngine(self._find_engine(pool)) if _is_sessionmaker(pool) else pool

    def _check_pool(self, pool: Any, handler: Callable[..., Any]) -> Any:
        if _is_async_pool(pool, self._opener) != is_async(handler):
            keyword = "def" if is_async(handler) else "async def"
            raise errors.DeclarationError(
                f"{format_callable(self._opener)} yields a {type(pool).__name__}; define {format_callable(handler)} "
                f"with `{keyword}`"
            )
        return pool


def _is_sessionmaker(pool: object) -> bool:
    return callable(pool)


def _compute_limit(engine: sa.Engine) -> CallLimit:
    """The pool's overflow is left for a relay and other code."""
    if engine.dialect.name == "sqlite":  # it has one writer at a time
        return CallLimit(engine.url.database, 1)
    size = engine.pool.size() if isinstance(engine.pool, sa.QueuePool) else 0
    return CallLimit(engine.pool, size or inbox.TRANSACTIONS_MAX)


@contextlib.contextmanager
def _lend(pool: Any, connection: sa.Connection, handler: Callable[..., Any]) -> Iterator[Any]:
    """Yields the argument for `handler`: `connection`, or a session on it. Neither can commit the transaction."""
    with _guard_transaction(connection, handler):
        if not _is_sessionmaker(pool):
            yield connection
            return
        with pool() as session:
            _join_transaction(session, connection)
            try:
                yield session
            except inbox.RollbackError:
                session.flush()  # a dry run shows the errors of pending objects
                raise
            session.commit()


@contextlib.asynccontextmanager
async def _lend_async(pool: Any, connection: Any, handler: Callable[..., Any]) -> AsyncIterator[Any]:
    """Does the same as `_lend` for an async connection."""
    with _guard_transaction(connection.sync_connection, handler):
        if not _is_sessionmaker(pool):
            yield connection
            return
        async with pool() as session:
            _join_transaction(session.sync_session, connection.sync_connection)
            try:
                yield session
            except inbox.RollbackError:
                await session.flush()  # a dry run shows the errors of pending objects
                raise
            await session.commit()


def _join_transaction(session: Any, connection: sa.Connection) -> None:
    """Makes a plain session use savepoints on `connection` wherever it would use that connection's engine.

    The transaction must have written already: only then Python's sqlite3 begins it, and RELEASE commits nothing.
    """
    get_bind = session.get_bind  # it covers `bind=`, `binds=` and a subclass that routes statements

    def get_joined_bind(*arguments: Any, **options: Any) -> Any:
        bind = get_bind(*arguments, **options)
        return connection if bind is connection.engine else bind

    session.get_bind = get_joined_bind
    session.join_transaction_mode = "create_savepoint"
    _joined_sessions[connection] = weakref.ref(session)


_joined_sessions = weakref.WeakKeyDictionary[sa.Connection, Callable[[], object]]()


@sa.event.listens_for(Session, "after_begin")
def _on_session_begin(session: Session, _transaction: object, connection: sa.Connection) -> None:
    get_session = _joined_sessions.get(connection)
    if get_session is not None and get_session() is not session:
        raise errors.DeclarationError(
            "expected one session in the transaction of an inbox, found a second one, whose commits a rollback of the "
            "first would discard; pass the handler's session to that code"
        )


@contextlib.contextmanager
def _guard_transaction(connection: sa.Connection, handler: Callable[..., Any]) -> Iterator[None]:
    """Raises DeclarationError if the block begins or commits a transaction, or uses `connection` after its end."""
    advice = "use begin_nested(), or let the opener yield a sessionmaker, and call these methods on its session"

    def on_commit(_connection: object) -> None:
        connection.invalidate()  # otherwise it returns to its pool with the transaction open
        raise inbox.transaction_control_error(handler, advice)

    sa.event.listen(connection, "commit", on_commit)
    try:
        yield
    except sa.exc.InvalidRequestError as error:
        # Not NoResultFound, for example, which a handler may raise again after a rollback.
        is_misuse = type(error) in (sa.exc.InvalidRequestError, sa.exc.PendingRollbackError, sa.exc.ResourceClosedError)
        if is_misuse and (not connection.in_transaction() or "can't call begin() here" in str(error)):
            raise inbox.transaction_control_error(handler, advice) from error
        raise
    finally:
        sa.event.remove(connection, "commit", on_commit)


def _connect(owner: Any, table: sa.Table) -> sa.Connection:
    """Returns the connection on which a plain connection or session writes to `table`. Raises DeclarationError."""
    if isinstance(owner, sa.Connection):
        return owner
    if not hasattr(owner, "get_bind"):
        raise errors.DeclarationError(f"expected a connection or a session, found a {type(owner).__name__}")
    connection: sa.Connection = owner.connection(bind_arguments={"bind": _find_bind(owner, table)})
    return connection


def _find_bind(session: Any, table: sa.Table) -> Any:
    """A bind for a base class reaches only mapped tables, but its user expects it for the whole `MetaData`."""
    binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})  # public since SQLAlchemy 2.1
    related = {key: bind for key, bind in binds.items() if getattr(key, "metadata", None) is table.metadata}
    base_binds = {bind for key, bind in related.items() if isinstance(key, type) and "metadata" in vars(key)}
    if table not in binds and len(base_binds) == 1 and base_binds == set(related.values()):
        return session.get_bind(bind=base_binds.pop())  # in an inbox's session, that is the inbox's connection
    if all(name.startswith("sixfold_") for name in table.metadata.tables):  # any of them may have the user's rows
        related = binds
    with contextlib.suppress(sa.exc.UnboundExecutionError):
        bind = session.get_bind(clause=table.insert())
        if table in binds or set(related.values()) <= {bind, bind.engine}:
            return bind
    raise errors.DeclarationError(
        f"expected one database for {table.name} in the session, found none or several; add the `table` of the outbox "
        "or the inbox to `binds=`, with the engine that its opener yields"
    )


def _add(owner: Any, table: sa.Table, events: Sequence[AnyEvent | Tombstone]) -> None:
    cursor = _Cursor(_connect(owner, table))
    if not isinstance(owner, sa.Connection):
        try:
            owner.flush()  # its updates lock their rows first, so that concurrent events are in the order of the commits
        except sa.exc.InvalidRequestError as error:
            if "already flushing" not in str(error):
                raise
            raise errors.DeclarationError(
                "found a session in the middle of a flush, whose rows may not be locked yet; add the event in an "
                "`after_flush` listener, and pass session.connection()"
            ) from None
    outbox.add(cursor, events)


class _AwaitCheck:
    """Ensures that each async `add` ends before the next one, and within its transaction. `owner` is the plain kind."""

    def __init__(self, owner: Any) -> None:
        self._pending: object = None
        if isinstance(owner, sa.Connection):
            sa.event.listen(owner, "commit", self._on_commit)
            sa.event.listen(owner, "rollback", self._on_end)
        else:
            sa.event.listen(owner, "before_commit", self._on_commit)
            sa.event.listen(owner, "after_transaction_end", self._on_end)

    def watch(self, add: Callable[[], Awaitable[None]]) -> Awaitable[None]:
        if self._pending is not None:
            raise _not_awaited_error("the next one, which can take several events")
        self._pending = add

        async def add_to_outbox() -> None:
            if self._pending is not add:
                raise _not_awaited_error("the rollback")
            try:
                await add()
            finally:
                self._pending = None

        return add_to_outbox()

    def _on_commit(self, owner: object) -> None:
        if self._pending is not None:
            if isinstance(owner, sa.Connection):
                self._pending = None
                owner.invalidate()  # otherwise it returns to its pool with the transaction open
            raise _not_awaited_error("the commit")

    def _on_end(self, _owner: object, transaction: Any = None) -> None:
        if transaction is None or transaction.parent is None:
            self._pending = None


_await_checks = weakref.WeakKeyDictionary[Any, _AwaitCheck]()


def _not_awaited_error(later: str) -> errors.DeclarationError:
    return errors.DeclarationError(f"found a call of outbox.add without `await`; await it before {later}")


class _Cursor:
    """Implements `Cursor` for a plain connection."""

    def __init__(self, connection: sa.Connection) -> None:
        self._connection = connection
        dialect = self._connection.dialect
        self.dialect = database.check_dialect(dialect.name)
        with contextlib.suppress(AttributeError, NotImplementedError):  # before SQLAlchemy 2.0.43, or another driver
            pooled: Any = self._connection.connection
            has_started = self.dialect == "sqlite" and pooled.driver_connection.in_transaction  # by a listener's BEGIN
            if not has_started and dialect.detect_autocommit_setting(pooled.dbapi_connection):
                raise database.no_transaction_error("remove the isolation level AUTOCOMMIT")

    def execute(self, statement: str, parameters: Parameters) -> Result:
        result = self._connection.execute(sa.text(statement), parameters)
        return Result(result.all(), 0) if result.returns_rows else Result((), result.rowcount)


def _create_transaction(connection: Any) -> Transaction:
    """Returns the `Transaction` of an async connection."""
    return lambda work, **_: connection.run_sync(lambda plain: work(_Cursor(plain)))


def _is_async_pool(pool: Any, opener: Opener) -> bool:
    """Raises DeclarationError unless `pool` can begin transactions of their own."""
    names = {cls.__name__ for cls in type(pool).__mro__}  # importing the async classes would need greenlet
    if names.isdisjoint(("Engine", "sessionmaker", "AsyncEngine", "async_sessionmaker")):
        raise errors.DeclarationError(
            f"expected {format_callable(opener)} to yield an engine or a sessionmaker, found a {type(pool).__name__}"
        )
    is_async_class = hasattr(getattr(pool, "class_", None), "run_sync")  # `sessionmaker(class_=AsyncSession)`
    return is_async_class or not names.isdisjoint(("AsyncEngine", "async_sessionmaker"))


def _check_arguments(metadata: object, opener: object) -> None:
    if not isinstance(metadata, sa.MetaData):
        raise errors.UsageError(f"expected a MetaData, such as Base.metadata, found a {type(metadata).__name__}")
    if not callable(opener) or hasattr(opener, "begin"):
        raise errors.UsageError(f"expected a function that yields an engine, found a {type(opener).__name__}")


def _define_table(name: str, metadata: sa.MetaData, *columns: sa.Column[Any] | sa.Index, **options: Any) -> sa.Table:
    """The table is in the connection's default schema, whatever that of `metadata` is."""
    return sa.Table(name, metadata, *columns, schema=sa.BLANK_SCHEMA, keep_existing=True, **options)
