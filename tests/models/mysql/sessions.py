"""Several sessions of one user in one schema. One thread drives them, so their statements have one order."""

from __future__ import annotations

import concurrent.futures
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pymysql
from tests.models.mysql import contents
from tests.support.waiting import eventually_sync

NAMES = "ABC"
NO_TLS: dict[str, Any] = {"ssl_disabled": True}
"""With TLS, the driver loads the machine's certificates for each connection, which is half the time of a history."""


class Sessions:
    """Runs statements in the schema `schema`, and records them. `connect` accepts PyMySQL's options."""

    def __init__(self, connect: Callable[..., pymysql.Connection[Any]], schema: str) -> None:
        self.schema = schema
        self.transcript: list[str] = []
        self.succeeded = 0
        """The number of statements without an error."""
        self.failed = 0
        self.lock_wait_s = 30
        """How long the statements of new sessions wait for the lock of a table."""
        self._connect = connect
        self._connections: dict[str, pymysql.Connection[Any]] = {}

    def run(self, session: str, statement: str) -> bool:
        """Returns whether the server accepted `statement`. Raises MySQLError if the connection fails."""
        self.transcript.append(f"/* {session} */ {statement};")
        try:
            contents.query(self._open(session), statement)
        except pymysql.MySQLError as error:
            self.transcript[-1] += f" -- error {error.args[0]}"
            if error.args[0] in contents.CLIENT_ERRORS:
                raise
            self.failed += 1
            return False
        self.succeeded += 1
        return True

    def inspect(self, statement: str) -> list[tuple[str, ...]]:
        """Runs a query in a further session with default settings, and does not record it."""
        return [tuple(value.decode() for value in row) for row in contents.query(self._open("inspector"), statement)]

    def is_in_transaction(self, session: str) -> bool:
        connection = self._connections.get(session)
        return connection is not None and contents.query(connection, "SELECT @@in_transaction") == ((b"1",),)

    def disconnect(self, session: str) -> None:
        """Closes a session. Its next statement opens a new one."""
        if connection := self._connections.pop(session, None):
            self.transcript.append(f"-- {session} disconnects")
            connection.close()

    def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()

    def _open(self, session: str) -> pymysql.Connection[Any]:
        if session not in self._connections:
            # Results stay bytes, because a session may choose any character set. No other session can release a row
            # while this one waits for it.
            limits = f"SET innodb_lock_wait_timeout = 0, lock_wait_timeout = {self.lock_wait_s}"
            self._connections[session] = self._connect(use_unicode=False, conv={}, init_command=limits, **NO_TLS)
            self._connections[session].select_db(self.schema)
        return self._connections[session]


@contextlib.contextmanager
def run_slowly(
    connect: Callable[..., pymysql.Connection[Any]], schema: str, sequence: str, count: int
) -> Iterator[None]:
    """Runs a statement that takes `count` values of `sequence`, and ends only with the `with` block or its server."""
    with (
        connect(**NO_TLS) as holder,
        connect(read_timeout=None, **NO_TLS) as slow,
        concurrent.futures.ThreadPoolExecutor(1) as pool,
    ):
        ((slow_id,),) = contents.query(slow, "SELECT CONNECTION_ID()")
        lock = f"'slow-{slow_id}'"
        contents.query(holder, f"DO GET_LOCK({lock}, 0)")
        waiting = f"SELECT 1 FROM information_schema.processlist WHERE id = {slow_id} AND state = 'User lock'"
        slow.select_db(schema)
        statement = f"SELECT NEXTVAL({sequence}), IF(seq = {count}, GET_LOCK({lock}, 3600), 0) FROM seq_1_to_{count}"
        result = pool.submit(contents.query, slow, statement)
        try:
            eventually_sync(lambda: result.done() or contents.query(holder, waiting), "it waits", every_s=0.005)
            assert not result.done(), result.exception()
            yield
        finally:
            with contextlib.suppress(pymysql.MySQLError):
                contents.query(holder, f"DO RELEASE_LOCK({lock})")
