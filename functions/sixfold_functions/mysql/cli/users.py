"""`sixfold mysql …`: users, schemas, rotate and update-time-zones."""

from __future__ import annotations

import secrets
import urllib.parse
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from sixfold import errors
from sixfold.cli.command import Result, command, table
from sixfold.concurrency.waits import Wait
from sixfold.files import private_files
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import accounts, client, connection_files, keys, primary_connection, topics
from sixfold_functions.mysql.accounts import Account
from sixfold_functions.mysql.cli import creation
from sixfold_functions.mysql.cli.creation import Database, Name
from sixfold_functions.mysql.engine import time_zones
from sixfold_functions.mysql.replication import protocol

users_app = typer.Typer(
    no_args_is_help=True,
    help="Create users, and give them roles.",
    epilog="Example:  sixfold mysql users create reports --role read",
)
schemas_app = typer.Typer(
    no_args_is_help=True,
    help="Create, list and delete the schemas of a database.",
    epilog="Example:  sixfold mysql schemas create billing",
)

User = Annotated[str, typer.Argument(help="USER, or USER@HOST with a pattern of addresses, such as 10.0.%.")]
Schema = Annotated[str, typer.Argument(help="Name of the schema.")]
Role = Annotated[str, typer.Option("--role", help="read, write or owner of a schema; or monitor of the server.")]
RoleSchema = Annotated[
    str, typer.Option("--schema", help="The role's schema, or * for all. Default: the database's first schema.")
]
PasswordFile = Annotated[
    Path | None, typer.Option("--password-file", help="File with the password to set. Default: a random one.")
]


class Login(msgspec.Struct, frozen=True, kw_only=True):
    """A user that has just got a password."""

    name: str
    roles: list[str]
    password_file: str


def _get_password_path(process: Process, database: DatabaseDefined, account: Account) -> Path:
    name = urllib.parse.quote(str(account), safe="@")[:200]
    return topics.get_database_directory(process.data_dir, database.name) / "users" / name


async def _set_password(
    process: Process, session: primary_connection.Session, verb: str, account: Account, password_file: Path | None
) -> Path:
    """Runs CREATE USER or ALTER USER with the password in `password_file`, or a random one. Returns its file."""
    password = creation.read_password_file(password_file) if password_file else secrets.token_hex(16)
    path = _get_password_path(process, session.database, account)
    private_files.make_directory(path.parent)
    await session.primary.execute(f"{verb} USER {account.sql} {accounts.format_password(password)}")
    if password_file:
        path.unlink(missing_ok=True)
        return password_file
    private_files.replace(path, password.encode())
    return path


def _render_users(users: list[accounts.User]) -> Result:
    return Result(users, table(users, {"user": "name", "roles": "roles"}))


async def _render_user(session: primary_connection.Session, account: Account) -> Result:
    user = await accounts.describe_user(session.primary, account)
    return Result(user, _render_users([user]).view)


async def _render_login(session: primary_connection.Session, account: Account, path: Path) -> Result:
    user = await accounts.describe_user(session.primary, account)
    login = Login(name=user.name, roles=user.roles, password_file=str(path))
    return Result(login, f"user {user.name} ({', '.join(user.roles) or 'no role'}) has the password in {path}")


def _reject_admin(account: Account) -> None:
    if account == Account(accounts.ADMIN):
        raise errors.UsageError(
            f"{account} always owns all schemas; for fewer privileges: sixfold mysql users create NAME --role ROLE"
        )


@command(users_app, "create")
async def create_user(
    process: Process,
    user: User,
    database: Database = "",
    role: Role = "",
    schema: RoleSchema = "",
    password_file: PasswordFile = None,
) -> Result:
    """Create a user. Prints the file with its password.

    Example:  sixfold mysql users create reports --role read
    """
    account = accounts.parse_account(user)
    if schema and not role:
        raise errors.UsageError("expected --role with --schema")
    async with primary_connection.open_session(process, database) as session:
        schema = schema or topics.get_schema_name(session.database)
        if role:
            accounts.check_role(role, schema)
        if await accounts.has_user(session.primary, account):
            raise errors.UsageError(
                f"user {account} exists; change it with `sixfold mysql users grant` or `sixfold mysql rotate --user`"
            )
        path = await _set_password(process, session, "CREATE", account, password_file)
        if role:
            await accounts.grant(session.primary, account, role, schema)
        return await _render_login(session, account, path)


@command(users_app, "list")
async def list_users(process: Process, database: Database = "") -> Result:
    """List the users with their roles.

    Example:  sixfold mysql users list
    """
    async with primary_connection.open_session(process, database) as session:
        return _render_users(await accounts.list_users(session.primary))


@command(users_app)
async def grant(process: Process, user: User, role: Role, schema: RoleSchema = "", database: Database = "") -> Result:
    """Give a user a role. It replaces the user's role on that schema.

    Example:  sixfold mysql users grant reports --role write --schema billing
    """
    account = accounts.parse_account(user)
    if role != accounts.MONITOR and role in accounts.ROLES:
        _reject_admin(account)
    async with primary_connection.open_session(process, database) as session:
        await accounts.check_user(session.primary, account)
        await accounts.grant(session.primary, account, role, schema or topics.get_schema_name(session.database))
        return await _render_user(session, account)


@command(users_app)
async def revoke(
    process: Process,
    user: User,
    schema: RoleSchema = "",
    monitor: Annotated[bool, typer.Option("--monitor", help="Remove the role monitor instead.")] = False,
    database: Database = "",
) -> Result:
    """Remove a user's role on a schema.

    Example:  sixfold mysql users revoke reports --schema billing
    """
    account = accounts.parse_account(user)
    if not monitor:
        _reject_admin(account)
    elif schema:
        raise errors.UsageError("expected either --schema or --monitor, found both")
    async with primary_connection.open_session(process, database) as session:
        await accounts.check_user(session.primary, account)
        schema = schema or topics.get_schema_name(session.database)
        await accounts.revoke(session.primary, account, None if monitor else schema)
        return await _render_user(session, account)


@command(users_app, "delete")
async def delete_user(
    process: Process,
    user: User,
    database: Database = "",
    force: Annotated[bool, typer.Option("--force", help="Also if views, triggers or routines run as it.")] = False,
) -> Result:
    """Delete a user. Its connections are closed as soon as they are idle.

    Example:  sixfold mysql users delete reports
    """
    account = accounts.parse_account(user)
    _reject_admin(account)
    async with primary_connection.open_session(process, database) as session:
        await accounts.check_user(session.primary, account)
        if not force and (count := await accounts.count_definitions(session.primary, account)):
            raise errors.UsageError(
                f"{count} views, triggers, routines or events run as {account}, and would stop working; create them "
                "again as another user, or add --force"
            )
        await session.primary.execute(f"DROP USER {account.sql}")
        _get_password_path(process, session.database, account).unlink(missing_ok=True)
    return Result({"deleted": str(account)}, f"user {account} is deleted")


@command(schemas_app, "create")
async def create_schema(
    process: Process,
    schema: Schema,
    database: Database = "",
    collation: Annotated[str, typer.Option("--collation", help="Default: that of the server.")] = "",
) -> Result:
    """Create a schema. `admin` owns it.

    Example:  sixfold mysql schemas create billing
    """
    accounts.check_schema(schema)
    options = f" COLLATE {protocol.quote(collation)}" if collation else ""
    async with primary_connection.open_session(process, database) as session:
        await session.primary.execute(f"CREATE DATABASE {protocol.quote_name(schema)}{options}")
    return Result({"created": schema}, f"schema {schema} is created")


@command(schemas_app, "list")
async def list_schemas(process: Process, database: Database = "") -> Result:
    """List the schemas of applications.

    Example:  sixfold mysql schemas list
    """
    async with primary_connection.open_session(process, database) as session:
        schemas = await accounts.list_schemas(session.primary)
    return Result(schemas, table(schemas, {"schema": "name", "collation": "collation", "tables": "tables"}))


@command(schemas_app, "delete")
async def delete_schema(
    process: Process,
    schema: Schema,
    database: Database = "",
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask.")] = False,
) -> Result:
    """Delete a schema with its tables. Roles on it stay.

    Example:  sixfold mysql schemas delete billing --yes
    """
    accounts.check_schema(schema)
    async with primary_connection.open_session(process, database) as session:
        if any(subscription.schema == schema for subscription in session.database.rows):
            raise errors.UsageError(f"tables of {schema} publish row events; see: sixfold mysql rows list")
        question = f"Delete the schema {schema} with {await accounts.count_tables(session.primary, schema)} tables?"
        with Wait(""):
            if not yes and not typer.confirm(question, err=True):
                raise errors.UsageError("nothing was deleted")
        with Wait(f"deleting the schema {schema}"):
            await session.primary.execute(f"DROP DATABASE {protocol.quote_name(schema)}")
    return Result({"deleted": schema}, f"schema {schema} is deleted")


@command()
async def rotate(
    process: Process,
    name: Name = "",
    user: Annotated[
        str, typer.Option("--user", help="Whose password: admin (the default), replica, or a user of your own.")
    ] = "",
    certificates: Annotated[
        bool, typer.Option("--certificates", help="Replace the servers' certificates and ca.pem instead.")
    ] = False,
    password_file: PasswordFile = None,
) -> Result:
    """Replace a password, or the certificates, and update the files that have them. Open connections stay.

    It needs no old password, so it also helps if one is lost.

    Example:  sixfold mysql rotate shop
    """
    if certificates and user:
        raise errors.UsageError("expected either --user or --certificates, found both")
    if user not in ("", accounts.REPLICA) and (account := accounts.parse_account(user)) != Account(accounts.ADMIN):
        async with primary_connection.open_session(process, name) as session:
            await accounts.check_user(session.primary, account)
            path = await _set_password(process, session, "ALTER", account, password_file)
            return await _render_login(session, account, path)
    if certificates:
        secret = keys.CERTIFICATES
    elif user == accounts.REPLICA:
        secret = accounts.REPLICA
    else:
        secret = accounts.ADMIN
    if password_file:
        raise errors.UsageError("--password-file is for users of your own; this secret derives from the data key")
    async with topics.lock_database(process, name):
        if secret == accounts.ADMIN:
            async with primary_connection.open_session(process, name) as session:
                database = await _store_next_version(process, session.database, session.keys, secret)
                clause = accounts.format_password(session.keys.derive_password(secret))
                await session.primary.execute(f"ALTER USER {Account(secret).sql} {clause}")
                connection_info = connection_files.write(process, database, session.keys)
        else:
            database, database_keys = await primary_connection.load_database(process, name)
            database = await _store_next_version(process, database, database_keys, secret)
            connection_info = connection_files.write(process, database, database_keys)
            await client.wait_until_applied(
                process, database, "the new secret", lambda report: report.secret_versions == database.secret_versions
            )
    directory = Path(connection_info.ca_file).parent
    file = {keys.CERTIFICATES: "ca.pem", accounts.REPLICA: "replica.cnf"}.get(secret, "password")
    subject = "the certificates are" if certificates else f"the password of {secret} is"
    return Result(connection_info, f"{subject} replaced; see {directory / file}")


async def _store_next_version(
    process: Process, previous: DatabaseDefined, database_keys: keys.Keys, secret: str
) -> DatabaseDefined:
    versions = {**previous.secret_versions, secret: previous.secret_versions.get(secret, 0) + 1}
    database = msgspec.structs.replace(previous, secret_versions=versions)
    await topics.define(process, database, previous=previous)
    database_keys.versions = versions
    return database


@command()
async def update_time_zones(process: Process, name: Name = "") -> Result:
    """Load the time zones of this installation's package tzdata. A server uses changed rules after its next restart.

    Example:  sixfold mysql update-time-zones shop
    """
    async with primary_connection.open_session(process, name) as session:
        with Wait("loading the time zones"):
            count = await time_zones.load(session.primary)
    return Result(
        {"version": time_zones.VERSION, "zones": count},
        f"loaded {count} time zones of release {time_zones.VERSION}; a server keeps the rules of the zones that it has "
        "already used until it restarts",
    )
