"""A real PgBouncer in transaction mode: the machine's, or one from Debian's packages."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.support import postgresql
from tests.support.waiting import eventually_sync

from sixfold_functions.mysql.cli import creation
from sixfold_functions.shared.programs import debian

# With few connections that take turns, a client's next transaction usually gets another one.
_CONFIGURATION = """
[databases]
* = host=127.0.0.1 port={server_port} user={user}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = 5
server_round_robin = 1
server_login_retry = 1
"""


@contextlib.contextmanager
def run(directory: Path, server_port: int) -> Iterator[int]:
    """Yields a port for all databases of the PostgreSQL at `server_port`. Raises PackageError."""
    programs = debian.find("pgbouncer", ["pgbouncer"])
    port = creation.find_free_port("127.0.0.1", [], server_port + 1)
    configuration = directory / "pgbouncer.ini"
    configuration.write_text(_CONFIGURATION.format(port=port, server_port=server_port, user=postgresql.USER))
    command = [*postgresql.AS_USER, programs.path("pgbouncer"), str(configuration)]
    log = directory / "pgbouncer.log"
    with (
        log.open("wb") as file,
        subprocess.Popen(command, env=os.environ | programs.environment, stderr=file) as process,
    ):

        def is_ready() -> bool:
            output = log.read_text()
            assert process.poll() is None, output
            return "process up" in output

        try:
            eventually_sync(is_ready, "PgBouncer starts")
            yield port
        finally:
            process.kill()
