"""The commands of the page on repairs make a whole application right. `make bench NAME=repair` has more customers."""

from __future__ import annotations

from pathlib import Path

import pytest
from bench.repair import application
from tests.conftest import require
from tests.support import naming

from sixfold.bus.base import Bus

pytestmark = [pytest.mark.integrity, pytest.mark.slow]


@pytest.mark.timeout(600)
async def test_each_function_and_workflow_is_right_after_the_commands_of_the_page(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    require("jq")
    prefix = f"{names('shop')}-"
    report = await application.measure(bus, tmp_path, customers=5, bug_days=5, prefix=prefix)
    assert report.has_passed, report
    assert report.consumers == {
        "day.total": [f"{prefix}revenue"],
        "reward.earned": [f"the workflow {prefix}voucher", f"{prefix}credit"],
    }
