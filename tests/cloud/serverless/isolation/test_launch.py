"""What the processes of a version can reach, tried by real processes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.cloud.kms.local_system import System
from tests.cloud.serverless.isolation.launches import ID, NAME, create_version, open_system, start_probe
from tests.framework.kafka.test_kafka_acls import add_acls
from tests.support import secured
from tests.support.waiting import eventually

from sixfold import bus as buses
from sixfold.bus.acls import Acl
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.schema_registry.capability import capability as registry_capability
from sixfold_functions.serverless import launch
from sixfold_functions.serverless.isolation import client_settings, variables
from sixfold_functions.shared.programs import sandbox

pytestmark = pytest.mark.slow

CONNECT = """
    from sixfold.bus import NewRecord, TopicSpec, open_bus
    bus = await open_bus().__aenter__()
"""
FORGE = "await bus.publish([NewRecord(topic='iam.directory', key=b'role/x', value=None)]); result = 'stored'"
ACLS = (Acl("topic", "t", ("Create", "Describe")),)


def create_process(data_dir: Path, bus_url: str = "embedded:") -> Process:
    return Process(name="host", data_dir=data_dir, registry=TypeRegistry(), parent_bus_url=bus_url)


@pytest.mark.needs("bwrap")
async def test_a_version_sees_its_own_files_and_no_others(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "of the operator")
    outside = system.data_dir.with_name("notes.txt")
    outside.write_text("of the operator")
    other = await create_version(system.process, "another")
    async with start_probe(system.process, other) as other_probe:
        await other_probe.run("import os; open(os.environ['SIXFOLD_DATA_DIR'] + '/row', 'w'); open('/tmp/row', 'w')")
        assert (other_probe.launch.data_dir / "row").exists()
        hidden = [str(path) for path in (outside, *system.data_dir.rglob("*")) if "installed" not in path.parts]
        assert {"bootstrap.token", "log.sqlite", "row"} <= {Path(path).name for path in hidden}
        async with start_probe(system.process, await create_version(system.process)) as probe:
            await probe.run("import os, sys, sixfold")
            assert await probe.run(f"result = list(filter(os.path.isfile, {[*hidden, '/tmp/row']!r}))") == []
            for directory in (
                "'.'",
                "sys.prefix",
                "sixfold.__path__[0]",
                repr(str(system.data_dir)),
                "'/run/sixfold-bus'",
            ):
                assert "Read-only file system" in await probe.run(f"open({directory} + '/new', 'w')")
            assert await probe.run("result = os.listdir('/run/sixfold-bus')") == ["bus.sock"]
            assert await probe.run("result = sorted(filter(str.isdigit, os.listdir('/proc')))") == ["1", "2"]
            assert "of the operator" not in await probe.run("result = list(os.environ.values())")
    assert list((system.data_dir / launch.LAUNCHES).iterdir()) == []


@pytest.mark.needs("bwrap")
async def test_a_module_reaches_only_its_topics_and_a_handler_of_lambda_none(system: System) -> None:
    async with start_probe(system.process, replace(await create_version(system.process), acls=ACLS)) as probe:
        await probe.run(CONNECT)
        assert await probe.run("await bus.create_topics([TopicSpec(name='t')]); result = [*await bus.topics()]") == [
            "t"
        ]
        assert "not authorized for Describe on the topic 'iam.directory'" in await probe.run(FORGE)
        await probe.run("import os; del os.environ['SIXFOLD_BUS_TOKEN']")
        await probe.run(CONNECT)
        assert "expected the token" in await probe.run(FORGE)
    async with start_probe(system.process, await create_version(system.process, runtime="python3.11")) as probe:
        assert (
            await probe.run("import glob; result = glob.glob('/run/*') + glob.glob('/tmp/**/*.sock', recursive=True)")
            == []
        )


async def test_numerical_libraries_are_limited_to_one_thread(system: System) -> None:
    async with start_probe(system.process, await create_version(system.process)) as probe:
        assert await probe.run("import os; result = os.environ.get('OMP_NUM_THREADS')") == "1"


@pytest.mark.parametrize("name", ["data", "long" * 30])
async def test_a_version_follows_the_owner_of_the_log_and_never_becomes_it(tmp_path: Path, name: str) -> None:
    process = create_process(tmp_path / name)
    owner = await buses.open_bus("embedded:", data_dir=process.data_dir).__aenter__()
    async with start_probe(process, replace(await create_version(process), acls=ACLS)) as probe:
        await probe.run(CONNECT)
        await owner.__aexit__(None, None, None)
        request = asyncio.create_task(
            probe.run("await bus.create_topics([TopicSpec(name='t')]); result = bus.is_owner")
        )
        async with buses.open_bus("embedded:", data_dir=process.data_dir) as next_owner:
            assert await request is False
            assert set(await next_owner.topics()) == {"t"}
            assert "not authorized" in await probe.run(FORGE)
        assert not (probe.launch.data_dir / "bus").exists()


@pytest.mark.usefixtures("bubblewrap_fails")
async def test_without_bubblewrap_a_version_runs_with_a_warning(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    sandbox.unavailable_reason.cache_clear()
    request.addfinalizer(sandbox.unavailable_reason.cache_clear)
    process = create_process(tmp_path / "data")
    abandoned = process.data_dir / launch.LAUNCHES / "of-a-killed-host"
    abandoned.mkdir(parents=True)
    version = await create_version(process)
    async with buses.open_bus("embedded:", data_dir=process.data_dir), start_probe(process, version) as probe:
        await probe.run(CONNECT)
        assert await probe.run("result = [await bus.topics(), bus.is_owner]") == [{}, False]
    assert (probe.launch.is_sandboxed, abandoned.exists()) == (False, False)
    assert sandbox.get_functions_warning().startswith("released functions have no sandbox")


async def test_the_credential_for_the_gateways_registry_opens_nothing_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SIXFOLD_REGISTRY_URL", "embedded:")
    async with open_system(tmp_path / "data", registry_capability) as system:
        async with start_probe(system.process, await create_version(system.process)) as probe:
            source = """
                import os
                from sixfold.schema_registry import client, settings
                registry = settings.from_environment(os.environ)
                await client.RegistryClient(registry).register("orders", "string")
                result = registry.token
            """
            headers = {"Authorization": f"Bearer {await probe.run(source)}"}
        async with system.http() as http:
            assert (await http.get("/registry/subjects", headers=headers)).json() == ["orders"]
            assert (await http.post("/identity/operator-session", headers=headers)).status_code == 403


@pytest.mark.long
@pytest.mark.usefixtures("java")
async def test_a_version_logs_in_to_kafka_with_the_systems_current_settings_or_as_its_own_user(
    system: System, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_settings, "REFRESH_S", 0.05)
    with secured.secured() as broker:
        process = create_process(tmp_path, f"kafka://{broker.get_bootstrap('TLS')}")
        settings = f'user = "{secured.ROOT}"\nca_file = "{broker.authority.certificate}"\n'
        path = tmp_path / "kafka.toml"
        path.touch(0o600)
        path.write_text(settings + 'password = "outdated"')
        async with start_probe(process, await create_version(process)) as probe:
            assert "BusRejectedError" in await probe.run(CONNECT)
            path.write_text(settings + f'password = "{secured.ROOT_PASSWORD}"')
            copy = Path(probe.launch.environment["SIXFOLD_KAFKA_PASSWORD_FILE"])
            await eventually(lambda: copy.read_text() == secured.ROOT_PASSWORD, "the new password is copied")
            assert await probe.run(CONNECT) is None
            assert "t" in await probe.run(
                "await bus.create_topics([TopicSpec(name='t')]); result = [*await bus.topics()]"
            )
            await probe.run("await bus.create_topics([TopicSpec(name='iam.directory')])")
            assert await probe.run(FORGE) == "stored"

        grant = {"resource": "topic", "name": "t", "pattern": "literal", "operations": ["Write", "Describe"]}
        await add_acls(broker, [{**grant, "principal": f"User:{secured.USER}"}])
        credentials = {"SIXFOLD_KAFKA_USER": secured.USER, "SIXFOLD_KAFKA_PASSWORD": secured.USER_PASSWORD}
        encrypted = await variables.encrypt_variables(system.process, ID, credentials, application=NAME)
        version = await create_version(process, encrypted_variables=encrypted)
        # KMS runs on the embedded log of `system`, so that the test needs no second system on Kafka.
        decrypt = variables.decrypt_variables
        monkeypatch.setattr(variables, "decrypt_variables", lambda _, version: decrypt(system.process, version))
        async with start_probe(process, version) as probe:
            assert await probe.run(CONNECT) is None
            assert await probe.run("await bus.publish([NewRecord('t', b'')])") is None
            assert "TOPIC_AUTHORIZATION_FAILED" in await probe.run(FORGE)
            files = [path for path in (tmp_path / launch.LAUNCHES).rglob("*") if path.is_file()]
            assert not any(secured.ROOT_PASSWORD.encode() in path.read_bytes() for path in files)
            assert secured.ROOT not in str(probe.launch.environment)
