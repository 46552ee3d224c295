"""Serves fetches and pushes for HTTP and SSH: checks permissions, protections and limits, and publishes events.

A `git upload-pack` or `git receive-pack` process serves each request. Requests and responses are never completely in
memory: each side is read only as fast as the other side accepts data.

Source: git's `gitprotocol-pack` and `gitprotocol-v2`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import signal
from collections import defaultdict
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import msgspec

from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.gateway.aws.service import Call
from sixfold.process import Process
from sixfold_functions.git import access, catalog
from sixfold_functions.git.commits import lfs_check
from sixfold_functions.git.maintenance.maintenance import RepositoryMaintenance
from sixfold_functions.git.pushes import bulk_push, recovery
from sixfold_functions.git.review import protection
from sixfold_functions.git.storage import command, packing
from sixfold_functions.git.storage.command import GitProcess
from sixfold_functions.git.storage.errors import RepositoryBusyError, RepositoryNameError, RepositoryNotFoundError
from sixfold_functions.git.storage.repositories import GitRepositories, is_ref_name
from sixfold_functions.git.transport import pkt_line, pre_receive
from sixfold_functions.iam import client as iam
from sixfold_functions.shared.zones import home_files

Program = Literal["git-upload-pack", "git-receive-pack"]
PROGRAMS: Mapping[str, Program] = {"git-upload-pack": "git-upload-pack", "git-receive-pack": "git-receive-pack"}
EVENTS_DELAYED_MESSAGE = (
    "sixfold: the refs are updated, but the git.pushed events are delayed because the event bus is unavailable; "
    "pipelines start as soon as the events are published"
)
RECORDED_REFS_MAX = 10
"""Maximum number of refs in the audit record of a push. The `git.pushed` events have all of them."""
_VERSION_2 = "version=2"
_STATUS = (
    (access.ForbiddenError, 403),
    (RepositoryNotFoundError | RepositoryNameError, 404),
    (RepositoryBusyError | BusError | access.AuditUnavailableError | home_files.NotBackedUpError, 503),
)


class RequestError(errors.SixfoldError):
    """The request cannot be served. `status` is the HTTP status of the response."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class ClientDisconnectedError(Exception):
    """The client closed the connection before the end of its request."""


class GitChild:
    """A git process with an idle timeout."""

    def __init__(self, process: GitProcess, idle_timeout_s: float) -> None:
        self.process = process
        self._idle_timeout_s = idle_timeout_s
        self._chunks_written = 0

    async def feed(self, request: AsyncIterable[bytes], head: Iterable[bytes] = ()) -> None:
        """Writes the client's request to git's input. `head` has the chunks that were already read from `request`.

        If the process stops reading, the rest is still read and discarded.
        """
        chunks = aiter(request)
        with contextlib.suppress(BrokenPipeError):
            for chunk in head:
                await self._write_chunk(chunk)
            async for chunk in chunks:
                await self._write_chunk(chunk)
        async for _ in chunks:
            pass
        self.process.close_input()

    async def _write_chunk(self, chunk: bytes) -> None:
        await self.process.write(chunk)
        self._chunks_written += 1

    async def stream_output(self) -> AsyncIterator[bytes]:
        """Yields the output until the process ends. Raises RequestError if it is idle for too long."""
        while True:
            chunks_written = self._chunks_written
            try:
                async with asyncio.timeout(self._idle_timeout_s):
                    chunk = await self.process.read()
            except TimeoutError:
                if self._chunks_written != chunks_written:
                    continue  # a long upload: git is still reading
                raise RequestError(
                    504, f"git made no progress for {self._idle_timeout_s:.0f} s and was stopped; try again"
                ) from None
            if not chunk:
                return
            yield chunk

    async def wait(self) -> int:
        """Waits for the end of the process and returns its exit code."""
        async with asyncio.timeout(self._idle_timeout_s):
            return await self.process.wait()

    @contextlib.asynccontextmanager
    async def run_alongside(self, work: Coroutine[None, None, None]) -> AsyncIterator[asyncio.Task[None]]:
        """Runs `work` as a task during the `with` block and cancels it at the end.

        If `work` fails, the child process gets SIGTERM, so that its output ends too.
        """

        def on_done(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and task.exception() is not None:
                self.process.signal(signal.SIGTERM)

        task = asyncio.create_task(work)
        task.add_done_callback(on_done)
        try:
            yield task
        finally:
            task.cancel()
            await asyncio.wait([task])


def get_operation(*, writes: bool) -> str:
    """Returns the name of a fetch or a push in the audit trail, which is CodeCommit's."""
    return "GitPush" if writes else "GitPull"


def to_http_status(error: errors.SixfoldError) -> int:
    """Returns the HTTP status code for an error in a git fetch or push; 500 for an unexpected error."""
    if isinstance(error, RequestError):
        return error.status
    return next((status for kind, status in _STATUS if isinstance(error, kind)), 500)


@dataclass(frozen=True, kw_only=True)
class Exchange:
    """One fetch or push: the caller, the request stream, and the functions that send the response."""

    call: iam.ApiCall
    repository: str
    protocol: str
    """The client's `GIT_PROTOCOL`."""
    stateless: bool
    """True for HTTP: the client has the refs already, and sends its whole request before it reads the response."""
    request: AsyncIterable[bytes]
    """Raises RequestError beyond `GitService.request_bytes_max`."""
    write: Callable[[bytes], Awaitable[None]]
    end: Callable[[], Awaitable[None]]
    """Tells the client that the response is complete."""
    wait_for_disconnect: Callable[[], Awaitable[None]]
    """Returns when the client disconnects. It is called after the whole request was read."""


class GitService:
    """Serves the repositories of a data directory. Its methods raise SixfoldError with a text for the client."""

    def __init__(self, process: Process, repositories: GitRepositories, maintenance: RepositoryMaintenance) -> None:
        self.repositories = repositories
        self.settings = settings = repositories.settings
        self._process = process
        self._maintenance = maintenance
        self._recorder = iam.CallRecorder(process, "/gateway/git")
        self._fetches = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(settings.fetches_max))
        self._pushes = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(settings.pushes_max))
        self._features = b""
        """The advertisement of protocol version 2. It has no refs, so it is the same for all repositories."""

    def request_bytes_max(self, program: Program) -> int:
        if program == "git-upload-pack":
            return self.settings.fetch_request_bytes_max
        return self.settings.pack_bytes_max + self.settings.commands_bytes_max

    def open_call(self, call: Call) -> iam.ApiCall:
        """Returns the object that checks the permissions of a request and audits it."""
        return iam.ApiCall(self._process, call, self._recorder)

    async def admit(self, call: iam.ApiCall, name: str, *, writes: bool) -> Path:
        """Checks the caller's permission for a repository, and returns the repository's directory.

        The caller must be allowed to read it or, with `writes`, to push to at least one ref.
        """
        await recovery.ensure_compared(self._process)
        await access.require(call, access.PUSH if writes else access.PULL, name)
        path = self.repositories.path(name)
        if writes and (await catalog.STORE.read(self._process)).get_repository(self.repositories.get_id(name)).archived:
            raise access.ForbiddenError(
                f"repository '{name}' is archived and read-only; an operator can run: sixfold git archive --undo {name}"
            )
        if writes:  # also if the client then finds that the server has everything, and sends nothing
            await home_files.require_current_backup(self._process.data_dir, self._process.clock)
        return path

    async def advertise_refs(self, program: Program, call: iam.ApiCall, name: str, protocol: str) -> bytes:
        """Returns git's first response to a client: the server's capabilities and the repository's refs.

        With 100,000 refs, the response has about 7 MB.
        """
        path = await self.admit(call, name, writes=program == "git-receive-pack")
        is_constant = (program, protocol) == ("git-upload-pack", _VERSION_2)
        if program == "git-upload-pack" and not is_constant:  # it has the refs, which is all that `git ls-remote` reads
            await access.record(call, name)
        if is_constant and self._features:
            return self._features
        environment = command.build_serving_environment(path, self.settings, protocol=protocol)
        async with (
            self._acquire_slot(self._fetches[name]),
            self._spawn(program, path, environment, "--stateless-rpc", "--advertise-refs") as child,
        ):
            child.process.close_input()
            body = b"".join([chunk async for chunk in child.stream_output()])
            if await child.wait() != 0:
                raise RequestError(500, f"git could not read repository '{name}'; see the gateway's log for the reason")
        if is_constant:
            self._features = body
        return body

    async def serve(self, program: Program, exchange: Exchange) -> None:
        """Serves a fetch or a push as a stream. Raises SixfoldError, or ClientDisconnectedError if the client disconnects."""
        idle_timeout_s = self.settings.idle_timeout_s

        async def write(data: bytes) -> None:
            try:
                async with asyncio.timeout(idle_timeout_s):
                    await exchange.write(data)
            except TimeoutError:
                raise RequestError(408, f"the client read no data for {idle_timeout_s:.0f} s; try again") from None

        try:
            async with asyncio.timeout(self.settings.call_timeout_s):
                await (self._fetch if program == "git-upload-pack" else self._push)(replace(exchange, write=write))
        except pkt_line.ProtocolError as error:
            raise RequestError(400, str(error)) from None
        except TimeoutError:
            limit_s = self.settings.call_timeout_s
            raise RequestError(504, f"the request took more than {limit_s:.0f} s and was stopped") from None

    async def _fetch(self, exchange: Exchange) -> None:
        """Serves a fetch. Stops git if the client disconnects."""
        path = await self.admit(exchange.call, exchange.repository, writes=False)
        await access.record(exchange.call, exchange.repository)
        environment = command.build_serving_environment(path, self.settings, protocol=exchange.protocol)
        options = ("--stateless-rpc",) if exchange.stateless else ()
        async with (
            self._acquire_slot(self._fetches[exchange.repository]),
            self._spawn("git-upload-pack", path, environment, *options) as child,
        ):
            child.process.widen_output()

            async def feed() -> None:
                await child.feed(exchange.request)
                await exchange.wait_for_disconnect()
                raise ClientDisconnectedError

            async with child.run_alongside(feed()) as feed_task:
                async for chunk in child.stream_output():
                    await exchange.write(chunk)
                if feed_task.done():
                    await feed_task
            await exchange.end()

    async def _push(self, exchange: Exchange) -> None:
        """Serves a push. The push continues if the client disconnects after it has sent the whole request."""
        call = exchange.call
        name = exchange.repository
        if exchange.stateless:
            await access.require(call, access.PUSH, name)
        else:
            await exchange.write(await self.advertise_refs("git-receive-pack", call, name, exchange.protocol))
        commands = pkt_line.PushCommands(self.settings.commands_bytes_max)
        chunks = aiter(exchange.request)
        head = list[bytes]()
        async for chunk in chunks:
            head.append(chunk)
            commands.feed(chunk)
            if commands.is_complete:
                break
        if not commands.changes:  # nothing to push, or git's probe before a large request
            await _decline(exchange, chunks, b"")
            return
        if not commands.is_complete:
            raise pkt_line.ProtocolError("the request ends within its list of refs; push again")
        async with self._acquire_slot(self._pushes[name]), self.repositories.lock_for_writing(name):
            path = await self.admit(call, name, writes=True)
            reasons, may_force = await self._review(call, name, commands)
            refs = " ".join(commands.refs[:RECORDED_REFS_MAX])
            await access.record(
                call, name, next(iter(reasons.values()), ""), refs=refs, refCount=str(len(commands.refs))
            )
            if not reasons:
                await self._receive(exchange, path, commands, head, chunks, may_force=may_force)
                return
        await _decline(exchange, chunks, commands.build_rejection(reasons))

    async def _review(
        self, call: iam.ApiCall, name: str, commands: pkt_line.PushCommands
    ) -> tuple[dict[str, str], bool]:
        """Returns the reason for each rejected ref of a push, and whether a force push is allowed."""
        bytes_max = self.settings.options_bytes_max
        if (size_bytes := len(msgspec.json.encode(commands.options))) > bytes_max:
            reason = f"expected at most {bytes_max} bytes of push options, found {size_bytes}; use fewer"
            return dict.fromkeys(commands.refs, reason), False
        # `admit` has just read the catalog. Asking `protection` about every ref would read it again for each.
        git_catalog = await catalog.STORE.read(self._process, age_s_max=float("inf"))
        find_protection = functools.partial(protection.find_for_ref, git_catalog, self.repositories.get_id(name))
        default = f"refs/heads/{self.repositories.read_default_branch(name)}"
        reasons = {}
        may_force = True
        for ref, change in commands.changes:
            is_protected = f"{ref}/".startswith(protection.HIDDEN_REFS) or find_protection(ref) is not None
            reason = await self._get_denial_reason(call, name, ref, change)
            if not reason and change != "delete" and not is_ref_name(ref):
                reason = "expected a valid name of a ref, in UTF-8 and not too long; choose another name"
            if not reason and is_protected:
                reason = await protection.get_rejection_reason(call, name, ref, change)
            if not reason and (ref, change) == (default, "delete"):
                reason = f"it is the default branch; first choose another one: sixfold git default-branch {name} BRANCH"
            if reason:
                reasons[ref] = reason
            elif change == "update" and may_force:
                may_force = await access.is_allowed(call, access.FORCE, name, ref) and (
                    not is_protected or not await protection.get_rejection_reason(call, name, ref, "force")
                )
        return reasons, may_force

    async def _get_denial_reason(self, call: iam.ApiCall, name: str, ref: str, change: pkt_line.RefChange) -> str:
        try:
            await access.require(call, access.PUSH, name, ref)
            if change == "delete":
                await access.require(call, access.DELETE, name, ref)
            elif change == "update" and ref.startswith("refs/tags/"):  # git checks only branches for fast-forwards
                await access.require(call, access.FORCE, name, ref)
        except access.ForbiddenError as error:
            return str(error)
        return ""

    async def _receive(
        self,
        exchange: Exchange,
        path: Path,
        commands: pkt_line.PushCommands,
        head: list[bytes],
        rest: AsyncIterator[bytes],
        *,
        may_force: bool,
    ) -> None:
        """Passes a push to git. The client gets the result only after the push events are published."""
        principal = exchange.call.call.principal
        name = exchange.repository
        refs = commands.refs
        pusher = iam.format_actor(principal)
        if deleted := [ref for ref, change in commands.changes if change == "delete"]:
            await self._maintenance.event_publisher.prepare_deletion(name, deleted, pusher, commands.options)
        packing.remove_stale_ref_locks(path, refs, self.repositories.clock_guard)
        environment = command.build_serving_environment(
            path,
            self.settings,
            pusher=pusher,
            pusher_id=iam.get_principal_id(principal),
            options=commands.options,
            may_force=may_force,
            hooks=pre_receive.HOOKS,
        )
        report = pkt_line.ReportBuffer(self.settings.commands_bytes_max)
        report.side_band = commands.side_band
        try:
            # If the client disconnects during the upload, git is stopped. It then updates no ref.
            async with (
                self._spawn_receive_pack(name, commands, environment) as child,
                child.run_alongside(child.feed(rest, head)) as feed_task,
            ):
                async for chunk in child.stream_output():
                    if forwarded := report.feed(chunk):
                        await exchange.write(forwarded)
                await child.wait()
                if exchange.stateless or feed_task.done():
                    await feed_task
        except BaseException:
            # Git may have updated refs before the error: it does not wait for the end of the request or for a reader.
            self._maintenance.schedule_catch_up(name)
            raise
        await self._publish_and_respond(exchange, commands, report)

    @contextlib.asynccontextmanager
    async def _spawn_receive_pack(
        self, name: str, commands: pkt_line.PushCommands, environment: Mapping[str, str]
    ) -> AsyncIterator[GitChild]:
        """Runs `git receive-pack`, which moves no ref if LFS objects are missing."""
        path = self.repositories.path(name)

        def check(quarantine: Path) -> None:
            if lfs_check.SKIP_OPTION not in commands.options:
                with self.repositories.open_objects(name, quarantine) as objects:
                    lfs_check.require_objects(objects, quarantine, commands.tips)

        with pre_receive.open_hook() as hook:
            variables = {**environment, **hook.environment}
            async with (
                self._spawn("git-receive-pack", path, variables, "--stateless-rpc", pass_fds=hook.descriptors) as child,
                child.run_alongside(hook.respond(path, check)) as hook_task,
            ):
                yield child
                if hook_task.done():
                    await hook_task

    async def _publish_and_respond(
        self, exchange: Exchange, commands: pkt_line.PushCommands, report: pkt_line.ReportBuffer
    ) -> None:
        """Publishes the events of a push, and sends git's report to the client as soon as the push is durable.

        A separate task sends the report. So the client does not wait while the server notes on disk what it published,
        and the next push does not wait for this client.
        """
        response_tasks: list[asyncio.Task[None]] = []

        async def respond_after_backup(notice: Sequence[str]) -> None:
            try:
                await home_files.wait_for_backup(self._process.data_dir, self._process.clock)
            except home_files.NotBackedUpError as error:
                await _respond(exchange, report.reject(f"sixfold: {error}"))
            else:
                await _respond(exchange, report.release(notice))

        async def on_durable(bulk_refs: Sequence[str]) -> None:
            if not response_tasks:
                notice = bulk_push.format_notice(exchange.repository, bulk_refs) if bulk_refs else []
                notice += bulk_push.format_remotes_notice(commands.tips)
                response_tasks.append(asyncio.create_task(respond_after_backup(notice)))

        try:
            await self._maintenance.publish(exchange.repository, commands.refs, on_durable)
            await (response_tasks[0] if response_tasks else _respond(exchange, report.reject(EVENTS_DELAYED_MESSAGE)))
        finally:
            for task in response_tasks:
                task.cancel()

    @contextlib.asynccontextmanager
    async def _spawn(
        self, program: Program, path: Path, environment: Mapping[str, str], *options: str, pass_fds: Sequence[int] = ()
    ) -> AsyncIterator[GitChild]:
        """Runs `program` on the repository at `path` during a `with` block. Ends its process group afterwards."""
        # Errors for the client are sent on a side band; stderr goes to the gateway's log.
        arguments = [program.removeprefix("git-"), *options, str(path)]
        async with GitProcess.start(arguments, environment, pass_fds=pass_fds) as process:
            yield GitChild(process, self.settings.idle_timeout_s)

    @contextlib.asynccontextmanager
    async def _acquire_slot(self, semaphore: asyncio.Semaphore) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self.settings.wait_timeout_s):
                await semaphore.acquire()
        except TimeoutError:
            raise RequestError(503, "this repository is busy; try again in a few seconds") from None
        try:
            yield
        finally:
            semaphore.release()


async def _respond(exchange: Exchange, data: bytes) -> None:
    await exchange.write(data)
    await exchange.end()


async def _decline(exchange: Exchange, rest: AsyncIterator[bytes], report: bytes) -> None:
    """Responds to a push with `report`, without running git.

    Reads and discards the rest of the request, because the client does not stop sending it.
    """
    if not exchange.stateless:  # the client may keep its side open until it has the report
        await exchange.write(report)
    if exchange.stateless or report:
        async for _ in rest:
            pass
    await _respond(exchange, report if exchange.stateless else b"")
