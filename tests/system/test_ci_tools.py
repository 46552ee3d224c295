"""Other tools with a running system: a real Gitea instead of GitHub, and the example for CI tools."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from bench.deploy.system import System, running
from bench.git import gitea, sides
from bench.volume.etcd import free_ports
from tests.support.pages import ROOT, Page
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.asyncio(loop_scope="module")]
EXAMPLE = ROOT / "examples" / "10-ci-tools"
PIPELINE = """\
version: 1
on: {branches: [main], pull_requests: {}}
stages: [{name: build, actions: [{name: build, category: Build, commands: [test ! -e broken]}]}]
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system() -> AsyncIterator[System]:
    async with running() as started:
        yield started


@pytest.mark.long
async def test_pushes_and_pull_requests_at_gitea_start_pipelines_and_get_their_statuses(
    system: System, tmp_path: Path
) -> None:
    """Gitea sends GitHub's webhooks and has GitHub's API for statuses. The repository is private."""
    async with gitea.running(tmp_path / "gitea") as host:
        working_copy = await sides.create_working_copy(host, "web")
        api = f"/repos/{gitea.USER}/web"
        await host.call("PATCH", api, private=True)
        (tmp_path / "token.txt").write_text(host.token + "\n")
        options = ("--token-file", str(tmp_path / "token.txt"), "--url", host.url, "--api-url", f"{host.url}/api/v1")
        connection = await system.run("pipeline", "connections", "create", "github", f"{gitea.USER}/web", *options)
        config = {"url": connection["webhook_url"], "secret": connection.pop("webhook_secret"), "content_type": "json"}
        assert await system.run("pipeline", "connections", "list") == [connection]
        await host.call(
            "POST", f"{api}/hooks", type="gitea", active=True, config=config, events=["push", "pull_request"]
        )

        async def wait_for_status(commit: str, state: str, *other_contexts: str) -> None:
            expected = dict.fromkeys(("pipeline/web", *other_contexts), state)

            async def has_status() -> bool:
                statuses = (await host.call("GET", f"{api}/commits/{commit}/status"))["statuses"] or []
                return {status["context"]: status["status"] for status in statuses} == expected

            await eventually(has_status, f"Gitea shows {state} for {commit}", 120)

        first = await working_copy.commit({"pipeline.yaml": PIPELINE})
        await working_copy.push()
        await wait_for_status(first, "success")
        broken = await working_copy.commit({"broken": ""})
        await working_copy.push("feature")
        await host.call("POST", f"{api}/pulls", title="A feature", head="feature", base="main")
        await wait_for_status(broken, "failure", "pipeline/web/into/main")
        (working_copy.directory / "broken").unlink()
        fixed = await working_copy.commit()
        await working_copy.push("feature")
        await wait_for_status(fixed, "success", "pipeline/web/into/main")
    assert await system.run("pipeline", "connections", "delete", "web") == connection
    assert await system.run("pipeline", "connections", "list") == []


async def test_the_example_takes_a_push_through_travis_jenkins_and_teamcity(system: System, tmp_path: Path) -> None:
    """The commands are those of its README."""
    directory = shutil.copytree(EXAMPLE, tmp_path / "example")
    variables, prepare, tools, push = (block.text for block in Page(EXAMPLE / "README.md").blocks)
    for documented, real in (("../../.sixfold", system.data_dir), ("6480", system.port), ("8800", free_ports(1)[0])):
        variables = variables.replace(documented, str(real))
    (tmp_path / ".gitconfig").write_text("[user]\nname = Ada\nemail = ada@example.org\n")
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}

    def shell(script: str, stack: contextlib.ExitStack, output: int | None = None) -> subprocess.Popen[str]:
        command = ["bash", "-euc", variables + script]
        process = stack.enter_context(
            subprocess.Popen(command, cwd=directory, env=environment, stdout=output, text=True)
        )
        stack.callback(process.terminate)
        return process

    with contextlib.ExitStack() as stack:
        assert await asyncio.to_thread(shell(prepare, stack).wait) == 0
        for line in tools.splitlines():
            shell(f"exec {line}", stack)
        pushing = shell(push, stack, subprocess.PIPE)
        output, _ = await asyncio.to_thread(pushing.communicate)
    assert pushing.returncode == 0, output
    assert [
        text for text in ("built ", "1 test passed", "ci/travis", "index.html is there") if text not in output
    ] == []
