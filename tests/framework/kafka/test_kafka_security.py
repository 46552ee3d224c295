"""Secured clusters: each kind of authentication works for all that the bus does, and each failure says why.

The ACLs that the declarations give are enough for a function, and no more than enough.
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import os
import signal
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.admin import NewTopic
from structlog.testing import capture_logs
from tests.framework.cli.commands import Sixfold
from tests.framework.kafka.conftest import working
from tests.framework.schema_registry.stub_server import StubResponse, serve_responses
from tests.support import authorities, brokers, naming, secured, waiting
from tests.support.records import create_topic, publish_numbers, read_values
from tests.support.timeouts import HANG_TIMEOUT_S, TIMEOUT_FACTOR
from tests.support.tree import ProcessTree

from sixfold import Context, Event, function, topics
from sixfold.bus import open_bus
from sixfold.bus.base import BusError, BusRejectedError, BusUnavailableError, NewRecord, TopicPartition
from sixfold.bus.partitioner import select_partition
from sixfold.declaration.functions import AnyFunction
from sixfold.files import system_file
from sixfold.generate import kafka_acls
from sixfold.publisher import create_record
from sixfold_events.records.type_registry import TypeRegistry

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.timeout(300)]
SECRETS = (secured.ROOT_PASSWORD, secured.PASSWORD, "not-the-password", "clients-secret", "keys-password")
PREFIX = "SIXFOLD_KAFKA_"


@pytest.fixture(scope="module")
def broker(java: None) -> Iterator[secured.SecuredBroker]:
    """A broker with a port for each way in."""
    with secured.secured() as secured_broker:
        yield secured_broker


@pytest.fixture(autouse=True)
def nothing_set(monkeypatch: pytest.MonkeyPatch) -> None:
    """What the machine has set is not this test's."""
    for name in [variable for variable in os.environ if variable.startswith(PREFIX)]:
        monkeypatch.delenv(name)


def token(subject: str = secured.ROOT, life_s: int = 3600) -> str:
    """A token that nobody signed; the test's broker takes those."""
    now = int(time.time())  # noqa: TID251 - the broker compares it with its own clock
    parts = ({"alg": "none"}, {"sub": subject, "iat": now - 5, "exp": now + life_s})
    return ".".join(base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") for part in parts) + "."


async def round_trip(bootstrap: str, directory: Path) -> None:
    """All that opens a client: topics, publishing, offsets, a group, a transaction, a table that is read back, lag."""
    names = naming.Names()
    async with open_bus(f"kafka://{bootstrap}", data_dir=directory) as bus:
        topic = await create_topic(bus, names("t"))
        output = await create_topic(bus, names("out"))
        await publish_numbers(bus, topic, 0, 20)
        assert (await bus.offsets(TopicPartition(topic, 0))).end == 20
        async with bus.subscribe(names("g"), [topic]) as consumer:
            records = await waiting.collect(consumer, 20)
            await consumer.commit(
                records=[NewRecord(output, record.value) for record in records],
                state={("seen", 0): {b"records": b"20"}},
                offsets={TopicPartition(topic, 0): 20},
                atomic=True,
            )
        async with bus.subscribe(names("g"), [topic]) as consumer:
            await waiting.wait_for_assignment(consumer, 1)
            assert await consumer.get_row("seen", 0, b"records") == b"20"
        assert await read_values(bus, output) == [record.value for record in records]
        assert await bus.lag(names("g"), [topic]) == {TopicPartition(topic, 0): 0}
        async with bus.channel(TopicPartition(topic, 0)) as channel:
            await channel.store([NewRecord(topic, b"by a channel")], [0])
            assert [record.value for record in await channel.receive(wait_s=20)] == [b"by a channel"]


def set_settings(monkeypatch: pytest.MonkeyPatch, settings: Mapping[str, object]) -> None:
    for name, value in settings.items():
        monkeypatch.setenv(PREFIX + name, str(value))


PASSWORD = {"USER": secured.ROOT, "PASSWORD": secured.ROOT_PASSWORD}
CLIENT = {"CLIENT_ID": "sixfold", "CLIENT_SECRET": "clients-secret"}


@pytest.mark.parametrize(
    ("port", "settings"),
    [
        ("TLS", {"MECHANISM": "SCRAM-SHA-256", **PASSWORD}),
        ("TLS", {"MECHANISM": "SCRAM-SHA-512", **PASSWORD}),
        ("TLS", {"MECHANISM": "PLAIN", "USER": secured.ADMIN, "PASSWORD": secured.PASSWORD}),
        ("SASL", {"TLS": "false", **PASSWORD}),
        ("MUTUAL", {"CERTIFICATE_FILE": "{certificate}", "KEY_FILE": "{key}", "KEY_PASSWORD": "keys-password"}),
        ("TLS", {"TOKEN_COMMAND": "cat '{token}'"}),
        ("TLS", {"TOKEN_FILE": "{token}"}),
        ("TLS", {"TOKEN_URL": "{provider}", **CLIENT, "SCOPE": "kafka"}),
    ],
    ids=lambda parameter: parameter if isinstance(parameter, str) else next(iter(parameter.values())),
)
async def test_each_kind_of_authentication_works_for_every_client(
    broker: secured.SecuredBroker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    port: str,
    settings: dict[str, str],
) -> None:
    caplog.set_level(logging.DEBUG, "aiokafka")
    certificate, key = broker.authority.sign(secured.ROOT, password="keys-password")
    (tmp_path / "token").write_text(token() + "\n")
    if port != "SASL":
        set_settings(monkeypatch, {"CA_FILE": broker.authority.certificate})
    async with serve_responses(StubResponse(200, {"access_token": token(), "expires_in": 3600})) as provider:
        files = {"certificate": certificate, "key": key, "token": tmp_path / "token", "provider": provider.url}
        set_settings(monkeypatch, {name: value.format(**files) for name, value in settings.items()})
        await round_trip(broker.get_bootstrap(port), tmp_path)
        token_requests = [(request.headers["authorization"], await request.body()) for request in provider.requests]
    basic_auth = "Basic " + base64.b64encode(b"sixfold:clients-secret").decode()
    assert token_requests == (
        [(basic_auth, b"grant_type=client_credentials&scope=kafka")] if "TOKEN_URL" in settings else []
    )
    assert "MetadataRequest" in caplog.text
    assert not any(secret in caplog.text for secret in SECRETS)


async def get_rejection(bootstrap: str, directory: Path) -> str:
    """Why the bus does not open; no message has a secret in it."""
    watched = asyncio.get_running_loop()._selector.get_map()  # type: ignore[attr-defined]
    before = len(watched)
    with pytest.raises((BusRejectedError, BusUnavailableError)) as caught:
        async with asyncio.timeout(20 * TIMEOUT_FACTOR), open_bus(f"kafka://{bootstrap}", data_dir=directory):
            pass
    assert bootstrap in str(caught.value)
    assert not any(secret in str(caught.value) for secret in SECRETS)
    await waiting.eventually(lambda: len(watched) <= before, "TLS has said goodbye on every connection")
    return str(caught.value)


OURS = {"CA_FILE": "{ours}"}
UNTRUSTED = {"CERTIFICATE_FILE": "{certificate}", "KEY_FILE": "{key}"}


@pytest.mark.parametrize(
    ("port", "settings", "fragments"),
    [
        *(
            (
                "TLS",
                {"MECHANISM": mechanism, **PASSWORD, "PASSWORD": "not-the-password", **OURS},
                (f"rejects user {secured.ROOT!r} ({mechanism})", "SIXFOLD_KAFKA_PASSWORD"),
            )
            for mechanism in ("SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN")
        ),
        ("TLS", {**PASSWORD, "CA_FILE": "{another}"}, ("is not trusted", "SIXFOLD_KAFKA_CA_FILE")),
        ("TLS", {**PASSWORD, "CA_FILE": ""}, ("is not trusted", "SIXFOLD_KAFKA_CA_FILE")),
        ("TLS by another name", {"TLS": "true", **OURS}, ("is not trusted", "localhost")),
        ("OPEN", {"TLS": "true", **OURS}, ("does not use TLS on this port",)),
        ("TLS", {}, ("without TLS", "SIXFOLD_KAFKA_CA_FILE")),
        ("SASL", {}, ("SIXFOLD_KAFKA_USER",)),
        ("OPEN", {"TLS": "false", **PASSWORD}, ("does not support SCRAM-SHA-512 on this port",)),
        ("MUTUAL", {"TLS": "true", **OURS}, ("requires a client certificate and got none",)),
        ("MUTUAL", {"TLS": "true", **OURS, **UNTRUSTED}, ("rejects the certificate in {certificate}",)),
    ],
)
async def test_a_failed_authentication_reports_the_reason(
    broker: secured.SecuredBroker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    port: str,
    settings: dict[str, str],
    fragments: tuple[str, ...],
) -> None:
    """Not as a broker that does not respond."""
    other = authorities.Authority(tmp_path / "other", "another authority")
    certificate, key = other.sign("stranger")
    files = {"ours": broker.authority.certificate, "another": other.certificate, "certificate": certificate, "key": key}
    set_settings(monkeypatch, {name: value.format(**files) for name, value in settings.items()})
    name, _, other_name = port.partition(" by ")
    address = broker.get_bootstrap(name).replace("127.0.0.1", "localhost") if other_name else broker.get_bootstrap(name)
    message = await get_rejection(address, tmp_path)
    assert [fragment for fragment in fragments if fragment.format(**files) not in message] == [], message


async def test_a_rejected_or_missing_token_is_reported(
    broker: secured.SecuredBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_settings(monkeypatch, {"CA_FILE": broker.authority.certificate})
    (tmp_path / "token").write_text(token(life_s=-1))
    nowhere = f"http://127.0.0.1:{brokers.free_port()}/token"
    async with serve_responses(StubResponse(401, {"error": "invalid_client"})) as provider:
        for source, value, reason in (
            ("TOKEN_FILE", tmp_path / "token", "rejects the token (OAUTHBEARER)"),
            ("TOKEN_COMMAND", f"{sys.executable} -c 'exit(7)' clients-secret", "failed with exit code 7"),
            ("TOKEN_COMMAND", "/nowhere/at-all clients-secret", "cannot run /nowhere/at-all"),
            ("TOKEN_COMMAND", "echo two words", "expected one line"),
            ("TOKEN_URL", provider.url, "returned no token for client 'sixfold' (HTTP 401: invalid_client)"),
            ("TOKEN_URL", nowhere, "does not respond"),
        ):
            with monkeypatch.context() as changed:
                set_settings(changed, {source: value, **(CLIENT if source == "TOKEN_URL" else {})})
                assert reason in await get_rejection(broker.get_bootstrap("TLS"), tmp_path)


def find_with_secret(paths: Iterable[Path]) -> list[Path]:
    """Those that have a secret in them."""
    return [path for path in paths if any(secret in path.read_text(errors="replace") for secret in SECRETS)]


async def test_the_processes_of_up_inherit_the_credentials_and_show_none(
    broker: secured.SecuredBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_settings(monkeypatch, {**PASSWORD, "CA_FILE": broker.authority.certificate})
    tree = ProcessTree(tmp_path, bus_url=f"kafka://{broker.get_bootstrap('TLS')}")
    await tree.start()
    try:
        recorded = system_file.read(tmp_path)
        assert recorded is not None
        assert len(recorded.processes) > 6
        command_lines = [Path(f"/proc/{pid}/cmdline") for pid in (tree.pid, *recorded.processes.values())]
        assert find_with_secret(command_lines) == []
    finally:
        assert await tree.stop() == 0
    logs = [tree.data_dir / "up.log", *await asyncio.to_thread(list, (tmp_path / "logs").iterdir())]
    assert find_with_secret(logs) == []


def test_the_command_line_uses_the_settings_file_and_shows_no_secret(
    broker: secured.SecuredBroker, tmp_path: Path
) -> None:
    path = tmp_path / "kafka.toml"
    path.write_text(f'ca_file = "{broker.authority.certificate}"\nuser = "alice"\npassword = "not-the-password"\n')
    path.chmod(0o600)
    output = Sixfold(tmp_path).run_failing("--bus", f"kafka://{broker.get_bootstrap('TLS')}", "topics", "list", code=1)
    assert "rejects user 'alice'" in " ".join(output.split())
    assert "not-the-password" not in output


def test_a_tls_connection_closes_without_a_response_of_the_broker(
    broker: secured.SecuredBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it may still be open when a command closes its event loop."""
    set_settings(monkeypatch, {**PASSWORD, "CA_FILE": broker.authority.certificate})
    broker_pid = int((broker.directory / "broker-1" / "pid").read_text())

    async def close_while_paused() -> asyncio.Future[None]:
        bus: Any
        async with open_bus(f"kafka://{broker.get_bootstrap('TLS')}", data_dir=tmp_path) as bus:
            connection = await bus._admin.connector.connect("127.0.0.1", broker.ports["TLS"])
        os.kill(broker_pid, signal.SIGSTOP)
        closed: asyncio.Future[None] = connection.close()
        return closed

    try:
        closed = asyncio.run(close_while_paused())
    finally:
        os.kill(broker_pid, signal.SIGCONT)
    assert closed.done()


class Requested(Event, type="acl.asked", key="name"):
    name: str


class Replied(Event, type="acl.answered", key="name"):
    name: str
    times: int


@function(on=Requested, emits=[Replied], name="acl-answer", tables=["times"], delivery="exactly-once")
async def reply(request: Requested, ctx: Context) -> None:
    table = ctx.table("times")
    times = await table.get(request.name, 0) + 1
    table.put(request.name, times)
    ctx.emit(Replied(name=request.name, times=times))


@pytest.fixture
def guarded(java: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[secured.SecuredBroker]:
    """A broker of its own, for which the function's user is set."""
    with secured.secured() as secured_broker:
        set_settings(monkeypatch, {"CA_FILE": secured_broker.authority.certificate})
        set_settings(monkeypatch, {"USER": secured.USER, "PASSWORD": secured.USER_PASSWORD})
        yield secured_broker


async def make_topics(broker: secured.SecuredBroker, partitions: int = 1) -> None:
    """As an administrator does with `sixfold topics apply`; `partitions` partitions of the function's own topic."""
    framework = [topics.REPORTS.name, topics.TICKS.name, topics.REPLIES.name]
    names = ["acl.asked", "acl.answered", "acl-answer.dlq", "elsewhere", *framework]
    tables = ("times", "sixfold-seen")
    async with brokers.administrator(**broker.admin) as client:
        await brokers.create_topics(
            client, [NewTopic(name, partitions if name == "acl.asked" else 1, 1) for name in names]
        )
        compacted = {"cleanup.policy": "compact"}
        await brokers.create_topics(
            client, [NewTopic("acl-answer.sixfold-partitioners", 1, 1, topic_configs=compacted)]
        )
        state_topics = [topics.SCHEMAS.name, *(f"acl-answer.{table}.changelog" for table in tables)]
        await brokers.create_topics(
            client, [NewTopic(name, partitions, 1, topic_configs=compacted) for name in state_topics]
        )


async def publish_request(broker: secured.SecuredBroker, name: str, value: bytes | None = None) -> None:
    """Publish as someone who may; `value` in place of the event's."""
    record = create_record(Requested(name=name), source="/test", clock=waiting.CLOCK)
    async with AIOKafkaProducer(**broker.admin) as producer:
        await producer.send_and_wait(record.topic, value or record.value, record.key, headers=list(record.headers))


async def read_replies(broker: secured.SecuredBroker, count: int) -> list[Any]:
    registry = TypeRegistry([Replied])
    consumer = AIOKafkaConsumer(
        "acl.answered", auto_offset_reset="earliest", isolation_level="read_committed", **broker.admin
    )
    async with consumer, asyncio.timeout(HANG_TIMEOUT_S):
        records = [await consumer.getone() for _ in range(count)]
    return [registry.decode(record.value, record.headers) for record in records]


async def test_a_function_works_under_its_acls_and_can_do_nothing_else(
    guarded: secured.SecuredBroker, tmp_path: Path
) -> None:
    await make_topics(guarded)
    assert reply.name == secured.USER
    url = f"kafka://{guarded.get_bootstrap('TLS')}"
    async with open_bus(url, data_dir=tmp_path) as bus:
        assert await bus.topics() == {}, "without ACLs nothing is to be seen"
    grants = kafka_acls.list_required_grants(reply, [])
    for command in kafka_acls.to_commands(grants, bootstrap=guarded.get_bootstrap("SASL"), config=str(guarded.config)):
        await asyncio.to_thread(guarded.run, command)
    async with open_bus(url, data_dir=tmp_path) as bus:
        async with working(bus, tmp_path, reply, events=[Requested, Replied]):
            for name in ("a", "b", "a"):
                await publish_request(guarded, name)
            assert [(event.name, event.times) for event in await read_replies(guarded, 3)] == [
                ("a", 1),
                ("b", 1),
                ("a", 2),
            ]
            reports = TopicPartition(topics.REPORTS.name, 0)

            async def has_reported() -> bool:
                return (await bus.offsets(reports)).end > 0

            await waiting.eventually(has_reported, "the process has reported")
        assert "elsewhere" not in await bus.topics()
        for topic in ("elsewhere", "acl.asked"):
            with pytest.raises(BusError):
                await bus.publish([NewRecord(topic, b"x")])
        with pytest.raises(BusError):
            async with bus.assign([TopicPartition("acl.answered", 0)]) as consumer:
                await consumer.fetch(wait_s=5)
        with pytest.raises(BusRejectedError, match="another-group"):
            async with bus.subscribe("another-group", ["acl.asked"]):
                pass


@function(on=Requested, emits=[Replied], name="acl-answer")
async def reply_simply(request: Requested, ctx: Context) -> None:
    ctx.emit(Replied(name=request.name, times=1))


@pytest.mark.parametrize("function_", [reply, reply_simply], ids=["exactly-once", "at-least-once"])
async def test_a_dead_letter_topic_that_may_not_be_written_to_holds_up_one_partition(
    guarded: secured.SecuredBroker, tmp_path: Path, function_: AnyFunction
) -> None:
    await make_topics(guarded, partitions=2)
    bad, good = ([name for name in "abcdefgh" if select_partition(name.encode(), 2) == number] for number in range(2))
    others = [grant.name for grant in kafka_acls.list_required_grants(function_, []) if grant.resource == "topic"]
    others.remove(function_.dead_letter_topic)

    async def allow(operation: str, *resources: str) -> None:
        tool = (
            f"kafka-acls.sh --bootstrap-server {guarded.get_bootstrap('SASL')} --command-config {guarded.config} --add"
        )
        options = f"--allow-principal User:{secured.USER} --operation {operation}"
        await asyncio.to_thread(guarded.run, " ".join([tool, options, *resources]))

    await allow("All", "--group '*' --transactional-id '*'", *(f"--topic {name}" for name in others))
    await allow("Describe", f"--topic {function_.dead_letter_topic}")

    def find_logs(action: str) -> list[Any]:
        return [log for log in logs if log.get("action") == action]

    with capture_logs() as logs:
        async with (
            open_bus(f"kafka://{guarded.get_bootstrap('TLS')}", data_dir=tmp_path) as bus,
            working(bus, tmp_path, function_, events=[Requested, Replied]),
        ):
            await publish_request(guarded, bad[0], b"no event")
            await waiting.eventually(
                lambda: find_logs("dead_letter.waiting"), "the log says that a partition waits", 60
            )
            for name in good:
                await publish_request(guarded, name)
            assert [event.name for event in await read_replies(guarded, len(good))] == good
            reason = find_logs("dead_letter.waiting")[0]["reason"]
            assert "acl-answer.dlq" in reason
            assert "sixfold generate acls" in reason
            assert not find_logs("dead_letter.stored")
            await allow("Write", f"--topic {function_.dead_letter_topic}")
            await waiting.eventually(
                lambda: find_logs("dead_letter.stored"), "the record is in the dead-letter topic", 60
            )
            assert not find_logs("restart")
