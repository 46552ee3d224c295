"""The place of an error in the user's code."""

from __future__ import annotations

import dataclasses
import io
from collections.abc import Callable
from typing import Any

import fastavro
import pytest

from sixfold import tracebacks
from sixfold_functions.serverless.sandboxed.checks import positions


@dataclasses.dataclass(frozen=True)
class Frozen:
    number: int


def fail_in_generated_code() -> None:
    Frozen(1).number = 2  # type: ignore[misc]


def fail_in_an_extension() -> None:
    fastavro.schemaless_writer(io.BytesIO(), "int", "text")


@pytest.mark.parametrize("fail", [fail_in_generated_code, fail_in_an_extension])
def test_code_without_a_source_file_is_not_the_users(fail: Callable[[], Any]) -> None:
    with pytest.raises((AttributeError, TypeError)) as raised:
        fail()
    assert tracebacks.locate_user_code(raised.value) == f"{__file__}:{fail.__code__.co_firstlineno + 1}"


def test_the_code_that_calls_a_released_function_is_not_the_users() -> None:
    with pytest.raises(AttributeError) as raised:
        positions.locate_function(None)  # type: ignore[arg-type]
    assert tracebacks.locate_user_code(raised.value).startswith(__file__)
