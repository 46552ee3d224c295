"""Releases the function of examples/09 by a push. Then pushes a broken version, which its canary rolls back."""

from __future__ import annotations

import asyncio
import importlib
import itertools
import shutil
from collections import Counter
from typing import Any

from examples.demo.context import ROOT, Demo
from examples.demo.system import CLOCK, StepError, deadline

from sixfold.bus import open_bus
from sixfold.publisher import Publisher

EXAMPLE = "09-released-function"
APPLICATION = "greeter"
GUESTS = 30
ARRIVALS_PER_S = 50

greeter = importlib.import_module(f"examples.{EXAMPLE}.greeter")


async def push_function(demo: Demo) -> str:
    """Creates a repository with the function and its pipeline.yaml, and pushes it."""
    repository = demo.shell.data_dir / f"{APPLICATION}{demo.suffix}"
    shutil.copytree(ROOT / "examples" / EXAMPLE, repository, ignore=shutil.ignore_patterns("__pycache__"))
    await demo.create_repository(repository)
    failure = await demo.wait_for_pipeline(await demo.push(repository, "Greet each guest"))
    if failure:
        raise StepError(f"the pipeline failed: {failure}")
    release = await _read_last_release(demo)
    return f"the system runs version {release['number']} of {APPLICATION}"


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
