"""Log files and `sixfold logs`."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from tests.framework.cli.commands import Sixfold, read_until, running
from tests.support.waiting import eventually

from sixfold.telemetry import log_limit, logs

PROGRAM = """
import logging, sys, warnings
from pathlib import Path
import structlog
from aiokafka.errors import KafkaConnectionError
from sixfold.telemetry import log_limit, logs
logs.to_file(Path(sys.argv[1]), process="this")
log = structlog.get_logger()
log.debug("too fine")
log.info("published", action="publish", count=3, topic="orders", key="k-1", big=1.5, place=Path("/x"), data=b"ab")
log.warning("called", token="tok-123", headers={"Authorization": "Bearer abcdefghijkl"}, text="Bearer abcdefghijkl")
log.info("nested", request={"inner": [{"client_secret": "hush"}]}, data_key="hush", passphrase="hush")
logging.getLogger("library").warning("says %s", "this")
logging.getLogger("library").info("says too much")
warnings.warn("beware")
for kind in (ZeroDivisionError, KafkaConnectionError):
    try:
        raise kind("it is gone")
    except Exception:
        log.exception("failed", action="failed")
        logging.getLogger("aiokafka.producer").exception("Unexpected error")
sender = logging.getLogger("aiokafka.producer.sender")
for number in (*range(20), 100):
    record = sender.makeRecord(sender.name, logging.WARNING, "", 0, "retrying %s", (number,), None)
    record.created = 1e9 + number
    sender.handle(record)
log.info("cut", name="a\\ud83d")
logging.getLogger("library").log(35, "own level")
"""


@pytest.fixture(scope="module")
def log_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The log of `PROGRAM`."""
    path = tmp_path_factory.mktemp("logs") / "this.log"
    subprocess.run([sys.executable, "-c", PROGRAM, str(path)], check=True)
    return path


def read_events(path: Path) -> list[tuple[str, str]]:
    """Each line's event and exception."""
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert all(line["process"] == "this" and line["timestamp"] for line in lines)
    return [(line["event"], line.get("exception", "")) for line in lines]


def test_a_log_line_is_json_without_secrets(log_path: Path) -> None:
    assert [event for event, _ in read_events(log_path)][:4] == ["published", "called", "nested", "says this"]
    text = log_path.read_text()
    for secret in ("tok-123", "abcdefghijkl", "hush"):
        assert secret not in text
    for word in ("beware", "k-1", '"a?"', "own level"):
        assert word in text
    assert "ZeroDivisionError" in dict(reversed(read_events(log_path)))["failed"]
    assert log_path.stat().st_mode & 0o777 == 0o600


def test_a_broker_that_goes_away_is_logged_without_a_traceback(log_path: Path) -> None:
    fault, away = [event for event in read_events(log_path) if event[0].startswith("Unexpected error")]
    assert (fault[0], "ZeroDivisionError: it is gone" in fault[1]) == ("Unexpected error", True)
    assert away == ("Unexpected error: KafkaConnectionError: it is gone", "")


def test_retries_of_the_kafka_client_are_logged_only_if_they_last(log_path: Path) -> None:
    """After a long pause the same message starts again."""
    retries = [event for event, _ in read_events(log_path) if event.startswith("retrying")]
    assert retries == [f"retrying {number}" for number in range(16, 16 + log_limit.REPEATS_MAX)]


def test_a_log_file_has_a_size_limit(tmp_path: Path) -> None:
    path = tmp_path / "small.log"
    file = logs.BoundedFile(path, bytes_max=1000)
    for number in range(500):
        file.write(f"line {number:04}\n")
        if number == 50:
            path.unlink()
    file.close()
    assert path.stat().st_size <= 1000
    assert path.with_name("small.log.1").stat().st_size <= 1000
    assert sorted(child.name for child in tmp_path.iterdir()) == ["small.log", "small.log.1"]
    assert path.read_text().splitlines()[-1] == "line 0499"


async def test_a_log_that_direct_output_fills_is_rotated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "ROTATION_CHECK_S", 0.05)
    file = logs.BoundedFile(tmp_path / "a.log", bytes_max=10)
    file.watch()
    file.path.write_bytes(b"printed by a handler")
    await eventually((tmp_path / "a.log.1").exists, "it is rotated")
    vars(file)["write"] = len  # the timer continues until the event loop ends
    file.close()


REDIRECT = """
import os, sys
from pathlib import Path
from sixfold.telemetry import log_limit, logs
file = logs.BoundedFile(Path(sys.argv[1]), bytes_max=200, redirect=True)
for number in range(100):
    file.write(f"line {number}\\n")
print("a stray print", flush=True)
os.system("echo a child of it")
"""


def test_direct_output_of_a_process_follows_the_log_rotation(tmp_path: Path) -> None:
    path = tmp_path / "process.log"
    subprocess.run([sys.executable, "-c", REDIRECT, str(path)], check=True)
    assert path.read_text().splitlines()[-2:] == ["a stray print", "a child of it"]


@pytest.mark.parametrize("name", ["SessionToken", "secret_access_key", "Authorization", "password", "jwt", "cookie"])
def test_a_value_with_a_secret_name_is_hidden(name: str) -> None:
    for value in ("x", b"x", {"a": "x"}, ["x"], 7):
        assert logs.redact(None, "info", {name: value}) == {name: logs.HIDDEN}


def test_the_password_of_a_url_in_an_error_is_hidden() -> None:
    line = logs.redact(None, "warning", {"reason": "postgres://shop:hunter2@db:5432/shop is down"})
    assert line == {"reason": "postgres://shop:[hidden]@db:5432/shop is down"}


def format_line(second: int, event: str, **fields: str) -> str:
    return json.dumps(
        {"event": event, "level": "info", "timestamp": f"2026-01-01T00:00:{second:02}.000000Z"} | fields,
        separators=(",", ":"),
    )


@pytest.fixture
def directory(sixfold: Sixfold) -> Path:
    log_dir = sixfold.data_dir / logs.DIRECTORY
    log_dir.mkdir(parents=True)
    (log_dir / "gateway.log").write_text(
        f"{format_line(1, 'ready')}\n{format_line(4, 'slow', level='warning', took_ms='900')}\n"
    )
    (log_dir / "functions.log.1").write_text(f"{format_line(0, 'assigned', function='orders.accept')}\n")
    crash = "Traceback (most recent call last):\n  File …\nMemoryError"
    (log_dir / "functions.log").write_text(
        f"{format_line(2, 'rejected', function='orders.accept', level='error', exception='ValueError: no')}\n"
        f"printed by a handler\n{format_line(3, 'accepted', function='orders.pay')}\n{crash}\n"
    )
    return log_dir


def test_lines_of_all_processes_are_merged_by_time(sixfold: Sixfold, directory: Path) -> None:
    lines = sixfold.run_ok("logs").splitlines()
    assert [text.partition(" ")[2] for text in lines] == [
        "functions assigned function=orders.accept",
        "gateway ready",
        "functions error rejected function=orders.accept",
        "no",  # of the exception, on a line of its own
        "functions printed by a handler",
        "functions accepted function=orders.pay",
        "functions Traceback (most recent call last):",
        "functions   File …",
        "functions MemoryError",
        "gateway warning slow took_ms=900",
    ]


def test_lines_can_be_filtered(sixfold: Sixfold, directory: Path) -> None:
    def list_events(*args: str) -> list[str]:
        return [json.loads(text)["event"] for text in sixfold.run_ok("logs", "--json", *args).splitlines()]

    assert list_events("gate") == ["ready", "slow"]
    assert list_events("--function", "orders.accept") == ["assigned", "rejected"]
    assert list_events("--level", "warning") == ["rejected", "slow"]
    assert list_events("--level", "error") == ["rejected"]
    assert list_events("--from", "2026-01-01T00:00:04Z") == ["slow"]
    assert list_events("--from", "2026-01-01T00:00:04.001Z") == []
    assert list_events("--from", "1s") == []
    assert list_events("--limit", "1") == ["slow"]
    assert list_events("--limit", "0") == []


def test_control_characters_in_log_lines_are_escaped(sixfold: Sixfold, directory: Path) -> None:
    (directory / "gateway.log").write_text(f"{format_line(1, 'came', agent=chr(27) + '[2J')}\n\x1b[2Jprinted\n")
    output = sixfold.run_ok("logs", "gateway")
    assert "\x1b" not in output
    assert output.count(r"\u001b[2J") == 2


def test_an_unknown_process_or_time_is_reported(sixfold: Sixfold, directory: Path) -> None:
    output = sixfold.run_failing("logs", "nobody", code=2)
    assert "process 'nobody' does not exist; expected one of: functions, gateway" in output
    for text in ("9" * 40, "yesterday"):
        assert f"--from: '{text}' is not a time; expected for example" in sixfold.run_failing(
            "logs", "--from", text, code=2
        )


def test_the_last_lines_of_a_log_are_whole_at_every_block_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    texts = [format_line(number % 60, f"event {number} {'é' * (number % 50)}") for number in range(1_000)]
    (path := tmp_path / "one.log").write_text("".join(f"{text}\n" for text in texts))
    for block in (1, 7, 1000, 1 << 20):
        monkeypatch.setattr(logs, "BLOCK_BYTES", block)
        assert [log_line.text for log_line in logs.read_last_lines("one", path, 20, lambda _: True)] == texts[-20:]


def test_follow_continues_across_log_rotations(tmp_path: Path) -> None:
    path = tmp_path / "one.log"
    file = logs.BoundedFile(path, bytes_max=500)
    file.write(f"{format_line(1, 'before')}\n")
    follower = logs.LogFollower("one", path)
    lines: list[logs.LogLine] = []
    for number in range(40):
        text = format_line(2, f"event {number}")
        file.write(text[:30])
        if number % 3 == 0:
            lines += follower.read()
        file.write(f"{text[30:]}\n")
        if number % 2 == 0:
            lines += follower.read()
    lines += follower.read()
    follower.close()
    file.close()
    assert [log_line.fields and log_line.fields["event"] for log_line in lines] == [
        f"event {number}" for number in range(40)
    ]


def test_follow_shows_new_lines_and_new_processes(sixfold: Sixfold, directory: Path) -> None:
    with running(sixfold, "logs", "--follow", "--limit", "1", ready="gateway warning slow") as process:
        with (directory / "gateway.log").open("a") as file:
            file.write(f"{format_line(5, 'goes on')}\n")
        read_until(process, "gateway goes on")
        (directory / "late.log").write_text(f"{format_line(6, 'is new')}\n")
        read_until(process, "late is new")
