"""Failing brokers, commits during a takeover, and the settings of a cluster."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from aiokafka import errors as kafka
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.structs import OffsetAndMetadata
from tests.support import authorities, naming
from tests.support.forwarder import forward
from tests.support.records import create_topic, values
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.bus import open_bus
from sixfold.bus.base import BusRejectedError, BusUnavailableError, FencedError, NewRecord, Record, TopicPartition
from sixfold.bus.kafka import changelog, channel, positions
from sixfold.bus.kafka.admin import TopicAdmin, to_kafka_partition
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.channel import KafkaChannel
from sixfold.bus.kafka.client import auth, settings
from sixfold.bus.kafka.client.record_buffer import FetchedBatches, RecordBuffer
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.transactions import CommitCoordinator
from sixfold.machine import clock as clocks


def disconnect(side: channel.LeaderConnections) -> None:
    """Close all connections, like a broker that restarts."""
    assert side._connections
    for leader in side._connections.values():
        leader.transport.abort()


@pytest.mark.kafka
async def test_the_last_sent_record_is_sent_again_after_a_disconnect(
    kafka_bootstrap: str, tmp_path: Path, names: naming.Names
) -> None:
    async with KafkaBus(kafka_bootstrap, data_dir=tmp_path, clock=clocks.SystemClock()) as bus:
        topic = await create_topic(bus, names("t"))
        async with bus.channel(TopicPartition(topic, 0), 0) as channel:
            assert isinstance(channel, KafkaChannel)
            await channel.send(NewRecord(topic, b"1", partition=0))
            assert values(await channel.receive(wait_s=20)) == [1]
            disconnect(channel._outbox._brokers)
            assert values(await channel.receive(wait_s=20)) == [1]
            waits = asyncio.create_task(channel.receive(wait_s=20))
            await eventually(
                lambda: any(leader._pending for leader in channel._brokers._connections.values()), "it asks"
            )
            disconnect(channel._brokers)
            disconnect(channel._outbox._brokers)
            await channel.store([NewRecord(topic, b"2")], [0])
            numbers = values(await waits)
            while 2 not in numbers:
                numbers += values(await channel.receive(wait_s=20))
        await bus.delete_topic(topic)


@pytest.mark.kafka
async def test_a_connection_to_the_former_address_of_a_leader_is_replaced(
    kafka_bootstrap: str, names: naming.Names, tmp_path: Path
) -> None:
    """Another broker may have that address now, and would reject the requests forever."""
    async with (
        KafkaBus(kafka_bootstrap, data_dir=tmp_path, clock=clocks.SystemClock()) as bus,
        forward(lambda: kafka_bootstrap.split(",")[0]) as former_address,
    ):
        partition = TopicPartition(await create_topic(bus, names("t")), 0)
        with contextlib.closing(channel.LeaderConnections(bus._admin, KafkaSettings())) as leaders:
            await bus.offsets(partition)
            await leaders.open([partition])
            node_id = leaders._leaders[partition]
            advertised = leaders._connections[node_id].port
            leaders._connections.pop(node_id).close()
            host, _, port = former_address.rpartition(":")
            await leaders._connect(node_id, SimpleNamespace(host=host, port=int(port)))
            await leaders.open([partition])
            assert leaders._connections[node_id].port == advertised
        await bus.delete_topic(partition.topic)


async def test_the_last_record_is_resent_with_backoff_while_the_broker_is_unavailable() -> None:
    async def reject(_: object) -> str:
        outbox._last_sent = outbox._last_sent if next(attempts) else None
        return "rejected"

    attempts = iter(range(7, -1, -1))
    clock = SimpleNamespace(monotonic=lambda: 3600.0, sleep=mock.AsyncMock())
    outbox = channel.Outbox(mock.Mock(clock=clock, settings=KafkaSettings()))
    outbox._last_sent = NewRecord("t", b"1", partition=0)
    with mock.patch.multiple(outbox._brokers, open=reject, forget=lambda _: None, get_connection=lambda _: None):
        await outbox._reconnect_and_resend()
    assert [call.args[0] for call in clock.sleep.await_args_list] == [0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0]


async def test_a_store_pauses_while_its_leader_is_unreachable() -> None:
    clock = SimpleNamespace(monotonic=iter([0.0, 1.0, 2.0, 3600.0]).__next__, sleep=mock.AsyncMock())
    outbox = channel.Outbox(mock.Mock(clock=clock, settings=KafkaSettings()))
    with mock.patch.object(outbox._brokers, "open", return_value="rejected"), pytest.raises(BusUnavailableError):
        await outbox._deliver("t", [0], b"")
    assert clock.sleep.await_count == 2


async def test_an_error_of_the_coordinator_is_not_mistaken_for_a_group_without_offsets() -> None:
    admin = TopicAdmin("nowhere:9092", clocks.SystemClock(), KafkaSettings())
    response = SimpleNamespace(error_code=kafka.InvalidGroupIdError.errno, topics=[])
    admin._client = AIOKafkaAdminClient()
    patched = {"find_coordinator": mock.AsyncMock(), "_send_request": mock.AsyncMock(return_value=response)}
    with mock.patch.multiple(admin._client, **patched), pytest.raises(BusRejectedError):
        await admin.committed("ship")


PARTITION = TopicPartition("orders", 0)
OWNED = frozenset({PARTITION})


class Batches:
    """Three records, the last of which cannot be decoded."""

    next_fetch_offset = 10
    inflated_bytes = 0

    def take(self, count_max: int) -> list[Record]:
        if self.next_fetch_offset == 12:
            raise ValueError("cannot be decompressed")
        self.next_fetch_offset = 12
        return [Record(PARTITION.topic, PARTITION.partition, offset, 0, None, b"", ()) for offset in (10, 11)]


async def test_the_position_stays_at_an_undecodable_record() -> None:
    async def fetch(wait_s: float) -> bool:
        buffer.add([FetchedBatches(PARTITION, Batches(), OWNED)])
        return True

    seek = mock.AsyncMock()
    buffer = RecordBuffer(clocks.SystemClock(), is_ready=lambda: True, fetch=fetch, seek=seek)
    buffer.clear(OWNED)
    assert [record.offset for record in (await buffer.fetch(100, 1.0))[PARTITION]] == [10, 11]
    assert buffer.position(PARTITION) == 12
    with pytest.raises(ValueError, match="cannot be decompressed"):
        await buffer.fetch(100, 1.0)
    seek.assert_awaited_once_with(PARTITION, 12)


LOG = positions.LogVersion("0" * 8, "0" * 16, 0)


def create_coordinator(directory: Path) -> CommitCoordinator:
    """Its group has no tables."""
    context = KafkaBus("127.0.0.1:1", data_dir=directory, clock=clocks.SystemClock()).context
    coordinator = CommitCoordinator(context, "ship", check_owned=lambda partitions: None, rejoin=lambda: None)
    coordinator.tables = mock.Mock(
        list_changelogs=mock.AsyncMock(return_value={}),
        restore=mock.AsyncMock(return_value=0),
        restorer=SimpleNamespace(table_names=()),
        get_progress=lambda number: {},
        get_newest_progress=lambda number: changelog.NO_PROGRESS,
        get_known_progress=lambda number: changelog.NO_PROGRESS,
    )
    coordinator.epochs.logs[PARTITION] = LOG
    return coordinator


def create_client(offset: int, marker: str) -> Any:
    metadata = f"{marker} {positions.StoredPosition(LOG, offset).encode()}".lstrip()
    fetch = mock.AsyncMock(return_value={to_kafka_partition(PARTITION): OffsetAndMetadata(offset, metadata)})
    return SimpleNamespace(_coordinator=SimpleNamespace(fetch_committed_offsets=fetch), commit=mock.AsyncMock())


async def test_a_commit_is_fenced_if_its_partition_is_assigned_again_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = create_client(5, "")
    coordinator = create_coordinator(tmp_path)

    async def publish(*_: object) -> None:
        coordinator.begin_takeover()
        await coordinator.take_over(client, [PARTITION], versions={}, fence=True)

    monkeypatch.setattr(coordinator._context.publisher, "store", publish)
    with pytest.raises(FencedError):
        await coordinator.commit(client, [], {}, {PARTITION: 9}, {}, atomic=False)
    client.commit.assert_not_awaited()


async def test_a_commit_that_kafka_has_is_not_repeated_after_its_check_failed(tmp_path: Path) -> None:
    coordinator = create_coordinator(tmp_path)
    await coordinator.take_over(create_client(5, ""), [PARTITION], versions={}, fence=True)
    transactions: Any = mock.AsyncMock(is_open=lambda _: transactions.open.called, **{"run.return_value": []})
    coordinator._transactions = transactions
    client = create_client(9, "atomic")  # the commit that seemed to fail
    client._coordinator.fetch_committed_offsets.side_effect = [TimeoutError, mock.DEFAULT]
    for expected in (BusUnavailableError, FencedError):
        with pytest.raises(expected):
            await coordinator.commit(client, [], {}, {PARTITION: 9}, {}, atomic=True)
    transactions.run.assert_not_awaited()


def get_settings_error(environ: dict[str, str], directory: Path) -> str:
    with pytest.raises(errors.UsageError) as caught:
        settings.read({settings.PREFIX + name: value for name, value in environ.items()}, directory)
    return str(caught.value)


def write_settings_file(directory: Path, text: str, mode: int = 0o600) -> Path:
    path = directory / settings.FILE
    path.write_text(text)
    path.chmod(mode)
    return path


def test_credentials_are_sent_over_tls_unless_it_is_disabled(tmp_path: Path) -> None:
    assert settings.read({}, tmp_path) == KafkaSettings()
    assert auth.build_options(KafkaSettings().security) == {"security_protocol": "PLAINTEXT"}
    environ = {"SIXFOLD_KAFKA_USER": "alice", "SIXFOLD_KAFKA_PASSWORD": "secret"}
    assert settings.read(environ, tmp_path).security.protocol == "SASL_SSL"
    assert settings.read({**environ, "SIXFOLD_KAFKA_TLS": "false"}, tmp_path).security.protocol == "SASL_PLAINTEXT"
    assert settings.read({"SIXFOLD_KAFKA_TOKEN_COMMAND": "x"}, tmp_path).security.mechanism == "OAUTHBEARER"


def test_new_connections_use_the_last_valid_settings(tmp_path: Path) -> None:
    def read_security() -> settings.Security:
        return settings.read({}, tmp_path).security

    write_settings_file(tmp_path, 'user = "alice"\npassword = "first"\ntls = false\n')
    credentials = auth.Credentials(KafkaSettings(security=read_security(), read_security=read_security))
    for text, expected in (
        ('user = "alice"\npassword = "second"\ntls = false\n', "second"),
        ('user = "alice"\npassword = "thi', "second"),
        ("", "second"),  # valid, but for a cluster without authentication
        ('user = "alice"\npassword = "third"\ntls = false\n', "third"),
    ):
        write_settings_file(tmp_path, text)
        assert credentials.read_options()["sasl_plain_password"] == expected


def test_no_secret_is_shown_by_the_settings(tmp_path: Path) -> None:
    environ = {"USER": "alice", "PASSWORD": "secret-1", "KEY_PASSWORD": "secret-2", "CLIENT_SECRET": "secret-3"}
    client_settings = settings.read({settings.PREFIX + name: value for name, value in environ.items()}, tmp_path)
    text = repr(KafkaSettings(security=client_settings.security))
    assert "alice" in text
    assert "secret-" not in text


def test_the_environment_has_priority_over_the_file(tmp_path: Path) -> None:
    write_settings_file(tmp_path, 'user = "alice"\npassword = "of-the-file"\ntls = false\nzone = "a"\n')
    assert settings.read({}, tmp_path).security.password == "of-the-file"
    assert settings.read({}, tmp_path).rack == "a"
    (tmp_path / "password").write_text("of-the-environment\n")
    environ = {"SIXFOLD_KAFKA_PASSWORD_FILE": str(tmp_path / "password"), settings.ZONE: "b"}
    client_settings = settings.read(environ, tmp_path)
    assert (client_settings.security.user, client_settings.security.password, client_settings.rack) == (
        "alice",
        "of-the-environment",
        "b",
    )


def test_the_session_timeout_is_a_number_in_the_file_or_in_the_environment(tmp_path: Path) -> None:
    write_settings_file(tmp_path, "session_timeout_s = 20\n")
    assert settings.read({}, tmp_path).session_timeout_s == 20
    assert settings.read({"SIXFOLD_KAFKA_SESSION_TIMEOUT_S": "7.5"}, tmp_path).session_timeout_s == 7.5


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o644])
def test_a_settings_file_that_others_can_read_is_rejected(tmp_path: Path, mode: int) -> None:
    path = write_settings_file(tmp_path, 'user = "alice"\n', mode)
    assert f"chmod 600 {path}" in get_settings_error({}, tmp_path)


def test_an_invalid_settings_file_is_not_quoted(tmp_path: Path) -> None:
    write_settings_file(tmp_path, "password = secret\n")
    message = get_settings_error({}, tmp_path)
    assert "not valid TOML" in message
    assert "secret" not in message


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({"PASSWROD": "x"}, "SIXFOLD_KAFKA_PASSWROD is not a setting"),
        ({"USER": "alice"}, "needs SIXFOLD_KAFKA_USER and SIXFOLD_KAFKA_PASSWORD"),
        ({"USER": "alice", "PASSWORD": "x", "PASSWORD_FILE": "/y"}, "both set"),
        ({"MECHANISM": "GSSAPI"}, "expected one of SCRAM-SHA-256"),
        ({"MECHANISM": "OAUTHBEARER"}, "OAUTHBEARER needs a token"),
        ({"TOKEN_FILE": "/x", "TOKEN_COMMAND": "y"}, "both set"),
        ({"USER": "alice", "PASSWORD": "x", "TOKEN_FILE": "/x"}, "remove the token"),
        ({"TOKEN_COMMAND": "print 'token"}, "SIXFOLD_KAFKA_TOKEN_COMMAND: expected words as in a shell"),
        ({"TOKEN_URL": "http://provider.example/token"}, "expected https://"),
        ({"TOKEN_URL": "https://provider.example/token"}, "SIXFOLD_KAFKA_CLIENT_ID"),
        ({"CA_FILE": "/nowhere/ca.pem"}, "SIXFOLD_KAFKA_CA_FILE: cannot read /nowhere/ca.pem: No such file"),
        ({"USER": "a", "PASSWORD_FILE": "/nowhere/p"}, "SIXFOLD_KAFKA_PASSWORD_FILE: cannot read /nowhere/p"),
        ({"TLS": "maybe"}, "expected true or false"),
        ({"TLS": "false", "CA_FILE": "/x"}, ""),
        ({"COMPRESSION": "brotli"}, "expected none, gzip, snappy, lz4, zstd"),
        ({"SESSION_TIMEOUT_S": "5"}, "SIXFOLD_KAFKA_SESSION_TIMEOUT_S: expected seconds from 6 to 3600, found '5'"),
        ({"SESSION_TIMEOUT_S": "45000"}, "expected seconds from 6 to 3600"),
        ({"SESSION_TIMEOUT_S": "45s"}, "expected seconds from 6 to 3600"),
        ({"SESSION_TIMEOUT_S": "nan"}, "expected seconds from 6 to 3600"),
    ],
)
def test_invalid_settings_are_rejected(tmp_path: Path, environ: dict[str, str], expected: str) -> None:
    assert expected in get_settings_error(environ, tmp_path)


def test_an_unusable_key_or_certificate_is_reported(tmp_path: Path) -> None:
    authority = authorities.Authority(tmp_path)
    certificate, own = map(str, authority.sign("one", password="secret"))
    other = str(authority.sign("two")[1])
    for security, message in (
        (settings.Security(tls=True, certificate_file=certificate, key_file=own), "cannot use"),
        (settings.Security(tls=True, certificate_file=certificate, key_file=other), "cannot use"),
        (settings.Security(tls=True, ca_file=own), "SIXFOLD_KAFKA_CA_FILE"),
    ):
        with pytest.raises(errors.UsageError, match=message):
            auth.build_options(security)


@pytest.mark.parametrize("scheme", ["kafka", "sasl_ssl"])
def test_a_password_in_the_url_is_rejected_and_not_repeated(tmp_path: Path, scheme: str) -> None:
    with pytest.raises(errors.UsageError, match="SIXFOLD_KAFKA_PASSWORD_FILE") as caught:
        open_bus(f"{scheme}://alice:secret@broker.example:9092", data_dir=tmp_path)
    assert "secret" not in str(caught.value)
