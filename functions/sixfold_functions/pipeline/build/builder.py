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
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import NoReturn

import msgspec

from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.concurrency.tasks import cancel_and_wait, race, shield
from sixfold.files.lock import FileLock
from sixfold.files.state_file import StateFile
from sixfold.gateway.aws import account
from sixfold.machine import platform, process_memory
from sixfold.process import Process
from sixfold_events.types.pipeline import ActionReported, Artifact
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.pipeline import catalog, permission
from sixfold_functions.pipeline.build import (
    artifacts,
    build_user,
    buildspec,
    credentials,
    directories,
    isolation,
    processes,
    reports,
)
from sixfold_functions.pipeline.build.artifacts import Exclusion, Selection
from sixfold_functions.pipeline.build.buildspec import Buildspec, Phase
from sixfold_functions.pipeline.build.cache import Cache
from sixfold_functions.pipeline.build.logs import TESTS_FILE, BuildLog
from sixfold_functions.pipeline.build.shell import VALUE_BYTES_MAX, Shell
from sixfold_functions.pipeline.model import FAILED, IN_PROGRESS, SUCCEEDED, Work
from sixfold_functions.shared import yaml_document
from sixfold_functions.shared.programs import disk_usage, sandbox
from sixfold_functions.shared.stores import archive, content_store

NETWORK_ACTION = "sixfold:BuildNetwork"
IMAGE_ACTION = "sixfold:BuildImage"
IMAGE_KEY = "sixfold:Image"
FREE_BYTES_MIN = 128 << 20
"""A build is stopped if its disk has less free space, because the system's own files may be there too."""
VARIABLES_BYTES_MAX = 32 * 1024
"""Maximum size of all output variables of a build."""
_MIB = 1 << 20
_REASON_CHARS_MAX = 2000
_MEMORY_POLL_S = 0.1
_DISK_POLL_S = 0.5
"""Minimum time between two measurements. A slow measurement is repeated less often."""
_EXPANDED = re.compile(r"\$([A-Za-z_]\w*)|\$\{([A-Za-z_]\w*)\}", re.ASCII)
_TIME_LIMIT = "TimeLimitExceeded"
_OFFLINE = "this build has no network"
_NETWORK_ADVICE = (
    "if it needs one, set `network: true` in pipeline.yaml, or `Network` to `true` in the action's configuration"
)
_NO_NETWORK = f"this build had no network; {_NETWORK_ADVICE}"
_NETWORK_ERROR = re.compile(
    r"network is unreachable|failure in name resolution|name or service not known|nodename nor servname"  # libc
    r"|establish a new connection|cannot connect to proxy|dns error"  # pip, uv
    r"|\b(EAI_AGAIN|ENOTFOUND|ENETUNREACH)\b"  # npm
    r"|temporary failure resolving|could not resolve '[\w.-]+\.\w+'$"  # apt
    r"|(could not|couldn't|unable to) resolve (host|proxy)|failed to connect to \S+ port"  # curl, wget, git, cargo
    r"|dial (tcp|udp)|unknown ?host|could not transfer artifact|could not (GET|HEAD) 'http",  # go, Maven, Gradle
    re.IGNORECASE | re.MULTILINE,
)
"""Matches the usual errors of tools without network. Then not only the log has `_NO_NETWORK`, but the summary too."""
_NO_SUDO = "a build cannot change the system with sudo; set `image` to a container image that has what it needs"
_SUDO_ERROR = re.compile(r"\bsudo: ")
"""Matches the errors of sudo, and those of a shell that does not find it."""
_ARTIFACT = "artifact.tar.gz"
"""Name of a packed artifact until it is in the object store. It is outside the files that a build can change."""
RESULT_FILE = StateFile(f"pipeline/builds/*/{directories.RESULT}", ActionReported, on_damage="recreate")
"""A build whose result is damaged counts as interrupted."""


class BuildError(errors.SixfoldError):
    """The build has failed. `code` is the error code in its report."""

    def __init__(self, message: str, code: str = "JobFailed") -> None:
        super().__init__(message)
        self.code = code


class Build:
    """One attempt to run a build."""

    def __init__(self, process: Process, work: Work) -> None:
        self._process = process
        self._work = work
        self._directory = directories.run_directory(process.data_dir, work.run)
        self._tests: reports.Tests | None = None
        self._warnings: list[str] = []
        """Those about the result. The summary has the first."""
        self._activity = "preparing the build"
        self._commands = 0
        self._is_offline = False
        self._may_need_network = False
        """Whether a command has failed, or has not ended, in a build without network."""
        self._shell: Shell | None = None
        """Set while the commands run."""
        self.progress = work.build_report(IN_PROGRESS)
        """The latest progress report."""

    async def run(self, on_restart: Callable[[ActionReported], Awaitable[None]]) -> ActionReported:
        """Runs the build and returns its result. If the build has already finished, returns the stored result.

        If an earlier run of the build was interrupted, the callback `on_restart` gets a progress report before the new
        run.
        """
        directory = self._directory
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        # After a rebalance, another process may still be stopping the same build.
        async with FileLock(directory / directories.LOCK).hold(self._process.clock):
            if (stored_report := RESULT_FILE.read(directory / directories.RESULT)) is not None:
                return stored_report
            with (directory / directories.STARTS).open("ab") as file:
                file.write(b".")
                starts = file.tell()
            self.progress = self._work.build_report(IN_PROGRESS, starts=starts)
            self._log = BuildLog(directory / directories.LOG)
            with contextlib.closing(self._log):
                if starts > 1:
                    self._log.write(b"\n")
                    self._log.write_line(f"start {starts} of this build: the one before was interrupted")
                    await self.clear()
                    await on_restart(self.progress)
                try:
                    report = await self._run_and_report()
                except asyncio.CancelledError:
                    self._log.write_line("the build was stopped")
                    raise
                finally:
                    await directories.run_in_thread(self._remove_files)
            await directories.run_in_thread(RESULT_FILE.write, directory / directories.RESULT, report)
            return report

    async def clear(self) -> None:
        """Removes the processes, the container and the files that an interrupted attempt of this build has left."""
        if not (self._directory / directories.STARTS).exists():
            return
        if platform.has_procfs():  # otherwise no command has started
            await asyncio.to_thread(processes.kill_marked, self._work.run)
        with contextlib.suppress(buildspec.ConfigurationError):
            if buildspec.parse_options(self._work.action).image:
                await isolation.remove_container(self._work.run)
        await directories.run_in_thread(self._remove_files)

    def _remove_files(self) -> None:
        sandbox.remove_directory(self._directory / directories.FILES)
        (self._directory / _ARTIFACT).unlink(missing_ok=True)

    async def _run_and_report(self) -> ActionReported:
        started_s = self._process.clock.monotonic()
        starts = self.progress.starts
        try:
            variables, output_artifacts = await self._run()
        except BusError:
            raise
        except errors.SixfoldError as error:
            errors.raise_if_transient(error)
            summary = "; ".join([self._sanitize(str(error)), *([self._tests.summary] if self._tests else [])])
            if self._may_need_network and _NETWORK_ERROR.search(self._log.tail()):
                summary += f"; {_NO_NETWORK}"
            elif self._may_need_network:
                self._log.write_line(_NO_NETWORK)
            self._log.write_line(summary)
            tail = self._log.tail()
            return self._work.build_report(
                FAILED, summary=summary, error_code=_to_error_code(error), log_tail=tail, starts=starts
            )
        timing = f"{self._commands} command{'s' * (self._commands != 1)} in {self._process.clock.monotonic() - started_s:.1f} s"
        summary = "; ".join([timing, *([self._tests.summary] if self._tests else [])])
        self._log.write_line(summary)
        if self._warnings:
            summary += f"; warning: {self._sanitize(self._warnings[0])}"
        return self._work.build_report(
            SUCCEEDED, summary=summary, variables=variables, artifacts=output_artifacts, starts=starts
        )

    def _sanitize(self, message: str) -> str:
        """A message can have the build's patterns and file names: of any length, and not always UTF-8."""
        return self._log.redact(message)[:_REASON_CHARS_MAX].encode(errors="replace").decode()

    def _warn(self, message: str) -> None:
        self._warnings.append(message)
        self._log.write_line(f"warning: {message}")

    async def _run(self) -> tuple[dict[str, str], dict[str, Artifact]]:
        """Runs the build within its time limit. Returns its output variables and artifacts."""
        self._options = options = buildspec.parse_options(self._work.action)
        self._inputs = _order_inputs(self._work)
        await self._authorize()
        self._is_offline = await asyncio.to_thread(isolation.is_offline, options)
        if self._is_offline:  # first, because tools may retry for minutes before they fail
            self._log.write_line(f"{_OFFLINE}; {_NETWORK_ADVICE}")
        async with (
            build_user.reserve_user(container=bool(options.image)) as user,
            contextlib.AsyncExitStack() as exit_stack,
        ):
            self._files = user.directory if user else self._directory / directories.FILES
            for name in ("home", "tmp", "inputs"):
                (self._files / name).mkdir(parents=True)
            try:
                return await race(self._run_steps(user, exit_stack), self._enforce_time_limit())
            except BuildError as error:
                if error.code == _TIME_LIMIT and self._shell:
                    self._may_need_network = self._is_offline
                    await self._shell.terminate()
                raise

    async def _authorize(self) -> None:
        work = self._work
        options = self._options
        pipeline = catalog.to_arn(work.pipeline)
        if options.image:
            await permission.require(self._process, work, IMAGE_ACTION, pipeline, {IMAGE_KEY: (options.image,)})
        elif not work.by_operator and (warning := await asyncio.to_thread(build_user.get_isolation_warning)):
            raise permission.DeniedError(f"this commit was not pushed by an operator; {warning}")
        if options.network:
            await permission.require(self._process, work, NETWORK_ACTION, pipeline)

    async def _run_steps(
        self, user: build_user.BuildUser | None, exit_stack: contextlib.AsyncExitStack
    ) -> tuple[dict[str, str], dict[str, Artifact]]:
        work = self._work
        options = self._options
        files = self._files
        # Only a sandbox can mount the repository for the build. Otherwise the working copy needs its own objects.
        shared = not (user or options.image or options.submodules)
        unpacked = asyncio.Event()
        start_task = asyncio.create_task(self._start(user, shared, exit_stack, unpacked))
        try:
            await self._unpack(shared)
            spec = buildspec.load_for_action(work.action, options, self._read, in_file=work.in_file)
            for warning in spec.warnings:
                self._log.write_line(f"warning: {warning}")
            cache = Cache(self._process, work, options.image, files, spec.cache, self._log) if spec.cache else None
            if cache:
                await cache.restore()
            unpacked.set()
            shell, environment = await start_task
        finally:
            await cancel_and_wait(start_task)
        if user:
            await directories.run_in_thread(user.chown)
        shell.configure(spec.shell, environment | dict(spec.variables) | self._build_reserved_variables())
        if spec.pipefail and not await shell.enable_pipefail():
            self._warn("a failure before a `|` is not noticed, because /bin/sh has no pipefail; install bash")
        self._shell = shell
        limits = (self._watch(self._check_memory, _MEMORY_POLL_S), self._watch(self._check_disk, _DISK_POLL_S))
        failure, variables, spec = await race(self._run_phases(shell, spec), *limits)
        self._shell = None
        await shell.close()
        await directories.run_in_thread(self._check_disk, None)
        if spec.reports:
            self._activity = "reading the reports"
            tests = await _run_cancellable(functools.partial(self._read_reports, spec.reports))
            self._tests = None if isinstance(tests, str) else tests
            for problem in [tests] if isinstance(tests, str) else tests.problems:
                self._warn(f"reports: {problem}")
        if failure:
            raise BuildError(failure)
        if options.reports and self._tests:  # CodeBuild ignores the results in a buildspec's reports
            if self._tests.failed:
                raise BuildError("the commands have succeeded, but a report has a failed test")
            if self._tests.is_truncated:
                raise BuildError("the commands have succeeded, but the unread part of a report may have a failed test")
        output_artifacts = {name: await self._pack(name, selection) for name, selection in spec.artifacts.items()}
        if cache:
            self._activity = "storing the cache"
            await cache.store()
        return variables, output_artifacts

    # Before the commands.

    async def _start(
        self,
        user: build_user.BuildUser | None,
        shared: bool,
        exit_stack: contextlib.AsyncExitStack,
        unpacked: asyncio.Event,
    ) -> tuple[Shell, dict[str, str]]:
        """Starts the build's shell. Returns the shell and default environment variables, which a build may override."""
        process = self._process
        work = self._work
        options = self._options
        if options.image:
            # An image's shell is not trusted. It could change `.git/config` while git runs there, outside the container.
            await unpacked.wait()
        commits = [artifact for artifact in self._inputs.values() if shared and artifact.format == "git"]
        readable = [GitRepositories(process.data_dir.resolve()).path(artifact.repository) for artifact in commits]
        isolation_plan = await asyncio.to_thread(
            isolation.plan, process.data_dir, work.run, self._files, options, user, readable
        )
        self._isolation = isolation_plan
        if not isolation_plan.confined and not options.network:
            self._log.write_line("this machine has no sandbox, so the build can use its network")
        shell = Shell(isolation_plan, self._log)
        exit_stack.push_async_callback(shell.close)
        await shell.start(file_bytes_max=options.disk_mb * _MIB)
        role_environment = await exit_stack.enter_async_context(
            credentials.serve_credentials(process, work, isolation_plan, shell.init, self._log)
        )
        directories = {"HOME": str(isolation_plan.inside / "home"), "TMPDIR": str(isolation_plan.inside / "tmp")}
        return shell, {"LANG": "C.UTF-8", "CI": "true", "GIT_TERMINAL_PROMPT": "0"} | directories | role_environment

    async def _unpack(self, shared: bool) -> None:
        async def may_read(repository: str) -> bool:
            await permission.require_on_repository(self._process, self._work, "codecommit:GitPull", repository)
            return True

        for name, artifact in self._inputs.items():
            is_commit = artifact.format == "git"
            self._log.write_line(
                f"{artifact.repository} at {artifact.revision}" if is_commit else f"{name}: {artifact.digest}"
            )
            submodules = may_read if self._options.submodules else None
            target = self._files / self._get_input_directory(name)
            empty_submodules = await artifacts.unpack(
                self._process, artifact, target, shared=shared, submodules=submodules
            )
            if empty_submodules:
                reason = "they are on another server" if submodules else "set `submodules: true` to have them"
                self._log.write_line(f"the submodules {', '.join(empty_submodules[:10])} are empty; {reason}")
        (self._files / "work").mkdir(exist_ok=True)

    def _get_input_directory(self, name: str) -> str:
        return "work" if name == next(iter(self._inputs)) else f"inputs/{_to_identifier(name)}"

    def _read(self, path: str) -> bytes:
        resolved = directories.resolve_within(self._files / "work", self._files / "work" / path)
        if resolved is None:  # the same answer for each outside path, whether it exists or not
            raise buildspec.ConfigurationError(
                f"{path[:200]!r} is a link or a path that leaves the source; commit the file itself"
            )
        if not resolved.is_file():
            raise buildspec.ConfigurationError(
                f"the build's first input has no file {path[:200]!r}; add it, or name another one in BuildspecOverride"
            )
        with resolved.open("rb") as file:
            return file.read(yaml_document.TEXT_BYTES_MAX + 1)

    def _build_reserved_variables(self) -> dict[str, str]:
        """Returns the environment variables that describe the build: its pipeline, commit, branch and so on."""
        work = self._work
        origin = self._work.origin
        inside = self._isolation.inside
        ref, commit = (origin.ref, origin.commit) if origin else ("", "")
        revision = next((artifact.revision for artifact in self._inputs.values()), "") or commit
        project = work.action.configuration.get("ProjectName") or work.action.name
        source_directories = {
            f"CODEBUILD_SRC_DIR_{_to_identifier(name)}": str(inside / self._get_input_directory(name))
            for name in self._inputs
        }
        build_variables = {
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
            **{f"SIXFOLD_{name}": value for name, value in build_variables.items()},
            **source_directories,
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

    async def _run_phases(self, shell: Shell, spec: Buildspec) -> tuple[str, dict[str, str], Buildspec]:
        """Runs the phases of the buildspec `spec` in order.

        Returns three values: the message of the first failure (empty if none), the output variables, and a copy of
        `spec` in which variables such as `$NAME` are replaced by their values.
        """
        failure = ""
        for phase in spec.phases:
            for attempt in range(phase.retries + 1):
                if attempt:
                    self._log.write_line(f"retry {attempt} of {phase.retries} of {phase.name}")
                phase_failure = await self._run_commands(shell, spec, phase, phase.commands, succeeding=not failure)
                if not phase_failure:
                    break
            final = replace(phase, name=f"{phase.name} finally")
            finally_failure = await self._run_commands(
                shell, spec, final, phase.final, succeeding=not (failure or phase_failure)
            )
            failure = failure or phase_failure or finally_failure
            if (phase_failure or finally_failure) and not phase.continues:
                break
        self._may_need_network = bool(failure) and self._is_offline
        self._activity = "reading the variables"
        variables = (
            {} if failure else {name: self._log.redact(await shell.read_variable(name)) for name in spec.exported}
        )
        sizes = [len(value.encode()) for value in variables.values()]
        if max(sizes, default=0) > VALUE_BYTES_MAX or sum(sizes) > VARIABLES_BYTES_MAX:
            failure = (
                f"expected output variables of at most {VALUE_BYTES_MAX} bytes each and {VARIABLES_BYTES_MAX} together, "
                "found more; pass large values as an artifact"
            )
        spec = replace(
            spec,
            artifacts={
                name: await self._expand_selection(shell, selection) for name, selection in spec.artifacts.items()
            },
            reports=tuple([await self._expand_selection(shell, selection) for selection in spec.reports]),
        )
        return failure, variables, spec

    async def _run_commands(
        self, shell: Shell, spec: Buildspec, phase: Phase, commands: tuple[str, ...], *, succeeding: bool
    ) -> str:
        """Runs commands until one fails. Returns why it failed, or an empty text."""
        for number, command in enumerate(commands, 1):
            self._commands += 1
            self._activity = f"{phase.name} command {number} of {len(commands)} ({_shorten(command)})".lstrip()
            total = sum(len(spec_phase.commands) + len(spec_phase.final) for spec_phase in spec.phases)
            percent = min(99, 100 * (self._commands - 1) // total)
            summary = f"{_OFFLINE}; {self._activity}" if self._is_offline else self._activity
            self.progress = msgspec.structs.replace(self.progress, summary=summary, percent=percent)
            self._log.write_line(f"[{f'{phase.name} {number}'.lstrip()}/{len(commands)}] {command}")
            code = await shell.run(
                command,
                subshell=not spec.one_shell,
                exits_on_error=spec.exits_on_error,
                before=f"export CODEBUILD_BUILD_SUCCEEDING={succeeding:d}",
            )
            if code:
                in_sandbox = self._isolation.confined and not self._isolation.engine
                failure = f"{self._activity} failed with {sandbox.describe_exit(code, sandboxed=in_sandbox)}"
                if in_sandbox and _SUDO_ERROR.search("\n".join(self._log.tail().splitlines()[-2:])):
                    failure = f"{self._activity} failed with exit code {code}: {_NO_SUDO}"
                if self._options.image and code == 137:
                    failure += f": it was killed, perhaps for using more than memory_mb: {self._options.memory_mb}"
                if phase.name:
                    self._log.write_line(failure)
                return failure
        return ""

    async def _expand_selection(self, shell: Shell, selection: Selection) -> Selection:
        """Returns a copy of the file patterns `selection` in which `$NAME` and `${NAME}` are replaced by their values.

        `~/`, and `/tmp` in a sandbox or container, become paths in the build's directory.
        """
        texts = (selection.base_directory, *selection.files, *(pattern for pattern, _ in selection.exclusions))
        names = {"".join(groups) for text in texts for groups in _EXPANDED.findall(text[:1000])}
        values = {name: await shell.read_variable(name) for name in sorted(names)}
        inside = self._isolation.inside

        def expand(text: str) -> str:
            text = _EXPANDED.sub(lambda match: values[match[1] or match[2]][:1000], text[:1000])[:4096]
            if text.startswith("~/"):
                return f"{inside}/home{text[1:]}"
            return f"{inside}{text}" if self._isolation.confined and text.split("/")[:2] == ["", "tmp"] else text

        return replace(
            selection,
            root=str(inside),
            base_directory=expand(selection.base_directory),
            files=tuple(map(expand, selection.files)),
            exclusions=tuple(Exclusion(expand(pattern), location) for pattern, location in selection.exclusions),
        )

    # Limits.

    async def _enforce_time_limit(self) -> NoReturn:
        await self._process.clock.sleep(self._options.timeout_s)
        message = f"{self._activity} was stopped: the build took more than timeout_s: {self._options.timeout_s}"
        raise BuildError(message, _TIME_LIMIT)

    async def _watch(self, check: Callable[[Shell], None], interval_s: float) -> NoReturn:
        clock = self._process.clock
        duration_s = 0.0
        while True:
            await clock.sleep(min(max(interval_s, 10 * duration_s), 20 * interval_s))
            started_s = clock.monotonic()
            assert self._shell is not None
            await directories.run_in_thread(check, self._shell)
            duration_s = clock.monotonic() - started_s

    def _check_memory(self, shell: Shell) -> None:
        members = shell.list_processes()
        memory_mb = self._options.memory_mb
        if len(members) > isolation.PROCESSES_MAX:
            reason = f"the build had more than {isolation.PROCESSES_MAX} processes"
            raise BuildError(f"{self._activity} was stopped: {reason}", "ProcessLimitExceeded")
        if process_memory.measure_bytes(members, exact_above_bytes=memory_mb * _MIB) > memory_mb * _MIB:
            reason = f"the build used more than memory_mb: {memory_mb}"
            raise BuildError(f"{self._activity} was stopped: {reason}", "MemoryLimitExceeded")

    def _check_disk(self, shell: Shell | None) -> None:
        """Raises BuildError if a disk limit is exceeded. `shell` is None after the commands have ended."""
        bytes_max = self._options.disk_mb * _MIB
        used_bytes = disk_usage.measure_size(self._files, bytes_max) + (
            disk_usage.measure_unlinked_bytes(shell.list_processes()) if shell else 0
        )
        prefix = f"{self._activity} was stopped: " if shell else ""
        if used_bytes > bytes_max:
            reason = f"the build's files took more than disk_mb: {self._options.disk_mb}"
            raise BuildError(prefix + reason, "DiskLimitExceeded")
        if shell and shutil.disk_usage(self._files).free < FREE_BYTES_MIN:
            reason = f"the machine's disk has less than {FREE_BYTES_MIN // _MIB} MiB free; make room and retry"
            raise BuildError(prefix + reason, "DiskLimitExceeded")

    # After the commands.

    def _read_reports(self, selections: tuple[Selection, ...], check: artifacts.Check) -> reports.Tests | str:
        """Reads the build's test reports, and stores and returns their results.

        If no report is found or reading fails, returns the reason as a string.
        """
        try:
            selected_files = (
                file
                for selection in selections
                for file in artifacts.select_files(self._files / "work", selection, check)
            )
            names_by_path = {path: name for name, path in itertools.islice(selected_files, reports.FILES_MAX + 1)}
            tests = reports.read(((name, path) for path, name in names_by_path.items()), self._log.redact)
        except (artifacts.ArtifactError, archive.PackError, OSError, RecursionError) as error:
            errors.raise_if_transient(error)
            return str(error)
        if not names_by_path:
            return f"no file matches {', '.join(pattern for selection in selections for pattern in selection.files)}"
        TESTS_FILE.write(self._directory / directories.TESTS, tests)
        return tests

    async def _pack(self, name: str, selection: Selection) -> Artifact:
        self._activity = f"packing {name}"
        target = self._directory / _ARTIFACT
        self.progress = msgspec.structs.replace(self.progress, summary=self._activity)
        unmatched: list[str] = []
        pack = functools.partial(artifacts.pack, self._files / "work", selection, target, on_unmatched=unmatched.append)
        try:
            count = await _run_cancellable(pack)
        except artifacts.ArtifactError as error:
            raise BuildError(f"artifact {name}: {error}") from error
        for warning in unmatched:
            self._warn(f"artifact {name}: {warning}")
        execution = self._work.execution
        objects = content_store.get_store(self._process.data_dir)
        digest = await objects.put(artifacts.build_owner(execution), target)
        summary = f"{count} file{'s' * (count != 1)}, {target.stat().st_size / 1024:.0f} KiB"
        self._log.write_line(f"artifact {name}: {summary}, sha256 {digest}")
        revision = self._work.origin.commit if self._work.origin else ""
        return Artifact(format="tar.gz", digest=digest, revision=revision, summary=summary, execution=execution)


async def _run_cancellable[T](work: Callable[[artifacts.Check], T]) -> T:
    """Runs `work` in a thread, in a way that can be cancelled.

    `work` gets a callback as its argument. After a cancellation, that callback raises BuildError.
    """
    cancelled = threading.Event()

    def check() -> None:
        if cancelled.is_set():
            raise BuildError("stopped")

    task = asyncio.create_task(asyncio.to_thread(work, check))
    try:
        return await shield(task)
    finally:
        cancelled.set()
        await asyncio.gather(task, return_exceptions=True)


def _order_inputs(work: Work) -> dict[str, Artifact]:
    """Returns a build's input artifacts by name. The first is the primary source, in which the commands run."""
    primary = work.action.configuration.get("PrimarySource")
    if primary and primary not in work.inputs:
        raise buildspec.ConfigurationError(
            f"PrimarySource: expected one of the inputs ({', '.join(work.inputs)}), found {primary[:100]!r}"
        )
    for first, second in itertools.combinations(work.inputs, 2):
        if _to_identifier(first) == _to_identifier(second):
            raise buildspec.ConfigurationError(
                f"the inputs {first} and {second} would both be CODEBUILD_SRC_DIR_{_to_identifier(first)}; rename one"
            )
    return {primary: work.inputs[primary], **work.inputs} if primary else work.inputs


def _to_error_code(error: errors.SixfoldError) -> str:
    if isinstance(error, permission.DeniedError):
        return "PermissionError"
    if isinstance(error, buildspec.ConfigurationError | yaml_document.DocumentError):
        return "ConfigurationError"
    return error.code if isinstance(error, BuildError) else "JobFailed"


def _to_identifier(name: str) -> str:
    return re.sub(r"\W", "_", name, flags=re.ASCII)


def _shorten(command: str) -> str:
    line, _, rest = command.strip().partition("\n")
    return line[:120] + (" …" if rest or len(line) > 120 else "")
