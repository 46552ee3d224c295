"""Settings of the Kafka bus with the reason for each default, and access to a secured cluster."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shlex
import stat
import tomllib
import urllib.parse
from collections.abc import Callable, Mapping
from pathlib import Path

from sixfold import errors
from sixfold.files import text_files
from sixfold.machine import kubernetes
from sixfold.network import addresses

# Access to a secured cluster. Only this module reads it from the environment and the data directory.
# Each setting is a variable `SIXFOLD_KAFKA_…`, or a key in `kafka.toml` in the data directory, which only its owner may
# read. None is part of a URL or a command-line option, because process lists show those. Processes started by `sixfold
# up` inherit the variables and share the directory.

PREFIX = "SIXFOLD_KAFKA_"
ZONE = "SIXFOLD_ZONE"
"""Zone of this machine. Kafka consumers read from replicas in this zone if the brokers have a `replica.selector.class`.
A read replica of a volume reads from a storage node in this zone."""
FILE = "kafka.toml"
"""File in the data directory. The line `user = "alice"` has the same effect as `SIXFOLD_KAFKA_USER=alice`. The
environment has priority."""
SESSION_TIMEOUT_S = 12.0
"""Default session timeout. A dead member's partitions wait this long. Beside four busy loops on two cores, a restarted
`sixfold run` returns after 8 s (`make bench NAME=stateful ONLY=restart`). Kafka's own default is 45 s (KIP-735)."""
SESSION_TIMEOUT_S_MIN = 6.0
"""Three times the longest interval between heartbeats (`client_lifecycle.py`), and the least that brokers allow by
default."""
SESSION_TIMEOUT_S_MAX = 3600.0
VARIABLES = {
    "TLS": "`true` or `false`. By default `true` if a certificate file, a user or a token is set, else `false`.",
    "CA_FILE": "PEM file with the certificates to trust, instead of the system's.",
    "CERTIFICATE_FILE": "PEM file with the client certificate, for mutual TLS.",
    "KEY_FILE": "PEM file with its private key, if it is not in the same file.",
    "KEY_PASSWORD": "Password of an encrypted private key.",
    "KEY_PASSWORD_FILE": "File that holds that password.",
    "MECHANISM": "SASL mechanism: `SCRAM-SHA-256`, `SCRAM-SHA-512`, `PLAIN` or `OAUTHBEARER`. "
    "By default `SCRAM-SHA-512` if a user is set, and `OAUTHBEARER` if a token is.",
    "USER": "User name for SCRAM or PLAIN.",
    "PASSWORD": "Password of that user.",
    "PASSWORD_FILE": "File that holds that password.",
    "TOKEN_COMMAND": "Command that prints an OAuth token. It runs without a shell, for each connection.",
    "TOKEN_FILE": "File that holds an OAuth token. It is read for each connection.",
    "TOKEN_URL": "Token endpoint of an OpenID provider, for the client credentials grant.",
    "CLIENT_ID": "Client id for `TOKEN_URL`.",
    "CLIENT_SECRET": "Client secret for `TOKEN_URL`.",
    "CLIENT_SECRET_FILE": "File that holds that secret.",
    "SCOPE": "OAuth scope to request from `TOKEN_URL`.",
    "COMPRESSION": "Compression of published records: `none` (default), `gzip`, `snappy`, `lz4` or `zstd`.",
    "SESSION_TIMEOUT_S": "Seconds without a heartbeat after which other workers take over a worker's partitions: "
    "6 to 3600, and 12 by default.",
}
"""Every variable that is read, by its name after `PREFIX`, with its description for the documentation."""
FOREIGN_VARIABLES = ("IMAGE", "LIBS")
"""Variables with the same prefix that `compose.yaml` and the scripts for a local Kafka read."""
MECHANISMS = ("SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN", "OAUTHBEARER")
COMPRESSIONS = ("gzip", "snappy", "lz4", "zstd")
_SECRETS = ("KEY_PASSWORD", "PASSWORD", "CLIENT_SECRET")
_FILES = ("CA_FILE", "CERTIFICATE_FILE", "KEY_FILE")
_TOKENS = ("TOKEN_COMMAND", "TOKEN_FILE", "TOKEN_URL")
_TRUE = ("true", "yes", "1")
_FALSE = ("false", "no", "0")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Security:
    """How clients authenticate, and which certificates they trust."""

    tls: bool = False
    """Whether to use TLS. Enabled by default if a certificate file or a mechanism is set."""
    ca_file: str = ""
    """PEM file with trusted certificates; replaces the system's."""
    certificate_file: str = ""
    """PEM file with the client certificate for mutual TLS and its intermediate certificates."""
    key_file: str = ""
    """Key of the client certificate, if it is in another file."""
    key_password: str = dataclasses.field(default="", repr=False)
    mechanism: str = ""
    """One of `MECHANISMS`; empty for a cluster without authentication, or with client certificates only."""
    user: str = ""
    password: str = dataclasses.field(default="", repr=False)
    token_command: str = dataclasses.field(default="", repr=False)
    """Command that prints a token. It runs without a shell, for each connection."""
    token_file: str = ""
    """File with a token. It is read for each connection, so another program may renew the token."""
    token_url: str = ""
    """Token endpoint of an OpenID provider, used with client credentials (RFC 6749, 4.4)."""
    client_id: str = ""
    client_secret: str = dataclasses.field(default="", repr=False)
    scope: str = ""

    @property
    def protocol(self) -> str:
        """The value of Kafka's `security.protocol`."""
        transport = "SSL" if self.tls else "PLAINTEXT"
        return f"SASL_{transport}" if self.mechanism else transport


OPEN = Security()
"""Settings of a cluster without authentication and encryption."""


def read(environ: Mapping[str, str], data_dir: Path) -> KafkaSettings:
    """Reads the settings from `environ` and from the file in `data_dir`.

    Raises UsageError for an unknown or invalid setting, and for a file that cannot be read.
    """
    values = read_values(environ, data_dir)
    return KafkaSettings(
        security=_parse_security(values),
        compression=_parse_compression(values.get("COMPRESSION", "")),
        rack=environ.get(ZONE, "").strip() or values.get("ZONE") or None,
        session_timeout_s=_parse_session_timeout_s(values.get("SESSION_TIMEOUT_S", "")),
    )


def read_values(environ: Mapping[str, str], data_dir: Path) -> dict[str, str]:
    """Returns the text of each setting that is set, by its name after `PREFIX`. Raises UsageError."""
    unknown = [
        name
        for name in environ
        if name.startswith(PREFIX) and name[len(PREFIX) :] not in (*VARIABLES, *FOREIGN_VARIABLES)
        if not kubernetes.is_service_link(name)
    ]
    if unknown:
        valid_names = ", ".join(PREFIX + name for name in VARIABLES)
        raise errors.UsageError(f"{unknown[0]} is not a setting; expected one of: {valid_names}")
    file_values = _read_file(data_dir / FILE)
    env_values = {name: environ[PREFIX + name].strip() for name in VARIABLES if environ.get(PREFIX + name, "").strip()}
    for source in (file_values, env_values):
        _check_exclusive(source, *((name, f"{name}_FILE") for name in _SECRETS), _TOKENS)
    for names in (*((name, f"{name}_FILE") for name in _SECRETS), _TOKENS):
        if any(name in env_values for name in names):  # an alternative to these settings
            file_values = {name: text for name, text in file_values.items() if name not in names}
    return {**file_values, **env_values}


def _read_file(path: Path) -> dict[str, str]:
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            if status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                mode = stat.S_IMODE(status.st_mode)
                raise errors.UsageError(f"other users may read {path} (mode {mode:04o}); run chmod 600 {path}")
            entries = tomllib.loads(text_files.read(file, path))
    except FileNotFoundError, NotADirectoryError:
        return {}
    except OSError as error:
        raise errors.UsageError(f"cannot read {path}: {error.strerror}") from error
    except ValueError:  # the message of the exception may quote the file
        raise errors.UsageError(f'{path} is not valid TOML; expected lines such as user = "alice"') from None
    allowed = {name.lower() for name in (*VARIABLES, "ZONE")}
    for name, value in entries.items():
        if name not in allowed:
            raise errors.UsageError(f"{path}: {name} is not a setting; expected one of: {', '.join(sorted(allowed))}")
        is_duration = name.endswith("_s") and isinstance(value, int | float)
        if not (is_duration or isinstance(value, str | bool)):
            raise errors.UsageError(f"{path}: {name} must be text in quotes, or true or false")
    return {name.upper(): str(value).strip() for name, value in entries.items() if str(value).strip()}


def _check_exclusive(source: Mapping[str, str], *choices: tuple[str, ...]) -> None:
    for names in choices:
        present_names = [name for name in names if name in source]
        if len(present_names) > 1:
            raise errors.UsageError(f"{' and '.join(PREFIX + name for name in present_names)} are both set; remove one")


def _parse_security(values: Mapping[str, str]) -> Security:
    for name in _FILES:
        if name in values:
            _read_text(values[name], name)
    secrets = {
        name: _read_text(values[f"{name}_FILE"], f"{name}_FILE") if f"{name}_FILE" in values else values.get(name, "")
        for name in _SECRETS
    }
    mechanism = _parse_mechanism(values)
    security = Security(
        tls=_parse_tls(values, bool(mechanism)),
        ca_file=values.get("CA_FILE", ""),
        certificate_file=values.get("CERTIFICATE_FILE", ""),
        key_file=values.get("KEY_FILE", ""),
        key_password=secrets["KEY_PASSWORD"],
        mechanism=mechanism,
        user=values.get("USER", ""),
        password=secrets["PASSWORD"],
        token_command=values.get("TOKEN_COMMAND", ""),
        token_file=values.get("TOKEN_FILE", ""),
        token_url=values.get("TOKEN_URL", ""),
        client_id=values.get("CLIENT_ID", ""),
        client_secret=secrets["CLIENT_SECRET"],
        scope=values.get("SCOPE", ""),
    )
    _check(security)
    return security


def _parse_mechanism(values: Mapping[str, str]) -> str:
    mechanism = values.get("MECHANISM", "").upper()
    if mechanism and mechanism not in MECHANISMS:
        raise errors.UsageError(f"{PREFIX}MECHANISM: expected one of {', '.join(MECHANISMS)}, found {mechanism!r}")
    if mechanism:
        return mechanism
    if "USER" in values:
        return "SCRAM-SHA-512"
    return "OAUTHBEARER" if set(_TOKENS) & set(values) else ""


def _parse_tls(values: Mapping[str, str], has_mechanism: bool) -> bool:
    text = values.get("TLS", "").lower()
    if text and text not in (*_TRUE, *_FALSE):
        raise errors.UsageError(f"{PREFIX}TLS: expected true or false, found {text!r}")
    tls_files = [name for name in _FILES if name in values]
    if text in _FALSE and tls_files:
        raise errors.UsageError(f"{PREFIX}TLS is {text}, but {PREFIX}{tls_files[0]} is set; remove one of them")
    # A password is sent unencrypted only if TLS was explicitly disabled.
    return text not in _FALSE if text else bool(tls_files) or has_mechanism


def _check(security: Security) -> None:
    if security.key_file and not security.certificate_file:
        raise errors.UsageError(f"{PREFIX}KEY_FILE is set without {PREFIX}CERTIFICATE_FILE; set both")
    token = security.token_command or security.token_file or security.token_url
    if security.mechanism == "OAUTHBEARER":
        if not token:
            names = ", ".join(PREFIX + name for name in _TOKENS)
            raise errors.UsageError(f"OAUTHBEARER needs a token; set one of {names}")
    elif security.mechanism and not (security.user and security.password):
        raise errors.UsageError(
            f"{security.mechanism} needs {PREFIX}USER and {PREFIX}PASSWORD (or {PREFIX}PASSWORD_FILE)"
        )
    if token and security.mechanism != "OAUTHBEARER":
        raise errors.UsageError(
            f"a token is set, but the mechanism is {security.mechanism}; remove the token, or {PREFIX}USER"
        )
    try:
        shlex.split(security.token_command)
    except ValueError as error:  # its message does not quote the command, which may contain a secret
        raise errors.UsageError(f"{PREFIX}TOKEN_COMMAND: expected words as in a shell ({error}); correct it") from None
    if security.token_url:
        if not addresses.has_valid_address(security.token_url):
            raise errors.UsageError(
                f"{PREFIX}TOKEN_URL: expected https://HOST[:PORT]/PATH, found an invalid host or port"
            )
        url = urllib.parse.urlsplit(security.token_url)
        is_loopback = url.scheme == "http" and url.hostname in ("127.0.0.1", "::1", "localhost")
        if not (url.scheme == "https" or is_loopback):
            raise errors.UsageError(f"{PREFIX}TOKEN_URL: expected https://…, because a secret is sent there")
        if not (security.client_id and security.client_secret):
            raise errors.UsageError(f"{PREFIX}TOKEN_URL needs {PREFIX}CLIENT_ID and {PREFIX}CLIENT_SECRET")


def _parse_compression(text: str) -> str | None:
    name = text.lower()
    if name in ("", "none"):
        return None
    if name not in COMPRESSIONS:
        raise errors.UsageError(f"{PREFIX}COMPRESSION: expected none, {', '.join(COMPRESSIONS)}, found {text!r}")
    return name


def _parse_session_timeout_s(text: str) -> float:
    if not text:
        return SESSION_TIMEOUT_S
    with contextlib.suppress(ValueError):
        if SESSION_TIMEOUT_S_MIN <= float(text) <= SESSION_TIMEOUT_S_MAX:
            return float(text)
    expected = f"seconds from {SESSION_TIMEOUT_S_MIN:g} to {SESSION_TIMEOUT_S_MAX:g}"
    raise errors.UsageError(f"{PREFIX}SESSION_TIMEOUT_S: expected {expected}, found {text!r}")


def _read_text(path: str, name: str) -> str:
    try:
        return text_files.read(Path(path)).strip()
    except OSError as error:
        raise errors.UsageError(f"{PREFIX}{name}: cannot read {path}: {error.strerror}") from error
    except text_files.EncodingError as error:
        raise errors.UsageError(f"{PREFIX}{name}: {error}; expected PEM, or a secret in one line") from None


@dataclasses.dataclass(frozen=True, kw_only=True)
class KafkaSettings:
    """How the bus communicates with its brokers."""

    security: Security = OPEN
    """Authentication and encryption; none by default."""
    read_security: Callable[[], Security] | None = dataclasses.field(default=None, repr=False, compare=False)
    """Reads `security` again, for each new connection. Raises UsageError."""
    compression: str | None = None
    """Compression of published records. None by default, because most events are small and both sides need the
    library."""
    rack: str | None = None
    """Zone of the consumers. They read from a replica in this zone if the brokers support it."""

    connect_timeout_s: float = 3.0
    """How long to try to connect before `BusUnavailableError`. Short, because a person may wait for the message."""
    response_timeout_s: float = 20.0
    """How long a broker that accepts connections may take to respond. A busy or starting broker needs seconds."""
    request_timeout_s: float = 15.0
    """How long a request may make no progress. Shorter than aiokafka's 40 s, to detect a missing broker earlier."""
    publish_timeout_s: float = 30.0
    """How long a publish may make no progress. Enough for a broker to restart and a leader to move."""
    failover_s: float = 30.0
    """How long the loss of a broker can stop other processes. Kafka notices it after 9 s (18 s with ZooKeeper), and
    then consumer groups and transactions recover."""
    leader_timeout_s: float = 60.0
    """How long a partition may have no leader while its offsets are read. It may be one of hundreds of new ones on a
    busy broker, or its broker restarts."""
    topic_age_s_max: float = 1.0
    """Before a publish to several topics, metadata older than this is refreshed, so that nothing is stored if one of
    the topics was deleted. This costs at most one request per second, and delays the publish by its duration."""
    partitions_age_s_max: float = 5.0
    """As `topic_age_s_max`, for a publish to one topic. For this long, keys may be placed by the old number of
    partitions after some were added. Kafka's own client takes five minutes (`metadata.max.age.ms`)."""
    retry_backoff_ms: int = 50
    """Wait between retries. aiokafka's 100 ms would delay the first publish after a change of leader noticeably."""
    batch_bytes: int = 256 * 1024
    """Largest batch of records for one partition. aiokafka's 16 KiB halves the rate of large publishes."""
    session_timeout_s: float = SESSION_TIMEOUT_S
    """A member without heartbeats for this long is removed. A static member that returns earlier keeps its partitions."""
    heartbeat_s: float = 0.5
    """Heartbeat interval. It determines how soon a member learns of a rebalance, and so how long partitions pause
    then."""
    fetch_wait_ms: int = 250
    """How long a broker delays an empty fetch response; longer in processes with many consumers
    (`client_lifecycle.py`). Resumed partitions and seeks wait for it; new records end it at once."""
    fetch_partition_bytes: int = 1024 * 1024
    """Maximum bytes per partition and fetch; less with many consumers (`client_lifecycle.py`) or partitions
    (`fetch_scheduler.py`). A larger record is returned when its partition is the first of a request."""
    transaction_timeout_s: float = 30.0
    """The broker aborts an open transaction after this time. Readers of its partitions wait that long."""
    slow_transaction_timeout_s: float = 900.0
    """Replaces `transaction_timeout_s` while transactions are slow or unusually large. The most that brokers allow by
    default (`transaction.max.timeout.ms`)."""
    transaction_backoff_ms: int = 10
    """Wait between retries inside a transaction. The first produce is rejected until the markers of the previous
    transaction are written, which takes a few milliseconds."""
    segment_ms_max: int = 24 * 3600 * 1000
    """Segments are closed after this time at the latest, because retention and compaction work only on closed
    segments."""
    compaction_ms: int = 10 * 60 * 1000
    """As `segment_ms_max`, for compacted topics. Shorter, so that compaction starts earlier."""
    compaction_dirty_ratio: float = 0.2
    """Share of outdated records at which a log is compacted. Less than Kafka's 0.5, for faster restores."""
    delete_retention_ms: int = 24 * 3600 * 1000
    """How long a tombstone is kept in a compacted topic. Kafka's default."""
    unowned_replica_s: float = 3600.0
    """How long a member keeps its replica of a partition that has left. It returns after a canary or a restart."""
    standby_s: float = 5.0
    """Interval between updates of standby replicas. After a rebalance, a member reads the changes since the last
    update. An update costs a few requests per broker, and a connection if there are changes."""


CONNECT_ATTEMPT_S = 0.2
"""Pause between attempts to connect."""
