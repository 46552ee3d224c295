"""Lambda's execution environments: processes that call a handler, one event at a time.

If no process is free for a call, a new one is started. It is kept for further calls, and ends when it has been idle for
`IDLE_TIMEOUT_S`. If a call exceeds its time limit, its process is killed. A timeout, an exit or a crash counts as a
failed attempt. The handler's output goes to the standard output and error of the parent. Each process runs
`bootstrap.py`, and has a home and temporary directory that is deleted at its end.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import functools
import itertools
import json
import os
import signal
import site
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import structlog

from sixfold import errors
from sixfold.aws_lambda import runtime_variables, tmp_directory
from sixfold.files.temporary import reserve_directory
from sixfold.gateway.aws.account import ACCOUNT, REGION
from sixfold.process import Process
from sixfold.worker.calls.executor import START_TIMEOUT_S, ChildExitedError, ChildProcess, suspend_time_limit
from sixfold.worker.failures.retry import AttemptTimeoutError

VERSION = "$LATEST"

# The configuration of a Lambda function: name, limits, and location of its handler.


@dataclass(frozen=True)
class HandlerReference:
    """The location of a handler, such as `orders/app.py:handler` or `orders.app:handler`."""

    module: str
    attribute: str
    file: str | None = None
    """File of the module; None if it is imported by name."""
    summary: str = ""
    """The first paragraph of the handler's docstring."""


@dataclass(frozen=True)
class Configuration:
    """Everything that a process needs to call a Lambda function."""

    name: str
    handler: HandlerReference
    timeout_s: float
    memory_mb: int
    version: str = VERSION
    region: str = REGION
    may_share_tmp: bool = False
    """Whether the user has asked for concurrent calls, so that they also overlap without a /tmp of their own."""


class ExceededLimit(NamedTuple):
    """Why a process was killed."""

    reason: str
    is_memory: bool = False


@dataclass(frozen=True, kw_only=True)
class Interpreter:
    """How the process of one execution environment is started."""

    command: tuple[str, ...]
    """Ends with Python, so that its arguments can be appended."""
    environment: Mapping[str, str] = field(repr=False)
    directory: Path
    """The working directory."""
    task_root: Path
    """The directory of the code, as the process sees it."""
    module_path: Sequence[str]
    """Modules are searched here first."""
    enforce_limits: Callable[[int], Awaitable[ExceededLimit]] | None = None
    """Watches the process with this id. Returns if it kills the process."""
    on_output: Callable[[bytes], None] | None = None
    """Gets the output instead of the parent's standard output and error."""
    is_wrapped: bool = False
    """Whether `command` exits with 128 plus the number of the signal that has ended Python."""


InterpreterOpener = Callable[[Configuration], contextlib.AbstractAsyncContextManager[Interpreter]]
"""Prepares an execution environment. The block ends after its process."""


@contextlib.asynccontextmanager
async def _open_local_interpreter(function: Configuration) -> AsyncIterator[Interpreter]:
    """Yields an interpreter like this process, with a home and temporary directory of its own."""
    if message := runtime_variables.find_unsupported(os.environ):
        structlog.get_logger().warning(message, action="lambda.unsupported_variable", function=function.name)
    async with reserve_directory(Path(tempfile.gettempdir()), "sixfold-lambda-") as home:
        # The user's credentials for AWS and the user's packages stay available.
        _link_aws_directory(home)
        task_root = _find_task_root(function.handler)
        wrapper = () if _find_local_obstacle(function) else tmp_directory.create_private(home, task_root)
        yield Interpreter(
            command=(*wrapper, sys.executable),
            is_wrapped=bool(wrapper),
            environment={**os.environ, "HOME": str(home), "TMPDIR": str(home), "PYTHONUSERBASE": site.getuserbase()},
            directory=Path(),
            task_root=task_root,
            module_path=sys.path,
        )


def _find_local_obstacle(function: Configuration) -> str:
    return tmp_directory.find_obstacle(_find_task_root(function.handler))


def _link_aws_directory(home: Path) -> None:
    if os.path.isdir(aws_dir := os.path.expanduser("~/.aws")):
        (home / ".aws").symlink_to(aws_dir)


def _find_task_root(handler: HandlerReference) -> Path:
    """Returns the directory that has the handler's module, or its outermost package."""
    if handler.file is None:
        return Path.cwd()
    file = Path(handler.file).absolute()
    depth = handler.module.count(".") + (file.stem == "__init__")
    return file.parents[min(depth, len(file.parents) - 1)]


def find_handler_reference(handler: Callable[[Any, Any], Any], is_wrapper: Callable[[Any], bool]) -> HandlerReference:
    """Finds the module attribute from which another process can import `handler`.

    The attribute's value must be `handler` itself or a wrapper of it. The function `is_wrapper` tells whether a value
    is such a wrapper. Raises DeclarationError if there is no such attribute.
    """
    own_module = sys.modules.get(getattr(handler, "__module__", ""))
    namespaces = [
        getattr(handler, "__globals__", {}),
        *(getattr(loaded_module, "__dict__", {}) for loaded_module in (own_module, *sys.modules.values())),
    ]
    for namespace in namespaces:
        names = (name for name, value in list(namespace.items()) if value is handler or is_wrapper(value))
        attribute = _find_method_name(namespace, handler) or next(names, None)
        if attribute is not None:
            module = namespace["__name__"]
            file = namespace.get("__file__")
            if module == "__main__" and file is not None:
                module = Path(file).stem
            return HandlerReference(module, attribute, None if file is None else str(Path(file).absolute()))
    raise errors.DeclarationError(
        f"{handler!r}: a Lambda handler runs in its own process, which imports it by name; define it, or "
        "assign it, at the top level of a module"
    )


def _find_method_name(namespace: dict[str, Any], handler: Callable[[Any, Any], Any]) -> str | None:
    """Returns the name of `handler` if it is a static or class method, for example `Orders.handler`.

    Returns None if it is not a method of a class in `namespace`.
    """
    name = getattr(handler, "__qualname__", "")
    first, *rest = name.split(".")
    resolved = functools.reduce(lambda value, attribute: getattr(value, attribute, None), rest, namespace.get(first))
    return name if rest and resolved == handler else None


ARGUMENTS = ("-P", "-u", str(Path(__file__).with_name("bootstrap.py")))
LOAD_ERRORS = ("Runtime.ImportModuleError", "Runtime.UserCodeSyntaxError", "Runtime.HandlerNotFound")
IDLE_TIMEOUT_S = 300.0
"""How long an idle process is kept."""
REPLY_BYTES_MAX = 64 * 1024 * 1024
"""A process that announces a larger reply is killed. Smaller replies above Lambda's limit get Lambda's error."""
_DEFAULT_VARIABLES = {
    "LANG": "C.UTF-8",  # many machines lack AWS's en_US.UTF-8
    "TZ": ":UTC",
    "AWS_XRAY_CONTEXT_MISSING": "LOG_ERROR",
    "AWS_XRAY_DAEMON_ADDRESS": "127.0.0.1:2000",
    # AWS's tracing libraries see LAMBDA_TASK_ROOT, and would look for the X-Ray daemon.
    "AWS_XRAY_SDK_ENABLED": "false",
    "POWERTOOLS_TRACE_DISABLED": "true",
}


def format_arn(name: str, region: str = REGION) -> str:
    """The ARN of a function."""
    return f"arn:aws:lambda:{region}:{ACCOUNT}:function:{name}"


class HandlerError(errors.SixfoldError):
    """Base class of the errors that handlers raised in their own processes.

    The class of the original exception cannot be imported here, so each error has a new class with the same name.
    """

    stack: tuple[str, ...] = ()
    """The stack from the handler's first frame on, as on AWS."""


class HandlerLoadError(errors.DeclarationError, HandlerError):
    """The handler's module cannot be imported, or does not contain the handler."""


def rebuild_error(failure: Mapping[str, Any]) -> Exception:
    """Recreates the exception that a handler's process reported. A `PermanentError` stays a `PermanentError`."""
    name = failure["errorType"]
    classes = failure["classes"]
    module = classes[0].rpartition(".")[0] if classes else "lambda"
    base = HandlerLoadError if name in LOAD_ERRORS else HandlerError
    error = _create_error_class(name, module, base, _format_qualified_name(errors.PermanentError) in classes)(
        failure["errorMessage"]
    )
    error.stack = tuple(failure["stackTrace"])
    if error.stack:
        error.add_note("in the handler's process:\n" + "".join(error.stack))
    return error


@functools.lru_cache(maxsize=256)
def _create_error_class(name: str, module: str, base: type[HandlerError], permanent: bool) -> type[HandlerError]:
    bases = (errors.PermanentError, base) if permanent else (base,)
    return type(name, bases, {"__module__": module, "__doc__": "Raised by a Lambda handler."})


def _format_qualified_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


class ExecutionEnvironment:
    """A child process that runs the handler of one Lambda function, one call at a time."""

    def __init__(self, configuration: Configuration, log_stream: str) -> None:
        self._function = configuration
        self._log_stream = log_stream
        self._interpreter: Interpreter
        self._limits: asyncio.Future[ExceededLimit] | None = None
        self._log: Callable[[bytes], None] | None = None
        self.process = ChildProcess(configuration.name, self._on_output, reply_bytes_max=REPLY_BYTES_MAX)
        self.cleanup: asyncio.Task[None] | None = None
        """Ends when the process has ended and its files are deleted; None until the process has started."""

    async def start(self, open_interpreter: InterpreterOpener) -> None:
        """Starts the process and imports the handler.

        Raises HandlerLoadError if the handler cannot be imported, HandlerError if its module raised another error, and
        ChildExitedError if the process ended.
        """
        handler = self._function.handler
        try:
            async with contextlib.AsyncExitStack() as stack:
                interpreter = self._interpreter = await stack.enter_async_context(open_interpreter(self._function))
                await self.process.start(
                    (*interpreter.command, *ARGUMENTS), self._build_variables(), interpreter.directory
                )
                if interpreter.enforce_limits is not None:
                    self._limits = asyncio.ensure_future(interpreter.enforce_limits(self.process.pid))
                    stack.callback(self._limits.cancel)
                self.cleanup = asyncio.create_task(self._close_after_exit(stack.pop_all()))
            path = interpreter.module_path
            setup = {"module": handler.module, "attribute": handler.attribute, "file": handler.file, "path": path}
            async with asyncio.timeout(START_TIMEOUT_S):
                if failure := await self._request(msgspec.json.encode(setup)):
                    raise rebuild_error(json.loads(failure))
        except BaseException:
            self.process.kill()
            raise

    async def _close_after_exit(self, stack: contextlib.AsyncExitStack) -> None:
        async with stack:
            await self.process.closed.wait()

    def _build_variables(self) -> dict[str, str]:
        """Source: AWS Lambda Developer Guide, "Defined runtime environment variables"."""
        function = self._function
        environment = self._interpreter.environment
        region = environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION")
        return {
            **_DEFAULT_VARIABLES,
            **({"AWS_DEFAULT_REGION": region} if region else {}),  # otherwise boto3 takes it from ~/.aws/config
            **environment,
            "AWS_EXECUTION_ENV": f"AWS_Lambda_python{sys.version_info.major}.{sys.version_info.minor}",
            "AWS_LAMBDA_FUNCTION_MEMORY_SIZE": str(function.memory_mb),
            "AWS_LAMBDA_FUNCTION_NAME": function.name,
            "AWS_LAMBDA_FUNCTION_VERSION": function.version,
            "AWS_LAMBDA_INITIALIZATION_TYPE": "on-demand",
            "AWS_LAMBDA_LOG_GROUP_NAME": f"/aws/lambda/{function.name}",
            "AWS_LAMBDA_LOG_STREAM_NAME": self._log_stream,
            "AWS_REGION": region or REGION,
            "LAMBDA_RUNTIME_DIR": str(Path(__file__).parent),
            "LAMBDA_TASK_ROOT": str(self._interpreter.task_root),
            "_HANDLER": f"{function.handler.module}.{function.handler.attribute}",
        }

    async def invoke(
        self, payload: bytes, request_id: str, client_context: Any, log: Callable[[bytes], None] | None, qualifier: str
    ) -> bytes:
        """Calls the handler with the event `payload` and returns its result, both as JSON.

        `log` is called with the handler's output. Raises HandlerError if the handler failed, AttemptTimeoutError, and
        ChildExitedError if the process ended.
        """
        function = self._function
        call = {
            "request_id": request_id,
            "arn": format_arn(f"{function.name}:{qualifier}" if qualifier else function.name, function.region),
            "client_context": client_context,
            "timeout_s": function.timeout_s,
        }
        self._log = log
        limit = asyncio.timeout(function.timeout_s)
        try:
            async with limit:
                response = await self._request(msgspec.json.encode(call) + b"\n" + payload)
        except TimeoutError as error:
            raise AttemptTimeoutError(f"took longer than timeout_s={function.timeout_s:g}") from error
        finally:
            self._log = None
        failure, _, result = response.partition(b"\n")
        if failure:
            raise rebuild_error(json.loads(failure))
        return result

    async def _request(self, message: bytes) -> bytes:
        try:
            return await self.process.request(message)
        except ChildExitedError as error:
            if self._interpreter.is_wrapped and error.code - 128 in signal.valid_signals():
                raise ChildExitedError(self._function.name, 128 - error.code) from None
            limit = self._limits
            if limit is None or not limit.done() or limit.cancelled():
                raise
            reason = f"{self._function.name} {limit.result().reason}"
            error_type = "Runtime.OutOfMemory" if limit.result().is_memory else "Runtime.ExitError"
            raise _create_error_class(error_type, "lambda", HandlerError, False)(reason) from error

    def _on_output(self, descriptor: int, data: bytes) -> None:
        if self._log is not None:
            self._log(data)
        if self._interpreter.on_output is not None:
            self._interpreter.on_output(data)
            return
        stream = sys.stdout if descriptor == 1 else sys.stderr
        with contextlib.suppress(OSError, ValueError):  # the output is closed
            if hasattr(stream, "buffer"):
                stream.flush()
                stream.buffer.write(data)
            else:
                stream.write(data.decode(errors="replace"))
            stream.flush()


class ExecutionEnvironments:
    """The pool of handler processes that one Sixfold process has started. Pass this class to `process.resources.get`."""

    def __init__(
        self,
        process: Process,
        open_interpreter: InterpreterOpener = _open_local_interpreter,
        find_tmp_obstacle: Callable[[Configuration], str] = _find_local_obstacle,
    ) -> None:
        """`find_tmp_obstacle` returns why the interpreters of a function share /tmp; empty if they do not."""
        self._find_tmp_obstacle = find_tmp_obstacle
        self._turns: dict[Configuration, tmp_directory.Turns | None] = {}
        self._process = process
        self._open_interpreter = open_interpreter
        self._numbers = itertools.count(1)
        self._free: dict[Configuration, list[ExecutionEnvironment]] = {}
        """Free processes. The last used one is at the end."""
        self._idle_timers: dict[ExecutionEnvironment, asyncio.TimerHandle] = {}
        self._all: set[ExecutionEnvironment] = set()

    async def prepare(self, function: Configuration) -> None:
        """Starts a child process for a Lambda function, unless an idle one is ready for the next invocation.

        Raises the errors of `ExecutionEnvironment.start`.
        """
        if self._has_free(function):
            return
        with suspend_time_limit(self._process.clock):
            async with self._take_turn(function):  # an import can write to /tmp too
                if not self._has_free(function):
                    self._release(function, await self._start_environment(function))

    def _has_free(self, function: Configuration) -> bool:
        return any(environment.process.running for environment in self._free.get(function, ()))

    def _take_turn(self, function: Configuration) -> contextlib.AbstractAsyncContextManager[None]:
        """Waits until no other call of the handler uses the same /tmp."""
        if function not in self._turns:
            self._turns[function] = self._create_turns(function)
        turns = self._turns[function]
        return contextlib.nullcontext() if turns is None else turns.take()

    def _create_turns(self, function: Configuration) -> tmp_directory.Turns | None:
        obstacle = self._find_tmp_obstacle(function)
        if not obstacle or not os.access(tmp_directory.TMP, os.W_OK):
            return None
        consequence = "its concurrent calls share it" if function.may_share_tmp else "it gets one call at a time"
        structlog.get_logger().warning(
            f"a Lambda handler shares /tmp with other programs, and {consequence}",
            action="lambda.shared_tmp",
            function=function.name,
            reason=obstacle,
        )
        if function.may_share_tmp:
            return None
        return tmp_directory.Turns(f"{function.handler.file or function.name}:{function.handler.attribute}")

    async def invoke(
        self,
        function: Configuration,
        payload: bytes,
        *,
        request_id: str,
        client_context: Any = None,
        log: Callable[[bytes], None] | None = None,
        qualifier: str = "",
    ) -> bytes:
        """Calls the Lambda handler with the event `payload` and returns its result. Both are JSON.

        The callback `log` gets the handler's output. Raises HandlerLoadError if the handler cannot be imported,
        HandlerError if it failed, AttemptTimeoutError, and ChildExitedError if its process ended.
        """
        async with contextlib.AsyncExitStack() as stack:
            with suspend_time_limit(self._process.clock):
                await stack.enter_async_context(self._take_turn(function))
                environment = self._acquire(function) or await self._start_environment(function)
            try:
                result = await environment.invoke(payload, request_id, client_context, log, qualifier)
            except HandlerError:
                self._release(function, environment)
                raise
            except BaseException:
                environment.process.kill()
                raise
            self._release(function, environment)
            return result

    async def close(self) -> None:
        """Kills all processes, and deletes their files."""
        for handle in self._idle_timers.values():
            handle.cancel()
        for environment in self._all:
            environment.process.kill()
        if cleanups := [environment.cleanup for environment in self._all if environment.cleanup]:
            await asyncio.wait(cleanups)

    async def _start_environment(self, function: Configuration) -> ExecutionEnvironment:
        day = datetime.datetime.fromtimestamp(self._process.clock.now(), datetime.UTC).strftime("%Y/%m/%d")
        stream = f"{day}/[{function.version}]{self._process.name}-{os.getpid()}-{next(self._numbers)}"
        environment = ExecutionEnvironment(function, stream)
        self._all.add(environment)
        try:
            await environment.start(self._open_interpreter)
        finally:
            if environment.cleanup is None:
                self._all.remove(environment)
            else:
                environment.cleanup.add_done_callback(lambda _: self._all.remove(environment))
        return environment

    def _acquire(self, function: Configuration) -> ExecutionEnvironment | None:
        free = self._free.get(function, [])
        while free:
            environment = free.pop()
            self._idle_timers.pop(environment).cancel()
            if environment.process.running:
                return environment
        return None

    def _release(self, function: Configuration, environment: ExecutionEnvironment) -> None:
        self._free.setdefault(function, []).append(environment)
        self._idle_timers[environment] = asyncio.get_running_loop().call_later(
            IDLE_TIMEOUT_S, self._end, function, environment
        )

    def _end(self, function: Configuration, environment: ExecutionEnvironment) -> None:
        self._free[function].remove(environment)
        del self._idle_timers[environment]
        environment.process.kill()
