"""A change of keys sees all earlier ones, and reads only those that the key store may lack."""

from __future__ import annotations

import asyncio

from hypothesis import example, given
from hypothesis import strategies as st
from tests.support.examples import examples

from sixfold import Context, TableSpec, function
from sixfold.testing import Harness
from sixfold_events import Event
from sixfold_events.types.kms import AliasChanged
from sixfold_functions.kms.keys.key_store import KeyStore
from sixfold_functions.kms.serve import uncommitted_changes

STEPS = st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from(["", "one", "two"]), st.integers(0, 2)), max_size=12)
"""Each step has an alias, its new key (none deletes it), and the number of changes that the store reads before."""


class Step(Event, key="partition"):
    partition: str
    alias: str
    key_id: str
    read_count: int


async def run(steps: list[tuple[str, str, int]]) -> list[int]:
    """Checks the state that each step sees. Returns the number of changes that it has read from the table."""
    complete = KeyStore()
    store = KeyStore()
    unread: list[AliasChanged] = []
    counts = []
    differences = []

    @function(on=Step, tables=TableSpec(uncommitted_changes.STATE, shared=True))
    async def serve(step: Step, ctx: Context) -> None:
        for change in unread[: step.read_count]:
            store.apply(change)
        del unread[: step.read_count]
        recent = await uncommitted_changes.list_changes(ctx, store)
        counts.append(len(recent))
        differences.append(store.with_events(recent).get_region("local") != complete.get_region("local"))
        change = AliasChanged(entry=step.alias, alias=step.alias, key_id=step.key_id, changed_at_ms=0, created_at_ms=0)
        uncommitted_changes.add([change], recent, ctx)
        complete.apply(change)
        unread.append(change)

    async with Harness(serve) as harness:
        for alias, key_id, read_count in steps:
            await harness.publish(Step(partition="admin", alias=alias, key_id=key_id, read_count=read_count))
        await harness.until_idle()
    assert differences == [False] * len(steps)
    return counts


@examples(25)
@given(STEPS)
@example([("a", "one", 0), ("a", "", 0), ("b", "one", 0), ("b", "two", 1)])
def test_a_change_sees_all_earlier_ones_however_far_the_store_is_behind(steps) -> None:
    asyncio.run(run(steps))


async def test_changes_that_the_store_has_are_not_read_again() -> None:
    assert await run([(f"alias{number % 5}", f"key{number}", 1) for number in range(20)]) == [0] * 20
