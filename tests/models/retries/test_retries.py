"""Any one call of a scenario may fail. `make simulate MODEL=retries` fails all calls; these tests fail a fixed share."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import pytest
from tests.models.retries.injector import Fault, Injector
from tests.models.retries.scenarios import SCENARIOS
from tests.models.retries.sweep import Scenario, State, Sweep

from sixfold import errors
from sixfold.bus.base import BusError, NewRecord, TopicPartition, TopicSpec
from sixfold.files import private_files
from sixfold.process import Process, run_with_restarts
from sixfold.testing import simulation
from sixfold_events.records.type_registry import TypeRegistry

EVERY = 24
"""Of the faults of a scenario, every 24th is injected."""
FIXED = {
    "push": ("find_last_pusher",),
    "pipeline": ("iter_files", "_measure"),
    "deployment": ("after http request CreateDeployment", "after bus publish deploy.requests"),
    "rotation": ("after http request RotateKeyOnDemand", "before bus publish kms.calls", "root_key/root_key.py"),
    "rename": ("read_token",),
    "restore": ("remove_mark",),
}
"""Parts of the descriptions of faults that once changed the end state. They are always injected."""
ORDERS = TopicPartition("orders", 0)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.long] * (name in ("merge", "deployment"))) for name in SCENARIOS]
)
@pytest.mark.integrity
def test_a_failed_call_does_not_change_the_end_state(name: str, tmp_path: Path) -> None:
    sweep = Sweep(SCENARIOS[name], tmp_path)
    faults = sweep.list_faults()
    share = faults[::EVERY]
    for text in FIXED.get(name, ()):
        matching = [fault for fault in faults if text in str(fault)]
        assert matching, f"expected a fault with {text!r}, found none; update FIXED"
        share += matching[:3]
    problems = {str(fault): sweep.check(fault) for fault in dict.fromkeys(share)}
    assert {fault: problem for fault, problem in problems.items() if problem} == {}


async def prepare_topic(directory: Path, _injector: Injector) -> None:
    async with simulation.open_bus(directory, simulation.VirtualClock()) as bus:
        await bus.create_topics([TopicSpec(name=ORDERS.topic, partitions=1)])


async def run_with_planted_faults(directory: Path, injector: Injector) -> State:
    """A publish is repeated blindly, a failed write is ignored, and an error of the bus ends a loop."""
    clock = simulation.VirtualClock()
    async with simulation.open_bus(directory, clock) as bus:
        faulty_bus = injector.wrap_bus(bus)
        process = Process(name="test", data_dir=directory, registry=TypeRegistry([]), clock=clock)

        async def poll() -> None:
            await faulty_bus.offsets(ORDERS)

        def stop(_error: Exception) -> None:
            process.stopping.set()

        async with injector.armed():
            loop_task = asyncio.create_task(run_with_restarts(process, poll, on_error=stop, first_s=5.0))
            try:
                await faulty_bus.publish([NewRecord(ORDERS.topic, b"1")])
            except BusError:
                await faulty_bus.publish([NewRecord(ORDERS.topic, b"1")])
            with contextlib.suppress(errors.SixfoldError):
                private_files.replace(directory / "state", b"1")
        process.stopping.set()
        await loop_task
        return {"records": (await bus.offsets(ORDERS)).end, "has file": (directory / "state").exists()}


def test_planted_faults_are_found(tmp_path: Path) -> None:
    sweep = Sweep(Scenario("planted", prepare_topic, run_with_planted_faults), tmp_path)
    problems = {(fault.moment, fault.call.site.operation): sweep.check(fault) for fault in sweep.list_faults()}
    assert problems["before", "publish"] == ""
    assert problems["after", "publish"] == "records: expected 1, found 2"
    assert problems["before", "replace"] == "has file: expected True, found False"
    assert problems["after", "replace"] == ""
    assert "a task has ended: process.py run_with_restarts" in problems["before", "offsets"]
    assert sweep.unstable_calls == []

    never_made = sweep.calls[0]._replace(number=1000)
    assert sweep.check(Fault(never_made, "before")).startswith("the fault was not injected")
