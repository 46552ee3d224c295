"""A real PostgreSQL server: the machine's, or one from Debian's packages."""

from __future__ import annotations

import contextlib
import os
import platform
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold_functions.mysql.cli import creation
from sixfold_functions.shared.programs import debian

USER = "postgres"
AS_USER = ("unshare", "--map-user=1", "--map-group=1") if os.geteuid() == 0 else ()
"""PostgreSQL refuses to run as root. In a user namespace it has another id, and can still read root's files."""
_MAJOR_VERSIONS = {"bookworm": 15, "trixie": 17, "jammy": 14, "noble": 16}
"""Each release of Debian or Ubuntu has one."""


def _find_directory(programs: debian.Programs) -> Path:
    """Raises PackageError."""
    servers = sorted((programs.root or Path("/")).glob("usr/lib/postgresql/*/bin/postgres"))
    return (servers[-1] if servers else Path(programs.path("postgres"))).parent


class Server:
    """A server on a port of the loopback address. `USER` needs no password. Raises PackageError."""

    def __init__(self, directory: Path, *settings: str) -> None:
        version = _MAJOR_VERSIONS.get(platform.freedesktop_os_release().get("VERSION_CODENAME", ""), 17)
        programs = debian.find("postgresql", [f"postgresql-{version}"], _find_directory)
        self._programs = _find_directory(programs)
        self._environment = os.environ | programs.environment
        self._options = [f"--{setting}" for setting in settings]
        self._data = directory / "postgresql"
        self._log = directory / "postgresql.log"
        self._process: subprocess.Popen[bytes] | None = None
        self.port = creation.find_free_port("127.0.0.1", [], 10_000 + os.getpid() % 20_000)
        options = (f"--username={USER}", "--auth=trust", "--no-sync", "--encoding=UTF8", "--no-locale")
        initdb = self._create_command("initdb", *options, str(self._data))
        subprocess.run(initdb, env=self._environment, check=True, stdout=subprocess.DEVNULL, timeout=HANG_TIMEOUT_S)

    def get_url(self, database: str = "postgres") -> str:
        """Returns SQLAlchemy's URL, for plain and async engines."""
        return f"postgresql+psycopg://{USER}@127.0.0.1:{self.port}/{database}"

    def start(self) -> None:
        """Returns when it accepts connections."""
        command = self._create_command("postgres", f"-D{self._data}", "-h127.0.0.1", f"-p{self.port}", "-k", "")
        command += self._options
        with self._log.open("wb") as log:
            self._process = process = subprocess.Popen(command, env=self._environment, stderr=log)

        def is_ready() -> bool:
            output = self._log.read_text()
            assert process.poll() is None, output
            return "ready to accept connections" in output

        eventually_sync(is_ready, "PostgreSQL starts")

    def crash(self) -> None:
        """Ends it without a checkpoint, so that its next start recovers from its log."""
        if self._process is not None:
            self._process.send_signal(signal.SIGQUIT)
            self._process.wait(HANG_TIMEOUT_S)

    def _create_command(self, program: str, *arguments: str) -> list[str]:
        return [*AS_USER, str(self._programs / program), *arguments]


@contextlib.contextmanager
def run(directory: Path, *settings: str) -> Iterator[Server]:
    """Runs a new server with its files in `directory`. A setting is `NAME=VALUE`."""
    server = Server(directory, *settings)
    try:
        server.start()
        yield server
    finally:
        server.crash()
