"""Running clients follow what the team of a cluster changes: addresses, credentials, and the cluster itself."""

from __future__ import annotations

import asyncio
import collections
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.framework.kafka.test_kafka_security import set_settings, token
from tests.framework.schema_registry.stub_server import StubResponse, serve_responses
from tests.support import authorities, brokers, secured, waiting
from tests.support.counting_process import create_topics, pay, read_totals, run_counting
from tests.support.forwarder import forward
from tests.support.records import create_topic, publish_numbers, values

from sixfold import App, Event
from sixfold.bus import open_bus
from sixfold.bus.base import BusError, NewRecord, TopicPartition
from sixfold.bus.kafka.client.broker_connection import BrokerConnection
from sixfold.bus.kafka.client.raw_protocol import FetchRequest, ProduceRequest

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(400)]
ADMIN = {"TLS": "false", "MECHANISM": "PLAIN", "USER": secured.ADMIN, "PASSWORD": secured.PASSWORD}


@pytest.fixture(scope="module")
def module_broker(java: None) -> Iterator[secured.SecuredBroker]:
    with secured.secured() as secured_broker:
        yield secured_broker


@pytest.fixture
def broker(module_broker: secured.SecuredBroker) -> secured.SecuredBroker:
    """The broker, which runs even if the previous test has failed while it was stopped."""
    brokers.start_local(module_broker.directory)
    return module_broker


async def kill(broker: secured.SecuredBroker) -> None:
    await asyncio.to_thread(brokers.kill_local, broker.directory)


async def start(broker: secured.SecuredBroker) -> None:
    await asyncio.to_thread(brokers.start_local, broker.directory)


def move(broker: secured.SecuredBroker) -> None:
    """Gives the stopped broker new ports for clients."""
    path = broker.directory / "broker-1" / "server.properties"
    for listener in broker.ports.keys() - {"CONTROLLER"}:
        old_address = broker.get_bootstrap(listener)
        broker.ports[listener] = brokers.free_port()
        path.write_text(path.read_text().replace(old_address, broker.get_bootstrap(listener)))


async def test_every_client_finds_a_broker_that_has_a_new_address(
    broker: secured.SecuredBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_settings(monkeypatch, ADMIN)
    await create_topics(broker.admin, "moved")
    numbers = TopicPartition("numbers", 0)
    async with (
        forward(lambda: broker.get_bootstrap("SASL")) as bootstrap,
        run_counting(tmp_path, bootstrap, "moved-count", "moved", settings=ADMIN) as function,
        open_bus(f"kafka://{bootstrap}", data_dir=tmp_path) as bus,
    ):
        await create_topic(bus, numbers.topic)
        async with bus.assign([numbers]) as consumer, bus.channel(numbers) as channel:
            await publish_numbers(bus, numbers.topic, 0, 1)
            await channel.store([NewRecord(numbers.topic, b"1")], [0])
            assert values(await waiting.collect(consumer, 2)) == values(await channel.receive(wait_s=20)) == [0, 1]
            await pay(broker.admin, "moved", 2)
            assert await read_totals(broker.admin, "moved", 2) == [1, 2]

            await kill(broker)
            move(broker)
            await start(broker)

            await pay(broker.admin, "moved", 2)
            assert await read_totals(broker.admin, "moved", 4) == [1, 2, 3, 4]
            await publish_numbers(bus, numbers.topic, 2, 1)
            await channel.store([NewRecord(numbers.topic, b"3")], [0])
            assert values(await waiting.collect(consumer, 2)) == values(await channel.receive(wait_s=20)) == [2, 3]
            assert await bus.offsets(numbers) == (0, 4)
            assert numbers.topic in await bus.topics()
        assert function.log.count("action=starts") == 1, "the process was not replaced"


async def test_a_client_in_a_script_logs_each_kind_of_retry_once(
    broker: secured.SecuredBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class Ping(Event, topic="pings", format="json"):
        pass

    set_settings(monkeypatch, ADMIN)
    url = f"kafka://{broker.get_bootstrap('SASL')}"
    async with open_bus(url, data_dir=tmp_path) as bus:
        await create_topic(bus, "pings")
    async with App("script", events=[Ping]).client(url, data_dir=tmp_path) as client:
        await client.publish(Ping())
        caplog.clear()
        await kill(broker)
        with pytest.raises(BusError):
            await client.publish(Ping())
    counts = collections.Counter((line.name, line.msg) for line in caplog.records if line.name.startswith("aiokafka"))
    assert 1 <= max(counts.values()) <= 2, counts


@pytest.mark.integrity
async def test_clients_follow_brokers_that_have_swapped_their_addresses(java: None, tmp_path: Path) -> None:
    """Each old address still accepts connections, as when containers get each other's IP addresses."""
    partitions = [TopicPartition("swapped", number) for number in range(2)]
    with brokers.local_directory(2) as (bootstrap, directory):
        async with open_bus(f"kafka://{bootstrap}", data_dir=tmp_path) as bus:
            await create_topic(bus, "swapped", 2, replication=1)
            async with bus.assign(partitions) as consumer, bus.channel(partitions[0]) as channel:

                async def pass_records(number: int) -> None:
                    await bus.publish([NewRecord("swapped", b"%d" % number, partition=index) for index in range(2)])
                    await channel.store([NewRecord("swapped", b"%d" % number)], [0, 1])
                    assert values(await waiting.collect(consumer, 4)) == [number] * 4
                    assert values(await channel.receive(wait_s=20)) == [number] * 2

                await pass_records(0)
                first, second = bootstrap.split(",")
                for node, old, new in ((1, first, second), (2, second, first)):
                    brokers.kill_local(directory, node)
                    path = directory / f"broker-{node}" / "server.properties"
                    path.write_text(path.read_text().replace(old, new))
                brokers.start_local(directory)  # blocks the clients, so that they see no broker that is down
                await pass_records(1)


async def test_a_function_uses_renewed_files_and_is_not_ready_until_then(
    broker: secured.SecuredBroker, tmp_path: Path
) -> None:
    """The broker gets a certificate of a new authority, and the user a new password."""
    ca_file = tmp_path / "ca.pem"
    password_file = tmp_path / "password"
    shutil.copy(broker.authority.certificate, ca_file)
    password_file.write_text(secured.ROOT_PASSWORD)
    settings = {"CA_FILE": ca_file, "USER": secured.ROOT, "PASSWORD_FILE": password_file}
    await create_topics(broker.admin, "renewed")
    async with run_counting(
        tmp_path, broker.get_bootstrap("TLS"), "renewed-count", "renewed", settings=settings
    ) as function:
        await pay(broker.admin, "renewed")
        assert await read_totals(broker.admin, "renewed", 1) == [1]
        assert function.is_ready()
        tool = [str(brokers.LOCAL), "tool", "kafka.admin.ConfigCommand", "--command-config", str(broker.config)]
        change = f"--alter --user {secured.ROOT} --add-config SCRAM-SHA-512=[password=renewed-secret]".split()
        command = [*tool, "--bootstrap-server", broker.get_bootstrap("SASL"), *change]
        await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
        await kill(broker)
        authority = authorities.Authority(tmp_path / "authority", "new authority")
        certificate, key = authority.sign("broker", "127.0.0.1")
        store = broker.directory / "certificates" / "broker.store.pem"
        store.write_bytes(key.read_bytes() + certificate.read_bytes())
        shutil.copy(authority.certificate, broker.authority.certificate)  # for the other tests
        await start(broker)

        await waiting.eventually(lambda: not function.is_ready(), "the health check fails")
        await function.wait_for_log("is not trusted")
        shutil.copy(authority.certificate, ca_file)
        await function.wait_for_log(f"rejects user {secured.ROOT!r}")
        assert not function.is_ready()
        password_file.write_text("renewed-secret")
        await pay(broker.admin, "renewed")
        assert await read_totals(broker.admin, "renewed", 2) == [1, 2]
        assert function.is_ready()
        assert "renewed-secret" not in function.log


async def test_a_function_outlives_its_tokens(broker: secured.SecuredBroker, tmp_path: Path) -> None:
    """The broker ends a session when its token expires, and rejects that token from then on."""
    token_file = tmp_path / "token"
    token_file.write_text(token())
    settings = {"CA_FILE": broker.authority.certificate, "TOKEN_FILE": token_file}
    await create_topics(broker.admin, "token")
    async with run_counting(
        tmp_path, broker.get_bootstrap("TLS"), "token-count", "token", settings=settings
    ) as function:
        await pay(broker.admin, "token")
        assert await read_totals(broker.admin, "token", 1) == [1]
        token_file.write_text(token(life_s=secured.TOKEN_SESSION_S + 2))
        await function.wait_for_log("rejects the token (OAUTHBEARER)")
        await waiting.eventually(lambda: not function.is_ready(), "the last session has ended")
        await pay(broker.admin, "token", 2)
        token_file.write_text(token())
        assert await read_totals(broker.admin, "token", 3) == [1, 2, 3]
        assert function.is_ready()


@pytest.mark.integrity
async def test_no_record_is_lost_or_repeated_when_the_broker_ends_the_sessions_of_busy_connections(
    broker: secured.SecuredBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker closes a connection at its first request after `connections.max.reauth.ms`."""
    token_file = tmp_path / "token"
    token_file.write_text(token())
    set_settings(monkeypatch, {"CA_FILE": broker.authority.certificate, "TOKEN_FILE": token_file})
    interrupted = collections.Counter[type]()
    connection_lost = BrokerConnection.connection_lost

    def count_interrupted(connection: BrokerConnection, error: Exception | None) -> None:
        interrupted.update(type(pending.request) for pending in connection._pending)
        connection_lost(connection, error)

    monkeypatch.setattr(BrokerConnection, "connection_lost", count_interrupted)
    async with open_bus(f"kafka://{broker.get_bootstrap('TLS')}", data_dir=tmp_path) as bus:
        topic = await create_topic(bus, "token-sessions")
        async with bus.assign([TopicPartition(topic, 0)]) as consumer:
            number = 0
            while not (interrupted[ProduceRequest] and interrupted[FetchRequest]):
                await publish_numbers(bus, topic, number, 1)
                assert values(await waiting.collect(consumer, 1)) == [number]
                number += 1
        assert await bus.offsets(TopicPartition(topic, 0)) == (0, number)


async def test_a_cached_token_that_the_broker_rejects_is_replaced(
    broker: secured.SecuredBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The endpoint has promised an hour, but the token is valid only for seconds."""
    tokens = (StubResponse(200, {"access_token": token(life_s=life_s), "expires_in": 3600}) for life_s in (8, 3600))
    async with serve_responses(*tokens) as provider:
        client = {"TOKEN_URL": provider.url, "CLIENT_ID": "sixfold", "CLIENT_SECRET": "clients-secret"}
        set_settings(monkeypatch, {"CA_FILE": broker.authority.certificate, **client})
        async with open_bus(f"kafka://{broker.get_bootstrap('TLS')}", data_dir=tmp_path) as bus:

            async def has_new_token() -> bool:
                await bus.count_partitions(["none"])
                return len(provider.requests) == 2

            await waiting.eventually(has_new_token, "a request has succeeded with the second token", every_s=0.2)


@pytest.mark.integrity
async def test_nothing_of_the_old_cluster_is_used_in_another_one_at_the_same_address(
    broker: secured.SecuredBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_settings(monkeypatch, ADMIN)
    bootstrap = broker.get_bootstrap("SASL")
    await create_topics(broker.admin, "replaced")
    async with (
        run_counting(tmp_path, bootstrap, "replaced-count", "replaced", settings=ADMIN) as function,
        open_bus(f"kafka://{bootstrap}", data_dir=tmp_path) as bus,
        bus.assign([TopicPartition("replaced", 0)]) as consumer,
    ):
        await pay(broker.admin, "replaced", 2)
        assert await read_totals(broker.admin, "replaced", 2) == [1, 2]
        await waiting.collect(consumer, 2)

        await kill(broker)
        await asyncio.to_thread(shutil.rmtree, broker.directory / "broker-1" / "data")
        (broker.directory / "cluster").unlink()
        await start(broker)

        await create_topics(broker.admin, "replaced")
        await pay(broker.admin, "replaced", 3)
        with pytest.raises(BusError, match="found another cluster"):
            await waiting.collect(consumer, 1)
        with pytest.raises(BusError, match="found another cluster"):
            await publish_numbers(bus, "replaced", 0, 1)
        assert await read_totals(broker.admin, "replaced", 3) == [1, 2, 3]
        assert "found another cluster" in function.log
