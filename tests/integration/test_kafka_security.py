"""Secured clusters: each kind of authentication works for all that the bus does, and each failure says why.

The ACLs that the declarations give are enough for a function, and no more than enough.
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import os
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.admin import NewTopic
from structlog.testing import capture_logs
from tests.integration.conftest import working
from tests.runtime.cli.commands import Sixfold
from tests.runtime.schema_registry.stub_server import Answer, answering
from tests.support import authorities, brokers, naming, secured, waiting
from tests.support.records import contents, make, numbered
from tests.support.tree import Tree

from sixfold import Context, Event, function, topics
from sixfold.bus import open_bus
from sixfold.bus.base import BusError, BusRefusedError, BusUnavailableError, NewRecord, TopicPartition
from sixfold.bus.partitioner import partition_for
from sixfold.devtools import kafka_acls
from sixfold.files import system_file
from sixfold.function import AnyFunction
from sixfold.publisher import record_of
from sixfold_events.type_registry import TypeRegistry

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.timeout(300)]
SECRETS = (secured.ROOT_PASSWORD, secured.PASSWORD, "not-the-password", "clients-secret", "keys-password")
PREFIX = "SIXFOLD_KAFKA_"


@pytest.fixture(scope="module")
def broker(java: None) -> Iterator[secured.Secured]:
    """A broker with a port for each way in."""
    with secured.secured() as found:
        yield found


@pytest.fixture(autouse=True)
def nothing_set(monkeypatch: pytest.MonkeyPatch) -> None:
    """What the machine has set is not this test's."""
    for name in [each for each in os.environ if each.startswith(PREFIX)]:
        monkeypatch.delenv(name)


def token(subject: str = secured.ROOT, life_s: int = 3600) -> str:
    """A token that nobody signed; the test's broker takes those."""
    now = int(time.time())  # noqa: TID251 - the broker compares it with its own clock
    parts = ({"alg": "none"}, {"sub": subject, "iat": now - 5, "exp": now + life_s})
    return ".".join(base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") for part in parts) + "."


async def round_trip(bootstrap: str, folder: Path) -> None:
    """All that opens a client: topics, publishing, offsets, a group, a transaction, a table that is read back, lag."""
    names = naming.Names()
    async with open_bus(f"kafka://{bootstrap}", data_dir=folder) as bus:
        topic, output = await make(bus, names("t")), await make(bus, names("out"))
        await numbered(bus, topic, 0, 20)
        assert (await bus.offsets(TopicPartition(topic, 0))).end == 20
        async with bus.subscribe(names("g"), [topic]) as consumer:
            found = await waiting.collect(consumer, 20)
            await consumer.commit(
                records=[NewRecord(output, record.value) for record in found],
                state={("seen", 0): {b"records": b"20"}},
                offsets={TopicPartition(topic, 0): 20},
                atomic=True,
            )
        async with bus.subscribe(names("g"), [topic]) as consumer:
            await waiting.assigned(consumer, 1)
            assert await consumer.get_row("seen", 0, b"records") == b"20"
        assert await contents(bus, output) == [record.value for record in found]
        assert await bus.lag(names("g"), [topic]) == {TopicPartition(topic, 0): 0}
        async with bus.channel(TopicPartition(topic, 0)) as channel:
            await channel.store([NewRecord(topic, b"by a channel")], [0])
            assert [record.value for record in await channel.receive(wait_s=20)] == [b"by a channel"]


def setting(monkeypatch: pytest.MonkeyPatch, settings: Mapping[str, object]) -> None:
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
    ids=lambda each: each if isinstance(each, str) else next(iter(each.values())),
)
async def test_each_kind_of_authentication_works_for_every_client(
    broker: secured.Secured,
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
        setting(monkeypatch, {"CA_FILE": broker.authority.certificate})
    async with answering(Answer(200, {"access_token": token(), "expires_in": 3600})) as provider:
        files = {"certificate": certificate, "key": key, "token": tmp_path / "token", "provider": provider.url}
        setting(monkeypatch, {name: value.format(**files) for name, value in settings.items()})
        await round_trip(broker.at(port), tmp_path)
        asked = [(request.headers["authorization"], await request.body()) for request in provider.requests]
    known = "Basic " + base64.b64encode(b"sixfold:clients-secret").decode()
    assert asked == ([(known, b"grant_type=client_credentials&scope=kafka")] if "TOKEN_URL" in settings else [])
    assert "MetadataRequest" in caplog.text
    assert not any(secret in caplog.text for secret in SECRETS)


async def refused(bootstrap: str, folder: Path) -> str:
    """Why the bus does not open; no message has a secret in it."""
    watched = asyncio.get_running_loop()._selector.get_map()  # type: ignore[attr-defined]
    before = len(watched)
    with pytest.raises((BusRefusedError, BusUnavailableError)) as found:
        async with asyncio.timeout(20), open_bus(f"kafka://{bootstrap}", data_dir=folder):
            pass
    assert bootstrap in str(found.value)
    assert not any(secret in str(found.value) for secret in SECRETS)
    await waiting.eventually(lambda: len(watched) <= before, "TLS has said goodbye on every connection")
    return str(found.value)


OURS, STRANGER = {"CA_FILE": "{ours}"}, {"CERTIFICATE_FILE": "{certificate}", "KEY_FILE": "{key}"}


@pytest.mark.parametrize(
    ("port", "settings", "said"),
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
        ("MUTUAL", {"TLS": "true", **OURS, **STRANGER}, ("rejects the certificate in {certificate}",)),
    ],
)
async def test_a_failed_authentication_says_why(
    broker: secured.Secured,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    port: str,
    settings: dict[str, str],
    said: tuple[str, ...],
) -> None:
    """Not as a broker that does not answer."""
    other = authorities.Authority(tmp_path / "other", "another authority")
    certificate, key = other.sign("stranger")
    files = {"ours": broker.authority.certificate, "another": other.certificate, "certificate": certificate, "key": key}
    setting(monkeypatch, {name: value.format(**files) for name, value in settings.items()})
    name, _, other_name = port.partition(" by ")
    address = broker.at(name).replace("127.0.0.1", "localhost") if other_name else broker.at(name)
    found = await refused(address, tmp_path)
    assert [each for each in said if each.format(**files) not in found] == [], found


async def test_a_rejected_or_missing_token_is_reported(
    broker: secured.Secured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    setting(monkeypatch, {"CA_FILE": broker.authority.certificate})
    (tmp_path / "token").write_text(token(life_s=-1))
    nowhere = f"http://127.0.0.1:{brokers.free_port()}/token"
    async with answering(Answer(401, {"error": "invalid_client"})) as provider:
        for source, value, why in (
            ("TOKEN_FILE", tmp_path / "token", "rejects the token (OAUTHBEARER)"),
            ("TOKEN_COMMAND", f"{sys.executable} -c 'exit(7)' clients-secret", "failed with exit code 7"),
            ("TOKEN_COMMAND", "/nowhere/at-all clients-secret", "cannot run /nowhere/at-all"),
            ("TOKEN_COMMAND", "echo two words", "expected one line"),
            ("TOKEN_URL", provider.url, "returned no token for client 'sixfold' (HTTP 401: invalid_client)"),
            ("TOKEN_URL", nowhere, "does not respond"),
        ):
            with monkeypatch.context() as changed:
                setting(changed, {source: value, **(CLIENT if source == "TOKEN_URL" else {})})
                assert why in await refused(broker.at("TLS"), tmp_path)


def showing(paths: Iterable[Path]) -> list[Path]:
    """Those that have a secret in them."""
    return [path for path in paths if any(secret in path.read_text(errors="replace") for secret in SECRETS)]


async def test_the_processes_of_up_inherit_the_credentials_and_show_none(
    broker: secured.Secured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    setting(monkeypatch, {**PASSWORD, "CA_FILE": broker.authority.certificate})
    tree = Tree(tmp_path, bus_url=f"kafka://{broker.at('TLS')}")
    await tree.start()
    try:
        recorded = system_file.read(tmp_path)
        assert recorded is not None
        assert len(recorded.processes) > 6
        command_lines = [Path(f"/proc/{pid}/cmdline") for pid in (tree.pid, *recorded.processes.values())]
        assert showing(command_lines) == []
    finally:
        assert await tree.stop() == 0
    logs = [tree.data_dir / "up.log", *await asyncio.to_thread(list, (tmp_path / "logs").iterdir())]
    assert showing(logs) == []


def test_the_command_line_uses_the_settings_file_and_shows_no_secret(broker: secured.Secured, tmp_path: Path) -> None:
    path = tmp_path / "kafka.toml"
    path.write_text(f'ca_file = "{broker.authority.certificate}"\nuser = "alice"\npassword = "not-the-password"\n')
    path.chmod(0o600)
    said = Sixfold(tmp_path).bad("--bus", f"kafka://{broker.at('TLS')}", "topics", "list", code=1)
    assert "rejects user 'alice'" in " ".join(said.split())
    assert "not-the-password" not in said


class Asked(Event, type="acl.asked", key="name"):
    name: str


class Answered(Event, type="acl.answered", key="name"):
    name: str
    times: int


@function(on=Asked, emits=[Answered], name="acl-answer", tables=["times"], delivery="exactly-once")
async def answer(asked: Asked, ctx: Context) -> None:
    table = ctx.table("times")
    times = await table.get(asked.name, 0) + 1
    table.put(asked.name, times)
    ctx.emit(Answered(name=asked.name, times=times))


@pytest.fixture
def guarded(java: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[secured.Secured]:
    """A broker of its own, for which the function's user is set."""
    with secured.secured() as found:
        setting(monkeypatch, {"CA_FILE": found.authority.certificate})
        setting(monkeypatch, {"USER": secured.USER, "PASSWORD": secured.USER_PASSWORD})
        yield found


async def make_topics(broker: secured.Secured, asked: int = 1) -> None:
    """As an administrator does with `sixfold topics apply`; `asked` partitions of the function's own topic."""
    framework = [topics.REPORTS.name, topics.TICKS.name, topics.REPLIES.name, topics.SCHEMAS.name]
    names = ["acl.asked", "acl.answered", "acl-answer.dlq", "elsewhere", *framework]
    async with brokers.administrator(**broker.admin) as client:
        await client.create_topics([NewTopic(name, asked if name == "acl.asked" else 1, 1) for name in names])


async def ask(broker: secured.Secured, name: str, value: bytes | None = None) -> None:
    """Publish as somebody who may; `value` in place of the event's."""
    record = record_of(Asked(name=name), source="/test", clock=waiting.CLOCK)
    async with AIOKafkaProducer(**broker.admin) as producer:
        await producer.send_and_wait(record.topic, value or record.value, record.key, headers=list(record.headers))


async def answers(broker: secured.Secured, count: int) -> list[Any]:
    registry = TypeRegistry([Answered])
    consumer = AIOKafkaConsumer(
        "acl.answered", auto_offset_reset="earliest", isolation_level="read_committed", **broker.admin
    )
    async with consumer, asyncio.timeout(waiting.DEADLINE_S):
        records = [await consumer.getone() for _ in range(count)]
    return [registry.decode(record.value, record.headers) for record in records]


async def test_a_function_works_under_its_acls_and_can_do_nothing_else(
    guarded: secured.Secured, tmp_path: Path
) -> None:
    await make_topics(guarded)
    assert answer.name == secured.USER
    url = f"kafka://{guarded.at('TLS')}"
    async with open_bus(url, data_dir=tmp_path) as bus:
        assert await bus.topics() == {}, "without ACLs nothing is to be seen"
    found = kafka_acls.grants(answer, [])
    for command in kafka_acls.commands(found, bootstrap=guarded.at("SASL"), config=str(guarded.config)):
        await asyncio.to_thread(guarded.run, command)
    async with open_bus(url, data_dir=tmp_path) as bus:
        async with working(bus, tmp_path, answer, events=[Asked, Answered]):
            for name in ("a", "b", "a"):
                await ask(guarded, name)
            assert [(each.name, each.times) for each in await answers(guarded, 3)] == [("a", 1), ("b", 1), ("a", 2)]
            reports = TopicPartition(topics.REPORTS.name, 0)

            async def reported() -> bool:
                return (await bus.offsets(reports)).end > 0

            await waiting.eventually(reported, "the process has reported")
        assert "elsewhere" not in await bus.topics()
        for topic in ("elsewhere", "acl.asked"):
            with pytest.raises(BusError):
                await bus.publish([NewRecord(topic, b"x")])
        with pytest.raises(BusError):
            async with bus.assign([TopicPartition("acl.answered", 0)]) as consumer:
                await consumer.fetch(wait_s=5)
        with pytest.raises(BusRefusedError, match="another-group"):
            async with bus.subscribe("another-group", ["acl.asked"]):
                pass


@function(on=Asked, emits=[Answered], name="acl-answer")
async def answer_simply(asked: Asked, ctx: Context) -> None:
    ctx.emit(Answered(name=asked.name, times=1))


@pytest.mark.parametrize("function_", [answer, answer_simply], ids=["exactly-once", "at-least-once"])
async def test_a_dead_letter_topic_that_may_not_be_written_to_holds_up_one_partition(
    guarded: secured.Secured, tmp_path: Path, function_: AnyFunction
) -> None:
    await make_topics(guarded, asked=2)
    bad, good = ([name for name in "abcdefgh" if partition_for(name.encode(), 2) == number] for number in range(2))
    others = [each.name for each in kafka_acls.grants(function_, []) if each.resource == "topic"]
    others.remove(function_.dead_letter_topic)

    async def allow(operation: str, *resources: str) -> None:
        tool = f"kafka-acls.sh --bootstrap-server {guarded.at('SASL')} --command-config {guarded.config} --add"
        words = f"--allow-principal User:{secured.USER} --operation {operation}"
        await asyncio.to_thread(guarded.run, " ".join([tool, words, *resources]))

    await allow("All", "--group '*' --transactional-id '*'", *(f"--topic {name}" for name in others))
    await allow("Describe", f"--topic {function_.dead_letter_topic}")

    def said(action: str) -> list[Any]:
        return [log for log in logs if log.get("action") == action]

    with capture_logs() as logs:
        async with (
            open_bus(f"kafka://{guarded.at('TLS')}", data_dir=tmp_path) as bus,
            working(bus, tmp_path, function_, events=[Asked, Answered]),
        ):
            await ask(guarded, bad[0], b"no event")
            await waiting.eventually(lambda: said("park.waiting"), "the log says that a partition waits", 60)
            for name in good:
                await ask(guarded, name)
            assert [each.name for each in await answers(guarded, len(good))] == good
            why = said("park.waiting")[0]["why"]
            assert "acl-answer.dlq" in why
            assert "sixfold kafka-acls" in why
            assert not said("park")
            await allow("Write", f"--topic {function_.dead_letter_topic}")
            await waiting.eventually(lambda: said("park"), "the record is parked", 60)
            assert not said("restart")
