"""Connects to the embedded bus or to Kafka, as a URL selects. The module `base` defines the interface of both.

`reader.py` reads topics to their end without a group. `binding.py` detects event headers that another program has
copied, and `own_events.py` stops a reader at one of Sixfold's events that this version cannot decode.
"""

from __future__ import annotations

import dataclasses
import functools
import os
import socket
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, cast

from sixfold import errors
from sixfold.bus import export_format
from sixfold.bus.base import (
    EARLIEST,
    LATEST,
    Bus,
    BusError,
    BusRejectedError,
    BusUnavailableError,
    Cleanup,
    Consumer,
    DiskFullError,
    FencedError,
    Listener,
    NewRecord,
    Offsets,
    PartialWriteError,
    Position,
    Record,
    RecordTooLargeError,
    Start,
    State,
    TopicConflictError,
    TopicPartition,
    TopicSpec,
    UnknownTopicError,
)
from sixfold.files import system_file
from sixfold.machine import clock as clocks
from sixfold.network import addresses

if TYPE_CHECKING:
    from sixfold.bus.acls import AccessList
    from sixfold.bus.kafka.bus import KafkaBus

TOKEN_VARIABLE = "SIXFOLD_BUS_TOKEN"  # noqa: S105 (a name)
"""Token that limits a process to its ACLs on the embedded log. Sixfold sets it for released functions."""
_PACKAGE = "sixfold.bus"


def open_bus(
    url: str | None = None,
    *,
    data_dir: Path | None = None,
    clock: clocks.Clock | None = None,
    threaded: bool = False,
    waits_for_restart: bool = False,
) -> Bus:
    """Returns a bus that connects when entered: `async with open_bus(…) as bus`.

    The URL `embedded:` is the log in `data_dir`; `kafka://host:port[,host:port…]` is a Kafka cluster. Other URLs raise
    UsageError. Authentication for a secured cluster is read from `SIXFOLD_KAFKA_…` and `kafka.toml` in `data_dir`.
    `embedded:PATH.sock` connects to the owner of a log at that socket, with the token in `SIXFOLD_BUS_TOKEN`, and never
    opens the log itself.
    The defaults of `url` and `data_dir` are those of the command line; see `system_file.locate`.

    Set `threaded` in processes that run user handlers. The Kafka client then gets its own thread, which continues while
    a handler blocks the event loop. The embedded bus needs no such thread: its broker detects dead processes itself.
    Set `waits_for_restart` for long work that cannot be continued. Each request to Kafka then waits a minute for a broker.
    """
    data_dir, url = system_file.locate(data_dir, url)
    clock = clock or clocks.SystemClock()
    scheme, _, rest = url.partition(":")
    if scheme == "embedded":
        from sixfold.bus.embedded import Settings
        from sixfold.bus.embedded.bus import EmbeddedBus

        _check_not_moved(data_dir / system_file.MOVED_FILE)
        owner_socket = Path(rest) if rest.endswith(".sock") else None
        token = os.environ.get(TOKEN_VARIABLE, "")
        return EmbeddedBus(data_dir / "bus", clock=clock, settings=Settings(owner_socket=owner_socket, token=token))
    if url == system_file.NO_BUS_URL:
        raise errors.UsageError(
            "expected a bus in a Kubernetes pod, found none; set SIXFOLD_BUS to kafka://HOST:PORT, or to embedded: "
            "for a log that only this pod can use"
        )
    if "@" in url:  # do not quote the URL: error messages may be logged
        raise errors.UsageError(
            "the bus URL contains a user or a password, which process lists would show; set "
            "SIXFOLD_KAFKA_USER and SIXFOLD_KAFKA_PASSWORD_FILE instead"
        )
    if scheme == "kafka" and rest.startswith("//") and rest.strip("/"):
        from sixfold.bus.kafka.bus import KafkaBus
        from sixfold.bus.kafka.client import settings as kafka_settings

        _check_brokers(rest.strip("/"))
        read_settings = functools.partial(kafka_settings.read, dict(os.environ), data_dir)
        settings = dataclasses.replace(read_settings(), read_security=lambda: read_settings().security)
        if waits_for_restart:
            wait_s = settings.leader_timeout_s
            settings = dataclasses.replace(settings, connect_timeout_s=wait_s, request_timeout_s=wait_s)
        bus = KafkaBus(rest.strip("/"), data_dir=data_dir, clock=clock, settings=settings)
        if threaded:
            from sixfold.bus.kafka.client_thread import ThreadedBus

            return cast("Bus", ThreadedBus(bus, clock))
        return bus
    raise errors.UsageError(f"bus {url!r}: expected embedded: or kafka://HOST:PORT[,HOST:PORT…]")


def _check_not_moved(mark: Path) -> None:
    if os.path.exists(mark):
        raise errors.UsageError(
            f"the system in {mark.parent} has moved to Kafka, so its timers and open work would happen twice; use "
            f"{mark.read_text(errors='replace').strip()}. To use the old log anyway, delete {mark}"
        )


def _check_brokers(bootstrap: str) -> None:
    for address in filter(None, map(str.strip, bootstrap.split(","))):
        if not addresses.is_address(address):
            raise errors.UsageError(
                f"expected HOST:PORT for each broker of the bus, found {address!r}; correct --bus or SIXFOLD_BUS"
            )


def read_session_timeout_s(data_dir: Path) -> float:
    """Returns how long Kafka keeps a member that sends no heartbeats, by the settings that `open_bus` reads."""
    from sixfold.bus.kafka.client import settings as kafka_settings

    return kafka_settings.read(dict(os.environ), data_dir).session_timeout_s


def format_client_url(url: str, data_dir: Path) -> str:
    """Returns a URL of the same bus, with which a process never becomes the owner of the embedded log."""
    if url != "embedded:":
        return url
    from sixfold.bus.embedded import get_socket_path

    return f"embedded:{get_socket_path(data_dir.absolute() / 'bus')}"


def open_exporter(bus: Bus, *, without: Sequence[str] = ()) -> export_format.Exporter:
    """Starts an export of an open bus, for a backup.

    `without` is a list of regular expressions. A topic or group is left out if one of them matches its whole name.
    """
    from sixfold.bus.embedded.bus import EmbeddedBus

    if isinstance(bus, EmbeddedBus):
        return bus.open_exporter(without)
    from sixfold.bus.kafka.client_thread import ThreadedBus
    from sixfold.bus.kafka.export.exporter import KafkaExporter

    kafka_bus = cast("KafkaBus | ThreadedBus", bus)
    create_exporter = functools.partial(KafkaExporter, without=without)
    return (
        kafka_bus.create_in_thread(create_exporter)
        if isinstance(kafka_bus, ThreadedBus)
        else create_exporter(kafka_bus)
    )


def open_importer(url: str, *, data_dir: Path, clock: clocks.Clock, journal: Path) -> export_format.Importer:
    """Starts to fill an empty bus from an export of the same kind of bus. Raises BusError and OSError.

    On Kafka, the file `journal` lists the filled topics. A later import with the same file deletes these topics.
    """
    if url.startswith("kafka:"):
        from sixfold.bus.kafka.export.importer import KafkaImporter

        open_kafka = functools.partial(open_bus, url, data_dir=data_dir, clock=clock, waits_for_restart=True)
        return KafkaImporter(lambda: cast("KafkaBus", open_kafka()), journal)
    from sixfold.bus.embedded.export import EmbeddedImporter

    return EmbeddedImporter(data_dir / "bus", clock)


def inspect_log(data_dir: Path) -> export_format.StoredLog | None:
    """Reads the format and the topics of the embedded log, and changes nothing. None if there is no log.

    Raises BusError.
    """
    from sixfold.bus.embedded import storage

    return storage.inspect(data_dir / "bus")


def read_stored_records(data_dir: Path, topic: str) -> Generator[Record]:
    """Reads a topic from the file of the embedded log, and changes nothing. Raises BusError."""
    from sixfold.bus.embedded import storage

    return storage.read_stored_records(data_dir / "bus", topic)


def measure_log(data_dir: Path) -> dict[str, int]:
    """Returns the bytes in the embedded log by topic, and by `<group>/<table>`. Changes nothing. Raises BusError."""
    from sixfold.bus.embedded import storage

    return storage.measure(data_dir / "bus")


def verify_log(data_dir: Path, on_progress: Callable[[int, int], None]) -> None:
    """Reads the whole embedded log, and changes nothing. Raises BusError if it is damaged, and OSError.

    `on_progress` gets the bytes that were read, and all bytes.
    """
    from sixfold.bus.embedded import storage

    storage.verify(data_dir / "bus", on_progress, has_owner=log_has_owner(data_dir))


def log_has_owner(data_dir: Path) -> bool:
    """Whether a process owns and serves the embedded log. If not, the next process to open the bus will own it."""
    from sixfold.bus import embedded

    if not os.path.isdir(data_dir / "bus"):
        return False
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        return probe.connect_ex(str(embedded.get_socket_path(data_dir / "bus"))) == 0


def get_token_socket(url: str, data_dir: Path) -> Path | None:
    """Returns the embedded log's socket that requires a token. Its directory has nothing else. None for another bus."""
    from sixfold.bus import embedded

    return embedded.get_socket_path(data_dir / "bus", embedded.TOKEN_SOCKET) if url.startswith("embedded:") else None


def issue_token(data_dir: Path, access: AccessList, file: Path) -> str:
    """Returns a token for `get_token_socket` that allows `access`. Raises OSError.

    It is valid while `file` exists. This call creates the file, which the token's holder must not be able to change.
    """
    from sixfold.bus.embedded import authorizer

    return authorizer.issue_token(data_dir / "bus", access, file)


def read_variables(url: str, data_dir: Path) -> dict[str, str]:
    """Returns this process's settings for the bus at `url` as environment variables, with secrets. Raises UsageError."""
    if not url.startswith("kafka:"):
        return {}
    from sixfold.bus.kafka.client import settings

    values = settings.read_values(os.environ, data_dir)
    zone = values.pop("ZONE", "")
    variables = {settings.PREFIX + name: value for name, value in values.items()}
    return variables | ({settings.ZONE: os.environ.get(settings.ZONE) or zone} if zone else {})


def get_backend_modules(url: str) -> tuple[str, ...]:
    """Returns the names of the modules that `open_bus` imports for `url`, so that a process can import them early.

    Empty for unknown URLs.
    """
    scheme = url.partition(":")[0]
    modules = {"embedded": ("bus",), "kafka": ("bus", "client_thread")}
    return tuple(f"{_PACKAGE}.{scheme}.{module}" for module in modules.get(scheme, ()))


def has_changelogs(url: str) -> bool:
    """Whether the bus at `url` stores tables in topics, as Kafka does."""
    return url.startswith("kafka:")


def is_same_log(first_id: str, second_id: str) -> bool:
    """Whether two results of `Bus.read_id` name the same log. A topic's missing id matches any id on its cluster."""
    first_cluster, _, first_topic = first_id.rpartition(":")
    second_cluster, _, second_topic = second_id.rpartition(":")
    is_unknown = has_changelogs(first_id) and not (first_topic.strip("0") and second_topic.strip("0"))
    return first_cluster == second_cluster and (is_unknown or first_topic == second_topic)


def has_transactions(url: str) -> bool:
    """Whether an atomic commit on the bus at `url` is a transaction of one partition's producer, as on Kafka.

    The embedded bus checks the owners of all partitions of a commit, so one commit can be for many.
    """
    return url.startswith("kafka:")


def supports_static_membership(url: str) -> bool:
    """Whether the bus at `url` reserves the partitions of every group member that lost its connection, as Kafka does.

    A stable member name is useful only on such a bus. The embedded bus detects the end of a process at once and
    reassigns the partitions of that process, unless the member has a stable name.
    """
    return url.startswith("kafka:")


__all__ = [
    "EARLIEST",
    "LATEST",
    "Bus",
    "BusError",
    "BusRejectedError",
    "BusUnavailableError",
    "Cleanup",
    "Consumer",
    "DiskFullError",
    "FencedError",
    "Listener",
    "NewRecord",
    "Offsets",
    "PartialWriteError",
    "Position",
    "Record",
    "RecordTooLargeError",
    "Start",
    "State",
    "TopicConflictError",
    "TopicPartition",
    "TopicSpec",
    "UnknownTopicError",
    "open_bus",
]
