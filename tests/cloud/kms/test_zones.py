"""Several zones: what each one runs, how it gets the root key, and that no step of an epoch loses a key."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
from tests.cloud.kms.local_system import run_kms
from tests.cloud.kms.test_operations import NOW_MS, Kms
from tests.framework.cli.commands import Sixfold
from tests.support import buses
from typer.testing import CliRunner

from sixfold import errors
from sixfold.bus import open_bus
from sixfold.cli.main import app
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine.clock import SystemClock
from sixfold.network import credentials, zones
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.kms.keys import domain_key_rotation, key_store
from sixfold_functions.kms.operations import lifecycle
from sixfold_functions.shared.root_key import file_format, replication, root_key, sync, vault
from sixfold_functions.shared.root_key.root_key import Cost, RootKeyError
from sixfold_functions.shared.zones.zone_member import ZoneMember

SECRET = b"s" * 32
HOUR_MS = 3_600_000
CHEAP = Cost(memory_kib=64, iterations=1, lanes=1)
OTHER_ZONE = {"SIXFOLD_ZONE": "b", zones.SECRET_FILE: "/secret", zones.HOME_URL: "http://home:6480"}


def fetch(home: Path, zone: Path, now_ms: int = NOW_MS) -> None:
    """What `kms.sync` does, without HTTP."""
    while True:
        request = replication.build_request(zone, SECRET, zone.name, now_ms)
        if not replication.store(zone, SECRET, request, replication.build_reply(home, SECRET, request.body, now_ms)):
            return


def domain(data_dir: Path) -> file_format.DomainKeys:
    return vault.Vault(data_dir, SystemClock()).get_domain_keys()


def test_another_zone_runs_nothing_that_needs_the_home_zones_disk(tmp_path: Path) -> None:
    """And nothing before it has the root key."""
    args = ["--data-dir", str(tmp_path), "--bus", "kafka://k:9092", "up", "--dry-run", "--json"]
    specs = {spec["name"]: spec for spec in json.loads(CliRunner().invoke(app, args, env=OTHER_ZONE).stdout)}
    assert {name: spec["stage"] for name, spec in specs.items()} == {
        "kms.sync": -1,
        "functions": 0,
        "gateway": 0,
        "volume.writer": 0,
    }
    assert " ".join(specs["functions"]["command"]).endswith(
        "--only iam,kms,mysql,schema_registry,volume --all --without kms.maintenance,kms.archive"
    )
    assert "kms.sync" not in CliRunner().invoke(app, args).stdout
    assert "git" not in CliRunner().invoke(app, [*args, "--only", "git"], env=OTHER_ZONE).stdout.replace(
        str(tmp_path), ""
    )


@pytest.mark.parametrize(
    ("changed", "bus", "message"),
    [
        ({}, "embedded:", "several zones need Kafka"),
        ({"SIXFOLD_ZONE": "../b"}, "kafka://k", "expected the name of this zone"),
        ({zones.SECRET_FILE: ""}, "kafka://k", "name a copy of the home zone's file"),
        ({zones.HOME_URL: "home:6480"}, "kafka://k", "expected http://HOST:PORT"),
    ],
)
def test_incomplete_settings_of_a_zone_are_rejected(
    monkeypatch: pytest.MonkeyPatch, changed: dict[str, str], bus: str, message: str
) -> None:
    for name, value in {**OTHER_ZONE, **changed}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(errors.UsageError, match=message):
        zones.check(bus)


async def test_a_zone_gets_root_key_and_credential_from_the_home_gateway_only_with_the_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "a"
    other = tmp_path / "b"
    secret = tmp_path / "secret"
    monkeypatch.setenv("SIXFOLD_ZONE", "b")
    monkeypatch.setenv(zones.SECRET_FILE, str(secret))
    zones.prepare()
    async with run_kms(buses.BusLocation("embedded:", home)) as system, system.http() as http:
        for body in (b"", b"x" * 100, replication.build_request(other, SECRET, "b", NOW_MS).body):
            assert (await http.post(sync.PATH, content=body)).status_code == 403
        assert replication.list_other_zones(home) == []
        root_key.ensure(home)
        monkeypatch.setenv(zones.HOME_URL, system.url)
        with pytest.raises(root_key.SealedError, match="has not received the root key"):
            domain(other)

        process = Process(name="kms.sync", data_dir=other, registry=system.process.registry)
        process.ready = process.stopping.set
        monkeypatch.setattr(vault, "harden", lambda: None)
        await sync.run(process)
        assert root_key.open_root(other) == root_key.open_root(home)
        token = credentials.read_token(credentials.bootstrap(home))
        assert credentials.Verifier(other).find_principal(token) == credentials.Principal("operator", "bootstrap")

        async with system.http(operator=True) as operator:  # with the variable, it is a gateway of another zone
            form = {"Version": "2010-05-08", "UserName": "ada"}
            assert "only the home zone" in (await operator.post("/", data={"Action": "CreateUser", **form})).text

        secret.chmod(0o644)
        with pytest.raises(errors.UsageError, match="chmod 600"):
            await sync.fetch(process, http)
    secret.chmod(0o600)
    process.stopping.clear()
    await sync.run(process)  # ready again, though the home zone is away


async def test_a_seal_reaches_each_zone_once_also_one_that_was_down(tmp_path, monkeypatch) -> None:
    commands = {zone: Sixfold(tmp_path / zone) for zone in "abcd"}
    for sixfold in commands.values():
        root_key.create(sixfold.data_dir)

    def list_sealed() -> str:
        return "".join(zone for zone, sixfold in commands.items() if root_key.get_status(sixfold.data_dir).sealed)

    @contextlib.asynccontextmanager
    async def run_zone(zone: str):
        for name, value in {**OTHER_ZONE, "SIXFOLD_ZONE": zone}.items():
            monkeypatch.setenv(name, value)
        process = Process(name="supervisor", data_dir=commands[zone].data_dir, registry=TypeRegistry([]), bus=bus)
        member = ZoneMember(process, "127.0.0.1", "http://127.0.0.1:1")
        await member.join()
        task = asyncio.create_task(member.run(mock.AsyncMock(return_value=[]), mock.AsyncMock()))
        yield
        await cancel_and_wait(task, reraise=True)
        await member.leave()

    async with open_bus("embedded:", data_dir=commands["a"].data_dir) as bus:
        async with run_zone("c"), run_zone("a"):
            pass
        async with run_zone("b"):
            monkeypatch.setenv("SIXFOLD_ZONE", "a")
            assert (await asyncio.to_thread(commands["a"].json, "kms", "seal"))["zones_away"] == ["c"]
            assert list_sealed() == "ab"
        for zone in "ab":
            await asyncio.to_thread(commands[zone].json, "kms", "unseal")
        async with run_zone("a"), run_zone("b"), run_zone("c"), run_zone("d"):  # d is new
            assert list_sealed() == "c"

    # The bus of this directory knows no zone.
    assert "the others may be open" in await asyncio.to_thread(commands["d"].run_failing, "kms", "seal", code=1)
    assert list_sealed() == "cd"


def test_a_recorded_exchange_shows_no_secret_and_cannot_be_used_again(tmp_path: Path) -> None:
    home = tmp_path / "a"
    other = tmp_path / "b"
    first, second = (replication.build_request(other, SECRET, "b", NOW_MS) for _ in range(2))
    reply = replication.build_reply(home, SECRET, first.body, NOW_MS)
    assert credentials.read_token(credentials.bootstrap(home)).encode() not in reply
    with pytest.raises(replication.RejectedError):
        replication.store(other, SECRET, second, reply)
    with pytest.raises(replication.RejectedError):
        replication.store(other, SECRET, first._replace(key=second.key), reply)
    with pytest.raises(replication.RejectedError, match="clocks"):
        replication.build_reply(home, SECRET, first.body, NOW_MS + HOUR_MS)
    with pytest.raises(replication.RejectedError, match="name of a zone"):
        replication.build_reply(home, SECRET, replication.build_request(other, SECRET, "../root", NOW_MS).body, NOW_MS)


def test_a_zone_keeps_its_own_seal_and_never_stores_a_sealed_root_key_without_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "a"
    other = tmp_path / "b"
    passphrase = tmp_path / "passphrase"
    passphrase.write_text("a long passphrase")
    passphrase.chmod(0o600)
    monkeypatch.setenv(root_key.PASSPHRASE_FILE, str(passphrase))
    root_key.create(home, passphrase=passphrase.read_text(), cost=CHEAP)
    with pytest.raises(RootKeyError, match="sixfold kms init"):
        fetch(home, other)
    original_file = root_key.create(other, passphrase=passphrase.read_text(), cost=CHEAP).read_bytes()
    fetch(home, other)
    assert (root_key.open_root(other), root_key.read_status(other).seal) == (root_key.open_root(home), "passphrase")
    assert original_file in [path.read_bytes() for path in (other / "kms").glob("root.*")]
    root_key.create(tmp_path / "c")
    with pytest.raises(RootKeyError, match="sixfold kms rotate-root --seal"):
        fetch(home, tmp_path / "c")


async def test_every_zone_decrypts_what_any_zone_encrypts_while_an_epoch_changes(tmp_path: Path) -> None:
    """No step is taken while a zone is away. In the end no zone has the old domain key."""
    home, b, c = data_dirs = [tmp_path / name for name in "abc"]
    kms = Kms()
    now_ms = NOW_MS
    kms.store.apply(lifecycle.build_tombstone(kms.stored_key(), NOW_MS, 1))

    async def run_hour(*present: Path) -> tuple[list[int], int]:
        nonlocal now_ms
        for zone in present:
            fetch(home, zone, now_ms)
        now_ms += HOUR_MS
        for zone in data_dirs:  # only the home zone may act on it
            await domain_key_rotation.advance_rotation(
                zone, kms.store, domain(zone), now_ms=now_ms, cutoff_ms=now_ms - domain_key_rotation.GRACE_MS
            )
        for writing in data_dirs:
            blob = key_store.wrap_bytes(domain(writing), b"material", {}, os.urandom)
            assert {key_store.unwrap_bytes(domain(reading), blob, {}) for reading in data_dirs} == {b"material"}
        root = root_key.open_root(home)
        return sorted(root.domain_keys), root.epoch

    for state in (([1, 2], 1), ([1, 2], 2), ([2], 2)):
        assert [await run_hour(b, c), await run_hour(b), await run_hour(b)] == [state] * 3
    await run_hour(b, c)
    assert [list(root_key.open_root(zone).domain_keys) for zone in data_dirs] == [[2]] * 3


def _rotate(data_dir: Path) -> None:
    root_key.edit(
        data_dir, lambda root, clear: domain_key_rotation.rotate_root(data_dir, root, clear, NOW_MS, os.urandom)
    )


@pytest.mark.parametrize(
    "loss", [shutil.rmtree, lambda home: shutil.copy(home / "backup", home / "kms/root")], ids=["empty", "restored"]
)
def test_a_home_zone_that_lost_its_disk_takes_no_key_from_the_others(
    tmp_path: Path, loss: Callable[[Path], object]
) -> None:
    home = tmp_path / "a"
    other = tmp_path / "b"
    fetch(home, other)
    shutil.copy(home / "kms/root", home / "backup")
    for zone in (other, home):
        _rotate(zone)
    fetch(home, other)
    root = root_key.open_root(other)
    assert (root.epoch, list(root.domain_keys)) == (1, [1, 2])
    loss(home)
    with pytest.raises(RootKeyError, match="another or an older root key"):
        fetch(home, other)
    assert root_key.open_root(other) == root
    shutil.copy(other / "kms/root", home / "kms/root")
    fetch(home, other)
