"""Runs one unmodified MariaDB server (`mariadbd`).

This covers its programs, its directory, its options, and the SQL statements that make it a primary or a replica.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import pwd
import re
import secrets
import shutil
import signal
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import IO

from sixfold.concurrency import commands
from sixfold.files import private_files
from sixfold.machine import clock as clocks
from sixfold.machine import platform
from sixfold.network import addresses
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import accounts, problem_tables, settings
from sixfold_functions.mysql.accounts import OPERATOR
from sixfold_functions.mysql.comparison.catalog import ER_LOCK_WAIT_TIMEOUT
from sixfold_functions.mysql.comparison.ddl import DdlHistory
from sixfold_functions.mysql.comparison.primary import Comparer, Triggers, read_checkpoint
from sixfold_functions.mysql.comparison.verdict import VerdictReader, Verification, build_progress_update, mark_as_copy
from sixfold_functions.mysql.election import VERIFIED
from sixfold_functions.mysql.engine import bootstrap, diagnostics, disk, fulltext, scheduler, sequences, versions
from sixfold_functions.mysql.engine.bulk_inserts import BulkInsertGuard
from sixfold_functions.mysql.errors import (
    ApplyError,
    DatabaseError,
    DivergedError,
    EngineError,
    PositionError,
    ProtocolError,
    SqlError,
)
from sixfold_functions.mysql.keys import Keys, open_memory_file
from sixfold_functions.mysql.replication import binlog, protocol
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.cancelled_commits import CancellationReader
from sixfold_functions.mysql.saved_accounts import SavedAccounts
from sixfold_functions.shared.programs import debian

PACKAGES = ("mariadb-server", "mariadb-client", "mariadb-backup")
SOCKET = "mariadb.sock"
UPGRADE_TIMEOUT_S = 24 * 3600.0
"""An upgrade may rebuild large tables."""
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
    "--init-slave=SET innodb_strict_mode=0",  # the primary has accepted the statement, maybe with this setting
    "--enforce-storage-engine=InnoDB",  # other engines show changes before they are durable
    "--plugin-load-add=metadata_lock_info",  # shows whose locks block replication
    # MariaDB's default without NO_ENGINE_SUBSTITUTION: a table of another engine becomes InnoDB's, with a warning.
    "--sql-mode=STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_AUTO_CREATE_USER",
    *("--skip-name-resolve", "--max-connections=1000", "--max-allowed-packet=64M"),
    # A client whose machine has vanished loses its connection, and so its locks, after two minutes.
    *("--tcp-keepalive-time=60", "--tcp-keepalive-interval=10", "--tcp-keepalive-probes=6"),
    "--loose-slave-connections-needed-for-purge=0",  # else 11.4 and newer never delete the binlog of a replica
)
_LOCAL_ERRORS = frozenset((0, 1021, 1037, 1038, 1041, 1053, 1205, 1213, 1317, 1594, 1595, 1927))
"""Errors of replication that a transaction does not cause: disk, memory, shutdown, locks, `KILL` and the relay log."""
_DAMAGE_ERRORS = frozenset((1030, 1033, 1034, 1194, 1195, 1712, 1877, 1932))
"""Errors that name a damaged table. The log is blamed only if new files fail at the same transaction."""
_ER_GTID_OUT_OF_ORDER = 1950
_TRUNCATION = re.compile(
    r"truncated binlog file:\S*?(?P<file>binlog\.\d+) .*?pos:(?P<offset>\d+) to remove .* GTID (?P<gtid>\d+-\d+-\d+)"
)
_PRIMARY_MARKER = "primary.info"
"""A file in the data directory of a server that has been the primary."""
_COMMON = (
    *("--plugin-load-add=file_key_management", "--file-key-management=FORCE", "--innodb-encrypt-tables=FORCE"),
    *("--innodb-encrypt-log", "--innodb-encrypt-temporary-tables", "--aria-encrypt-tables", "--encrypt-binlog"),
    *("--encrypt-tmp-files", "--encrypt-tmp-disk-tables", "--character-set-server=utf8mb4"),
    *settings.DEFAULT_OPTIONS,
)
"""Options for both `mariadbd` and `mariadb-install-db`."""
_IGNORE_OPERATOR = (
    "INSERT INTO performance_schema.setup_actors SELECT '%', @operator, '%', 'NO', 'NO' FROM DUAL "
    "WHERE @@performance_schema"
)
"""Keeps Sixfold's own statements out of `sixfold mysql queries`."""


def find_programs() -> debian.Programs:
    """Finds MariaDB's programs. If the machine has none, downloads them from Debian's packages.

    This call blocks. Raises PackageError and UnsupportedPlatformError.
    """
    platform.require_procfs("a MySQL database")
    try:
        return debian.find("mariadb", PACKAGES, _check_complete)
    except debian.PackageError as error:
        raise debian.PackageError(
            f"{error}. Install MariaDB 10.11 or newer (the packages are usually mariadb-server and mariadb-backup), so "
            "that mariadbd is on the PATH"
        ) from error


def _check_complete(programs: debian.Programs) -> None:
    programs.path("mariadb-install-db")
    programs.path("mariadb")
    programs.path("mariadb-backup")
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
    if host and not addresses.is_host(host):
        raise EngineError(f"expected a host name or an IP address, found {host!r}; choose another address")
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise EngineError(f"cannot listen on {host}:{port}: {error.strerror}; choose another address") from error
    listener.setblocking(False)
    return listener


def _check_port(host: str, port: int) -> int:
    """Returns `port` if it is free, or any free port for 0. Raises DatabaseError."""
    try:
        with listen(host, port) as probe:
            return int(probe.getsockname()[1])
    except EngineError as error:
        raise DatabaseError(str(error)) from error  # after repeated EngineErrors, the server would replace its files


class Engine:
    """A MariaDB server whose files are in `directory`. Its methods raise DatabaseError."""

    def __init__(self, programs: debian.Programs, directory: Path, keys: Keys, clock: clocks.Clock) -> None:
        self.programs = programs
        self.directory = directory
        self.data = directory / "data"
        """MariaDB's data directory. It exists only when it is complete."""
        self.discarded = directory / "discarded"
        """The former data directory of a replica. It stays until the data directory is replaced again."""
        self.former_primary = directory / "former-primary"
        """The former data directory of a primary. It may have what the log cannot reproduce. So it stays until the server
        has been the primary again, which proves that its new files have all transactions."""
        self.socket = self.data / SOCKET
        self.slow_log = directory / "slow.log"
        self.settings = settings.ServerSettings()
        self.scheduler = scheduler.Scheduler(clock)
        self.port = 0
        self._keys = keys
        self._clock = clock
        self._running_marker = directory / "running"
        """A file with the kernel's boot id. It exists from the server's start until its files are synced to disk."""
        self._replica_marker = directory / "replica"
        """An empty file. It exists while all of the server's latest transactions have come from the log."""
        self._checkpoint = directory / "compared.json"
        """What the server has compared as the primary. It exists if the present files have been the primary's."""
        self._verdicts = VerdictReader()
        self._comparer: Comparer | None = None
        self._bulk_insert_guard: BulkInsertGuard | None = None
        self._cancellations: CancellationReader | None = None
        self._temporary = directory / "tmp"
        self._row_locks = diagnostics.RowLockMonitor(clock)
        self._disk_probe = disk.DiskProbe(directory)
        self._process: asyncio.subprocess.Process | None = None
        self._admin: protocol.Connection | None = None
        self._pinged: protocol.Connection | None = None
        self._key_file = -1
        """The descriptor of the key file while a program runs. `mariadb-backup` opens the path that the server names."""
        self._open_files = contextlib.ExitStack()
        self._pem: int | None = None
        """The descriptor of the file with the running server's certificate and key."""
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
    def has_files(self) -> bool:
        """Whether the data directory exists."""
        return self.data.is_dir()

    @property
    def has_system_schema(self) -> bool:
        """Whether the files contain the schema `sixfold`, which `bootstrap` creates last."""
        return (self.data / "sixfold").is_dir()

    @property
    def primary_files(self) -> Path | None:
        """The data directory with which this server was last the primary; None if there is none."""
        return next((path for path in (self.data, self.former_primary) if (path / _PRIMARY_MARKER).exists()), None)

    @property
    def has_primary_files_aside(self) -> bool:
        """Whether the data directory with which this server was last the primary has been replaced."""
        return self.primary_files == self.former_primary

    @property
    def old_files(self) -> Path:
        """Where `replace_data_dir` will move the data directory."""
        return self.former_primary if self.primary_files == self.data else self.discarded

    @property
    def is_usable(self) -> bool:
        """Whether the data directory exists and can be trusted. A crash of the machine may damage unsynced files.

        MariaDB does not support crash recovery with a newer series than the one that crashed.
        """
        if self._running_marker.exists() and versions.is_older(self.data, self.programs):
            return False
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

        The old data directory is moved to the path `self.old_files`.
        """
        versions.check_not_newer(self.data, self.programs)
        draft = self.directory / "draft"
        private_files.make_directory(self.directory)
        shutil.rmtree(draft, ignore_errors=True)
        draft.mkdir(mode=0o700)
        yield draft
        versions.check_not_newer(draft, self.programs)
        if self.data.exists():
            shutil.rmtree(self.old_files, ignore_errors=True)
            self.data.rename(self.old_files)
        private_files.replace(self._running_marker, platform.read_boot_id())  # the new files are not synced
        self._replica_marker.unlink(missing_ok=True)
        self._checkpoint.unlink(missing_ok=True)
        draft.rename(self.data)

    async def install(self, data: Path) -> None:
        """Creates MariaDB's system tables in the empty directory `data`."""
        private_files.make_directory(self._temporary)
        # The script splits paths at spaces, so it gets the directories as descriptors.
        with _open_directory(data) as data_descriptor, _open_directory(self._temporary) as temporary_descriptor:
            options = self._prepare_options(*map(platform.get_descriptor_path, (data_descriptor, temporary_descriptor)))
            script = (self.programs.path("mariadb-install-db"), *options, "--skip-test-db", "--skip-name-resolve")
            process = await self._spawn(script, [self._key_file, data_descriptor, temporary_descriptor])
        try:
            code = await process.wait()
        finally:
            await self.kill()
        if code:
            raise self._failure_error(f"mariadb-install-db failed ({self._first_error()})")

    async def copy_running(self, source: Engine, data: Path) -> Gtid:
        """Fills the empty directory `data` with a consistent copy of the running server `source`. Returns its GTID.

        DDL and commits on `source` wait only at the end, while `mariadb-backup` copies the files that InnoDB does not
        manage. The copy is encrypted like the original.
        """
        versions.check_copyable(source.data, self.programs)
        login = f"[client]\nuser={OPERATOR}\npassword={self._keys.derive_password(OPERATOR)}\n"
        program = self.programs.path("mariadb-backup")
        target = f"--target-dir={data}"
        with open_memory_file(login.encode()) as options, _open_directory(source.data) as directory:
            defaults = f"--defaults-file={platform.get_descriptor_path(options)}"
            address = f"--socket={platform.get_descriptor_path(directory) / SOCKET}"
            backup = [defaults, "--backup", address, "--log-copy-interval=100"]  # in ms; the redo log is small
            for arguments in (backup, [f"--defaults-file={data}/backup-my.cnf", "--prepare"]):
                process = await self._spawn([program, *arguments, target], [source._key_file, options, directory])
                if await process.wait():
                    raise self._failure_error("mariadb-backup failed")  # its output names tables
        versions.copy_version(source.data, data)
        return _pop_backup_gtid(data)

    async def start(
        self,
        *,
        database: DatabaseDefined | None = None,
        host: str = "",
        port: int = 0,
        names: Sequence[str] = (),
        options: Sequence[str] = (),
    ) -> None:
        """Starts a read-only server without replication, with the settings of `database`. Returns when it responds.

        With `host`, the server listens there on `port` or on a free one, and its certificate also covers `names`.
        Without `host`, it listens only on its Unix socket. Files of an older MariaDB are upgraded first. Raises
        VersionError for those of a newer one.
        """
        versions.check_not_newer(self.data, self.programs)
        if database is not None:
            options = [*settings.build_options(database), *options]
            self.settings.values = database.settings
        self.scheduler.on_start()
        if versions.is_older(self.data, self.programs):
            await self._upgrade(options)
        may_have_crashed = self._running_marker.exists()
        await self._launch(host, port, names, options)
        if may_have_crashed:
            await fulltext.repair(self.admin)
        await self.settings.on_start(self.admin)

    async def _upgrade(self, options: Sequence[str]) -> None:
        """Runs `mariadb-upgrade` while no client can connect. Its changes do not go into the binlog."""
        program = self.programs.path("mariadb-upgrade")
        versions.mark_upgrade(self.data, self.programs)
        await self._launch("", 0, (), options)
        await self.admin.execute("SET GLOBAL enforce_storage_engine=NULL")  # the system tables use Aria
        with self._open_log() as log:
            outcome = await commands.run(
                (program, "--no-defaults", f"--user={OPERATOR}", f"--socket={SOCKET}", "--skip-ssl", "--force"),
                directory=self.data,  # the whole path may be too long for a socket's address
                environment={**self.programs.environment, "MYSQL_PWD": self._keys.derive_password(OPERATOR)},
                timeout_s=UPGRADE_TIMEOUT_S,
                stdout=log,
                stderr=log,
            )
        if outcome.exit_code is None:
            raise self._failure_error(f"mariadb-upgrade did not end within {UPGRADE_TIMEOUT_S:g} s")
        if outcome.exit_code:
            raise self._failure_error("mariadb-upgrade failed")
        await self.stop()

    async def _launch(self, host: str, port: int, names: Sequence[str], options: Sequence[str]) -> None:
        if host:
            self.port = _check_port(host, port)
        private_files.replace(self._running_marker, platform.read_boot_id())
        private_files.make_directory(self._temporary)
        user = f"'{OPERATOR}'@'localhost'"
        remote_user = f"'{OPERATOR}'@'%'"
        password = accounts.format_password(self._keys.derive_password(OPERATOR))
        init_sql = (
            "SET sql_log_bin=0, enforce_storage_engine=NULL;\n"
            f"CREATE OR REPLACE USER {user} {password};\n"
            f"CREATE OR REPLACE USER {remote_user} {password} REQUIRE SSL;\n"
            f"GRANT ALL ON *.* TO {user}, {remote_user} WITH GRANT OPTION;\n"
            f"SET @operator='{OPERATOR}';\n{_IGNORE_OPERATOR};\n"
        )
        self._open_files.close()
        self._close_pinged()
        self._pem = pem = self._open_files.enter_context(
            open_memory_file(self._keys.issue_server_pem([host, *names] if host else []))
        )
        common = self._prepare_options(self.data, self._temporary)
        with open_memory_file(init_sql.encode()) as init_file:
            network = ["--skip-networking"]
            if host:
                network = [f"--bind-address={host}", f"--port={self.port}"]
                network += [f"--ssl-{part}={platform.get_descriptor_path(pem)}" for part in ("cert", "key")]
                network += [] if all(map(is_loopback, (host, *names))) else ["--require-secure-transport"]
            # A server skips events with its own id, also those that its crash recovery has just removed.
            server_id = 2 + secrets.randbelow(1 << 31)
            server_options = (f"--server-id={server_id}", f"--init-file={platform.get_descriptor_path(init_file)}")
            files = (f"--socket={SOCKET}", "--pid-file=mariadb.pid", f"--slow-query-log-file={self.slow_log}")
            command = (self.programs.path("mariadbd"), *common, *OPTIONS, *network, *server_options, *files, *options)
            await self._spawn(command, [self._key_file, init_file, pem])
        while self._admin is None:
            if not self.pid:
                raise self._failure_error(f"MariaDB did not start ({self._first_error()})")
            with contextlib.suppress(ProtocolError):
                self._admin = await self.connect()
                return
            await self._clock.sleep(POLL_S)

    def _prepare_options(self, data: Path, temporary: Path) -> list[str]:
        content = f"1;{self._keys.derive('files').hex()}\n".encode()
        self._key_file = self._open_files.enter_context(open_memory_file(content))
        paths = {
            "basedir": _find_base_directory(self.programs),
            "plugin-dir": _find_plugin_directory(self.programs),
            "datadir": data,
            "tmpdir": temporary,
            "file-key-management-filename": platform.get_descriptor_path(self._key_file),
        }
        user = ["--user=" + pwd.getpwuid(0).pw_name] if os.geteuid() == 0 else []  # it rejects root otherwise
        return ["--no-defaults", *(f"--{name}={path}" for name, path in paths.items()), *user, *_COMMON]

    def _open_log(self) -> IO[bytes]:
        path = self.directory / "mariadb.log"
        if path.exists() and path.stat().st_size > LOG_BYTES_MAX:
            path.replace(path.with_suffix(".log.1"))
        log = path.open("ab")
        self._log_start = log.tell()
        return log

    async def _spawn(self, command: Sequence[str], descriptors: Sequence[int]) -> asyncio.subprocess.Process:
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
        return self._process

    def _read_output(self) -> str:
        with (self.directory / "mariadb.log").open("rb") as log:
            log.seek(self._log_start)
            return log.read(LOG_BYTES_MAX).decode(errors="replace")

    def _first_error(self) -> str:
        """Returns the first error that the last started program has printed, or else its last line."""
        lines = self._read_output().strip().splitlines() or ["no output"]
        return next((line for line in lines if "ERROR" in line), lines[-1]).strip()[:300]

    def read_last_commit_offset(self) -> tuple[str, int]:
        """Returns the binlog file and the offset of the last commit that InnoDB found when the server started."""
        match = re.search(r"InnoDB: Last binlog file '[^']*?(binlog\.\d+)', position (\d+)", self._read_output())
        if match is None:
            raise self._failure_error("InnoDB did not name its last commit")
        return match[1], int(match[2])

    def _failure_error(self, problem: str) -> EngineError:
        return EngineError(f"{problem}; see {self.directory / 'mariadb.log'}")

    async def connect(self) -> protocol.Connection:
        """Opens a connection to the MariaDB server as the user `sixfold`, who has all privileges."""
        connection = await protocol.connect(self.socket, OPERATOR, self._keys.derive_password(OPERATOR))
        await settings.isolate_session(connection)
        return connection

    async def reload_certificate(self, names: Sequence[str]) -> None:
        """Makes a running server use a certificate of the current authority for `names`. Open connections stay."""
        if self._pem is None:
            return
        platform.get_descriptor_path(self._pem).write_bytes(self._keys.issue_server_pem(names))
        (self.directory / "ca.pem").write_bytes(self._keys.ca_pem)
        while self.pid:
            with contextlib.suppress(ProtocolError, SqlError), contextlib.closing(await self.connect()) as connection:
                await connection.execute("FLUSH LOCAL SSL")
                return
            await self._clock.sleep(1.0)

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
        self._open_files.close()
        self._pem = None
        if self._process is None:
            return None
        if self.pid:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal_number)
        return await self._process.wait()

    # -- roles ----------------------------------------------------------------------------------------------------

    async def correct_position(self) -> None:
        """Takes the transactions that crash recovery has removed out of the GTID position. Call it after `start`.

        MariaDB 10.11.19 keeps them in the position if a later one changed no row, so replication would skip them
        (findings/mariadb-recovery-removes-transactions-but-keeps-their-gtids.sh). Raises PositionError.
        """
        applied, logged = await self._read_positions()
        if logged.sequence <= applied.sequence:
            return
        # An earlier start counts too, because it may have ended before this step. Each start has its own server id.
        log = await asyncio.to_thread((self.directory / "mariadb.log").read_text, errors="replace")
        for truncation in _TRUNCATION.finditer(log):
            first_removed = binlog.parse_gtid(truncation["gtid"])
            if logged.server == first_removed.server and logged.sequence >= first_removed.sequence:
                await self._move_position_back(truncation["file"], int(truncation["offset"]), first_removed)
                return

    async def _move_position_back(self, file: str, offset: int, first_removed: Gtid) -> None:
        (position,) = await self.admin.values(
            f"SELECT IFNULL(NULLIF(BINLOG_GTID_POS('{file}', {offset}), ''), @@gtid_slave_pos)"
        )
        last = binlog.parse_gtid(position)
        if last.sequence != first_removed.sequence - 1:
            raise PositionError(f"expected the transaction before {first_removed} in the binlog, found {last}")
        await self.admin.execute(
            f"SET GLOBAL gtid_slave_pos='{last}'",  # first, so that a crash does not lose the position
            "RESET MASTER",
            f"SET GLOBAL gtid_binlog_state='{last}'",
        )

    async def read_gtid(self) -> Gtid:
        """Returns the GTID of the server's last transaction, whether the server replicated it or executed it itself.

        Replication must not run. Raises PositionError if a replica has logged a transaction of its own. That can even
        have the GTID of the primary's next one: it happens when DDL takes values from a sequence.
        """
        applied, logged = await self._read_positions()
        if logged.sequence <= applied.sequence:
            return applied
        if self._replica_marker.exists():
            raise PositionError(f"expected that this replica's binlog ends at {applied}, found {logged}")
        return logged

    async def _read_positions(self) -> tuple[Gtid, Gtid]:
        """Returns the last transaction that was applied from the log, and the last one in the server's own binlog."""
        applied, logged = await self.admin.values("SELECT @@gtid_slave_pos, @@gtid_binlog_pos")
        return binlog.parse_gtid(applied), binlog.parse_gtid(logged)

    async def reset_position(self, gtid: Gtid) -> None:
        """Prepares a copy of the primary's files: deletes the binlog, and stores that it is right at `gtid`."""
        await mark_as_copy(self.admin)
        await self.admin.execute("RESET MASTER", f"SET GLOBAL gtid_slave_pos='{gtid}'")

    async def replicate(self, address: tuple[str, int], user: str, password: str) -> None:
        """Makes this server replicate from the binlog server at `address`, after its own last transaction."""
        ca_file = self.directory / "ca.pem"
        ca_file.write_bytes(self._keys.ca_pem)
        await self.admin.execute("RESET SLAVE ALL", f"SET GLOBAL gtid_slave_pos='{await self.read_gtid()}'")
        self._replica_marker.touch()
        self._verdicts = VerdictReader()
        await self.admin.execute(
            f"CHANGE MASTER TO MASTER_HOST={protocol.quote(address[0])}, MASTER_PORT={address[1]}, "
            f"MASTER_USER='{user}', MASTER_PASSWORD='{password}', MASTER_USE_GTID=slave_pos, MASTER_CONNECT_RETRY=1, "
            f"MASTER_SSL=1, MASTER_SSL_CA={protocol.quote(str(ca_file))}",
            "START SLAVE",
        )

    async def read_applied_gtid(self) -> Gtid:
        """Returns the GTID of the last transaction that this replica has applied.

        Raises EngineError if replication has stopped, and ApplyError if the next transaction is the cause. Raises
        DivergedError if the replica has logged a transaction of its own (see `read_gtid`).
        """
        (status,) = await self.admin.query("SHOW ALL SLAVES STATUS")
        for thread in ("SQL", "IO"):
            if status[f"Slave_{thread}_Running"] == "No":  # the error's text is left out: it may contain user data
                code = int(status[f"Last_{thread}_Errno"])
                error = self._failure_error(f"replication stopped with error {code}")
                applied = binlog.parse_gtid(status["Gtid_Slave_Pos"]).sequence
                if code == _ER_GTID_OUT_OF_ORDER:
                    raise DivergedError(str(error), good=applied - 1, bad=applied + 1)
                if thread == "SQL" and code not in _LOCAL_ERRORS | _DAMAGE_ERRORS:
                    raise ApplyError(str(error), applied)
                raise error
        position = binlog.parse_gtid(status["Gtid_Slave_Pos"])
        # A replica can need other locks than the primary, for example when it scans a table without a key. The end of
        # a prepared transaction comes later in the log, so the wait would never end.
        if await self.admin.query("XA RECOVER") and diagnostics.PREPARED in await self._row_locks.read_holder_ids(
            self.admin
        ):
            raise ApplyError("replication waits for a row that a prepared XA transaction has locked", position.sequence)
        return position

    async def catch_up(self, gtid: Gtid) -> bool:
        """Waits up to a second until this replica has applied the transaction `gtid`. Returns whether it has.

        Closes the connections that block replication. Raises PositionError if the replica is already past `gtid`.
        """
        applied = await self.read_applied_gtid()
        if applied.sequence < gtid.sequence:
            if await self.admin.values(f"SELECT MASTER_GTID_WAIT('{gtid}', 1)") != ["0"]:
                await self.disconnect(await self.find_blockers())
                return False
            applied = await self.read_applied_gtid()
        if applied != gtid:
            raise PositionError(
                f"expected the durable transaction {str(gtid) or 'none'} as the last one, found {applied}"
            )
        return True

    async def wait_for_gtid(self, gtid: Gtid) -> None:
        """Waits until this replica has applied the transaction `gtid`, then stops replication.

        Raises PositionError if the replica is already past `gtid`.
        """
        while not await self.catch_up(gtid):
            pass
        await self.admin.execute("STOP SLAVE", "RESET SLAVE ALL")

    @contextlib.asynccontextmanager
    async def open_binlog_stream(self, after: Gtid) -> AsyncIterator[protocol.Connection]:
        """Makes commits wait for a recorder, and yields the connection for it. `after` is the last transaction.

        Call `wait_for_gtid` first: semi-synchronous commits would stop replication.
        """
        private_files.replace(self.data / _PRIMARY_MARKER, b"")
        _, logged = await self._read_positions()
        if logged.sequence > after.sequence:  # see `read_gtid`; the recorder must not get these transactions
            await self.admin.execute("RESET MASTER", f"SET GLOBAL gtid_binlog_state='{after}'")
        self._replica_marker.unlink(missing_ok=True)
        domain = after.domain
        await self.admin.execute(f"SET GLOBAL gtid_domain_id={domain}, SESSION gtid_domain_id={domain}")
        await self.admin.execute("SET GLOBAL rpl_semi_sync_master_enabled=1")
        await self.disconnect(await diagnostics.list_clients(self.admin))  # they came to read, and could soon write
        with (
            contextlib.closing(await self.connect()) as stream,
            contextlib.closing(await self.connect()) as for_guard,
            contextlib.closing(await self.connect()) as for_cancellations,
        ):
            self._cancellations = CancellationReader(for_cancellations)
            self._bulk_insert_guard = BulkInsertGuard(for_guard)
            await self._bulk_insert_guard.start()
            yield stream

    async def check_commits(self, events: list[bytes]) -> None:
        """Raises DatabaseError if InnoDB lacks rows of the stream's next `events`. Undecided commits will be compared."""
        assert self._bulk_insert_guard is not None, "call open_binlog_stream first"
        undecided = await self._bulk_insert_guard.check(events)
        if undecided and self._comparer is not None:
            await self._comparer.add_undecided(undecided)

    async def read_cancelled_sequence(self) -> int:
        """Returns a sequence number that no commit exceeds whose wait for the recorder was cancelled."""
        assert self._cancellations is not None, "call open_binlog_stream first"
        return await self._cancellations.read_sequence()

    def has_undecided_commits(self) -> bool:
        """Whether this server stopped being the primary before it compared a bulk insert that may have lost rows."""
        return self._checkpoint.exists() and read_checkpoint(self._checkpoint).has_undecided_commits

    async def bootstrap(self, schema: str, saved: SavedAccounts | None = None) -> None:
        """Creates the application's `schema`, its user and the schema `sixfold`, unless a primary has done so."""
        await bootstrap.run(self.admin, schema, self._keys, saved)

    async def is_bootstrapped(self, saved: SavedAccounts | None) -> bool:
        """Whether this server has applied what `bootstrap` commits."""
        return await bootstrap.is_complete(self.admin, self._keys, saved)

    async def commit_promotion(self, server: str) -> None:
        """Commits a transaction which notes that `server` has become the primary."""
        await self.admin.execute(f"INSERT INTO sixfold.promotions SET server={protocol.quote(server)}")

    async def advance_sequences(self) -> None:
        """Moves each sequence past the values that commits may have. Call it before the first `allow_writes`."""
        with contextlib.closing(await self.connect()) as connection:
            await sequences.advance(connection, self.data)

    async def read_verification(
        self, server: str = "", ddl: DdlHistory | None = None, *, cached: bool = False
    ) -> Verification:
        """Returns whether the data equals the primary's. The last primary itself is verified, if its name is `server`.

        For `ddl`, see `VerdictReader.read`. With `cached`, the call is cheap, but the result may miss DDL that is just
        being applied.
        """
        self._verdicts = self._verdicts if cached else VerdictReader()
        verification = await self._verdicts.read(self.admin, ddl)
        if verification.verdict != VERIFIED and await self._was_last_primary(server):
            return verification._replace(verdict=VERIFIED)
        return verification

    async def _was_last_primary(self, server: str) -> bool:
        return self._checkpoint.exists() and bool(server) and await self.read_last_primary() == server

    async def read_last_primary(self) -> str:
        """Returns the server of the last promotion that this one has; empty if there is none."""
        rows = await self.admin.query("SELECT server FROM sixfold.promotions ORDER BY number DESC LIMIT 1")
        return rows[0]["server"] if rows else ""

    async def prepare_comparisons(self, server: str, after: Gtid, ddl: DdlHistory, *, is_verified: bool) -> None:
        """Makes the data of `server`, whose last transaction is `after`, the truth. Call it before `commit_promotion`."""
        self._comparer = Comparer(self.connect, ddl, self._checkpoint, self._clock)
        was_primary = await self._was_last_primary(server)
        is_verified = is_verified and not self.has_undecided_commits()
        await self._comparer.prepare(after.sequence, is_verified=is_verified, was_primary=was_primary)

    async def compare(self, triggers: Triggers) -> None:
        """Logs comparisons with the other servers, until it is cancelled."""
        assert self._comparer is not None, "call prepare_comparisons first"
        await self._comparer.run(triggers)

    async def allow_writes(self) -> None:
        """Lets applications and scheduled events write."""
        await sequences.discard_saved(self.admin)
        await self.settings.retry(self.admin)
        await self.scheduler.resume(self.admin)
        await self.admin.execute("SET GLOBAL read_only=0")

    async def commit_probe(self) -> None:
        """Commits a transaction without effect, so it waits while the volume has no quorum. It may be cancelled."""
        with contextlib.closing(await self.connect()) as connection:
            await connection.execute(build_progress_update("probe", str(clocks.now_ms(self._clock))))

    async def drain_writes(self, timeout_s: int) -> bool:
        """Rejects further writes of applications. Returns True when no commit is under way.

        New writes wait for the running ones. If those take more than `timeout_s`, it returns False, and writes continue.
        """
        await self.scheduler.suspend(self.admin)
        try:
            await self.admin.execute(f"SET STATEMENT lock_wait_timeout={timeout_s} FOR SET GLOBAL read_only=1")
        except SqlError as error:
            if error.code != ER_LOCK_WAIT_TIMEOUT:
                raise
            return False
        await self.scheduler.save_all(self.admin)
        await sequences.save(self.admin)
        return True

    async def ping(self) -> None:
        """Returns when the server has responded, also with an error. It may run beside other methods."""
        try:
            self._pinged = self._pinged or await self.connect()
            await self._pinged.execute("DO 0")
        except SqlError, ProtocolError:  # `wait` reports the end of the server
            self._close_pinged()

    def _close_pinged(self) -> None:
        if self._pinged is not None:
            self._pinged.close()
            self._pinged = None

    async def probe_disk(self) -> int:
        """Writes a block to the server's disk, and returns its free bytes. Raises OSError. It has no time limit."""
        return await self._disk_probe.run()

    async def find_blockers(self) -> list[diagnostics.Session]:
        """Returns the clients for whose locks replication waits now."""
        return await diagnostics.find_blockers(self.admin, await self._row_locks.read_holder_ids(self.admin))

    async def disconnect(self, sessions: Sequence[diagnostics.Session]) -> None:
        """Closes the connections `sessions`."""
        await diagnostics.disconnect(self.admin, sessions)

    async def watch_tables(self, report: Callable[..., None]) -> None:
        """Calls `report` with the tables that replicate badly, as fields of the status report, until cancelled."""
        try:
            await problem_tables.watch(self.connect, self._clock, report)
        finally:
            report(tables_without_key=[], tables_with_versioned_cascade=[])


@contextlib.contextmanager
def _open_directory(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _pop_backup_gtid(data: Path) -> Gtid:
    """Returns the GTID that `mariadb-backup` has noted in `data`, and deletes its notes."""
    (position,) = data.glob("*backup_binlog_info")
    gtid = binlog.parse_gtid(position.read_text().split()[-1])
    for path in data.iterdir():
        if path.is_file() and path.name.startswith(("xtrabackup_", "mariadb_backup_", "backup-my.cnf")):
            path.unlink()
    return gtid


def _sync(directory: Path) -> None:
    for path in (*directory.rglob("*"), directory, directory.parent):
        if path.is_file() or path.is_dir():
            platform.sync_path(path)
