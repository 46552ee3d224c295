"""The values that steps take and return beside those of the program. Deployments change their types."""

from __future__ import annotations

import dataclasses
import datetime
import itertools
import zoneinfo
from typing import Any

from tests.models.workflows import programs

_REFERENCES = itertools.count(1)
ZONES = (datetime.UTC, datetime.timezone(datetime.timedelta(hours=2)), zoneinfo.ZoneInfo("Europe/Berlin"), None)


def _append_mark(order: Any) -> None:
    """A validator that changes a valid value."""
    order.path += "!"


def _define_order(*new_fields: Any) -> Any:
    fields = [("path", str), ("at", datetime.datetime), *new_fields]
    return dataclasses.make_dataclass("Order", fields, namespace={"__post_init__": _append_mark})


ORDERS = {
    "original": _define_order(),
    "new constant": _define_order(("note", str, "none")),
    "new factory": _define_order(("reference", int, dataclasses.field(default_factory=lambda: next(_REFERENCES)))),
}
"""The versions of the type that steps return. The body passes the first result to all later steps."""
TERMS = {currency: dataclasses.make_dataclass("Terms", [("currency", str, currency)]) for currency in ("EUR", "USD")}
"""The versions of a type that the body creates for each step."""


def compute_time(path: str) -> datetime.datetime:
    """Returns the time of the order that the step `path` returns. In Berlin, this hour is repeated."""
    return datetime.datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZONES[programs.mix(path) % len(ZONES)])


def describe(*values: Any) -> dict[str, str]:
    """Returns the fields of dataclasses as text. That of a time has its offset and its zone."""
    fields = {name: field for value in values if value is not None for name, field in vars(value).items()}
    return {name: format_time(field) if name == "at" else str(field) for name, field in fields.items()}


def format_time(time: datetime.datetime) -> str:
    return f"{time} {time.tzinfo}"
