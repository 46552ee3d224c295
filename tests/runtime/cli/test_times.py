"""All commands read and print times by one rule, whatever the machine's time zone is."""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable, Iterator

import pytest

from sixfold import clock as clocks
from sixfold.cli import logs, output, pause, topics
from sixfold.errors import UsageError

TIME_MS = 1_798_545_600_000


def parse_rewind_target_ms(text: str) -> int:
    target = pause._parse_target(text)
    assert isinstance(target, datetime.datetime)
    return round(target.timestamp() * 1000)


PARSERS: dict[str, Callable[[str], int]] = {
    "restore --to": clocks.parse_ms,
    "tail --from": lambda text: topics.parse_start(text).timestamp_ms,
    "trace --from": lambda text: topics.parse_time_ms(text, "--from"),
    "rewind --to": parse_rewind_target_ms,
    "logs --since": lambda text: clocks.parse_ms(logs._parse_since(text)),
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
    for format_time in (clocks.format_ms, clocks.format_second, output.format_time):
        assert parse(format_time(TIME_MS)) == TIME_MS
    monkeypatch.setattr(clocks.SystemClock, "now", lambda _: TIME_MS / 1000 + 600)
    assert parse("10m") == parse("2026-12-29T07:00-05:00") == TIME_MS


def test_only_a_number_with_13_digits_is_a_time() -> None:
    assert topics.parse_start(str(TIME_MS)).timestamp_ms == TIME_MS
    for text in ("20261229", "202612291200", "20261229120000", str(TIME_MS // 1000)):
        with pytest.raises(UsageError):
            topics.parse_start(text)
