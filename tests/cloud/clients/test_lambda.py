"""The AWS CLI and OpenTofu manage Lambda functions in a whole system."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cloud.clients import aws_cli
from tests.cloud.serverless import systems
from tests.cloud.serverless.lambda_cloud import pack
from tests.framework.cli.commands import Sixfold
from tests.support.pages import Page
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold.bus import TopicSpec
from sixfold.files import system_file
from sixfold_functions.aws_lambda.api import RUNTIME
from sixfold_functions.serverless.api.hosted_function import ARCHITECTURE

GUIDE = Page(Path(__file__).parents[3] / "docs" / "guides" / "aws-lambda.md")
pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]  # the first run installs the clients


@pytest.fixture
def system(tmp_path: Path) -> Iterator[Sixfold]:
    with systems.run_serverless(tmp_path) as sixfold:
        sixfold.create_topics(TopicSpec(name="orders", partitions=1))
        yield sixfold


def get_url(system: Sixfold) -> str:
    url = system_file.read_gateway_url(system.data_dir)
    assert url is not None
    return url


def wait_for_batch(system: Sixfold, text: str) -> None:
    system.run_ok("publish", "--topic", "orders", "--key", "ada", "--data", "{}")
    eventually_sync(lambda: text in system.run("logs", "invoked.orders").stdout, f"the handler has logged {text}")


def test_the_commands_of_the_guide_work(system: Sixfold, tmp_path: Path) -> None:
    (tmp_path / "orders.zip").write_bytes(pack())
    session = aws_cli.extract_session(GUIDE)
    output = aws_cli.run(session.replace("python3.15", RUNTIME), get_url(system), system.data_dir, tmp_path)
    assert '"ExecutedVersion": "1"' in output
    assert json.loads((tmp_path / "result.json").read_text())["color"] == "blue"
    wait_for_batch(system, "batch one [0]")


def test_opentofu_applies_updates_and_destroys_a_function(terraform: Path, system: Sixfold, tmp_path: Path) -> None:
    directory = tmp_path / "terraform"
    shutil.copytree(Path(__file__).parent / "terraform" / "lambda", directory)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    environment |= aws_cli.operator_environment(get_url(system), system.data_dir)
    environment["TF_VAR_runtime"] = "python3.14"  # the newest that this provider accepts, also for a system on 3.15
    environment |= {"TF_VAR_architecture": ARCHITECTURE, "TF_VAR_servers": "embedded:0"}

    def tofu(command: str, *options: str) -> None:
        args = [str(terraform / "bin" / "tofu"), command, "-no-color", *options]
        completed = subprocess.run(
            args, capture_output=True, text=True, env=environment, cwd=directory, timeout=10 * HANG_TIMEOUT_S
        )
        assert completed.returncode == 0, completed.stdout[-5000:] + completed.stderr

    tofu("init", f"-plugin-dir={terraform / 'plugins'}")
    for offset, (label, weight) in enumerate((("one", "0"), ("two", "1"))):
        (directory / "orders.zip").write_bytes(pack(label))
        environment["TF_VAR_canary_weight"] = weight
        tofu("apply", "-auto-approve")
        tofu("plan", "-detailed-exitcode")  # 2 if it would change something
        wait_for_batch(system, f"batch {label} [{offset}]")
    tofu("destroy", "-auto-approve")
    script = "aws lambda list-functions --query 'Functions[?Role]'; aws lambda list-event-source-mappings --output text"
    assert aws_cli.run(script, get_url(system), system.data_dir, tmp_path).strip() == "[]"
