"""Builds from request to report: real commands, real repositories, the real function on the embedded bus."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.cloud.pipeline.build.machine import ROLE, WAIT, Machine, start_machine
from tests.support import leftovers
from tests.support.checkout import ROOT
from tests.support.waiting import eventually

from sixfold.files.lock import FileLock
from sixfold_events.types.pipeline import ActionReported, Artifact, PipelineProgressed, PullRequestBuildRequested
from sixfold_functions.git import catalog
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.pipeline import handlers
from sixfold_functions.pipeline.build import artifacts, cache, directories, logs, processes, runner
from sixfold_functions.pipeline.build.artifacts import build_owner
from sixfold_functions.pipeline.model import EnvironmentVariable, Files, Work
from sixfold_functions.shared.stores import content_store

JUNIT = """<testsuites><testsuite><testcase classname="a" name="good"/><testcase name="later"><skipped/></testcase>
<testcase classname="a" name="bad"><failure message="1 != 2">line 3</failure></testcase></testsuite></testsuites>"""


@pytest.mark.slow
@pytest.mark.needs("bwrap")
async def test_one_shell_runs_the_commands_until_one_fails(machine: Machine) -> None:
    cases: list[tuple[tuple[str, ...], str, str]] = [
        (("mkdir a; cd a", "export X=1; Y=2; f() { echo $X$Y; }", "f; basename $PWD"), "12\na", ""),
        (("printf open", "echo 'a  \"b\"\\\\'", "cat", "break; continue"), 'open\na  "b"\\', ""),
        (("mkfifo f; cat f &", "echo served >f; wait"), "served", ""),
        (("export X=1; cd /tmp", "exec 9>lock 8<&0", "exit 0", "echo $X $PWD"), "1 /tmp", ""),
        (
            ("echo reason >&2; exit 3", "echo no"),
            "reason",
            "command 1 of 2 (echo reason >&2; exit 3) failed with exit code 3",
        ),
        (("(exit 3) | tee log",), "", "command 1 of 1 ((exit 3) | tee log) failed with exit code 3"),
        (("exit 0", "false | cat"), "", "command 2 of 2 (false | cat) failed with exit code 1"),
        (("A=$(false; echo a)",), "", "command 1 of 1 (A=$(false; echo a)) failed with exit code 1"),
        (("false\necho never",), "echo never", "command 1 of 1 (false …) failed with exit code 1"),
        (("true", "kill -SEGV $$"), "", "command 2 of 2 (kill -SEGV $$) failed with exit code 139 (killed by SIGSEGV)"),
    ]
    for commands, output, failure in cases:
        report, stdout = await machine.build(*commands)
        assert (stdout, report.status) == (output, "Failed" if failure else "Succeeded"), commands
        assert not failure or (report.summary == failure and output in report.log_tail)
    report, _ = await machine.build("echo 'not closed")
    assert "Syntax error" in report.log_tail or "unexpected EOF" in report.log_tail


@pytest.mark.slow
async def test_secrets_of_the_system_are_not_in_a_builds_environment(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret-of-this-process")
    declared = [EnvironmentVariable(name=name, value="a 'b'\n$c") for name in ("MINE", "SIXFOLD_COMMIT", "no-name")]
    settings: dict[str, Any] = {"environment_variables": declared, "output_variables": ["MINE", "NEW", "UNSET"]}
    report, stdout = await machine.build("env", "NEW=1", ref="refs/tags/v1", pull_request="4", **settings)
    assert report.variables == {"MINE": "a 'b'\n$c", "NEW": "1", "UNSET": ""}
    expected = f"COMMIT={machine.commit} BRANCH= TAG=v1 REF=refs/tags/v1 PULL_REQUEST=4 REPOSITORY=web PIPELINE=web"
    assert {f"SIXFOLD_{assignment}" for assignment in expected.split()} <= set(stdout.splitlines())
    assert "secret-of-this-process" not in stdout
    report, _ = await machine.build("NEW=$(seq 100000)", output_variables=["NEW"])
    assert report.summary.startswith("expected output variables of at most 8192 bytes each")


@pytest.mark.slow
async def test_artifacts_keep_modes_and_links_whatever_the_umask_of_the_system(machine: Machine) -> None:
    await machine.push({"committed": "1"})
    commands = "mkdir dist; cp -p committed dist; cd dist; touch built key; chmod 600 key; ln -s /bin/sh link"
    umask = os.umask(0o077)
    try:
        report, _ = await machine.build(commands, outputs=("app",))
        _, stdout = await machine.build("stat -c '%n %a' built committed key; readlink link", inputs=report.artifacts)
    finally:
        os.umask(umask)
    assert stdout.splitlines() == ["built 644", "committed 644", "key 600", "/bin/sh"]


@pytest.mark.slow
async def test_artifacts_have_the_address_of_their_content_and_reach_later_builds(machine: Machine) -> None:
    reports = [(await machine.build("mkdir dist; echo 1 >dist/a; chmod +x dist/a", outputs=("app",)))[0] for _ in "12"]
    app = reports[0].artifacts["app"]
    assert reports[1].artifacts == {"app": app}
    assert (
        hashlib.sha256(
            await content_store.get_store(machine.harness.process.data_dir).get(build_owner(app.execution), app.digest)
        ).hexdigest()
        == app.digest
    )
    source = Artifact(format="git", repository="web", repository_id=machine.repository_id, revision=machine.commit)
    process = machine.harness.process
    zipped = await artifacts.as_archive(process, app, "zip", app.execution)
    source_zip = await artifacts.as_archive(process, source, "zip", app.execution)
    assert (await artifacts.as_archive(process, zipped, "tar.gz", app.execution)).digest == app.digest
    assert await machine.list_members(await artifacts.as_archive(process, source, "tar.gz", app.execution)) == [
        "README.md"
    ]
    _, stdout = await machine.build(
        'test -x a; ls . "$CODEBUILD_SRC_DIR_all_files"; git -C "$CODEBUILD_SRC_DIR_source" rev-parse HEAD',
        inputs={"source": source, "app": zipped, "all-files": source_zip},
        configuration={"PrimarySource": "app"},
    )
    assert [name for name in stdout.split() if ":" not in name] == ["a", "README.md", machine.commit]
    report, _ = await machine.build("true", inputs={"source": source, "a-b": app, "a.b": zipped})
    assert report.summary.startswith("the inputs a-b and a.b would both be CODEBUILD_SRC_DIR_a_b")
    report, _ = await machine.build("true", outputs=("app",))
    assert report.summary.startswith("artifact app: the build has no directory 'dist'")


@pytest.mark.slow
async def test_odd_names_and_patterns_fail_a_build_once_with_a_short_reason(machine: Machine) -> None:
    cases = [
        ("mkfifo \"$(printf '\\377')\"", ["*"], "cannot pack ?: it is not a file"),
        ("true", ["a" * 998 + "$NAME"] * 50, "no file in"),
    ]
    for command, files, message in cases:
        report, _ = await machine.build(command, output_artifacts=[Files(name="app", files=files)])
        assert (report.starts, message in report.summary, len(report.summary) <= 2000) == (1, True, True)


@pytest.mark.slow
async def test_junit_reports_are_shown_also_if_the_build_fails(machine: Machine) -> None:
    await machine.push({"out/a.xml": JUNIT, "out/b.xml": "<!DOCTYPE a><testsuite/>", "out/c.xml": "<html/>"})
    report, _ = await machine.build("ln -s /etc/passwd out/d.xml; exit 1", reports=["out/*.xml"])
    assert report.summary.endswith("; tests: 1 passed, 1 failed (a.bad), 1 skipped, not all reports were read")
    tests = logs.read_tests(machine.harness.process, report.run)
    assert tests is not None
    assert [(failure.name, failure.message, failure.details) for failure in tests.failures] == [
        ("a.bad", "1 != 2", "line 3")
    ]
    assert [problem.split(": ")[1] for problem in tests.problems] == [
        "it has a DOCTYPE",
        "expected <testsuites> or <testsuite>, found <html>",
        "it is a link",
    ]
    report, _ = await machine.build("true", reports=["none.xml"])
    assert report.summary.endswith("; warning: reports: no file matches none.xml")
    assert (report.status, logs.read_tests(machine.harness.process, report.run)) == ("Succeeded", None)


@pytest.mark.slow
async def test_a_failure_in_a_report_fails_its_action_but_no_buildspec(machine: Machine) -> None:
    suite = '<testsuite name="db"><testcase name="a"/><error message="no server"/></testsuite>'
    cut = '<testsuite><testcase name="a"/><testcase name="b"><fail'
    await machine.push({"case.xml": JUNIT, "suite.xml": suite, "cut.xml": cut, "coverage.xml": "<coverage/>"})
    for name, status in (("cut.xml", "Failed"), ("coverage.xml", "Succeeded"), ("huge.xml", "Failed")):
        report, _ = await machine.build("truncate -s 33M huge.xml", reports=[name])
        assert (report.status, "may have a failed test" in report.summary) == (status, status == "Failed")
    for name, failure in (("case.xml", "1 passed, 1 failed (a.bad)"), ("suite.xml", "1 passed, 1 failed (db)")):
        report, _ = await machine.build("true", reports=[name])
        assert (report.status, f"a report has a failed test; tests: {failure}" in report.summary) == ("Failed", True)
    text = "version: 0.2\nphases: {build: {commands: [false | cat]}}\nreports: {unit: {files: case.xml}}"
    report, _ = await machine.build(configuration={"BuildspecOverride": text})
    assert (report.status, "1 failed" in report.summary) == ("Succeeded", True)


@pytest.mark.slow
async def test_a_cache_reaches_other_refs_only_from_the_default_branch(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_cache(name: str, then: str = "true", **settings: Any) -> str:
        command = f"mkdir -p ~/.c d/e; echo {name} | tee -a ~/.c/seen >>d/e/seen; cmp ~/.c/seen d/e/seen; cat d/e/seen"
        return "".join((await machine.build(command, then, cache=["~/.c", "d/e/**/*"], **settings))[1].split())

    on_main = machine.commit
    await machine.push({"new": "1"}, "dev")
    assert await read_cache("a", ref="refs/heads/dev") == "a"
    assert await read_cache("b", pull_request="1") == "b", "a pull request from the default branch"
    assert await read_cache("c") == "c", "the commit of another branch, started by hand as the default branch"
    assert await read_cache("d", commit=on_main) == "d"
    assert await read_cache("e", "false", commit=on_main) == "de"
    assert await read_cache("f", ref="refs/heads/dev") == "af"
    assert await read_cache("g", pull_request="2") == "dg"
    assert await read_cache("h", commit=on_main) == "dh"
    monkeypatch.setattr(cache, "BYTES_MAX", 1)
    assert (await read_cache("i", commit=on_main), await read_cache("j", commit=on_main)) == ("dhi", "dhj")
    monkeypatch.undo()
    monkeypatch.setattr(cache, "CACHES_MAX", 1)
    assert (await read_cache("k", commit=on_main), await read_cache("l", ref="refs/heads/dev")) == ("dhk", "dhkl")


@pytest.mark.slow
async def test_submodules_need_the_permission_to_pull(machine: Machine) -> None:
    repositories = GitRepositories(machine.harness.data_dir)
    git = machine.git
    library = await git.create_working_copy("lib", str(await repositories.create("lib")))
    await git("push", "--quiet", "origin", "main", cwd=library)
    await git("clone", "--quiet", str(library), "lib", cwd=machine.directory)
    await machine.push({".gitmodules": '[submodule "lib"]\npath = lib\nurl = ../lib\n'})
    command = "cat lib/README.md; git -C lib rev-list --count HEAD"
    report, _ = await machine.build(command)
    assert "the submodules lib are empty; set `submodules: true`" in report.log_tail
    await machine.allow("codecommit:GitPull", Resource="arn:aws:codecommit:*:*:other")
    report, _ = await machine.build(command, submodules=True, actor="user:ann", role_arn=ROLE)
    assert "do not allow codecommit:GitPull on arn:aws:codecommit:local:000000000000:lib" in report.summary
    await catalog.STORE.write(
        machine.harness.process,
        catalog.REPOSITORIES.put(repositories.get_id("lib"), catalog.RepositorySettings(tags={"team": "b"})),
    )
    await machine.allow("codecommit:GitPull", Condition={"StringNotEquals": {"aws:ResourceTag/team": "b"}})
    report, _ = await machine.build(command, submodules=True, actor="user:ann", role_arn=ROLE)
    assert "do not allow codecommit:GitPull" in report.summary, "policies see the repository's tags"
    assert (await machine.build(command, submodules=True))[1] == "# lib\n1"


@pytest.mark.slow
async def test_a_build_has_the_content_of_lfs_files(machine: Machine) -> None:
    async def content() -> AsyncIterator[bytes]:
        yield b"large"

    repositories = GitRepositories(machine.harness.data_dir)
    oid = hashlib.sha256(b"large").hexdigest()
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize 5\n"
    await machine.push({"a.bin": pointer, ".gitattributes": "*.bin filter=lfs\n"})
    assert "lacks the LFS object" in (await machine.build("cat a.bin"))[0].summary
    await repositories.lfs.put(repositories.path("web"), oid, 5, content())
    assert (await machine.build("cat a.bin"))[1] == "large"


@pytest.mark.slow
@pytest.mark.needs("bwrap")
async def test_a_hanging_command_is_terminated_with_all_its_children(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test decides when the time is over, so that a slow machine changes nothing."""
    clock = machine.harness.clock
    over = asyncio.Event()
    sleep = clock.sleep
    monkeypatch.setattr(type(clock), "sleep", lambda _, seconds: over.wait() if seconds == 777 else sleep(seconds))
    command = 'trap "echo in order; exit 1" TERM; setsid sleep 600 & touch begun; wait'
    work = await machine.start(machine.create_work(command, timeout_s=777))
    await machine.wait_until_running(work)
    over.set()
    report = await machine.wait_for_result(work)
    assert report.summary.endswith("was stopped: the build took more than timeout_s: 777")
    assert (report.error_code, processes.find_marked(work.run)) == ("TimeLimitExceeded", [])
    assert "\nin order\n" in report.log_tail

    over.clear()
    monkeypatch.setattr(artifacts, "BYTES_MAX", 1 << 40)
    work = await machine.start(
        machine.create_work("mkdir dist; truncate -s 8G dist/a", outputs=("app",), timeout_s=777)
    )
    await eventually(
        (directories.run_directory(machine.harness.data_dir, work.run) / "artifact.tar.gz").exists, "it packs"
    )
    over.set()
    assert (
        await machine.wait_for_result(work)
    ).summary == "packing app was stopped: the build took more than timeout_s: 777"


def build_end_event(work: Work, status: str) -> PipelineProgressed:
    identifiers: dict[str, Any] = {"pipeline": work.pipeline, "execution": work.execution, "stage": "build"}
    return PipelineProgressed(
        **identifiers, action="build", run=work.run, status=status, reason="", origin=None, at_ms=0
    )


@pytest.mark.slow
@pytest.mark.needs("bwrap")
async def test_a_build_that_is_stopped_leaves_nothing_behind(machine: Machine) -> None:
    work = await machine.start(machine.create_work(WAIT))
    directory = await machine.wait_until_running(work)
    late = machine.create_work("echo ran", started_at_ms=work.started_at_ms - 60_000)
    await machine.harness.publish(build_end_event(work, "Abandoned"), build_end_event(late, "Failed"))
    await machine.start(late)
    await machine.harness.until_idle()
    assert (processes.find_marked(work.run), directory.exists()) == ([], False)
    assert (await machine.log(work.run)).endswith("== the build was stopped\n")
    assert {report.status for report in await machine.reports(work)} <= {"InProgress"}
    assert (await machine.reports(late), await machine.log(late.run)) == ([], "")


@pytest.mark.slow
async def test_the_progress_of_a_pull_request_names_its_function(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "PROGRESS_INTERVAL_S", 0.01)
    async with Machine.open(tmp_path, handlers.build_pull_request) as machine:
        await machine.push({"README": "text"})
        work = machine.create_work(WAIT, pull_request="1")
        await machine.harness.publish(PullRequestBuildRequested(run=work.run, work=msgspec.json.encode(work).decode()))
        directory = await machine.wait_until_running(work)
        await eventually(lambda: machine.reports(work), "progress is reported")
        (directory / "go").touch()
        await machine.wait_for_result(work)
        records = await machine.harness.records(ActionReported.__event__.topic)
    assert {dict(record.headers)["ce_source"] for record in records} == {b"/functions/pipeline.build.pull-request"}


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_repeated_request_gets_the_stored_result(machine: Machine) -> None:
    work = await machine.start(machine.create_work("echo ran; mkdir dist; date +%N >dist/a", outputs=("app",)))
    first = await machine.wait_for_result(work)
    await machine.start(work)
    await machine.harness.until_idle()
    assert [report for report in await machine.reports(work) if report.status != "InProgress"] == [first, first]
    assert (first.starts, (await machine.log(work.run)).count("\nran\n")) == (1, 1)


@pytest.mark.slow
async def test_a_stuck_builder_fails_its_build(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "BUILD_OVERHEAD_S", -0.9)
    work = machine.create_work("true", timeout_s=1)
    directory = directories.run_directory(machine.harness.data_dir, work.run)
    os.makedirs(directory)
    async with FileLock(directory / directories.LOCK).hold(machine.harness.clock):
        report = await machine.wait_for_result(await machine.start(work))
    assert report.summary.startswith("internal error of the builder: the build did not end within")


def test_old_builds_are_deleted_unless_they_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for age in range(5):
        directory = directories.run_directory(tmp_path, str(age))
        directory.mkdir(parents=True)
        for name in (directories.LOG, directories.LOCK):
            (directory / name).write_text("ten bytes.")
        os.utime(directory, (0, 100 - age))
    running = FileLock(directory / directories.LOCK)
    running.acquire()
    for limit, value, remaining in (
        ("RETENTION_S", 2, "0124"),
        ("RETENTION_BYTES", 25, "014"),
        ("RETAINED_BUILDS_MAX", 1, "04"),
    ):
        monkeypatch.setattr(directories, limit, value)
        directories.prune(tmp_path, lambda age_ms: 100_000 - age_ms)
        assert "".join(sorted(os.listdir(directory.parent))) == remaining
    running.release()


@contextlib.asynccontextmanager
async def spawn_builder(data_dir: Path, *options: str) -> AsyncIterator[None]:
    """Runs the function in a process of its own, and kills that at the end."""
    module = "tests.cloud.pipeline.build.machine"
    child = await asyncio.create_subprocess_exec(sys.executable, "-m", module, str(data_dir), *options, cwd=ROOT)
    try:
        yield
    finally:
        child.kill()
        await child.wait()


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("bare",)])
@pytest.mark.integrity
async def test_a_build_whose_builder_was_killed_is_shown_as_run_twice(tmp_path: Path, options: tuple[str, ...]) -> None:
    async with start_machine(tmp_path, builds=False) as machine:
        data_dir = machine.harness.data_dir
        work = machine.create_work(f"echo ran; {WAIT}")
        try:
            async with spawn_builder(data_dir, *options):
                directory = await machine.wait_until_running(await machine.start(work))
                orphans = processes.find_marked(work.run)
                await eventually(lambda: machine.reports(work), "its output was read")
            if options:
                assert processes.find_marked(work.run), "the test's premise: kill -9 leaves the command behind"
            else:
                await eventually(lambda: not processes.find_marked(work.run), "it ends with its builder")
            (directory / "begun").unlink()
            async with spawn_builder(data_dir, *options):
                await machine.wait_until_running(work)
                assert not any(map(leftovers.is_alive, orphans))
                assert (await machine.reports(work))[-1].starts == 2
                (directory / "go").touch()
                report = await machine.wait_for_result(work)
        finally:
            processes.kill_marked(work.run)
        assert (report.status, report.starts) == ("Succeeded", 2)
        before, _, after = (await machine.log(work.run)).partition("== start 2 of this build")
        assert (before.count("\nran\n"), after.count("\nran\n")) == (1, 1)
