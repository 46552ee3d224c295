"""The schemas, users and time zones with which a new database starts."""
# ruff: noqa: S608 (all values are quoted)

from __future__ import annotations

from sixfold_functions.mysql import accounts, saved_accounts
from sixfold_functions.mysql.engine import scheduler, time_zones
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import protocol
from sixfold_functions.mysql.saved_accounts import SavedAccounts

_FIND_TABLE = "SELECT 1 FROM information_schema.tables WHERE table_schema='sixfold' AND table_name='volumes'"


async def _has_mark(server: protocol.Connection, name: str) -> bool:
    """Whether a primary has prepared the data for the volume or the restore `name`. An empty name needs nothing."""
    return not name or bool(await server.query(f"SELECT 1 FROM sixfold.volumes WHERE name={protocol.quote(name)}"))


async def is_complete(server: protocol.Connection, keys: Keys, saved: SavedAccounts | None) -> bool:
    """Whether `server` has all that `run` commits. Raises SqlError."""
    if not await server.query(_FIND_TABLE):
        return False
    return await _has_mark(server, keys.volume) and await _has_mark(server, saved.restore_id if saved else "")


async def run(primary: protocol.Connection, schema: str, keys: Keys, saved: SavedAccounts | None) -> None:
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
    if saved and not await _has_mark(primary, saved.restore_id):
        await saved_accounts.apply(primary, saved)
        await primary.execute(f"INSERT INTO sixfold.volumes SET name={protocol.quote(saved.restore_id)}")
    # A clone or a restored database starts with the password of its source, and must never accept that one.
    if not await _has_mark(primary, keys.volume):
        await primary.execute(
            f"ALTER USER IF EXISTS {admin.sql} {password}", f"INSERT INTO sixfold.volumes SET name={volume}"
        )
