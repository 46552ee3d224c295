"""`sixfold up` beyond loopback: the command line, git, git-lfs, builds and agents use TLS without configuration."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from examples.demo import system
from tests.conftest import missing
from tests.support import programs
from tests.support.checkout import Checkout
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import ProcessTree
from tests.system.test_push_to_deploy import sixfold


async def add_aws_calls(tree: ProcessTree, checkout: Checkout) -> None:
    """Makes the build and a deployment script call the gateway with boto3, each with its role."""
    call = f"{sys.executable} -c 'import boto3; boto3.client(\"sts\").get_caller_identity()'"
    policy = checkout.directory / "policy.json"
    policy.write_text(
        json.dumps({"Version": "2012-10-17", "Statement": {"Effect": "Allow", "Action": "*", "Resource": "*"}})
    )
    await sixfold(tree, "iam", "roles", "create", "builder", "--for-pipeline", "web", "--policy", str(policy))
    await sixfold(tree, "iam", "roles", "create", "server", "--for-instances", "--policy", str(policy))
    await sixfold(tree, "deploy", "instances", "associate-profile", "server", "i-1")
    pipeline_file = checkout.directory / "pipeline.yaml"
    script = checkout.directory / "scripts" / "validate.sh"
    pipeline = yaml.safe_load(pipeline_file.read_text()) | {"role": "builder"}
    pipeline["on"] = pipeline.pop(True)  # YAML 1.1 reads `on` as a boolean
    pipeline["stages"][0]["actions"][0]["commands"].append(call)
    pipeline_file.write_text(json.dumps(pipeline))
    script.write_text(script.read_text().replace("set -eu\n", f'set -eu\n[ "$INSTANCE_ID" != i-1 ] || {call}\n', 1))


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_a_push_is_deployed_over_tls(tmp_path: Path) -> None:
    if reason := programs.provide("git-lfs"):
        missing(reason)
    tree = ProcessTree(tmp_path / "data", only="git,pipeline,deploy", host="0.0.0.0")
    async with contextlib.AsyncExitStack() as stack:
        await tree.start()
        stack.push_async_callback(system.stop_deployed_services, tree.data_dir)
        stack.push_async_callback(tree.stop)
        url = (await sixfold(tree, "git", "create", "web"))["clone_url"]
        assert url.startswith("https://")
        checkout = await Checkout(tmp_path / "checkout").create()
        await sixfold(tree, "git", "setup", str(checkout.directory), "--remote", "web")
        await checkout.git("lfs", "install", "--local")
        await checkout.git("lfs", "track", "*.bin")
        (checkout.directory / "large.bin").write_bytes(bytes(100_000))
        await add_aws_calls(tree, checkout)
        commit = await checkout.commit("A large file, and calls with boto3")
        await checkout.push(tree.data_dir, "sixfold")
        execution = await sixfold(tree, "pipeline", "show", "web", "--commit", commit, "--follow")
        assert execution["status"] == "Succeeded", execution
        assert (await sixfold(tree, "status"))["functions"]
        assert await sixfold(tree, "pr", "list", "--repository", "web") == []

        plain = ["git", "ls-remote", url.replace("https:", "http:")]
        environment = {**os.environ, "GIT_TERMINAL_PROMPT": "0"}
        result = await asyncio.to_thread(subprocess.run, plain, env=environment, capture_output=True, text=True)
        assert "use https://" in result.stderr

        files = await sixfold(tree, "deploy", "instances", "register", "i-9")
        assert (await sixfold(tree, "tls", "ca"))["file"] == files["ca_file"]
        command = [sys.executable, "-m", "sixfold_functions.deploy.agent", "--instance", "i-9"]
        command += ["--gateway", url.removesuffix("/git/web"), "--directory", str(tmp_path / "agent")]
        command += ["--credential", files["credential"], "--public-key", files["public_key"]]
        for options, expected in (([], b"certificate is not trusted"), (["--ca-file", files["ca_file"]], b"ready\n")):
            agent = await asyncio.create_subprocess_exec(
                *command, *options, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
            )
            try:
                assert agent.stdout is not None
                async with asyncio.timeout(HANG_TIMEOUT_S):
                    await agent.stdout.readuntil(expected)
            finally:
                agent.kill()
                await agent.communicate()
