"""A client starts runs, waits for them and controls them. The workers are real."""

from __future__ import annotations

import asyncio
import pickle
from typing import Any
from unittest import mock

import pytest
from tests.support import naming
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.travel_app import DAY_S, Booking, SoldOutError, TourWanted, TripApproved, TripWanted, tour, travel
from tests.support.waiting import eventually

from sixfold import (
    Event,
    Run,
    RunCancelledError,
    RunFailedError,
    RunNotFoundError,
    RunStuckError,
    RunTimeoutError,
    errors,
    workflow,
)
from sixfold.testing import Harness, SyncHarness, simulation
from sixfold.workflows import client as clients
from sixfold.workflows import store


@pytest.fixture(autouse=True)
def without_recheck(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a notification may end a wait."""
    monkeypatch.setattr(clients, "_RECHECK_S", 3600)
    monkeypatch.setattr(clients, "_FIRST_READ_S", 3600)


async def test_a_result_has_its_type_after_retries_a_signal_and_a_restart() -> None:
    async with Harness(travel) as harness:
        handle = await harness.client.start(travel, TripWanted(trip="t", city="Rome"))
        result = asyncio.create_task(handle.result())
        await harness.until_idle()
        assert await handle.query("price") == 100
        await harness.stop()
        assert (await harness.client.get_run(travel, "t").describe()).waiting.signals == ("travel.approved",)
        await handle.signal(TripApproved(trip="t", approver="grace"))
        approver = asyncio.create_task(handle.query("approver"))  # it waits for the handle's signal
        harness.start()
        assert await approver == "grace"
        assert await result == Booking("room in Rome", "visa for t")
        kinds = [entry.kind for entry in await handle.history()]
        assert kinds == ["start", "retry", "retry", "result", "signal", "result"]


async def test_exactly_one_of_concurrent_starts_is_no_duplicate() -> None:
    async with Harness(tour) as harness:
        events = [TourWanted(trip="t", stops=stops) for stops in range(5)]
        handles = await asyncio.gather(*(harness.client.start(tour, event) for event in events))
        duplicates = [await handle.is_duplicate() for handle in handles]
        assert duplicates.count(False) == 1
        assert {await handle.result() for handle in handles} == {duplicates.index(False)}
        assert await (await harness.client.start(tour, events[duplicates.index(False)])).is_duplicate()
        assert len(await harness.dead_letters(tour)) == 4


async def test_each_end_without_a_result_has_its_error() -> None:
    async with Harness(travel) as harness:

        async def wait(trip: str, **fields: Any) -> object:
            return await (await harness.client.start(travel, TripWanted(trip=trip, **fields))).result()

        with pytest.raises(SoldOutError, match="no room in Atlantis") as declared:
            await wait("a", city="Atlantis", nights=4)
        assert declared.value.nights == 4
        with pytest.raises(RunFailedError, match=r"'b' of travel has failed.*no such city") as failed:
            await wait("b", city="Nowhere")
        assert pickle.loads(pickle.dumps(failed.value)).info.status == "failed"
        with pytest.raises(RunStuckError, match=r"stuck.*ZeroDivisionError"):
            await wait("c", nights=0)
        stuck = harness.client.get_run(travel, "c")
        assert await stuck.terminate()
        with pytest.raises(RunCancelledError):
            await stuck.result()
        assert not await stuck.cancel()
        assert not await stuck.resume()


async def test_only_a_known_run_can_be_cancelled() -> None:
    async with Harness(travel) as harness:
        with pytest.raises(RunNotFoundError):
            await harness.client.get_run(travel, "t").cancel()
        await harness.stop()
        handle = await harness.client.start(travel, TripWanted(trip="t"))
        assert await handle.cancel()
        harness.start()
        with pytest.raises(RunCancelledError):
            await handle.result()


async def test_a_timeout_says_what_the_run_waits_for_and_an_expired_run_is_unknown() -> None:
    async with Harness(travel) as harness:
        handle = await harness.client.start(travel, TripWanted(trip="t"))
        await harness.until_idle()

        async def explain() -> bool:
            with pytest.raises(RunTimeoutError) as timeout:
                await handle.result(timeout_s=0.1)
            return "waits for signal travel.approved, timer until 2014-11-19" in str(timeout.value)

        await eventually(explain, "the run was read before the timeout")
        await harness.advance(7 * DAY_S)
        with pytest.raises(RunFailedError, match="TimeoutError"):
            await handle.result()
        await harness.advance(8 * DAY_S)
        with pytest.raises(RunNotFoundError):
            await handle.describe()


@pytest.mark.slow
def test_waiters_read_only_at_the_start_and_the_end_of_a_chain_of_histories() -> None:
    async def scenario() -> None:
        async with Harness(tour) as harness:
            trips = [f"t{number:03d}" for number in range(40)]
            with mock.patch.object(
                store.RunReader, "read_info", autospec=True, side_effect=store.RunReader.read_info
            ) as spy:
                results = asyncio.gather(*(harness.client.get_run(tour, trip).result() for trip in trips))
                await eventually(lambda: spy.call_count >= len(trips), "all wait")
                await harness.publish(*(TourWanted(trip=trip, stops=0, rounds=2) for trip in trips))
                assert await results == [2] * len(trips)
            assert spy.call_count == 2 * len(trips)
            page = await harness.client.list_runs(tour, status="completed", prefix="t01", after="t012", limit=2)
            assert [(info.id, info.restarts) for info in page] == [("t013", 2), ("t014", 2)]
            assert await harness.client.list_runs(tour, status="running") == []

    simulation.run(scenario(), seed=0)


async def test_the_starter_of_a_run_reads_the_table_only_if_the_id_was_in_use() -> None:
    async with Harness(tour) as harness:

        async def execute(trip: str, stops: int) -> int:
            handle = await harness.client.start(tour, TourWanted(trip=trip, stops=stops))
            async with asyncio.timeout(HANG_TIMEOUT_S):
                return await handle.result(timeout_s=None)

        assert await execute("first", 1) == 1  # from now on, the client reads the status topic
        with mock.patch.object(
            store.RunReader, "read_info", autospec=True, side_effect=store.RunReader.read_info
        ) as spy:
            assert await execute("second", 2) == 2
            assert not spy.called
            assert await execute("first", 3) == 1
            assert spy.called
        await harness.until_idle()
        assert len(await harness.dead_letters(tour)) == 1


async def test_closing_the_client_ends_its_waits() -> None:
    async with Harness(travel) as harness:
        result = asyncio.create_task(harness.client.get_run(travel, "t").result(timeout_s=None))
        await harness.until_idle()
    with pytest.raises(errors.UsageError, match="client is closed"):
        await result


def test_the_synchronous_client_does_the_same_and_rejects_wrong_events() -> None:
    with SyncHarness(travel) as harness:
        handle = harness.client.start(travel, TripWanted(trip="t", city="Rome"))
        assert not handle.is_duplicate()
        with pytest.raises(errors.UsageError, match="starts with a TripWanted"):
            harness.client.start(travel, TripApproved(trip="t"))  # type: ignore[misc]
        with pytest.raises(errors.UsageError, match="signals= of travel"):
            handle.signal(TripWanted(trip="t"))
        with pytest.raises(errors.UsageError, match="expected 't' in the signal's field trip"):
            handle.signal(TripApproved(trip="u"))
        harness.client.close()  # as before a fork
        handle.signal(TripApproved(trip="t"))
        assert handle.result().room == "room in Rome"
        assert harness.client.get_run(travel, "t").query("approver") == "ada"
        with pytest.raises(errors.UnknownNameError, match="price"):
            handle.query("prize")
        assert [info.status for info in harness.client.list_runs(travel)] == ["completed"]


@pytest.mark.slow
async def test_a_client_follows_its_own_messages_on_kafka(kafka_bootstrap: str, names: naming.Names) -> None:
    class Requested(Event, topic=names("wanted"), key="id", partitions=2):
        id: str

    class Approved(Event, topic=names("approved"), key="id", partitions=2):
        id: str

    @workflow(on=Requested, signals=[Approved], name=names("approve"))
    async def approve(request: Any, run: Run) -> str:
        await run.receive(Approved)
        return run.id

    async with Harness(approve, bus=f"kafka://{kafka_bootstrap}") as harness:
        first, second = [await harness.client.start(approve, Requested(id="a")) for _ in range(2)]
        assert (await first.is_duplicate(), await second.is_duplicate()) == (False, True)
        result = asyncio.create_task(second.result())
        await first.signal(Approved(id="a"))
        assert await result == "a"
        assert (await first.describe()).status == "completed"
