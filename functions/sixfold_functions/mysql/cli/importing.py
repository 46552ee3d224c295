"""`sixfold mysql import`."""

from __future__ import annotations

import contextlib
import gzip
import io
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Annotated, cast

import typer

from sixfold import errors
from sixfold.cli.command import Result, View, command, table
from sixfold.concurrency.waits import Wait
from sixfold.process import Process
from sixfold_functions.mysql import accounts, primary_connection, topics
from sixfold_functions.mysql.cli import creation
from sixfold_functions.mysql.cli.creation import Database
from sixfold_functions.mysql.dumps.loader import Loader

_GZIP_FIRST_BYTE = b"\x1f"


@contextlib.contextmanager
def _open_dump(path: Path) -> Iterator[IO[bytes]]:
    with contextlib.ExitStack() as stack:
        file: io.BufferedReader
        if str(path) == "-":
            file = io.BufferedReader(cast("io.RawIOBase", sys.stdin.buffer))
            stack.callback(file.detach)
        else:
            try:
                file = stack.enter_context(path.open("rb"))
            except OSError as error:
                raise errors.UsageError(f"expected a dump at {path}, found: {error.strerror}") from None
        is_compressed = file.peek(1).startswith(_GZIP_FIRST_BYTE)
        yield cast("IO[bytes]", stack.enter_context(gzip.GzipFile(fileobj=file))) if is_compressed else file


@command()
async def import_dump(
    process: Process,
    file: Annotated[Path, typer.Argument(help="The dump, plain or with gzip; - for standard input.")],
    database: Database = "",
    schema: Annotated[
        str, typer.Option("--schema", help="For a dump that names no schema. Default: the database's first schema.")
    ] = "",
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Also into a schema that has tables.")] = False,
    allow_warnings: Annotated[
        bool, typer.Option("--allow-warnings", help="Continue if MariaDB adjusts a value that does not fit.")
    ] = False,
    user: Annotated[
        str, typer.Option("--user", help="Run as this user instead of admin, with --password-file or $MYSQL_PWD.")
    ] = "",
    password_file: Annotated[Path | None, typer.Option("--password-file", help="File with its password.")] = None,
) -> Result:
    """Import a dump of mariadb-dump or mysqldump. Prints each kind of change that the dump needed.

    Example:  sixfold mysql import shop.sql.gz
    """
    if schema:
        accounts.check_schema(schema)
    password = (
        creation.read_password_file(password_file)
        if password_file
        else os.environ.get(primary_connection.PASSWORD_VARIABLE)
    )
    if user and not password:
        raise errors.UsageError(
            f"expected the user's password in --password-file or ${primary_connection.PASSWORD_VARIABLE}"
        )
    with _open_dump(file) as dump:
        definition, keys = await primary_connection.load_database(process, database)
        if user or password_file:
            name = accounts.parse_account(user or accounts.ADMIN).user
            connection, _ = await primary_connection.connect(process, definition, keys, name, password)
        else:
            connection, _, _ = await primary_connection.connect_as_admin(process, definition, keys)
        loader = Loader(
            connection,
            schema or topics.get_schema_name(definition),
            is_only_schema=bool(schema),
            overwrite=overwrite,
            allow_warnings=allow_warnings,
        )
        with contextlib.closing(connection), Wait("importing", loader.describe_progress):
            report = await loader.run(dump)
    views: list[View] = [
        f"imported {report.statements:,} statements ({report.size_bytes / 1e6:,.1f} MB) into {', '.join(report.schemas)}"
    ]
    if report.changes:
        views.append(table(report.changes, {"change": str, "count": report.changes.get}))
    if not report.has_end_mark:
        views.append("warning: the dump has no mark at its end, so it may be cut off; compare the numbers of rows")
    return Result(report, views)
