"""Connects to Kafka: finds reachable brokers, opens and closes aiokafka clients, converts errors.

Opening and closing run in their own tasks, so that a cancellation does not interrupt them. An aiokafka client that is
cancelled while opening leaks its bootstrap connection. A client that is closing may ignore a cancellation, so a timeout
around it would not work.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import socket
import threading
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from aiokafka import AIOKafkaClient, AIOKafkaConsumer, conn
from aiokafka import errors as kafka

from sixfold.bus.base import (
    BusError,
    BusRejectedError,
    BusUnavailableError,
    FencedError,
    UnknownTopicError,
    UnsupportedBrokerError,
)
from sixfold.bus.kafka.client import aiokafka_internals, error_codes
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.concurrency import tasks
from sixfold.concurrency.tasks import shield
from sixfold.machine import clock as clocks
from sixfold.machine import platform

# Selects the bootstrap brokers that accept a connection at once.
# aiokafka tries the brokers one after another, in any order. A broker on a failed machine can use up the whole timeout:
# packets are dropped or, in container networks, resolving its name takes seconds. A process that starts during the loss
# of a zone must not wait for this.

GRACE_S = 0.05
"""After the first broker accepted a connection, how long others may still do so. One broker is not enough, because it
might accept connections and never respond."""
DNS_TIMEOUT_S = 11.0
"""How long name resolution may take while no broker responds yet. resolv.conf(5) has two attempts of five seconds. The
name server of a container network may delay all requests while it asks others for a missing name."""


async def find_reachable_brokers(bootstrap: str, timeout_s: float, dns_timeout_s: float = DNS_TIMEOUT_S) -> str:
    """Returns the brokers in `bootstrap` (`host:port[,host:port…]`) that are fastest to accept a connection.

    Returns `bootstrap` unchanged if it has only one broker, or if none accepts a connection within `timeout_s`. DNS
    lookups have their own timeout, `dns_timeout_s`.
    """
    addresses = [address.strip() for address in bootstrap.split(",") if address.strip()]
    if len(addresses) < 2:
        return bootstrap
    probes = {asyncio.create_task(probe_broker(address, timeout_s, dns_timeout_s)): address for address in addresses}
    pending = set(probes)
    reachable = list[str]()
    try:
        while pending and not reachable:
            finished_tasks, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            reachable += [probes[task] for task in finished_tasks if task.exception() is None]
        if reachable and pending:
            finished_tasks, _ = await asyncio.wait(pending, timeout=GRACE_S)
            reachable += [probes[task] for task in finished_tasks if task.exception() is None]
    finally:
        await tasks.cancel_and_wait(*probes)
    return ",".join(reachable) or bootstrap


async def check_advertised(servers: str, client: Any, timeout_s: float) -> None:
    """Raises BusUnavailableError if no broker can be reached at the address that it advertises.

    `client` is an aiokafka client, connected by the addresses in `servers`.
    """
    cluster = aiokafka_internals.get_network_client(client).cluster
    advertised = [format_address(broker.host, broker.port) for broker in cluster.brokers()]
    if not advertised or not set(advertised).isdisjoint(servers.split(",")):
        return
    results = await asyncio.gather(
        *(probe_broker(address, timeout_s, DNS_TIMEOUT_S) for address in advertised), return_exceptions=True
    )
    if all(isinstance(result, Exception) for result in results):
        raise BusUnavailableError(
            f"a Kafka broker at {servers} responds, but tells clients to use {', '.join(sorted(advertised))}, which this machine "
            "cannot reach; set advertised.listeners of the broker to an address that is reachable from here"
        )


async def probe_broker(broker_address: str, timeout_s: float, dns_timeout_s: float) -> None:
    """Checks that a Kafka broker accepts a connection, else raises OSError. `broker_address` is its address, `host:port`.

    It tries all addresses of a name at once. Raises TimeoutError if the DNS lookup takes longer than `dns_timeout_s`,
    or connecting takes longer than `timeout_s`.
    """
    host, port, _ = conn.get_ip_port_afi(broker_address)
    async with asyncio.timeout(dns_timeout_s):
        addresses = await _resolve_host(host, port)
    probes = [asyncio.create_task(_probe_address(address, port, timeout_s)) for address in addresses]
    failures = []
    try:
        for probe in asyncio.as_completed(probes):
            failure = await probe
            if failure is None:
                return
            failures.append(failure)
    finally:
        await tasks.cancel_and_wait(*probes)
    # A refusal shows that the machine runs. Other errors can mean that this machine has no IPv6, for example.
    raise max(failures, key=lambda error: (isinstance(error, ConnectionRefusedError), is_unreachable(error)))


async def _probe_address(address: str, port: int, timeout_s: float) -> OSError | None:
    try:
        async with asyncio.timeout(timeout_s):
            _, writer = await asyncio.open_connection(address, port)
    except OSError as error:
        return error
    writer.close()
    return None


def is_unreachable(error: OSError) -> bool:
    """Whether an error of `probe_broker` means that the broker's machine does not respond."""
    return isinstance(error, TimeoutError) or error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH)


def format_address(host: str, port: int) -> str:
    """Returns `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def _resolve_host(host: str, port: int) -> list[str]:
    """Resolves a name in a daemon thread. The event loop's own threads would delay the end of the process."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[list[str] | OSError] = loop.create_future()

    def set_outcome(outcome: list[str] | OSError) -> None:
        if not future.done():  # the caller has timed out
            future.set_result(outcome)

    def resolve() -> None:
        outcome: list[str] | OSError
        try:
            results = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            outcome = [str(socket_address[0]) for *_, socket_address in results]
        except UnicodeError:  # a broker can advertise any name
            outcome = socket.gaierror(socket.EAI_NONAME, f"{host!r} is no valid host name")
        except OSError as error:
            outcome = error
        with contextlib.suppress(RuntimeError):  # the event loop has ended meanwhile
            loop.call_soon_threadsafe(set_outcome, outcome)

    threading.Thread(target=resolve, name=f"look up {host}", daemon=True).start()
    outcome = await future
    if isinstance(outcome, OSError):
        raise outcome
    return outcome


# Converts aiokafka's errors to errors of the bus.

_REBALANCE_ERRORS = (kafka.CommitFailedError, kafka.IllegalStateError)
"""aiokafka knows that another member owns the partition now."""
_NO_RESPONSE_ERRORS = (
    kafka.KafkaTimeoutError,
    kafka.KafkaUnavailableError,
    kafka.ProducerClosed,
    TimeoutError,
    OSError,
)
"""With aiokafka's retriable errors: no broker has responded."""
_UNSUPPORTED_ERRORS = (
    kafka.AuthenticationFailedError,
    kafka.AuthenticationMethodNotSupported,
    kafka.UnrecognizedBrokerVersion,
)


def unavailable_error(bootstrap: str, operation: str, reason: object = "") -> BusUnavailableError:
    """Creates the error for a request to which Kafka did not respond in time. `operation` describes the request."""
    tail = f": {reason}" if str(reason) else ""
    return BusUnavailableError(
        f"Kafka at {bootstrap} did not respond while {operation}{tail}. Check the address and that a broker is "
        "running there"
    )


def unknown_topic_error(name: str) -> UnknownTopicError:
    """The error for a topic that does not exist."""
    return UnknownTopicError(f"topic {name!r} does not exist; create it, or check its name")


def fenced_error(partitions: object, reason: object = "") -> FencedError:
    """Returns the error for a commit that failed because another group member now owns `partitions`."""
    tail = f" ({reason})" if str(reason) else ""
    return FencedError(f"{partitions} was reassigned to another member{tail}; nothing was committed")


@contextmanager
def translate_errors(bootstrap: str, operation: str) -> Iterator[None]:
    """Converts aiokafka's errors in the block to errors of the bus. `operation` describes the operation."""
    try:
        yield
    except (kafka.KafkaError, TimeoutError, OSError) as error:
        raise to_bus_error(bootstrap, operation, error) from error


def to_bus_error(bootstrap: str, operation: str, error: BaseException) -> BusError:
    """Converts an error of aiokafka. Returns BusUnavailableError only if a later retry is known to help."""
    error = error_codes.unwrap(error)
    if meaning := error_codes.find_meaning(error):
        if meaning.bus_error is FencedError:
            return fenced_error("the partition", meaning.name)
        details = f" ({', '.join(map(str, error.args))})" if error.args else ""
        return meaning.bus_error(
            f"Kafka at {bootstrap} reports {meaning.name}{details} while {operation}. {meaning.advice}"
        )
    if isinstance(error, _REBALANCE_ERRORS):
        return fenced_error("the partition", type(error).__name__)
    if isinstance(error, _NO_RESPONSE_ERRORS) or getattr(error, "retriable", False):
        return unavailable_error(bootstrap, operation, repr(error))
    if isinstance(error, kafka.IncompatibleBrokerVersion):
        reason = ", ".join(map(str, error.args))
        return UnsupportedBrokerError(
            f"Kafka at {bootstrap} lacks a request for {operation}: {reason}. {error_codes.SUPPORTED_BROKERS}"
        )
    if isinstance(error, _UNSUPPORTED_ERRORS):
        return BusRejectedError(
            f"Kafka at {bootstrap} rejected the request while {operation}: {error}. Retries do not help"
        )
    return BusError(f"the Kafka client failed while {operation}: {error!r}. Sixfold does not expect this; report it")


_log = logging.getLogger(__name__)
RETRY_LOG = logging.getLogger("aiokafka.client")
"""For failed attempts that are repeated. `telemetry/logs.py` reports the lines of this logger only if they persist."""

OPEN_GRACE_S = 5.0
"""How long a client may continue to open after its user was cancelled. Brokers normally respond in milliseconds."""
CANCEL_ATTEMPTS_MAX = 10
"""How often a closing task is cancelled after its timeout. A cancellation that is ignored still moves it to its next
step."""
CANCEL_WAIT_S = 0.1
"""Wait after each cancellation."""


async def run_shielded[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Finishes `coroutine` even if the caller is cancelled, and then raises the cancellation.

    If the caller is cancelled a second time, `coroutine` is cancelled and the cancellation is raised at once.
    """
    task = asyncio.create_task(coroutine)
    try:
        return await shield(task)
    except asyncio.CancelledError:
        try:
            await asyncio.wait({task})
        finally:
            _abandon(task)
        raise


TCP_USER_TIMEOUT_S = 10
"""A connection is closed if the broker's machine acknowledges nothing for this long. It is less than
`request_timeout_s`, so that the request can still go to another broker."""


def set_tcp_timeouts(transport: asyncio.BaseTransport) -> None:
    """Sets TCP timeouts on a connection, so that the kernel closes it soon if the broker is unreachable.

    This also works while the connection is idle. By default, the kernel needs a quarter of an hour. Meanwhile, aiokafka
    would keep using that broker: it keeps a connection whose request was cancelled, and a write that expects no
    response sees no error. A busy broker is not affected, because its kernel acknowledges the packets. Source: tcp(7).
    """
    with contextlib.suppress(OSError, AttributeError):  # it was just closed
        if (tcp_socket := transport.get_extra_info("socket")) is not None:
            platform.set_keepalive(tcp_socket, idle_s=TCP_USER_TIMEOUT_S // 2, timeout_s=TCP_USER_TIMEOUT_S)


async def start(client: Any, timeout_s: float) -> None:
    """Starts an aiokafka client within `timeout_s`. Only `Connector.start` calls this."""
    aiokafka_internals.limit_metadata_to_own_topics(aiokafka_internals.get_network_client(client))
    aiokafka_internals.name_newer_errors(client)
    task = asyncio.create_task(client.bootstrap() if isinstance(client, AIOKafkaClient) else client.start())
    try:
        await asyncio.wait({task}, timeout=timeout_s)
        if not task.done():
            task.cancel()
            await asyncio.wait({task}, timeout=CANCEL_WAIT_S)
            raise TimeoutError
        task.result()
    except asyncio.CancelledError:
        await asyncio.wait({task}, timeout=OPEN_GRACE_S)
        raise
    finally:
        _abandon(task)
    if isinstance(client, AIOKafkaConsumer):
        aiokafka_internals.name_newer_consumer_errors(client)


async def stop(stopping: Coroutine[Any, Any, object], client: Any, timeout_s: float) -> bool:
    """Closes the aiokafka client `client` by running `stopping`, the coroutine of its `stop` or `close` method.

    Returns whether closing succeeded in time and without errors.

    After `timeout_s`, the coroutine is cancelled, and abandoned if it still does not end. The client's connections
    are closed in any case. If the caller is cancelled, closing finishes first, unless the caller is cancelled a
    second time.
    """
    return await run_shielded(_stop(stopping, client, timeout_s))


async def _stop(stopping: Coroutine[Any, Any, object], client: Any, timeout_s: float) -> bool:
    task = asyncio.create_task(stopping)
    await asyncio.wait({task}, timeout=timeout_s)
    in_time = task.done()
    await _interrupt(task)
    error = None if not task.done() or task.cancelled() else task.exception()
    if not in_time:
        _log.warning("a Kafka client did not close within %g s%s", timeout_s, "" if task.done() else "; abandoned")
    if not in_time or task.cancelled() or error is not None:
        aiokafka_internals.abort_network_client(aiokafka_internals.get_network_client(client))
    _abandon(task)
    if error is not None and not isinstance(error, (kafka.KafkaError, TimeoutError)):
        raise error
    return in_time and not task.cancelled() and error is None


async def cancel_and_wait(task: asyncio.Task[Any], timeout_s: float) -> None:
    """Cancels `task` and waits for its end. Do not use it for aiokafka's own tasks.

    After `timeout_s`, cancels it again up to `CANCEL_ATTEMPTS_MAX` times. Then stops waiting, even if the task still
    runs.
    """
    task.cancel()
    await asyncio.wait({task}, timeout=timeout_s)
    await _interrupt(task)
    if not task.done():
        _log.warning("%s did not end within %g s; abandoned", task.get_name(), timeout_s)
    _abandon(task)


async def _interrupt(task: asyncio.Task[Any]) -> None:
    for _ in range(CANCEL_ATTEMPTS_MAX):
        if task.done():
            return
        task.cancel()
        await asyncio.wait({task}, timeout=CANCEL_WAIT_S)


def _abandon(task: asyncio.Task[Any]) -> None:
    """Abandons a task: cancels it, and retrieves its exception to prevent a warning."""
    task.cancel()
    task.add_done_callback(tasks.discard_error)


# Limits the requests of all consumers on one bus.
# Each consumer sends its own requests, and an empty response costs as much as a full one. Fifty idle functions with
# four fetches and two heartbeats per second use an eighth of a core. So the more consumers there are, the less often
# they send requests, and they send heartbeats at the same moments. New records still end a fetch at once. Resumed
# partitions and seeks wait for the current fetch, unless `long_polling.py` has extended it.
# Fetched records stay in memory for each partition of each consumer: half a gigabyte for fifty consumers that catch up
# on twelve partitions each. Writing to new memory costs a process more than decoding. So many consumers fetch smaller
# portions, of all partitions at once.

FETCH_WAIT_PER_CONSUMER_MS = 25
"""How long a fetch waits for records, multiplied by the number of consumers of the bus. So all of them together send at
most forty empty fetches per second to a broker, until `FETCH_WAIT_MAX_MS` is reached."""
FETCH_WAIT_MAX_MS = 1_000
HEARTBEAT_PER_CONSUMER_S = 0.02
"""Interval between a consumer's heartbeats, multiplied by the number of consumers of the bus. So all of them together
send at most fifty heartbeats per second, until `HEARTBEAT_MAX_S` is reached. The session timeout is several times as
long."""
HEARTBEAT_MAX_S = 2.0
IDLE_HEARTBEATS_PER_SESSION = 6
FULL_FETCH_CONSUMERS_MAX = 4
"""Up to this number of consumers, each fetches the configured size per partition. More consumers share this total."""
FULL_PARTITIONS_PER_FETCH = 2
"""A response has room for this many partitions of the full size."""


class FetchTuner:
    """Adapts the fetches of all consumers in a process to their number, to limit idle requests and memory.

    The more consumers share the bus, the longer each fetch may wait and the fewer bytes it asks for.
    """

    def __init__(self, settings: KafkaSettings) -> None:
        """Creates the tuner. `settings` has the wait time and size of a fetch for a process with few consumers."""
        self._settings = settings
        self.consumers: set[object] = set()
        """Each open consumer adds itself."""

    @property
    def wait_ms(self) -> int:
        """How long a broker may delay the response to a fetch, unless `long_polling.py` extends that."""
        scaled_wait_ms = min(FETCH_WAIT_PER_CONSUMER_MS * len(self.consumers), FETCH_WAIT_MAX_MS)
        return max(self._settings.fetch_wait_ms, scaled_wait_ms)

    @property
    def partition_bytes(self) -> int:
        """How much a fetch may return of one partition."""
        total_bytes = self._settings.fetch_partition_bytes * FULL_FETCH_CONSUMERS_MAX
        share_bytes = total_bytes // max(FULL_FETCH_CONSUMERS_MAX, len(self.consumers))
        # Brokers return a larger batch only for the first partition of a request, so those of our producer should fit.
        return max(share_bytes, self._settings.batch_bytes)

    def compute_heartbeat_delay_s(self, now_s: float, *, is_idle: bool) -> float:
        """Time until a consumer sends its next heartbeat. An idle one sends fewer, so it learns of a rebalance later."""
        interval_s = max(
            self._settings.heartbeat_s, min(HEARTBEAT_PER_CONSUMER_S * len(self.consumers), HEARTBEAT_MAX_S)
        )
        if is_idle:
            idle_interval_s = self._settings.session_timeout_s / IDLE_HEARTBEATS_PER_SESSION
            interval_s = max(interval_s, min(idle_interval_s, HEARTBEAT_MAX_S))
        return clocks.compute_tick_delay_s(now_s, interval_s)
