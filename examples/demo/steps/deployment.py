"""Takes the web service of examples/05 from `git push` to three instances behind a load balancer."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections import Counter

import httpx
from examples.demo.context import ROOT, Demo, SkipError
from examples.demo.system import CLOCK, StepError, deadline

from sixfold_functions.shared.programs import sandbox

SERVICE = ROOT / "examples" / "05-web-service"
INSTANCES = ("i-1", "i-2", "i-3")
BALANCER = "web"
CLIENTS = 4


async def push(demo: Demo) -> str:
    """Creates a repository with the web service and pipeline.yaml, and pushes it."""
    shutil.copytree(SERVICE, demo.shell.repository, ignore=shutil.ignore_patterns(".git"))
    await demo.create_repository(demo.shell.repository)
    demo.commit = await demo.push(demo.shell.repository, "Add a web service and its pipeline")
    return f"main is at {demo.commit[:12]}"


async def run_pipeline(demo: Demo) -> str:
    """Follows the pipeline that the push has started, and asks each instance for its revision."""
    # Without a sandbox, root runs a build as another user, who cannot read a Python in root's home directory.
    if (
        os.geteuid() == 0
        and sandbox.unavailable_reason()
        and not shutil.which("python3", path="/usr/local/bin:/usr/bin:/bin")
    ):
        raise SkipError("the build needs a sandbox or a system-wide Python; install the package bubblewrap or python3")
    if failure := await demo.wait_for_pipeline(demo.commit):
        raise StepError(f"the pipeline failed: {failure}")
    for instance in INSTANCES:
        revision = await _revision_on(demo, instance)
        if revision != demo.commit:
            raise StepError(f"expected revision {demo.commit} on {instance}, found {revision}")
    return f"revision {demo.commit[:12]} responds on {', '.join(INSTANCES)}"


async def _revision_on(demo: Demo, instance: str) -> str:
    state_file = demo.shell.data_dir / "deploy" / "instances" / instance / "root" / "run" / "web.json"
    try:
        url = json.loads(state_file.read_text())["url"]
        async with httpx.AsyncClient(timeout=10, trust_env=False) as client:
            return await _get_revision(client, url)
    except (OSError, ValueError, httpx.HTTPError) as error:
        raise StepError(f"the web service on {instance} does not respond ({error}); see {state_file.parent}") from None


async def _get_revision(client: httpx.AsyncClient, url: str) -> str:
    response = await client.get(f"{url}/version")
    response.raise_for_status()
    return str(response.json()["revision"])


async def release(demo: Demo) -> str:
    """Releases a second revision behind HAProxy while clients send requests. No request may fail."""
    await demo.require_program("haproxy")
    url = await _start_balancer(demo)
    directory = demo.shell.repository
    revision = f"{demo.commit[:12]}-2"
    (directory / "REVISION").write_text(revision)
    demo.log(f"{CLIENTS} clients send requests to {url}, while {revision} is released to one instance at a time")
    results = Counter[str]()
    released = asyncio.Event()
    clients = asyncio.gather(*(_send_requests(url, results, until=released) for _ in range(CLIENTS)))
    try:
        await demo.shell.call(
            *("deploy", "create", "--application", "web-service", "--group", "production"),
            *("--directory", str(directory), "--revision", revision),
        )
    finally:
        released.set()
        await clients
    if set(results) != {demo.commit, revision}:
        raise StepError(f"expected only responses of the old and the new revision, found {dict(results)}")
    return f"{results.total():,} requests during the release, none failed"


async def _start_balancer(demo: Demo) -> str:
    """Puts HAProxy in front of the instances. Returns its URL when all of them are healthy."""
    if not demo.suffix or not await demo.shell.call("deploy", "balancers", "list"):  # Kafka may have an earlier run's
        await demo.sixfold(
            *("deploy", "balancers", "create", BALANCER, "--port", "0", "--fleet", "production"),
            *("--instance-port", "8480", "--health-path", "/health"),
        )
    await demo.sixfold("deploy", "groups", "create", "web-service", "production", "--balancer", BALANCER)
    async with deadline("all instances to be UP in HAProxy"):
        while True:
            balancer = await demo.shell.call("deploy", "balancers", "show", BALANCER)
            statuses = [server["status"] for server in balancer["servers"].values()]
            if statuses == ["UP"] * len(INSTANCES):
                return str(balancer["url"])
            await demo.pause()


async def _send_requests(url: str, results: Counter[str], *, until: asyncio.Event) -> None:
    """Counts the responses by revision, and the errors by type."""
    async with httpx.AsyncClient(timeout=30, trust_env=False) as client:
        while not until.is_set():
            try:
                result = await _get_revision(client, url)
            except httpx.HTTPError as error:
                result = type(error).__name__
            results[result] += 1
            await CLOCK.sleep(0.01)
