"""Events of MySQL databases: their definitions, the status of their servers, and planned switch-overs."""

from __future__ import annotations

import msgspec

from sixfold_events.classes.event import Event


class Cascade(msgspec.Struct, frozen=True, kw_only=True):
    """A table whose changes can reach a subscribed one through foreign keys. The binlog lacks the rows that these change."""

    schema: str
    table: str
    on_delete: bool
    on_update: list[str]
    """The columns whose new values are passed on."""


class RowSubscription(msgspec.Struct, frozen=True, kw_only=True):
    """A table whose changes are published as events."""

    schema: str
    table: str
    topic: str
    added_ms: int
    """When it was subscribed. The progress of an earlier subscription of the table does not count."""
    after_gtid: str | None = None
    """Changes after this transaction are published. None if a snapshot comes first."""
    snapshot_ms: int = 0
    """When the last snapshot was asked for; 0 for never."""
    as_string: list[str] = msgspec.field(default_factory=list)
    """Integer columns that are sent as text, because their values may not fit Avro's `long`."""
    period: list[str] = msgspec.field(default_factory=list)
    """Names that the two columns of system versioning have, or would get. The binlog does not mark them."""
    cascades: list[Cascade] = msgspec.field(default_factory=list)


class DatabaseDefined(Event, topic="mysql.databases", key="name", version=2):
    """The settings of a database. The last event for a name counts."""

    name: str
    volume: str
    """The volume with its log. A database that takes the name of a deleted one gets another volume."""
    kms_key: str
    """ARN of the KMS key that encrypts `data_key`."""
    data_key: bytes
    """The encrypted key from which all keys and passwords of the database derive."""
    origin: str
    """The database for which `data_key` was made: this one, or the one from which it was restored or cloned."""
    servers: list[str]
    """Names of its servers. One is the primary, and the others are replicas."""
    host: str = "127.0.0.1"
    """Address on which the endpoint listens."""
    port: int = 3306
    """Port of the primary. The next one leads to the replicas, and the one after that to the binlog server."""
    proxy_networks: list[str] = msgspec.field(default_factory=list)
    """Networks of endpoints on other machines, which may tell a server the address of a client."""
    failover_ms: int = 1500
    """How long the primary may be silent before a replica takes over."""
    buffer_pool_mb: int = 256
    """Size of InnoDB's cache on each server."""
    snapshot_every_s: int = 3600
    retention_days: int = 7
    """The database can be restored to any second of so many days."""
    rows: list[RowSubscription] = msgspec.field(default_factory=list)
    deleted: bool = False
    secret_versions: dict[str, int] = msgspec.field(default_factory=dict)
    """How often `admin`, `replica` and `certificates` were rotated. Each secret derives from its number."""
    settings: dict[str, str] = msgspec.field(default_factory=dict)
    """MariaDB's settings that a user has changed, with their values as MariaDB shows them."""
    settings_revision: int = 0
    """Increases with each change of `settings`."""
    server_port: int = 0
    """MariaDB's own port on the first server. Each further server has the next one. With 0, a server takes a free port
    at each start."""
    zones: list[str] = msgspec.field(default_factory=list)
    """The zones that run its servers in turn, and an endpoint each, at their own addresses instead of `host`. If it is
    empty, or the system has no zones, one machine runs them all."""
    secrets_volume: str = ""
    """Stands for `volume` in its passwords and certificates, so that they stay when its data is replaced."""


class DatabaseAccountsSaved(Event, topic="mysql.accounts", key="volume"):
    """The present users of a database, with their passwords' hashes and privileges. The last event for a volume counts."""

    volume: str
    """The database's `secrets_volume`, or else its volume."""
    accounts: bytes
    """Compressed, and encrypted with the database's key."""
    restore_id: str = ""
    """Changes whenever the database's data goes back in time."""


class ServerActivity(msgspec.Struct, frozen=True, kw_only=True):
    """What a running MariaDB says of itself. The counters start at zero when it starts."""

    version: str
    connections_max: int
    settings_revision: int
    """That of the database's settings which the server has applied."""
    different_settings: dict[str, str]
    """The server's values that are not those of the database."""
    suspended_events: int
    """Scheduled events of a primary that do not run, because their status is not known."""
    connections: int
    running_connections: int
    rejected_connections: int
    queries: int
    slow_queries: int
    deadlocks: int


class DatabaseServerReported(Event, topic="mysql.servers", key="server"):
    """The status of one server, four times a second, on the topic `mysql.servers.DATABASE`."""

    server: str
    role: str
    """`starting`, `unverified` (its transactions are not yet known to be durable), `replica`, `promoting`, `primary` or
    `stopped`."""
    at_ms: int
    epoch: int = 0
    """The primary's epoch of the volume. Of two primaries, only the one with the higher epoch can commit."""
    host: str = ""
    port: int = 0
    """MariaDB's own port."""
    binlog_port: int = 0
    gtid: str = ""
    """The last transaction that it has applied. For the primary, the last durable one."""
    lag_ms: int = 0
    """Age of the oldest durable transaction that it has received but not applied."""
    pid: int = 0
    """Process id of MariaDB."""
    message: str = ""
    """What it waits for, or why it stopped."""
    failures: int = 0
    """How often in a row it has failed without progress."""
    needs_primary: bool = False
    """Whether it can start only from a snapshot that another server must take."""
    verdict: str = ""
    """`verified` if its data equals the primary's, `pending` if it has applied DDL that is not compared yet, `different`,
    or empty if that is not known."""
    compared_ms: int = 0
    """When the last complete comparison of all tables started."""
    compared_sequence: int = 0
    """For the primary, the transaction up to which the log has a comparison for all DDL."""
    unverified_ms: int = 0
    """When a server with the verdict `pending` was promoted; 0 after `sixfold mysql verify`."""
    disk_problem: str = ""
    """Why its disk cannot store commits; empty if it can. With a problem, the server is not elected."""
    disk_free_bytes: int | None = None
    commit_wait_ms: int = 0
    """For the primary, how long its current append has waited for the volume."""
    blocker: str = ""
    """The client whose lock blocks its replication, or did so in the last minutes."""
    tables_without_key: list[str] = msgspec.field(default_factory=list)
    """For the primary, the first few tables without a primary key."""
    tables_with_versioned_cascade: list[str] = msgspec.field(default_factory=list)
    """For the primary, the first few tables with system versioning whose rows a foreign key changes."""
    proxy_networks: list[str] = msgspec.field(default_factory=list)
    """The database's `proxy_networks` when the server started."""
    activity: ServerActivity | None = None
    """Measured each second; None while MariaDB does not run."""
    secret_versions: dict[str, int] = msgspec.field(default_factory=dict)
    """The versions of the secrets that it uses, as in `DatabaseDefined`."""
    needs_bootstrap: bool = False
    """Whether it may still lack the user `admin`, or have the password of a clone's source. It gets no connections."""


class DatabasePromotionRequested(Event, topic="mysql.servers", key="server"):
    """Asks the primary to hand over to the replica `server`. On the topic `mysql.servers.DATABASE`."""

    server: str
    """Empty to withdraw the last request."""


class DatabaseComparisonRequested(Event, topic="mysql.servers", key="database"):
    """Asks the primary to compare all tables with its copies. On the topic `mysql.servers.DATABASE`."""

    database: str
    at_ms: int
    """A comparison that has started before this time does not count."""


class DatabaseBackupChecked(Event, topic="mysql.backups", key="volume"):
    """The result of an attempt to restore a database from its backup. The last event for a volume counts."""

    volume: str
    at_ms: int
    duration_ms: int
    gtid: str = ""
    """The last transaction that was restored."""
    error: str = ""
    """Why it failed; empty if it worked."""


class DatabaseGapFound(Event, topic="mysql.backups", key="id"):
    """A part of a database's log does not reproduce the primary. The primary then takes a snapshot of its files."""

    id: str
    volume: str
    good: int
    """The sequence number of the last transaction up to which the log is right."""
    bad: int
    """The sequence number of the transaction at which a copy failed."""
    differs: bool
    """Whether the copy got other data. If not, it rejected the transaction."""
    good_ms: int
    """The last time before the transaction that follows `good`."""
    at_ms: int


class DatabaseSnapshotRequested(Event, topic="mysql.backups", key="id"):
    """Asks the primary for a snapshot of its files. The last event for each id counts."""

    id: str
    volume: str
    after: int
    """The snapshot must be later than the transaction with this sequence number. 0 withdraws the request."""


class TableProgress(msgspec.Struct, frozen=True, kw_only=True):
    """How far the changes of one subscribed table are published."""

    topic: str
    added_ms: int
    """That of the subscription."""
    gtid: str | None = None
    """The changes up to this transaction are on the topic. None before the first snapshot has started."""
    snapshot_ms: int = 0
    """That of the subscription, once its snapshot is complete."""
    published: int = 0
    rejected: int = 0
    incomplete_since: str = ""
    """The first transaction since the last snapshot began of which a change is missing on the topic; empty for none."""
    error: str = ""
    """Why the table is stopped."""


class DatabaseRowsPublished(Event, topic="mysql.rows", key="database"):
    """The checkpoint of a database's row events, on the topic `mysql.rows.DATABASE`. The last one counts."""

    database: str
    tables: list[TableProgress]


class DatabaseRowRejected(Event, topic="mysql.rejected-rows", key="topic"):
    """A change of a subscribed table that could not be published."""

    database: str
    topic: str
    gtid: str
    row_key: str
    """The row's primary key as JSON, at most 1,000 characters; empty if it is not known."""
    reason: str
