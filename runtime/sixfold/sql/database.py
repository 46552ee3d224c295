"""What the outbox and the inbox need from a database library."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, NamedTuple, Protocol

from sixfold import errors
from sixfold.concurrency.daemon_thread import DaemonThread
from sixfold.concurrency.tasks import shield

OUTBOX_TABLE = "sixfold_outbox"
BINDING_TABLE = "sixfold_outbox_binding"
INBOX_TABLE = "sixfold_inbox"
_DIALECTS = ("postgresql", "mysql", "sqlite")

Parameters = Mapping[str, object]


class Result(NamedTuple):
    """The result of a statement."""

    rows: Sequence[Sequence[Any]]
    changed_rows: int


class Cursor(Protocol):
    """Runs statements in an open transaction. It blocks."""

    @property
    def dialect(self) -> str:
        """`postgresql`, `mysql` or `sqlite`."""

    def execute(self, statement: str, parameters: Parameters) -> Result:
        """`statement` names its parameters as `:name`."""


class Transaction(Protocol):
    """An open transaction, for use in an event loop."""

    def __call__[T](self, work: Callable[[Cursor], T], /, *, is_last: bool = False) -> Awaitable[T]:
        """Calls `work` where it may block.

        With `is_last`, the transaction may end directly after it. Its locks then do not wait for the event loop, which
        may itself be blocked by them.
        """


Begin = Callable[[], AbstractAsyncContextManager[Transaction]]
"""Opens a transaction. The end of its block commits it, and an error rolls it back."""


def check_dialect(name: str) -> str:
    """Returns the dialect with this name in SQLAlchemy or Django. Raises DeclarationError."""
    dialect = "mysql" if name == "mariadb" else name
    if dialect not in _DIALECTS:
        raise errors.DeclarationError(f"expected PostgreSQL, MySQL, MariaDB or SQLite, found {name}")
    return dialect


def format_insert_if_absent(values: str, cursor: Cursor) -> str:
    """Returns an INSERT that does nothing if the key exists. `values` is the text after INTO."""
    if cursor.dialect == "mysql":
        return f"INSERT IGNORE INTO {values}"
    return f"INSERT INTO {values} ON CONFLICT DO NOTHING"


def no_transaction_error(advice: str) -> errors.DeclarationError:
    return errors.DeclarationError(
        f"expected an open transaction, found a connection that commits each statement; {advice}"
    )


@contextlib.asynccontextmanager
async def open_thread(
    begin: Callable[[], AbstractContextManager[Cursor]], close: Callable[[], None] = lambda: None
) -> AsyncIterator[Begin]:
    """Yields a `Begin` for a library that blocks. One thread runs all its transactions, and `close` at the end."""
    thread = DaemonThread("database")

    def call[T](target: Callable[..., T], *arguments: Any) -> Awaitable[T]:
        # Shielded: a cancellation must not drop the end of a transaction from the thread's queue.
        return shield(thread.call(target, *arguments))

    @contextlib.asynccontextmanager
    async def begin_in_thread() -> AsyncIterator[Transaction]:
        stack = contextlib.ExitStack()
        cursor: Cursor | None = None

        def run[T](work: Callable[[Cursor], T], is_last: bool) -> T:
            nonlocal cursor
            if cursor is None:
                cursor = stack.enter_context(begin())
            with stack if is_last else contextlib.nullcontext():
                return work(cursor)

        try:
            yield lambda work, is_last=False: call(run, work, is_last)
        except BaseException as error:
            await call(stack.__exit__, type(error), error, error.__traceback__)
            raise
        await call(stack.close)

    try:
        yield begin_in_thread
    finally:
        closing = call(close)
        thread.stop()
        await closing
