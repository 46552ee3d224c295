"""The MariaDB settings that belong to a database, like Aurora's parameter groups.

Only listed settings can be changed. Dynamic ones are applied with `SET GLOBAL` and never passed as options, so a
value that a later MariaDB rejects cannot keep a server from starting.
"""

from __future__ import annotations

import contextlib
import fnmatch
import re
from collections.abc import Mapping

from sixfold import errors
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql.errors import SqlError
from sixfold_functions.mysql.replication import protocol

DEFAULT_OPTIONS = (
    # These change results, and their defaults depend on the machine or differ between MariaDB 10.11 and 11.8.
    *("--default-time-zone=+00:00", "--collation-server=utf8mb4_general_ci"),
    *("--loose-character-set-collations=", "--loose-innodb-snapshot-isolation=OFF"),
)
"""Options for both `mariadbd` and `mariadb-install-db`."""
_OPERATOR_SESSION = (
    "SET SESSION sql_mode='STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_AUTO_CREATE_USER', time_zone='+00:00', "
    "max_statement_time=0, wait_timeout=31536000, idle_transaction_timeout=0, lock_wait_timeout=86400, "
    "innodb_lock_wait_timeout=50, net_write_timeout=60, group_concat_max_len=1048576, tx_isolation='REPEATABLE-READ', "
    "min_examined_row_limit=4294967295"  # so no statement counts as slow
)
EVENT_SCHEDULER = "event_scheduler"
"""The only setting that applies to the primary alone."""
STATIC = {
    "innodb_autoinc_lock_mode": "1",
    "innodb_ft_max_token_size": "84",
    "innodb_ft_min_token_size": "3",
    "innodb_rollback_on_timeout": "OFF",
    "performance_schema": "ON",
}
"""The settings that need a restart, with their defaults."""
DYNAMIC = (
    *("collation_server", "sql_mode", "time_zone", "tx_isolation", "innodb_snapshot_isolation", "lc_time_names"),
    *("group_concat_max_len", "max_recursive_iterations", "max_sp_recursion_depth", "local_infile", EVENT_SCHEDULER),
    *("max_connections", "max_allowed_packet", "max_prepared_stmt_count", "thread_cache_size"),
    *("wait_timeout", "interactive_timeout", "connect_timeout", "net_read_timeout", "net_write_timeout"),
    *("max_statement_time", "idle_transaction_timeout", "lock_wait_timeout", "innodb_lock_wait_timeout"),
    *("slow_query_log", "long_query_time", "log_queries_not_using_indexes", "log_slow_verbosity"),
    *("min_examined_row_limit", "innodb_print_all_deadlocks", "userstat"),
    *("sort_buffer_size", "join_buffer_size", "read_buffer_size", "read_rnd_buffer_size"),
    *("tmp_table_size", "max_heap_table_size", "table_open_cache", "table_definition_cache"),
    *("optimizer_switch", "optimizer_search_depth", "eq_range_index_dive_limit", "join_cache_level"),
    *("innodb_adaptive_hash_index", "innodb_online_alter_log_max_size"),
)
NAMES = tuple(sorted((*DYNAMIC, *STATIC)))
_WATCHED = (
    *("binlog_format", "binlog_row_image", "binlog_row_metadata", "binlog_checksum", "gtid_strict_mode"),
    *("rpl_semi_sync_master_timeout", "rpl_semi_sync_master_wait_point", "rpl_semi_sync_master_wait_no_slave"),
    *("enforce_storage_engine", "innodb_encrypt_tables", "general_log", "slave_exec_mode"),
)
"""Settings that cannot be changed. A server reports them too if an operator has changed them with `SET GLOBAL`."""
_PERFORMANCE_SCHEMA_OPTIONS = (
    "--loose-performance-schema-digests-size=2000",
    *(f"--loose-performance-schema-{table}-size=0" for table in ("accounts", "hosts", "users")),
    *(
        f"--loose-performance-schema-events-{kind}-history{length}-size=0"
        for kind in ("waits", "stages", "statements", "transactions")
        for length in ("", "-long")
    ),
    *(f"--loose-performance-schema-max-{kind}-instances=0" for kind in ("file", "table")),
    *("--loose-performance-schema-max-table-handles=0", "--loose-performance-schema-max-file-handles=0"),
    *("--loose-performance-schema-max-statement-stack=1", "--loose-performance-schema-max-memory-classes=0"),
)
"""Keeps little more than the statement digests. The default tables take 140 MB on each server."""
_REDO_LOG_MB_MIN = 32
_REDO_LOG_MB_MAX = 96
"""The size of the redo log limits the time of a crash recovery. With a large buffer pool, a small log costs more writes."""
_ALIASES = {"transaction_isolation": "tx_isolation"}
_REASONS = {
    "the durability of commits and the replicas depend on it": (
        "*binlog* log_bin* sql_log_bin rpl_* gtid_* *slave* relay_* replicate_* read_only server_id init_* "
        "*storage_engine innodb_flush_log_* innodb_doublewrite innodb_force_recovery innodb_fast_shutdown skip_*"
    ),
    "encryption and access control depend on it": (
        "*encrypt* ssl_* tls_* file_key_* *secure_* proxy_protocol_* general_log* plugin_*"
    ),
    "it changes what DDL does but is not in the log, so a restore could give other tables. Set it in your session": (
        "innodb_strict_mode innodb_ft_*stopword* innodb_compression_default div_precision_increment "
        "default_week_format default_regex_flags old_mode system_versioning_*"
    ),
    "the log and the snapshots that exist were written with its current value": (
        "lower_case_table_names innodb_page_size innodb_default_row_format innodb_force_primary_key"
    ),
    "`sixfold mysql create` sets it, with --buffer-pool-mb, --host or --port": "innodb_buffer_pool_size bind_address port",
    "it follows from collation_server. Set that instead": "character_set_server",
}
_BUFFER_BYTES_MAX = 256 << 20
_RANGES = {
    "max_connections": (50, 100_000),  # Sixfold needs some connections itself
    "max_allowed_packet": (4 << 20, 1 << 30),  # and loads the time zones with one statement
    "tmp_table_size": (1 << 10, 16 << 30),
    "max_heap_table_size": (16 << 10, 16 << 30),
    **{name: (16 << 10, _BUFFER_BYTES_MAX) for name in DYNAMIC if name.endswith("_buffer_size")},
}
"""Limits that are narrower than MariaDB's, so that a typing error does not stop a database."""
_BOOLEANS = {"ON": "ON", "1": "ON", "TRUE": "ON", "OFF": "OFF", "0": "OFF", "FALSE": "OFF"}
_NUMBER = re.compile(r"\d+(\.\d+)?")
_VALUE = re.compile(r"[\w,=:+./-]{0,2000}", re.ASCII)


async def isolate_session(connection: protocol.Connection) -> None:
    """Makes a new session of Sixfold itself independent of the database's settings. Closes it if that fails."""
    with contextlib.ExitStack() as on_failure:
        on_failure.callback(connection.close)
        await connection.execute(_OPERATOR_SESSION)
        on_failure.pop_all()


def parse_name(text: str) -> str:
    """Returns the name of a setting. Raises UsageError with the reason if it cannot be changed."""
    name = text.lower().replace("-", "_")
    name = _ALIASES.get(name, name)
    if name in NAMES:
        return name
    for reason, patterns in _REASONS.items():
        if any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns.split()):
            raise errors.UsageError(f"{name} cannot be changed: {reason}")
    raise errors.unknown_name_error("setting", name, NAMES, "`sixfold mysql settings show --all` lists all")


async def validate(connection: protocol.Connection, name: str, value: str) -> str:
    """Checks a value with a running server, and returns it as MariaDB shows it. Raises UsageError.

    `name` comes from `parse_name`. Nothing changes on the server but the session of `connection`.
    """
    if not _VALUE.fullmatch(value):
        raise errors.UsageError(f"{name}: expected a value without spaces or quotes, found {value[:100]!r}")
    query = f"SELECT * FROM information_schema.system_variables WHERE variable_name='{name}'"  # noqa: S608 (a known name)
    variables = await connection.query(query)
    if not variables:
        raise errors.UsageError(f"this version of MariaDB has no setting {name}")
    (variable,) = variables
    if variable["VARIABLE_TYPE"] == "BOOLEAN" or name == EVENT_SCHEDULER:
        if value.upper() not in _BOOLEANS:
            raise errors.UsageError(f"{name}: expected ON or OFF, found {value!r}")
        return _BOOLEANS[value.upper()]
    if "INT" in variable["VARIABLE_TYPE"]:
        return str(_parse_integer(name, value, variable))
    try:
        await connection.execute("SET sql_mode=STRICT_ALL_TABLES")  # errors instead of warnings
        await connection.execute(f"SET SESSION {name}={_format_literal(value)}")
        (variable,) = await connection.query(f"SET STATEMENT max_statement_time=0 FOR {query}")
    except SqlError as error:
        raise errors.UsageError(f"{name}: {error}. Nothing was changed") from None
    finally:
        await connection.execute(_OPERATOR_SESSION)
    return f"{float(value):.6f}" if variable["VARIABLE_TYPE"] == "DOUBLE" else variable["SESSION_VALUE"]


def _parse_integer(name: str, value: str, variable: Mapping[str, str]) -> int:
    """Parses a number with an optional suffix K, M or G. `variable` is its row of `system_variables`."""
    low, high = _RANGES.get(name) or (int(variable["NUMERIC_MIN_VALUE"]), int(variable["NUMERIC_MAX_VALUE"]))
    step = int(variable["NUMERIC_BLOCK_SIZE"] or 0) or 1
    if match := re.fullmatch(r"(\d{1,20})([KMG]?)", value.upper()):
        number: int = int(match[1]) << {"": 0, "K": 10, "M": 20, "G": 30}[match[2]]
        if low <= number <= high and number % step == 0:
            return number
    kind = "a whole number" if step == 1 else f"a multiple of {step}"
    raise errors.UsageError(f"{name}: expected {kind} from {low} to {high}, found {value!r}")


def _format_literal(value: str) -> str:
    return value if _NUMBER.fullmatch(value) else protocol.quote(value)


def build_options(database: DatabaseDefined) -> list[str]:
    """Returns the options for each MariaDB that opens the files of `database`, also for a check of its backup."""
    options = [f"--loose-{name}={database.settings.get(name, default)}" for name, default in STATIC.items()]
    redo_log_mb = min(max(database.buffer_pool_mb // 8, _REDO_LOG_MB_MIN), _REDO_LOG_MB_MAX)
    sizes = (f"--innodb-buffer-pool-size={database.buffer_pool_mb}M", f"--innodb-log-file-size={redo_log_mb}M")
    return [*sizes, *_PERFORMANCE_SCHEMA_OPTIONS, *options]


async def read_values(connection: protocol.Connection) -> dict[str, str]:
    """Returns the server's current values of all settings."""
    names = ", ".join(f"'{name}'" for name in (*NAMES, *_WATCHED) if name != EVENT_SCHEDULER)
    rows = await connection.query(f"SHOW GLOBAL VARIABLES WHERE variable_name IN ({names})")
    return {row["Variable_name"]: row["Value"] for row in rows}


class ServerSettings:
    """Applies a database's settings to one MariaDB server. Methods raise ProtocolError."""

    def __init__(self) -> None:
        self.values: Mapping[str, str] = {}
        """The database's settings. The others keep the value with which the server has started."""
        self._defaults: dict[str, str] = {}
        self._rejected: list[str] = []

    async def on_start(self, connection: protocol.Connection) -> None:
        """Applies the settings to a server that has just started."""
        self._defaults = await read_values(connection) | STATIC
        await self.apply(connection)

    async def apply(self, connection: protocol.Connection) -> None:
        """Gives all dynamic settings the database's values. This also reverts an operator's `SET GLOBAL`."""
        self._rejected = [name for name in await self.find_differences(connection) if name not in STATIC]
        await self.retry(connection)

    async def retry(self, connection: protocol.Connection) -> None:
        """Applies the settings that the server has rejected. A named time zone may only arrive with the log."""
        for name in list(self._rejected):
            value = self.values.get(name, self._defaults[name])
            with contextlib.suppress(SqlError):
                await connection.execute(f"SET GLOBAL {name}={_format_literal(value)}")
                self._rejected = [other for other in self._rejected if other != name]

    async def find_differences(self, connection: protocol.Connection) -> dict[str, str]:
        """Returns the server's values that differ from the database's."""
        expected = self._defaults | dict(self.values)
        return {name: value for name, value in (await read_values(connection)).items() if value != expected[name]}
