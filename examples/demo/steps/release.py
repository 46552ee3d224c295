"""Releases the function of examples/09 by a push. Then two broken versions: one fails, and one writes wrong rows."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import itertools
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

from examples.demo.context import ROOT, Demo
from examples.demo.system import CLOCK, StepError, deadline, short_path

from sixfold.bus import open_bus
from sixfold.publisher import Publisher

EXAMPLE = "09-released-function"
APPLICATION = "greeter"
GUESTS = 30
ARRIVALS_PER_S = 50

greeter = importlib.import_module(f"examples.{EXAMPLE}.greeter")


async def push_function(demo: Demo) -> str:
    """Creates a repository with the function and its pipeline.yaml, and pushes it."""
    await _delete_earlier_application(demo)
    repository = demo.shell.data_dir / f"{APPLICATION}{demo.suffix}"
    shutil.copytree(ROOT / "examples" / EXAMPLE, repository, ignore=shutil.ignore_patterns("__pycache__"))
    await demo.create_repository(repository)
    failure = await demo.wait_for_pipeline(await demo.push(repository, "Greet each guest"))
    if failure:
        raise StepError(f"the pipeline failed: {failure}")
    release = await _read_last_release(demo)
    return f"the system runs version {release['number']} of {APPLICATION}"


async def _delete_earlier_application(demo: Demo) -> None:
    """An interrupted run on Kafka can leave a broken version, or an open release."""
    applications = await demo.shell.call("releases", "list")
    if all(entry["application"]["name"] != APPLICATION for entry in applications):
        return
    if (await _read_last_release(demo))["finished_at_ms"] is None:
        with contextlib.suppress(StepError):  # it may have ended, or be a rollback
            await demo.sixfold("releases", "rollback", APPLICATION)
    async with deadline("the release of the earlier run to end"):
        while (await _read_last_release(demo))["finished_at_ms"] is None:
            await demo.pause()
    await demo.sixfold("releases", "delete", APPLICATION, "--yes")


async def push_broken_version(demo: Demo) -> str:
    """Pushes a typo while guests arrive. The release must be rolled back, and each visit be counted once and in order."""
    repository = demo.shell.data_dir / f"{APPLICATION}{demo.suffix}"
    code = repository / "greeter.py"
    code.write_text(code.read_text().replace("{guest.name}", "{guest.nmae}"))
    demo.log(f"{ARRIVALS_PER_S} guests arrive each second, while a typo is released: guest.nmae")
    has_ended = asyncio.Event()
    publishing = asyncio.create_task(_publish_arrivals(demo, until=has_ended))
    try:
        failure = await demo.wait_for_pipeline(await demo.push(repository, "Add a typo"))
    finally:
        has_ended.set()
        arrivals = await publishing
    release = await _read_last_release(demo)
    if release["state"] != "rolled_back":
        raise StepError(f"expected a rollback, found the state {release['state']}: {failure or 'no error'}")
    demo.log(failure)
    await _expect_greetings(demo, arrivals)
    return f"all {arrivals.total():,} arrivals were greeted once and in order; no event was lost"


async def repair_wrong_row(demo: Demo) -> str:
    """Releases a version that miscounts without failing, rolls it back, and repairs its row from the release's export."""
    guest = f"ada{demo.suffix}"
    correct_code = ROOT / "examples" / EXAMPLE / "greeter.py"
    wrong_code = demo.shell.data_dir / f"{APPLICATION}{demo.suffix}" / "greeter.py"
    wrong_code.write_text(correct_code.read_text().replace("+ 1", "+ 100"))
    await _visit(demo, guest, expected_visits=[1])

    demo.log("the next version adds 100 for each visit; it never fails, so a canary would not find the bug")
    await demo.sixfold("release", short_path(wrong_code), "--name", APPLICATION, "--no-canary")
    (export,) = (await _read_last_release(demo))["exports"]
    if export["problem"]:
        raise StepError(f"expected an export before the release, found none: {export['problem']}")
    await _visit(demo, guest, expected_visits=[1, 101])

    await demo.sixfold("releases", "rollback", APPLICATION)
    demo.log("the row is still wrong; a repair replays the events since the export that the release has kept")
    repair = ("tables", "repair", greeter.greet.name, short_path(Path(export["path"])))
    report = await demo.sixfold("--app", short_path(correct_code), *repair, "--allow-side-effects", "--apply")
    corrections = [(row["key"], row["stored"], row["corrected"]) for row in report["rows"]]
    if corrections != [(guest, 101, 2)]:
        raise StepError(f"expected only a correction of {guest} from 101 to 2, found {corrections}")
    row = await demo.sixfold("tables", "get", greeter.greet.name, "visits", guest)
    if row["value"] != 2:
        raise StepError(f"expected 2 visits of {guest} after the repair, found {row['value']}")
    return f"the visits of {guest} were corrected from 101 to 2"


async def _visit(demo: Demo, guest: str, expected_visits: list[int]) -> None:
    """Publishes one arrival, and checks the counts in all greetings of `guest` so far."""
    async with open_bus(demo.shell.bus_url, data_dir=demo.shell.data_dir) as bus:
        await Publisher(bus, source="/demo").publish(greeter.GuestArrived(name=guest))
    visits: list[int] = []
    async with demo.subscribe(greeter.GuestGreeted) as greetings, deadline(f"a greeting for {guest}"):
        while len(visits) < len(expected_visits):
            greeting = await anext(greetings)
            if greeting.name == guest:
                visits.append(greeting.visit)
    demo.log(f"{guest} arrives: visit {visits[-1]}")
    if visits != expected_visits:
        raise StepError(f"expected the visits {expected_visits} of {guest}, found {visits}")


async def _read_last_release(demo: Demo) -> Any:
    return (await demo.shell.call("releases", "show", APPLICATION))["releases"][0]


async def _publish_arrivals(demo: Demo, until: asyncio.Event) -> Counter[str]:
    """Returns how often each guest has arrived."""
    arrivals = Counter[str]()
    names = itertools.cycle(f"guest-{number}{demo.suffix}" for number in range(GUESTS))
    async with open_bus(demo.shell.bus_url, data_dir=demo.shell.data_dir) as bus:
        publisher = Publisher(bus, source="/demo")
        while not until.is_set():
            name = next(names)
            await publisher.publish(greeter.GuestArrived(name=name))
            arrivals[name] += 1
            await CLOCK.sleep(1 / ARRIVALS_PER_S)
    return arrivals


async def _expect_greetings(demo: Demo, arrivals: Counter[str]) -> None:
    """Checks that the greetings of each guest count from 1 to the number of their arrivals."""
    visits = Counter[str]()
    async with demo.subscribe(greeter.GuestGreeted) as greetings, deadline("a greeting for each arrival"):
        while visits != arrivals:
            greeting = await anext(greetings)
            if greeting.name not in arrivals:  # of an earlier run on Kafka
                continue
            visits[greeting.name] += 1
            if greeting.visit != visits[greeting.name]:
                raise StepError(f"expected visit {visits[greeting.name]} of {greeting.name}, found {greeting.visit}")
