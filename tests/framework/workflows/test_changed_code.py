"""A replay notices code that now does something else, and accepts harmless changes."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import os
import subprocess
import sys
import uuid
from typing import Any

import msgspec
import pydantic
import pytest
from tests.support.workflow_driver import START_MS, Approved, Driver, Order

from sixfold import Run, workflow
from sixfold.workflows.checksum import compute_checksums
from sixfold.workflows.declaration import AnyWorkflow
from sixfold.workflows.failures import ChangedCodeError, StuckError


async def charge(cents: int) -> Any: ...
async def check(cents: int) -> None: ...


def declare(*changes: str, version: int = 1) -> AnyWorkflow:
    @workflow(on=Order, steps=[charge, check], emits=[Approved], version=version)
    async def fulfil(order: Order, run: Run) -> None:
        for _ in range(1 + ("uuid" in changes)):
            run.uuid()
        if "step" in changes or ("guarded step" in changes and run.version >= 2):
            await run.step(check, 1)
        await run.step(charge, order.cents + ("argument" in changes))
        if "return" in changes:
            return
        if "state" in changes:
            run.set_state("charged", True)
        run.emit(Approved(note="new" if "event" in changes else ""))
        if "no sleep" not in changes:
            await asyncio.sleep(5 if "duration" in changes else 60)

    return fulfil


@pytest.fixture
def driver() -> Driver:
    driver = Driver(declare())
    driver.start()
    driver.complete("charge", "receipt")
    return driver


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("step", r"entry 0 \(start\), the history has: step charge; the code now does: step check\."),
        ("argument", "the history has: step charge; the code now does: step charge with another value"),
        ("event", r"entry 1 \(result charge\).* now does: emit driver.approved with another value"),
        ("uuid", r"drawn other values from run\.random"),
        ("return", "the history has: emit driver.approved; the code now does: end completed"),
        ("no sleep", "the history has: timer; the code now does: end completed"),
    ],
)
def test_a_change_is_reported_with_both_sides(driver: Driver, change: str, message: str) -> None:
    with pytest.raises(ChangedCodeError, match=message):
        driver.replay(declare(change))


def test_harmless_changes_continue_and_a_timer_keeps_its_time(driver: Driver) -> None:
    driver.flow = declare("guarded step", "state", "duration", version=2)
    driver.execution = driver.replay(driver.flow)
    assert [command.due_ms for command in driver.execution.waiting.commands] == [START_MS + 60_000]
    assert driver.fire_timer() == ["end completed"]
    assert Driver(driver.flow).start() == ["step check"]


def test_a_stored_result_of_another_type_is_reported(driver: Driver) -> None:
    async def charge(cents: int) -> int:
        return cents

    @workflow(on=Order, steps=[charge])
    async def fulfil(order: Order, run: Run) -> None:
        run.uuid()
        await run.step(charge, order.cents)

    with pytest.raises(StuckError, match="result of the step charge in the history does not have the type int"):
        driver.replay(fulfil)


class Old(msgspec.Struct):
    name: str
    price: float


class NewStruct(msgspec.Struct):
    price: float
    name: str
    tags: list[str] = []


@dataclasses.dataclass
class NewDataclass:
    name: str
    price: float
    tags: list[str] = dataclasses.field(default_factory=list)
    token: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)


class NewModel(pydantic.BaseModel):
    name: str
    price: float
    tags: list[str] = []
    day: datetime.date = pydantic.Field(default_factory=datetime.date.today)


@pytest.mark.parametrize("cls", [NewStruct, NewDataclass, NewModel])
def test_new_fields_count_only_if_they_differ_from_their_default(cls: Any) -> None:
    old = compute_checksums(Old("a", 1)).value
    assert compute_checksums(cls(name="a", price=1.0)).value == old
    assert compute_checksums(cls(name="a", price=1.5)).value != old
    assert compute_checksums(cls(name="a", price=1.0, tags=["x"])).value != old


def test_the_checksum_is_the_same_in_each_process() -> None:
    """The number is part of the stored format."""
    program = """if True:
        from sixfold.workflows.checksum import compute_checksums
        names = set("abcdefgh")
        print(compute_checksums([names, dict.fromkeys(names, 1.5), {frozenset(names), frozenset("xy")}, b"", None]).value)
    """
    outputs = {
        subprocess.check_output([sys.executable, "-c", program], env=os.environ | {"PYTHONHASHSEED": seed}, text=True)
        for seed in "12"
    }
    assert outputs == {"984996980\n"}
