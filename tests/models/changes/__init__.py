"""Changed declarations against a sequential run. A seed draws versions of a function, and ends each by a signal.

Each version is either rejected before it handles an event, or it continues correctly. The last one that was accepted
then runs to the end.
"""

from __future__ import annotations

import copy
import tempfile
import uuid
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from tests.models.changes import host
from tests.models.changes.application import BASE, ROW_TYPES, Application
from tests.models.changes.mutations import MUTATIONS as MUTATIONS
from tests.models.changes.programs import Program, Step, Version, draw_program, may_conflict
from tests.models.runner import EMBEDDED

from sixfold import publisher, row_codec
from sixfold.bus import open_bus, reader
from sixfold.bus.base import Bus, TopicPartition, TopicSpec
from sixfold.state import rows
from sixfold.testing import simulation


class Outcome(NamedTuple):
    """The history of a seed."""

    rejections: list[str]
    """For each change, why it was rejected; empty if it was accepted."""
    outputs: list[tuple[int, int]]
    """The number of the step, and of the run that has handled it."""


class Scenario:
    """Runs one program, and compares its results."""

    def __init__(self, seed: int, program: Program, bus: Bus, data_dir: Path) -> None:
        self._seed = seed
        self._program = program
        self._bus = bus
        self._data_dir = data_dir
        self._is_embedded = bus.url == EMBEDDED
        self._application = Application("model" if self._is_embedded else f"model-{uuid.uuid4().hex[:12]}", program)
        self._host = host.Host(program, self._application, bus, data_dir)
        self._steps = [step for phase in program.phases for step in phase.steps]
        self._versions: dict[int, Version] = {}
        """The versions that were accepted, by the number of their run."""

    async def run(self) -> Outcome:
        program = self._program
        application = self._application
        await self._bus.create_topics(
            [TopicSpec(name=cls.__event__.topic, partitions=program.partitions) for cls in application.classes]
        )
        rejections = [await self._run_phase(run) for run in range(len(program.phases))]
        last = self._versions[len(program.phases)] = self._versions[max(self._versions)]

        async def has_outputs() -> bool:
            handled = {number for number, _ in await self._read_outputs()}
            return all(step.number in handled for step in self._steps if step.topic in last.topics)

        try:
            await self._host.run_to_end(last, len(program.phases), has_outputs)
        except host.RejectedError as error:
            # A version that stops only at a stored row has already copied the events of its new topic. These must not be
            # skipped, so the remedy is to correct its row type.
            if "no longer consumes" not in str(error) or "the stored value" not in rejections[-1]:
                raise
            last = self._versions[len(program.phases)] = copy.replace(last, topics=program.phases[-1].version.topics)
            await self._host.run_to_end(last, len(program.phases), has_outputs)
        outputs = await self._read_outputs()
        self._compare_outputs(outputs)
        if last.row_type is not None:
            self._compare_totals(await self._read_totals(last.row_type), outputs, last, "row_type")
        if last.window_s is not None:
            self._compare_totals(await self._read_sums(last.window_s), outputs, last, "window_s")
        return Outcome(rejections[1:], outputs)

    async def _run_phase(self, run: int) -> str:
        """Returns why the version was rejected; empty if it has run."""
        phase = self._program.phases[run]
        for step in phase.steps:
            await self._publish(step)
        try:
            if self._is_embedded:
                await self._host.run_phase(phase, run)
            else:
                await host.run_process(self._seed, self._application.name, run, self._bus.url, self._data_dir)
        except host.RejectedError as error:
            reason = str(error)
        else:
            self._versions[run] = phase.version
            return ""
        assert may_conflict(list(self._versions.values()), phase.version), f"a harmless change was rejected: {reason}"
        return reason

    async def _publish(self, step: Step) -> None:
        """Publishes the event as another program would: without an id, so that no deduplication hides a repeat."""
        event = self._application.published[step.topic](number=step.number, shop=step.shop, region=step.region)
        record = publisher.create_record(event, source="/model", clock=self._host.clock, event_id="1")
        await self._bus.publish([msgspec.structs.replace(record, headers=())])
        await self._host.clock.sleep(0.001)

    async def _read_outputs(self) -> list[tuple[int, int]]:
        topic = self._application.handled.__event__.topic
        partitions = [TopicPartition(topic, number) for number in range(self._program.partitions)]
        ends = await reader.end_offsets(self._bus, partitions)
        async with self._bus.assign(partitions) as consumer:
            records = [record async for page in reader.read_to_end(consumer, ends) for record in page]
        outputs = [msgspec.json.decode(record.value or b"") for record in records]
        return sorted((output["number"], output["run"]) for output in outputs)

    async def _read_rows(self, table: str, start: bytes) -> list[tuple[str, bytes]]:
        name = self._application.name
        stored = []
        for number in range(self._program.partitions):
            stored += await self._bus.read_rows(name, table, number, start=start, end=start + rows.INDEX_START)
        return [(key.decode(), value) for key, value in stored]

    async def _read_totals(self, type_name: str) -> list[tuple[str, int]]:
        row_type = ROW_TYPES[type_name]
        codec = row_codec.get_codec(row_type.cls)
        return [(key, row_type.get_total(codec.decode(value))) for key, value in await self._read_rows("totals", b"")]

    async def _read_sums(self, size_s: int) -> list[tuple[str, int]]:
        sums = []
        for row, value in await self._read_rows("sums", b"window/"):
            _, key, start_ms, end_ms = row.split("/")
            assert int(end_ms) - int(start_ms) == size_s * 1000, f"windows differ: {row} has another size"
            sums.append((key, msgspec.msgpack.decode(value)))
        return sums

    def _list_killed(self) -> list[Version]:
        """Returns the versions whose end may have left outputs without offsets."""
        phases = [phase for run, phase in enumerate(self._program.phases) if run in self._versions]
        return [
            phase.version for phase in phases if phase.end == "SIGKILL" and phase.version.delivery != "exactly-once"
        ]

    def _compare_outputs(self, outputs: list[tuple[int, int]]) -> None:
        counts = Counter(number for number, _ in outputs)
        repeated = [number for number, count in counts.items() if count > 1]
        assert self._list_killed() or not repeated, f"outputs differ: {repeated} are repeated in {outputs}"

    def _compare_totals(
        self, totals: list[tuple[str, int]], outputs: list[tuple[int, int]], last: Version, option: str
    ) -> None:
        """An event counts once, under its key. It may be missing if a version without this table has handled it."""
        handlers: dict[int, list[Version]] = defaultdict(list)
        for number, run in outputs:
            handlers[number].append(self._versions[run])
        assert len(dict(totals)) == len(totals), f"totals differ: a key has two rows in {totals}"
        for step in self._steps:
            counts = {key: count for key, total in totals if (count := total // BASE**step.number % BASE)}
            once = {getattr(step, last.key_by or "shop"): 1}
            is_required = step.topic in last.topics and all(
                getattr(version, option) for version in handlers[step.number]
            )
            allowed: list[Any] = [once] if is_required else [once, {}]
            assert counts in allowed, f"totals differ: {step} is counted as {counts}; outputs: {outputs}"


async def check(seed: int, bus: str) -> Outcome:
    program = draw_program(seed)
    with tempfile.TemporaryDirectory(prefix="sixfold-") as directory:
        data_dir = Path(directory)
        if bus == EMBEDDED:
            opened = simulation.open_bus(data_dir, simulation.VirtualClock())
        else:
            opened = open_bus(bus, data_dir=data_dir, threaded=True)
        try:
            async with opened:
                return await Scenario(seed, program, opened, data_dir).run()
        except Exception as error:
            error.add_note(repr(program))
            raise
