"""Repeated warnings and errors are limited, and the log says how many it has left out."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog

from sixfold.concurrency import repeat_filter
from sixfold.telemetry import log_limit, logs

ReadLog = Callable[[], list[dict[str, Any]]]


@pytest.fixture
def read_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ReadLog]:
    """Logs to a file as a process does. The result ends the window and returns all lines."""
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    monkeypatch.setattr(logs._StructlogHandler, "_choose_level", lambda _, record: record.levelno)
    configuration = structlog.get_config()
    file = logs.to_file(tmp_path / "log")

    def read() -> list[dict[str, Any]]:
        logs.flush_suppressed()
        return [json.loads(line) for line in file.path.read_text().splitlines()]

    yield read
    structlog.configure(**configuration)
    logging.captureWarnings(False)
    file.close()


@pytest.mark.parametrize("logger", ["aiokafka", "aiokafka.consumer.fetcher", "sixfold.bus.kafka.rebalance", None])
def test_a_repeated_line_is_counted_instead_of_written(read_log: ReadLog, logger: str | None) -> None:
    for attempt in range(1000):
        if logger is None:
            structlog.get_logger().error("failed", wait_s=attempt / 10)
        else:
            logging.getLogger(logger).error("broker %s failed", attempt)
    lines = read_log()
    assert [line.get("suppressed") for line in lines] == [None, None, None, 997]
    assert {line["level"] for line in lines} == {"error"}
    assert not any(log_limit.TEMPLATE in line for line in lines)


def test_a_changed_error_is_written_after_any_number_of_repeats(read_log: ReadLog) -> None:
    for error in [*(OSError(f"port {port} refuses") for port in range(10)), OSError("the account is locked")]:
        structlog.get_logger().error("failed", exc_info=error)
        logging.getLogger("aiokafka").error("cannot connect: %s", error)
    written = [line for line in read_log() if "suppressed" not in line]
    assert ["the account is locked" in str(line) for line in written] == [False] * 6 + [True] * 2


def test_a_host_gets_each_error_of_the_kafka_client_once(caplog: pytest.LogCaptureFixture) -> None:
    logs.forward_to_stdlib()
    for reason in ("port 1 refuses", "port 2 refuses", "the account is locked"):
        logging.getLogger("aiokafka").error("cannot connect: %s", reason)
    assert caplog.messages == ["cannot connect: port 1 refuses", "cannot connect: the account is locked"]


def test_a_retry_loop_logs_each_new_error_and_not_each_request_id() -> None:
    repeats = repeat_filter.RepeatFilter(interval_s=60)
    texts = ["status 500", "status 502", "status 500", "status 502", "status 403"]
    assert list(map(repeats.is_new, texts)) == [True, True, False, False, True]
    assert sum(repeats.is_new(f"request {number} failed") for number in range(100)) == repeat_filter.VARIANTS_MAX - 3
    assert [repeats.is_new("locked", now_s) for now_s in (1, 59, 60, 61)] == [True, False, True, False]
    repeats.reset()
    assert repeats.is_new("locked", 62)


def test_information_and_lines_about_different_records_are_all_written(read_log: ReadLog) -> None:
    for offset in range(10):
        structlog.get_logger().info("handled")
        structlog.get_logger().warning("dead letter", offset=offset)
        logging.getLogger("shop").warning("order %s is invalid", offset)
    assert len(read_log()) == 30


def test_the_count_is_written_when_the_window_ends_even_if_nothing_else_is_logged() -> None:
    timers: list[tuple[float, Callable[[], None]]] = []
    limit = log_limit.LogLimit(lambda: 0.0, lambda delay_s, callback: timers.append((delay_s, callback)))
    for _ in range(log_limit.REPEATS_MAX):
        limit(None, "", {"level": "warning", "event": "failed"})
    with pytest.raises(structlog.DropEvent):
        limit(None, "", {"level": "warning", "event": "failed"})
    [(delay_s, end_window)] = timers
    with structlog.testing.capture_logs() as lines:
        end_window()
    assert (delay_s, lines) == (log_limit.WINDOW_S, [{"event": "failed", "suppressed": 1, "log_level": "warning"}])
    assert limit(None, "", {"level": "warning", "event": "failed"})
