"""The agent as a process: it gets signed commands through a real gateway, runs real scripts, and is killed."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import os
import pwd
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import pytest_asyncio
from tests.cloud.deploy.local_system import System, hooks, wait_for_pid
from tests.conftest import missing
from tests.support.leftovers import is_alive
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import CLOCK, eventually

from sixfold.files import system_file
from sixfold.machine import clock as clocks
from sixfold.publisher import Publisher
from sixfold.supervisor import plan, startup_values, supervisor_channel
from sixfold_events.types.deploy import AgentCommandIssued, DeploymentStepReported, Step
from sixfold_functions.deploy import catalog, model, routes
from sixfold_functions.deploy.agent import agent, hook_script, service
from sixfold_functions.deploy.agent.gateway_client import UnreachableError
from sixfold_functions.deploy.agent.state_directory import REVISIONS_MAX
from sixfold_functions.deploy.capability import capability
from sixfold_functions.deploy.instances import signed_command
from sixfold_functions.deploy.owners import build_deployment_owner

pytestmark = pytest.mark.asyncio(loop_scope="module")
either = pytest.mark.parametrize("instance", ["i-1", "s-1"])
"""An agent on a machine of its own, and one that `sixfold up` starts: the hooks of the latter run in a sandbox."""
BLOCK = ("BeforeBlockTraffic", "AfterBlockTraffic")
ALLOW = ("BeforeAllowTraffic", "AfterAllowTraffic")
HANGS = 'echo $$ > "$INSTANCE_ROOT/$DEPLOYMENT_ID"; exec sleep 300'
WAITS = (
    'echo $$ > "$INSTANCE_ROOT/$DEPLOYMENT_ID"; until [ -f "$INSTANCE_ROOT/$DEPLOYMENT_ID.go" ]; do sleep 0.05; done'
)
_NUMBERS = itertools.count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def deployed_system(system: System) -> System:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AGENT_SECRET", "hidden")
        await system.start_agent("i-1")
        await system.start_agent("s-1", "sandboxed", local=True)
    return system


@dataclasses.dataclass
class SentCommand:
    """A command that a test has sent instead of the rollout."""

    system: System
    command: signed_command.Command

    @property
    def root(self) -> Path:
        return self.system.directory(self.command.instance) / "root"

    async def reports(self) -> list[DeploymentStepReported]:
        events = await self.system.events(DeploymentStepReported)
        return [report for report in events if report.command_id == self.command.command_id]

    async def steps(self) -> list[Step]:
        """The ends of its lifecycle events, once the command has ended."""

        async def poll() -> list[Step]:
            steps = dict.fromkeys(report.step for report in await self.reports())
            ended = [step for step in steps if step and step.status != "InProgress"]
            has_ended = ended and (ended[-1].status == "Failed" or ended[-1].lifecycle_event == self.command.events[-1])
            return ended if has_ended else []

        return await eventually(poll, f"{self.command.command_id} has ended", 90)

    async def end(self) -> Step:
        return (await self.steps())[-1]

    async def assert_succeeds(self) -> None:
        assert (await self.end()).status != "Failed", await self.end()

    async def script(self) -> int:
        """The process id of its script `HANGS` or `WAITS`."""
        return await wait_for_pid(self.root / self.command.deployment_id)

    async def send_next(self, events: Sequence[str], **changes: Any) -> SentCommand:
        """Sends another command of the same deployment."""
        changed = {**msgspec.structs.asdict(self.command), "events": tuple(events), **changes}
        command = signed_command.Command(**{**changed, "command_id": f"command-{next(_NUMBERS)}"})
        payload, signature = signed_command.sign(command, signed_command.open_signer(self.system.process))
        shared_fields = {
            name: getattr(command, name) for name in ("instance", "command_id", "deployment_id", "artifact")
        }
        instance_id = (await catalog.read(self.system.process)).get_instance_id(command.instance)
        issued = AgentCommandIssued(
            **shared_fields,
            instance_id=instance_id,
            stops=not events,
            payload=payload,
            signature=signature,
            expires_at_ms=command.expires_at_ms,
        )
        await Publisher(self.system.process.require_bus(), source="/test").publish(issued)
        return SentCommand(self.system, command)


async def send(
    system: System, files: Mapping[str, str], events: Sequence[str] = model.INSTALL, **changes: Any
) -> SentCommand:
    """Sends the first command of a new deployment: by default to i-1, and in a group of its own."""
    name = f"d-{next(_NUMBERS)}"
    command = signed_command.Command(
        command_id=name,
        group_id=name,
        deployment_id=name,
        instance="i-1",
        group="production",
        application="web",
        revision="abc",
        appspec="appspec.yml",
        artifact=await system.store(files, build_deployment_owner("never-requested")),
        events=(),
        expires_at_ms=clocks.now_ms(CLOCK) + 3_600_000,
    )
    return await SentCommand(system, command).send_next(events, **changes)


def read_parent_pid(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


@pytest.mark.slow
async def test_a_hook_gets_exactly_the_environment_that_codedeploy_gives_and_the_instance(
    deployed_system: System,
) -> None:
    """Nothing of the agent's own environment reaches a script but PATH."""
    files = hooks(AfterInstall='env > "$INSTANCE_ROOT/environment"')
    sent = await send(deployed_system, files, group_id="g-1", environment={"BUNDLE_KEY": "web.zip"})
    assert [step.lifecycle_event for step in await sent.steps()] == list(model.INSTALL)
    environment = dict(line.split("=", 1) for line in (sent.root / "environment").read_text().splitlines())
    shell = {"PWD", "OLDPWD", "SHLVL", "_"}
    account = pwd.getpwuid(os.geteuid())
    assert {name: value for name, value in environment.items() if name not in shell | {"PATH", "LANG"}} == {
        "HOME": account.pw_dir,
        "USER": account.pw_name,
        "LOGNAME": account.pw_name,
        "SHELL": account.pw_shell,
        "LIFECYCLE_EVENT": "AfterInstall",
        "DEPLOYMENT_ID": sent.command.deployment_id,
        "APPLICATION_NAME": "web",
        "DEPLOYMENT_GROUP_NAME": "production",
        "DEPLOYMENT_GROUP_ID": "g-1",
        "BUNDLE_COMMIT": "abc",
        "BUNDLE_KEY": "web.zip",
        "INSTANCE_ID": "i-1",
        "INSTANCE_ROOT": str(sent.root),
    }


@pytest.mark.slow
async def test_scripts_come_from_the_installed_revision_until_the_new_one_is_downloaded(
    deployed_system: System,
) -> None:
    def revision(name: str) -> dict[str, str]:
        script = f'echo {name} $LIFECYCLE_EVENT >> "$INSTANCE_ROOT/order"'
        return hooks(**dict.fromkeys((*BLOCK, "ApplicationStop", "AfterInstall", *ALLOW), script))

    for name in ("old", "new"):
        sent = await send(deployed_system, revision(name), BLOCK[:1], group_id="order")
        await sent.send_next((BLOCK[1], *model.INSTALL, ALLOW[0]))
        await (await sent.send_next(ALLOW[1:])).assert_succeeds()
    await (await send(deployed_system, revision("never-downloaded"), ALLOW, group_id="order")).assert_succeeds()
    assert (sent.root / "order").read_text().splitlines() == [
        *(f"old {event}" for event in ("AfterInstall", *ALLOW, *BLOCK, "ApplicationStop")),
        *(f"new {event}" for event in ("AfterInstall", *ALLOW, *ALLOW)),
    ]


async def test_a_failure_quotes_the_error_that_buffered_output_has_followed(tmp_path: Path) -> None:
    with contextlib.closing(hook_script.ScriptLog(tmp_path / "log")) as log:
        for line in (
            "[stderr]" + "x" * 5000,
            "Script - b",
            "[stderr]Traceback",
            "[stderr]KeyError",
            "[stdout]Applying",
        ):
            log.write_line(line)
        assert log.get_last_output() == "KeyError; Applying"
        assert log.tail().startswith("Script - b"), "a line that is cut is left out"
        for line in ("Script - c", "[stdout]no server"):
            log.write_line(line)
        assert log.get_last_output() == "no server", "the error of an earlier script is not this one's"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "code", "message"),
    [
        ("true", "echo no good >&2; exit 7", "ScriptFailed", "failed with exit code 7: no good"),
        ("rm AfterInstall.sh", "true", "ScriptMissing", "is missing in the revision"),
        ("rm AfterInstall.sh; mkdir AfterInstall.sh", "true", "ScriptNotExecutable", "is not a file"),
    ],
)
async def test_a_failure_names_its_script_and_has_codedeploys_code(
    deployed_system: System, before: str, after: str, code: str, message: str
) -> None:
    end = await (await send(deployed_system, hooks(BeforeInstall=before, AfterInstall=after))).end()
    assert (end.lifecycle_event, end.status, end.error_code) == ("AfterInstall", "Failed", code)
    assert (end.script, end.message) == ("AfterInstall.sh", f"script AfterInstall.sh {message}")
    assert message in end.log_tail


@pytest.mark.slow
@pytest.mark.parametrize(
    ("instance", "script", "message"),
    [
        pytest.param("i-1", 'trap "" TERM; sleep 300 & wait; sleep 300', "ran longer than", id="too long"),
        pytest.param("s-1", 'trap "" TERM; sleep 300 & wait; sleep 300', "ran longer than", id="too long in a sandbox"),
        pytest.param("i-1", "sleep 300 &", "still has its output open after", id="output left open"),
    ],
)
async def test_a_hook_that_does_not_end_is_stopped_with_all_that_it_started(
    deployed_system: System, instance: str, script: str, message: str
) -> None:
    sent = await send(deployed_system, hooks(round(1 + TIMEOUT_FACTOR), AfterInstall=script), instance=instance)
    end = await sent.end()
    assert (end.error_code, message in end.message) == ("ScriptTimedOut", True), end
    mark = f"DEPLOYMENT_ID={sent.command.deployment_id}\0".encode()

    def is_left(path: Path) -> bool:
        with contextlib.suppress(OSError):
            return mark in path.read_bytes()
        return False

    await eventually(lambda: not any(map(is_left, Path("/proc").glob("[0-9]*/environ"))), "what it started is gone")


@pytest.mark.slow
async def test_the_deployment_decides_about_existing_files_unless_the_appspec_does(deployed_system: System) -> None:
    spec = "version: 0.0\nos: linux\nfiles:\n  - source: conf\n    destination: /\n"
    path = deployed_system.directory("i-1") / "root" / "conf"
    path.parent.mkdir(exist_ok=True)
    for in_spec, in_command, status, content in (
        ("", "DISALLOW", "Failed", "mine"),
        ("file_exists_behavior: RETAIN", "OVERWRITE", "Skipped", "mine"),
        ("", "OVERWRITE", "Skipped", "deployed"),
    ):
        path.write_text("mine")
        sent = await send(
            deployed_system, {"appspec.yml": spec + in_spec, "conf": "deployed"}, file_exists_behavior=in_command
        )
        assert ((await sent.end()).status, path.read_text()) == (status, content)


@pytest.mark.slow
async def test_an_artifact_is_downloaded_once_unless_it_is_damaged_and_five_revisions_are_kept(
    deployed_system: System,
) -> None:
    files = hooks(AfterInstall="true # downloaded once")
    sent = [await send(deployed_system, files, group_id="kept")]
    await sent[0].assert_succeeds()
    stored = deployed_system.data_dir / "artifacts" / sent[0].command.artifact
    content = stored.read_bytes()
    stored.unlink()
    for index in range(REVISIONS_MAX):
        sent.append(await sent[0].send_next(model.INSTALL, deployment_id=f"kept-{index}"))
        await sent[-1].assert_succeeds()
    revisions = deployed_system.directory("i-1") / "revisions" / "kept"
    assert sorted(revision.name for revision in revisions.iterdir()) == [
        revision.command.deployment_id for revision in sent[1:]
    ]
    next(revisions.glob("*/*.tar.gz")).write_bytes(b"damaged")
    end = await (await sent[0].send_next(model.INSTALL, deployment_id="kept-gone")).end()
    assert (end.lifecycle_event, end.error_code, "404" in end.message) == ("DownloadBundle", "UnknownError", True)
    stored.write_bytes(content)
    await (await sent[0].send_next(model.INSTALL, deployment_id="kept-again")).assert_succeeds()


@pytest.mark.slow
async def test_the_revisions_of_a_deleted_group_are_deleted(
    deployed_system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routes, "CATALOG_AGE_S_MAX", 0.0)
    files = hooks(AfterInstall="true")
    revisions = deployed_system.directory("i-1") / "revisions"
    await (await send(deployed_system, files, group_id="deleted")).assert_succeeds()
    await catalog.write(deployed_system.process, catalog.GROUPS.delete("deleted"))
    for _ in range(2):  # each command ends a poll, and only the second poll names the group for certain
        await (await send(deployed_system, files, group_id="other")).assert_succeeds()
    await eventually(lambda: not (revisions / "deleted").exists(), "the revisions are deleted")
    assert (revisions / "other").exists()


@pytest.mark.slow
async def test_a_download_is_repeated_while_the_gateway_is_busy(
    deployed_system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts: list[None] = []
    original_call = routes._Download.__call__

    async def busy_at_first(self: Any, *arguments: Any) -> None:
        attempts.append(None)
        self.semaphores = (asyncio.Semaphore(len(attempts) > 2),)
        await original_call(self, *arguments)

    monkeypatch.setattr(routes, "DOWNLOAD_WAIT_S", 0.01)
    monkeypatch.setattr(routes._Download, "__call__", busy_at_first)
    await (await send(deployed_system, hooks(AfterInstall="true # busy"))).assert_succeeds()
    assert len(attempts) == 3


@pytest.mark.slow
@pytest.mark.integrity
@either
async def test_commands_run_one_at_a_time_have_heartbeats_and_can_be_stopped(
    deployed_system: System, instance: str
) -> None:
    running = await send(deployed_system, hooks(AfterInstall=HANGS), instance=instance, heartbeat_ms=100)
    script = await running.script()
    stopped, last = [
        await send(deployed_system, hooks(AfterInstall="true"), instance=instance, heartbeat_ms=100) for _ in "12"
    ]
    for sent, waits_for in ((running, ""), (stopped, running.command.deployment_id)):

        async def has_heartbeats(sent: SentCommand = sent, waits_for: str = waits_for) -> bool:
            return [report.waits_for for report in await sent.reports() if report.step is None][:2] == [waits_for] * 2

        await eventually(has_heartbeats, "two heartbeats")
    await stopped.send_next(())
    assert [(step.lifecycle_event, step.status) for step in await stopped.steps()] == [("ApplicationStop", "Failed")]
    assert is_alive(script)
    assert not any(report.step for report in await last.reports())
    await running.send_next(())
    assert (await running.end()).message == "the deployment was stopped"
    assert not is_alive(script)
    await last.assert_succeeds()


@pytest.mark.slow
@either
@pytest.mark.parametrize("victims", ["agent", "child", "agent child", "terminated"])
async def test_whatever_process_of_the_agent_ends_its_script_ends_and_the_failure_is_reported(
    deployed_system: System, instance: str, victims: str
) -> None:
    sent = await send(deployed_system, hooks(ApplicationStart=HANGS), instance=instance)
    child = script = await sent.script()
    await deployed_system.wait_for_events(
        DeploymentStepReported,
        lambda report: report.command_id == sent.command.command_id and "ApplicationStart" in repr(report.step),
    )
    while read_parent_pid(child) != deployed_system.agents[instance].pid:
        child = read_parent_pid(child)
    if victims == "agent child":
        deployed_system.agents[instance].send_signal(signal.SIGSTOP)  # or it would notice the end of its child
    if "child" in victims:
        os.kill(child, signal.SIGKILL)
    if victims != "child":
        await deployed_system.kill_agent(instance, signal.SIGTERM if victims == "terminated" else signal.SIGKILL)
    await eventually(lambda: not is_alive(script) and not is_alive(child), "the script has ended")
    if victims != "child":
        await deployed_system.start_agent(
            instance, "sandboxed" if instance == "s-1" else "production", local=instance == "s-1"
        )
    end = await sent.end()
    assert (end.lifecycle_event, end.status, end.error_code) == ("ApplicationStart", "Failed", "UnknownError")
    assert ("ended with code -9" if victims == "child" else "agent restart") in end.message
    await (await send(deployed_system, hooks(AfterInstall="true"), instance=instance)).assert_succeeds()
    assert await sent.script() == script, "the command does not run again"


@pytest.mark.slow
@pytest.mark.integrity
async def test_no_report_is_lost_while_the_gateway_is_away_and_the_agent_is_killed(deployed_system: System) -> None:
    sent = await send(deployed_system, hooks(AfterInstall=WAITS))
    await sent.script()
    await deployed_system.gateway.stop()
    try:
        (sent.root / f"{sent.command.deployment_id}.go").touch()
        ended = f'ended", "command": "{sent.command.group_id}/{sent.command.command_id}"'
        await eventually(lambda: ended in deployed_system.log("i-1"), "the command has ended")
        await deployed_system.kill_agent("i-1")
    finally:
        await deployed_system.gateway.start()
    await deployed_system.start_agent("i-1")
    assert [step.lifecycle_event for step in await sent.steps() if step.status != "Failed"] == list(model.INSTALL)


PLAYBOOK = """\
- hosts: all
  gather_facts: false
  tasks:
    - ansible.builtin.copy:
        content: "{{ greeting }} {{ workers + 1 }} {{ names | length }} {{ lookup('file', 'note') }} {{ lookup('pipe', 'id -u') }}"
        dest: "{{ target | default(lookup('env', 'INSTANCE_ROOT')) }}/from-ansible"
"""
ANSIBLE = """\
version: 0.0
os: linux
hooks:
  AfterInstall:
    - ansible: setup/site.yml
      variables:
        greeting: "it's: here"
        workers: 7
        names:
          - a
          - b
"""
ANSIBLE_FILES = {"appspec.yml": ANSIBLE, "setup/site.yml": PLAYBOOK, "setup/files/note": "noted"}


@pytest.mark.slow
async def test_a_playbook_runs_in_the_sandbox_with_its_files_and_variables(deployed_system: System) -> None:
    sent = await send(deployed_system, ANSIBLE_FILES, instance="s-1")
    await sent.assert_succeeds()
    assert (sent.root / "from-ansible").read_text() == f"it's: here 8 2 noted {os.geteuid()}"


@pytest.mark.slow
async def test_a_playbook_runs_as_another_user(deployed_system: System) -> None:
    if os.geteuid() != 0:
        missing("scripts run as another user only where the agent is root")
    if shutil.which("ansible-playbook", path=os.defpath) is None:  # the one in .venv may be closed to other users
        missing("ansible-playbook is not installed for all users; install the package ansible-core")
    with tempfile.TemporaryDirectory(prefix="sixfold-ansible-test-") as directory:
        os.chmod(directory, 0o777)
        spec = f"{ANSIBLE}        target: {directory}\n      runas: nobody\n"
        deployed_system.directory("u-1").symlink_to(directory)  # pytest's directories are closed to other users
        await deployed_system.start_agent("u-1", "users")
        await (await send(deployed_system, {**ANSIBLE_FILES, "appspec.yml": spec}, instance="u-1")).assert_succeeds()
        await deployed_system.kill_agent("u-1", signal.SIGTERM)
        assert (Path(directory) / "from-ansible").owner() == "nobody"


@pytest.mark.slow
async def test_a_second_agent_does_not_start_in_the_directory_of_another(deployed_system: System) -> None:
    command = [
        sys.executable,
        "-m",
        "sixfold_functions.deploy.agent",
        "--instance=i-1",
        f"--gateway={deployed_system.url}",
    ]
    command += [
        f"--directory={deployed_system.directory('i-1')}",
        "--credential=x",
        f"--public-key={signed_command.ensure_key_pair(deployed_system.data_dir)}",
    ]
    completed = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert completed.returncode == 1
    assert completed.stderr.startswith(f"error: another agent (pid {deployed_system.agents['i-1'].pid}) uses ")


async def test_after_a_failed_poll_the_agent_requests_all_commands_because_a_restore_lowers_offsets() -> None:
    responses = [([{"position": 7}], False, [], []), UnreachableError("away"), EOFError]
    with (
        mock.patch.object(agent, "Connection") as connection,
        mock.patch.object(agent, "compute_backoff_s", return_value=0),
    ):
        (poll := connection.return_value.poll_commands).side_effect = responses
        polling = agent.Agent(mock.Mock(directory=os.devnull, gateway=""), log=mock.Mock(), ready=mock.Mock())
        with (
            mock.patch.multiple(polling, _receive=mock.Mock(), _update_role_files=mock.Mock()),
            pytest.raises(EOFError),
        ):
            polling._poll()
    assert [call.args[0] for call in poll.call_args_list] == [-1, 7, -1]


@pytest.mark.slow
async def test_the_agent_waits_with_a_small_part_of_the_standard_library_and_the_signer() -> None:
    code = (
        "import sys; old = {*sys.modules}; import sixfold_functions.deploy.agent.__main__; print(*{*sys.modules} - old)"
    )
    loaded = (await asyncio.to_thread(subprocess.check_output, [sys.executable, "-c", code], text=True)).split()
    small = sys.stdlib_module_names - {"asyncio", "logging", "dataclasses", "sqlite3"}
    assert {name.partition(".")[0] for name in loaded if not name.startswith("_")} - small == {
        "sixfold",
        "sixfold_functions",
    }
    assert {name for name in loaded if name.startswith("sixfold.")} == {
        "sixfold.machine",
        "sixfold.network",
        "sixfold.network.sigv4",
        "sixfold.concurrency",
        "sixfold.concurrency.backoff",
        "sixfold.errors",
        "sixfold.files",
        "sixfold.files.json_checksum",
        "sixfold.machine.platform",
    }


async def test_a_blocked_agent_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    released = threading.Event()

    def block(self: agent.Agent) -> None:
        with self._changed:
            released.wait()

    monkeypatch.setattr(agent.Agent, "run", block)
    monkeypatch.setattr(service, "HEARTBEAT_INTERVAL_S", 0)
    monkeypatch.setattr(service, "HEARTBEAT_TIMEOUT_S", 0)
    process = mock.Mock(data_dir=tmp_path, options={"instance": "i-1"}, stopping=asyncio.Event())
    try:
        await service.run(process)
    finally:
        released.set()
    process.replace.assert_called_once()


@pytest.mark.slow
async def test_a_supervised_agent_ends_with_its_supervisor(deployed_system: System) -> None:
    system_file.write(
        deployed_system.data_dir,
        system_file.System(pid=os.getpid(), bus_url="embedded:", gateway_url=deployed_system.url),
    )
    (spec,) = [
        child
        for child in plan.plan([capability], plan.Settings(data_dir=deployed_system.data_dir))
        if "i-3" in child.name
    ]
    ours, theirs = socket.socketpair()
    with ours, theirs:
        values = {startup_values.Key.LIFELINE_FD: str(theirs.fileno()), startup_values.Key.NAME: spec.name}
        agent = await asyncio.create_subprocess_exec(
            *spec.command, env=startup_values.add(os.environ, values), pass_fds=[theirs.fileno()]
        )
        theirs.close()
        assert await asyncio.to_thread(ours.recv, len(supervisor_channel.READY)) == supervisor_channel.READY
    try:
        await eventually(lambda: agent.returncode is not None, "the agent has ended")
    finally:
        with contextlib.suppress(ProcessLookupError):
            agent.kill()
        await agent.wait()
