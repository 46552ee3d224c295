"""The agent's child process: verifies one command, runs its lifecycle events in order, and reports each one.

It talks to its parent (`agent.py`) in lines of JSON on standard input and output. It reads a `_Request` and responds
with `{"rejected": REASON}`, where an empty reason means that the command is valid. After `{"run": true}` it writes
reports. `{"stop": REASON}` ends the command early. If the input ends, the process ends at once, and its script with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import os
import sys
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from sixfold.errors import SixfoldError
from sixfold.files import private_files
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks
from sixfold_functions.deploy import model
from sixfold_functions.deploy.agent import deployment_root, hook_script, installer, login, messages
from sixfold_functions.deploy.agent.agent import compute_backoff_s
from sixfold_functions.deploy.agent.gateway_client import Connection, GatewayError, UnreachableError
from sixfold_functions.deploy.agent.role_files import Endpoint, RoleFiles
from sixfold_functions.deploy.agent.settings import Settings
from sixfold_functions.deploy.agent.state_directory import StateDirectory, get_archive, get_start_command, to_safe_name
from sixfold_functions.deploy.instances import local_processes, signed_command
from sixfold_functions.deploy.instances.signed_command import Command
from sixfold_functions.deploy.revision import appspec, assumptions, bundle
from sixfold_functions.shared.programs.sandbox import search_path
from sixfold_functions.shared.stores.archive import unpack

DOWNLOAD_S_MAX = 600
"""Time limit of DownloadBundle, including retries."""
INSTALL_S_MAX = 600
"""Time limit for Install that the agent reports to the system. The agent does not stop Install after this time."""
_EXEC_S = 0.05
"""Time for a process to finish an `exec`, during which it shows no environment."""
_MESSAGE_CHARS_MAX = 1500
_SCRIPT_CHARS_MAX = 1024
_OLD_SCRIPT_ADVICE = (
    "This script is of the installed revision, from deployment {}. To replace it, deploy once with "
    "--ignore-application-stop-failures, or with `ignore_application_stop_failures: true` in pipeline.yaml"
)


class StoppedError(SixfoldError):
    """The agent's command was stopped before it finished."""


class _Request(msgspec.Struct, frozen=True):
    settings: Settings
    envelope: messages.Envelope
    endpoint: Endpoint | None
    """The agent's credentials endpoint; None if the instance had no role when the command arrived."""
    accepted: bool = False
    """Whether the agent has accepted the command earlier. It has waited since then, and may have expired."""
    is_restart: bool = False
    """Whether the command has run before, and only its ApplicationStart is to run again."""


class _Job(NamedTuple):
    """The async function that performs a lifecycle event of a deployment, and its time limit in seconds."""

    budget_s: float
    run: Callable[[], Awaitable[None]]


class _Runner:
    """Executes a verified command on this instance."""

    def __init__(self, command: Command, request: _Request, clock: clocks.Clock) -> None:
        settings = request.settings
        self._command = command
        self._envelope = request.envelope
        self._data_dir = settings.data_dir
        self._directory = StateDirectory(Path(settings.directory), Path(settings.root))
        self._connection = Connection(settings)
        self._clock = clock
        self._role_files = RoleFiles(settings, request.endpoint) if request.endpoint else None
        self._group_id = to_safe_name(command.group_id)
        self._revision = self._directory.revision(self._group_id, command.deployment_id)
        self._interruptible: asyncio.Future[None] | None = None
        self._stop_reason = ""

    def stop(self, reason: str) -> None:
        """Cancels the running script or download. The command ends after the current lifecycle event."""
        if not self._stop_reason and self._interruptible is not None:
            self._interruptible.cancel()
        self._stop_reason = self._stop_reason or reason

    async def run(self) -> messages.Report:
        """Runs the command's lifecycle events in order, until one fails.

        Each event gives a report. The last report is returned, and the earlier ones are sent to the parent process.
        """
        self._directory.create()
        # The process of an agent that was killed may not have ended yet.
        await asyncio.to_thread(FileLock(self._directory.path / "command.lock").acquire, wait=True)
        with contextlib.closing(hook_script.ScriptLog(self._revision / "logs" / "scripts.log")) as log:
            for event in self._command.events:
                report = await self._run_event(event, log)
                if report.status == "Failed" or event == self._command.events[-1]:
                    break
                _send(report)
        await asyncio.to_thread(self._directory.prune, self._group_id, self._command.deployment_id)
        return report

    async def _run_event(self, event: str, log: hook_script.ScriptLog) -> messages.Report:
        """Runs a lifecycle event, and returns the report of its end."""
        command = self._command
        report = messages.Report(
            group_id=command.group_id,
            deployment_id=command.deployment_id,
            command_id=command.command_id,
            status="InProgress",
            lifecycle_event=event,
            started_at_ms=clocks.now_ms(self._clock),
        )
        outcome: dict[str, Any] = {"status": "Skipped", "message": "no script"}
        log.mark()
        try:
            if self._stop_reason:
                raise StoppedError(self._stop_reason)
            if job := self._build_job(event, log):
                _send(msgspec.structs.replace(report, budget_ms=int(job.budget_s * 1000)))
                await job.run()
                outcome = {"status": "Succeeded"}
        except (SixfoldError, GatewayError, OSError) as error:
            log.write_line(f"[agent]{event} failed: {error}")
            advice = error.advice if isinstance(error, hook_script.ScriptError) else []
            text = ". ".join([str(error), *advice]).encode(errors="replace").decode()  # a name may be any bytes
            message = model.shorten(text, _MESSAGE_CHARS_MAX)
            if event in command.ignore_failures and not self._stop_reason:
                outcome = {"status": "Skipped", "message": f"failure ignored: {message}"}
            else:
                outcome = {"status": "Failed", "message": message, "error_code": "UnknownError"}
                if isinstance(error, hook_script.ScriptError):
                    outcome |= {"error_code": error.code, "script": error.script[:_SCRIPT_CHARS_MAX]}
        return msgspec.structs.replace(report, **outcome, log_tail=log.tail(), ended_at_ms=clocks.now_ms(self._clock))

    def _build_job(self, event: str, log: hook_script.ScriptLog) -> _Job | None:
        if event == "DownloadBundle":
            return _Job(DOWNLOAD_S_MAX, self._download)
        if event == "Install":
            return _Job(INSTALL_S_MAX, lambda: asyncio.to_thread(self._install))
        revision = (
            self._revision if (self._revision / "spec").exists() else self._directory.find_last_install(self._group_id)
        )
        if revision is None or not (scripts := _read_spec(revision).hooks.get(event)):
            return None

        async def run_scripts() -> None:
            for script in scripts:
                log.write_line(f"LifecycleEvent - {event}")
                log.write_line(f"Script - {script.location}")
                advice = await asyncio.to_thread(self._prepare_machine, revision, script, log)
                try:
                    await self._run_until_stopped(
                        functools.partial(self._run_script, event, script, get_archive(revision), log)
                    )
                except hook_script.ScriptError as error:
                    error.advice = advice
                    if event in model.OLD_SCRIPTS and event not in self._command.ignore_failures:
                        error.advice.append(_OLD_SCRIPT_ADVICE.format(revision.name))
                    raise
            if event == "ApplicationStart" and self._data_dir and await self._has_processes():
                private_files.replace(get_start_command(revision), msgspec.json.encode(self._envelope))

        return _Job(min(sum(script.timeout_s for script in scripts), appspec.TIMEOUT_S_MAX), run_scripts)

    async def _has_processes(self) -> bool:
        """Returns whether the scripts have left a process running on this local instance."""
        if local_processes.find([self._directory.path]):
            return True
        await self._clock.sleep(_EXEC_S)
        return bool(local_processes.find([self._directory.path]))

    def _prepare_machine(self, revision: Path, script: appspec.Script, log: hook_script.ScriptLog) -> list[str]:
        """Gives a script the paths of AWS's agent. Logs and returns advice on what it names, but does not get."""
        problem = deployment_root.update(self._directory, revision)
        advice = []
        for assumption, line in assumptions.find(hook_script.read(get_archive(revision), script.location)).items():
            if assumption is not assumptions.DEPLOYMENT_ROOT:
                advice.append(f"Line {line}: {assumption.advice}")
            elif problem:
                advice.append(
                    f"Line {line}: the revision is not in /opt/codedeploy-agent, because {problem}; use the working "
                    "directory, which has the revision"
                )
        for text in advice:  # a script without `set -e` may succeed all the same
            log.write_line(f"[agent]{text}")
        return advice

    async def _run_until_stopped(self, work: Callable[[], Awaitable[None]]) -> None:
        """Runs `work`. Raises StoppedError if a call of the method `stop` cancels the work."""
        if self._stop_reason:
            raise StoppedError(self._stop_reason)
        self._interruptible = asyncio.ensure_future(work())
        try:
            await self._interruptible
        except asyncio.CancelledError:
            raise StoppedError(self._stop_reason) from None

    async def _run_script(self, event: str, script: appspec.Script, archive: Path, log: hook_script.ScriptLog) -> None:
        sandbox: tuple[str, ...] = ()
        if self._data_dir and script.runas is not None:
            log.write_line(f"[agent]runas: {script.runas} has no effect on an instance that `sixfold up` starts")
            script = dataclasses.replace(script, runas=None)
        environment = self._build_environment(event, script, log)
        if self._data_dir:
            environment["HOME"] = str(self._directory.home)
            sandbox = await asyncio.to_thread(hook_script.build_sandbox, Path(self._data_dir), self._directory, archive)
        if script.variables is not None:
            temporary = self._directory.temporary if sandbox else None
            await hook_script.run_playbook(
                archive, script, environment=environment, log=log, sandbox=sandbox, temporary=temporary
            )
            return
        await hook_script.run(
            archive,
            script.location,
            timeout_s=script.timeout_s,
            environment=environment,
            user=script.runas,
            log=log,
            sandbox=sandbox,
        )

    def _build_environment(self, event: str, script: appspec.Script, log: hook_script.ScriptLog) -> dict[str, str]:
        """Returns the whole environment of a script. Of the agent's own variables, only PATH is included."""
        command = self._command
        return {
            "PATH": search_path(),
            "LANG": "C.UTF-8",
            **({} if self._data_dir else login.read_environment_file(self._directory.root / "etc" / "environment")),
            **login.build_user_environment(script.runas),
            **command.environment,
            **self._build_role_environment(script.runas, log),
            "LIFECYCLE_EVENT": event,
            "DEPLOYMENT_ID": command.deployment_id,
            "APPLICATION_NAME": command.application,
            "DEPLOYMENT_GROUP_NAME": command.group,
            "DEPLOYMENT_GROUP_ID": command.group_id,
            "BUNDLE_COMMIT": command.revision,
            "INSTANCE_ID": command.instance,
            "INSTANCE_ROOT": str(self._directory.root.resolve()),
        }

    def _build_role_environment(self, user: str | None, log: hook_script.ScriptLog) -> dict[str, str]:
        if self._role_files is None:
            return {}
        self._role_files.update()
        environment = self._role_files.build_environment(user)
        if not environment:
            log.write_line(f"[agent]{user} does not have the instance's role; the agent's --role-user {user} gives it")
        return environment

    async def _download(self) -> None:
        path = self._revision / f"{to_safe_name(self._command.artifact)}.tar.gz"
        is_cached = await asyncio.to_thread(self._directory.link_cached_artifact, self._command.artifact, path)
        if not is_cached:
            await self._run_until_stopped(lambda: self._fetch(path))
        await asyncio.to_thread(self._unpack, path)

    async def _fetch(self, target: Path) -> None:
        """Downloads the artifact. Retries while the gateway is unreachable or busy."""

        def download() -> None:
            target.touch(mode=0o600)  # it has the revision's private files too
            with target.open("wb") as file:
                self._connection.download(self._command.artifact, file, bundle.DOWNLOAD_BYTES_MAX)

        deadline_s = self._clock.monotonic() + DOWNLOAD_S_MAX
        failures = 0
        while True:
            try:
                return await asyncio.to_thread(download)
            except UnreachableError:
                if self._clock.monotonic() > deadline_s:
                    raise
            failures += 1
            await self._clock.sleep(compute_backoff_s(failures))

    def _unpack(self, path: Path) -> None:
        archive = get_archive(self._revision)
        contents = bundle.inspect(path, self._command.appspec)
        unpack(path, archive, contents.prefix)
        # Later commands and the next deployment read this copy, because scripts can change the one in the archive.
        private_files.replace(self._revision / "spec", (archive / contents.spec.file).read_bytes())

    def _install(self) -> None:
        spec = _read_spec(self._revision)
        if spec.file_exists is None:
            spec = dataclasses.replace(spec, file_exists=appspec.FileExists(self._command.file_exists_behavior))
        installer.install(self._directory, self._group_id, spec, get_archive(self._revision))
        self._directory.set_last_install(self._group_id, self._command.deployment_id)


def _read_spec(revision: Path) -> appspec.AppSpec:
    return appspec.parse((revision / "spec").read_bytes())


def _send(message: object) -> None:
    try:
        sys.stdout.buffer.write(msgspec.json.encode(message) + b"\n")
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        os._exit(1)


def _receive() -> bytes:
    """Returns the parent's next message. Ends this process if the parent has ended or no longer needs it."""
    line = sys.stdin.buffer.readline()
    if not line.endswith(b"\n"):
        os._exit(1)
    return line


async def _run(runner: _Runner) -> None:
    loop = asyncio.get_running_loop()

    def listen() -> None:
        while True:
            loop.call_soon_threadsafe(runner.stop, msgspec.json.decode(_receive())["stop"])

    threading.Thread(target=listen, daemon=True).start()
    try:
        _send(await runner.run())
    except (SixfoldError, OSError) as error:  # the agent's directory cannot be written
        _send({"rejected": f"the agent cannot run the command: {error}"[:_MESSAGE_CHARS_MAX]})
    os._exit(0)  # a download that was stopped may still run in its thread


def main() -> None:
    """Main function of the agent's child process: verifies and runs the deployment command that the agent sends."""
    clock = clocks.SystemClock()
    os.umask(0o022)  # for installed directories and for scripts, however the agent was started
    try:
        request = msgspec.json.decode(_receive(), type=_Request)
        key = signed_command.read_public_key(Path(request.settings.public_key))
        command = signed_command.verify(request.envelope.payload, request.envelope.signature, key)
        signed_command.check_target_and_expiry(
            command, request.settings.instance, 0 if request.accepted else clocks.now_ms(clock)
        )
    except (SixfoldError, OSError, msgspec.DecodeError) as error:
        _send({"rejected": str(error)[:_MESSAGE_CHARS_MAX]})
        return
    _send({"rejected": ""})
    _receive()
    if request.is_restart:
        command = msgspec.structs.replace(command, events=("ApplicationStart",))
    asyncio.run(_run(_Runner(command, request, clock)))


if __name__ == "__main__":
    main()
