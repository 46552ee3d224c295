"""Good and broken releases of a function with a table and of a workflow, under load, while pods are killed."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import random
import statistics
import time
from collections import Counter, deque
from typing import NamedTuple

from tests.cloud.kubernetes.clusters import Cluster
from tests.cloud.kubernetes.images import CommandError
from tests.support.waiting import eventually

from bench.kubernetes import bank, checker, installation, traffic
from bench.kubernetes.checker import Verdict
from bench.kubernetes.installation import TIMEOUT_S, Installation
from bench.kubernetes.traffic import Traffic
from bench.runtime.outcome import Outcome
from bench.serverless import ledger_checker
from bench.serverless.releases import DRAIN_TIMEOUT_S
from sixfold_functions.serverless import catalog, client
from sixfold_functions.serverless.model import Release, ReleaseState

VIOLATIONS = ("lost", "out_of_order", "wrong_totals", "bad_promoted", "good_rolled_back")
GOOD_RELEASES = 10
DEFECTS = ("permanent errors", "crashes", "step fails", "hangs", "resource does not open")
OUTAGES = ("Secret is missing", "container crashes", "worker crashes")
"""Of the live version, before a good release."""
TARGETS = ("canary", "live") * 4 + ("controller",) * 2
FUNCTION_NAMES = ("book", "pay")
CANARY_S = 5
"""Also for broken versions."""
KILL_DELAY_S_MAX = 10.0
"""From the end of the checks. It is about the start of a pod and a canary."""


class Kill(NamedTuple):
    target: str
    delay_s: float


class Step(NamedTuple):
    """One release."""

    defect: str
    """Empty if the version works."""
    kill: Kill | None
    outage: str = ""


def plan_steps(share: float, rng: random.Random) -> list[Step]:
    """Returns `share` of the releases and of the kills, in a random order."""
    defects = [""] * max(1, round(GOOD_RELEASES * share)) + rng.sample(DEFECTS, max(1, round(len(DEFECTS) * share)))
    targets = rng.sample(TARGETS, max(1, round(len(TARGETS) * share)))
    kills: list[Kill | None] = [Kill(target, rng.uniform(0, KILL_DELAY_S_MAX)) for target in targets]
    kills += [None] * (len(defects) - len(kills))
    rng.shuffle(defects)
    rng.shuffle(kills)
    steps = list(map(Step, defects, kills, strict=True))
    good = [index for index, step in enumerate(steps) if not step.defect]
    count = max(1, round(len(OUTAGES) * share))
    for index, outage in zip(rng.sample(good, count), rng.sample(OUTAGES, count), strict=True):
        steps[index] = steps[index]._replace(outage=outage)
    return steps


async def _create_template(system: Installation, version: int) -> str:
    """Returns the option for a pod template. Each version has a Secret of its own, by which it can be broken later."""
    await system.kubectl("create", "secret", "generic", f"version-{version}")
    container = {
        "envFrom": [{"secretRef": {"name": f"version-{version}"}}],
        "command": ["sh", "-c", 'test "$OUTAGE" != "container crashes" && exec "$@"', "wrapper"],
    }
    path = system.process.data_dir / "pod.yaml"
    path.write_text(json.dumps({"spec": {"containers": [container]}}))
    return f"--pod-template={path}"


class _Run:
    """Releases versions and kills pods, and remembers what it did."""

    def __init__(self, system: Installation, rng: random.Random) -> None:
        self.verdicts: list[Verdict] = []
        self.durations_s: list[float] = []
        self.reasons: list[str] = []
        self.kills: Counter[str] = Counter()
        self.due_kills: deque[Kill] = deque()
        """A kill waits for the next release if its own has ended too soon."""
        self._system = system
        self._rng = rng
        self._versions = itertools.count(2)
        self.outages: list[str] = []

    async def release(self, step: Step) -> None:
        version = next(self._versions)
        broken = "book" if step.defect == "permanent errors" else ""
        image = await self._system.push(bank, version, broken=broken, defect=step.defect)
        template = await _create_template(self._system, version)
        if step.outage:
            await self._break_live_version(step.outage)
        if step.kill:
            self.due_kills.append(step.kill)
        started_s = time.time()
        async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as tasks:
            started = await self._system.start_release(image, template, "--canary", f"{CANARY_S}s")
            killing = tasks.create_task(self._kill_during(started.id))
            release = await self._follow(started.id)
            ended_s = time.time()
        self.verdicts.append(Verdict(version, bool(step.defect), release.state is ReleaseState.RELEASED, ended_s))
        self.durations_s.append(ended_s - started_s)
        if release.has_failed:
            self.reasons.append(f"{step.defect or 'works'}: {release.state}: {release.reason}")
        columns = f"{step.defect or 'works':22} {killing.result() or '-':26} {ended_s - started_s:3.0f} s"
        print(f"{columns}  {client.summarize(release)}", flush=True)

    async def _break_live_version(self, outage: str) -> None:
        """Returns when the controller reports the outage."""
        system = self._system
        version = max((verdict.version for verdict in self.verdicts if verdict.is_released), default=1)
        await system.kubectl("delete", "secret", f"version-{version}")
        if outage != "Secret is missing":
            await system.kubectl("create", "secret", "generic", f"version-{version}", f"--from-literal=OUTAGE={outage}")
        await system.kubectl("delete", "pods", f"--selector={installation.FUNCTIONS}")

        async def find_problem() -> str:
            status = (await catalog.STATUS.read(system.process))[catalog.FUNCTIONS]["book"]
            return "" if any(worker.lacks_room for worker in status.workers) else status.problem

        self.outages.append(await eventually(find_problem, "the outage", TIMEOUT_S, every_s=0.2))
        print(f"outage: {self.outages[-1]}", flush=True)

    async def _follow(self, release_id: str) -> Release:
        """Prints each new state and check, and returns the last state."""
        printed = None
        async for release in client.follow(self._system.process, release_id):
            if (progress := (release.state, release.canary_function, len(release.checks))) != printed:
                printed = progress
                elapsed_s = time.time() - release.started_at_ms / 1000
                print(
                    f"  {elapsed_s:3.0f} s  {release.state} {release.canary_function}, after {len(release.checks)} checks",
                    flush=True,
                )
        return release

    async def _kill_during(self, release_id: str) -> str:
        """Carries out the next due kill, unless the release ends first. Returns what it has killed, and when."""
        checked_s = None
        while self.due_kills:
            release = await client.read_release(self._system.process, release_id)
            if release is not None and release.finished_at_ms is not None:
                break
            if release is not None and release.state is not ReleaseState.CHECKING:
                checked_s = checked_s or time.monotonic()
                target, delay_s = self.due_kills[0]
                is_due = time.monotonic() >= checked_s + delay_s or release.state is not ReleaseState.CANARY
                if is_due and await self._kill(target, release):
                    self.due_kills.popleft()
                    self.kills[target] += 1
                    return f"{target} ({release.state})"
            await asyncio.sleep(0.25)
        return ""

    async def _kill(self, target: str, release: Release) -> bool:
        """Returns False if the target has no running pod."""
        selector = {
            "controller": installation.CONTROLLER,
            "canary": f"sixfold/version={release.number}",
            "live": f"sixfold/version={release.previous_number}",
        }[target]
        if pods := await self._system.list_pods(selector, is_running=True):
            with contextlib.suppress(CommandError):  # it has just ended
                await self._system.kill_pod(self._rng.choice(pods))
                return True
        return False


async def measure(cluster: Cluster, share: float, seed: int) -> Outcome:
    """Returns the violations."""
    rng = random.Random(seed)
    steps = plan_steps(share, rng)
    async with installation.install(cluster) as system:
        await system.release_first(bank, await _create_template(system, 1))
        run = _Run(system, rng)
        async with traffic.publish(system, seed, has_transfers=True) as load:
            for step in steps:
                await run.release(step)
                await _wait_for_takeover(run.verdicts[-1], load)
            while run.due_kills:
                await run.release(Step("", None))
                await _wait_for_takeover(run.verdicts[-1], load)
            await load.catch_up()
    return _check(run, load)


async def _wait_for_takeover(verdict: Verdict, load: Traffic) -> None:
    """Gives a released version the time to show itself in each partition. The checker counts one that does not."""

    def has_taken_over() -> bool:
        results = [event for event, _ in load.received if event.version == verdict.version]
        return checker.has_all_partitions(results, FUNCTION_NAMES)

    if verdict.is_released:
        with contextlib.suppress(AssertionError):
            await eventually(has_taken_over, "the takeover", DRAIN_TIMEOUT_S, every_s=0.5)


def _check(run: _Run, load: Traffic) -> Outcome:
    booked = load.list_results(lambda result: result.function == "book")
    paid = load.list_results(lambda result: result.function == "pay")
    by_function = {
        "book": ledger_checker.count_violations(load.entries, booked, ()),
        "pay": ledger_checker.count_violations(load.transfers, paid, ()),
    }
    violations = checker.count_wrong_verdicts(run.verdicts, [event for event, _ in load.received], FUNCTION_NAMES)
    violations = sum(by_function.values(), violations)
    pauses = ledger_checker.list_pauses(load.entries, booked, ())
    details = {
        "events": len(load.entries),
        "runs": len(load.transfers),
        "good": sum(not verdict.is_broken for verdict in run.verdicts),
        "broken": sum(verdict.is_broken for verdict in run.verdicts),
        "kills": dict(run.kills),
        "median_release_s": round(statistics.median(run.durations_s), 1),
        "longest_pause_with_faults_s": round(max((pause.duration_s for pause in pauses), default=0.0), 1),
        "violations": {name: dict(+counts) for name, counts in by_function.items()},
        "outages": run.outages,
        "reasons": run.reasons,
    }
    return Outcome({name: violations[name] for name in VIOLATIONS}, details={"releases": details})
