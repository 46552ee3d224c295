"""Reads what has become of records."""

import re

from sixfold.declaration.functions import AnyFunction
from sixfold.telemetry.outcome_counts import OutcomeCounts, count_outcomes
from sixfold.testing import Harness
from sixfold_events.types.system import ProcessMetricsReported


async def expect_dead_letter(harness: Harness, function: AnyFunction, pattern: str) -> None:
    """Waits until `harness` is idle. The error of the last dead letter of `function` must match `pattern`."""
    await harness.until_idle()
    *_, letter = await harness.dead_letters(function)
    assert re.search(pattern, letter.error_message), letter.error_message


def read_counts(harness: Harness, function: AnyFunction) -> OutcomeCounts:
    """Returns the counts that `sixfold status` would show for `function`."""
    counters = harness.worker(function).counters
    report = ProcessMetricsReported(
        process="test",
        pid=0,
        started_at_ms=0,
        reported_at_ms=0,
        functions=[counters.report()],
        counts=counters.report_counts(),
    )
    return count_outcomes(function.name, [report])
