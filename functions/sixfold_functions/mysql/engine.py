"""Runs one unmodified MariaDB server (`mariadbd`).

This covers its programs, its directory, its options, and the SQL statements that make it a primary or a replica.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import pwd
import secrets
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

from sixfold import clock as clocks
from sixfold import platform
from sixfold.files import private_files
from sixfold_functions import debian
from sixfold_functions.mysql.errors import EngineError, PositionError, ProtocolError, SqlError
from sixfold_functions.mysql.keys import Keys, open_memory_file
from sixfold_functions.mysql.replication import binlog, protocol
from sixfold_functions.mysql.replication.binlog import Gtid

PACKAGES = ("mariadb-server", "mariadb-client")
OPERATOR = "sixfold"
"""The user with all privileges. It can log in only at the socket in the server's directory."""
SOCKET = "mariadb.sock"
POLL_S = 0.02
LOG_BYTES_MAX = 8 << 20
OPTIONS = (
    # The volume makes a commit durable, so the local files need no fsync.
    *("--sync-binlog=0", "--innodb-flush-log-at-trx-commit=2"),
    *("--log-bin=binlog", "--relay-log=relay", "--log-slave-updates", "--gtid-strict-mode", "--binlog-checksum=CRC32"),
    *("--binlog-format=ROW", "--binlog-row-image=FULL", "--binlog-row-metadata=FULL"),
    *("--binlog-annotate-row-events=0", "--log-bin-trust-function-creators"),
    *("--max-binlog-size=128M", "--binlog-expire-logs-seconds=600", "--relay-log-space-limit=2G"),
    # With --init-rpl-role=SLAVE, crash recovery removes unacknowledged transactions.
    # --rpl-semi-sync-slave-enabled does not have this effect.
    *("--init-rpl-role=SLAVE", "--read-only", "--skip-slave-start"),
    # Without an acknowledgement a commit waits, for 31 years.
    *("--rpl-semi-sync-master-wait-point=AFTER_SYNC", f"--rpl-semi-sync-master-timeout={10**12}"),
    "--enforce-storage-engine=InnoDB",  # other engines show changes before they are durable
    *("--skip-name-resolve", "--max-connections=1000", "--max-allowed-packet=64M"),
)
_COMMON = (
    *("--plugin-load-add=file_key_management", "--file-key-management=FORCE", "--innodb-encrypt-tables=FORCE"),
    *("--innodb-encrypt-log", "--innodb-encrypt-temporary-tables", "--aria-encrypt-tables", "--encrypt-binlog"),
    *("--encrypt-tmp-files", "--encrypt-tmp-disk-tables", "--character-set-server=utf8mb4"),
)
"""Options for both `mariadbd` and `mariadb-install-db`."""


def find_programs() -> debian.Programs:
    """Finds MariaDB's programs. If the machine has none, downloads them from Debian's packages.

    This call blocks. Raises PackageError and UnsupportedPlatformError.
    """
    platform.require_procfs("a MySQL database")
    try:
        return debian.find("mariadb", PACKAGES, _check_complete)
    except debian.PackageError as error:
        raise debian.PackageError(
            f"{error}. Install MariaDB 10.11 or newer with its client (the package is usually mariadb-server), so "
            "that mariadbd is on the PATH"
        ) from error


def _check_complete(programs: debian.Programs) -> None:
    programs.path("mariadb-install-db")
    programs.path("mariadb")
    _find_plugin_directory(programs)


def _find_base_directory(programs: debian.Programs) -> Path:
    return Path(programs.path("mariadbd")).resolve().parents[1]


def _find_plugin_directory(programs: debian.Programs) -> Path:
    base = _find_base_directory(programs)
    for pattern in ("lib*/plugin", "lib*/m*/plugin"):
        for plugin in sorted(base.glob(f"{pattern}/file_key_management.so")):
            return plugin.parent
    raise debian.PackageError(f"expected MariaDB's plugin file_key_management below {base}, found none")


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach `host`."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def listen(host: str, port: int = 0) -> socket.socket:
    """Returns a non-blocking socket that listens at `host`; by default on a free port. Raises EngineError."""
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise EngineError(f"cannot listen on {host}:{port}: {error.strerror}; choose another address") from error
    listener.setblocking(False)
    return listener


class Engine:
    """A MariaDB server whose files are in `directory`. Its methods raise DatabaseError."""

    def __init__(self, programs: debian.Programs, directory: Path, keys: Keys, clock: clocks.Clock) -> None:
        self.programs = programs
        self.directory = directory
        self.data = directory / "data"
        """MariaDB's data directory. It exists only when it is complete."""
        self.discarded = directory / "discarded"
        """The former data directory. It stays until the data directory is replaced again."""
        self.socket = self.data / SOCKET
        self.port = 0
        self._keys = keys
        self._clock = clock
        self._running_marker = directory / "running"
        """A file with the kernel's boot id. It exists from the server's start until its files are synced to disk."""
        self._temporary = directory / "tmp"
        self._process: asyncio.subprocess.Process | None = None
        self._admin: protocol.Connection | None = None
        self._log_start = 0
        """Where the output of the last started program starts in `mariadb.log`."""

    @property
    def pid(self) -> int:
        """The server's process id; 0 if it does not run."""
        return self._process.pid if self._process and self._process.returncode is None else 0

    @property
    def admin(self) -> protocol.Connection:
        """The administrator's SQL connection to the running MariaDB. Only one task may use it at a time."""
        assert self._admin is not None, "start the engine first"
        return self._admin

    @property
    def is_usable(self) -> bool:
        """Whether the data directory exists and can be trusted. A crash of the machine may damage unsynced files."""
        return self.data.is_dir() and (
            not self._running_marker.exists() or self._running_marker.read_bytes() == platform.read_boot_id()
        )

    @property
    def is_shut_down(self) -> bool:
        """Whether `stop` has shut the server down cleanly, so that its files are complete."""
        return self.data.is_dir() and not self._running_marker.exists()

    @contextlib.contextmanager
    def replace_data_dir(self) -> Iterator[Path]:
        """Yields an empty directory that replaces MariaDB's data directory when the `with` block ends.

        The old data directory is moved to the path `self.discarded`.
        """
        draft = self.directory / "draft"
        private_files.make_directory(self.directory)
        shutil.rmtree(draft, ignore_errors=True)
        draft.mkdir(mode=0o700)
        yield draft
        if self.data.exists():
            shutil.rmtree(self.discarded, ignore_errors=True)
            self.data.rename(self.discarded)
        private_files.replace(self._running_marker, platform.read_boot_id())  # the new files are not synced
        draft.rename(self.data)

    async def install(self, data: Path) -> None:
        """Creates MariaDB's system tables in the empty directory `data`."""
        private_files.make_directory(self._temporary)
        # The script splits paths at spaces, so it gets the directories as descriptors.
        with (
            _open_directory(data) as data_descriptor,
            _open_directory(self._temporary) as temporary_descriptor,
            self._prepare_options(
                platform.get_descriptor_path(data_descriptor), platform.get_descriptor_path(temporary_descriptor)
            ) as (options, key_file),
        ):
            script = (self.programs.path("mariadb-install-db"), *options, "--skip-test-db", "--skip-name-resolve")
            await self._spawn(script, [key_file, data_descriptor, temporary_descriptor])
        assert self._process is not None
        try:
            code = await self._process.wait()
        finally:
            await self.kill()
        if code:
            raise self._failure_error(f"mariadb-install-db failed ({self._first_error()})")

    async def start(self, *, host: str = "", names: Sequence[str] = (), options: Sequence[str] = ()) -> None:
        """Starts a read-only server without replication. Returns when it responds.

        With `host`, the server listens there on a free port, and its certificate also covers `names`. Without `host`,
        it listens only on its Unix socket.
        """
        private_files.replace(self._running_marker, platform.read_boot_id())
        private_files.make_directory(self._temporary)
        user = f"'{OPERATOR}'@'localhost'"
        init_sql = (
            "SET sql_log_bin=0, enforce_storage_engine=NULL;\n"
            f"CREATE OR REPLACE USER {user} IDENTIFIED BY '{self._keys.derive_password(OPERATOR)}';\n"
            f"GRANT ALL ON *.* TO {user} WITH GRANT OPTION;\n"
        )
        with (
            self._prepare_options(self.data, self._temporary) as (common, key_file),
            open_memory_file(init_sql.encode()) as init_file,
            open_memory_file(self._keys.issue_server_pem([host, *names] if host else [])) as pem,
        ):
            network = ["--skip-networking"]
            if host:
                with listen(host) as probe:
                    self.port = probe.getsockname()[1]
                network = [f"--bind-address={host}", f"--port={self.port}"]
                network += [f"--ssl-{part}={platform.get_descriptor_path(pem)}" for part in ("cert", "key")]
                network += [] if all(map(is_loopback, (host, *names))) else ["--require-secure-transport"]
            # A server skips events with its own id, also those that its crash recovery has just removed.
            server_id = 2 + secrets.randbelow(1 << 31)
            server_options = (f"--server-id={server_id}", f"--init-file={platform.get_descriptor_path(init_file)}")
            files = (f"--socket={SOCKET}", "--pid-file=mariadb.pid")
            command = (self.programs.path("mariadbd"), *common, *OPTIONS, *network, *server_options, *files, *options)
            await self._spawn(command, [key_file, init_file, pem])
        while self._admin is None:
            if not self.pid:
                raise self._failure_error(f"MariaDB did not start ({self._first_error()})")
            with contextlib.suppress(ProtocolError):
                self._admin = await self.connect()
                return
            await self._clock.sleep(POLL_S)

    @contextlib.contextmanager
    def _prepare_options(self, data: Path, temporary: Path) -> Iterator[tuple[list[str], int]]:
        with open_memory_file(f"1;{self._keys.derive('files').hex()}\n".encode()) as key_file:
            paths = {
                "basedir": _find_base_directory(self.programs),
                "plugin-dir": _find_plugin_directory(self.programs),
                "datadir": data,
                "tmpdir": temporary,
                "file-key-management-filename": platform.get_descriptor_path(key_file),
            }
            user = ["--user=" + pwd.getpwuid(0).pw_name] if os.geteuid() == 0 else []  # it rejects root otherwise
            yield ["--no-defaults", *(f"--{name}={path}" for name, path in paths.items()), *user, *_COMMON], key_file

    def _open_log(self) -> IO[bytes]:
        path = self.directory / "mariadb.log"
        if path.exists() and path.stat().st_size > LOG_BYTES_MAX:
            path.replace(path.with_suffix(".log.1"))
        log = path.open("ab")
        self._log_start = log.tell()
        return log

    async def _spawn(self, command: Sequence[str], descriptors: Sequence[int]) -> None:
        with self._open_log() as log:
            self._process = await asyncio.create_subprocess_exec(
                *command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.programs.environment,
                pass_fds=descriptors,
                start_new_session=True,
                preexec_fn=platform.build_parent_death_hook(signal.SIGKILL),  # it must end with the recorder
            )

    def _first_error(self) -> str:
        """Returns the first error that the last started program has printed, or else its last line."""
        with (self.directory / "mariadb.log").open("rb") as log:
            log.seek(self._log_start)
            lines = log.read(LOG_BYTES_MAX).decode(errors="replace").strip().splitlines() or ["no output"]
        return next((line for line in lines if "ERROR" in line), lines[-1]).strip()[:300]

    def _failure_error(self, problem: str) -> EngineError:
        return EngineError(f"{problem}; see {self.directory / 'mariadb.log'}")

    async def connect(self) -> protocol.Connection:
        """Opens a connection to the MariaDB server as the user `sixfold`, who has all privileges."""
        return await protocol.connect(self.socket, OPERATOR, self._keys.derive_password(OPERATOR))

    async def wait(self) -> None:
        """Waits until the MariaDB process exits, and then raises EngineError with its exit code."""
        assert self._process is not None
        raise self._failure_error(f"MariaDB ended with code {await self._process.wait()}")

    async def kill(self) -> None:
        """Kills the server. Commits that wait for an acknowledgement get no response; the next start rolls them back."""
        await self._terminate(signal.SIGKILL)

    async def stop(self) -> None:
        """Shuts the server down cleanly, and syncs its files to disk.

        Call it only if no commit waits for an acknowledgement. A clean shutdown keeps such a commit, although it may
        not be durable in the volume.
        """
        if await self._terminate(signal.SIGTERM) == 0:
            await asyncio.to_thread(_sync, self.data)
            self._running_marker.unlink(missing_ok=True)

    async def _terminate(self, signal_number: signal.Signals) -> int | None:
        if self._admin is not None:
            self._admin.close()
            self._admin = None
        if self._process is None:
            return None
        if self.pid:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal_number)
        return await self._process.wait()

    # -- roles ----------------------------------------------------------------------------------------------------

    async def read_gtid(self) -> Gtid:
        """Returns the GTID of the server's last transaction, whether the server replicated it or executed it itself."""
        positions = await self.admin.values("SELECT @@gtid_slave_pos, @@gtid_binlog_pos")
        return max(map(binlog.parse_gtid, positions), key=lambda gtid: gtid.sequence)

    async def replicate(self, address: tuple[str, int], user: str, password: str) -> None:
        """Makes this server replicate from the binlog server at `address`, after its own last transaction."""
        ca_file = self.directory / "ca.pem"
        ca_file.write_bytes(self._keys.ca_pem)
        await self.admin.execute(
            "RESET SLAVE ALL",
            f"SET GLOBAL gtid_slave_pos='{await self.read_gtid()}'",
            f"CHANGE MASTER TO MASTER_HOST={protocol.quote(address[0])}, MASTER_PORT={address[1]}, "
            f"MASTER_USER='{user}', MASTER_PASSWORD='{password}', MASTER_USE_GTID=slave_pos, MASTER_CONNECT_RETRY=1, "
            f"MASTER_SSL=1, MASTER_SSL_CA={protocol.quote(str(ca_file))}",
            "START SLAVE",
        )

    async def read_applied_gtid(self) -> Gtid:
        """Returns the GTID of the last transaction that this replica has applied.

        Raises EngineError if replication has stopped.
        """
        (status,) = await self.admin.query("SHOW ALL SLAVES STATUS")
        for thread in ("SQL", "IO"):
            if status[f"Slave_{thread}_Running"] == "No":  # the error's text is left out: it may contain user data
                raise self._failure_error(f"replication stopped with error {status[f'Last_{thread}_Errno']}")
        return binlog.parse_gtid(status["Gtid_Slave_Pos"])

    async def wait_for_gtid(self, gtid: Gtid) -> None:
        """Waits until this replica has applied the transaction `gtid`, then stops replication.

        Raises PositionError if the replica is already past `gtid`.
        """
        while (applied := await self.read_applied_gtid()).sequence < gtid.sequence:
            if await self.admin.values(f"SELECT MASTER_GTID_WAIT('{gtid}', 1)") != ["0"]:
                await self._unblock()
        if applied != gtid:
            raise PositionError(
                f"expected the durable transaction {str(gtid) or 'none'} as the last one, found {applied}"
            )
        await self.admin.execute("STOP SLAVE", "RESET SLAVE ALL")

    async def _unblock(self) -> None:
        """Closes all clients but the operator if replication waits for a lock. A client could hold the lock forever."""
        sessions = await self.admin.query("SELECT id, user, state FROM information_schema.processlist")
        is_blocked = any(
            session["user"] == "system user" and session["state"].endswith(" lock") for session in sessions
        )
        if is_blocked or await self.admin.query("SELECT 1 FROM information_schema.innodb_lock_waits LIMIT 1"):
            for session in sessions:
                if session["user"] not in ("system user", OPERATOR):
                    with contextlib.suppress(SqlError):  # it has ended by itself
                        await self.admin.execute(f"KILL {session['id']}")


@contextlib.contextmanager
def _open_directory(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _sync(directory: Path) -> None:
    for path in (*directory.rglob("*"), directory, directory.parent):
        if path.is_file() or path.is_dir():
            platform.sync_path(path)
