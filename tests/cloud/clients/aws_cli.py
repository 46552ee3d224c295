"""Runs shell commands with the real AWS CLI."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from bench.runtime import environments
from tests import conftest
from tests.cloud.clients import peers
from tests.cloud.clients.cases import REGION
from tests.support.pages import Page

from sixfold.network import credentials


def extract_session(page: Page) -> str:
    """The blocks of a page that start with `aws`."""
    return "".join(block.text for block in page.blocks if block.text.startswith("aws "))


def environment(url: str, region: str) -> dict[str, str]:
    """Variables with which AWS's clients call the gateway at `url`, and use no settings of the machine."""
    return {
        "AWS_ENDPOINT_URL": url,
        "AWS_EC2_METADATA_DISABLED": "true",
        **dict.fromkeys(("AWS_REGION", "AWS_DEFAULT_REGION"), region),
        **dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"), os.devnull),
        **dict.fromkeys(("NO_PROXY", "no_proxy"), "*"),
    }


def operator_environment(url: str, data_dir: Path) -> dict[str, str]:
    secret = credentials.read_token(credentials.bootstrap(data_dir))
    return {**environment(url, REGION), "AWS_ACCESS_KEY_ID": "bootstrap", "AWS_SECRET_ACCESS_KEY": secret}


def run(script: str, url: str, data_dir: Path, directory: Path) -> str:
    """Output of a script that must succeed. It runs in `directory`, as the operator of the gateway at `url`."""
    try:
        python = peers.ensure_python(peers.AWSCLI)
    except environments.InstallError as error:
        conftest.missing(str(error))
    program = directory / "bin" / "aws"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec "{python}" -m awscli "$@"\n')
    program.chmod(0o755)
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "GIT_"))}
    variables |= operator_environment(url, data_dir)
    variables |= {"PATH": f"{program.parent}:{variables['PATH']}", "GIT_TERMINAL_PROMPT": "0"}
    variables["GIT_CONFIG_GLOBAL"] = os.devnull
    completed = subprocess.run(["bash", "-ec", script], capture_output=True, text=True, env=variables, cwd=directory)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    return completed.stdout
