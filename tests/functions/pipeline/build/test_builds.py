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

import pytest
from tests.functions.pipeline.build.machine import ROLE, WAIT, Machine, started
from tests.support import leftovers
from tests.support.checkout import ROOT
from tests.support.waiting import eventually

from sixfold.files.lock import FileLock
from sixfold_events.types.pipeline import Artifact, PipelineProgressed
from sixfold_functions.git import catalog
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.pipeline.build import artifacts, cache, folders, handlers, logs, processes
from sixfold_functions.pipeline.model import EnvironmentVariable, Files, Work

JUNIT = """<testsuites><testsuite><testcase classname="a" name="good"/><testcase name="later"><skipped/></testcase>
<testcase classname="a" name="bad"><failure message="1 != 2">line 3</failure></testcase></testsuite></testsuites>"""


@pytest.mark.needs("bwrap")
async def test_one_shell_runs_the_commands_until_one_fails(machine: Machine) -> None:
    cases: list[tuple[tuple[str, ...], str, str]] = [
        (("mkdir a; cd a", "export X=1; Y=2; f() { echo $X$Y; }", "f; basename $PWD"), "12\na", ""),
        (("printf open", "echo 'a  \"b\"\\\\'", "cat", "break; continue"), 'open\na  "b"\\', ""),
        (("mkfifo f; cat f &", "echo served >f; wait"), "served", ""),
        (("export X=1; cd /tmp", "exec 9>lock 8<&0", "exit 0", "echo $X $PWD"), "1 /tmp", ""),
        (("echo why >&2; exit 3", "echo no"), "why", "command 1 of 2 (echo why >&2; exit 3) failed with exit code 3"),
        (("false\necho never",), "echo never", "command 1 of 1 (false …) failed with exit code 1"),
        (("true", "kill -SEGV $$"), "", "command 2 of 2 (kill -SEGV $$) failed with exit code 139 (signal 11)"),
    ]
    for commands, output, failure in cases:
        report, shown = await machine.build(*commands)
        assert (shown, report.status) == (output, "Failed" if failure else "Succeeded"), commands
        assert not failure or (report.summary == failure and output in report.log_tail)
    report, _ = await machine.build("echo 'not closed")
    assert "Syntax error" in report.log_tail or "unexpected EOF" in report.log_tail


async def test_secrets_of_the_system_are_not_in_a_builds_environment(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret-of-this-process")
    declared = [EnvironmentVariable(name=name, value="a 'b'\n$c") for name in ("MINE", "SIXFOLD_COMMIT", "no-name")]
    settings: dict[str, Any] = {"environment_variables": declared, "output_variables": ["MINE", "NEW", "UNSET"]}
    report, shown = await machine.build("env", "NEW=1", ref="refs/tags/v1", pull_request="4", **settings)
    assert report.variables == {"MINE": "a 'b'\n$c", "NEW": "1", "UNSET": ""}
    expected = f"COMMIT={machine.commit} BRANCH= TAG=v1 REF=refs/tags/v1 PULL_REQUEST=4 REPOSITORY=web PIPELINE=web"
    assert {f"SIXFOLD_{each}" for each in expected.split()} <= set(shown.splitlines())
    assert "secret-of-this-process" not in shown
    report, _ = await machine.build("NEW=$(seq 100000)", output_variables=["NEW"])
    assert report.summary.startswith("expected output variables of at most 8192 bytes each")


async def test_artifacts_have_the_address_of_their_content_and_reach_later_builds(machine: Machine) -> None:
    made = [(await machine.build("mkdir dist; echo 1 >dist/a; chmod +x dist/a", outputs=("app",)))[0] for _ in "12"]
    app = made[0].artifacts["app"]
    assert made[1].artifacts == {"app": app}
    assert hashlib.sha256(await machine.harness.process.objects.get(app.digest)).hexdigest() == app.digest
    source = Artifact(format="git", repository="web", revision=machine.commit)
    process = machine.harness.process
    zipped, whole = await artifacts.as_archive(process, app, "zip"), await artifacts.as_archive(process, source, "zip")
    assert (await artifacts.as_archive(process, zipped, "tar.gz")).digest == app.digest
    assert await machine.names_in(await artifacts.as_archive(process, source, "tar.gz")) == ["README.md"]
    _, shown = await machine.build(
        'test -x a; ls . "$CODEBUILD_SRC_DIR_all_files"; git -C "$CODEBUILD_SRC_DIR_source" rev-parse HEAD',
        inputs={"source": source, "app": zipped, "all-files": whole},
        configuration={"PrimarySource": "app"},
    )
    assert [each for each in shown.split() if ":" not in each] == ["a", "README.md", machine.commit]
    report, _ = await machine.build("true", outputs=("app",))
    assert report.summary.startswith("artifact app: the working copy has no folder 'dist'")


async def test_odd_names_and_patterns_fail_a_build_once_with_a_short_reason(machine: Machine) -> None:
    cases = [
        ("mkfifo \"$(printf '\\377')\"", ["*"], "cannot pack ?: it is not a file"),
        ("true", ["a" * 998 + "$NAME"] * 50, "no file in"),
    ]
    for command, files, words in cases:
        report, _ = await machine.build(command, output_artifacts=[Files(name="app", files=files)])
        assert (report.starts, words in report.summary, len(report.summary) <= 2000) == (1, True, True)


async def test_junit_reports_are_shown_also_if_the_build_fails(machine: Machine) -> None:
    await machine.push({"out/a.xml": JUNIT, "out/b.xml": "<!DOCTYPE a><testsuite/>", "out/c.xml": "<html/>"})
    report, _ = await machine.build("ln -s /etc/passwd out/d.xml; exit 1", reports=["out/*.xml"])
    assert report.summary.endswith("; tests: 1 passed, 1 failed (a.bad), 1 skipped, not all reports were read")
    tests = logs.tests_of(machine.harness.process, report.run)
    assert tests is not None
    assert [(each.name, each.message, each.details) for each in tests.failures] == [("a.bad", "1 != 2", "line 3")]
    assert [each.split(": ")[1] for each in tests.problems] == [
        "it has a DOCTYPE",
        "expected <testsuites> or <testsuite>, found <html>",
        "it is a link",
    ]
    report, _ = await machine.build("true", reports=["none.xml"])
    assert "== reports: no file matches none.xml\n" in await machine.log(report.run)
    assert (report.status, logs.tests_of(machine.harness.process, report.run)) == ("Succeeded", None)


async def test_a_cache_reaches_other_refs_only_from_the_default_branch(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def seen(name: str, then: str = "true", **settings: Any) -> str:
        command = f"mkdir -p ~/.c d/e; echo {name} | tee -a ~/.c/seen >>d/e/seen; cmp ~/.c/seen d/e/seen; cat d/e/seen"
        return "".join((await machine.build(command, then, cache=["~/.c", "d/e/**/*"], **settings))[1].split())

    on_main = machine.commit
    await machine.push({"new": "1"}, "dev")
    assert await seen("a", ref="refs/heads/dev") == "a"
    assert await seen("b", pull_request="1") == "b", "a pull request from the default branch"
    assert await seen("c") == "c", "the commit of another branch, started by hand as the default branch"
    assert await seen("d", commit=on_main) == "d"
    assert await seen("e", "false", commit=on_main) == "de"
    assert await seen("f", ref="refs/heads/dev") == "af"
    assert await seen("g", pull_request="2") == "dg"
    assert await seen("h", commit=on_main) == "dh"
    monkeypatch.setattr(cache, "BYTES_MAX", 1)
    assert (await seen("i", commit=on_main), await seen("j", commit=on_main)) == ("dhi", "dhj")
    monkeypatch.undo()
    monkeypatch.setattr(cache, "ALL_MAX", 1)
    assert (await seen("k", commit=on_main), await seen("l", ref="refs/heads/dev")) == ("dhk", "dhkl")


async def test_submodules_need_the_permission_to_pull(machine: Machine) -> None:
    repositories, git = GitRepositories(machine.harness.data_dir), machine.git
    library = await git.working_copy("lib", str(await repositories.create("lib")))
    await git("push", "--quiet", "origin", "main", cwd=library)
    await git("clone", "--quiet", str(library), "lib", cwd=machine.folder)
    await machine.push({".gitmodules": '[submodule "lib"]\npath = lib\nurl = ../lib\n'})
    command = "cat lib/README.md; git -C lib rev-list --count HEAD"
    report, _ = await machine.build(command)
    assert "the submodules lib are empty; set `submodules: true`" in report.log_tail
    await machine.allow("codecommit:GitPull", Resource="arn:aws:codecommit:*:*:other")
    report, _ = await machine.build(command, submodules=True, actor="user:ann", role_arn=ROLE)
    assert "do not allow codecommit:GitPull on arn:aws:codecommit:local:000000000000:lib" in report.summary
    await catalog.STORE.write(
        machine.harness.process, ("repository", repositories.id_of("lib"), {"tags": {"team": "b"}})
    )
    await machine.allow("codecommit:GitPull", Condition={"StringNotEquals": {"aws:ResourceTag/team": "b"}})
    report, _ = await machine.build(command, submodules=True, actor="user:ann", role_arn=ROLE)
    assert "do not allow codecommit:GitPull" in report.summary, "policies see the repository's tags"
    assert (await machine.build(command, submodules=True))[1] == "# lib\n1"


async def test_a_build_has_the_content_of_lfs_files(machine: Machine) -> None:
    async def content() -> AsyncIterator[bytes]:
        yield b"large"

    repositories, oid = GitRepositories(machine.harness.data_dir), hashlib.sha256(b"large").hexdigest()
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize 5\n"
    await machine.push({"a.bin": pointer, ".gitattributes": "*.bin filter=lfs\n"})
    assert "lacks the LFS object" in (await machine.build("cat a.bin"))[0].summary
    await repositories.lfs.put(repositories.path("web"), oid, 5, content())
    assert (await machine.build("cat a.bin"))[1] == "large"


@pytest.mark.needs("bwrap")
async def test_a_command_that_hangs_is_asked_to_end_and_ended_with_all_that_it_started(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test decides when the time is over, so that a slow machine changes nothing."""
    clock, over = machine.harness.clock, asyncio.Event()
    sleep = clock.sleep
    monkeypatch.setattr(type(clock), "sleep", lambda _, seconds: over.wait() if seconds == 777 else sleep(seconds))
    command = 'trap "echo in order; exit 1" TERM; setsid sleep 600 & touch begun; wait'
    work = await machine.start(machine.work(command, timeout_s=777))
    await machine.waiting(work)
    over.set()
    report = await machine.result(work)
    assert report.summary.endswith("was stopped: the build took more than timeout_s: 777")
    assert (report.error_code, processes.marked(work.run)) == ("TimeLimitExceeded", [])
    assert "\nin order\n" in report.log_tail

    over.clear()
    monkeypatch.setattr(artifacts, "BYTES_MAX", 1 << 40)
    work = await machine.start(machine.work("mkdir dist; truncate -s 8G dist/a", outputs=("app",), timeout_s=777))
    await eventually((folders.of_run(machine.harness.data_dir, work.run) / "artifact.tar.gz").exists, "it packs")
    over.set()
    assert (await machine.result(work)).summary == "packing app was stopped: the build took more than timeout_s: 777"


def ended(work: Work, status: str) -> PipelineProgressed:
    where: dict[str, Any] = {"pipeline": work.pipeline, "execution": work.execution, "stage": "build"}
    return PipelineProgressed(**where, action="build", run=work.run, status=status, reason="", origin=None, at_ms=0)


@pytest.mark.needs("bwrap")
async def test_a_build_that_is_stopped_leaves_nothing_behind(machine: Machine) -> None:
    work = await machine.start(machine.work(WAIT))
    folder = await machine.waiting(work)
    late = machine.work("echo ran", started_at_ms=work.started_at_ms - 60_000)
    await machine.harness.publish(ended(work, "Abandoned"), ended(late, "Failed"))
    await machine.start(late)
    await machine.harness.until_idle()
    assert (processes.marked(work.run), folder.exists()) == ([], False)
    assert (await machine.log(work.run)).endswith("== the build was stopped\n")
    assert {each.status for each in await machine.reports(work)} <= {"InProgress"}
    assert (await machine.reports(late), await machine.log(late.run)) == ([], "")


async def test_a_repeated_request_gets_the_stored_result(machine: Machine) -> None:
    work = await machine.start(machine.work("echo ran; mkdir dist; date +%N >dist/a", outputs=("app",)))
    first = await machine.result(work)
    await machine.start(work)
    await machine.harness.until_idle()
    assert [each for each in await machine.reports(work) if each.status != "InProgress"] == [first, first]
    assert (first.starts, (await machine.log(work.run)).count("\nran\n")) == (1, 1)


async def test_a_stuck_builder_fails_its_build(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "AROUND_BUILD_S", -0.9)
    work = machine.work("true", timeout_s=1)
    folder = folders.of_run(machine.harness.data_dir, work.run)
    os.makedirs(folder)
    async with FileLock(folder / folders.LOCK).held(machine.harness.clock):
        report = await machine.result(await machine.start(work))
    assert report.summary.startswith("internal error of the builder: the build did not end within")


def test_old_builds_are_deleted_unless_they_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for age in range(5):
        folder = folders.of_run(tmp_path, str(age))
        folder.mkdir(parents=True)
        for name in (folders.LOG, folders.LOCK):
            (folder / name).write_text("ten bytes.")
        os.utime(folder, (0, 100 - age))
    running = FileLock(folder / folders.LOCK)
    running.acquire()
    for limit, value, left in (("KEPT_S", 2, "0124"), ("KEPT_BYTES_MAX", 25, "014"), ("KEPT_MAX", 1, "04")):
        monkeypatch.setattr(folders, limit, value)
        folders.prune(tmp_path, 100)
        assert "".join(sorted(os.listdir(folder.parent))) == left
    running.release()


@contextlib.asynccontextmanager
async def builder(data_dir: Path, *options: str) -> AsyncIterator[None]:
    """Runs the function in a process of its own, and kills that at the end."""
    module = "tests.functions.pipeline.build.machine"
    child = await asyncio.create_subprocess_exec(sys.executable, "-m", module, str(data_dir), *options, cwd=ROOT)
    try:
        yield
    finally:
        child.kill()
        await child.wait()


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("bare",)])
async def test_a_build_whose_builder_was_killed_is_shown_as_run_twice(tmp_path: Path, options: tuple[str, ...]) -> None:
    async with started(tmp_path, builds=False) as machine:
        data_dir, work = machine.harness.data_dir, machine.work(f"echo ran; {WAIT}")
        try:
            async with builder(data_dir, *options):
                folder = await machine.waiting(await machine.start(work))
                orphans = processes.marked(work.run)
                await eventually(lambda: machine.reports(work), "its output was read")
            if options:
                assert processes.marked(work.run), "the test's premise: kill -9 leaves the command behind"
            else:
                await eventually(lambda: not processes.marked(work.run), "it ends with its builder")
            (folder / "begun").unlink()
            async with builder(data_dir, *options):
                await machine.waiting(work)
                assert not any(map(leftovers.lives, orphans))
                assert (await machine.reports(work))[-1].starts == 2
                (folder / "go").touch()
                report = await machine.result(work)
        finally:
            processes.end_marked(work.run)
        assert (report.status, report.starts) == ("Succeeded", 2)
        before, _, after = (await machine.log(work.run)).partition("== start 2 of this build")
        assert (before.count("\nran\n"), after.count("\nran\n")) == (1, 1)
