"""From `git push` to three instances: the whole system as `sixfold up` starts it, real git, real agents, real HTTP."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from tests.framework.cli.commands import Sixfold
from tests.support import leftovers
from tests.support.checkout import Checkout
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import ProcessTree
from tests.support.waiting import eventually

from sixfold.supervisor import control

INSTANCES = ("i-1", "i-2", "i-3")


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ProcessTree]:
    """`sixfold up`. When the test is over nothing of it runs any more."""
    tree = ProcessTree(tmp_path / "data")
    await tree.start()
    try:
        yield tree
    finally:
        code = await tree.stop()
    assert code == 0, tree.log[-2000:]
    await leftovers.wait_until_none_left(tree.data_dir)


async def sixfold(tree: ProcessTree, *args: str, code: int = 0) -> Any:
    """The JSON that a command prints; it must end with `code`."""
    result = await asyncio.to_thread(Sixfold(tree.data_dir).spawn, *args, "--json", timeout_s=90)
    assert result.returncode == code, f"{args}: {result.returncode}\n{result.stdout}\n{result.stderr}"
    return json.loads(result.stdout)


def get_revisions(tree: ProcessTree) -> dict[str, str]:
    """Which revision the web service on each instance says over HTTP that it is."""
    revisions = {}
    for instance in INSTANCES:
        state = tree.data_dir / "deploy" / "instances" / instance / "root" / "run" / "web.json"
        url = f"{json.loads(state.read_text())['url']}/version"
        revisions[instance] = httpx.get(url, trust_env=False, timeout=HANG_TIMEOUT_S).json()["revision"]
    return revisions


async def wait_for_rollback(tree: ProcessTree) -> None:
    """Waits until the rollback of the failed deployment has succeeded."""
    failed = next(
        deployment["deployment_id"]
        for deployment in await sixfold(tree, "deploy", "list")
        if deployment["status"] == "Failed"
    )

    async def has_succeeded() -> bool:
        newest = (await sixfold(tree, "deploy", "list"))[0]
        return (newest["creator"], newest["status"]) == (f"rollback:{failed}", "Succeeded")

    await eventually(has_succeeded, "the rollback has ended", 120)


async def list_running_agents(tree: ProcessTree) -> list[str]:
    status = await control.send_request(tree.data_dir, "status")
    return [
        process.name.removeprefix("deploy.agent.")
        for process in status.processes
        if process.name.startswith("deploy.agent.") and process.state == "running"
    ]


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_the_agents_start_at_the_first_use_and_then_with_the_system(tree: ProcessTree) -> None:
    assert await list_running_agents(tree) == []
    instances, fleets, group = await asyncio.gather(
        sixfold(tree, "deploy", "instances", "list"),
        sixfold(tree, "deploy", "fleets", "list"),
        sixfold(tree, "deploy", "groups", "create", "web", "all", "--fleet", "production"),
    )
    assert [row["instance"] for row in instances] == list(INSTANCES)
    assert sorted(fleets[0]["instances"]) == group["instances"] == list(INSTANCES)

    await sixfold(tree, "stop", "deploy.agent.i-3")
    await sixfold(tree, "deploy", "instances", "list")
    assert await list_running_agents(tree) == ["i-1", "i-2"]

    await tree.stop()
    await tree.start()
    assert await list_running_agents(tree) == list(INSTANCES)


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_a_push_is_built_and_deployed_and_a_bad_one_is_taken_back(tree: ProcessTree, tmp_path: Path) -> None:
    checkout = await Checkout(tmp_path / "checkout").create()
    url = (await sixfold(tree, "git", "create", "web"))["clone_url"]
    good = await checkout.git("rev-parse", "HEAD")
    await checkout.push(tree.data_dir, url)
    execution = await sixfold(tree, "pipeline", "show", "web", "--commit", good, "--follow")
    assert (execution["status"], execution["commit"]) == ("Succeeded", good)
    assert get_revisions(tree) == dict.fromkeys(INSTANCES, good)

    checkout.break_script("validate.sh", "i-2", 7)
    bad = await checkout.commit("No good on the second instance")
    await checkout.push(tree.data_dir, url)
    execution = await sixfold(tree, "pipeline", "show", "web", "--commit", bad, "--follow", code=1)
    assert execution["status"] == "Failed"
    assert "i-2: ValidateService failed: script scripts/validate.sh failed with exit code 7" in execution["reason"]
    await wait_for_rollback(tree)
    assert get_revisions(tree) == dict.fromkeys(INSTANCES, good)
