"""A function with an inbox gets another name, or `key_by=`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tests.framework.sql.bank import Bank, Deposited

from sixfold import Context, errors, function
from sixfold.declaration.functions import AnyFunction
from sixfold.publisher import Publisher
from sixfold.testing import Harness

pytestmark = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
KEY_BY: dict[str, Any] = {"key_by": {Deposited: "account"}}


def declare(bank: Bank, name: str, **options: Any) -> AnyFunction:
    def book(event: Deposited, ctx: Context, connection: Any) -> None:
        bank.book(connection, event)

    return function(name=name, resources=[bank.opener], **options)(bank.inbox.transactional(book))


async def run(directory: Path, *functions: AnyFunction, source: str = "") -> None:
    """With `source`, it publishes an event, always with the same id."""
    async with Harness(*functions, events=[Deposited], data_dir=directory / "data") as harness:
        if source:
            publisher = Publisher(harness.bus, source=source, clock=harness.clock)
            await publisher.publish(Deposited(account="ada", number=1), event_id="d-1")
        await harness.until_idle()


@pytest.mark.parametrize(("old", "new"), [({}, {}), ({}, KEY_BY), (KEY_BY, {}), ({}, {"on": "bank.*"})])
async def test_a_renamed_function_stops_until_it_has_a_start(bank: Bank, tmp_path: Path, old: Any, new: Any) -> None:
    await run(tmp_path, declare(bank, "old", **old), source="/cli")
    for _ in range(2):
        with pytest.raises(errors.DeclarationError, match=r"new: .* bank\.deposits that old has handled"):
            await run(tmp_path, declare(bank, "new", **new))
    await run(tmp_path, declare(bank, "new", start="latest", **new))
    assert bank.read_numbers() == [1]


async def test_an_explicit_start_repeats_events(bank: Bank, tmp_path: Path) -> None:
    await run(tmp_path, declare(bank, "old"), source="/cli")
    await run(tmp_path, declare(bank, "new", start="earliest"))
    assert bank.read_numbers() == [1, 1]


async def test_other_functions_need_no_option(bank: Bank, tmp_path: Path) -> None:
    """One has started before the event, and one is added beside the function that has handled it."""
    early, first, second = (declare(bank, name) for name in ("early", "first", "second"))
    await run(tmp_path, early)
    await run(tmp_path, first, source="/cli")
    await run(tmp_path, first, second)
    await run(tmp_path, early)
    assert bank.read_numbers() == [1, 1, 1]


async def test_a_new_key_by_stops_the_function(bank: Bank, tmp_path: Path) -> None:
    await run(tmp_path, declare(bank, "book"), source="/cli")
    with pytest.raises(errors.DeclarationError, match="now has key_by="):
        await run(tmp_path, declare(bank, "book", **KEY_BY))


@pytest.mark.parametrize("sources", [("/partner", "/partner"), ("/cli", "/apps/repair")])
@pytest.mark.parametrize("field", ["account", "number"])
async def test_events_stay_known_where_a_new_key_by_is_accepted(
    bank: Bank, tmp_path: Path, sources: Any, field: str
) -> None:
    """That is without offsets, as here, or after `sixfold grow`."""
    await run(tmp_path / "old", declare(bank, "book"), source=sources[0])
    await run(tmp_path / "new", declare(bank, "book", key_by={Deposited: field}), source=sources[1])
    assert bank.read_numbers() == [1]
