"""Checks the settings of an external MariaDB server, records its binlog in a volume, and monitors the server.

The process that does this ("the recorder") changes nothing on the server. Only command-line commands turn
semi-synchronous commits on and off.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import ssl
import struct
from collections.abc import AsyncIterator, Mapping
from typing import Literal, NamedTuple

import msgspec

from sixfold import platform
from sixfold.concurrency.tasks import race
from sixfold.errors import SixfoldError
from sixfold_events.types.mysql import ExternalPrimary
from sixfold_functions.mysql import election
from sixfold_functions.mysql.errors import DatabaseError, PositionError, ProtocolError, SqlError
from sixfold_functions.mysql.member import Member
from sixfold_functions.mysql.replication import binlog, protocol
from sixfold_functions.mysql.replication.binlog import START, Gtid
from sixfold_functions.mysql.replication.binlog_server import ER_CANNOT_READ_BINLOG
from sixfold_functions.mysql.replication.log import EventBatch, TransactionLog
from sixfold_functions.mysql.replication.recorder import SERVER_ID, Recorder
from sixfold_functions.volume import client as volumes

PASSWORD = "password of the protected server"  # noqa: S105 (the purpose under which it is sealed)
SEMI_SYNC = "rpl_semi_sync_master_enabled"
RESPONSE_TIMEOUT_S = 20.0
"""Time limit of a login, and of one check of the server."""
POLL_INTERVAL_S = 1.0
TABLES_INTERVAL_S = 60.0
"""Time between two checks of the tables, which cost the server more than those of its settings."""
TABLES_RETRY_S = 10.0
"""The same after a check has failed, so that a fix shows soon."""
RETRY_S = 0.25
TIMEOUT_MS = 10**12
"""31 years. MariaDB has no value for "never"."""
PRIVILEGES = {
    "REPLICATION SLAVE": "reads the binlog",
    "REPLICATION MASTER ADMIN": "turns semi-synchronous commits on and off",
    "BINLOG MONITOR": "sees binlog filters",
    "CONNECTION ADMIN": "gets in when waiting commits use all connections",
    **dict.fromkeys(("SELECT", "SHOW VIEW", "TRIGGER", "EVENT"), "dumps the server"),
}
_DUMP_NON_BLOCK = 1
_DAY_S = 86_400
_OWN_TABLES = "table_schema NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')"


class RequiredSetting(NamedTuple):
    """The value that a system variable must have."""

    value: str
    reason: str
    needs_restart: bool = False


_DATA_LOSS_REASON = "after a crash, the server would lose commits that the volume has"
SETTINGS = {
    "log_bin": RequiredSetting("ON", "the binlog is what is made durable", needs_restart=True),
    "binlog_format": RequiredSetting("ROW", "a statement can have another effect when it is restored"),
    "binlog_row_image": RequiredSetting("FULL", "row events need whole rows"),
    "binlog_row_metadata": RequiredSetting("FULL", "row events need the names of columns"),
    "binlog_checksum": RequiredSetting("CRC32", "a restore must notice damaged events"),
    "log_bin_compress": RequiredSetting("OFF", "row events need uncompressed rows"),
    "gtid_strict_mode": RequiredSetting("ON", "transactions are found by increasing numbers"),
    "sync_binlog": RequiredSetting("1", _DATA_LOSS_REASON),
    "innodb_flush_log_at_trx_commit": RequiredSetting("1", _DATA_LOSS_REASON),
    "rpl_semi_sync_slave_enabled": RequiredSetting("OFF", f"in some versions, {_DATA_LOSS_REASON}"),
    "rpl_semi_sync_master_wait_point": RequiredSetting("AFTER_SYNC", "others would see a commit before it is durable"),
    "rpl_semi_sync_master_timeout": RequiredSetting(str(TIMEOUT_MS), "after the timeout, commits stop waiting"),
    "rpl_semi_sync_master_wait_no_slave": RequiredSetting("ON", "commits would not wait while the recorder is away"),
    "thread_handling": RequiredSetting(
        "one-thread-per-connection", "waiting commits block a thread pool", needs_restart=True
    ),
    "lower_case_table_names": RequiredSetting("0", "a restored server would not find the tables", needs_restart=True),
    "wsrep_on": RequiredSetting("OFF", "Galera's commits do not wait for the recorder", needs_restart=True),
}


class Check(msgspec.Struct, frozen=True):
    """The result of checking one requirement that an external server must meet before Sixfold can protect it."""

    name: str
    state: Literal["ok", "warning", "failed"]
    actual: str
    reason: str
    fix: str
    """Empty if it is `ok`."""


def build_check(name: str, is_met: bool, actual: str, reason: str, fix: str, *, required: bool = True) -> Check:
    """Builds the result of one check of a database server. Its state is "ok" if `is_met` is True.

    Otherwise the state is "failed", or only "warning" if `required` is False.
    """
    state: Literal["ok", "warning", "failed"]
    if is_met:
        state = "ok"
    elif required:
        state = "failed"
    else:
        state = "warning"
    return Check(name, state, actual, reason, "" if is_met else fix)


class ServerState(NamedTuple):
    """The settings and the status that a server reports."""

    values: Mapping[str, str]
    """System and status variables, by their names in lower case."""
    set_by_sql: frozenset[str]
    """The variables that were set with SET GLOBAL. A restart may change them."""
    position: str
    """Its last transaction in each replication domain."""
    has_recorder: bool

    @property
    def is_semi_sync(self) -> bool:
        """Whether the server's commits wait for a replica's acknowledgement (semi-synchronous replication)."""
        return self.values[SEMI_SYNC] == self.values["rpl_semi_sync_master_status"] == "ON"


def check_state(state: ServerState) -> list[Check]:
    """Checks the settings and the replication status of an external server. These checks are repeated each second."""
    values = state.values
    checks = []
    for name, setting in SETTINGS.items():
        actual = values.get(name, "OFF")  # a server that was built without Galera has no `wsrep_on`
        is_met = int(actual) >= TIMEOUT_MS if name.endswith("timeout") else actual == setting.value
        line = "log_bin" if name == "log_bin" else f"{name}={setting.value}"
        fix = f"option file: {line}" if setting.needs_restart else f"SET GLOBAL {line};"
        checks.append(build_check(name, is_met, actual, setting.reason, fix))
    domain = values["gtid_domain_id"]
    role = "MASTER" if values["rpl_status"] == "AUTH_MASTER" else "SLAVE"
    other_replicas = int(values["rpl_semi_sync_master_clients"]) - state.has_recorder
    return [
        *checks,
        build_check("init_rpl_role", role == "MASTER", role, _DATA_LOSS_REASON, "option file: init_rpl_role=MASTER"),
        build_check(
            "one GTID domain",
            re.fullmatch(rf"{domain}-\d+-\d+", state.position) is not None,
            state.position or "no transaction",
            f"the log is one sequence of transactions, in the server's domain {domain}",
            "FLUSH BINARY LOGS DELETE_DOMAIN_ID=(…);" if state.position else "FLUSH PRIVILEGES;",
        ),
        build_check(
            "other semi-sync replicas",
            other_replicas <= 0,
            str(max(other_replicas, 0)),
            "their acknowledgement would count instead of the recorder's",
            "on each: SET GLOBAL rpl_semi_sync_slave_enabled=OFF; STOP SLAVE; START SLAVE;",
        ),
        build_check(
            "primaries that it follows",
            values["slaves_running"] == "0",
            values["slaves_running"],
            "commits of another primary do not wait for the recorder",
            "protect that primary, or: STOP ALL SLAVES;",
        ),
    ]


async def read_state(server: protocol.Connection, *, is_privileged: bool = True) -> ServerState:
    """Queries the settings and the replication status of `server`.

    Pass `is_privileged=False` if the user may not list replicas. The result then says that Sixfold is not connected as
    a replica (`has_recorder` is False).
    """

    async def has_recorder() -> bool:
        hosts = await server.query("SHOW SLAVE HOSTS") if is_privileged else []
        return any(row["Server_id"] == str(SERVER_ID) for row in hosts)

    names = ", ".join(f"'{name}'" for name in (*SETTINGS, SEMI_SYNC, "gtid_domain_id", "binlog_expire_logs_seconds"))
    variables = await server.query(
        "SELECT LOWER(variable_name) name, global_value value, global_value_origin origin "  # noqa: S608 (our names)
        f"FROM information_schema.system_variables WHERE variable_name IN ({names})"
    )
    had_recorder = await has_recorder()  # asked twice, or a reconnecting recorder would count as another replica
    status = await server.query(
        "SHOW GLOBAL STATUS WHERE variable_name LIKE 'Rpl%' OR variable_name = 'Slaves_running'"
    )
    return ServerState(
        {row["name"]: row["value"] for row in variables}
        | {row["Variable_name"].lower(): row["Value"] for row in status},
        frozenset(row["name"] for row in variables if row["origin"] == "SQL"),
        (await server.values("SELECT @@gtid_binlog_pos"))[0],
        had_recorder or await has_recorder(),
    )


async def examine(server: protocol.Connection, version: str) -> tuple[list[Check], ServerState | None]:
    """Checks all requirements for protecting the external `server`. Returns the checks and the server's state.

    `version` is the version of MariaDB on this machine. The state is None if the server's version is not supported.
    """
    server_version, user = await server.values("SELECT @@version, CURRENT_USER()")
    reason = f"MariaDB {version} on this machine restores it"
    if "MariaDB" not in server_version or not (10, 11) <= _parse_release(server_version) <= _parse_release(version):
        return [
            build_check(
                "version", False, server_version, reason, "use MariaDB 10.11 or newer, and one as new on the PATH"
            )
        ], None
    grants = [re.match(r"GRANT (.+?) ON \*\.\* TO", "".join(row.values())) for row in await server.query("SHOW GRANTS")]
    granted = {name for grant in grants if grant for name in grant[1].split(", ")}
    missing = [name for name in PRIVILEGES if not {name, "ALL PRIVILEGES"} & granted]
    account = "@".join(map(protocol.quote, user.rsplit("@", 1)))
    state = await read_state(server, is_privileged="REPLICATION MASTER ADMIN" not in missing)
    floats = await _find_tables(server, "columns", "data_type = 'float'")
    expiry_s = int(state.values["binlog_expire_logs_seconds"])
    transient_settings = [f"{name}={state.values[name]}" for name in SETTINGS if name in state.set_by_sql]
    return [
        build_check("version", True, server_version, reason, ""),
        build_check(
            "privileges",
            not missing,
            f"{user} lacks {', '.join(missing)}" if missing else user,
            f"the user {', '.join(dict.fromkeys(PRIVILEGES[name] for name in missing or PRIVILEGES))}",
            f"GRANT {', '.join(missing)} ON *.* TO {account};",
        ),
        *check_state(state),
        *await check_tables(server, is_privileged="BINLOG MONITOR" not in missing),
        build_check(
            "tables with FLOAT",
            not floats,
            _format_names(floats),
            "the first dump rounds such values to six digits",
            "change the columns to DOUBLE",
            required=False,
        ),
        build_check(
            "binlog_expire_logs_seconds",
            not 0 < expiry_s < _DAY_S,
            str(expiry_s),
            "a recorder that was away continues in the old binlog",
            f"SET GLOBAL binlog_expire_logs_seconds={_DAY_S};",
            required=False,
        ),
        build_check(
            "set until the next restart",
            not transient_settings,
            str(len(transient_settings)),
            "SET GLOBAL does not change the option file",
            f"option file: {' '.join(transient_settings)}",
            required=False,
        ),
    ], state


async def check_tables(server: protocol.Connection, *, is_privileged: bool = True) -> list[Check]:
    """Checks that the binlog and a snapshot can have all tables of `server`. This opens the definition of each table.

    Pass `is_privileged=False` if the user may not see the binlog's filters.
    """
    binlogs = await server.query("SHOW MASTER STATUS") if is_privileged else []
    filters = [f"{key.lower()}={row[key]}" for row in binlogs for key in row if key.endswith("_DB") and row[key]]
    non_innodb_tables = await _find_tables(server, "tables", "engine <> 'InnoDB'")
    special = await _find_tables(
        server, "tables", "create_options REGEXP 'DIRECTORY|ENCRYPTION_KEY_ID|ENCRYPTED.{1,3}NO'"
    )
    return [
        build_check(
            "binlog filters",
            not filters,
            " ".join(filters) or "none",
            "what is not in the binlog is not durable",
            "option file: remove binlog_do_db and binlog_ignore_db",
        ),
        build_check(
            "tables that are not InnoDB",
            not non_innodb_tables,
            _format_names(non_innodb_tables),
            "a dump of them is not consistent, and they show changes before these are durable",
            f"ALTER TABLE {''.join(non_innodb_tables[:1])} ENGINE=InnoDB;",
        ),
        build_check(
            "tables with own directory or key",
            not special,
            _format_names(special),
            "a snapshot has all tables in one directory, under one key",
            "re-create them without DATA DIRECTORY, ENCRYPTED and ENCRYPTION_KEY_ID",
        ),
    ]


def _parse_release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


async def _find_tables(server: protocol.Connection, view: str, condition: str) -> list[str]:
    rows = await server.query(
        f"SELECT DISTINCT table_schema, table_name FROM information_schema.{view} "  # noqa: S608 (our own words)
        f"WHERE {_OWN_TABLES} AND {condition} ORDER BY 1, 2"
    )
    return [".".join(f"`{name.replace('`', '``')}`" for name in row.values()) for row in rows]


def _format_names(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3:,} more" if names[3:] else "") or "none"


def _describe_failures(checks: list[Check]) -> list[str]:
    return [f"{check.name}: {check.actual} ({check.reason}). {check.fix}" for check in checks if check.state != "ok"]


class DurabilityMonitor:
    """Watches the state of a database server, and reports why an acknowledged commit could be lost. Does no I/O."""

    def __init__(self) -> None:
        self._unacknowledged_count = "0"
        self._was_broken = False
        self._unconfirmed_sequence = 0
        """Commits up to this sequence number may have returned without the recorder's acknowledgement."""

    def find_problems(self, state: ServerState, durable: Gtid) -> list[str]:
        """Returns the reasons why a commit on the MariaDB server could be lost, given the server's newest `state`.

        `durable` is the GTID of the last durable transaction. The caller must read `state` first, and `durable` second.
        """
        problems = _describe_failures(check_state(state))
        if not state.is_semi_sync:
            problems.append("commits do not wait for the recorder; turn that on with: sixfold mysql protect")
        unacknowledged_count = state.values["rpl_semi_sync_master_no_tx"]
        if problems or self._was_broken or unacknowledged_count not in (self._unacknowledged_count, "0"):
            self._unconfirmed_sequence = int(state.position.rpartition("-")[2] or 0)
        self._unacknowledged_count = unacknowledged_count
        self._was_broken = bool(problems)
        if not problems and durable.sequence < self._unconfirmed_sequence:
            problems.append(f"commits up to number {self._unconfirmed_sequence} did not wait, and are not durable yet")
        return problems


@contextlib.asynccontextmanager
async def connect(server: ExternalPrimary, password: str) -> AsyncIterator[protocol.Connection]:
    """Yields a connection to `server`. TCP keepalive ends it if the server's machine is lost. Raises DatabaseError."""
    tls = ssl.create_default_context(cadata=server.ca_pem) if server.ca_pem else None
    async with limit_response_time():
        connection = await protocol.connect((server.host, server.port), server.user, password, tls)
    try:
        platform.set_keepalive(connection.writer.get_extra_info("socket"), idle_s=5, timeout_s=15)
        yield connection
    finally:
        connection.close()


@contextlib.asynccontextmanager
async def limit_response_time() -> AsyncIterator[None]:
    """Context manager that raises ProtocolError if its body waits more than `RESPONSE_TIMEOUT_S` seconds for the server."""
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            yield
    except TimeoutError:
        raise ProtocolError(f"the server has not responded for {RESPONSE_TIMEOUT_S:g} s") from None


async def read_log(log: TransactionLog, after: Gtid, last: Gtid) -> tuple[bytes, bool]:
    """Reads the transactions in `log` that follow the GTID `after`, up to and including the GTID `last`.

    Reading stops at the end of the log record that completes the transaction `last`. Returns the last binlog event that
    was read, and whether any transaction was a single statement, such as DDL.
    """
    event = b""
    has_statement = False
    reached_last = asyncio.Event()

    async def deliver(batch: EventBatch) -> None:
        nonlocal event, has_statement
        if not reached_last.is_set():
            event = batch.events[-1] if batch.events else event
            has_statement |= any(
                batch_event[4] == binlog.GTID and binlog.is_standalone(batch_event) for batch_event in batch.events
            )
        if batch.gtid and batch.gtid.sequence >= last.sequence:
            reached_last.set()

    async def wait() -> None:
        await reached_last.wait()

    if after.sequence < last.sequence:
        await race(log.follow(after, deliver), wait())
    return event, has_statement


async def _read_last_event(server: protocol.Connection, after: Gtid, last: Gtid) -> bytes:
    """Returns the last binlog event of the transaction `last`. Returns empty bytes if `server` does not have it.

    Reading starts after the transaction `after`. The connection `server` cannot be used afterwards.
    """
    await server.execute(
        f"SET @master_binlog_checksum='CRC32', @mariadb_slave_capability=4, @slave_connect_state='{after}'"
    )
    server.send(struct.pack("<BIHI", protocol.COM_BINLOG_DUMP, 4, _DUMP_NON_BLOCK, 0), first=True)
    gtid_event = b""
    while (packet := await server.read_packet())[0] == protocol.OK:
        event = packet[1:]
        if event[4] == binlog.GTID:
            if binlog.parse_gtid_event(event).sequence > last.sequence:
                break
            gtid_event = event if binlog.parse_gtid_event(event) == last else b""
        elif gtid_event and binlog.is_transaction_end(event, standalone=binlog.is_standalone(gtid_event)):
            return event
    return b""


class Protector:
    """Copies the binlog of the MariaDB server `external` to a volume, and monitors that server.

    It does so only after it has been elected. Until then it waits as a standby.
    """

    def __init__(self, member: Member, external: ExternalPrimary) -> None:
        self._member = member
        self._process = member.process
        self._external = external
        self._password = member.keys.unseal(PASSWORD, external.sealed_password).decode()
        self._is_recording = asyncio.Event()
        self._has_reconnected = asyncio.Event()
        self._failure = ""
        """Why the recorder does not record; empty while it does."""
        self._problems: list[str] = []
        self._table_problems: list[str] = []

    async def serve(self) -> None:
        """Waits to be elected, then records the external server's binlog. Raises SixfoldError.

        Ends when another process takes over the volume, at a requested switch-over, or when this process stops.
        """
        self._member.update(role=election.REPLICA, gtid="", message="")
        self._process.ready()
        await self._process.unless_stopped(self._take_over())

    async def _take_over(self) -> None:
        await self._member.wait_until_elected()
        await self._member.lead(self._lead)

    async def _lead(self, recorder: Recorder) -> None:
        self._failure = "connects to the server"
        self._problems = ["has not checked the server yet"]
        self._member.update(role=election.PRIMARY, message=self._failure)
        self._table_problems = []
        await race(
            self._record(recorder), self._watch(recorder), self._watch_tables(), self._member.wait_for_switchover()
        )

    def _report(self) -> None:
        member = self._member
        message = "; ".join(filter(None, (self._failure, *self._problems, *self._table_problems)))
        if re.sub(r"[\d,]", "", message) != re.sub(r"[\d,]", "", member.report.message):  # not for each new count
            if message:
                member.logger.error("the server is not protected", action="mysql.protect.broken", error=message)
            else:
                member.logger.info("the server is protected", action="mysql.protect.holds")
        member.update(message=message)

    async def _record(self, recorder: Recorder) -> None:
        """Stores the external server's binlog in the volume, and reconnects after each error.

        This task is cancelled only when this process stops being the volume's writer, because a cancelled append could
        still become durable.
        """
        while True:
            try:
                await self._verify(recorder)
                async with connect(self._external, self._password) as stream:
                    self._failure = ""
                    self._is_recording.set()
                    self._has_reconnected.set()
                    await recorder.run(stream)
            except (DatabaseError, OSError) as error:
                self._failure = f"nothing is recorded, so commits wait or are not durable: {error}"
                self._problems = []
                self._report()
                is_permanent = not isinstance(error, ProtocolError)
            finally:
                self._is_recording.clear()
            await self._process.clock.sleep(POLL_INTERVAL_S if is_permanent else RETRY_S)

    async def _verify(self, recorder: Recorder) -> None:
        """Raises PositionError unless the external server has the last transaction that is durable in the volume.

        If the volume's log is empty, recording starts at the server's position instead. GTIDs alone prove nothing,
        because a server that has lost transactions reuses their GTIDs. So this compares the transaction's last binlog
        event, which has the time, the position in the file and the XID.
        """
        log = self._member.log
        last = recorder.gtid
        durable_event = b""
        self._problems = ["has not checked the server yet"]
        async with connect(self._external, self._password) as server:
            async with limit_response_time():
                position = binlog.parse_gtid((await server.values("SELECT @@gtid_binlog_pos"))[0])
            if last == START:
                recorder.gtid = position
                await recorder.append_marker()
                return
            if position.sequence >= last.sequence:
                _, before = await log.find(last._replace(sequence=last.sequence - 1))
                durable_event, _ = await read_log(log, before, last)
                try:
                    if not durable_event or durable_event == await _read_last_event(server, before, last):
                        return
                except SqlError as error:
                    if error.code != ER_CANNOT_READ_BINLOG:
                        raise
                    return  # the server has purged that file; if transactions are missing, it rejects the recorder
        name = self._member.database.name
        raise PositionError(
            f"the server has diverged: it does not have the durable transaction {last}. Keep what is durable with "
            f"`sixfold mysql clone NEW --from {name}`; then `sixfold mysql delete {name}`, and protect the server again"
        )

    async def _watch(self, recorder: Recorder) -> None:
        """Checks the database server each second, and reports its problems.

        Connects only after `recorder` has connected, because `recorder` may need the server's last free connection.
        """
        clock = self._process.clock
        monitor = DurabilityMonitor()
        has_snapshot = False
        snapshots = volumes.Snapshots(self._process, self._member.log.volume)
        while True:
            await self._is_recording.wait()
            await clock.sleep(RETRY_S)
            try:
                async with connect(self._external, self._password) as server:
                    while True:
                        has_snapshot = has_snapshot or bool(await snapshots.all())
                        async with limit_response_time():
                            state = await read_state(server)
                        self._problems = monitor.find_problems(state, recorder.gtid)
                        if not state.has_recorder and not self._failure:
                            self._problems.append("the server does not list the recorder as a replica yet")
                        if not has_snapshot:
                            self._problems.insert(0, "there is no snapshot yet; `sixfold mysql protect` makes it")
                        self._report()
                        await clock.sleep(POLL_INTERVAL_S)
            except (SixfoldError, OSError) as error:
                self._problems = [] if self._failure else [f"cannot check the server: {error}"]
                self._report()
                await clock.sleep(POLL_INTERVAL_S)

    async def _watch_tables(self) -> None:
        """Checks the tables regularly, and whenever the recorder connects. `_watch` reports the result."""
        while True:
            await self._is_recording.wait()
            self._has_reconnected.clear()
            interval_s = TABLES_RETRY_S
            with contextlib.suppress(DatabaseError, OSError):  # `_watch` reports a server that cannot be reached
                async with connect(self._external, self._password) as server:
                    self._table_problems = _describe_failures(await check_tables(server))
                interval_s = TABLES_RETRY_S if self._table_problems else TABLES_INTERVAL_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(interval_s):
                    await self._has_reconnected.wait()
