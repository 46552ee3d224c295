"""Users, their roles, and schemas.

A user gets privileges only through a role, and no role can make a commit that the volume does not have. The functions
take the operator's connection to the primary, and raise SqlError or UsageError.
"""
# ruff: noqa: S608 (all names are quoted)

from __future__ import annotations

import hashlib
import re
from typing import NamedTuple

import msgspec

from sixfold import errors
from sixfold_functions.mysql.replication import protocol
from sixfold_functions.mysql.replication.protocol import quote, quote_name

ADMIN = "admin"
"""The user of applications. It cannot turn the binlog or semi-synchronous commits off."""
OPERATOR = "sixfold"
"""The user with all privileges. Its password is in no file."""
REPLICA = "replica"
"""The user with which external replicas log in at the binlog server. MariaDB does not know it."""
ALL_SCHEMAS = "*"
SYSTEM_SCHEMAS = ("mysql", "sys", "sixfold", "performance_schema", "information_schema")
MONITOR = "monitor"
"""The only role that is not for a schema. It shows the statements of all users."""
OWNER = "owner"
_READ = ("SELECT", "SHOW VIEW")
_WRITE = (*_READ, "INSERT", "UPDATE", "DELETE", "EXECUTE", "CREATE TEMPORARY TABLES", "LOCK TABLES")
ROLES = {
    "read": _READ,
    "write": _WRITE,
    OWNER: ("ALL PRIVILEGES",),
    MONITOR: ("PROCESS", "BINLOG MONITOR", "SLAVE MONITOR"),
}
_GUARD = "LOCK TABLES"
"""A privilege that allows nothing without SELECT. Of a user's grants for schemas, only the most specific one counts. So
this one hides a schema from a grant for `%`."""
_HIDDEN_PATTERNS = ("mysql", "sys", "sixfold", "performance\\_schema", "#%")
_INTERNAL_USERS = (OPERATOR, "mariadb.sys")
OF_APPLICATIONS = (
    f"user NOT IN {_INTERNAL_USERS} "
    # MariaDB's installation adds accounts without a password for the machine's own users.
    "AND NOT (host='localhost' AND JSON_VALUE(priv, '$.authentication_string')<=>'invalid')"
)
"""Selects the users and roles of applications in `mysql.global_priv`."""
_ACCOUNT = re.compile(r"(\w[\w.-]{0,79})(?:@([\w.:%/-]{1,255}))?", re.ASCII)
_GRANT = re.compile(r"GRANT (.+?) ON (?:\*|`((?:[^`]|``)+)`)\.\* TO ")


class Account(NamedTuple):
    """A user, and the pattern of the addresses from which it may connect."""

    user: str
    host: str = "%"

    def __str__(self) -> str:
        return self.user if self.host == "%" else f"{self.user}@{self.host}"

    @property
    def sql(self) -> str:
        """The account as SQL names it."""
        return f"{quote(self.user)}@{quote(self.host)}"


class User(msgspec.Struct, frozen=True, kw_only=True):
    """An account with its privileges."""

    name: str
    roles: list[str]
    """For example `read on shop`. Privileges that are no role are given as MariaDB shows them."""


class Schema(msgspec.Struct, frozen=True, kw_only=True):
    """A schema of applications."""

    name: str
    collation: str
    tables: int
    """Including views and sequences."""


def parse_account(text: str) -> Account:
    """Parses `USER` or `USER@HOST`. Raises UsageError, also for a user of Sixfold or MariaDB itself."""
    if (match := _ACCOUNT.fullmatch(text)) is None:
        raise errors.UsageError(
            "expected USER or USER@HOST, such as reports@10.0.%, with up to 80 letters, digits and _.- in USER"
        )
    if match[1] in (*_INTERNAL_USERS, REPLICA) or match[1].upper() == "PUBLIC":
        raise errors.UsageError(f"expected a user of applications, but the name {match[1]} is reserved; choose another")
    return Account(match[1], (match[2] or "%").lower())


def is_system_schema(name: str) -> bool:
    """Whether applications must not use the schema `name`. MariaDB reserves the names that start with `#`."""
    return name.lower() in SYSTEM_SCHEMAS or name.startswith("#")


def check_schema(name: str) -> None:
    """Raises UsageError unless `name` can be a schema of applications."""
    if not 0 < len(name) <= 64 or not name.isprintable() or name == ALL_SCHEMAS:
        raise errors.UsageError(f"expected a schema name of 1 to 64 characters, found {name[:80]!r}")
    if is_system_schema(name):
        raise errors.UsageError(
            f"expected a schema of applications, but {name} is reserved: changes there can make commits that the volume "
            "does not have; choose another name"
        )


def check_role(role: str, schema: str) -> None:
    """Raises UsageError unless `role` can be granted on `schema`."""
    if role not in ROLES:
        raise errors.UsageError(
            f"expected one of the roles {', '.join(ROLES)}, found {role!r}. Other global privileges, such as SUPER or "
            "REPLICATION SLAVE, are not granted: they allow commits that the volume does not have"
        )
    if schema != ALL_SCHEMAS:
        check_schema(schema)


def to_pattern(schema: str) -> str:
    """Returns the pattern with which GRANT means exactly `schema`."""
    return "%" if schema == ALL_SCHEMAS else re.sub(r"[\\_%]", r"\\\g<0>", schema)


def format_password(password: str) -> str:
    """Returns the clause that sets `password`. It has only the hash, because the statement goes into the binlog."""
    digest = hashlib.sha1(hashlib.sha1(password.encode()).digest()).hexdigest()  # noqa: S324 (mysql_native_password)
    return f"IDENTIFIED BY PASSWORD '*{digest.upper()}'"


async def has_user(primary: protocol.Connection, account: Account) -> bool:
    """Whether `account` exists."""
    condition = f"user={quote(account.user)} AND host={quote(account.host)}"
    return bool(await primary.query(f"SELECT 1 FROM mysql.global_priv WHERE {condition}"))


async def check_user(primary: protocol.Connection, account: Account) -> None:
    """Raises UsageError unless `account` exists."""
    if not await has_user(primary, account):
        names = [str(other) for other in await _list_accounts(primary)]
        raise errors.unknown_name_error("user", str(account), names, "`sixfold mysql users list` shows all")


async def grant(primary: protocol.Connection, account: Account, role: str, schema: str) -> None:
    """Gives `account` the role `role` on `schema`, instead of its privileges there. `monitor` ignores `schema`."""
    check_role(role, schema)
    privileges = ROLES[role]
    if role == MONITOR:
        await primary.execute(f"GRANT {', '.join(privileges)} ON *.* TO {account.sql}")
        return
    if schema == ALL_SCHEMAS:  # first, so that these schemas are never open
        await primary.execute(*(f"GRANT {_GUARD} ON `{pattern}`.* TO {account.sql}" for pattern in _HIDDEN_PATTERNS))
    target = f"{quote_name(to_pattern(schema))}.*"
    former = (await _read_grants(primary, account)).get(to_pattern(schema), ())
    if role != OWNER and not set(former) <= set(privileges):
        # Remove only the surplus, so that what the user keeps works all the time.
        surplus = [name for name in await _list_schema_privileges(primary, account, schema) if name not in privileges]
        await primary.execute(f"REVOKE {', '.join(surplus)} ON {target} FROM {account.sql}")
    await primary.execute(f"GRANT {', '.join(privileges)} ON {target} TO {account.sql}")


async def _list_schema_privileges(primary: protocol.Connection, account: Account, schema: str) -> list[str]:
    condition = f"grantee={quote(account.sql)} AND table_schema=BINARY {quote(to_pattern(schema))}"
    rows = await primary.query(f"SELECT privilege_type FROM information_schema.schema_privileges WHERE {condition}")
    return [row["privilege_type"] for row in rows]


async def revoke(primary: protocol.Connection, account: Account, schema: str | None) -> None:
    """Removes the role of `account` on `schema`; with None, the role `monitor`."""
    if schema is None:
        await primary.execute(f"REVOKE {', '.join(ROLES[MONITOR])} ON *.* FROM {account.sql}")
        return
    if schema != ALL_SCHEMAS:
        check_schema(schema)
    if to_pattern(schema) not in await _read_grants(primary, account):
        raise errors.UsageError(
            f"expected that {account} has a role on {schema}, found none; see: sixfold mysql users list"
        )
    await primary.execute(f"REVOKE ALL PRIVILEGES ON {quote_name(to_pattern(schema))}.* FROM {account.sql}")


async def _show_grants(primary: protocol.Connection, account: Account) -> list[str]:
    return [line for row in await primary.query(f"SHOW GRANTS FOR {account.sql}") for line in row.values()]


async def _read_grants(primary: protocol.Connection, account: Account) -> dict[str | None, list[str]]:
    """Returns the privileges by the pattern of their schemas. Global ones are under None."""
    matches = filter(None, map(_GRANT.match, await _show_grants(primary, account)))
    return {match[2] and match[2].replace("``", "`"): match[1].split(", ") for match in matches}


async def _list_accounts(primary: protocol.Connection) -> list[Account]:
    rows = await primary.query(f"SELECT user, host FROM mysql.global_priv WHERE {OF_APPLICATIONS} ORDER BY user, host")
    return [Account(*row.values()) for row in rows if row["host"]]  # roles have no host


async def describe_user(primary: protocol.Connection, account: Account) -> User:
    """Returns the roles of `account`."""
    roles = []
    for line in await _show_grants(primary, account):
        if (match := _GRANT.match(line)) is None:  # for a table or a routine, or a role of MariaDB
            roles.append(line.removeprefix("GRANT ").partition(" TO `")[0])
            continue
        privileges = match[1]
        pattern = match[2]
        role = next((name for name in ROLES if set(ROLES[name]) == set(privileges.split(", "))), privileges)
        if pattern is None and privileges != "USAGE":
            roles.append(role if role == MONITOR else f"{privileges} on the server")
        elif pattern is not None and not (pattern in _HIDDEN_PATTERNS and privileges == _GUARD):
            schema = re.sub(r"\\(.)|%", lambda part: part[1] or ALL_SCHEMAS, pattern.replace("``", "`"))
            roles.append(f"{role} on {schema}")
    return User(name=str(account), roles=sorted(roles))


async def list_users(primary: protocol.Connection) -> list[User]:
    """Returns the users of applications, sorted by name."""
    return [await describe_user(primary, account) for account in await _list_accounts(primary)]


async def count_definitions(primary: protocol.Connection, account: Account) -> int:
    """Returns the number of views, triggers, routines and events that run with the privileges of `account`."""
    definer = quote(f"{account.user}@{account.host}")
    counts = (
        f"(SELECT COUNT(*) FROM information_schema.{kind} WHERE definer=BINARY {definer})"
        for kind in ("views", "triggers", "routines", "events")
    )
    return int((await primary.values(f"SELECT {' + '.join(counts)}"))[0])


async def list_schemas(primary: protocol.Connection) -> list[Schema]:
    """Returns the schemas of applications, sorted by name."""
    rows = await primary.query("SELECT schema_name, default_collation_name FROM information_schema.schemata ORDER BY 1")
    return [
        Schema(name=name, collation=collation, tables=await count_tables(primary, name))
        for name, collation in map(dict.values, rows)
        if not is_system_schema(name)
    ]


async def count_tables(connection: protocol.Connection, schema: str) -> int:
    """Returns the number of tables, views and sequences that the connection's user sees in `schema`."""
    query = f"SELECT COUNT(*) FROM information_schema.tables WHERE table_schema=_utf8mb4 X'{schema.encode().hex()}'"
    return int((await connection.values(query))[0])
