"""A steady load for `ledger.py`, and the results that a consumer sees."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Callable, Sequence

from msgspec.structs import replace
from tests.support.waiting import eventually

from bench.kubernetes.bank import Transfer
from bench.kubernetes.installation import Installation, Received
from bench.serverless.ledger import Entry, Posted
from bench.serverless.releases import ACCOUNTS, DRAIN_TIMEOUT_S

CALLS_PER_S = 5
ENTRIES_PER_CALL = 4


class Traffic:
    """What was published, and what has come back so far."""

    def __init__(self, received: Sequence[Received[Posted]]) -> None:
        self.entries: list[Entry] = []
        self.transfers: list[Entry] = []
        """For the checker, a transfer is the only entry of its account."""
        self.received = received

    def list_results(self, is_wanted: Callable[[Posted], bool] = lambda _: True) -> list[Posted]:
        """Their `handled_s` is when the consumer got them, so it includes the wait for open transactions."""
        return [replace(event, handled_s=at_s) for event, at_s in self.received if is_wanted(event)]

    async def catch_up(self) -> None:
        """Waits for the results of the events that exist now. After the time limit, the checker counts the lost ones."""
        sequences = {entry.sequence for entry in (*self.entries, *self.transfers)}

        def has_all_results() -> bool:
            return sequences <= {event.sequence for event, _ in self.received}

        with contextlib.suppress(AssertionError):
            await eventually(has_all_results, "all results", DRAIN_TIMEOUT_S, every_s=0.5)

    def create_entry(self, account: str, rng: random.Random) -> Entry:
        sequence = len(self.entries) + len(self.transfers)
        amount = rng.randint(1, 1000)
        return Entry(account=account, sequence=sequence, amount=amount, is_poison=False, published_s=time.time())


@contextlib.asynccontextmanager
async def publish(installation: Installation, seed: int, *, has_transfers: bool = False) -> AsyncIterator[Traffic]:
    """Publishes during the block, and then waits for the results."""
    stopping = asyncio.Event()
    rng = random.Random(seed)

    async def publish_steadily(traffic: Traffic) -> None:
        due_s = time.monotonic()
        while not stopping.is_set():
            for _ in range(ENTRIES_PER_CALL):
                traffic.entries.append(traffic.create_entry(f"account-{rng.randrange(ACCOUNTS)}", rng))
            events: list[Entry | Transfer] = [*traffic.entries[-ENTRIES_PER_CALL:]]
            if has_transfers:
                entry = traffic.create_entry(f"transfer-{len(traffic.transfers)}", rng)
                traffic.transfers.append(entry)
                events.append(Transfer(account=entry.account, sequence=entry.sequence, amount=entry.amount))
            await installation.publisher.publish(*events)
            due_s += 1 / CALLS_PER_S
            await asyncio.sleep(due_s - time.monotonic())

    async with installation.receive(Posted) as received:
        traffic = Traffic(received)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(publish_steadily(traffic))
            yield traffic
            stopping.set()
        await traffic.catch_up()
