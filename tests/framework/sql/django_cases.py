"""Tests that `test_inbox.py` runs with pytest-django, in the project of the guides."""

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django import db
from django.apps import apps
from django.db import transaction
from structlog.testing import capture_logs
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold import Batch, Event, Retry, Run, errors, function, step, workflow
from sixfold.sql.django import Inbox, Outbox
from sixfold.testing import Faults, SyncHarness

pytestmark = pytest.mark.django_db(transaction=True, databases="__all__")
bonuses = apps.get_model("ledger.Bonus").objects


class Earned(Event, key="account", topic="earned"):
    account: str


def declare(kind: str, handler: Callable[[Earned, Any], None], **options: Any) -> Any:
    retry = Retry(attempts_max=1)
    if kind == "function":
        return function(name="pay", ordering="key", concurrency=30, retry=retry, **options)(handler)
    pay_step = step(retry=retry)(handler)

    @workflow(name="pay", steps=[pay_step], **options)
    async def pay(event: Earned, run: Run) -> None:
        await run.step(pay_step, event)

    return pay


def deliver(harness: SyncHarness, count: int) -> None:
    harness.publish(*(Earned(account=str(number)) for number in range(count)))
    harness.until_idle(HANG_TIMEOUT_S)


@pytest.mark.parametrize("kind", ["function", "workflow"])
@pytest.mark.parametrize(("using", "calls", "expected"), [("plain", 2, 0), ("pooled", 2, 0), ("persistent", 12, 10)])
def test_calls_and_hooks_return_their_connections(kind: str, using: str, calls: int, expected: int) -> None:
    barrier = threading.Barrier(calls, timeout=HANG_TIMEOUT_S)
    connections: list[Any] = []

    def count_open() -> int:
        return sum(connection.connection is not None for connection in connections)

    def query_afterwards(event: Earned, ctx: Any) -> Iterator[None]:
        yield
        bonuses.using(using).count()

    def pay(event: Earned, ctx: Any) -> None:
        bonuses.using(using).count()
        connections.append(db.connections[using])
        barrier.wait()

    with SyncHarness(declare(kind, pay, around=query_afterwards)) as harness:
        deliver(harness, calls)
        assert len(connections) == calls
        assert count_open() == expected
    eventually_sync(lambda: count_open() == 0, "the end of a thread closes its connection")


@pytest.mark.parametrize("kind", ["function", "workflow"])
@pytest.mark.parametrize(("using", "limit"), [("default", 1), ("pooled", 3), ("plain", 10)])
def test_an_inbox_limits_its_transactions(kind: str, using: str, limit: int) -> None:
    barrier = threading.Barrier(limit, timeout=HANG_TIMEOUT_S)
    permits = threading.Semaphore(limit)

    def check_limit(event: Earned, ctx: Any) -> Iterator[None]:
        assert permits.acquire(blocking=False)
        yield
        permits.release()

    @Inbox(using).transactional
    def pay(event: Earned, ctx: Any) -> None:
        bonuses.using(using).create(cents=1)
        barrier.wait()

    with SyncHarness(declare(kind, pay, around=check_limit)) as harness:
        deliver(harness, 2 * limit)
    assert bonuses.using(using).count() == 2 * limit


@pytest.mark.parametrize("using", ["default", "pooled"])
@pytest.mark.parametrize("method", ["commit", "rollback", "close", "durable"])
def test_a_handler_that_ends_its_transaction_stops_the_function(using: str, method: str) -> None:
    @Inbox(using).transactional
    def pay(event: Earned, ctx: Any) -> None:
        bonuses.using(using).create(cents=1)
        if method == "durable":
            transaction.atomic(using, durable=True)(bonuses.count)()
        else:
            getattr(db.connections[using], method)()

    check_stop(declare("function", pay), "leave its transaction to the inbox")
    assert bonuses.using(using).count() == 0


@pytest.mark.parametrize(
    ("using", "message"), [("default", "remove transaction.atomic"), ("memory", "TEST"), ("unknown", "DATABASES")]
)
def test_a_wrong_declaration_stops_the_function(using: str, message: str) -> None:
    def open_transaction(event: Earned, ctx: Any) -> Iterator[None]:
        with transaction.atomic():
            yield

    @Inbox(using).transactional
    def pay(event: Earned, ctx: Any) -> None:
        pass

    check_stop(declare("function", pay, around=open_transaction), message)


def test_a_router_takes_no_write_out_of_the_transaction_silently(settings: Any) -> None:
    class Router:
        def db_for_write(self, model: object, **hints: object) -> str:
            return "plain"

    def pay(event: Earned, ctx: Any) -> None:
        bonuses.create(cents=1)

    settings.DATABASE_ROUTERS = [Router()]
    with transaction.atomic(), pytest.raises(errors.DeclarationError, match="found a router"):
        Outbox().add(Earned(account="ada"))
    check_stop(declare("function", Inbox().transactional(pay)), "found a router")
    with capture_logs() as lines, SyncHarness(declare("function", Inbox("default").transactional(pay))) as harness:
        deliver(harness, 2)
    assert [line["database"] for line in lines if line.get("action") == "inbox.other_database"] == ["plain"]


def check_stop(declared: Any, message: str) -> None:
    with pytest.raises(errors.DeclarationError, match=message), SyncHarness(declared) as harness:
        deliver(harness, 1)


def test_a_batch_writes_each_event_once() -> None:
    @function(name="pay", batch=Batch(size=4))
    @Inbox().transactional
    def pay(events: list[Earned], ctx: Any) -> None:
        bonuses.bulk_create(bonuses.model(account=event.account, cents=1) for event in events)

    with SyncHarness(pay, faults=Faults(seed=1, duplicate=0.3, crash_before_commit=0.4)) as harness:
        deliver(harness, 15)
    assert sorted(int(bonus.account) for bonus in bonuses.all()) == list(range(15))
