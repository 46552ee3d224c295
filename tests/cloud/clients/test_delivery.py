"""OpenTofu manages the resources of a delivery, written as for AWS."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cloud.clients import aws_cli
from tests.cloud.deploy.local_system import hooks, write_files
from tests.cloud.git.cloud import running_cloud
from tests.cloud.git.git_client import Git
from tests.cloud.pipeline.cloud import Cloud
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold_functions.pipeline.capability import capability as pipelines


@pytest.fixture
def delivery(tmp_path: Path) -> Iterator[Cloud]:
    with running_cloud(Cloud, tmp_path / "data", pipelines) as running:
        yield running


async def push(git: Git, url: str, files: dict[str, str]) -> None:
    directory = write_files(await git.create_working_copy("shop", url), files)
    await git("add", "--all", cwd=directory)
    await git.commit(directory, "README", "shop")
    await git("push", "--quiet", "origin", "HEAD:main", cwd=directory)


@pytest.mark.slow
@pytest.mark.timeout(900)  # the first time on a machine, it installs OpenTofu
def test_opentofu_applies_runs_and_destroys_a_pipeline(terraform: Path, delivery: Cloud, tmp_path: Path) -> None:
    """Its provider calls CloudWatch in CBOR, and builds the ARNs in the role's policy from its own region."""
    system = delivery.system
    directory = tmp_path / "terraform"
    shutil.copytree(Path(__file__).parent / "terraform" / "delivery", directory)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    environment |= aws_cli.operator_environment(system.url, system.data_dir)

    def tofu(command: str, *options: str) -> str:
        args = [str(terraform / "bin" / "tofu"), command, "-no-color", *options]
        completed = subprocess.run(
            args, capture_output=True, text=True, env=environment, cwd=directory, timeout=10 * HANG_TIMEOUT_S
        )
        assert completed.returncode == 0, completed.stdout[-5000:] + completed.stderr
        return completed.stdout

    delivery.loop.call(system.start_agent, "i-1", "shop")
    tofu("init", f"-plugin-dir={terraform / 'plugins'}")
    tofu("apply", "-auto-approve")
    tofu("plan", "-detailed-exitcode")  # 2 if it would change something
    delivery.wait_for_end("release")  # the first execution finds no branch
    git = Git(tmp_path, system.data_dir)
    delivery.loop.call(push, git, tofu("output", "-raw", "clone_url"), hooks(AfterInstall="true"))
    assert delivery.wait_for_end("release", 2)["status"] == "Succeeded", delivery.runs("release")
    [deployment_id] = delivery.api.list_deployments(applicationName="shop", deploymentGroupName="production")[
        "deployments"
    ]
    delivery.wait_for_status(deployment_id, "Succeeded")
    tofu("destroy", "-auto-approve")
    assert not delivery.git.list_repositories()["repositories"]
    assert not delivery.pipelines.list_pipelines()["pipelines"]
    assert not delivery.api.list_applications()["applications"]
    assert not delivery.cloudwatch.describe_alarms()["MetricAlarms"]
