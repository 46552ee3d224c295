"""Assertions about dead letters."""

import re

from sixfold.declaration.functions import AnyFunction
from sixfold.testing import Harness


async def expect_dead_letter(harness: Harness, function: AnyFunction, pattern: str) -> None:
    """Waits until `harness` is idle. The error of the last dead letter of `function` must match `pattern`."""
    await harness.until_idle()
    *_, letter = await harness.dead_letters(function)
    assert re.search(pattern, letter.error_message), letter.error_message
