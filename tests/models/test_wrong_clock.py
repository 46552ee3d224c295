"""Random steps of the clock, suspends, reboots and restarts, against a model that knows the true time.

Each scenario checks after every disturbance that nothing was destroyed early and that the order is right. In the end,
time passes undisturbed, and everything that is due must have happened.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import os
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.backup import test_backup
from tests.cloud.deploy.rollout_driver import LIMITS, World
from tests.cloud.kms.local_system import CAPABILITIES
from tests.cloud.kms.test_import_material import wrap_material
from tests.support.examples import seeds

from sixfold import Context, function
from sixfold.bus import Cleanup, NewRecord, TopicPartition, TopicSpec
from sixfold.catalog import Catalog
from sixfold.cli import doctor
from sixfold.clock_guard import ClockGuard
from sixfold.declaration.functions import AnyFunction
from sixfold.gateway.aws.errors import AwsError
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.testing import Harness, ManualClock, simulation
from sixfold_events import Event
from sixfold_events.types.deploy import DeploymentChanged, DeploymentTimerFired
from sixfold_events.types.kms import KeyChanged, KeyRequested
from sixfold_events.types.system import ScheduleFired
from sixfold_functions.backup import service as backup_service
from sixfold_functions.deploy.agent.state_directory import REVISIONS_MAX, StateDirectory
from sixfold_functions.deploy.client import History
from sixfold_functions.iam import topics as iam_topics
from sixfold_functions.iam.sts.service import TokenReplayCache
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.serve import engine as engines
from sixfold_functions.kms.serve import signed_requests
from sixfold_functions.shared.root_key.vault import Vault

HOUR_S = 3600
DAY_S = 24 * HOUR_S
DURATIONS_S = (120, HOUR_S, DAY_S, 3 * DAY_S, 8 * DAY_S, 40 * DAY_S)
ROUNDS = 8


class Machine:
    """A machine whose clock is disturbed at random."""

    def __init__(self, seed: int, data_dir: Path) -> None:
        self.rng = random.Random(seed)
        self.data_dir = data_dir
        self.clock = ManualClock()
        self.true_s = 0.0
        self.error_s = 0.0
        """How far the clock is ahead."""
        self.log: list[str] = []

    def advance(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.true_s += seconds

    def disturb(self, *, is_running: bool = False) -> None:
        kind = self.rng.choice(["advance", "suspend", "step", "step", "correct", *([] if is_running else ["reboot"])])
        seconds: float = self.rng.choice(DURATIONS_S)
        if kind in ("step", "correct"):
            seconds = -self.error_s if kind == "correct" else seconds * self.rng.choice((1, -1))
            self.clock.step(seconds)
            self.error_s += seconds
        else:
            getattr(self.clock, kind)(seconds)
            self.true_s += seconds
        self.log.append(f"{kind} {seconds / DAY_S:g} d")

    async def restart_repeatedly(self) -> AsyncIterator[int]:
        """Yields for each run of the system, and disturbs the clock between the runs."""
        for number in range(ROUNDS):
            yield number
            self.log.append("stop")
            for _ in range(self.rng.randint(0, 2)):
                self.disturb()
            self.log.append("start")

    @contextlib.asynccontextmanager
    async def run_process(self) -> AsyncIterator[Process]:
        catalog = Catalog(CAPABILITIES)
        async with simulation.open_bus(self.data_dir, self.clock) as bus:
            await bus.create_topics([spec for spec in catalog.topics if spec.cleanup is Cleanup.COMPACT])
            process = Process(name="test", data_dir=self.data_dir, registry=catalog.registry, bus=bus, clock=self.clock)
            try:
                yield process
            finally:
                await process.resources.close()


async def check_guard(machine: Machine) -> None:
    stamps: list[tuple[int, float]] = []
    async for _ in machine.restart_repeatedly():
        guard = ClockGuard(machine.data_dir, machine.clock)
        for _ in range(20):
            guard.observe()
            stamps.append((clocks.now_ms(machine.clock), machine.true_s))
            machine.disturb(is_running=True)
            age_s = machine.rng.choice(DURATIONS_S)
            cutoff_ms = guard.compute_cutoff_ms(age_s * 1000)
            assert all(machine.true_s - true_s >= age_s for stamp_ms, true_s in stamps if stamp_ms <= cutoff_ms)
    guard.observe()
    machine.advance(DAY_S)
    assert guard.compute_cutoff_ms(DAY_S * 1000) == clocks.now_ms(machine.clock) - DAY_S * 1000
    assert guard.find_recent_step() is None


async def _call_kms(process: Process, operation: str, **parameters: Any) -> Any:
    engine = await process.resources.get(engines.open_engine)
    request = KeyRequested(
        request_id="1",
        partition_key="",
        operation=operation,
        access_key_id="",
        session_token="",
        signed_at_ms=0,
        signature=b"",
    )
    await engine.catch_up(0.0)
    caller = engine.build_caller(engine.create_operator_session("test"))
    if operation in ("GetParametersForImport", "Encrypt"):
        return (await engine.perform_read(operation, parameters, "local", caller)).result
    outcome = await engine.perform(request, parameters, caller)
    await Publisher(process.require_bus(), source="/test", clock=process.clock).publish(*outcome.changes)
    await engine.catch_up(0.0)
    return outcome.result


async def _maintain_keys(process: Process) -> dict[str, KeyChanged]:
    await _call_kms(process, signed_requests.MAINTENANCE)
    engine = await process.resources.get(engines.open_engine)
    await engine.rotate_domain_key()
    return {key.key_id: key for key in engine.key_store.iter_keys()}


async def _schedule_key_deletion(process: Process) -> str:
    key_id: str = (await _call_kms(process, "CreateKey"))["KeyMetadata"]["KeyId"]
    await _call_kms(process, "ScheduleKeyDeletion", KeyId=key_id, PendingWindowInDays=7)
    return key_id


async def check_key_deletion(machine: Machine) -> None:
    scheduled_s: dict[str, float] = {}
    async for _ in machine.restart_repeatedly():
        async with machine.run_process() as process:
            scheduled_s[await _schedule_key_deletion(process)] = machine.true_s
            machine.disturb(is_running=True)
            deleted = scheduled_s.keys() - await _maintain_keys(process)
            assert all(machine.true_s - scheduled_s[key_id] >= 7 * DAY_S for key_id in deleted), "deleted early"
    async with machine.run_process() as process:
        await _maintain_keys(process)
        machine.advance(1000 * DAY_S)
        assert not await _maintain_keys(process)


async def check_domain_keys(machine: Machine) -> None:
    """After each deletion, the domain key that encrypted the material is destroyed in a few runs of the maintenance."""
    async for number in machine.restart_repeatedly():
        if number % 3:
            continue
        async with machine.run_process() as process:
            key_id = await _schedule_key_deletion(process)
            key = (await _maintain_keys(process))[key_id]
            epoch = key_store.parse_epoch(key.versions[key.current_version])
            machine.advance(7 * DAY_S)
            for _ in range(4):
                await _maintain_keys(process)
                machine.advance(HOUR_S)
            domain = Vault(machine.data_dir, machine.clock).get_domain_keys()
            assert epoch not in (domain.epoch, *domain.older), "the domain key of a deleted key remains"
            machine.advance(HOUR_S)
            machine.clock.step(-machine.rng.choice(DURATIONS_S))


async def check_log_retention(machine: Machine) -> None:
    events = TopicPartition("events", 0)
    table = TopicPartition("table", 0)
    specs = [
        TopicSpec(name=events.topic, partitions=1, retention_ms=7 * DAY_S * 1000),
        TopicSpec(name=table.topic, partitions=1, cleanup=Cleanup.COMPACT),
    ]
    published_s: list[float] = []
    start = 0
    async for number in machine.restart_repeatedly():
        async with simulation.open_bus(machine.data_dir, machine.clock) as bus:
            await bus.create_topics(specs)
            await asyncio.sleep(15)
            assert (await bus.offsets(events)).start == start, "functions had no time to catch up"
            tombstone = NewRecord(table.topic, None, key=b"%d" % number)
            await bus.publish([NewRecord(events.topic, b""), tombstone])
            published_s.append(machine.true_s)
            for _ in range(2):
                machine.disturb(is_running=True)
                await bus.publish([NewRecord(table.topic, bytes(1000), key=b"other")])
                await asyncio.sleep(5)
            start = (await bus.offsets(events)).start
            assert all(machine.true_s - at_s >= 7 * DAY_S for at_s in published_s[:start]), "event deleted early"
            keys = {record.key for record in await test_backup.records(bus, table.topic)}
            young = {b"%d" % index for index, at_s in enumerate(published_s) if machine.true_s - at_s < DAY_S}
            assert young <= keys, "tombstone deleted early"
    async with simulation.open_bus(machine.data_dir, machine.clock) as bus:
        await asyncio.sleep(15)
        machine.advance(1000 * DAY_S)
        await asyncio.sleep(5)
        assert (await bus.offsets(events)).start == ROUNDS


class Noted(Event, topic="clock.notes", key="name"):
    name: str


class Reminded(Event, topic="clock.reminders", key="name"):
    name: str


async def _pass_seconds(machine: Machine, seconds: int) -> None:
    for _ in range(seconds):
        machine.advance(1)
        await asyncio.sleep(0.05)


def _open_harness(machine: Machine, tested: AnyFunction) -> Harness:
    return Harness(tested, data_dir=machine.data_dir, clock=machine.clock)


async def check_schedule(machine: Machine) -> None:
    ticks: list[int] = []

    @function(name="clock.tick", every=datetime.timedelta(seconds=5))
    async def tick(event: ScheduleFired, ctx: Context) -> None:
        ticks.append(event.at_ms)

    async for _ in machine.restart_repeatedly():
        async with _open_harness(machine, tick) as harness:
            await harness.until_idle()
            for _ in range(2):
                ticks.clear()
                await _pass_seconds(machine, 14)
                assert 2 <= len(ticks) <= 4, "ticks are missing"
                machine.disturb(is_running=True)


async def check_timers(machine: Machine) -> None:
    @function(name="clock.remind", on=Noted, emits=Reminded, timers=True)
    async def remind(event: Noted, ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(seconds=5), Reminded(name=event.name))

    async for number in machine.restart_repeatedly():
        async with _open_harness(machine, remind) as harness:
            await harness.publish(Noted(name=f"{number}/running"))
            await harness.until_idle()
            machine.disturb(is_running=True)
            await _pass_seconds(machine, 9)
            names = {event.name for event in await harness.emitted(Reminded)}
            assert {f"{number}/running", *([f"{number - 1}/stopped"] if number else [])} <= names, "a timer is late"
            await harness.publish(Noted(name=f"{number}/stopped"))
            await harness.until_idle()


async def check_row_expiry(machine: Machine) -> None:
    """A row that is hidden while the clock is ahead comes back when the clock is corrected."""

    @function(name="clock.store", on=Noted, tables={"notes": int}, ordering="partition")
    async def store(event: Noted, ctx: Context) -> None:
        ctx.table("notes", int).put(event.name, 1, ttl_s=2 * DAY_S)

    async for number in machine.restart_repeatedly():
        async with _open_harness(machine, store) as harness:
            await harness.publish(Noted(name=str(number)))
            await harness.until_idle()
            step_s = machine.rng.choice(DURATIONS_S)
            machine.clock.step(step_s)
            await _pass_seconds(machine, 4)
            await harness.until_idle()
            machine.clock.step(-step_s)
            assert str(number) in await harness.table(store, "notes"), "row deleted early"
    async with _open_harness(machine, store) as harness:
        await harness.advance(1000 * DAY_S)
        assert not await harness.table_rows(store, "notes")


async def check_deduplication(machine: Machine) -> None:
    names: list[str] = []

    @function(name="clock.count", on=Noted, delivery="effectively-once")
    async def count(event: Noted, ctx: Context) -> None:
        names.append(event.name)

    async for number in machine.restart_repeatedly():
        async with _open_harness(machine, count) as harness:
            await harness.publish(Noted(name=str(number)))
            await harness.until_idle()
            record = next(record for record in await harness.records("clock.notes") if record.key == b"%d" % number)
            machine.clock.step(machine.rng.choice(DURATIONS_S))
            await harness.publish_records(NewRecord(record.topic, record.value, record.key, record.headers))
            await harness.until_idle()
            assert names.count(str(number)) == 1, "a handled event was forgotten"


async def check_deployments(machine: Machine) -> None:
    world = World("a")
    async for number in machine.restart_repeatedly():
        world.now_ms = clocks.now_ms(machine.clock)
        world.request(f"d{number}")
        world.run()
        changes = [effect for effect in world.effects if isinstance(effect, DeploymentChanged)]
        compacted = list({change.deployment_id: change for change in changes}.values())
        machine.rng.shuffle(compacted)
        history = History()
        for change in compacted:
            history.apply(change)
        for group_id in ("g", ""):
            names = [deployment.deployment_id for deployment in history.list_newest_first(group_id)]
            assert names == [f"d{index}" for index in range(number, -1, -1)], "wrong order"


async def check_used_tokens(machine: Machine) -> None:
    """Another token is used while the clock is ahead. The first one is valid again after the correction."""
    async for number in machine.restart_repeatedly():
        async with machine.run_process() as process:
            await process.require_bus().create_topics(iam_topics.TOPICS)
            cache = TokenReplayCache(process)
            await cache.use("issuer", f"first {number}", "call 1")
            step_s = machine.rng.choice(DURATIONS_S)
            machine.clock.step(step_s)
            await cache.use("issuer", f"second {number}", "call 2")
            machine.clock.step(-step_s)
            with pytest.raises(AwsError, match="already used"):
                await cache.use("issuer", f"first {number}", "call 3")
            await cache.close()


async def check_backup(machine: Machine) -> None:
    """The retention is two days. The newest point must also have the newest data."""
    stored_s: dict[int, float] = {}
    points = machine.data_dir.with_name("store") / "system" / "points"
    async for number in machine.restart_repeatedly():
        async with machine.run_process() as process:
            backup = backup_service.BackupService(process, Vault(machine.data_dir, machine.clock))
            for _ in range(2):
                for count in range(3):
                    (machine.data_dir / "note").write_text(f"{number} {machine.true_s} {count}")
                    machine.advance(601)
                    assert await backup.step(), backup.status.problem
                    stored_s.setdefault(backup.status.sequence, machine.true_s)
                    await asyncio.sleep(1)
                deleted_count = max(stored_s) - len([path for path in points.rglob("*") if path.is_file()])
                deleted_s = [at_s for sequence, at_s in stored_s.items() if sequence <= deleted_count]
                assert all(machine.true_s - at_s >= 2 * DAY_S for at_s in deleted_s), "restore point deleted early"
                machine.disturb(is_running=True)
            await backup.close()


Scenario = Callable[[Machine], Awaitable[None]]
SCENARIOS: list[Scenario] = [
    check_guard,
    check_key_deletion,
    check_domain_keys,
    check_log_retention,
    check_schedule,
    check_timers,
    check_row_expiry,
    check_deduplication,
    check_deployments,
    check_used_tokens,
    check_backup,
]


@pytest.mark.parametrize("seed", seeds(6, quick_count=2))
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.integrity
def test_a_wrong_clock_destroys_nothing_and_keeps_the_order(
    scenario: Scenario, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(seed, test_backup.set_up(tmp_path, monkeypatch))

    async def run() -> None:
        await scenario(machine)

    try:
        simulation.run(run(), seed=seed)
    except AssertionError as error:
        error.add_note(", ".join(machine.log))
        raise


def test_a_key_waits_on_each_machine_and_until_downtime_is_confirmed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(0, test_backup.set_up(tmp_path, monkeypatch))

    async def run() -> None:
        async with machine.run_process() as process:
            key_id = await _schedule_key_deletion(process)
        (machine.data_dir / "clock.json").unlink()
        machine.clock.step(8 * DAY_S)  # another machine continues, whose clock is steadily ahead
        ClockGuard(machine.data_dir, machine.clock).confirm()
        async with machine.run_process() as process:
            assert key_id in await _maintain_keys(process)
        machine.clock.reboot(3 * DAY_S)
        assert not list(doctor.check_clock(machine.data_dir, machine.clock))
        machine.clock.reboot(5 * DAY_S)
        [problem] = doctor.check_clock(machine.data_dir, machine.clock)
        assert "while the machine was off" in problem.description
        async with machine.run_process() as process:
            assert key_id in await _maintain_keys(process)
            process.clock_guard.confirm()
            assert key_id not in await _maintain_keys(process)
        assert not list(doctor.check_clock(machine.data_dir, machine.clock))

    simulation.run(run())


def test_imported_material_returns_after_a_step_and_is_deleted_when_it_has_certainly_expired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(0, test_backup.set_up(tmp_path, monkeypatch))

    async def run() -> None:
        async with machine.run_process() as process:
            key_id = (await _call_kms(process, "CreateKey", Origin="EXTERNAL"))["KeyMetadata"]["KeyId"]
            algorithm = "RSAES_OAEP_SHA_256"
            wrapping = {"WrappingAlgorithm": algorithm, "WrappingKeySpec": "RSA_2048"}
            parameters = await _call_kms(process, "GetParametersForImport", KeyId=key_id, **wrapping)
            await _call_kms(
                process,
                "ImportKeyMaterial",
                KeyId=key_id,
                ImportToken=parameters["ImportToken"],
                EncryptedKeyMaterial=wrap_material(parameters, algorithm, bytes(32)),
                ValidTo=datetime.datetime.fromtimestamp(machine.clock.now() + DAY_S, datetime.UTC),
            )
            machine.clock.step(40 * DAY_S)
            await _maintain_keys(process)
            with pytest.raises(AwsError, match="pending import"):
                await _call_kms(process, "Encrypt", KeyId=key_id, Plaintext=b"x")
            machine.clock.step(-40 * DAY_S)
            await _call_kms(process, "Encrypt", KeyId=key_id, Plaintext=b"x")
            machine.advance(DAY_S + 1)
            assert not (await _maintain_keys(process))[key_id].versions

    simulation.run(run())


def test_a_silent_agent_times_out_after_the_clock_was_set_back() -> None:
    world = World("a")
    world.now_ms = 100 * DAY_S * 1000
    world.request("d1")
    world.now_ms = world.timer_ms - 40 * DAY_S * 1000  # the timer has a delay, so it fires in time
    world.send(DeploymentTimerFired(group_id="g", due_at_ms=world.timer_ms))
    assert world.state("d1").status == "InProgress"
    world.wait((LIMITS.step_ms_max + LIMITS.grace_ms) / 1000)
    assert world.state("d1").status == "Failed"


def test_an_agent_keeps_its_installed_and_current_revisions_whatever_their_dates(tmp_path: Path) -> None:
    directory = StateDirectory(tmp_path)
    names = ["installed", "current", *(f"d{number}" for number in range(REVISIONS_MAX))]
    for changed_s, name in enumerate(names):
        (directory.revision("g", name) / "deployment-archive").mkdir(parents=True)
        os.utime(directory.revision("g", name), (changed_s, changed_s))
    directory.plan("g").parent.mkdir(exist_ok=True)
    directory.set_last_install("g", "installed")
    directory.prune("g", "current")
    assert [name for name in names if not directory.revision("g", name).exists()] == ["d0", "d1"]
