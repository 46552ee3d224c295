"""All commands read and print times by one rule, whatever the machine's time zone is."""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable, Iterator

import pytest

from sixfold.cli import logs, output, pause, topics
from sixfold.errors import UsageError
from sixfold.machine import clock as clocks
from sixfold.machine import times

TIME_MS = 1_798_545_600_000


def parse_rewind_target_ms(text: str) -> int:
    target = pause._parse_target(text)
    assert isinstance(target, datetime.datetime)
    return round(target.timestamp() * 1000)


PARSERS: dict[str, Callable[[str], int]] = {
    "backup restore --to, and those of mysql and volume": times.parse_time,
    "tail --from": lambda text: topics.parse_start(text).timestamp_ms,
    "tail --until": lambda text: topics.parse_time_ms(text, "--until"),
    "trace --from": lambda text: topics.parse_time_ms(text, "--from"),
    "rewind --to": parse_rewind_target_ms,
    "logs --from": lambda text: times.parse_time(logs._parse_since(text)),
}


@pytest.fixture(autouse=True, params=["UTC0", "EST5"])
def time_zone(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", request.param)
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize("option", PARSERS)
def test_each_option_reads_each_printed_time_and_requires_a_zone(option: str, monkeypatch: pytest.MonkeyPatch) -> None:
    parse = PARSERS[option]
    with pytest.raises(UsageError, match="has no time zone"):
        parse("2026-12-29 12:00:00")
    for text in (times.format_time(TIME_MS), times.format_time(TIME_MS, "seconds"), output.format_timestamp(TIME_MS)):
        assert text.endswith("Z")
        assert parse(text) == TIME_MS
    assert parse(times.format_time(TIME_MS + 7)) == TIME_MS + 7
    monkeypatch.setattr(clocks.SystemClock, "now", lambda _: TIME_MS / 1000 + 600)
    assert parse("10m") == parse("2026-12-29T07:00-05:00") == TIME_MS


def test_only_a_number_with_13_digits_is_a_time() -> None:
    assert topics.parse_start(str(TIME_MS)).timestamp_ms == TIME_MS
    for text in ("20261229", "202612291200", "20261229120000", str(TIME_MS // 1000)):
        with pytest.raises(UsageError):
            topics.parse_start(text)


@pytest.mark.parametrize(("text", "seconds"), [("30s", 30), ("10m", 600), ("2h", 7200), ("7d", 604_800), ("10", None)])
def test_a_duration_has_a_unit(text: str, seconds: int | None) -> None:
    assert times.parse_duration(text) == seconds
