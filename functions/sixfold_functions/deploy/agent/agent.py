"""The agent's main process: polls for commands, runs them one at a time, and sends reports and heartbeats.

It also serves the credentials of the instance's role (`credentials_endpoint.py`).

It starts a child process for each command; `runner.py` describes the messages between them. It acts on a command only
after a child has verified its signature.

After a crash: a command that was not accepted yet is still at the gateway. An accepted command is in the journal, and
the restarted agent reports it as failed. A report stays in the journal until the gateway accepts it.

A command is durable before it runs, and a report before it is sent. One write stores a command's last report and drops
the command, so every crash leads to exactly one last report.
"""

from __future__ import annotations

import binascii
import contextlib
import fcntl
import json
import os
import queue
import random
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

from sixfold.concurrency.backoff import EQUAL_JITTER, Backoff
from sixfold.files import json_checksum
from sixfold.machine import platform
from sixfold_functions.deploy.agent import gateways, role_files
from sixfold_functions.deploy.agent.credentials_endpoint import CredentialsServer
from sixfold_functions.deploy.agent.gateway_client import Connection, GatewayError, RejectedError, UnreachableError
from sixfold_functions.deploy.agent.settings import Settings

# The journal: the commands that the agent has accepted, and the reports that it has not delivered yet.

HANDLED_RETENTION_MS = 24 * 3600 * 1000
"""How long the id of a command is remembered after it has expired. This allows for a clock that is set back."""

Document = dict[str, Any]
"""A `signed_command.Command` or a `messages.Report`, as decoded JSON."""


def build_command_key(command: Document) -> str:
    """Returns an id of a command that is unique across all deployment groups.

    `command` may also be a report about the command.
    """
    return f"{command['group_id']}/{command['command_id']}"


def build_deployment_key(command: Document) -> str:
    """Returns `<group id>/<deployment id>` for the deployment of `command`. This key is unique across all groups."""
    return f"{command['group_id']}/{command['deployment_id']}"


def build_report(command: Document, status: str, **fields: object) -> Document:
    """Builds the report that tells the gateway the `status` of `command`. `fields` are added to the report."""
    return {**{name: command[name] for name in ("group_id", "deployment_id", "command_id")}, "status": status, **fields}


class Journal:
    """Persistent record of commands and reports. Only one thread may use it at a time."""

    def __init__(self, directory: str) -> None:
        """Reads the journal in `directory`. Raises ValueError if it is damaged."""
        self._handled_path = os.path.join(directory, "handled.json")
        self._path = os.path.join(directory, "journal.json")
        self._handled: dict[str, int] = _read_journal(self._handled_path)
        """Expiry of the accepted commands and the stopped deployments, by id."""
        stored = _read_journal(self._path)
        self.commands: dict[str, Document] = stored.get("commands", {})
        """The accepted commands that have not ended, by `build_command_key`, oldest first. Each has its `lifecycle_event`."""
        self.outbox: list[Document] = stored.get("outbox", [])
        """The reports that are not delivered yet, oldest first."""
        if self.commands.keys() - self._handled.keys():  # a crash between the two writes of `accept`
            self._handled.update({key: command["expires_at_ms"] for key, command in self.commands.items()})
            _write_journal(self._handled_path, self._handled)

    def has_handled(self, command: Document) -> bool:
        """Returns whether the agent has already accepted `command`, or the command's deployment was stopped."""
        return build_command_key(command) in self._handled or build_deployment_key(command) in self._handled

    def accept(self, command: Document, now_ms: int) -> None:
        """Stores a received command on disk. A command without lifecycle events means: stop this deployment."""
        if command["events"]:
            self.commands[build_command_key(command)] = {**command, "lifecycle_event": command["events"][0]}
            self._save()
        self._handled = {key: expiry for key, expiry in self._handled.items() if expiry + HANDLED_RETENTION_MS > now_ms}
        self._handled[(build_command_key if command["events"] else build_deployment_key)(command)] = command[
            "expires_at_ms"
        ]
        _write_journal(self._handled_path, self._handled)

    def add_reports(self, reports: Iterable[Document]) -> None:
        """Stores status reports until the gateway gets them. Removes each command that is reported as ended."""
        for report in reports:
            self.outbox.append(report)
            command = self.commands[build_command_key(report)]
            remaining_events = command["events"][command["events"].index(report["lifecycle_event"]) + 1 :]
            if report["status"] == "InProgress":
                continue
            if report["status"] == "Failed" or not remaining_events:
                del self.commands[build_command_key(report)]
            else:
                command["lifecycle_event"] = remaining_events[0]
        self._save()

    def remove_delivered(self, count: int) -> None:
        """Removes the oldest `count` reports from the journal, after they were delivered to the gateway."""
        del self.outbox[:count]
        if not self.commands:  # otherwise the next report is stored soon, and a repeated report is harmless
            self._save()

    def _save(self) -> None:
        _write_journal(self._path, {"commands": self.commands, "outbox": self.outbox})


def _read_journal(path: str) -> Document:
    try:
        with open(path, "rb") as file:
            return dict(json.loads(json_checksum.remove(file.read()))["value"])
    except FileNotFoundError:
        return {}


def _write_journal(path: str, document: Document) -> None:
    _write_durably(path, json_checksum.add(json.dumps({"value": document}).encode()))


def _write_durably(path: str, content: bytes) -> None:
    """Replaces a private file atomically and durably: after a crash it has either the old or the new content."""
    with open(os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        platform.sync_file(file.fileno())
    os.replace(f"{path}.new", path)
    platform.sync_path(Path(path).parent)


# The main process.

LONG_POLL_S = 25.0
REPORTS_MAX = 32
"""The gateway's limits for a long poll and for the reports in one request; see `messages.py`."""
GROUPS_PER_POLL_MAX = 50
"""Number of groups for which one poll asks whether they still exist."""
BACKOFF_S = 0.4
BACKOFF_S_MAX = 10.0
"""First and longest wait before a request is repeated. CodeDeploy's agent waits up to 90 s."""
STOP_TIMEOUT_S = 7.0
"""How long a stopping agent waits for its running command. It is a little more than `hook_script.KILL_AFTER_S`."""
RESTART_TIMEOUT_S = 45.0
"""Time for an application to start again with the system. Deployments wait meanwhile."""
_RUNNER = "sixfold_functions.deploy.agent.runner"
_RESTART_MESSAGE = "agent restart: the agent ended during this lifecycle event"


class StartError(Exception):
    """The agent cannot start. The message says what to do."""


class Log(Protocol):
    """Writes a structured log event. `level` is `info`, `warning` or `error`."""

    def __call__(self, level: str, event: str, **fields: object) -> None: ...


def compute_backoff_s(failures: int) -> float:
    """Returns the seconds to wait after consecutive failures. The time is random, so agents do not retry together."""
    return Backoff(BACKOFF_S, BACKOFF_S_MAX, rng=random.SystemRandom(), jitter=EQUAL_JITTER).compute_delay_s(failures)


def check_settings(settings: Settings) -> None:
    """Raises StartError for an invalid region or user, a missing public key, or a credential that others can access."""
    if not re.fullmatch(r"[a-z0-9-]{0,32}", settings.region):
        raise StartError(f"expected a region such as us-east-1, found {settings.region!r}")
    for user in settings.role_users:
        if not re.fullmatch(r"[A-Za-z_][\w.@-]{0,63}", user, re.ASCII):
            raise StartError(f"expected the name of one user in each --role-user, found {user!r}")
        if os.geteuid() != 0:
            raise StartError(f"only an agent that runs as root can give the role to {user}; remove --role-user")
    pem = b""
    mode = 0
    with contextlib.suppress(OSError), open(settings.public_key, "rb") as file:
        pem = file.read(4096)
    if b"-----BEGIN PUBLIC KEY-----" not in pem:
        raise StartError(f"found no public key in {settings.public_key}; copy signing.pub from the system")
    with contextlib.suppress(OSError):  # each request reports a missing credential
        mode = os.stat(settings.credential).st_mode & 0o777
    if mode & 0o077:
        raise StartError(f"the credential has mode {mode:04o}, expected 0600: chmod 600 {settings.credential}")


def _now_s() -> float:
    return time.time()  # noqa: TID251 (sixfold.machine.clock would import the framework)


def _now_ms() -> int:
    return int(_now_s() * 1000)


def _monotonic_s() -> float:
    return time.monotonic()  # noqa: TID251 (as above)


class _Child:
    """A child process of the agent. It verifies one deployment command, and runs it when the agent tells it to."""

    def __init__(self, request: Document) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", _RUNNER],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C must reach only the agent, which then stops the command cleanly
        )
        self.send(request)

    def send(self, message: object) -> None:
        """Sends a message, unless the process has ended."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.write(f"{json.dumps(message)}\n".encode())

    def receive(self) -> list[Document]:
        """Waits for messages and returns all that have arrived; none if the process has ended."""
        assert self._process.stdout is not None
        data = b""
        while not data.endswith(b"\n") and (chunk := self._process.stdout.read(1 << 16)):
            data += chunk
        return [json.loads(line) for line in data.split(b"\n")[:-1]]

    def close(self) -> int:
        """Ends the process by closing its input. Returns its exit code."""
        with self._process:
            pass
        return self._process.returncode


class Agent:
    """The agent of one instance."""

    def __init__(
        self, settings: Settings, *, log: Log, ready: Callable[[], None], restarts: Sequence[Document] = ()
    ) -> None:
        """Creates a deployment agent.

        After its first successful poll for commands, the agent repeats the ApplicationStart of each signed command in
        `restarts`. Then it calls `ready` from another thread.
        """
        self._restarts = restarts
        self._settings = settings
        self._log = log
        self._ready = ready
        self._connection = Connection(settings)
        self._checked_urls: list[str] = []
        self._ended: queue.SimpleQueue[Exception | None] = queue.SimpleQueue()
        self._changed = threading.Condition()
        """Protects the journal and the attributes below, and wakes the threads when one of them changes."""
        self._stopping = False
        self._last_errors: dict[str, str] = {}
        """By what has failed."""
        self._waiting: dict[str, Document] = {}
        """For each accepted command that has not started, the request for its child process."""
        self._running: tuple[Document, _Child] | None = None
        self._heartbeats: dict[str, float] = {}
        """When the next heartbeat of each accepted command is due."""

    def stop(self) -> None:
        """Stops the agent: its method `run` returns. May be called from any thread and from a signal handler."""
        self._ended.put(None)

    def is_blocked(self, timeout_s: float) -> bool:
        """Whether one of the agent's threads blocks the others for `timeout_s`, for example in a write to the journal."""
        if not self._changed.acquire(timeout=timeout_s):
            return True
        self._changed.release()
        return False

    def run(self, on_listening: Callable[[], None] = lambda: None) -> None:
        """Runs the agent until its method `stop` is called. Calls `on_listening` once programs can request the role.

        Raises StartError, and OSError if the journal cannot be written.
        """
        check_settings(self._settings)
        with self._lock_directory(), self._listen():
            self._recover()
            threads = [
                threading.Thread(target=self._guard, args=(loop,), daemon=True)
                for loop in (self._work, self._deliver, self._poll, self._credentials_server.serve)
            ]
            for thread in threads:
                thread.start()
            on_listening()
            error = self._ended.get()
            with self._changed:
                self._stopping = True
                self._changed.notify_all()
                if self._running:
                    self._running[1].send({"stop": _RESTART_MESSAGE})
            threads[0].join(STOP_TIMEOUT_S)
            if error:
                raise error

    def _guard(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:
            self._ended.put(error)

    @contextlib.contextmanager
    def _lock_directory(self) -> Iterator[None]:
        directory = self._settings.directory
        # Scripts of other users (`runas`) must be able to reach their revision.
        os.makedirs(directory, mode=0o711 if os.geteuid() == 0 else 0o700, exist_ok=True)
        with open(os.open(os.path.join(directory, "agent.lock"), os.O_RDWR | os.O_CREAT, 0o600), "r+") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise StartError(
                    f"another agent (pid {file.read(20).strip()}) uses {directory}; use a different directory for each instance"
                ) from None
            file.truncate()
            file.write(f"{os.getpid()}\n")
            file.flush()
            yield

    @contextlib.contextmanager
    def _listen(self) -> Iterator[None]:
        """Opens the credentials endpoint on the port of the last run, and writes the files that name it."""
        last_port = role_files.read_port(self._settings)
        self._credentials_server = CredentialsServer(
            last_port, self._connection.fetch_credentials, self._connection.connect, _now_s, self._settings.role_users
        )
        with contextlib.closing(self._credentials_server):
            endpoint = self._credentials_server.endpoint
            if last_port not in (0, endpoint.port):
                message = "another program has the port for the role's credentials; restart the services that use them"
                self._log("warning", message, action="deploy.agent.moved", old_port=last_port, port=endpoint.port)
            self._role_files = role_files.RoleFiles(self._settings, endpoint)
            self._role_files.reset()
            self._update_role_files()
            yield

    def _update_role_files(self) -> None:
        try:
            self._role_files.update()
        except GatewayError:
            pass  # the next poll fails for the same reason, and logs it
        except OSError as error:
            self._log("warning", "cannot write the role's files", action="deploy.agent.role-failed", reason=str(error))

    def _recover(self) -> None:
        """Reads the journal. Reports a failure for each command that the agent's previous run did not finish."""
        try:
            self._journal = Journal(self._settings.directory)
        except (TypeError, ValueError) as error:
            raise StartError(
                f"the journal in {self._settings.directory} is damaged ({error}); delete journal.json and handled.json"
            ) from error
        for key in list(self._journal.commands):
            self._fail(key, _RESTART_MESSAGE)

    def _fail(self, key: str, message: str) -> None:
        """Reports that the command with the id `key` has failed. Does nothing if the command has already ended."""
        if command := self._journal.commands.get(key):
            step = {"lifecycle_event": command["lifecycle_event"], "error_code": "UnknownError", "message": message}
            self._journal.add_reports([build_report(command, "Failed", **step, ended_at_ms=_now_ms())])
            self._log("warning", "a command failed", action="deploy.agent.interrupted", command=key, reason=message)

    # The thread that polls.

    def _poll(self) -> None:
        after = -1
        failures = 0
        wait_s = 0.0
        while not self._stopping:
            try:
                envelopes, role, deleted_ids, urls = self._connection.poll_commands(after, wait_s, self._list_groups())
                self._store_gateways(urls)
                self._update_role_files()
                if not wait_s:  # the first poll returns at once, and the gateway has then enrolled the instance
                    wait_s = LONG_POLL_S
                    for envelope in self._restarts:
                        self._restart_application(envelope, role)
                    self._ready()
                for envelope in envelopes:
                    self._receive(envelope, role)
                for group_id in deleted_ids:
                    self._delete_revisions(group_id)
            except (GatewayError, ChildProcessError) as error:
                after = -1  # the system may come back from a restore, with lower offsets
                failures = failures + 1
                self._back_off("cannot receive commands", error, failures)
            else:
                after = max([after, *(envelope["position"] for envelope in envelopes)])
                failures = 0

    def _store_gateways(self, urls: list[str]) -> None:
        """Remembers the gateways of all zones, and decides whether programs reach them through the agent."""
        # Never from TLS to plain HTTP. The path of a gateway.json matches no URL: that instance ends with its zone.
        scheme = self._settings.gateway.partition("://")[0]
        urls = [url for url in urls if url.startswith(f"{scheme}://")]
        if not urls or urls == self._checked_urls:
            return
        try:
            learned = gateways.ZoneGateways(urls, scheme == "https" and self._connection.can_relay())
            path = os.path.join(self._settings.directory, gateways.FILE)
            _write_durably(path, json.dumps({self._settings.gateway: learned}).encode())
        except OSError as error:
            self._log("warning", "cannot store the gateways", action="deploy.agent.zones-failed", reason=str(error))
            return
        self._checked_urls = urls
        if not learned.is_relayed:
            message = "programs reach only --gateway; for all zones, give it a zone's https URL, and set --ca-file"
            self._log("warning", message, action="deploy.agent.not-relayed")

    def _list_groups(self) -> list[str]:
        """Returns the ids of the groups that have revisions here; a random selection if there are many."""
        try:
            names = os.listdir(os.path.join(self._settings.directory, "revisions"))
        except OSError:
            return []
        group_ids = [name for name in names if name.isascii() and name.replace("-", "").isalnum()]
        return random.SystemRandom().sample(group_ids, min(len(group_ids), GROUPS_PER_POLL_MAX))

    def _delete_revisions(self, group_id: str) -> None:
        """Deletes the revisions of a deleted group, unless a command still uses them. Installed files stay."""
        import shutil  # seldom needed, and a waiting agent should be small

        with self._changed:  # only this thread accepts commands, so none can arrive during the deletion
            if any(command["group_id"] == group_id for command in self._journal.commands.values()):
                return
        directory = Path(self._settings.directory)
        for path in (directory / "instructions").glob(f"{group_id}[-_]*"):
            path.unlink(missing_ok=True)
        shutil.rmtree(directory / "revisions" / group_id, ignore_errors=True)
        self._log("info", "deleted the revisions of a deleted group", action="deploy.agent.pruned", group=group_id)

    def _build_request(self, envelope: Document, role: bool) -> Document:
        endpoint = self._credentials_server.endpoint if role else None
        return {"settings": self._settings, "envelope": envelope, "endpoint": endpoint}

    def _restart_application(self, envelope: Document, role: bool) -> None:
        """Repeats the ApplicationStart of a command. Its deployment has ended, so the gateway gets no report."""
        child = _Child({**self._build_request(envelope, role), "accepted": True, "is_restart": True})
        child.send({"run": True})
        timer = threading.Timer(RESTART_TIMEOUT_S, child.send, [{"stop": f"it took over {RESTART_TIMEOUT_S:g} s"}])
        timer.daemon = True
        timer.start()
        report: Document = {}
        while messages := child.receive():
            report = messages[-1]
        timer.cancel()
        child.close()
        if report.get("status") != "Succeeded":
            self._log(
                "error",
                "an application did not start again; deploy it",
                action="deploy.agent.restart-failed",
                application=_decode_unverified(envelope).get("application"),
                reason=report.get("message") or report.get("rejected"),
            )

    def _receive(self, envelope: Document, role: bool) -> None:
        """Verifies the command in `envelope` in a child process, and accepts the command if it is valid.

        `role` says whether the instance has an IAM role. Raises ChildProcessError if the child ends without a response.
        """
        command = _decode_unverified(envelope)
        with self._changed:
            if command and self._journal.has_handled(command):
                return
        self._log("info", "received a command", action="deploy.agent.received")
        self._credentials_server.clear_cache()  # the instance may have got another profile for this deployment
        request = self._build_request(envelope, role)
        child = _Child(request)
        responses = child.receive()
        if not responses:
            raise ChildProcessError(f"the process that checks a command ended with code {child.close()}")
        with self._changed:
            if rejection := responses[0]["rejected"]:
                self._log("error", "rejected a command", action="deploy.agent.rejected", reason=rejection)
            elif not self._stopping and self._accept(command, request, child):
                return
        child.close()

    def _accept(self, command: Document, request: Document, child: _Child) -> bool:
        """Stores a verified command in the journal, and starts it in the process `child` if no other command runs.

        Returns whether it was started. A command that must wait gets a new process later.
        """
        self._journal.accept(command, _now_ms())
        self._changed.notify_all()
        key = build_command_key(command)
        if not command["events"]:
            self._stop_deployment(build_deployment_key(command))
            return False
        if self._running or self._waiting:
            self._waiting[key] = {**request, "accepted": True}
            self._heartbeats[key] = 0.0
            return False
        self._heartbeats[key] = _monotonic_s() + command["heartbeat_ms"] / 1000
        self._start(command, child)
        return True

    def _stop_deployment(self, deployment: str) -> None:
        self._log("info", "deployment was stopped", action="deploy.agent.stopped", deployment=deployment)
        if self._running and build_deployment_key(self._running[0]) == deployment:
            self._running[1].send({"stop": "the deployment was stopped"})
        for key in [
            waiting_key
            for waiting_key in self._waiting
            if build_deployment_key(self._journal.commands[waiting_key]) == deployment
        ]:
            del self._waiting[key]
            self._fail(key, "the deployment was stopped")

    def _start(self, command: Document, child: _Child) -> None:
        self._log("info", "running a command", action="deploy.agent.started", command=build_command_key(command))
        self._running = command, child
        child.send({"run": True})

    # The thread that follows the running command.

    def _work(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._running or self._waiting or self._stopping)
                if not self._running:
                    if self._stopping:
                        return
                    key = next(iter(self._waiting))
                    self._start(self._journal.commands[key], _Child(self._waiting.pop(key)))
                assert self._running is not None
                key = build_command_key(self._running[0])
                child = self._running[1]
            self._follow(key, child)

    def _follow(self, key: str, child: _Child) -> None:
        """Stores the status reports that the process `child` sends, until its deployment command has ended.

        `key` identifies the command in the agent's journal.
        """
        rejection = ""
        while key in self._journal.commands and (messages := child.receive()):
            rejection = messages[-1].get("rejected", "")
            with self._changed:
                self._journal.add_reports(message for message in messages if "status" in message)
                self._changed.notify_all()
        with self._changed:
            self._running = None
            code = child.close()
            self._fail(key, rejection or f"the agent's process for this command ended with code {code}")
            self._changed.notify_all()
        self._log("info", "a command has ended", action="deploy.agent.ended", command=key)

    # The thread that sends reports.

    def _deliver(self) -> None:
        failures = 0
        while True:
            with self._changed:
                if self._stopping:
                    return
                reports = self._journal.outbox[:REPORTS_MAX]
                heartbeats = self._take_due_heartbeats(REPORTS_MAX - len(reports))
                if not reports and not heartbeats:
                    due_s = min(self._heartbeats.values(), default=None)
                    self._changed.wait(None if due_s is None else due_s - _monotonic_s())
                    continue
            try:
                self._connection.send_reports([*reports, *heartbeats])
            except UnreachableError as error:
                failures += 1
                self._back_off("cannot send reports", error, failures)
                with self._changed:
                    self._heartbeats = dict.fromkeys(self._heartbeats, 0.0)
                continue
            except RejectedError as error:
                self._log(
                    "error", "the gateway rejected reports", action="deploy.agent.report-rejected", reason=str(error)
                )
            failures = 0
            with self._changed:
                if not self._stopping:
                    self._journal.remove_delivered(len(reports))

    def _take_due_heartbeats(self, count_max: int) -> list[Document]:
        """Returns the heartbeats to send now, and sets the times of the next ones."""
        commands = self._journal.commands
        now_s = _monotonic_s()
        self._heartbeats = {key: due_s for key, due_s in self._heartbeats.items() if key in commands}
        first_deployment_id = next(iter(commands.values()), {}).get("deployment_id")
        heartbeats = []
        for key in [key for key, due_s in self._heartbeats.items() if due_s <= now_s][:count_max]:
            command = commands[key]
            self._heartbeats[key] = now_s + command["heartbeat_ms"] / 1000
            heartbeats.append(
                build_report(
                    command,
                    "Heartbeat",
                    waits_for="" if first_deployment_id == command["deployment_id"] else first_deployment_id,
                )
            )
        return heartbeats

    def _back_off(self, message: str, error: Exception, failures: int) -> None:
        has_changed = self._last_errors.get(message) != str(error)
        self._last_errors[message] = str(error)
        if has_changed or failures in (1, 10) or failures % 100 == 0:
            self._log("warning", message, action="deploy.agent.waiting", reason=str(error), attempts=failures)
        time.sleep(compute_backoff_s(failures))


def _decode_unverified(envelope: Document) -> Document:
    """Returns the command in an envelope without verifying it; empty if the payload is malformed."""
    try:
        command: Document = json.loads(binascii.a2b_base64(envelope["payload"]))
        build_command_key(command), build_deployment_key(command)
    except LookupError, TypeError, ValueError, RecursionError:
        return {}
    return command
