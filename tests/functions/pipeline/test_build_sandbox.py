"""What a build can see and leave behind: real commands in a real sandbox, as root and as an ordinary user."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.conftest import missing
from tests.functions.pipeline import world as worlds
from tests.functions.pipeline.world import World, yaml
from tests.support import leftovers, users
from tests.support.waiting import eventually

from sixfold.files import credentials
from sixfold.testing import Harness
from sixfold_events.types.pipeline import ActionFailed, ActionSucceeded
from sixfold_functions import sandbox
from sixfold_functions.pipeline import build_process, build_user, builder

SECRET = "the-secret-of-the-operator"


@pytest.fixture
def data_dir(user: str) -> Iterator[Path]:
    """Of `user`, with the operator's credential, two repositories and a build's folders."""
    with tempfile.TemporaryDirectory(prefix="sixfold-builds-") as name:
        folder = Path(name)
        for each in ("git/own.git", "git/other.git", "pipeline/1/work", "pipeline/1/home", "pipeline/1/tmp"):
            (folder / each).mkdir(parents=True)
        credentials.bootstrap(folder)
        users.give(folder, user)
        yield folder


def run_as(user: str, data_dir: Path, script: str) -> str:
    """What `script` prints in a sandbox that a process of `user` made."""

    def run() -> str:
        sandbox.missing.cache_clear()
        folder = data_dir / "pipeline" / "1"
        wrapper = build_process.sandbox_of(data_dir, data_dir / "git" / "own.git", folder / "work", folder / "home")
        assert wrapper, sandbox.missing()
        done = subprocess.run(
            [*wrapper, "/bin/sh", "-c", script], cwd=folder / "work", stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        return done.stdout.decode()

    return users.run_as(user, run)


def test_a_build_sees_its_own_files_and_no_others(user: str, data_dir: Path) -> None:
    seen = run_as(user, data_dir, f"find {data_dir}")
    found = {line.removeprefix(f"{data_dir}/") for line in seen.splitlines() if line.startswith(f"{data_dir}/")}
    found = {each for each in found if not each.startswith("pipeline/1/tmp/")}  # mount points of what lies in /tmp
    own = ("git/own.git", "pipeline/1/home", "pipeline/1/tmp", "pipeline/1/work")
    assert found == {*own, "git", "pipeline", "pipeline/1"}
    assert "Permission denied" in run_as(user, data_dir, "cat /etc/shadow")


def test_a_build_writes_to_its_own_folders_only(user: str, data_dir: Path) -> None:
    home = data_dir / "pipeline" / "1" / "home"
    assert run_as(user, data_dir, f"touch made /tmp/made {home}/made") == ""
    assert all(path.exists() for path in (home / "made", home.parent / "tmp" / "made", home.parent / "work" / "made"))
    for place in (data_dir / "git" / "own.git", data_dir, Path("/usr"), Path("/etc"), Path("/")):
        assert "touch: cannot touch" in run_as(user, data_dir, f"touch {place}/made")


def test_a_build_sees_no_process_from_outside(user: str, data_dir: Path) -> None:
    assert run_as(user, data_dir, "ls -d /proc/[0-9]* | wc -l; test -e /proc/$PPID && echo $PPID").split()[1] == "1"
    assert int(run_as(user, data_dir, "ls -d /proc/[0-9]* | wc -l")) < 6


def push_as(user: str, data_dir: Path, *commands: str) -> str:
    """What the commands of a pushed pipeline print, where the functions are a process of `user`."""
    with tempfile.TemporaryDirectory() as first:
        asyncio.run(_push(Path(first), "true"))  # imports what `user` may not be able to read
    return users.run_as(user, lambda: asyncio.run(_push(data_dir, *commands)))


async def _push(data_dir: Path, *commands: str) -> str:
    async with worlds.harness(data_dir) as harness:
        world = await worlds.world(data_dir, harness)
        await world.run(yaml(*commands, "exit 1"))
        (failed,) = await harness.emitted(ActionFailed)
        return failed.log_tail


def test_no_pushed_command_reads_a_secret_of_the_system(user: str, data_dir: Path) -> None:
    token = data_dir / "credentials" / "bootstrap.token"
    shown = push_as(user, data_dir, f"cat {token} || true", "echo it ran")
    assert "\nit ran\n" in shown
    assert credentials.token(token) not in shown


def test_nothing_outlives_its_build_wherever_it_went(user: str, data_dir: Path) -> None:
    daemon = 'env -i setsid sh -c "touch begun; exec tail -f $PWD/pipeline.yaml" >/dev/null 2>&1 &'
    shown = push_as(user, data_dir, f"{daemon} while [ ! -e begun ]; do sleep 0.01; done", "echo it ran")
    try:
        assert "\nit ran\n" in shown
        asyncio.run(leftovers.none_left(data_dir, deadline_s=5))
    finally:
        for pid in leftovers.processes_of(data_dir):
            os.kill(pid, signal.SIGKILL)


async def test_no_link_leads_a_later_command_or_the_artifact_out(harness: Harness, world: World) -> None:
    outside = harness.data_dir / "outside"
    outside.mkdir()
    (outside / "secret").write_text(SECRET)
    link = f'for each in "$TMPDIR" "$HOME/tmp"; do rm -rf "$each" || true; ln -s {outside} "$each" || true; done'
    await world.run(
        yaml(
            link,
            f'ln -s {outside}/made "$HOME/artifact.tar.gz"',
            "cat /tmp/secret || true; mkdir dist; echo 1 > dist/a",
        )
    )
    (done,) = await harness.emitted(ActionSucceeded)
    assert SECRET not in (builder.action_folder(harness.data_dir, done.action_execution) / "log").read_text()
    assert [path.name for path in outside.iterdir()] == ["secret"]


async def test_a_program_that_the_sandbox_lacks_can_be_named(
    harness: Harness, world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that lies in a home, say; the failure says how. What a version manager has beside its `shims` is there."""
    programs = {"elsewhere/tool": "#!/bin/sh\necho it runs\n", "manager/versions/tool2": "#!/bin/sh\necho it runs\n"}
    programs["manager/shims/tool2"] = f'#!/bin/sh\nexec "{tmp_path}/manager/versions/tool2"\n'
    for name, text in programs.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/manager/shims{os.pathsep}{os.environ['PATH']}")
    await world.run(yaml(f"tool2 && {tmp_path}/elsewhere/tool"))
    (failed,) = await harness.emitted(ActionFailed)
    assert failed.reason.endswith("name its folder in SIXFOLD_SANDBOX_TOOLS")
    assert "\nit runs\n" in failed.log_tail
    monkeypatch.setenv("SIXFOLD_SANDBOX_TOOLS", str(tmp_path / "elsewhere"))
    await world.run(yaml(f"{tmp_path}/elsewhere/tool", "mkdir dist; echo 1 > dist/a"))
    assert await harness.emitted(ActionSucceeded)


async def test_a_build_finds_the_sixfold_that_runs_it(
    harness: Harness, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also one that was installed from a clone, as here, into an environment that is not activated."""
    monkeypatch.setenv("PATH", os.defpath)
    await world.run(yaml("sixfold --version", "mkdir dist; echo 1 > dist/a"))
    assert await harness.emitted(ActionSucceeded), await harness.emitted(ActionFailed)


async def test_each_build_of_root_has_its_user(harness: Harness, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    if os.geteuid() != 0:
        missing("only root can give builds users of their own")
    monkeypatch.setattr(sandbox, "missing", lambda: "there is no bubblewrap")
    (harness.data_dir / "secret").write_text(SECRET)
    left = "env -i setsid tail -f $HOME/left >/dev/null 2>&1 &"
    await world.run(
        yaml(
            f"touch $HOME/left $TMPDIR/made; {left}",
            f"cat {harness.data_dir}/secret || true; ls {harness.data_dir}/git || true; id -u; git log --oneline | wc -l",
            "mkdir dist; pwd > dist/place",
        ),
        pusher="user:ann",
    )
    (done,) = await harness.emitted(ActionSucceeded)
    log = (builder.action_folder(harness.data_dir, done.action_execution) / "log").read_text()
    assert SECRET not in log
    assert log.count("Permission denied") == 2
    uid = next(int(line) for line in log.splitlines() if line.isdigit())
    assert uid in build_user.UIDS
    assert not (build_user.FOLDERS / str(uid)).exists()
    # Zombies are init's to collect.
    living = ["pgrep", "--uid", str(uid), "--runstates", "D,R,S"]

    async def is_gone() -> bool:
        return await (await asyncio.create_subprocess_exec(*living, stdout=subprocess.DEVNULL)).wait() == 1

    await eventually(is_gone, "no process of the build's user is left")


async def test_without_a_sandbox_only_operators_pushes_are_built(
    harness: Harness, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandbox, "missing", lambda: "there is no bubblewrap; install it")
    monkeypatch.setattr(build_user, "_is_possible", lambda: False)
    await world.run(yaml("mkdir dist; echo 1 > dist/a"), pusher="user:ann")
    (failed,) = await harness.emitted(ActionFailed)
    assert failed.reason.startswith("this commit was not pushed by an operator; builds run without a sandbox")
    assert failed.reason.endswith("there is no bubblewrap; install it")
    await world.run(yaml("mkdir dist; echo 2 > dist/a"))
    assert await harness.emitted(ActionSucceeded)
