"""Keeps a database's users, passwords and privileges from going back in time with its data.

The primary saves them on the bus after each change, encrypted. A restore marks the saved ones with a new id. The next
primary that lacks this id applies them, before any server gets connections (`bootstrap.py`).
"""
# ruff: noqa: S608 (all values are quoted)

from __future__ import annotations

import contextlib
import secrets
import zlib
from typing import NamedTuple

import msgspec
import structlog

from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseAccountsSaved
from sixfold_functions.mysql import accounts, topics
from sixfold_functions.mysql.accounts import Account
from sixfold_functions.mysql.errors import ER_NO_SUCH_TABLE, DatabaseError, SqlError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication.protocol import Connection, quote, quote_name

_USERS = "global_priv"
_TABLES = (_USERS, "db", "tables_priv", "columns_priv", "procs_priv", "proxies_priv", "roles_mapping")
CHECKSUM_QUERY = "CHECKSUM TABLE " + ", ".join(f"mysql.{table}" for table in _TABLES)
_PASSWORD_KEYS = ("plugin", "authentication_string", "auth_or", "password_last_changed", "version_id")
_PURPOSE = "saved accounts"
_CREATE_TABLE = (
    "CREATE TABLE IF NOT EXISTS sixfold.restored_users (restore_id CHAR(32), user VARCHAR(400), action VARCHAR(100), "
    "PRIMARY KEY (restore_id, user)) COLLATE utf8mb4_bin"
)

Rows = dict[str, list[dict[str, str]]]
"""The rows of one account in MariaDB's grant tables, by table. Unlike GRANT, they can name a table that is missing."""


class SavedAccounts(NamedTuple):
    """The newest users and roles of a database."""

    restore_id: str
    rows: dict[Account, Rows]


async def read(server: Connection) -> dict[Account, Rows]:
    """Returns the users and roles of applications that `server` has. Raises SqlError."""
    selected = f"SELECT user, host FROM mysql.{_USERS} WHERE {accounts.OF_APPLICATIONS}"
    by_account: dict[Account, Rows] = {}
    for table in _TABLES:
        for row in await server.query(f"SELECT * FROM mysql.{table} WHERE (user, host) IN ({selected})"):
            by_account.setdefault(Account(row["User"], row["Host"]), {}).setdefault(table, []).append(row)
    for rows in by_account.values():
        for table_rows in rows.values():
            table_rows.sort(key=lambda row: list(row.values()))
    return {account: rows for account, rows in by_account.items() if _USERS in rows}


async def load(process: Process, keys: Keys) -> SavedAccounts | None:
    """Returns what was last saved for the database with `keys`; None if nothing was. Raises BusError."""
    if event := await topics.load_saved_accounts(process, keys.volume):
        with contextlib.suppress(DatabaseError):  # it is of a database that a restore of the system has left out
            content = zlib.decompress(keys.unseal(_PURPOSE, event.accounts))
            return SavedAccounts(event.restore_id, dict(msgspec.json.decode(content, type=list[tuple[Account, Rows]])))
    return None


async def store(process: Process, keys: Keys, saved: SavedAccounts) -> None:
    """Saves the accounts of the database with `keys`. Raises BusError."""
    content = keys.seal(_PURPOSE, zlib.compress(msgspec.json.encode(list(saved.rows.items()))))
    event = DatabaseAccountsSaved(volume=keys.volume, accounts=content, restore_id=saved.restore_id)
    await topics.publish_to_backups(process, event, topics.ACCOUNTS)


async def apply(primary: Connection, saved: SavedAccounts) -> None:
    """Gives `primary` the `saved` accounts instead of its own. It may run again after a crash. Raises SqlError."""
    restored = await read(primary)
    actions: dict[Account, str] = {}
    for account in sorted({*restored, *saved.rows}):
        rows = saved.rows.get(account, {})
        if rows == restored.get(account):
            continue
        is_definer = not rows and bool(account.host) and await accounts.count_definitions(primary, account) > 0
        action = "disabled, because views, triggers, routines or events run as it" if is_definer else ""
        if action := action or _describe_change(account, restored.get(account, {}), rows):
            actions[account] = action
            values = ", ".join(map(quote, (saved.restore_id, str(account), action)))
            await primary.execute(_CREATE_TABLE, f"REPLACE INTO sixfold.restored_users VALUES ({values})")
        if is_definer:
            await primary.execute(f"ALTER USER {account.sql} {accounts.format_password(secrets.token_hex())}")
        else:
            await _replace_rows(primary, account, rows)
    await primary.execute("FLUSH PRIVILEGES")
    if actions:
        structlog.get_logger().info(
            "users did not go back in time with the data",
            action="mysql.server.users_restored",
            users={str(account): action for account, action in actions.items()},
        )


async def _replace_rows(primary: Connection, account: Account, rows: Rows) -> None:
    for table in _TABLES:
        await primary.execute(
            f"DELETE FROM mysql.{table} WHERE user={quote(account.user)} AND host={quote(account.host)}"
        )
        for row in rows.get(table, ()):
            columns = ", ".join(f"{quote_name(column)}={quote(value)}" for column, value in row.items())
            await primary.execute(f"INSERT INTO mysql.{table} SET {columns}")


def _describe_change(account: Account, restored: Rows, present: Rows) -> str:
    if not restored or not present:
        return "created" if present else "deleted"
    restored_password, restored_privileges = _split(restored)
    password, privileges = _split(present)
    is_admin = account == Account(accounts.ADMIN)  # each database has its own password for it
    changes = {
        "password": password != restored_password and not is_admin,
        "privileges": privileges != restored_privileges,
    }
    names = " and ".join(name for name, has_changed in changes.items() if has_changed)
    return names and f"has its present {names}"


def _split(rows: Rows) -> tuple[object, object]:
    """Returns the hash of an account's password, and all that does not belong to it."""
    attributes = msgspec.json.decode(rows[_USERS][0]["Priv"])
    others = {key: value for key, value in attributes.items() if key not in _PASSWORD_KEYS}
    return attributes.get("authentication_string"), {**rows, _USERS: others}


async def list_changes(primary: Connection, restore_id: str) -> dict[str, str]:
    """Returns what `apply` has done to each user in the restore `restore_id`. Raises SqlError."""
    try:
        rows = await primary.query(f"SELECT * FROM sixfold.restored_users WHERE restore_id={quote(restore_id)}")
    except SqlError as error:
        if error.code != ER_NO_SUCH_TABLE:
            raise
        return {}
    return {row["user"]: row["action"] for row in rows}
