"""The files with which clients connect to a database: its password, its certificates and option files."""

from __future__ import annotations

import msgspec
import structlog

from sixfold.errors import SixfoldError
from sixfold.files import private_files
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import accounts, addresses, topics
from sixfold_functions.mysql.keys import Keys


class ConnectionInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The details that a client needs to connect to a database. It has paths of password files, not the password."""

    name: str
    dsn: str
    replicas_dsn: str
    host: str
    port: int
    user: str
    schema: str
    password_file: str
    ca_file: str
    options_file: str
    """The path of the option file for `mariadb --defaults-file=…`."""
    hosts: list[str] = []
    """`HOST:PORT` for a driver's list of hosts: the servers if they have fixed ports, or else the zones' endpoints."""
    copies: dict[str, int] = {}
    """The number of copies in each location."""
    changed_users: dict[str, str] = {}
    """After a restore, the users that differ from those of the restored time, with what was done to each."""
    kept: str = ""
    """After a replacement, the database that has the former data."""


def write(process: Process, database: DatabaseDefined, keys: Keys) -> ConnectionInfo:
    """Writes the password, CA certificate and option files that MySQL clients need to connect, with mode 0600."""
    directory = topics.get_database_directory(process.data_dir, database.name)
    user = accounts.ADMIN
    host = addresses.read_client_host(database, process.data_dir)
    keys = keys.for_database(database)
    schema = topics.get_schema_name(database)
    ca_file = directory / "ca.pem"

    def format_options(user: str, port: int) -> str:
        lines = (
            f"host={host}",
            f"port={port}",
            f"user={user}",
            f"password={keys.derive_password(user)}",
            f"ssl-ca={ca_file}",
        )
        return "\n".join(("[client]", *lines, ""))

    private_files.make_directory(directory)
    for name, text in {
        "password": keys.derive_password(user),
        "ca.pem": keys.ca_pem.decode(),
        "client.cnf": f"{format_options(user, database.port)}[mysql]\ndatabase={schema}\ndefault-character-set=utf8mb4\n",
        "replica.cnf": format_options(accounts.REPLICA, database.port + 2),
    }.items():
        private_files.replace(directory / name, text.encode())
    return ConnectionInfo(
        name=database.name,
        dsn=f"mysql://{user}@{addresses.format_address(host, database.port)}/{schema}",
        replicas_dsn=f"mysql://{user}@{addresses.format_address(host, database.port + 1)}/{schema}",
        host=host,
        port=database.port,
        user=user,
        schema=schema,
        password_file=str(directory / "password"),
        ca_file=str(ca_file),
        options_file=str(directory / "client.cnf"),
    )


def refresh(process: Process, database: DatabaseDefined, keys: Keys) -> None:
    """Writes the files again if this machine has them. A command on another machine may have rotated a secret."""
    if (topics.get_database_directory(process.data_dir, database.name) / "password").exists():
        try:
            write(process, database, keys)
        except (SixfoldError, OSError) as error:
            structlog.get_logger().warning(
                "the files for clients have old secrets", action="mysql.rotation.files_stale", error=str(error)
            )
