"""Logging as JSON lines to size-limited files, or as text on a terminal.

Secrets are removed in both cases, and repeated warnings and errors are limited (`log_limit.py`).

A process calls `to_file` or `to_terminal` once at its start. All other code uses `structlog.get_logger()`. Warnings and
errors of the standard library's logging (uvicorn, aiokafka) are included.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import json
import logging
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import msgspec
import structlog

from sixfold import errors
from sixfold.concurrency.repeat_filter import remove_values
from sixfold.machine import clock as clocks
from sixfold.telemetry import log_limit
from sixfold_events.classes import models

# Reading log files: the last lines of several processes sorted by time, and new lines.

SUFFIX = ".log"
BLOCK_BYTES = 64 * 1024
LINE_BYTES_MAX = 1024 * 1024
"""Output without a newline is split into lines of this size."""


class LogLine(NamedTuple):
    """One line of a process's log file: its time, its text, and its JSON fields if it has any."""

    at: str
    """Time in RFC 3339 format, in UTC. Lines written without the logger have that of the previous line; empty if there
    is none."""
    process: str
    text: str
    """The line as in the file."""
    fields: dict[str, Any] | None
    """Its fields; None if it was written without the logger, for example by `print` or during a crash."""


LineFilter = Callable[[LogLine], bool]


def list_log_files(directory: Path) -> dict[str, Path]:
    """The log files in `directory` by process name."""
    return {path.name.removesuffix(SUFFIX): path for path in sorted(directory.glob(f"*{SUFFIX}"))}


def read_last_lines(process: str, path: Path, count: int, keep: LineFilter) -> list[LogLine]:
    """The last `count` lines that `keep` accepts, oldest first.

    Also reads the previous file `<name>.1` if necessary.
    """
    lines: list[LogLine] = []
    unstructured: list[str] = []

    def collect(at: str, fields: dict[str, Any] | None, texts: list[str]) -> None:
        lines.extend(line for text in texts if keep(line := LogLine(at, process, text, fields)))

    for data in _read_backwards([path, path.with_name(f"{path.name}.1")]):
        if (fields := _parse_fields(data)) is None:
            unstructured.append(_decode(data))  # gets the time of the previous line, which is read next
            continue
        collect(_get_timestamp(fields), None, unstructured)
        unstructured.clear()
        collect(_get_timestamp(fields), fields, [_decode(data)])
        if len(lines) >= count:
            break
    collect("", None, unstructured)
    return lines[:count][::-1]


def _read_backwards(files: list[Path]) -> Iterator[bytes]:
    """Yields the non-empty lines of `files` in reverse order."""
    for path in files:
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            position = file.seek(0, os.SEEK_END)
            rest = b""
            while position > 0:
                size = min(BLOCK_BYTES, position)
                position -= size
                file.seek(position)
                first, *lines = (file.read(size) + rest).split(b"\n")
                yield from filter(None, reversed(lines))
                rest = first
            if rest:
                yield rest


def _parse_fields(data: bytes) -> dict[str, Any] | None:
    if not data.startswith(b"{"):
        return None
    try:
        fields = msgspec.json.decode(data)
    except ValueError:
        return None
    return fields if isinstance(fields, dict) and "event" in fields else None


def _get_timestamp(fields: dict[str, Any]) -> str:
    return str(fields.get("timestamp", ""))


def _decode(data: bytes) -> str:
    return data.decode(errors="replace")


class LogFollower:
    """Reads new lines of a process's log, also after rotations and deletions."""

    def __init__(self, process: str, path: Path, *, from_start: bool = False) -> None:
        """Opens the log file `path`. With `from_start`, reading starts at its beginning, otherwise at its current end."""
        self._process = process
        self._path = path
        self._rest = b""
        self._at = ""
        self._file = self._open()
        if self._file is not None and not from_start:
            self._file.seek(0, os.SEEK_END)

    def _open(self) -> BinaryIO | None:
        try:
            return self._path.open("rb")
        except FileNotFoundError:
            return None

    def read(self) -> list[LogLine]:
        """The complete lines that were added since the last call."""
        self._file = self._file or self._open()
        lines = self._read_new_lines()
        if self._file is not None and self._is_rotated(self._file):
            lines += self._read_new_lines()  # lines added between the last read and the rotation
            self.close()
            self._file = self._open()
            lines += self._read_new_lines()
        return lines

    def _is_rotated(self, file: BinaryIO) -> bool:
        open_stat = os.fstat(file.fileno())
        try:
            path_stat = self._path.stat()
        except FileNotFoundError:
            return False  # the new file may not exist yet
        return (open_stat.st_dev, open_stat.st_ino) != (path_stat.st_dev, path_stat.st_ino)

    def _read_new_lines(self) -> list[LogLine]:
        if self._file is None:
            return []
        *lines, self._rest = (self._rest + self._file.read()).split(b"\n")
        if len(self._rest) > LINE_BYTES_MAX:
            lines, self._rest = [*lines, self._rest], b""
        return [self._parse_line(data) for data in lines if data]

    def _parse_line(self, data: bytes) -> LogLine:
        fields = _parse_fields(data)
        self._at = _get_timestamp(fields) if fields is not None else self._at
        return LogLine(self._at, self._process, _decode(data), fields)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


DIRECTORY = "logs"
BYTES_MAX = 16 * 1024 * 1024
"""Size at which a log is rotated. One older file is kept."""
ROTATION_CHECK_S = 15.0
"""Interval at which a log is rotated if direct output, such as that of `print`, has filled it."""
HIDDEN = "[hidden]"

# Values of keys with these names are never written. `key` alone is a record's key and not secret.
_SECRET = re.compile(
    r"token|secret|passw|passphrase|authorization|credential|private|jwt|assertion|plaintext|data_?key|cookie", re.I
)
_BEARER = re.compile(r"\b(Bearer|Basic)\s+[A-Za-z0-9+/=._~-]{8,}", re.I)
_URL_PASSWORD = re.compile(r"(://[^\s/:@]*:)(\S+)(?=@)")
_ASSIGNED_SECRET = re.compile(
    r"""((?:passw(?:or)?d|pwd|secret|token|api_?key)(?:=|['"]: ))('[^']*'|"[^"]*"|[^\s&;,]+)""", re.I
)
_SECRET_CHARS_MIN = 4
"""A shorter value would match ordinary text."""
_DEPTH_MAX = 6
_BROKERS_ERRORS = "aiokafka.errors"


def redact(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """A structlog processor that replaces secret values, passwords of URLs and Authorization headers by `[hidden]`."""
    return {name: _redact_value(name, value, 0) for name, value in event.items()}


def hide_secrets(text: str, environ: Mapping[str, str]) -> str:
    """Hides in `text` the passwords of URLs, values such as `password=…`, and the secrets that `environ` has."""
    secrets = [value for name, value in environ.items() if _SECRET.search(name) or name.endswith("_KEY")]
    secrets += [match[2] for value in environ.values() for match in _URL_PASSWORD.finditer(value)]
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= _SECRET_CHARS_MIN:
            text = text.replace(secret, HIDDEN)
    for pattern in (_URL_PASSWORD, _ASSIGNED_SECRET):
        text = pattern.sub(rf"\1{HIDDEN}", text)
    return _BEARER.sub(rf"\1 {HIDDEN}", text)


def _redact_value(name: str, value: Any, depth: int) -> Any:
    if _SECRET.search(name) and not isinstance(value, bool | None):
        return HIDDEN
    if depth > _DEPTH_MAX:
        return HIDDEN
    if isinstance(value, str):
        return _BEARER.sub(rf"\1 {HIDDEN}", _URL_PASSWORD.sub(rf"\1{HIDDEN}", value))
    if isinstance(value, int | float | None):
        return value
    if isinstance(value, list | tuple | set):
        return [_redact_value("", item, depth + 1) for item in value]
    if isinstance(value, msgspec.Struct) or dataclasses.is_dataclass(value):
        return repr(value) if models.find_encrypted_value(value) else value  # the text of an event hides such fields
    # Last, because the first check of a type writes to every subclass of Mapping, whose memory forked processes share.
    if isinstance(value, Mapping):
        return {str(key): _redact_value(str(key), item, depth + 1) for key, item in value.items()}
    return value


def escape_control(text: str) -> str:
    """Escapes control characters, which a terminal would interpret."""
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in text)


def _escape_line(_logger: Any, _method: str, line: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """A structlog processor after which no text of a record can control the terminal, or look like another line."""
    return {escape_control(name): _escape_value(name, value) for name, value in line.items()}


def _escape_value(name: str, value: Any) -> Any:
    if name in ("event", "exception", "stack"):
        return "\n  ".join(map(escape_control, str(value).split("\n")))
    text = value if isinstance(value, str) else repr(value)
    return value if text.isprintable() else collections.UserString(text)  # which the renderer prints with `repr`


class BoundedFile:
    """A text file for appending, with a size limit. When it is full, it is renamed to `<name>.1` and a new file starts.

    With the option `redirect`, the process's standard output and error also go to the file, even after such a rotation.
    So the log contains stray prints and tracebacks.
    """

    def __init__(self, path: Path, *, bytes_max: int = BYTES_MAX, redirect: bool = False) -> None:
        self.path = path
        self._bytes_max = bytes_max
        self._redirect = redirect
        self._lock = threading.Lock()
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._descriptor = self._open()

    def _open(self) -> int:
        descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        if self._redirect:
            os.dup2(descriptor, 1)
            os.dup2(descriptor, 2)
        return descriptor

    def write(self, text: str) -> None:
        """Appends `text`. On a full disk, log lines are lost, but the process continues."""
        data = text.encode(errors="backslashreplace")
        with self._lock:
            try:
                if os.fstat(self._descriptor).st_size + len(data) > self._bytes_max:
                    self._rotate()
                os.write(self._descriptor, data)
            except OSError:
                return

    def watch(self) -> None:
        """Rotates the file if it is full, now and every `ROTATION_CHECK_S` seconds. Call it in the event loop."""
        self.write("")
        loop = asyncio.get_running_loop()
        loop.call_later(clocks.compute_tick_delay_s(loop.time(), ROTATION_CHECK_S), self.watch)

    def _rotate(self) -> None:
        with contextlib.suppress(FileNotFoundError):  # it was deleted
            self.path.replace(self.path.with_name(f"{self.path.name}.1"))
        old = self._descriptor
        self._descriptor = self._open()
        os.close(old)

    def flush(self) -> None:
        """Does nothing, because writes are not buffered."""

    def close(self) -> None:
        os.close(self._descriptor)


RETRIES_S = 15.0
"""The Kafka client logs each retry as a warning or an error. Those of the first seconds are normal: a new topic has no
leader yet, or a broker restarts. They are logged as debug messages until a message has been repeated for this long."""
_KAFKA_CLIENT = "aiokafka"
_RETRYING = (_KAFKA_CLIENT, "sixfold.bus.kafka")
_NULL_HANDLER = logging.NullHandler()


def _format_message(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except TypeError, ValueError:
        return str(record.msg)


class _StructlogHandler(logging.Handler):
    """Forwards records of the standard library's logging to structlog."""

    def __init__(self) -> None:
        super().__init__()
        self._retries: dict[tuple[str, str], tuple[float, float]] = {}
        """First and last time of each message of the Kafka client, by logger and text without arguments."""

    def _choose_level(self, record: logging.LogRecord) -> int:
        if not record.name.startswith(_KAFKA_CLIENT) or record.exc_info:
            return record.levelno
        message = record.name, str(record.msg)
        first, last = self._retries.get(message, (record.created, record.created))
        if record.created - last > RETRIES_S:
            first = record.created
        self._retries[message] = first, record.created
        return record.levelno if record.created - first > RETRIES_S else logging.DEBUG

    def emit(self, record: logging.LogRecord) -> None:
        message = _format_message(record)
        error = record.exc_info[1] if record.exc_info else None
        if type(error).__module__ == _BROKERS_ERRORS:
            # For a lost broker or connection, the stack in the client is not useful.
            message, error = f"{message}: {error}", None
        level = min(self._choose_level(record) // 10 * 10, logging.CRITICAL)  # structlog knows only the standard levels
        # The Kafka client's retries differ in their numbers. Those of other loggers may name different records.
        fields = (
            {log_limit.TEMPLATE: (record.name, remove_values(message))} if record.name.startswith(_RETRYING) else {}
        )
        structlog.get_logger().log(level, message, logger=record.name, exc_info=error, **fields)


def to_file(path: Path, *, redirect: bool = False, **context: str) -> BoundedFile:
    """Starts logging JSON lines to `path`. Extra keyword arguments, like process="gateway", are added to each line."""
    file = BoundedFile(path, redirect=redirect)
    _configure([structlog.processors.format_exc_info, redact, _as_json], structlog.WriteLoggerFactory(file))  # type: ignore[arg-type]
    _capture_stdlib()
    structlog.contextvars.bind_contextvars(**context)
    return file


FORMAT_VARIABLE = "SIXFOLD_LOG_FORMAT"
"""Format of the log on standard error: `text` (default), or `json` for one object on each line, as in log files."""


def _is_json_format() -> bool:
    name = os.environ.get(FORMAT_VARIABLE) or "text"
    if name not in ("text", "json"):
        raise errors.UsageError(f"{FORMAT_VARIABLE}: expected text or json, found {name[:64]!r}")
    return name == "json"


class _StandardError:
    """Writes to the current `sys.stderr`, which may be replaced later."""

    def write(self, text: str) -> None:
        sys.stderr.write(text)

    def flush(self) -> None:
        sys.stderr.flush()


def to_terminal(*, level: int = logging.INFO, include_stdlib: bool = True) -> None:
    """Starts logging lines of at least `level` to standard error: text, with colours on a terminal, or else JSON.

    With `include_stdlib`, warnings and errors from the standard library's `logging` are included.
    """
    renderer = structlog.dev.ConsoleRenderer(
        colors=sys.stderr.isatty(), exception_formatter=structlog.dev.plain_traceback
    )
    renderers: list[Any] = [structlog.processors.format_exc_info, redact]
    renderers += [_as_json] if _is_json_format() else [_escape_line, renderer]
    _configure(renderers, structlog.WriteLoggerFactory(_StandardError()), level)  # type: ignore[arg-type]
    if include_stdlib:
        _capture_stdlib()
    else:
        logging.getLogger(_KAFKA_CLIENT).addHandler(_NULL_HANDLER)  # keeps its retries out of a command's output


_limit = log_limit.LogLimit(clocks.SystemClock().monotonic)
_PACKAGE_DIRECTORY = f"{Path(__file__).parents[1]}{os.sep}"
_add_path = structlog.processors.CallsiteParameterAdder(
    [structlog.processors.CallsiteParameter.PATHNAME], additional_ignores=[__name__]
)


class _RetryFilter(logging.Filter):
    """Passes each warning or error of the Kafka client once a minute, whatever numbers and quoted values it has."""

    def __init__(self) -> None:
        super().__init__()
        self._messages: set[tuple[str, str]] = set()
        self._window_end_s = 0.0

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING or any(isinstance(h, _StructlogHandler) for h in logging.root.handlers):
            return True  # that handler has a limit of its own
        if record.created >= self._window_end_s:
            self._messages = set()
            self._window_end_s = record.created + log_limit.WINDOW_S
        message = record.name, remove_values(_format_message(record))
        is_new = message not in self._messages
        self._messages.add(message)
        return is_new


_RETRY_FILTER = _RetryFilter()
_RETRY_LOGGERS = (
    _KAFKA_CLIENT,
    *(f"aiokafka.{name}" for name in ("client", "cluster", "conn", "consumer.fetcher", "consumer.group_coordinator")),
    "sixfold.bus.kafka.rebalance",
)
"""A logger's filter does not apply to its children."""


def forward_to_stdlib() -> None:
    """Passes the framework's lines to the standard library's logger `sixfold`, unless structlog is configured.

    It is for a program that hosts Sixfold. structlog's default would print all levels to standard output, with the
    local variables of tracebacks. The program's own structlog lines do not change. It also limits the Kafka client's retries.
    """
    for name in _RETRY_LOGGERS:
        logging.getLogger(name).addFilter(_RETRY_FILTER)
    if not structlog.is_configured():
        structlog.configure(processors=[_forward_own_line, *structlog.get_config()["processors"]])


def _forward_own_line(logger: Any, method: str, line: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    is_from_stdlib = "logger" in line  # `_StructlogHandler` would return it to this function without end
    if is_from_stdlib or not _add_path(logger, method, {})["pathname"].startswith(_PACKAGE_DIRECTORY):
        return line
    fields = _limit(logger, method, structlog.processors.add_log_level(logger, method, line))
    level = logging.getLevelNamesMapping()[fields.pop("level").upper()]
    exc_info = fields.pop("exc_info", method == "exception")
    fields = _escape_line(logger, method, redact(logger, method, fields))
    parts = [str(fields.pop("event", "")), *(f"{name}={value!r}" for name, value in fields.items())]
    logging.getLogger("sixfold").log(level, "%s", " ".join(parts), exc_info=exc_info or None)
    raise structlog.DropEvent


def flush_suppressed() -> None:
    """Writes how many repeated lines were left out since the last such report. Call it before the process ends."""
    _limit.flush()


def _configure(renderers: Sequence[Any], factory: Any, level: int = logging.INFO) -> None:
    global _limit
    _limit = log_limit.LogLimit(clocks.SystemClock().monotonic)
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            _limit,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            *renderers,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=factory,
        cache_logger_on_first_use=False,
    )


def _capture_stdlib() -> None:
    root = logging.getLogger()
    root.handlers[:] = [_StructlogHandler()]
    if root.level != logging.WARNING:  # a change writes to all loggers, whose memory forked processes share
        root.setLevel(logging.WARNING)
    logging.captureWarnings(True)


def _as_json(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> str:
    try:
        return msgspec.json.encode(event, enc_hook=repr).decode()
    except UnicodeEncodeError:  # a lone surrogate, which becomes `?`
        text = json.dumps(event, default=repr, ensure_ascii=False, separators=(",", ":"))
        return text.encode(errors="replace").decode()
