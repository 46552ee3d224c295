"""Executes a build: unpacks its inputs, runs its phases within its limits, and stores artifacts, tests and result.

A repeated request returns the stored result. If a build was interrupted, its remaining processes are killed and it
starts again. A file lock keeps two processes from running the same build.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import re
import shutil
import threading
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from typing import Any, NoReturn, TypeVar

import msgspec

from sixfold import errors, platform
from sixfold.bus.base import BusError
from sixfold.files import archive, yaml_document
from sixfold.files.lock import FileLock
from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold_events.types.pipeline import ActionReported, Artifact
from sixfold_functions import sandbox
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.pipeline import catalog, permission
from sixfold_functions.pipeline.build import (
    artifacts,
    build_user,
    buildspec,
    credentials,
    folders,
    isolation,
    processes,
    reports,
)
from sixfold_functions.pipeline.build.artifacts import Selection
from sixfold_functions.pipeline.build.buildspec import Buildspec, Phase
from sixfold_functions.pipeline.build.cache import Cache
from sixfold_functions.pipeline.build.logs import BuildLog
from sixfold_functions.pipeline.build.shell import VALUE_BYTES_MAX, Shell
from sixfold_functions.pipeline.model import FAILED, IN_PROGRESS, SUCCEEDED, Work

NETWORK_ACTION, IMAGE_ACTION, IMAGE_KEY = "sixfold:BuildNetwork", "sixfold:BuildImage", "sixfold:Image"
FREE_BYTES_MIN = 128 << 20
"""A build is stopped if its disk has less free space, because the system's own files may be there too."""
VARIABLES_BYTES_MAX = 32 * 1024
"""Maximum size of all output variables of a build."""
_MIB = 1 << 20
_REASON_CHARS_MAX = 2000
_MEMORY_S, _DISK_S = 0.1, 0.5
"""Minimum time between two measurements. A slow measurement is repeated less often."""
_EXPANDED = re.compile(r"\$([A-Za-z_]\w*)|\$\{([A-Za-z_]\w*)\}", re.ASCII)
_TIME_LIMIT = "TimeLimitExceeded"
_ARTIFACT = "artifact.tar.gz"
"""Name of a packed artifact until it is in the object store. It is outside the files that a build can change."""
T = TypeVar("T")


class BuildError(errors.SixfoldError):
    """The build has failed. `code` is the error code in its report."""

    def __init__(self, message: str, code: str = "JobFailed") -> None:
        super().__init__(message)
        self.code = code


def report_of(work: Work, status: str, **fields: Any) -> ActionReported:
    """Creates the event that reports the `status` of the build `work` to its pipeline."""
    return ActionReported(pipeline=work.pipeline, execution=work.execution, run=work.run, status=status, **fields)


async def first(*works: Coroutine[Any, Any, T]) -> T:
    """Runs coroutines until the first one ends, and cancels the others. Returns its result or raises its error."""
    tasks = [asyncio.create_task(each) for each in works]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(each for each in tasks if each.done()).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class Build:
    """One attempt to run a build."""

    def __init__(self, process: Process, work: Work) -> None:
        self._process = process
        self._work = work
        self._folder = folders.of_run(process.data_dir, work.run)
        self._tests: reports.Tests | None = None
        self._doing = "preparing the build"
        self._commands = 0
        self._shell: Shell | None = None
        """Set while the commands run."""
        self.progress = report_of(work, IN_PROGRESS)
        """The latest progress report."""

    async def result(self, again: Callable[[ActionReported], Awaitable[None]]) -> ActionReported:
        """Runs the build and returns its result. If the build has already finished, returns the stored result.

        If an earlier run of the build was interrupted, the callback `again` gets a progress report before the new run.
        """
        folder = self._folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        # After a rebalance, another process may still be stopping the same build.
        async with FileLock(folder / folders.LOCK).held(self._process.clock):
            with contextlib.suppress(FileNotFoundError):
                return msgspec.json.decode((folder / folders.RESULT).read_bytes(), type=ActionReported)
            with (folder / folders.STARTS).open("ab") as file:
                file.write(b".")
                starts = file.tell()
            self.progress = report_of(self._work, IN_PROGRESS, starts=starts)
            self._log = BuildLog(folder / folders.LOG)
            with contextlib.closing(self._log):
                if starts > 1:
                    self._log.write(b"\n")
                    self._log.line(f"start {starts} of this build: the one before was interrupted")
                    await self.clear()
                    await again(self.progress)
                try:
                    report = await self._reported()
                except asyncio.CancelledError:
                    self._log.line("the build was stopped")
                    raise
                finally:
                    await folders.in_thread(self._remove_files)
            await folders.in_thread(folders.write, folder / folders.RESULT, msgspec.json.encode(report))
            return report

    async def clear(self) -> None:
        """Removes the processes, the container and the files that an interrupted attempt of this build has left."""
        if not (self._folder / folders.STARTS).exists():
            return
        if platform.has_procfs():  # otherwise no command has started
            await asyncio.to_thread(processes.end_marked, self._work.run)
        with contextlib.suppress(buildspec.ConfigurationError):
            if buildspec.options_of(self._work.action).image:
                await isolation.remove_container(self._work.run)
        await folders.in_thread(self._remove_files)

    def _remove_files(self) -> None:
        folders.remove(self._folder / folders.FILES)
        (self._folder / _ARTIFACT).unlink(missing_ok=True)

    async def _reported(self) -> ActionReported:
        began_s, starts = self._process.clock.monotonic(), self.progress.starts
        try:
            variables, packed = await self._run()
        except BusError:
            raise
        except errors.SixfoldError as error:
            # The message can have the build's patterns and file names: of any length, and not always UTF-8.
            reason = self._log.masked(str(error))[:_REASON_CHARS_MAX].encode(errors="replace").decode()
            summary = "; ".join([reason, *([self._tests.summary] if self._tests else [])])
            self._log.line(summary)
            tail = self._log.tail()
            return report_of(self._work, FAILED, summary=summary, error_code=_code(error), log_tail=tail, starts=starts)
        took = f"{self._commands} command{'s' * (self._commands != 1)} in {self._process.clock.monotonic() - began_s:.1f} s"
        summary = "; ".join([took, *([self._tests.summary] if self._tests else [])])
        self._log.line(summary)
        return report_of(self._work, SUCCEEDED, summary=summary, variables=variables, artifacts=packed, starts=starts)

    async def _run(self) -> tuple[dict[str, str], dict[str, Artifact]]:
        """Runs the build within its time limit. Returns its output variables and artifacts."""
        self._options = options = buildspec.options_of(self._work.action)
        self._inputs = _inputs(self._work)
        await self._permit()
        async with build_user.lent(container=bool(options.image)) as user, contextlib.AsyncExitStack() as opened:
            self._files = user.folder if user else self._folder / folders.FILES
            for name in ("home", "tmp", "inputs"):
                (self._files / name).mkdir(parents=True)
            try:
                return await first(self._steps(user, opened), self._time_limit())
            except BuildError as error:
                if error.code == _TIME_LIMIT and self._shell:
                    await self._shell.ask_to_end()
                raise

    async def _permit(self) -> None:
        work, options = self._work, self._options
        pipeline = catalog.arn_of(work.pipeline)
        if options.image:
            await permission.require(self._process, work, IMAGE_ACTION, pipeline, {IMAGE_KEY: (options.image,)})
        elif not work.by_operator and (unprotected := await asyncio.to_thread(build_user.unprotected)):
            raise permission.DeniedError(f"this commit was not pushed by an operator; {unprotected}")
        if options.network:
            await permission.require(self._process, work, NETWORK_ACTION, pipeline)

    async def _steps(
        self, user: build_user.BuildUser | None, opened: contextlib.AsyncExitStack
    ) -> tuple[dict[str, str], dict[str, Artifact]]:
        work, options, files = self._work, self._options, self._files
        # Only a sandbox can mount the repository for the build. Otherwise the working copy needs its own objects.
        shared = not (user or options.image or options.submodules)
        unpacked = asyncio.Event()
        starting = asyncio.create_task(self._start(user, shared, opened, unpacked))
        try:
            await self._unpack(shared)
            spec = buildspec.of_action(work.action, options, self._read)
            for note in spec.notes:
                self._log.line(note)
            cache = Cache(self._process, work, options.image, files, spec.cache, self._log) if spec.cache else None
            if cache:
                await cache.restore()
            unpacked.set()
            shell, environment = await starting
        finally:
            starting.cancel()
            await asyncio.gather(starting, return_exceptions=True)
        if user:
            await folders.in_thread(user.own)
        shell.configure(spec.shell, environment | dict(spec.variables) | self._reserved())
        self._shell = shell
        limits = (self._watch(self._check_memory, _MEMORY_S), self._watch(self._check_disk, _DISK_S))
        failure, variables, spec = await first(self._phases(shell, spec), *limits)
        self._shell = None
        await shell.close()
        await folders.in_thread(self._check_disk, None)
        if spec.reports:
            self._doing = "reading the reports"
            tests = await _stoppable(functools.partial(self._read_reports, spec.reports))
            self._tests = None if isinstance(tests, str) else tests
            for problem in [tests] if isinstance(tests, str) else tests.problems:
                self._log.line(f"reports: {problem}")
        if failure:
            raise BuildError(failure)
        packed = {name: await self._pack(name, selection) for name, selection in spec.artifacts.items()}
        if cache:
            self._doing = "storing the cache"
            await cache.store()
        return variables, packed

    # Before the commands.

    async def _start(
        self,
        user: build_user.BuildUser | None,
        shared: bool,
        opened: contextlib.AsyncExitStack,
        unpacked: asyncio.Event,
    ) -> tuple[Shell, dict[str, str]]:
        """Starts the build's shell. Returns the shell and default environment variables, which a build may override."""
        process, work, options = self._process, self._work, self._options
        if options.image:
            # An image's shell is not trusted. It could change `.git/config` while git runs there, outside the container.
            await unpacked.wait()
        commits = [each for each in self._inputs.values() if shared and each.format == "git"]
        readable = [GitRepositories(process.data_dir.resolve()).path(each.repository) for each in commits]
        planned = await asyncio.to_thread(
            isolation.plan, process.data_dir, work.run, self._files, options, user, readable
        )
        self._isolation = planned
        if not planned.confined and not options.network:
            self._log.line("this machine has no sandbox, so the build can use its network")
        shell = Shell(planned, self._log)
        opened.push_async_callback(shell.close)
        await shell.start(file_bytes_max=options.disk_mb * _MIB)
        of_role = await opened.enter_async_context(credentials.lent(process, work, planned, shell.init, self._log))
        places = {"HOME": str(planned.inside / "home"), "TMPDIR": str(planned.inside / "tmp")}
        return shell, {"LANG": "C.UTF-8", "CI": "true", "GIT_TERMINAL_PROMPT": "0"} | places | of_role

    async def _unpack(self, shared: bool) -> None:
        async def may_read(repository: str) -> bool:
            await permission.require_on_repository(self._process, self._work, "codecommit:GitPull", repository)
            return True

        for name, artifact in self._inputs.items():
            is_commit = artifact.format == "git"
            self._log.line(
                f"{artifact.repository} at {artifact.revision}" if is_commit else f"{name}: {artifact.digest}"
            )
            submodules = may_read if self._options.submodules else None
            target = self._files / self._place(name)
            empty = await artifacts.unpack(self._process, artifact, target, shared=shared, submodules=submodules)
            if empty:
                why = "they are on another server" if submodules else "set `submodules: true` to have them"
                self._log.line(f"the submodules {', '.join(empty[:10])} are empty; {why}")
        (self._files / "work").mkdir(exist_ok=True)

    def _place(self, name: str) -> str:
        return "work" if name == next(iter(self._inputs)) else f"inputs/{_identifier(name)}"

    def _read(self, path: str) -> bytes:
        found = folders.within(self._files / "work", self._files / "work" / path)
        if found is None or not found.is_file():
            raise buildspec.ConfigurationError(
                f"the build's first input has no file {path[:200]!r}; add it, or name another one in BuildspecOverride"
            )
        with found.open("rb") as file:
            return file.read(yaml_document.TEXT_BYTES_MAX + 1)

    def _reserved(self) -> dict[str, str]:
        """Returns the environment variables that describe the build: its pipeline, commit, branch and so on."""
        work, origin, inside = self._work, self._work.origin, self._isolation.inside
        ref, commit = (origin.ref, origin.commit) if origin else ("", "")
        revision = next((each.revision for each in self._inputs.values()), "") or commit
        project = work.action.configuration.get("ProjectName") or work.action.name
        further = {f"CODEBUILD_SRC_DIR_{_identifier(name)}": str(inside / self._place(name)) for name in self._inputs}
        described = {
            "PIPELINE": work.pipeline,
            "EXECUTION": work.execution,
            "REPOSITORY": origin.repository if origin else "",
            "COMMIT": commit,
            "REF": ref,
            "BRANCH": ref.removeprefix("refs/heads/") if ref.startswith("refs/heads/") else "",
            "TAG": ref.removeprefix("refs/tags/") if ref.startswith("refs/tags/") else "",
            "PULL_REQUEST": origin.pull_request if origin else "",
        }
        return {
            **{f"SIXFOLD_{name}": value for name, value in described.items()},
            **further,
            processes.MARK: work.run,
            "CODEBUILD_CI": "true",
            "CODEBUILD_SRC_DIR": str(inside / "work"),
            "CODEBUILD_BUILD_ID": f"{project}:{work.run}",
            "CODEBUILD_BUILD_ARN": f"arn:aws:codebuild:{account.REGION}:{account.ACCOUNT}:build/{project}:{work.run}",
            "CODEBUILD_BUILD_NUMBER": str(work.number),
            "CODEBUILD_BUILD_IMAGE": self._options.image,
            "CODEBUILD_INITIATOR": f"codepipeline/{work.pipeline}",
            "CODEBUILD_START_TIME": str(work.started_at_ms),
            "CODEBUILD_SOURCE_VERSION": revision,
            "CODEBUILD_RESOLVED_SOURCE_VERSION": revision,
        }

    # The commands.

    async def _phases(self, shell: Shell, spec: Buildspec) -> tuple[str, dict[str, str], Buildspec]:
        """Runs the phases of the buildspec `spec` in order.

        Returns three values: the message of the first failure (empty if none), the output variables, and a copy of
        `spec` in which variables such as `$NAME` are replaced by their values.
        """
        failure = ""
        for phase in spec.phases:
            for attempt in range(phase.retries + 1):
                if attempt:
                    self._log.line(f"retry {attempt} of {phase.retries} of {phase.name}")
                failed = await self._block(shell, spec, phase, phase.commands, succeeding=not failure)
                if not failed:
                    break
            final = replace(phase, name=f"{phase.name} finally")
            failed_finally = await self._block(shell, spec, final, phase.final, succeeding=not (failure or failed))
            failure = failure or failed or failed_finally
            if (failed or failed_finally) and not phase.continues:
                break
        self._doing = "reading the variables"
        variables = {} if failure else {name: self._log.masked(await shell.value_of(name)) for name in spec.exported}
        sizes = [len(value.encode()) for value in variables.values()]
        if max(sizes, default=0) > VALUE_BYTES_MAX or sum(sizes) > VARIABLES_BYTES_MAX:
            failure = (
                f"expected output variables of at most {VALUE_BYTES_MAX} bytes each and {VARIABLES_BYTES_MAX} together, "
                "found more; pass large values as an artifact"
            )
        spec = replace(
            spec,
            artifacts={name: await self._expanded(shell, each) for name, each in spec.artifacts.items()},
            reports=tuple([await self._expanded(shell, each) for each in spec.reports]),
        )
        return failure, variables, spec

    async def _block(
        self, shell: Shell, spec: Buildspec, phase: Phase, commands: tuple[str, ...], *, succeeding: bool
    ) -> str:
        """Runs commands until one fails. Returns why it failed, or an empty text."""
        for number, command in enumerate(commands, 1):
            self._commands += 1
            self._doing = f"{phase.name} command {number} of {len(commands)} ({_short(command)})".lstrip()
            total = sum(len(each.commands) + len(each.final) for each in spec.phases)
            percent = min(99, 100 * (self._commands - 1) // total)
            self.progress = msgspec.structs.replace(self.progress, summary=self._doing, percent=percent)
            self._log.line(f"[{f'{phase.name} {number}'.lstrip()}/{len(commands)}] {command}")
            code = await shell.run(
                command,
                subshell=not spec.one_shell,
                exits_on_error=spec.exits_on_error,
                before=f"export CODEBUILD_BUILD_SUCCEEDING={succeeding:d}",
            )
            if code:
                in_sandbox = self._isolation.confined and not self._isolation.engine
                failure = f"{self._doing} failed with {sandbox.describe_exit(code, sandboxed=in_sandbox)}"
                if self._options.image and code == 137:
                    failure += f": it was killed, perhaps for using more than memory_mb: {self._options.memory_mb}"
                if phase.name:
                    self._log.line(failure)
                return failure
        return ""

    async def _expanded(self, shell: Shell, selection: Selection) -> Selection:
        """Returns a copy of the file patterns `selection` in which `$NAME` and `${NAME}` are replaced by their values.

        Absolute paths within the build's folder become relative paths.
        """
        texts = (selection.base_directory, *selection.files, *selection.exclude_paths)
        names = {"".join(found) for text in texts for found in _EXPANDED.findall(text[:1000])}
        values = {name: await shell.value_of(name) for name in sorted(names)}
        inside = self._isolation.inside

        def expanded(text: str) -> str:
            text = _EXPANDED.sub(lambda found: values[found[1] or found[2]][:1000], text[:1000])[:4096]
            return re.sub(
                f"^{re.escape(str(inside))}/", "../", re.sub(f"^{re.escape(str(inside))}/work(/|$)", "./", text)
            )

        return replace(
            selection,
            base_directory=expanded(selection.base_directory),
            files=tuple(map(expanded, selection.files)),
            exclude_paths=tuple(map(expanded, selection.exclude_paths)),
        )

    # Limits.

    async def _time_limit(self) -> NoReturn:
        await self._process.clock.sleep(self._options.timeout_s)
        message = f"{self._doing} was stopped: the build took more than timeout_s: {self._options.timeout_s}"
        raise BuildError(message, _TIME_LIMIT)

    async def _watch(self, check: Callable[[Shell], None], every_s: float) -> NoReturn:
        clock, took_s = self._process.clock, 0.0
        while True:
            await clock.sleep(min(max(every_s, 10 * took_s), 20 * every_s))
            began_s = clock.monotonic()
            assert self._shell is not None
            await folders.in_thread(check, self._shell)
            took_s = clock.monotonic() - began_s

    def _check_memory(self, shell: Shell) -> None:
        members, memory_mb = shell.members(), self._options.memory_mb
        if len(members) > isolation.PROCESSES_MAX:
            what = f"the build had more than {isolation.PROCESSES_MAX} processes"
            raise BuildError(f"{self._doing} was stopped: {what}", "ProcessLimitExceeded")
        if processes.use_more_memory(members, memory_mb * _MIB):
            what = f"the build used more than memory_mb: {memory_mb}"
            raise BuildError(f"{self._doing} was stopped: {what}", "MemoryLimitExceeded")

    def _check_disk(self, shell: Shell | None) -> None:
        """Raises BuildError if a disk limit is exceeded. `shell` is None after the commands have ended."""
        bytes_max = self._options.disk_mb * _MIB
        used = folders.size_of(self._files, bytes_max) + (processes.unnamed_bytes(shell.members()) if shell else 0)
        stopped = f"{self._doing} was stopped: " if shell else ""
        if used > bytes_max:
            what = f"the build's files took more than disk_mb: {self._options.disk_mb}"
            raise BuildError(stopped + what, "DiskLimitExceeded")
        if shell and shutil.disk_usage(self._files).free < FREE_BYTES_MIN:
            what = f"the machine's disk has less than {FREE_BYTES_MIN // _MIB} MiB free; make room and retry"
            raise BuildError(stopped + what, "DiskLimitExceeded")

    # After the commands.

    def _read_reports(self, selections: tuple[Selection, ...], check: artifacts.Check) -> reports.Tests | str:
        """Reads the build's test reports, and stores and returns their results.

        If no report is found or reading fails, returns the reason as a string.
        """
        try:
            listed = (
                each for selection in selections for each in artifacts.selected(self._files / "work", selection, check)
            )
            found = {path: name for name, path in itertools.islice(listed, reports.FILES_MAX + 1)}
            tests = reports.read(((name, path) for path, name in found.items()), self._log.masked)
        except (artifacts.ArtifactError, archive.PackError, OSError, RecursionError) as error:
            return str(error)
        if not found:
            return f"no file matches {', '.join(pattern for each in selections for pattern in each.files)}"
        folders.write(self._folder / folders.TESTS, msgspec.json.encode(tests))
        return tests

    async def _pack(self, name: str, selection: Selection) -> Artifact:
        self._doing, target = f"packing {name}", self._folder / _ARTIFACT
        self.progress = msgspec.structs.replace(self.progress, summary=self._doing)
        try:
            count = await _stoppable(functools.partial(artifacts.pack, self._files / "work", selection, target))
        except artifacts.ArtifactError as error:
            raise BuildError(f"artifact {name}: {error}") from error
        digest = await self._process.objects.put(target)
        summary = f"{count} file{'s' * (count != 1)}, {target.stat().st_size / 1024:.0f} KiB"
        self._log.line(f"artifact {name}: {summary}, sha256 {digest}")
        revision = self._work.origin.commit if self._work.origin else ""
        return Artifact(format="tar.gz", digest=digest, revision=revision, summary=summary)


async def _stoppable(work: Callable[[artifacts.Check], T]) -> T:
    """Runs `work` in a thread, in a way that can be cancelled.

    `work` gets a callback as its argument. After a cancellation, that callback raises BuildError.
    """
    ended = threading.Event()

    def check() -> None:
        if ended.is_set():
            raise BuildError("stopped")

    running = asyncio.create_task(asyncio.to_thread(work, check))
    try:
        return await asyncio.shield(running)
    finally:
        ended.set()
        await asyncio.gather(running, return_exceptions=True)


def _inputs(work: Work) -> dict[str, Artifact]:
    """Returns a build's input artifacts by name. The first is the primary source, in which the commands run."""
    primary = work.action.configuration.get("PrimarySource")
    if primary and primary not in work.inputs:
        raise buildspec.ConfigurationError(
            f"PrimarySource: expected one of the inputs ({', '.join(work.inputs)}), found {primary[:100]!r}"
        )
    return {primary: work.inputs[primary], **work.inputs} if primary else work.inputs


def _code(error: errors.SixfoldError) -> str:
    if isinstance(error, permission.DeniedError):
        return "PermissionError"
    if isinstance(error, buildspec.ConfigurationError | yaml_document.DocumentError):
        return "ConfigurationError"
    return error.code if isinstance(error, BuildError) else "JobFailed"


def _identifier(name: str) -> str:
    return re.sub(r"\W", "_", name, flags=re.ASCII)


def _short(command: str) -> str:
    line, _, rest = command.strip().partition("\n")
    return line[:120] + (" …" if rest or len(line) > 120 else "")
