"""Calls to KMS, IAM and STS have the responses that AWS gives."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from tests.cloud.clients.cases import Account, cases, run
from tests.framework.cli.commands import Sixfold
from tests.support.tree import run_detached


@pytest.fixture(scope="module")
def account(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Account]:
    """One system for all cases."""
    with run_detached(Sixfold(tmp_path_factory.mktemp("aws")), "--only", "kms,iam") as sixfold:
        url = json.loads((sixfold.data_dir / "system.json").read_text())["gateway_url"]
        yield Account(url, (sixfold.data_dir / "credentials" / "bootstrap.token").read_text().strip())


@pytest.mark.parametrize("case", [*cases("kms"), *cases("kms-rules"), *cases("iam"), *cases("iam-rules")])
def test_responses_match_those_of_aws(case: dict[str, Any], account: Account) -> None:
    """Step by step."""
    run(case, account)
