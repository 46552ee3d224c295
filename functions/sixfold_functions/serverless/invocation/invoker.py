"""Runs calls in the sandboxes of their versions, within the reserved concurrency of their functions.

An execution environment is a new interpreter with `aws_lambda/bootstrap.py`, and not a child of a fork server. So the
packages in a handler's archive never meet those that Sixfold has imported.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import random
from collections.abc import AsyncIterator, Hashable, Iterator

import msgspec

from sixfold import errors
from sixfold.aws_lambda import invoke
from sixfold.aws_lambda.execution_environment import (
    IDLE_TIMEOUT_S,
    Configuration,
    ExecutionEnvironments,
    HandlerReference,
    Interpreter,
)
from sixfold.aws_lambda.invoke import Outcome
from sixfold.bus.base import BusError
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold.telemetry import logs
from sixfold_events.types.aws_lambda import FunctionInvocationRequested
from sixfold_functions.aws_lambda.api import RUNTIME
from sixfold_functions.aws_lambda.reference import INVALID, Reference
from sixfold_functions.serverless.build.installation import install
from sixfold_functions.serverless.catalog import STORE, VERSIONS
from sixfold_functions.serverless.invocation import routing
from sixfold_functions.serverless.invocation.connection import DISABLED, THROTTLED, UNAVAILABLE
from sixfold_functions.serverless.isolation import limits
from sixfold_functions.serverless.isolation.launches import Launch, VariablesError
from sixfold_functions.serverless.launch import open_launch
from sixfold_functions.serverless.model import Application, Version
from sixfold_functions.serverless.sandboxed import invocation as declared

SWEEP_INTERVAL_S = 5.0
_DECLARED_HANDLER = HandlerReference(declared.__name__, declared.handle.__name__)


class _Sandbox:
    """The execution environments of one version, and what they need to start."""

    def __init__(self, process: Process, version: Version) -> None:
        self.call_count = 0
        self.used_at_s = process.clock.monotonic()
        self._process = process
        self.version = version
        self._lock = asyncio.Lock()
        self._stack = contextlib.AsyncExitStack()
        self._is_open = False
        self.launch: Launch
        self.environments: ExecutionEnvironments
        self._log: logs.BoundedFile

    async def open(self) -> None:
        """Installs the version and sets `launch` and `environments`, unless that is done. Raises SixfoldError, OSError."""
        process = self._process
        version = self.version
        async with self._lock:
            if self._is_open:
                return
            installation = await install(process, version)
            self.launch = await self._stack.enter_async_context(open_launch(process, version, installation))
            log = logs.BoundedFile(process.data_dir / logs.DIRECTORY / f"invoked.{version.application}{logs.SUFFIX}")
            self._stack.callback(log.close)
            self._log = log
            self.environments = ExecutionEnvironments(process, self._open_interpreter, self._find_tmp_obstacle)
            self._stack.push_async_callback(self.environments.close)
            self._is_open = True

    def _find_tmp_obstacle(self, function: Configuration) -> str:
        return "" if self.launch.is_sandboxed else "there is no sandbox; install bubblewrap, and allow user namespaces"

    @contextlib.asynccontextmanager
    async def _open_interpreter(self, function: Configuration) -> AsyncIterator[Interpreter]:
        async with self.launch.open_private() as launch:
            yield Interpreter(
                command=launch.command,
                environment=launch.environment,
                directory=launch.directory,
                task_root=launch.task_root,
                module_path=[str(launch.task_root)],
                enforce_limits=functools.partial(
                    limits.enforce_limits,
                    self._process.clock,
                    memory_mb=function.memory_mb,
                    directories=launch.limited_directories,
                ),
                on_output=lambda data: self._log.write(data.decode(errors="replace")),
            )

    def log_error(self, outcome: Outcome, request_id: str) -> None:
        """Appends the error of a failed call to the function's log, with its traceback."""
        stack = ""
        with contextlib.suppress(ValueError, LookupError, TypeError, RecursionError):  # a module writes the body itself
            stack = "".join(json.loads(outcome.body)["stackTrace"]).rstrip()
        text = f"[ERROR] RequestId: {request_id} {outcome.reason}\n"
        self._log.write(f"{text}Traceback (most recent call last):\n{stack}\n" if stack else text)

    async def close(self) -> None:
        await self._stack.aclose()


class Invoker:
    """Calls the functions of the catalog. The host has one."""

    def __init__(self, process: Process, rng: random.Random) -> None:
        self._process = process
        self._rng = rng
        self._sandboxes: dict[Hashable, _Sandbox] = {}
        """By `Version.launch_key`."""
        self.call_ended = asyncio.Event()
        """Wakes its waiters whenever a call ends."""

    async def call(self, invocation: FunctionInvocationRequested, *, is_dry_run: bool = False) -> Outcome:
        """Calls a function. Its errors are part of the outcome. Raises AwsError if it is not called."""
        with _translate_errors():
            catalog = await STORE.read(self._process)
        application = routing.find_application(catalog, invocation.function)
        sample = self._rng.random()
        version = routing.find_version(catalog, application, invocation.qualifier, sample) if application else None
        if application is None or version is None:
            arn = Reference(invocation.function, invocation.qualifier).format_arn()
            raise AwsError("ResourceNotFoundException", f"Function not found: {arn}")
        if version.configuration.runtime not in ("", RUNTIME):
            raise AwsError(
                "InvalidRuntimeException",
                f"The version needs {version.configuration.runtime}, but the system now has {RUNTIME}; update the "
                "function's Runtime, and publish a version",
            )
        self._check_concurrency(application, routing.list_reservations(catalog))
        async with self._use_sandbox(version) as sandbox:
            if application.kind == "module":
                outcome = await self._call_declared(sandbox, version, invocation, is_dry_run)
            else:
                outcome = await self._call_handler(
                    sandbox, version, invocation, may_share_tmp=(application.reserved_concurrency or 0) > 1
                )
            if outcome.error:
                sandbox.log_error(outcome, invocation.request_id)
            return outcome._replace(reason=sandbox.launch.hide_variables(outcome.reason))  # dead letters have it

    async def sweep(self) -> None:
        """Closes the sandboxes of idle and of deleted versions. Runs until it is cancelled, and then closes all."""
        try:
            while True:
                await self._process.clock.sleep(SWEEP_INTERVAL_S)
                if self._sandboxes:
                    with contextlib.suppress(BusError):
                        await self._close_unused()
        finally:
            await asyncio.gather(*(sandbox.close() for sandbox in self._sandboxes.values()))

    async def _close_unused(self) -> None:
        catalog = await STORE.read(self._process)
        versions = [catalog.get_version(version.application, version.number) for version in catalog[VERSIONS].values()]
        current_keys = {version.launch_key for version in versions if version is not None}
        for key, sandbox in list(self._sandboxes.items()):
            is_idle = self._process.clock.monotonic() - sandbox.used_at_s > IDLE_TIMEOUT_S
            if not sandbox.call_count and (is_idle or key not in current_keys):
                await self._sandboxes.pop(key).close()

    def _check_concurrency(self, application: Application, reservations: dict[str, int]) -> None:
        limit = application.reserved_concurrency
        counts = [(sandbox.version.application_id, sandbox.call_count) for sandbox in self._sandboxes.values()]
        if limit is None:
            call_count = sum(count for key, count in counts if key not in reservations)
            if call_count >= routing.CONCURRENCY_MAX - sum(reservations.values()):
                raise AwsError(THROTTLED, "Rate Exceeded.", Reason="ConcurrentInvocationLimitExceeded")
        elif sum(count for key, count in counts if key == application.id) >= limit:
            message = "Rate Exceeded." if limit else f"Rate Exceeded. {DISABLED}"
            raise AwsError(THROTTLED, message, Reason="ReservedFunctionConcurrentInvocationLimitExceeded")

    @contextlib.asynccontextmanager
    async def _use_sandbox(self, version: Version) -> AsyncIterator[_Sandbox]:
        if version.launch_key not in self._sandboxes:
            self._sandboxes[version.launch_key] = _Sandbox(self._process, version)
        sandbox = self._sandboxes[version.launch_key]
        sandbox.call_count += 1
        try:
            with _translate_errors():
                await sandbox.open()
            try:
                yield sandbox
            finally:
                self.call_ended.set()
                self.call_ended.clear()
        finally:
            sandbox.call_count -= 1
            sandbox.used_at_s = self._process.clock.monotonic()

    async def _call_handler(
        self, sandbox: _Sandbox, version: Version, invocation: FunctionInvocationRequested, *, may_share_tmp: bool
    ) -> Outcome:
        module, _, attribute = version.code.entry_point.replace("/", ".").rpartition(".")
        return await invoke.call_handler(
            sandbox.environments,
            _build_configuration(
                version,
                HandlerReference(module, attribute),
                version.configuration.timeout_s,
                may_share_tmp=may_share_tmp and not sandbox.launch.is_sandboxed,
            ),
            invocation.payload.encode(),
            clock=self._process.clock,
            request_id=invocation.request_id,
            client_context=json.loads(invocation.client_context or "null"),
            qualifier=invocation.qualifier,
        )

    async def _call_declared(
        self, sandbox: _Sandbox, version: Version, invocation: FunctionInvocationRequested, is_dry_run: bool
    ) -> Outcome:
        """Calls a function of a module. Its process checks the payload, and enforces the function's own time limit."""
        call = declared.Call(
            module_file=str(sandbox.launch.directory / version.code.entry_point),
            data_dir=str(sandbox.launch.data_dir),
            bus_url=sandbox.launch.bus_url,
            invocation=invocation,
            is_dry_run=is_dry_run,
        )
        outcome = await invoke.call_handler(
            sandbox.environments,
            _build_configuration(version, _DECLARED_HANDLER, routing.TIMEOUT_S_MAX),
            msgspec.json.encode(call),
            clock=self._process.clock,
            request_id=invocation.request_id,
        )
        if outcome.error:
            if is_dry_run:
                raise AwsError("ResourceNotReadyException", f"The payload cannot be checked: {outcome.reason}")
            return outcome
        try:
            reply: declared.Reply = msgspec.msgpack.decode(outcome.body, type=declared.Reply)
        except msgspec.DecodeError as error:
            raise AwsError("ResourceNotReadyException", f"The function's process is faulty: {error}") from error
        if isinstance(reply, declared.Rejection):
            raise AwsError("InvalidRequestContentException" if reply.is_invalid_payload else INVALID, reply.reason)
        error_kind = reply.error and ("Handled" if reply.error == "Handled" else "Unhandled")  # it becomes a header
        return reply._replace(error=error_kind, log=reply.log[-invoke.BYTES_MAX :], version=outcome.version)


def _build_configuration(
    version: Version, handler: HandlerReference, timeout_s: int, *, may_share_tmp: bool = True
) -> Configuration:
    number = routing.format_number(version.number)
    region = version.configuration.region or account.REGION
    return Configuration(
        version.application, handler, timeout_s, version.configuration.memory_mb, number, region, may_share_tmp
    )


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    """Raises AwsError for what keeps a version from starting."""
    try:
        yield
    except VariablesError as error:
        raise AwsError(error.code, str(error)) from error
    except (BusError, OSError) as error:
        raise AwsError(UNAVAILABLE, f"The function cannot start: {error}") from error
    except errors.SixfoldError as error:
        raise AwsError("ResourceNotReadyException", f"The function cannot start: {error}") from error
