"""The program of a Lambda handler's process. It handles one event at a time, as on AWS.

`execution_environment.py` starts it as a script and communicates over a socket. The handler's module is imported in the
main thread, after Lambda's logging was set up. To save start time and memory per handler process, this file imports
little of the standard library and nothing of Sixfold. As on AWS, the process ends if the handler raises an exception
that is not an `Exception`, or one for which `str()` fails.

Source: awslambdaric 4.2.2, AWS's runtime interface client for Python.
"""

from __future__ import annotations

import functools
import importlib
import json
import logging
import os
import sys
import threading
import time
import traceback
import types
from collections.abc import Callable, Mapping
from typing import Any, BinaryIO, cast

LENGTH_BYTES = 4
LOG_FORMAT = "[%(levelname)s]\t%(asctime)s.%(msecs)03dZ\t%(aws_request_id)s\t%(message)s\n"
W3C_FIELDS = ("traceparent", "tracestate", "baggage")
CLIENT_FIELDS = ("installation_id", "app_title", "app_version_name", "app_version_code", "app_package_name")
_PR_SET_PDEATHSIG = 1
_SIGKILL = 9
_PARENT_POLL_S = 0.2


class ReportedError(Exception):
    """An error that is not the handler's own, for example an event that is not JSON. `kind` is AWS's error type."""

    def __init__(self, kind: str, message: str, stack: list[str] | None = None) -> None:
        super().__init__(message)
        self.kind = kind
        self.stack = stack or []


# JSON encoding of events and results.


def unmarshal(payload: bytes) -> Any:
    """Decodes the event. Raises ReportedError for invalid JSON, including NaN."""
    text = payload.decode(errors="replace")

    def reject(constant: str) -> None:
        raise json.JSONDecodeError("Expecting value", text, text.index(constant))

    try:
        return json.loads(text, parse_constant=reject)
    except (ValueError, RecursionError) as error:
        reason = str(error)
        if isinstance(error, json.JSONDecodeError) and text[: error.pos].rstrip().endswith("{"):
            reason = reason.replace("double quotes", "double quotes or '}'", 1)
        raise ReportedError("Runtime.UnmarshalError", f"Unable to unmarshal input: {reason}") from error


def marshal(result: Any) -> bytes:
    """Encodes a handler's result as JSON, as AWS does.

    Decimals become numbers, bytes become text, and values with `_asdict()` become objects. A result of type bytes is
    sent unchanged. Raises ReportedError for values that JSON does not support.
    """
    if isinstance(result, bytes):
        return result
    parts: list[str] = []
    try:
        _encode(result, parts.append)
        return "".join(parts).encode()
    except Exception as error:
        raise ReportedError("Runtime.MarshalError", f"Unable to marshal response: {error}") from error


def _encode(value: Any, add: Callable[[str], None]) -> None:
    if isinstance(value, str | bytes):
        add(json.encoder.encode_basestring(_to_text(value)))
    elif value is None or isinstance(value, int | float):
        add(json.dumps(value))
    elif not isinstance(value, list) and callable(as_dict := getattr(value, "_asdict", None)):
        _encode(dict(as_dict()), add)
    elif isinstance(value, list | tuple):
        separator = "["
        for element in value:
            add(separator)
            _encode(element, add)
            separator = ", "
        add("]" if value else "[]")
    elif isinstance(value, dict):
        separator = "{"
        for key, member in value.items():
            add(separator + json.encoder.encode_basestring(_encode_key(key)) + ": ")
            _encode(member, add)
            separator = ", "
        add("}" if value else "{}")
    elif (decimal := sys.modules.get("decimal")) is not None and isinstance(value, decimal.Decimal):
        add("NaN" if value.is_nan() else str(value))
    else:
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


def _encode_key(key: Any) -> str:
    if isinstance(key, str | bytes):
        return _to_text(key)
    if key is None or isinstance(key, int | float):
        return json.dumps(key)
    raise TypeError(f"keys must be str, int, float, bool or None, not {type(key).__name__}")


def _to_text(value: str | bytes) -> str:
    return value.decode() if isinstance(value, bytes) else value


# The second argument of a handler. Source: AWS Lambda Developer Guide, "context object in Python".


class LambdaContext:
    """The context of a call, with Lambda's names."""

    def __init__(self, call: Mapping[str, Any]) -> None:
        """Builds the `context` argument of a Lambda handler from the invocation `call` and environment variables."""
        self.function_name = os.environ["AWS_LAMBDA_FUNCTION_NAME"]
        self.function_version = os.environ["AWS_LAMBDA_FUNCTION_VERSION"]
        self.memory_limit_in_mb = os.environ["AWS_LAMBDA_FUNCTION_MEMORY_SIZE"]
        self.log_group_name = os.environ["AWS_LAMBDA_LOG_GROUP_NAME"]
        self.log_stream_name = os.environ["AWS_LAMBDA_LOG_STREAM_NAME"]
        self.invoked_function_arn: str = call["arn"]
        self.aws_request_id: str = call["request_id"]
        self.tenant_id: str | None = None
        self.identity = types.SimpleNamespace(cognito_identity_id=None, cognito_identity_pool_id=None)
        client_context = call["client_context"] if isinstance(call["client_context"], dict) else None
        self.client_context = None if client_context is None else _build_client_context(client_context)
        self._w3c = (client_context or {}).get("w3c")
        self._deadline_s = _now_s() + call["timeout_s"]

    def get_remaining_time_in_millis(self) -> int:
        """Remaining time of the call; 0 after its timeout."""
        return max(0, int((self._deadline_s - _now_s()) * 1000))

    def log(self, message: object) -> None:
        """Writes `message` to the log without a newline."""
        sys.stdout.write(str(message))

    def w3c(self) -> dict[str, str]:
        """Returns the W3C trace context that the caller sent in the field `w3c` of Lambda's client context."""
        trace_context = self._w3c if isinstance(self._w3c, dict) else {}
        return {name: trace_context[name] for name in W3C_FIELDS if isinstance(trace_context.get(name), str)}

    def __repr__(self) -> str:
        return f"LambdaContext(function_name={self.function_name!r}, aws_request_id={self.aws_request_id!r})"


def _build_client_context(client_context: dict[str, Any]) -> types.SimpleNamespace:
    client = client_context.get("client")
    if isinstance(client, dict):
        client = types.SimpleNamespace(**{name: client.get(name) for name in CLIENT_FIELDS})
    return types.SimpleNamespace(custom=client_context.get("custom"), env=client_context.get("env"), client=client)


def _create_trace_header() -> str:
    """Returns X-Ray's header for a call that is not traced."""
    epoch_s = int(time.time())  # noqa: TID251 (a handler's process has no Clock)
    return f"Root=1-{epoch_s:08x}-{os.urandom(12).hex()};Parent={os.urandom(8).hex()};Sampled=0"


def _now_s() -> float:
    return time.monotonic()  # noqa: TID251 (a handler's process has no Clock)


# Logging. The root logger gets a handler before the user's module is imported, so `logging.basicConfig` has no effect.


class LogHandler(logging.Handler):
    """Writes log records to standard output, and adds the id of the current request."""

    def __init__(self) -> None:
        super().__init__()
        self.request_id = ""
        self.setFormatter(logging.Formatter(LOG_FORMAT, "%Y-%m-%dT%H:%M:%S"))
        self.addFilter(self._identify)

    def emit(self, record: logging.LogRecord) -> None:
        sys.stdout.write(self.format(record))

    def _identify(self, record: logging.LogRecord) -> bool:
        record.aws_request_id = self.request_id
        record.tenant_id = None
        return True


# Importing and calling the handler.


def load(module: str, attribute: str, file: str | None) -> Callable[[Any, Any], Any]:
    """Imports `module` from `file`, and returns the handler named `attribute`. Raises ReportedError if that fails."""
    try:
        target: Any = importlib.import_module(module) if file is None else _import_file(module, file)
    except ImportError as error:
        raise ReportedError("Runtime.ImportModuleError", f"Unable to import module '{module}': {error}") from error
    except SyntaxError as error:
        location = f'  File "{error.filename}" Line {error.lineno}\n    {error.text}'
        raise ReportedError(
            "Runtime.UserCodeSyntaxError", f"Syntax error in module '{module}': {error}", [location]
        ) from error
    try:
        target = functools.reduce(getattr, attribute.split("."), target)
    except AttributeError as error:
        raise ReportedError("Runtime.HandlerNotFound", f"Handler '{attribute}' missing on module '{module}'") from error
    if not callable(target):
        raise ReportedError(
            "Runtime.HandlerNotFound",
            f"'{attribute}' of module '{module}': expected handler(event, context), found {target!r}",
        )
    return cast("Callable[[Any, Any], Any]", target)


def _import_file(name: str, file: str) -> types.ModuleType:
    import importlib.util

    if package := name.rpartition(".")[0]:
        importlib.import_module(package)
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, file)
        if spec is None or spec.loader is None:
            raise ImportError(f"{file} is not a Python module")
        sys.modules[name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[name])
    return sys.modules[name]


def respond(handler: Callable[[Any, Any], Any], payload: bytes, context: LambdaContext) -> bytes:
    """Calls the Lambda handler, and returns the message to send to the parent process.

    The message is a newline followed by the result, or else the encoded error. Async handlers, which AWS does not
    support, are awaited.
    """
    try:
        result = handler(unmarshal(payload), context)
        if isinstance(result, types.CoroutineType):
            result = _get_event_loop().run_until_complete(result)
        return b"\n" + marshal(result)
    except Exception as error:
        return encode_error(error)


@functools.cache
def _get_event_loop() -> Any:
    """Returns the one event loop that runs all calls of an async handler.

    Calls share it because objects that a handler keeps between calls, such as connections, are bound to their loop.
    """
    import asyncio

    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    return loop


def encode_error(error: Exception) -> bytes:
    """Encodes an exception as JSON in AWS's error format, and adds the names of its class and base classes."""
    if isinstance(error, ReportedError):
        payload = {"errorType": error.kind, "errorMessage": str(error), "stackTrace": error.stack, "classes": []}
    else:
        classes = [f"{cls.__module__}.{cls.__qualname__}" for cls in type(error).__mro__]
        payload = {
            "errorType": type(error).__name__,
            "errorMessage": str(error),
            "stackTrace": _format_stack(error),
            "classes": classes,
        }
    return json.dumps(payload).encode()


def _format_stack(error: Exception) -> list[str]:
    """The stack trace, starting with the first frame of the user's code."""
    frames = [
        (frame.filename, frame.lineno or 0, frame.name, frame.line)
        for frame in traceback.extract_tb(error.__traceback__)
    ]
    runtime_paths = (
        __file__,
        "<frozen importlib",
        os.path.dirname(importlib.__file__),
        f"{os.path.dirname(os.__file__)}/asyncio/",
    )
    while frames and frames[0][0].startswith(runtime_paths):
        frames.pop(0)
    return traceback.format_list(frames)  # from plain tuples, without the markers below a line


def read(stream: BinaryIO) -> bytes | None:
    """Reads the next message; None if the other side has closed the connection."""
    head = stream.read(LENGTH_BYTES)
    return stream.read(int.from_bytes(head, "big")) if len(head) == LENGTH_BYTES else None


def write(stream: BinaryIO, message: bytes) -> None:
    """Sends a message."""
    stream.write(len(message).to_bytes(LENGTH_BYTES, "big") + message)
    stream.flush()


def end_with_parent() -> None:
    """Kills this process when its parent dies, even while the handler is running.

    This is `sixfold.machine.platform.end_with_parent`, which this script cannot import.
    """
    parent = os.getppid()

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_PARENT_POLL_S)
        os.kill(os.getpid(), _SIGKILL)

    try:
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, _SIGKILL)
    except ImportError, OSError, AttributeError:
        threading.Thread(target=watch, name="watch-parent", daemon=True).start()


def main(descriptor: int) -> None:
    """Imports the handler named in the first message, then answers calls until the connection is closed."""
    end_with_parent()
    os.set_inheritable(descriptor, False)
    logging.Formatter.converter = time.gmtime
    log = LogHandler()
    logging.getLogger().addHandler(log)
    if level := os.environ.get("AWS_LAMBDA_LOG_LEVEL", "").upper():
        logging.getLogger().setLevel("DEBUG" if level == "TRACE" else level)
    with open(descriptor, "rb") as requests, open(descriptor, "wb", closefd=False) as replies:
        if (first := read(requests)) is None:
            return
        setup = json.loads(first)
        sys.path[:] = dict.fromkeys([*setup["path"], *sys.path])
        try:
            handler = load(setup["module"], setup["attribute"], setup["file"])
        except Exception as error:
            write(replies, encode_error(error))
            return
        write(replies, b"")
        while (message := read(requests)) is not None:
            head, _, payload = message.partition(b"\n")
            context = LambdaContext(json.loads(head))
            log.request_id = context.aws_request_id
            os.environ["_X_AMZN_TRACE_ID"] = _create_trace_header()
            write(replies, respond(handler, payload, context))


if __name__ == "__main__":
    main(int(sys.argv[1]))
