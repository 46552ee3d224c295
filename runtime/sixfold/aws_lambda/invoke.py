"""Invokes a function with JSON, as Lambda's Invoke does, and returns its result and log.

A Lambda handler gets the JSON unchanged. For a function with event classes, the JSON is decoded as an event. The ids of
the events that it emits are derived from the request id, so that consumers detect a repeated call.
"""

from __future__ import annotations

import contextlib
import contextvars
import io
import json
import logging
import signal
import sys
import threading
import uuid
from collections.abc import Awaitable, Iterator
from typing import Any, BinaryIO, NamedTuple, TextIO

import msgspec

from sixfold import errors
from sixfold.aws_lambda.execution_environment import (
    VERSION,
    Configuration,
    ExecutionEnvironments,
    HandlerError,
)
from sixfold.aws_lambda.handler import LambdaFunction
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.resources import ResourceError
from sixfold.machine.clock import Clock
from sixfold.operations.replay import invoke
from sixfold.process import Process
from sixfold.publisher import EventTooLargeError
from sixfold.worker.calls.executor import ChildExitedError
from sixfold.worker.failures import retry
from sixfold.worker.failures.retry import AttemptTimeoutError
from sixfold_events.errors import EventDataError
from sixfold_events.formats import json_format

# The log of a call, whose last part is returned in `X-Amz-Log-Result`.
# A Lambda handler has its own process, whose output is captured. Typed functions run in this process. For them,
# standard output and error and Python's logging are captured while a call needs it. A context variable assigns each
# line to its call, also in threads, so that concurrent calls do not mix.

BYTES_MAX = 4096
"""Maximum size of the returned log. Lambda also returns the last 4 KB."""


class LogTail:
    """Keeps the last `BYTES_MAX` bytes of the log of one Lambda invocation."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._lock = threading.Lock()

    def write(self, text: str | bytes) -> None:
        """Appends `text` to the log. Drops old text that is no longer within the last `BYTES_MAX` bytes."""
        data = (text.encode(errors="replace") if isinstance(text, str) else text)[-BYTES_MAX:]
        with self._lock:
            self._data += data
            del self._data[:-BYTES_MAX]

    def to_bytes(self) -> bytes:
        """Returns the end of the invocation's log: at most the last 4096 bytes (`BYTES_MAX`)."""
        with self._lock:
            return bytes(self._data)


_current: contextvars.ContextVar[LogTail | None] = contextvars.ContextVar("sixfold-lambda-tail", default=None)
_lock = threading.Lock()
_capture = contextlib.ExitStack()
_listeners = 0


@contextlib.contextmanager
def capture_output() -> Iterator[LogTail]:
    """Captures what the current asyncio task prints and logs during the `with` block.

    This includes threads that inherit the task's context variables.
    """
    global _listeners
    with _lock:
        if not _listeners:
            _capture.enter_context(_tee_output())
        _listeners += 1
    tail = LogTail()
    try:
        with _current.set(tail):
            yield tail
    finally:
        with _lock:
            _listeners -= 1
            if not _listeners:
                _capture.close()


class _Tee(io.TextIOBase):
    """Copies output to the original stream and to the log of the current call."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        tail = _current.get()
        if tail is not None:
            tail.write(text)
        return self.stream.write(text)

    @property
    def buffer(self) -> BinaryIO:
        """The binary buffer of the original stream. Bytes written to it are not copied to the call's log."""
        return self.stream.buffer

    def flush(self) -> None:
        if not self.stream.closed:  # the garbage collector flushes too
            self.stream.flush()

    def fileno(self) -> int:
        return self.stream.fileno()

    def isatty(self) -> bool:
        return self.stream.isatty()


class _TailLogHandler(logging.Handler):
    """A logging handler that adds each message to the log of the current Lambda invocation."""

    def emit(self, record: logging.LogRecord) -> None:
        tail = _current.get()
        if tail is not None:
            tail.write(f"[{record.levelname}]\t{self.format(record)}\n")


@contextlib.contextmanager
def _tee_output() -> Iterator[None]:
    out = sys.stdout = _Tee(sys.stdout)
    err = sys.stderr = _Tee(sys.stderr)
    handler = _TailLogHandler()
    logging.getLogger().addHandler(handler)
    yield
    if sys.stdout is out:
        sys.stdout = out.stream
    if sys.stderr is err:
        sys.stderr = err.stream
    logging.getLogger().removeHandler(handler)


RESULT_BYTES_MAX = 6 * 1024 * 1024 + 100
"""Lambda's limit for the result of a function."""


class PayloadError(errors.UsageError):
    """The payload is not JSON, or not an event that the function accepts."""


class NotInvocableError(errors.UsageError):
    """A function with tables cannot be invoked directly.

    Tables belong to partitions. A direct call has no partition, so its writes would be lost.
    """


class Outcome(NamedTuple):
    """The result of a call."""

    body: bytes
    """JSON: the function's result, or the error in Lambda's format."""
    error: str = ""
    """`Handled` if the function raised a PermanentError, `Unhandled` for other errors; empty if it succeeded."""
    verdict: str = "ack"
    """What a worker would do next: `ack` (commit), `retry`, `dead_letter` or `halt` (stop the
    function)."""
    log: bytes = b""
    """The last part of the call's log."""
    reason: str = ""
    """The error in one line."""
    version: str = VERSION
    """The version that has run."""


def check(function: AnyFunction, payload: bytes, process: Process, request_id: str) -> None:
    """Checks that `function` can be invoked with `payload`, but does not invoke it.

    Raises PayloadError or NotInvocableError.
    """
    if isinstance(function, LambdaFunction):
        parse_json(payload)
        return
    if function.background is not None:
        raise NotInvocableError(f"{function.name} is the relay of an outbox, and takes no event; add one to the outbox")
    if function.tables:
        raise NotInvocableError(
            f"{function.name} has tables, which belong to partitions of its topics; publish its event instead"
        )
    try:
        invoke.encode_input(*invoke.read_event(function, _to_cloudevent(payload, request_id), process=process))
    except (errors.UsageError, EventDataError, EventTooLargeError) as error:
        raise PayloadError(str(error)) from error


async def call(
    function: AnyFunction,
    payload: bytes,
    *,
    process: Process,
    request_id: str,
    client_context: Any = None,
    version: str = VERSION,
) -> Outcome:
    """Runs `function` with `payload` for a Lambda Invoke request. Returns the outcome, which includes the log.

    Raises PayloadError and NotInvocableError. Errors of the handler are part of the outcome.
    """
    check(function, payload, process, request_id)
    if isinstance(function, LambdaFunction):
        environments = await process.resources.get(ExecutionEnvironments)
        return await call_handler(
            environments,
            function.configuration,
            payload,
            clock=process.clock,
            request_id=request_id,
            client_context=client_context,
        )
    with capture_output() as log:
        running_call = _call_typed_function(function, payload, process, request_id)
        return await _log_call(running_call, log, process.clock, request_id, version)


async def call_handler(
    environments: ExecutionEnvironments,
    function: Configuration,
    payload: bytes,
    *,
    clock: Clock,
    request_id: str,
    client_context: Any = None,
    qualifier: str = "",
) -> Outcome:
    """Calls a Lambda handler in one of `environments`. Its errors are part of the outcome.

    `qualifier` is the version or alias that the caller has named.
    """
    log = LogTail()
    response = environments.invoke(
        function,
        payload.strip() or b"{}",
        request_id=request_id,
        client_context=client_context,
        log=log.write,
        qualifier=qualifier,
    )
    return await _log_call(_to_outcome(response, function, request_id), log, clock, request_id, function.version)


async def _log_call(
    running_call: Awaitable[Outcome], log: LogTail, clock: Clock, request_id: str, version: str
) -> Outcome:
    """Awaits a call between Lambda's lines START and REPORT, and adds the log to its outcome."""
    log.write(f"START RequestId: {request_id} Version: {version}\n")
    started_s = clock.monotonic()
    outcome = await running_call
    duration_ms = (clock.monotonic() - started_s) * 1000
    if outcome.error:
        log.write(f"[ERROR] {outcome.reason}\n")
    log.write(f"END RequestId: {request_id}\nREPORT RequestId: {request_id}\tDuration: {duration_ms:.2f} ms\n")
    return outcome._replace(log=log.to_bytes(), version=version)


async def _to_outcome(response: Awaitable[bytes], function: Configuration, request_id: str) -> Outcome:
    try:
        body = await response
    except AttemptTimeoutError as error:
        message = f"{request_id} Task timed out after {function.timeout_s:.2f} seconds"
        return _build_error_outcome(request_id, "Sandbox.Timedout", message, [], retry.get_rule(error).value)
    except ChildExitedError as error:
        message = f"RequestId: {request_id} Error: {_describe_exit(error.code)}"
        return _build_error_outcome(request_id, "Runtime.ExitError", message, [], retry.get_rule(error).value)
    except Exception as error:
        stack = list(error.stack) if isinstance(error, HandlerError) else []
        return _build_error_outcome(request_id, type(error).__name__, str(error), stack, retry.get_rule(error).value)
    return _check_result_size(request_id, body)


def _describe_exit(code: int) -> str:
    """Returns the error message that AWS Lambda gives when a handler's process ends with the exit code `code`."""
    if code < 0:
        return f"Runtime exited with error: signal: {(signal.strsignal(-code) or str(-code)).lower()}"
    return f"Runtime exited with error: exit status {code}" if code else "Runtime exited without providing a reason"


async def _call_typed_function(function: AnyFunction, payload: bytes, process: Process, request_id: str) -> Outcome:
    event = _to_cloudevent(payload, request_id)
    try:
        invocation = await invoke.invoke(function, event, process=process, emit=True, is_delivery=True)
    except ResourceError as error:
        return _build_error_outcome(request_id, type(error).__name__, str(error), [], retry.Rule.RETRY.value)
    if invocation.error is None:
        return _encode_result(request_id, invocation.result)
    failure = invocation.error
    return _build_error_outcome(
        request_id, failure.errorType, failure.errorMessage, failure.stackTrace, invocation.verdict
    )


async def invoke_for_cli(function: LambdaFunction, payload: bytes, process: Process) -> invoke.Invocation:
    """Calls a Lambda function for `sixfold invoke`, and returns the same kind of result as for typed functions.

    Raises PayloadError.
    """
    request_id = str(uuid.uuid4())
    started_s = process.clock.monotonic()
    outcome = await call(function, payload, process=process, request_id=request_id)
    failure = None
    if outcome.error:
        body = json.loads(outcome.body)
        failure = invoke.Failure(**{name: body[name] for name in ("errorMessage", "errorType", "stackTrace")})
    return invoke.Invocation(
        function=function.name,
        event_id=request_id,
        result=None if failure else _to_json_result(outcome.body),
        error=failure,
        verdict=outcome.verdict,
        duration_ms=(process.clock.monotonic() - started_s) * 1000,
    )


def _to_json_result(body: bytes) -> Any:
    """Prepares a function's response body for use inside JSON: unchanged if it is valid JSON, else as text.

    Valid JSON is not decoded, because `msgspec` rejects NaN.
    """
    try:
        json.loads(body)
    except ValueError:
        return body.decode(errors="replace")
    return msgspec.Raw(body)


def _encode_result(request_id: str, result: Any) -> Outcome:
    try:
        body = json.dumps(result, ensure_ascii=False).encode()
    except (TypeError, ValueError) as error:
        return _build_error_outcome(
            request_id, "Runtime.MarshalError", f"Unable to marshal response: {error}", [], "dead_letter"
        )
    return _check_result_size(request_id, body)


def _check_result_size(request_id: str, body: bytes) -> Outcome:
    if len(body) > RESULT_BYTES_MAX:
        reason = f"Response payload size ({len(body)} bytes) exceeded maximum allowed payload size ({RESULT_BYTES_MAX} bytes)."
        return _build_error_outcome(request_id, "Function.ResponseSizeTooLarge", reason, [], "dead_letter")
    return Outcome(body)


def _build_error_outcome(request_id: str, kind: str, message: str, stack: list[str], verdict: str) -> Outcome:
    body = {"errorMessage": message, "errorType": kind, "requestId": request_id, "stackTrace": stack}
    handled = verdict == retry.Rule.DEAD_LETTER.value and "." not in kind
    return Outcome(
        json.dumps(body, separators=(",", ":")).encode(),  # msgspec rejects lone surrogates
        "Handled" if handled else "Unhandled",
        verdict,
        reason=f"{kind}: {message}".removesuffix(": "),
    )


def parse_json(payload: bytes) -> Any:
    """Decodes the payload of a call; an empty one is `{}`. Raises PayloadError."""
    try:
        return json.loads(payload.decode()) if payload.strip() else {}
    except (ValueError, RecursionError) as error:
        raise PayloadError(f"Could not parse request body into json: {error}") from error


def _to_cloudevent(payload: bytes, request_id: str) -> Any:
    """Returns the payload as a CloudEvent. Plain data becomes its `data`, with the request id as the event id."""
    document = json_format.parse(payload, is_exact=True)
    if isinstance(document, dict) and "specversion" in document:
        return document
    return {"specversion": "1.0", "id": request_id, "source": "/lambda", "data": document}
