"""What a build can see, use and leave behind: in a real sandbox, as root and as an ordinary user, and in a container."""

from __future__ import annotations

import asyncio
import functools
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.deploy.local_system import write_files
from tests.cloud.pipeline.build.machine import ROLE, WAIT, Machine, start_machine
from tests.conftest import missing
from tests.support import leftovers, users
from tests.support.waiting import eventually

from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.iam import credential_files
from sixfold_functions.pipeline.build import build_user, builder, isolation, processes
from sixfold_functions.shared.programs import sandbox

pytestmark = pytest.mark.needs("bwrap")

SECRET = "the-secret-of-the-operator"
HOG = "python3 -c 'import time; kept = b\"x\" * (30 << 20); time.sleep(600)'"
Check = Callable[[Machine], Awaitable[None]]


def as_each_user(check: Check) -> Callable[[str], None]:
    """Makes a test that runs `check` where Sixfold is a process of root, and where it is one of an ordinary user."""

    async def run(directory: Path) -> None:
        async with start_machine(directory) as machine:
            await check(machine)

    def test(user: str) -> None:
        with tempfile.TemporaryDirectory(prefix="sixfold-builds-") as name:
            users.chown_tree(Path(name), user)
            assert users.run_as(user, lambda: str(asyncio.run(run(Path(name))))) == "None"

    test.__doc__ = check.__doc__
    return test


@pytest.mark.slow
@as_each_user
async def test_a_build_sees_its_own_files_and_no_others(machine: Machine) -> None:
    """No secret, no other repository, no process from outside; and it writes to its own directories only."""
    data_dir = machine.harness.data_dir
    await GitRepositories(data_dir).create("other")
    report, stdout = await machine.build(f"find {data_dir} -maxdepth 2 -mindepth 1 -printf '%P\\n' | sort")
    assert stdout.split() == ["git", "git/web.git", "pipeline", "pipeline/builds"], report.log_tail
    assert "Permission denied" in (await machine.build("cat /etc/shadow"))[1]
    assert int((await machine.build("ls -d /proc/[0-9]* | wc -l"))[1]) < 8
    closed = [f"{place}/made" for place in (data_dir / "git" / "web.git", data_dir, "/usr", "/etc", "/dev", "")]
    _, stdout = await machine.build(f"touch made /tmp/made ~/made /dev/shm/made {' '.join(closed)}")
    assert [line.split("'")[1] for line in stdout.splitlines()] == closed


@pytest.mark.slow
@as_each_user
async def test_nothing_outlives_its_build_wherever_it_went(machine: Machine) -> None:
    name = f"{machine.harness.data_dir}/daemon"
    daemon = f"env -i setsid sh -c 'touch begun; sleep 600; :' {name} >/dev/null 2>&1 &"
    closed = "mkdir -p a/b; touch a/b/c; chmod 0 a/b a"
    report, _ = await machine.build(daemon, "while [ ! -e begun ]; do sleep 0.01; done", closed)
    assert (report.status, leftovers.find_processes(Path(name))) == ("Succeeded", {})
    assert not list(machine.harness.data_dir.glob("pipeline/builds/*/files"))


async def check_limits(machine: Machine, **settings: Any) -> None:
    memory = ("MemoryLimitExceeded", "memory_mb: 80")
    disk = ("DiskLimitExceeded", "disk_mb: 5")
    cases = [
        (f"for each in 1 2 3; do (setsid {HOG} &); done; sleep 600", *memory),
        ("for each in a /tmp/b ~/c; do head -c 2M /dev/zero >$each; done; sleep 600", *disk),
        ("exec 3>a 4>b; rm a b; head -c 3M /dev/zero | tee /dev/fd/3 >&4; sleep 600", *disk),
        ("cat /dev/zero >a", *disk),
    ]
    for command, code, limit_text in cases:
        report, _ = await machine.build(command, memory_mb=80, disk_mb=5, **settings)
        assert (report.error_code, report.summary.rpartition("more than ")[2]) == (code, limit_text), report.log_tail
        assert processes.find_marked(report.run) == []


@pytest.mark.slow
@as_each_user
async def test_a_build_is_stopped_at_its_limits_and_its_report_names_the_limit(machine: Machine) -> None:
    await check_limits(machine)


@pytest.mark.slow
@as_each_user
async def test_a_build_has_its_roles_credentials_and_the_gateway_but_no_network(machine: Machine) -> None:
    await machine.allow()
    async with machine.gateway() as url:
        port = url.rpartition(":")[2]
        connect = f"python3 -c 'import socket; socket.create_connection((\"127.0.0.1\", {port}))'"
        assert "Connection refused" in (await machine.build(connect))[1]
        assert (await machine.build(connect, network=True))[0].status == "Succeeded"
        for role, advice in (("", "has no `role`"), (ROLE, "do not allow sixfold:BuildNetwork")):
            report, _ = await machine.build(connect, network=True, actor="user:ann", role_arn=role)
            assert (report.error_code, advice in report.summary) == ("PermissionError", True)
        report, _ = await machine.build(connect, "test $(grep -c : /proc/net/dev) = 1", role_arn=ROLE)
        assert report.status == "Succeeded"


@pytest.mark.slow
async def test_a_build_that_fails_without_network_says_so(machine: Machine) -> None:
    advice = "this build had no network; if it needs one, set `network: true`"
    report, _ = await machine.build("python3 -c 'import socket; socket.create_connection((\"192.0.2.1\", 80))'")
    assert advice in report.summary
    report, _ = await machine.build("false")
    assert (advice in report.log_tail, advice in report.summary) == (True, False)
    for report, _ in (await machine.build("false", network=True), await machine.build("true")):
        assert advice not in await machine.log(report.run)


@pytest.mark.slow
async def test_a_build_says_from_its_start_that_it_has_no_network(machine: Machine) -> None:
    notice = "this build has no network"
    work = await machine.start(machine.create_work(WAIT))
    directory = await machine.wait_until_running(work)
    assert (await machine.log(work.run)).startswith(f"== {notice}")
    [progress, *_] = await eventually(lambda: machine.reports(work), "the build reports its progress")
    assert progress.summary.startswith(notice)
    (directory / "go").touch()
    await machine.wait_for_result(work)
    report, _ = await machine.build("true", network=True)
    assert notice not in await machine.log(report.run)


def test_only_a_network_error_counts_as_one() -> None:
    messages = [
        "Failed to establish a new connection: [Errno -3]",
        "npm error code EAI_AGAIN",
        "  Temporary failure resolving 'mirror.example.com'",
        "curl: (6) Could not resolve host: example.com",
        "wget: unable to resolve host address 'example.com'",
        "ssh: Could not resolve hostname example.com",
        "dial tcp: lookup example.com",
        "Could not transfer artifact a:b:pom:1",
        "java.net.UnknownHostException: example.com",
        "[6] Couldn't resolve host name",
    ]
    others = ["at Module._resolveFilename", "Could not resolve './a.js'", "FAILED test_connect", "unreachable code"]
    assert list(filter(builder._NETWORK_ERROR.search, [*messages, *others, "FileNotFoundError"])) == messages


@pytest.mark.slow
async def test_a_build_that_calls_sudo_gets_the_advice_to_use_an_image(machine: Machine) -> None:
    report, _ = await machine.build("sudo -n true")
    assert "a build cannot change the system with sudo; set `image`" in report.summary


@pytest.mark.slow
async def test_an_artifact_can_come_from_the_tmp_of_the_sandbox(machine: Machine) -> None:
    text = "version: 0.2\nphases: {build: {commands: [touch /tmp/a]}}\nartifacts: {base-directory: /tmp, files: a}"
    report, _ = await machine.build(configuration={"BuildspecOverride": text}, outputs=("app",))
    assert await machine.list_members(report.artifacts["app"]) == ["a"]


@pytest.mark.slow
async def test_aws_sdks_find_the_credentials_and_no_other_process_sees_them(machine: Machine) -> None:
    await machine.allow("sixfold:BuildNetwork")
    identity_command = sys.executable + ' -c \'import boto3; print(boto3.client("sts").get_caller_identity()["Arn"])\''
    show = 'KEPT=$(cat ../aws/credentials.json); echo "$KEPT"'
    async with machine.gateway():
        settings: dict[str, Any] = {"role_arn": ROLE, "actor": "user:ann", "output_variables": ["KEPT"]}
        work = await machine.start(machine.create_work(identity_command, show, WAIT, **settings))
        directory = await machine.wait_until_running(work)
        issued = json.loads((directory.parent / "aws" / "credentials.json").read_text())
        assert leftovers.find_processes(Path(issued["SecretAccessKey"])) == {}
        (directory / "go").touch()
        report = await machine.wait_for_result(work)
        assert (await machine.build("true", network=True, **settings))[0].status == "Succeeded"
    log = await machine.log(work.run)
    assert f"assumed-role/builder/build-{work.run}\n" in log
    assert all('"SecretAccessKey":"***","SessionToken":"***"' in text for text in (log, report.variables["KEPT"]))
    calls = await machine.harness.emitted(IamCallRecorded)
    assert ("AssumeRole", ROLE, issued["AccessKeyId"]) in [
        (call.action, call.resource, call.access_key_id) for call in calls
    ]


@pytest.mark.slow
async def test_credentials_are_renewed_while_the_build_runs(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credential_files, "CHECK_S", 0.1)
    monkeypatch.setattr(credential_files, "RENEWAL_SHARE", 0)
    await machine.allow()
    wait = "cp ../aws/credentials.json old; while cmp -s ../aws/credentials.json old; do sleep 0.02; done"
    async with machine.gateway():
        report, stdout = await machine.build(wait, "cat ../aws/credentials.json", role_arn=ROLE)
    assert (report.status, stdout.count("***")) == ("Succeeded", 2)


@pytest.mark.slow
async def test_a_builder_apart_from_the_gateway_builds_without_credentials_and_says_so(machine: Machine) -> None:
    """As in compose.yaml. It must not create a root key of its own."""
    assert (await machine.build("true", role_arn=ROLE))[0].error_code == "PermissionError"
    await machine.allow()
    report, _ = await machine.build("test ! -e ../aws", role_arn=ROLE)
    assert (report.status, (machine.harness.data_dir / "kms").exists()) == ("Succeeded", False)
    assert "== this build has no credentials" in await machine.log(report.run)


@pytest.mark.slow
async def test_a_build_does_not_reach_the_gateway_as_a_client_on_its_machine(machine: Machine) -> None:
    await machine.allow()
    async with await asyncio.start_server(lambda _, writer: respond_with_address(writer), "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        (machine.harness.data_dir / "gateway.json").write_text(json.dumps({"url": f"http://127.0.0.1:{port}"}))
        connect_command = (
            f"python3 -c 'import socket; print(socket.create_connection((\"127.0.0.1\", {port})).recv(99).decode())'"
        )
        assert (await machine.build(connect_command, role_arn=ROLE))[1] == "127.0.0.2"


def respond_with_address(writer: asyncio.StreamWriter) -> None:
    writer.write(writer.get_extra_info("peername")[0].encode())
    writer.close()


@pytest.mark.slow
async def test_a_container_starts_only_after_the_checkout(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    def plan(_: Path, __: str, directory: Path, *___: object) -> None:
        raise isolation.IsolationError(f"checked out: {(directory / 'work' / 'README.md').exists()}")

    monkeypatch.setattr(isolation, "plan", plan)
    assert (await machine.build("true", image="tools"))[0].summary == "checked out: True"


@pytest.mark.slow
@as_each_user
async def test_a_closed_directory_counts_for_the_size_of_a_cache(machine: Machine) -> None:
    report, _ = await machine.build("mkdir -p a/b; head -c 2M /dev/urandom >a/b/c; chmod 0 a/b", cache=["a"])
    assert "== stored 2.0 MiB in the cache" in await machine.log(report.run)


@pytest.mark.slow
async def test_no_link_leads_an_artifact_or_a_cache_out(machine: Machine) -> None:
    outside = machine.harness.data_dir / "outside"
    outside.mkdir()
    (outside / "secret").write_text(SECRET)
    for link in (f"ln -s {outside} dist", f"cd ..; rm -rf work; ln -s {outside} work; mkdir -p {outside}/dist || true"):
        report, _ = await machine.build(link, outputs=("app",))
        assert "has no directory 'dist'" in report.summary
    await machine.build(f"ln -s {outside} a; mkdir -p b/c; touch b/c/made", cache=["a", "b/c"])
    (machine.directory / "b").symlink_to(outside)
    await machine.push({"new": "1"})
    assert (await machine.build("ls", cache=["a", "b/c"]))[1].split() == ["README.md", "b", "new"]
    assert [path.name for path in outside.iterdir()] == ["secret"]


@pytest.mark.slow
async def test_a_program_that_the_sandbox_lacks_can_be_named(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tool = write_files(tmp_path / "elsewhere", {"tool.sh": "#!/bin/sh\necho it runs\n"}) / "tool.sh"
    assert (await machine.build(str(tool)))[0].summary.endswith("name its directory in SIXFOLD_SANDBOX_TOOLS")
    monkeypatch.setenv("SIXFOLD_SANDBOX_TOOLS", str(tool.parent))
    assert (await machine.build(str(tool)))[1] == "it runs"


@pytest.mark.slow
async def test_a_build_finds_the_sixfold_that_runs_it(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also one that was installed from a clone, as here, into an environment that is not activated."""
    monkeypatch.setenv("PATH", f"{os.defpath}{os.pathsep}{os.path.dirname(shutil.which('bwrap') or '')}")
    report, _ = await machine.build("sixfold --version")
    assert report.status == "Succeeded", report.log_tail


@pytest.mark.slow
async def test_each_build_of_root_has_its_user(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    if os.geteuid() != 0:
        missing("only root can give builds users of their own")
    monkeypatch.setattr(sandbox, "unavailable_reason", lambda: "there is no bubblewrap")
    data_dir = machine.harness.data_dir
    (data_dir / "secret").write_text(SECRET)
    report, stdout = await machine.build(
        "touch $HOME/left $TMPDIR/made; env -i setsid tail -f $HOME/left >/dev/null 2>&1 &",
        f"id -u; cat {data_dir}/secret || true; ls {data_dir}/git || true; git log --oneline; mkdir dist; pwd >dist/a",
        actor="user:ann",
        outputs=("app",),
    )
    assert (report.status, stdout.count("Permission denied")) == ("Succeeded", 2)
    assert int(stdout.split()[0]) in build_user.UIDS
    assert processes.find_marked(report.run) == []
    await leftovers.wait_until_none_left(build_user.DIRECTORIES / stdout.split()[0] / "home" / "left", 30)


@pytest.mark.slow
async def test_without_a_sandbox_only_operators_pushes_are_built(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandbox, "unavailable_reason", lambda: "there is no bubblewrap; install it")
    monkeypatch.setattr(build_user, "_is_possible", lambda: False)
    report, _ = await machine.build("true", actor="user:ann")
    assert report.summary.startswith("this commit was not pushed by an operator; builds run without a sandbox")
    assert report.summary.endswith("there is no bubblewrap; install it")
    assert (await machine.build("true"))[0].status == "Succeeded"


@pytest.mark.containers
@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_a_build_in_a_container_is_not_root_and_has_the_same_limits(machine: Machine) -> None:
    image = os.environ.get("SIXFOLD_PYTHON_IMAGE")
    if not image or not shutil.which("podman"):
        missing("set SIXFOLD_PYTHON_IMAGE: see tests/support/kafka/containers")
    await machine.allow("sixfold:BuildImage", Condition={"StringLike": {"sixfold:Image": image}})
    build = functools.partial(machine.build, actor="user:ann", role_arn=ROLE)
    assert "do not allow sixfold:BuildImage" in (await build("true", image="localhost/other"))[0].summary
    health = "import os, urllib.request as r; print(r.urlopen(os.environ['AWS_ENDPOINT_URL'] + '/health').status)"
    async with machine.gateway():
        report, stdout = await build(
            "mkdir dist; cd dist; export A=1",
            "echo $A >a; git rev-parse HEAD; grep -c : /proc/net/dev; grep -c Token ../../aws/credentials.json",
            f'python3 -c "{health}"',
            "grep -E 'CapBnd|NoNewPrivs' /proc/self/status | cut -f2; id -u",
            image=image,
            outputs=("app",),
        )
    assert stdout.split()[:6] == [machine.commit, "1", "1", "200", "0" * 16, "1"], report.log_tail
    assert (int(stdout.split()[-1]) != 0, list(report.artifacts)) == (True, ["app"])
    assert (await machine.build("grep -c : /proc/net/dev", image=image, network=True))[1] == "2"
    await check_limits(machine, image=image)
    list_command = ["podman", "ps", "--all", "--quiet", f"--filter=name={report.run}"]
    assert await asyncio.to_thread(subprocess.check_output, list_command) == b""
    report, _ = await machine.build("true", image="127.0.0.1:1/absent")
    assert report.summary.startswith("the container did not start; the log says why")
