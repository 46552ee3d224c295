"""A worker reports the newest error of each record that waits for another attempt, and logs each change of it."""

from __future__ import annotations

import contextlib
from typing import Annotated

import msgspec
import pytest
from structlog.testing import capture_logs
from tests.framework.sample_events import Order
from tests.support.waiting import eventually

from sixfold import Batch, Event, Field, PerKey, Retry, encryption, function
from sixfold.bus.base import BusUnavailableError, DiskFullError
from sixfold.concurrency import repeat_filter
from sixfold.machine import clock as clocks
from sixfold.telemetry import failing_records
from sixfold.testing import Harness, ManualClock
from sixfold.worker.failures import retry
from sixfold_events.types.system import FailingRecord, FunctionReport

WAITS = {"attempts_max": 1000, "backoff_s": 2, "backoff_max_s": 2, "jitter": 0}
OPTIONS = {
    "key": {"ordering": "key", "concurrency": 4},
    "partition": {"ordering": "partition"},
    "none": {"ordering": "none"},
    "time": {"ordering": "time"},
    "per_key": {"ordering": "key", "per_key": PerKey(rate="100/s")},
    "topic": {"retry": Retry(mode="topic", **WAITS)},
    "batch": {"batch": Batch(size=10, window_s=0)},
    "batch in topic": {"batch": Batch(size=10, window_s=0), "retry": Retry(mode="topic", **WAITS)},
}


class Shop:
    """A function that raises `error` while there is one."""

    def __init__(self, error, **options):
        self.error = error
        self.clock = ManualClock()

        async def deliver(order):
            if error := self.error:
                raise error(order) if callable(error) else error

        self.function = function(on=Order, name="deliver", **{"retry": Retry(**WAITS), **options})(deliver)

    @contextlib.asynccontextmanager
    async def run(self, *numbers):
        async with Harness(self.function, clock=self.clock) as self.harness:
            await self.harness.publish(*(Order(number=number) for number in numbers))
            yield

    def report(self):
        worker = self.harness.worker(self.function)
        worker.update_gauges()
        return worker.counters.report()

    async def fail(self, attempts):
        """Lets the time pass until the first record has failed so often."""

        def find():
            failing = self.report().failing
            if failing and failing[0].attempts + failing[0].excused >= attempts:
                return failing[0]
            self.advance_to_retry()
            return None

        return await eventually(find, f"attempt {attempts} has failed")

    def advance_to_retry(self):
        report = self.report()
        now_ms = clocks.now_ms(self.clock)
        if not report.failing_count and not report.attempts:
            self.clock.advance(0.01)
        elif report.failing and report.retrying:
            self.clock.advance(max(0.001, (report.failing[0].next_at_ms - now_ms) / 1000))


def list_logged_errors(logs):
    return [line["reason"] for line in logs if line.get("action") == "retry" and line["log_level"] == "warning"]


@pytest.mark.parametrize("name", OPTIONS)
async def test_the_newest_error_is_reported_and_logged_until_the_record_succeeds(name):
    shop = Shop(ConnectionError("connection refused"), **OPTIONS[name])
    with capture_logs() as logs:
        async with shop.run(7):
            first = await shop.fail(2)
            assert (first.key, first.error) == ("7", "ConnectionError: connection refused")
            shop.error = ValueError("account is locked")
            newest = await shop.fail(5)
            assert (newest.key, newest.topic, newest.offset) == ("7", Order.__event__.topic, 0)
            assert (newest.error, newest.attempts, newest.attempts_max) == ("ValueError: account is locked", 5, 1000)
            assert newest.since_ms == first.since_ms <= clocks.now_ms(shop.clock) - 8000
            assert newest.gives_up_at_ms == pytest.approx(newest.next_at_ms + 994 * 2000, abs=2)
            assert newest.location.startswith(__file__)
            assert newest.holds_partition == (shop.function.ordering in ("partition", "time") and "topic" not in name)
            assert shop.report().failing_count == 1
            shop.error = None
            await eventually(lambda: shop.advance_to_retry() or not shop.report().failing, "it succeeds")
    assert list_logged_errors(logs) == ["ConnectionError: connection refused", "ValueError: account is locked"]


@pytest.mark.parametrize("mode", ["in_place", "topic"])
async def test_a_dead_letter_is_no_failing_record(mode):
    shop = Shop(ValueError("no"), retry=Retry(mode=mode, **{**WAITS, "attempts_max": 3}))
    async with shop.run(1):
        last = await shop.fail(2)
        assert last.gives_up_at_ms == last.next_at_ms
        await eventually(lambda: shop.advance_to_retry() or shop.report().dead_letters, "it is a dead letter")
        assert (shop.report().failing, shop.report().failing_count) == ([], 0)
        assert len(await shop.harness.dead_letters(shop.function)) == 1


async def test_request_ids_do_not_fill_the_log_and_hide_no_other_error():
    ids = iter(range(1000))
    shop = Shop(lambda _: ValueError(f"request {next(ids)} failed"))
    with capture_logs() as logs:
        async with shop.run(1):
            assert (await shop.fail(15)).error == "ValueError: request 14 failed"
            shop.error = ValueError("account is locked")
            await shop.fail(17)
    assert list_logged_errors(logs)[repeat_filter.VARIANTS_MAX :] == ["ValueError: account is locked"]


async def test_the_report_is_bounded_and_a_frequent_error_hides_no_other():
    def build_error(order):
        return KeyError("rare") if order.number == 99 else ValueError(f"order {order.number}\n\x1b[2J" + "é" * 5000)

    shop = Shop(build_error, ordering="none")
    async with shop.run(*range(99)):
        await eventually(lambda: shop.report().failing_count == 99, "all have failed")
        shop.clock.advance(1)
        await shop.harness.publish(Order(number=99))
        await eventually(lambda: shop.report().failing_count == 100, "the last one has failed")
        report = shop.report()
    assert len(report.failing) == failing_records.RECORDS_MAX
    assert (report.failing[1].key, report.failing[1].error) == ("99", "KeyError: 'rare'")
    assert all(record.error.isprintable() for record in report.failing)
    assert len(msgspec.json.encode(failing_records.limit([report] * 500))) < 900_000


async def test_the_report_has_no_secret(monkeypatch):
    monkeypatch.setenv("SHOP_API_KEY", "k-4711-abc")
    shop = Shop(OSError("postgres://shop:hunter2@db rejects k-4711-abc"))
    async with shop.run(1):
        assert (await shop.fail(1)).error == "OSError: postgres://shop:[hidden]@db rejects [hidden]"


class Paid(Event, topic="failing.paid", key="id"):
    id: str
    card: Annotated[str, Field(encrypted=True, key="alias/cards")]


async def test_the_report_has_no_encrypted_field_and_says_why_one_cannot_be_read(monkeypatch):
    @function(on=Paid, retry=Retry(**WAITS))
    async def charge(paid):
        raise ValueError(f"{paid.card} is declined")

    async with Harness(charge, clock=ManualClock()) as harness:
        await harness.publish(Paid(id="1", card="4111 1111"))
        worker = harness.worker(charge)

        def find(text):
            worker.update_gauges()
            return [record for record in worker.counters.failing if text in record.error]

        assert await eventually(lambda: find("ValueError (only the log has its message"), "the handler has failed")
        assert "4111" not in repr(worker.counters.report())

        async def decrypt(*_):
            raise encryption.KeyServiceUnavailableError("KMS does not respond")

        monkeypatch.setattr(encryption, "decrypt", decrypt)
        (record,) = await eventually(lambda: harness.clock.advance(2) or find("KMS does not respond"), "it waits")
        assert record.gives_up_at_ms is None


async def test_an_outage_has_no_time_at_which_the_function_gives_up():
    shop = Shop(ConnectionError("refused"), ordering="none", retry=Retry(backoff_s=2, backoff_max_s=2, jitter=0))
    async with shop.run(1, 2):
        await eventually(lambda: shop.report().failing_count == 2, "both have failed")
        record = await shop.fail(3)
    assert (record.attempts, record.excused, record.gives_up_at_ms) == (1, 2, None)


async def test_each_new_error_of_the_bus_is_logged(monkeypatch):
    faults = [BusUnavailableError("no broker"), BusUnavailableError("no broker"), DiskFullError("the disk is full")]
    shop = Shop(None)
    with capture_logs() as logs:
        async with shop.run():
            committer = shop.harness.worker(shop.function)._committer
            send = committer._send

            async def fail_or_send(batches):
                if faults:
                    raise faults.pop(0)
                await send(batches)

            monkeypatch.setattr(committer, "_send", fail_or_send)
            await shop.harness.publish(Order(number=1))
            await eventually(lambda: any(line.get("action") == "commit.resumed" for line in logs), "it is committed")
    reasons = [line["reason"] for line in logs if line.get("action") == "commit.waiting"]
    assert reasons == ["no broker", "the disk is full"]


def test_the_waits_are_summed_for_any_number_of_attempts():
    policy = Retry(backoff_s=1, backoff_max_s=10)
    assert [retry.sum_backoffs_s(policy, 1, last) for last in (1, 2, 4, 7)] == [0, 1, 7, 35]
    assert retry.sum_backoffs_s(policy, 5000, 5000 + 10**12) == 10**13
    assert retry.sum_backoffs_s(Retry(backoff_s=0), 1, 10**12) == 0


def test_each_process_has_its_share_of_a_status():
    def build_report(partition):
        fields = {"key": None, "topic": "t", "error": "E", "attempts": 1, "attempts_max": 2, "since_ms": 0}
        records = [FailingRecord(partition=partition, offset=offset, next_at_ms=0, **fields) for offset in range(50)]
        return FunctionReport(function="f", failing=records)

    assert [record.partition for record in failing_records.merge([build_report(0), build_report(1)])] == [0, 1] * 25
