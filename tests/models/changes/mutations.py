"""Faults that are planted in the check of changes on purpose. The model must find each of them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any
from unittest import mock


async def _keep_metadata(*arguments: Any, metadata: str, **options: Any) -> str:
    return metadata


MUTATIONS: dict[str, Callable[[], contextlib.AbstractContextManager[object]]] = {
    "frontier-not-converted": lambda: mock.patch("sixfold.worker.takeover.progress_conversion.convert", _keep_metadata),
    "list-ignored-by-time": lambda: mock.patch(
        "sixfold.worker.event_time.partition.TimeOrderedPartition._is_listed", return_value=False
    ),
    "renamed-field-accepted": lambda: mock.patch("sixfold.state.row_types.RowCheck._check_dropped"),
    "key-by-unchecked": lambda: mock.patch(
        "sixfold.worker.takeover.declaration_check.check_key_by", mock.AsyncMock(return_value=set())
    ),
}
