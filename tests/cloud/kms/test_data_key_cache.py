"""The cache of data keys, and calls that are recorded together."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from typing import Any

import pytest
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.bus.base import BusUnavailableError
from sixfold.testing import ManualClock
from sixfold_functions.kms import routes
from sixfold_functions.kms.keys import data_key_cache
from sixfold_functions.kms.routes import BatchPublisher

CONTEXT = {"topic": "payments"}
KEY = "alias/payments"


class FakeKeyService:
    """A key service of one caller that counts its requests, and replies when its gate is open."""

    def __init__(self, caller: str = "alice", *, rejects: bool = False) -> None:
        self.caller = caller
        self.rejects = rejects
        self.generated = 0
        self.decrypted = 0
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
        self.decrypted += 1
        await self._pass()
        return blob.removeprefix(b"blob of ")

    async def _pass(self) -> None:
        if self.gate is not None:
            await self.gate.wait()
        if self.rejects:
            raise PermissionError(self.caller)


def make_cache(**limits: Any) -> data_key_cache.DataKeyCache:
    return data_key_cache.DataKeyCache(clock=ManualClock(), limits=data_key_cache.Limits(**limits))


async def test_a_data_key_encrypts_as_many_messages_as_it_may() -> None:
    cache = make_cache(uses_max=3)
    service = FakeKeyService()
    keys = [await cache.get_encryption_key(service, KEY, CONTEXT, 10) for _ in range(3)]
    assert (len({data_key.plaintext for data_key in keys}), service.generated, len(cache)) == (1, 1, 0)
    assert (await cache.get_encryption_key(service, KEY, CONTEXT, 10)).plaintext != keys[0].plaintext
    assert service.generated == 2


async def test_the_key_of_a_slow_request_expires_before_keys_that_arrived_earlier() -> None:
    clock = ManualClock()
    slow = FakeKeyService()
    fast = FakeKeyService()
    cache = data_key_cache.DataKeyCache(clock=clock)
    slow.gate = asyncio.Event()
    first = asyncio.create_task(cache.get_decryption_key(slow, b"first", CONTEXT))
    await eventually(lambda: slow.decrypted, "the first request has started")
    clock.advance(30)
    await cache.get_decryption_key(fast, b"second", CONTEXT)
    slow.gate.set()
    await first
    clock.advance(270)
    await cache.get_decryption_key(slow, b"first", CONTEXT)
    await cache.get_decryption_key(fast, b"second", CONTEXT)
    assert (slow.decrypted, fast.decrypted) == (2, 1)


async def test_a_data_key_encrypts_as_many_bytes_as_it_may() -> None:
    cache = make_cache(bytes_max=100)
    service = FakeKeyService()
    first = await cache.get_encryption_key(service, KEY, CONTEXT, 60)
    assert await cache.get_encryption_key(service, KEY, CONTEXT, 40) == first
    second = await cache.get_encryption_key(service, KEY, CONTEXT, 1)
    assert second != first
    uncached = await cache.get_encryption_key(service, KEY, CONTEXT, 101)
    assert uncached not in (first, second)
    assert await cache.get_encryption_key(service, KEY, CONTEXT, 1) == second
    assert service.generated == 3


async def test_a_data_key_that_is_too_old_neither_encrypts_nor_decrypts() -> None:
    clock = ManualClock()
    service = FakeKeyService()
    cache = data_key_cache.DataKeyCache(clock=clock, limits=data_key_cache.Limits(age_max_s=60.0))
    key = await cache.get_encryption_key(service, KEY, CONTEXT, 1)
    await cache.get_decryption_key(service, key.ciphertext_blob, CONTEXT)
    clock.advance(59.0)
    await cache.get_encryption_key(service, KEY, CONTEXT, 1)
    await cache.get_decryption_key(service, key.ciphertext_blob, CONTEXT)
    assert (service.generated, service.decrypted) == (1, 1)
    clock.advance(1.0)
    assert len(cache) == 0
    assert await cache.get_encryption_key(service, KEY, CONTEXT, 1) != key
    await cache.get_decryption_key(service, key.ciphertext_blob, CONTEXT)
    assert (service.generated, service.decrypted) == (2, 2)


async def test_callers_keys_and_contexts_share_nothing() -> None:
    cache = make_cache()
    alice = FakeKeyService()
    mallory = FakeKeyService("mallory", rejects=True)
    key = await cache.get_encryption_key(alice, KEY, CONTEXT, 1)
    assert await cache.get_decryption_key(alice, key.ciphertext_blob, CONTEXT) == key.plaintext
    with pytest.raises(PermissionError):
        await cache.get_decryption_key(mallory, key.ciphertext_blob, CONTEXT)
    with pytest.raises(PermissionError):
        await cache.get_encryption_key(mallory, KEY, CONTEXT, 1)
    others = [
        await cache.get_encryption_key(alice, KEY, {"topic": "x"}, 1),
        await cache.get_encryption_key(alice, "alias/x", CONTEXT, 1),
    ]
    assert len({data_key.plaintext for data_key in (key, *others)}) == 3
    await cache.get_decryption_key(alice, key.ciphertext_blob, {"topic": "x"})
    assert alice.decrypted == 2, "the same blob in another context is another question"
    assert mallory.decrypted == 1


async def test_callers_that_wait_for_one_request_share_its_failure() -> None:
    cache = make_cache()
    service = FakeKeyService(rejects=True)
    service.gate = asyncio.Event()
    callers = [asyncio.create_task(cache.get_decryption_key(service, b"blob of k", CONTEXT)) for _ in range(20)]
    await asyncio.sleep(0)
    service.gate.set()
    outcomes = await asyncio.gather(*callers, return_exceptions=True)
    assert ({type(outcome) for outcome in outcomes}, service.decrypted) == ({PermissionError}, 1)


async def test_rejection_is_not_cached_and_a_cancellation_does_not_fail_waiters() -> None:
    cache = make_cache()
    service = FakeKeyService(rejects=True)
    for _ in range(2):
        with pytest.raises(PermissionError):
            await cache.get_decryption_key(service, b"blob of k", CONTEXT)
    assert service.decrypted == 2
    service.rejects = False
    service.gate = asyncio.Event()
    first = asyncio.create_task(cache.get_decryption_key(service, b"blob of k", CONTEXT))
    second = asyncio.create_task(cache.get_decryption_key(service, b"blob of k", CONTEXT))
    cancelled = asyncio.create_task(cache.get_decryption_key(service, b"blob of k", CONTEXT))
    await asyncio.sleep(0)
    cancelled.cancel()
    first.cancel()
    service.gate.set()
    assert await second == b"k"
    await asyncio.gather(first, cancelled, return_exceptions=True)
    assert service.decrypted == 4, "the cancelled one's, and the one who waited"


async def test_threads_and_tasks_share_a_cache_and_lose_no_use() -> None:
    cache = make_cache(uses_max=100)
    service = FakeKeyService()

    async def use() -> list[data_key_cache.DataKey]:
        return await asyncio.gather(*(cache.get_encryption_key(service, KEY, CONTEXT, 1) for _ in range(1000)))

    batches = await asyncio.gather(*(asyncio.to_thread(asyncio.run, use()) for _ in range(4)))
    assert list(Counter(key.plaintext for keys in batches for key in keys).values()) == [100] * 40
    assert service.generated == 40


async def test_least_recently_used_key_is_evicted() -> None:
    cache = make_cache(entries_max=2)
    service = FakeKeyService()
    first_key = await cache.get_encryption_key(service, "1", CONTEXT, 1)
    await cache.get_encryption_key(service, "2", CONTEXT, 1)
    assert await cache.get_encryption_key(service, "1", CONTEXT, 1) == first_key
    await cache.get_encryption_key(service, "3", CONTEXT, 1)
    assert await cache.get_encryption_key(service, "1", CONTEXT, 1) == first_key
    await cache.get_encryption_key(service, "2", CONTEXT, 1)
    assert (service.generated, len(cache)) == (4, 2)
    cache.clear()
    assert len(cache) == 0
    assert "plaintext" not in repr(first_key)


def test_invalid_limits_are_rejected() -> None:
    for wrong in ({"uses_max": 2**32 + 1}, {"uses_max": 0}, {"bytes_max": 0}, {"age_max_s": 0.0}, {"entries_max": 0}):
        with pytest.raises(errors.UsageError, match="expected uses_max"):
            data_key_cache.Limits(**wrong)


class SlowStore:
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


async def yield_to_tasks() -> None:
    """Let every task run until it waits."""
    for _ in range(5):
        await asyncio.sleep(0)


async def test_records_added_during_a_publish_are_sent_in_order_in_the_next_batch() -> None:
    slow = SlowStore()
    publisher = BatchPublisher(slow.store)
    tasks = [asyncio.create_task(publisher.publish(name)) for name in ("a", "b", "c")]
    await yield_to_tasks()
    assert slow.calls == [["a", "b", "c"]]
    late = [asyncio.create_task(publisher.publish(name)) for name in ("d", "e")]
    await yield_to_tasks()
    assert len(slow.calls) == 1
    assert not any(task.done() for task in (*tasks, *late))
    tasks.pop().cancel()  # a caller that gives up takes nothing from the others
    slow.release.set()
    await asyncio.gather(*tasks, *late)
    assert slow.calls == [["a", "b", "c"], ["d", "e"]]


async def test_failed_publish_fails_all_its_callers_and_the_next_is_tried() -> None:
    slow = SlowStore()
    slow.error = BusUnavailableError("gone")
    slow.release.set()
    publisher = BatchPublisher(slow.store)
    outcomes = await asyncio.gather(*(publisher.publish(name) for name in "ab"), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [BusUnavailableError] * 2
    slow.error = None
    await publisher.publish("c")
    assert slow.calls[-1] == ["c"]


async def test_oversized_batch_is_split() -> None:
    slow = SlowStore()
    slow.release.set()
    publisher = BatchPublisher(slow.store)
    half = routes.BATCH_CHARS_MAX // 2
    texts = ["a" * half, "b" * half, "c", "d" * 3 * half, *("e" for _ in range(routes.BATCH_RECORDS_MAX + 1))]
    await asyncio.gather(*(publisher.publish(text) for text in texts))
    assert [len(call) for call in slow.calls] == [2, 1, 1, routes.BATCH_RECORDS_MAX, 1]
    assert [text for call in slow.calls for text in call] == texts
