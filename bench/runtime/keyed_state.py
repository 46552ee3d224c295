"""A function with a table and a call of 100 ms, on 1,200 keys in 12 partitions: ordered by key against by partition."""

from __future__ import annotations

import dataclasses
import functools
import random
import signal
import tempfile
from collections import Counter

from bench.runtime import load, rounds, sides
from bench.runtime.job import KEYS, Job
from bench.runtime.lab import Lab
from bench.runtime.outcome import Outcome
from sixfold import Publisher, row_codec
from sixfold.bus import TopicSpec
from sixfold.state.rows import INDEX_START

RESULT = "keyed_state_io_vs_partition"
RECORDS = {"state_by_key": 60_000, "state_by_partition": 1_200}
"""By mode. Each side needs about ten seconds."""
KILLS = 10
KILLED_RECORDS = 24_000
KILLED_AFTER = (500, 2_000)
"""A process is killed after so many calls. The ten together do not finish the work."""


async def keyed_state(lab: Lab) -> Outcome:
    """The ratio of the rates. Raises SideError if a total is wrong, in these runs or in one with ten `kill -9`."""
    measures = {mode: functools.partial(_rate, lab, mode, await _fill(lab, count)) for mode, count in RECORDS.items()}
    rates = await rounds.interleaved(measures, lab.scale.rounds)
    await _run_with_kills(lab)
    outcome = Outcome()
    outcome.add_ratio(RESULT, rates["state_by_key"], rates["state_by_partition"])
    outcome.details["keyed_state_kills_with_exact_totals"] = KILLS
    return outcome


async def _fill(lab: Lab, default_count: int) -> Job:
    """Creates a topic, and returns a job for it. A function with tables needs the partitions of Kafka's partitioner."""
    topic = lab.name("readings")
    count = lab.scale.records(default_count)
    await lab.bus.create_topics([TopicSpec(name=topic, partitions=load.PARTITIONS)])
    load.set_topics(topic)
    publisher = Publisher(lab.bus, source="/bench")
    for start in range(0, count, KEYS):
        await publisher.publish(*(load.balanced_reading(number) for number in range(start, start + KEYS)))
    return sides.job(lab, topic, count, mode="state_by_key", concurrency=KEYS)


async def _rate(lab: Lab, mode: str, template: Job) -> float:
    work = dataclasses.replace(template, mode=mode, group=lab.name("group"))
    rate = await sides.rate(lab, "ours", work)
    await _check_totals(lab, work)
    return rate


async def _run_with_kills(lab: Lab) -> None:
    """Each process starts on an empty disk, as a new pod does, and so restores the table from its changelog."""
    work = dataclasses.replace(await _fill(lab, KILLED_RECORDS), report_every=10, member="killed")
    rng = random.Random(1)
    for kill in range(KILLS + 1):
        with tempfile.TemporaryDirectory(dir=lab.directory) as directory:
            command = sides.command("ours", dataclasses.replace(work, data_dir=directory))
            async with sides.start_process(command) as running:
                if kill == KILLS:
                    await sides.wait_for_commit(lab, work.group, work.topic, work.count, timeout_s=sides.RUN_TIMEOUT_S)
                    break
                after = rng.randint(*KILLED_AFTER) * min(1.0, lab.scale.share)
                while (await running.read_report())["progress"] < after:
                    pass
                running.process.send_signal(signal.SIGKILL)
    await _check_totals(lab, work)


async def _check_totals(lab: Lab, work: Job) -> None:
    expected: Counter[str] = Counter()
    for number in range(work.count):
        expected[load.balanced_reading(number).sensor] += number + 1
    codec = row_codec.get_codec(int)
    totals = {}
    for partition in range(load.PARTITIONS):
        for key, row in await lab.bus.read_rows(work.group, "totals", partition, end=INDEX_START):
            totals[key.decode()] = codec.decode(row)
    wrong = [sensor for sensor, total in expected.items() if totals.get(sensor) != total]
    if wrong:
        raise sides.SideError(f"{work.group}: expected exact totals, found {len(wrong)} wrong ones, such as {wrong[0]}")
