"""The schemas, users and time zones with which a new database starts."""
# ruff: noqa: S608 (all values are quoted)

from __future__ import annotations

from sixfold_functions.mysql import accounts, scheduler, time_zones
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import protocol

_FIND_TABLE = "SELECT 1 FROM information_schema.tables WHERE table_schema='sixfold' AND table_name='volumes'"


async def is_complete(server: protocol.Connection, keys: Keys) -> bool:
    """Whether `server` has all that `run` commits. Raises SqlError."""
    find_volume = f"SELECT 1 FROM sixfold.volumes WHERE name={protocol.quote(keys.volume)}"
    return bool(await server.query(_FIND_TABLE) and await server.query(find_volume))


async def run(primary: protocol.Connection, schema: str, keys: Keys) -> None:
    """Does what no earlier primary has done. It may run again after a crash. Raises SqlError.

    The user `admin` gets no global privilege. Even those for monitoring show the statements of other users.
    """
    admin = accounts.Account(accounts.ADMIN)
    volume = protocol.quote(keys.volume)
    password = accounts.format_password(keys.derive_password(accounts.ADMIN))
    if not await primary.query(_FIND_TABLE):
        await primary.execute(
            f"CREATE DATABASE IF NOT EXISTS `{schema}`", f"CREATE USER IF NOT EXISTS {admin.sql} {password}"
        )
        await accounts.grant(primary, admin, accounts.OWNER, accounts.ALL_SCHEMAS)
        await time_zones.load(primary)
        now = "TIMESTAMP(3) DEFAULT CURRENT_TIMESTAMP(3)"
        await primary.execute(
            "CREATE DATABASE IF NOT EXISTS sixfold",
            f"CREATE TABLE IF NOT EXISTS sixfold.promotions (number SERIAL PRIMARY KEY, server TEXT, at {now})",
            scheduler.CREATE_TABLE,
            "CREATE TABLE sixfold.volumes (name VARCHAR(255) PRIMARY KEY)",
        )
    # A clone or a restored database starts with the password of its source, and must never accept that one.
    if not await is_complete(primary, keys):
        await primary.execute(
            f"ALTER USER IF EXISTS {admin.sql} {password}", f"INSERT INTO sixfold.volumes SET name={volume}"
        )
