"""The cache of data keys, and calls that are recorded together."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from typing import Any

import pytest

from sixfold import errors
from sixfold.bus.base import BusUnavailableError
from sixfold.testing import ManualClock
from sixfold_functions.kms import data_key_cache, routes
from sixfold_functions.kms.routes import BatchPublisher

CONTEXT = {"topic": "payments"}
KEY = "alias/payments"


class Service:
    """A key service of one caller that counts what it is asked, and answers when it is let."""

    def __init__(self, caller: str = "alice", *, refuses: bool = False) -> None:
        self.caller, self.refuses = caller, refuses
        self.generated, self.opened = 0, 0
        self.gate: asyncio.Event | None = None

    async def generate_data_key(
        self, key_id: str, context: Mapping[str, str] | None = None, *, number_of_bytes: int = 32
    ) -> data_key_cache.DataKey:
        self.generated += 1
        number = self.generated
        await self._pass()
        plaintext = f"{self.caller} {number}".encode().ljust(number_of_bytes)
        return data_key_cache.DataKey(key_id, plaintext, b"blob of " + plaintext)

    async def decrypt(self, blob: bytes, context: Mapping[str, str] | None = None, *, key_id: str = "") -> bytes:
        self.opened += 1
        await self._pass()
        return blob.removeprefix(b"blob of ")

    async def _pass(self) -> None:
        if self.gate is not None:
            await self.gate.wait()
        if self.refuses:
            raise PermissionError(self.caller)


def cache(**limits: Any) -> data_key_cache.DataKeyCache:
    return data_key_cache.DataKeyCache(clock=ManualClock(), limits=data_key_cache.Limits(**limits))


async def test_a_data_key_encrypts_as_many_messages_as_it_may() -> None:
    held, service = cache(uses_max=3), Service()
    keys = [await held.encrypting(service, KEY, CONTEXT, 10) for _ in range(3)]
    assert (len({each.plaintext for each in keys}), service.generated, len(held)) == (1, 1, 0)
    assert (await held.encrypting(service, KEY, CONTEXT, 10)).plaintext != keys[0].plaintext
    counts = held.counts()
    assert (counts.hits, counts.misses, counts.dropped_uses) == (2, 2, 1)


async def test_a_data_key_encrypts_as_many_bytes_as_it_may() -> None:
    held, service = cache(bytes_max=100), Service()
    first = await held.encrypting(service, KEY, CONTEXT, 60)
    assert await held.encrypting(service, KEY, CONTEXT, 40) == first
    second = await held.encrypting(service, KEY, CONTEXT, 1)
    assert second != first
    alone = await held.encrypting(service, KEY, CONTEXT, 101)
    assert alone not in (first, second)
    assert await held.encrypting(service, KEY, CONTEXT, 1) == second
    assert (held.counts().dropped_bytes, service.generated) == (1, 3)


async def test_a_data_key_that_is_too_old_neither_encrypts_nor_decrypts() -> None:
    clock, service = ManualClock(), Service()
    held = data_key_cache.DataKeyCache(clock=clock, limits=data_key_cache.Limits(age_max_s=60.0))
    key = await held.encrypting(service, KEY, CONTEXT, 1)
    await held.decrypting(service, key.ciphertext_blob, CONTEXT)
    clock.advance(59.0)
    await held.encrypting(service, KEY, CONTEXT, 1)
    await held.decrypting(service, key.ciphertext_blob, CONTEXT)
    assert (service.generated, service.opened) == (1, 1)
    clock.advance(1.0)
    assert len(held) == 0
    assert await held.encrypting(service, KEY, CONTEXT, 1) != key
    await held.decrypting(service, key.ciphertext_blob, CONTEXT)
    assert (service.generated, service.opened, held.counts().dropped_age) == (2, 2, 2)


async def test_callers_keys_and_contexts_share_nothing() -> None:
    held = cache()
    alice, mallory = Service(), Service("mallory", refuses=True)
    key = await held.encrypting(alice, KEY, CONTEXT, 1)
    assert await held.decrypting(alice, key.ciphertext_blob, CONTEXT) == key.plaintext
    with pytest.raises(PermissionError):
        await held.decrypting(mallory, key.ciphertext_blob, CONTEXT)
    with pytest.raises(PermissionError):
        await held.encrypting(mallory, KEY, CONTEXT, 1)
    others = [await held.encrypting(alice, KEY, {"topic": "x"}, 1), await held.encrypting(alice, "alias/x", CONTEXT, 1)]
    assert len({each.plaintext for each in (key, *others)}) == 3
    await held.decrypting(alice, key.ciphertext_blob, {"topic": "x"})
    assert alice.opened == 2, "the same blob in another context is another question"
    assert mallory.opened == 1


async def test_a_refusal_is_not_kept_and_does_not_end_those_that_wait() -> None:
    held, service = cache(), Service(refuses=True)
    for _ in range(2):
        with pytest.raises(PermissionError):
            await held.decrypting(service, b"blob of k", CONTEXT)
    assert service.opened == 2
    service.refuses, service.gate = False, asyncio.Event()
    first = asyncio.create_task(held.decrypting(service, b"blob of k", CONTEXT))
    second = asyncio.create_task(held.decrypting(service, b"blob of k", CONTEXT))
    impatient = asyncio.create_task(held.decrypting(service, b"blob of k", CONTEXT))
    await asyncio.sleep(0)
    impatient.cancel()
    first.cancel()
    service.gate.set()
    assert await second == b"k"
    await asyncio.gather(first, impatient, return_exceptions=True)
    assert service.opened == 4, "the cancelled one's, and the one who waited"


async def test_threads_and_tasks_share_a_cache_and_lose_no_use() -> None:
    held, service = cache(uses_max=100), Service()

    async def use() -> list[data_key_cache.DataKey]:
        return await asyncio.gather(*(held.encrypting(service, KEY, CONTEXT, 1) for _ in range(1000)))

    found = await asyncio.gather(*(asyncio.to_thread(asyncio.run, use()) for _ in range(4)))
    assert list(Counter(key.plaintext for keys in found for key in keys).values()) == [100] * 40
    assert service.generated == 40


async def test_the_key_that_was_not_used_for_the_longest_time_makes_room() -> None:
    held, service = cache(entries_max=2), Service()
    one = await held.encrypting(service, "1", CONTEXT, 1)
    await held.encrypting(service, "2", CONTEXT, 1)
    assert await held.encrypting(service, "1", CONTEXT, 1) == one
    await held.encrypting(service, "3", CONTEXT, 1)
    assert await held.encrypting(service, "1", CONTEXT, 1) == one
    await held.encrypting(service, "2", CONTEXT, 1)
    assert (service.generated, len(held), held.counts().dropped_room) == (4, 2, 2)
    held.clear()
    assert len(held) == 0
    assert "plaintext" not in repr(one)


def test_limits_that_would_hold_nothing_are_refused() -> None:
    for wrong in ({"uses_max": 2**32 + 1}, {"uses_max": 0}, {"bytes_max": 0}, {"age_max_s": 0.0}, {"entries_max": 0}):
        with pytest.raises(errors.UsageError, match="expected uses_max"):
            data_key_cache.Limits(**wrong)


class Slow:
    """A store whose calls end when the test says so."""

    def __init__(self) -> None:
        self.calls: list[list[str]] = []
        self.release = asyncio.Event()
        self.error: Exception | None = None

    async def store(self, texts: list[str]) -> None:
        self.calls.append(texts)
        await self.release.wait()
        if self.error is not None:
            raise self.error


async def turns() -> None:
    """Let every task run until it waits."""
    for _ in range(5):
        await asyncio.sleep(0)


async def test_whoever_comes_while_one_publish_is_on_its_way_goes_out_with_the_next_in_order() -> None:
    slow = Slow()
    gathered = BatchPublisher(slow.store)
    tasks = [asyncio.create_task(gathered.publish(name)) for name in ("a", "b", "c")]
    await turns()
    assert slow.calls == [["a", "b", "c"]]
    late = [asyncio.create_task(gathered.publish(name)) for name in ("d", "e")]
    await turns()
    assert len(slow.calls) == 1
    assert not any(task.done() for task in (*tasks, *late))
    tasks.pop().cancel()  # a caller that gives up takes nothing from the others
    slow.release.set()
    await asyncio.gather(*tasks, *late)
    assert slow.calls == [["a", "b", "c"], ["d", "e"]]


async def test_all_of_a_publish_that_failed_learn_of_it_and_the_next_is_tried() -> None:
    slow = Slow()
    slow.error = BusUnavailableError("gone")
    slow.release.set()
    gathered = BatchPublisher(slow.store)
    found = await asyncio.gather(*(gathered.publish(name) for name in "ab"), return_exceptions=True)
    assert [type(each) for each in found] == [BusUnavailableError] * 2
    slow.error = None
    await gathered.publish("c")
    assert slow.calls[-1] == ["c"]


async def test_what_is_too_much_for_one_record_goes_out_in_several() -> None:
    slow = Slow()
    slow.release.set()
    gathered = BatchPublisher(slow.store)
    half = routes.GATHERED_CHARS_MAX // 2
    texts = ["a" * half, "b" * half, "c", "d" * 3 * half, *("e" for _ in range(routes.GATHERED_MAX + 1))]
    await asyncio.gather(*(gathered.publish(text) for text in texts))
    assert [len(call) for call in slow.calls] == [2, 1, 1, routes.GATHERED_MAX, 1]
    assert [text for call in slow.calls for text in call] == texts
