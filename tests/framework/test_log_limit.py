"""Repeated warnings and errors are limited, and the log says how many it has left out."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog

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
