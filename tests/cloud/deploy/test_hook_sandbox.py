"""What hooks can see and do on an instance of `sixfold up`: real scripts in a real sandbox."""

from __future__ import annotations

import dataclasses
import os
import shlex
import socket
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from tests.cloud.deploy.local_system import System, hooks, run_deploy, wait_for_pid, write_files
from tests.support import leftovers, users
from tests.support.waiting import eventually

from sixfold.errors import SixfoldError
from sixfold_functions.deploy.agent import hook_script
from sixfold_functions.deploy.agent.service import get_instance_directory
from sixfold_functions.deploy.agent.state_directory import StateDirectory
from sixfold_functions.shared.programs import sandbox

pytestmark = [pytest.mark.slow, pytest.mark.needs("bwrap")]

SECRET = "the-secret-of-the-operator"


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[System]:
    async with run_deploy(tmp_path) as running:
        yield running


@pytest.fixture
def data_dir(user: str) -> Iterator[Path]:
    """Of `user`, with secrets, a socket, a repository and another instance."""
    with tempfile.TemporaryDirectory(prefix="sixfold-hooks-") as name, socket.socket(socket.AF_UNIX) as listening:
        directory = Path(name)
        secrets = "credentials/bootstrap.token", "kms/root.key", "git/web.git/HEAD", "bus/log.db"
        write_files(directory, dict.fromkeys(secrets, SECRET))
        listening.bind(str(directory / "bus" / "bus.sock"))
        StateDirectory(get_instance_directory(directory, "i-2")).create()
        users.chown_tree(directory, user)
        yield directory


def run_hook(data_dir: Path, script: str) -> str:
    """What `script` prints as a hook on i-1."""
    sandbox.unavailable_reason.cache_clear()
    directory = StateDirectory(get_instance_directory(data_dir, "i-1"))
    directory.create()
    archive = write_files(
        directory.revision("group", "deployment") / "deployment-archive", {"hook.sh": f"#!/bin/sh\n{script}\n"}
    )
    wrapper = hook_script.build_sandbox(data_dir, directory, archive)
    assert wrapper, sandbox.unavailable_reason()
    command = [*wrapper, str(archive / "hook.sh")]
    completed = subprocess.run(command, cwd=archive, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    return completed.stdout.decode()


def test_a_hook_sees_its_own_files_and_no_others(user: str, data_dir: Path) -> None:
    output = users.run_as(user, lambda: run_hook(data_dir, f"find {data_dir}; touch {data_dir}/made; cat /etc/shadow"))
    visible = {Path(line) for line in output.splitlines() if line.startswith("/")}
    instance = get_instance_directory(data_dir, "i-1")
    own = [
        instance / name
        for name in ("root", "home", "tmp", "role", "revisions/group/deployment/deployment-archive/hook.sh")
    ]
    visible = {path for path in visible if instance / "tmp" not in path.parents}  # mount points of what lies in /tmp
    assert visible == {
        ancestor for path in own for ancestor in (path, *path.parents) if ancestor.is_relative_to(data_dir)
    }
    assert "Read-only file system" in output
    assert "/etc/shadow: Permission denied" in output


def test_a_hook_reaches_nothing_through_another_process(user: str, data_dir: Path) -> None:
    token = data_dir / "credentials" / "bootstrap.token"

    def run() -> str:
        with token.open() as token_file:
            other = subprocess.Popen(["sleep", "60"], env={"TOKEN": SECRET}, cwd=token.parent, stdin=token_file)
        try:
            paths = [
                f"/proc/{other.pid}/{suffix}" for suffix in ("environ", f"cwd/{token.name}", "fd/0", f"root{token}")
            ]
            script = f"for way in {shlex.join(paths)} /proc/[0-9]*/root{token}; do cat $way; echo; done; echo looked"
            outside = subprocess.run(["/bin/sh", "-c", script], capture_output=True, text=True, check=False).stdout
            assert outside.count(SECRET) > len(paths), outside
            return run_hook(data_dir, script)
        finally:
            other.kill()
            other.wait()

    output = users.run_as(user, run)
    assert "looked" in output
    assert SECRET not in output


async def test_what_a_hook_starts_goes_on_after_the_deployment_and_is_as_confined(system: System) -> None:
    await system.start_agent("i-1", local=True)
    secrets = [system.data_dir / name for name in ("credentials/bootstrap.token", "deploy/signing.key")]
    assert all(path.is_file() for path in secrets)
    root = system.directory("i-1") / "root"
    service = f"""#!/bin/sh
until [ -e "$INSTANCE_ROOT/go" ]; do sleep 0.05; done
cat {shlex.join(map(str, secrets))} >"$INSTANCE_ROOT/seen"
echo $$ >"$INSTANCE_ROOT/pid"
exec sleep 300
"""
    files = hooks(
        ApplicationStart='touch "$HOME/kept" /tmp/kept; setsid ./service.sh >/dev/null 2>&1 </dev/null &',
        ApplicationStop='ls "$HOME/kept" /tmp/kept && kill "$(cat "$INSTANCE_ROOT/pid")"',
    )
    assert (await system.deploy("d1", {**files, "service.sh": service})).status == "Succeeded"
    (root / "go").touch()
    pid = await wait_for_pid(root / "pid")
    assert leftovers.is_alive(pid)
    assert (root / "seen").read_bytes() == b""
    assert (await system.deploy("d2", hooks(AfterInstall="true"))).status == "Succeeded"
    await eventually(lambda: not leftovers.is_alive(pid), "the next deployment has stopped it")


async def test_a_hook_that_takes_too_long_may_end_by_itself(system: System) -> None:
    await system.start_agent("i-1", local=True)
    files = hooks(
        3, AfterInstall='trap "sleep 0.5; touch \\$INSTANCE_ROOT/ended; exit" TERM; while :; do sleep 0.1; done'
    )
    assert "ran longer than 3 s and was stopped" in (await system.deploy("d1", files)).reason
    assert (system.directory("i-1") / "root" / "ended").exists()


async def test_a_failing_hook_says_what_the_likely_cause_is(system: System) -> None:
    await system.start_agent("i-1", local=True)
    missing = await system.deploy("d1", hooks(AfterInstall="no-such-program"))
    assert "127: a program is not in the sandbox; name its directory in SIXFOLD_SANDBOX_TOOLS" in missing.reason
    files = {**hooks(AfterInstall=""), "AfterInstall.sh": "#!/bin/sh\r\ntrue\r\n"}
    assert "its lines end with CRLF" in (await system.deploy("d2", files)).reason
    files = hooks(
        AfterInstall="cd /opt/codedeploy-agent/deployment-root/$DEPLOYMENT_GROUP_ID || printf %2000d 0; false"
    )
    reason = (await system.deploy("d3", files)).reason
    assert "Line 2: the revision is not in /opt/codedeploy-agent, because a simulated instance has none" in reason


async def test_no_link_that_a_hook_leaves_leads_the_agent_out(system: System) -> None:
    await system.start_agent("i-1", local=True)
    token = system.data_dir / "credentials" / "bootstrap.token"
    mode = token.stat().st_mode
    files = hooks(BeforeInstall=f"rm -r conf; ln -s {system.data_dir} conf")
    files["appspec.yml"] += "files:\n  - source: conf/credentials\n    destination: /srv\n"
    assert "leads out of" in (await system.deploy("d1", {**files, "conf/credentials/a": "1"})).reason
    files = hooks(BeforeInstall=f"ln -sf {token} AfterInstall.sh", AfterInstall="true")
    assert "leads out of" in (await system.deploy("d2", files)).reason
    files = hooks(AfterInstall=f"ln -sf {token} appspec.yml", ApplicationStop='touch "$INSTANCE_ROOT/stopped"')
    assert (await system.deploy("d3", files)).status == "Succeeded"
    assert (await system.deploy("d4", hooks(AfterInstall="true"))).status == "Succeeded"
    root = system.directory("i-1") / "root"
    assert [path.name for path in root.rglob("*") if path.is_file()] == ["stopped"]
    assert token.stat().st_mode == mode


async def test_where_bubblewrap_does_not_work_hooks_run_all_the_same(system: System, bubblewrap_fails: None) -> None:
    await system.start_agent("i-1", local=True)
    assert (await system.deploy("d1", hooks(AfterInstall='touch "$HOME/here"'))).status == "Succeeded"


def test_no_hook_runs_without_the_sandbox_that_an_earlier_one_had(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    run_hook(tmp_path, "true")
    request.getfixturevalue("bubblewrap_fails")
    request.addfinalizer(sandbox.unavailable_reason.cache_clear)
    with pytest.raises(SixfoldError, match="earlier scripts had a sandbox"):
        run_hook(tmp_path, "true")


async def test_runas_leads_no_hook_out_of_the_sandbox(system: System, tmp_path: Path) -> None:
    """Also if a link names the data directory."""
    (tmp_path / "link").symlink_to(system.data_dir)
    await dataclasses.replace(system, data_dir=tmp_path / "link").start_agent("i-1", local=True)
    files = hooks(
        AfterInstall=f"id -u; ls {shlex.quote(str(system.data_dir / 'credentials'))} 2>/dev/null || echo hidden"
    )
    files["appspec.yml"] += "      runas: nobody\n"
    assert (await system.deploy("d1", files)).status == "Succeeded"
    (log,) = system.directory("i-1").glob("revisions/*/d1/logs/scripts.log")
    output = log.read_text()
    assert f"[stdout]{os.geteuid()}\n[stdout]hidden\n" in output
    assert "[agent]runas: nobody has no effect" in output
