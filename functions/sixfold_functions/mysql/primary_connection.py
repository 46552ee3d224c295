"""Connects to the primary of a database, from any machine that can decrypt the database's key."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

from sixfold import errors
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import accounts, client, settings, topics
from sixfold_functions.mysql.addresses import read_client_host
from sixfold_functions.mysql.engine import engine
from sixfold_functions.mysql.errors import ER_ACCESS_DENIED, ProtocolError, SqlError
from sixfold_functions.mysql.keys import Keys, unlock
from sixfold_functions.mysql.replication import protocol

PRIMARY_TIMEOUT_S = 30.0
"""How long a connection waits for a primary."""
CONNECT_TIMEOUT_S = 15.0
PASSWORD_VARIABLE = "MYSQL_PWD"  # noqa: S105 (the name that MariaDB's clients use)
_SESSION = "SET NAMES utf8mb4, sql_mode='NO_AUTO_CREATE_USER', autocommit=1, sql_select_limit=18446744073709551615, lock_wait_timeout=60"

Address = tuple[str, int] | Path


class Session(NamedTuple):
    """The operator's connection to the primary of `database`."""

    database: DatabaseDefined
    keys: Keys
    primary: protocol.Connection


async def connect(
    process: Process, database: DatabaseDefined, keys: Keys, user: str = accounts.OPERATOR, password: str | None = None
) -> tuple[protocol.Connection, Address]:
    """Logs in at the primary, by default with the derived password. Returns the connection and its address.

    It tries the primary's socket (only for the operator), its own port, and the endpoint. TCP uses verified TLS.
    Raises DatabaseError.
    """
    primary = await client.wait_for_primary(process, database, timeout_s=PRIMARY_TIMEOUT_S)
    directory = topics.get_database_directory(process.data_dir, database.name)
    socket = directory / "servers" / primary.server / "data" / engine.SOCKET
    addresses: list[Address] = [socket] if user == accounts.OPERATOR and socket.exists() else []
    addresses += [(primary.host, primary.port), (read_client_host(database, process.data_dir), database.port)]
    password = keys.derive_password(user) if password is None else password
    problems = []
    for address in addresses:
        tls = None if isinstance(address, Path) else keys.client_context()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                connection = await protocol.connect(address, user, password, tls)
                if user == accounts.OPERATOR:
                    await settings.isolate_session(connection)
                return connection, address
        except (ProtocolError, TimeoutError) as error:
            problems.append(str(error) or f"no response within {CONNECT_TIMEOUT_S:g} s")
    raise ProtocolError(
        f"expected to reach the primary of {database.name}, but: {'; '.join(problems)}. For other machines, it needs an "
        f"address beyond loopback: sixfold mysql create {database.name} --host ADDRESS"
    )


async def load_database(process: Process, name: str) -> tuple[DatabaseDefined, Keys]:
    """Returns the definition and the keys of the database `name`."""
    database = await topics.load_definition(process, name)
    return database, await unlock(process, database, wait=False)


@contextlib.asynccontextmanager
async def open_session(process: Process, name: str) -> AsyncIterator[Session]:
    """Yields the operator's connection to the primary of the database `name`. Raises SixfoldError."""
    database, keys = await load_database(process, name)
    primary, _ = await connect(process, database, keys)
    with contextlib.closing(primary):
        await primary.execute(_SESSION)
        yield Session(database, keys, primary)


async def connect_as_admin(
    process: Process, database: DatabaseDefined, keys: Keys
) -> tuple[protocol.Connection, Address, str]:
    """Like `connect`, for `admin`. Also returns the password that worked: the derived one, or that in `MYSQL_PWD`.

    Raises UsageError, with the way to a new password, if neither works.
    """
    for password in filter(None, (keys.derive_password(accounts.ADMIN), os.environ.get(PASSWORD_VARIABLE))):
        try:
            return *await connect(process, database, keys, accounts.ADMIN, password), password
        except SqlError as error:
            if error.code != ER_ACCESS_DENIED:
                raise
    raise errors.UsageError(
        f"expected that {accounts.ADMIN} has the password that Sixfold made, but it was changed, for example with SET "
        f"PASSWORD. Put the current one into ${PASSWORD_VARIABLE}, or replace it: sixfold mysql rotate {database.name}"
    )
