"""The planned processes of a system, and its start and stop."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import types
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, Any

import pytest
from structlog import testing
from tests.support import disks
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import Context, Event, Field, bus, errors, function, service
from sixfold.capability import Capability
from sixfold.catalog import SYSTEM, Catalog, load_catalog
from sixfold.files import system_file
from sixfold.machine.clock import SystemClock
from sixfold.process import Process
from sixfold.supervisor import child, control, plan, process_manager, supervisor
from sixfold_functions.deploy.instances import signed_command
from sixfold_functions.serverless.catalog import RELEASES, STORE


class Paid(Event, key="order"):
    order: str
    card: Annotated[str, Field(encrypted=True, key="alias/cards")]


@function(on=Paid)
async def pay(event: Paid, ctx: Context) -> None: ...


async def idle(process: object) -> None: ...


VOLUME_HANDLERS = types.SimpleNamespace(
    storage=service(name="volume.storage", options="node", instances=[{"node": "a1"}, {"node": "b1"}])(idle),
    writer=service(name="volume.writer")(idle),
    function=pay,
)
AGENT_HANDLERS = types.SimpleNamespace(
    agent=service(name="deploy.agent", options="name", instances=[{"name": "i-1"}], bus=False)(idle)
)
VOLUME = Capability(name="volume", summary="", handlers=f"{__name__}:VOLUME_HANDLERS")
AGENTS = Capability(name="deploy", summary="", handlers=f"{__name__}:AGENT_HANDLERS")
SETTINGS = plan.Settings(data_dir=Path("/data"), bus_url="kafka://k:9092")


@pytest.mark.parametrize(
    ("capabilities", "settings", "names"),
    [
        ([VOLUME, AGENTS], {}, "functions gateway volume.storage.a1 volume.storage.b1 volume.writer deploy.agent.i-1"),
        ([VOLUME], {"gateways": 2, "without": ("volume.storage",)}, "functions gateway.1 gateway.2 volume.writer"),
        ([VOLUME], {"gateways": 2, "without": ("volume.storage", "gateway")}, "functions volume.writer"),
        ([AGENTS], {"without": ("deploy.ag",)}, "gateway deploy.agent.i-1"),  # only whole names, and no functions
        ([AGENTS], {"apps": ("/app.py",)}, "functions gateway deploy.agent.i-1"),
    ],
)
def test_the_plan_has_a_process_for_each_instance(
    capabilities: list[Capability], settings: dict[str, Any], names: str
) -> None:
    specs = plan.plan(capabilities, plan.Settings(data_dir=Path("/data"), **settings))
    assert [spec.name for spec in specs] == names.split()
    assert [spec.name for spec in specs if spec.listens] == [name for name in names.split() if "gateway" in name]
    assert [spec.name for spec in specs if spec.stage] == [name for name in names.split() if "deploy" in name]
    assert not [spec for spec in specs if spec.stage and "--bus" in spec.command], "an agent gets no way to the bus"


def test_a_service_that_is_not_needed_yet_is_left_out_and_changes_no_other_process(tmp_path: Path) -> None:
    capabilities = load_catalog().capabilities
    settings = plan.Settings(data_dir=tmp_path, without=("deploy.agent.i-3", "serverless"))
    before = plan.plan(capabilities, settings, empty_topics=["serverless.catalog"])
    signed_command.ensure_key_pair(tmp_path)
    after = plan.plan(capabilities, settings)
    assert {spec.name for spec in set(before) ^ set(after)} == {"deploy.agent.i-1", "deploy.agent.i-2"}


def test_a_capability_is_selected_with_what_it_and_the_users_functions_need() -> None:
    """A function with an encrypted field needs the key service."""
    for functions, only, names in (([], "pipeline", "git iam pipeline"), ([pay], "iam", "iam kms")):
        catalog = load_catalog(functions, only=[only])
        assert [provider.name for provider in catalog.capabilities] == ["system", "lambda", *names.split()]
        assert "deploy.step" not in catalog.functions


def test_a_process_can_parse_its_planned_command(tmp_path: Path) -> None:
    catalog = load_catalog()
    signed_command.ensure_key_pair(tmp_path)  # so that the plan has agents
    custom_settings = plan.Settings(
        data_dir=Path("/run"), bus_url="kafka://k:9092", apps=("run", "/b.py"), only=("deploy", "volume"), gateways=2
    )
    for settings in (SETTINGS, custom_settings, plan.Settings(data_dir=tmp_path)):
        for spec in plan.plan(catalog.capabilities, settings, own_functions=["pay"]):
            if "sixfold" not in spec.command:  # a service with a module of its own
                continue
            read = plan.parse_command(spec.command[spec.command.index("sixfold") + 1 :])
            service = catalog.find_service(read.names[0])
            has_bus = service is None or service.bus
            assert read.data_dir == settings.data_dir
            assert (read.bus_url, read.apps) == ((settings.bus_url, settings.apps) if has_bus else (None, ()))
            assert read.only == settings.only
            name = ".".join((*read.names, *read.options.values()))
            assert {plan.ALL: "functions", "pay": "functions.pay"}.get(name, name) == spec.name


def test_a_whole_name_selects_only_its_process_and_no_name_selects_all() -> None:
    process_names = ["gateway", "agent.i-1", "agent.i-10"]
    for names, selected in (([], process_names), (["agent.i-1"], ["agent.i-1"]), (["agent", "gateway"], process_names)):
        assert list(control.select_names(names, process_names)) == selected
    with pytest.raises(errors.UsageError, match="gateway"):
        control.select_names([""], process_names)


pytestmark = pytest.mark.timeout(180)
QUICK = child.RestartPolicy(backoff_s=0.05, backoff_max_s=0.2, stop_s=5.0)


class Quiet:
    """Writes each change to a file on the same disk, like `sixfold up --detach`."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def on_change(self, status: control.SystemStatus) -> None:
        self._path.write_text(f"{status}\n")

    def on_started(self, status: control.SystemStatus) -> None:
        self._path.write_text(f"{status}\n")

    def on_stopping(self) -> None:
        self._path.write_text("stopping\n" * 10_000)


@contextlib.asynccontextmanager
async def running(data_dir: Path, *capabilities: Capability, functions: Any = (), **options: Any) -> AsyncIterator[Any]:
    """A system whose only process is the gateway."""
    settings = plan.Settings(data_dir=data_dir, port=0, **options)
    catalog = Catalog((SYSTEM, *capabilities), functions)
    system = supervisor.SystemSupervisor(settings, catalog, status_listener=Quiet(data_dir / "said"), policy=QUICK)
    work = asyncio.create_task(system.run())

    def up() -> bool:
        states = {process.state for process in system.status().processes}
        return work.done() or (states <= {"running"} and system_file.read(data_dir) is not None)

    try:
        await eventually(up, "it is up")
        yield system
    finally:
        system.stopping.set()
        await asyncio.wait_for(work, HANG_TIMEOUT_S)


def _pid(system: supervisor.SystemSupervisor) -> int | None:
    """Process id of the gateway while it runs."""
    [gateway] = system.status().processes
    return gateway.pid if gateway.state == "running" else None


def _read_recorded_pid(data_dir: Path) -> int | None:
    recorded = system_file.read(data_dir)
    return recorded.processes.get("gateway") if recorded else None


async def _kill_gateway(system: supervisor.SystemSupervisor) -> int:
    """Kill the gateway. Returns the process id of the next one."""
    before = _pid(system)
    assert before is not None
    os.kill(before, signal.SIGKILL)
    await eventually(lambda: _pid(system) not in (None, before), "it runs again")
    return _pid(system) or 0


@pytest.mark.slow
async def test_a_service_starts_at_the_first_record_of_its_topic_and_then_with_the_system(tmp_path: Path) -> None:
    capabilities = [provider for provider in load_catalog(only=["serverless"]).capabilities if provider is not SYSTEM]
    options = {"only": ("serverless",), "without": ("functions", "gateway")}

    def list_processes(system: supervisor.SystemSupervisor) -> list[tuple[str, str]]:
        return [(process.name, process.state) for process in system.status().processes]

    async with running(tmp_path, *capabilities, **options) as system:
        assert list_processes(system) == []
        async with bus.open_bus("embedded:", data_dir=tmp_path) as event_bus:
            process = Process(
                name="test", data_dir=tmp_path, registry=load_catalog().registry, clock=SystemClock(), bus=event_bus
            )
            await STORE.write(process, RELEASES.delete("r-1"))
            await process.resources.close()
        await eventually(lambda: list_processes(system) == [("serverless.host", "running")], "the host runs")
    async with running(tmp_path, *capabilities, **options) as system:
        assert list_processes(system) == [("serverless.host", "running")]


@pytest.mark.slow
async def test_a_full_disk_prevents_neither_restarts_nor_the_stop(tmp_path: Path) -> None:
    with disks.small(tmp_path / "small", size="8m") as disk:
        async with running(disk) as system:
            first = _read_recorded_pid(disk)
            assert first == _pid(system)
            disks.fill(disk / "ballast")
            with testing.capture_logs() as logged:
                await _kill_gateway(system)
            assert _read_recorded_pid(disk) == first
            assert "system_file_failed" in {entry["action"] for entry in logged}
            (disk / "ballast").unlink()
            last = await _kill_gateway(system)
            await eventually(lambda: _read_recorded_pid(disk) == last, "the file is up to date")
            disks.fill(disk / "ballast")
        with pytest.raises(ProcessLookupError):
            os.kill(last, 0)
        assert system_file.read(disk) is None


@pytest.mark.slow
async def test_a_process_that_is_stopped_during_the_start_stays_stopped(tmp_path: Path) -> None:
    """One is stopped while it starts, the other before its stage begins."""
    started: asyncio.Future[control.SystemStatus] = asyncio.Future()
    stops: list[asyncio.Task[None]] = []

    class Listener(Quiet):
        def on_change(self, status: control.SystemStatus) -> None:
            if not stops:
                stops.append(asyncio.create_task(system.stop([])))

        def on_started(self, status: control.SystemStatus) -> None:
            started.set_result(status)

    settings = plan.Settings(data_dir=tmp_path, port=0)
    catalog = Catalog((SYSTEM, AGENTS))
    system = supervisor.SystemSupervisor(settings, catalog, status_listener=Listener(tmp_path / "said"), policy=QUICK)
    work = asyncio.create_task(system.run())
    try:
        states = {process.name: process.state for process in (await started).processes}
        assert states == {"gateway": "stopped", "deploy.agent.i-1": "stopped"}
    finally:
        system.stopping.set()
        await asyncio.gather(work, *stops)


TOPICS = (bus.TopicSpec(name="paid", partitions=3),)


@pytest.mark.slow
async def test_only_a_declared_topic_must_have_its_partitions(tmp_path: Path) -> None:
    async with bus.open_bus("embedded:", data_dir=tmp_path) as connection:
        await connection.create_topics([bus.TopicSpec(name="paid", partitions=12)])
    async with running(tmp_path, functions=(pay,), without=("gateway", "functions")):
        pass
    async with bus.open_bus("embedded:", data_dir=tmp_path) as connection:
        topics = await connection.topics()
    assert (topics["paid"].partitions, "pay.dlq" in topics) == (12, True)
    declared = Capability(name="greeting", summary="", topics=f"{__name__}:TOPICS")
    with pytest.raises(bus.TopicConflictError):
        async with running(tmp_path, declared, without=("gateway", "functions")):
            pass


async def test_a_volume_stops_its_writer_then_its_backup_then_its_nodes() -> None:
    ended: list[str] = []

    def create_child(spec: plan.ProcessSpec) -> Any:
        async def stop() -> None:
            for _ in range({"volume.writer": 100, "volume.backup": 50}.get(spec.name, 0)):
                await asyncio.sleep(0)
            ended.append(spec.name)

        return types.SimpleNamespace(spec=spec, stop=stop)

    specs = plan.plan(load_catalog().capabilities, SETTINGS)
    await process_manager.stop_in_order([create_child(spec) for spec in specs if spec.name.startswith("volume.")])
    assert list(dict.fromkeys(ended))[:3] == ["volume.writer", "volume.backup", "volume.storage.a1"]
