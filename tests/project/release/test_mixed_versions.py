"""The previous release and this commit share consumer groups under load. Then the release continues alone."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.project.release import mixed_app
from tests.project.release.mixed_app import Approved, Collected, Counted, Ordered, Reminded, Reserved, Shipped, Visited
from tests.support import buses, naming, records, releases, waiting

from sixfold import Event
from sixfold.bus import Bus, open_bus
from sixfold.publisher import Publisher
from sixfold_events.records.type_registry import TypeRegistry

PAGES = [f"page-{number}" for number in range(18)]
APP = "tests/project/release/mixed_app.py"
ROUND_S = 0.25
WAIT_S = 180


class Traffic:
    """Publishes rounds, each with a visit of every page and one order, and reads their results."""

    def __init__(self, bus: Bus) -> None:
        self.rounds = 0
        self.publisher = Publisher(bus, source="/tests")
        self._bus = bus
        self._is_stopping = False

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        inputs = [cls.__event__.topic for cls in (Visited, Ordered, Counted, Reserved)]

        async def has_topics() -> bool:
            return len(await self._bus.topics(inputs)) == len(inputs)

        await waiting.eventually(has_topics, "the release creates its topics", WAIT_S, every_s=0.5)
        task = asyncio.create_task(self._publish())
        try:
            yield
        finally:
            self._is_stopping = True
            await task

    async def _publish(self) -> None:
        while not self._is_stopping:
            number = self.rounds
            self.rounds += 1
            visits = [Visited(page=page, round=number) for page in PAGES]
            await self.publisher.publish(*visits, Ordered(order=str(number), round=number))
            await asyncio.sleep(ROUND_S)

    async def read[E: Event](self, cls: type[E]) -> list[E]:
        registry = TypeRegistry([cls])
        stored = await records.read_all(self._bus, cls.__event__.topic)
        events = [registry.decode(record.value, record.headers) for record in stored]
        return [event for event in events if isinstance(event, cls)]

    async def wait_for_count(self, cls: type[Event], count: int) -> None:
        async def has_count() -> bool:
            return len(await self.read(cls)) >= count

        await waiting.eventually(has_count, f"there are {count} events {cls.__name__}", WAIT_S, every_s=0.5)

    async def wait_until_handled_by(self, *installations: str) -> None:
        """Waits until each installation has handled a visit and an order that were published after this call began."""
        first_round = self.rounds

        async def is_handled() -> bool:
            counting = {event.installation for event in await self.read(Counted) if event.round >= first_round}
            reserving = {event.installation for event in await self.read(Reserved) if event.round >= first_round}
            return counting == reserving == set(installations)

        await waiting.eventually(is_handled, f"{installations} handle new events", WAIT_S, every_s=0.5)


@contextlib.asynccontextmanager
async def run_workers(sixfold: Path, source: Path, directory: Path, bus_url: str) -> AsyncIterator[None]:
    """Runs the application of the tree `source` with `sixfold` and its own data directory, as on another machine."""
    await asyncio.to_thread(directory.mkdir)
    app = shutil.copy(source / APP, directory)
    process = await asyncio.create_subprocess_exec(
        *(sixfold, "--bus", bus_url, "run", "--member-prefix", directory.name, app),
        cwd=directory,
        env=releases.build_environment(MIXED_PREFIX=mixed_app.PREFIX),
    )
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()
    assert process.returncode == 0


@pytest.fixture
async def bus(kafka_bootstrap: str, tmp_path: Path) -> AsyncIterator[Bus]:
    location = buses.BusLocation(f"kafka://{kafka_bootstrap}", tmp_path)
    async with open_bus(location.url, data_dir=tmp_path) as kafka:
        yield kafka
    await naming.delete_topics(location, lambda name: name.startswith(mixed_app.PREFIX))


@pytest.fixture
def previous_source(tmp_path: Path) -> Path:
    return releases.unpack_previous(tmp_path / "source", *releases.WHEEL_SOURCES, APP)


@pytest.fixture
def previous_sixfold(previous_source: Path, tmp_path: Path) -> Path:
    return releases.install(releases.build_wheel(previous_source, tmp_path / "wheel"), tmp_path / "venv")


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.timeout(600)
async def test_two_releases_share_the_work_and_the_older_one_continues_alone(
    previous_sixfold: Path, previous_source: Path, bus: Bus, tmp_path: Path
) -> None:
    [old] = map(str, previous_sixfold.parents[1].glob("lib/*/site-packages/sixfold/__init__.py"))
    new = mixed_app.INSTALLATION
    traffic = Traffic(bus)
    async with run_workers(previous_sixfold, previous_source, tmp_path / "old", bus.url):
        async with traffic.running():
            await traffic.wait_until_handled_by(old)
            async with run_workers(Path(sys.executable).with_name("sixfold"), releases.ROOT, tmp_path / "new", bus.url):
                for _ in range(3):  # a handover of all partitions, and one back, would pass twice
                    await traffic.wait_until_handled_by(old, new)
            windows = traffic.rounds // mixed_app.WINDOW_ROUNDS + 1  # up to the last that the new one can have used
            await traffic.wait_until_handled_by(old)
            await traffic.wait_for_count(Collected, (windows + 1) * len(PAGES))
        rounds = list(range(traffic.rounds))
        await traffic.publisher.publish(*(Approved(order=str(number)) for number in rounds))
        await traffic.wait_for_count(Shipped, len(rounds))
        await traffic.wait_for_count(Reminded, len(rounds) * len(PAGES))

    counted = await traffic.read(Counted)
    reminded = await traffic.read(Reminded)
    collected = await traffic.read(Collected)
    size = mixed_app.WINDOW_ROUNDS
    expected_windows = [rounds[start : start + size] for start in rounds[::size]]
    for page in PAGES:
        assert [event.round for event in counted if event.page == page] == rounds
        assert [event.earlier_visits for event in counted if event.page == page] == rounds
        # Timers that are due in the same millisecond have no order.
        assert sorted(event.round for event in reminded if event.page == page) == rounds
        closed_windows = [event.rounds for event in collected if event.page == page]
        assert closed_windows == expected_windows[: max(windows, len(closed_windows))]

    reserved = await traffic.read(Reserved)
    shipped = await traffic.read(Shipped)
    assert sorted(event.round for event in reserved) == rounds
    expected_runs = sorted((event.order, event.installation, old) for event in reserved)
    assert sorted((event.order, event.reserved_by, event.shipped_by) for event in shipped) == expected_runs
