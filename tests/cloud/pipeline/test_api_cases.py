"""CodePipeline's API gives the responses that AWS gives."""

from __future__ import annotations

from typing import Any

import pytest
from tests.cloud.clients import cases
from tests.cloud.pipeline.cloud import Cloud

from sixfold_functions.pipeline.api import jobs


@pytest.mark.parametrize(
    "case", [*cases.cases("codepipeline"), *cases.cases("codepipeline-calls"), *cases.cases("codepipeline-rules")]
)
def test_responses_match_those_of_aws(case: dict[str, Any], cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    """Step by step. One case waits until a job is handed out again."""
    monkeypatch.setattr(jobs, "REDELIVERY_S", 0.3)
    cases.run(case, cloud.account)
