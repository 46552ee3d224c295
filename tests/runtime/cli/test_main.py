"""The command line in general: help, exit codes, errors and output."""

from __future__ import annotations

import asyncio
import io
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from rich.console import Group
from rich.table import Column, Table
from tests.runtime.cli.commands import Sixfold, until
from tests.support import commandline, disks

from sixfold import bus, capability
from sixfold.cli import base, main, output
from sixfold.files import system_file

OURS = sorted(name for name, verb in main.VERBS.items() if verb.reference.startswith("sixfold.cli."))
SLOW = {
    "aiokafka": "the client of Kafka",
    "apsw": "SQLite, for the process that owns the embedded bus",
    "avro": "comparison of schemas",
    "botocore": "AWS's models, for the gateway",
    "cronsim": "cron expressions",
    "cryptography": "encryption",
    "dulwich": "Git repositories",
    "fastavro": "encoding of events",
    "httpx": "requests to the gateway",
    "pygments": "tracebacks in colours",
    "sixfold.sigv4": "signatures of requests to the gateway",
    "sixfold.state.windows": "windows of functions",
    "sixfold.worker.worker": "runs functions",
    "starlette": "the gateway's framework",
    "yaml": "pipelines and AppSpec files",
}
"""Modules that take long to import, each with its use."""


def imports(*words: str) -> tuple[str, set[str]]:
    """The output of a command in a process of its own, and the modules that it imported."""
    program = (
        "import sys\n"
        "from sixfold.cli.main import main\n"
        f"try: main({[*words]})\n"
        "finally: sys.stderr.write(' '.join(sys.modules))\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout, set(done.stderr.split())


def test_the_help_lists_all_commands_without_importing_them() -> None:
    said, modules = imports("--help")
    commands = {name for name in modules if re.match(r"sixfold\.cli\.|sixfold_functions\..*\.cli", name)}
    assert commands <= {"sixfold.cli.main"}
    assert modules & {*SLOW, "structlog", "uvicorn"} <= {"pygments"}
    for verb in (*OURS, "volume", "git", "pipeline", "deploy", "kms"):
        assert f" {verb} " in said, verb


@pytest.mark.parametrize(
    ("command", "used"),
    [
        ("topics list", set()),
        ("functions", set()),
        ("deploy list", {"fastavro"}),
        ("kms status", {"fastavro", "cryptography"}),
        ("up --dry-run", set()),
    ],
)
async def test_a_command_imports_only_what_it_uses(sixfold: Sixfold, command: str, used: set[str]) -> None:
    functions = capability.installed().declared
    async with bus.open_bus(data_dir=sixfold.data_dir) as opened:
        await opened.create_topics(capability.installed().topics)
        system_file.write(
            sixfold.data_dir,
            system_file.System(pid=os.getpid(), bus_url="embedded:", gateway_url="", functions=functions),
        )
        words = ["--data-dir", str(sixfold.data_dir), *command.split()]
        _, modules = await asyncio.to_thread(imports, *words)
    assert modules & {*SLOW} <= used


@pytest.mark.parametrize(
    ("words", "built"),
    [
        ("deploy list", {"list"}),
        ("kms rotate-root --help", {"rotate-root"}),
        ("topics lis", {"list", "create", "plan", "apply"}),
    ],
)
def test_a_group_builds_only_the_command_that_is_called(words: str, built: set[str]) -> None:
    root = commandline.root()
    _, group, _ = root.resolve_command(root.make_context("sixfold", words.split()), words.split())
    assert set(group.commands) == built


def test_a_system_that_was_killed_says_nothing_of_functions(sixfold: Sixfold) -> None:
    """Its file stays behind. `functions` then lists what is installed."""
    with subprocess.Popen(["true"]) as ended:
        pass
    sixfold.data_dir.mkdir()
    old = msgspec.structs.replace(capability.installed().declared[0], name="of-yesterday")
    recorded = system_file.System(pid=ended.pid, bus_url="embedded:", gateway_url="", functions=(old,))
    system_file.write(sixfold.data_dir, recorded)
    names = {each["name"] for each in sixfold.json("functions")}
    assert "of-yesterday" not in names
    assert "pipeline.source" in names


@pytest.mark.parametrize("words", ["--app {} up --dry-run", "up --dry-run --app {}", "up --dry-run --app={}"])
def test_functions_of_users_get_all_of_structlog(words: str, tmp_path: Path) -> None:
    _, modules = imports("--data-dir", str(tmp_path), *words.format("sixfold_functions.git.triggers").split())
    assert "rich.traceback" in modules


def test_the_fork_server_holds_no_library_that_its_capabilities_rarely_use() -> None:
    program = (
        "import gc, sys; from sixfold.supervisor import forkserver, spawn\n"
        "forkserver.preload(['git', 'pipeline'], spawn.GATEWAY); print(gc.isenabled(), *sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    collects, *modules = done.stdout.split()
    assert (collects, done.stderr) == ("True", "")
    assert not {"httpcore", "httpx", "joserfc"} & {*modules}


def test_a_worker_starts_without_the_library_that_compares_schemas() -> None:
    """It takes a tenth of a second to import."""
    program = "import sys, sixfold.worker.runner, sixfold.capability as c; assert c.installed().registry.classes"
    done = subprocess.run([sys.executable, "-c", f"{program}; assert 'avro' not in sys.modules"], check=False)
    assert done.returncode == 0


WRONG = [
    ("statsu", "status"),
    ("status --nope", "No such option"),
    ("--bus http://x topics", "kafka://HOST:PORT"),
    ("status", "sixfold up"),
    ("down", "sixfold up"),
    ("start x", "sixfold up"),
    ("stop x", "sixfold up"),
    ("top --once", "sixfold up"),
    ("logs", "there are no logs in "),
    ("up --dry-run --only git,pipelin", "deploy, git, iam"),
    ("run volume.storag", "volume.storage"),
    ("run --all pipeline.source", "omit the names"),
    ("run /no/such.py", "does not exist"),
    ("run volume.storage --zone a", "--copy"),
    ("run volume.storage --copy", "needs a value"),
    ("run volume.storage --copy --zone", "needs a value"),
    ("run volume.storage pipeline.source", "must run alone"),
    ("run volume.writer --workers 2", "must run alone"),
    ("run pipeline.source --copy a1", "unknown option --copy"),
    ("run --reload pipeline.source", "pipeline.source is installed"),
    ("run --lambda APP:accept", "needs --topic"),
    ("run --lambda APP --topic orders", "MODULE:HANDLER"),
    ("dlq drop accept", "or --all"),
    ("publish", "expected an event type or --topic"),
    ("publish git.pushd --data {}", "git.pushed"),
    ("publish git.pushed", "event sample git.pushed"),
    ("publish git.pushed --data {", "--data: not valid JSON"),
    ("publish git.pushed --data {} --file -", "--data"),
    ("publish git.pushed --file - --count 2", "--count"),
    ("publish git.pushed --file /no/such", "cannot read"),
    ("publish git.pushed --key x --data {}", "an event's key is one of its fields"),
    ("publish git.pushed --topic orders --data x", "expected an event type or --topic"),
    ("publish --topic orders", "expected --data DATA or --file FILE"),
    ("publish --topic orders --delete", "--delete needs --key"),
    ("publish --topic orders --data x --header tenant", "expected NAME=VALUE"),
    ("event sample git.pushd", "git.pushed"),
    ("invoke pipeline.sorce --event -", "pipeline.source"),
    ("invoke accept", "--event"),
    ("invoke accept --event -", "not valid JSON"),
    ("invoke accept --event /no/such", "cannot read"),
    ("invoke accept --event - --count 2", "--count needs --from"),
    ("invoke accept --event - --from order.placed:0:0", "either --event"),
    ("invoke accept --from order.placed", "TOPIC:PARTITION:OFFSET"),
    ("record --out /no/such", "either a function or --topic"),
    ("record accept --out /no/such", "none of the function's topics exists"),
    ("replay /no/such accept", "cannot read"),
    ("replay /dev/null accept", "not a capture of version 1"),
    ("replay /dev/null accept --update", "--update needs --expect"),
    ("shadow accept --against accept", "is not a new version"),
    ("shadow APP:accept --against accept --id 'a b'", "expected up to 64 letters"),
    ("shadow APP:accept --against accept --seconds 5", "start it first"),
    ("schema register --registry http://127.0.0.1:9", "schema freeze"),
    ("schema diff order.plaecd", "order.placed"),
    ("schema diff order.placed", "not frozen"),
    ("schema diff order.placed@9 order.placed", "cannot read"),
    ("schema diff order.placed@new order.placed", "order.placed@1"),
    ("schema diff APP order.placed", "not JSON"),
    ("schema diff registry:x order.placed", "SIXFOLD_REGISTRY_URL"),
    ("kafka-acls pipeline.sorce", "did you mean"),
    ("kafka-acls --principal-template {function}", "User:"),
    ("asyncapi --check /no/such", "cannot read"),
    ("asyncapi --check APP", "neither YAML nor JSON"),
]


@pytest.mark.parametrize(("line", "said"), WRONG, ids=[line for line, _ in WRONG])
def test_a_command_that_cannot_work_says_why_and_what_to_do(sixfold: Sixfold, line: str, said: str) -> None:
    """APP is the file of an application."""
    words = shlex.split(line.replace("APP", str(sixfold.app)))
    assert said in sixfold.bad("--app", str(sixfold.app), *words, code=2)


def test_the_version_is_shown(sixfold: Sixfold) -> None:
    assert sixfold.good("--version").startswith("sixfold 0.")


def test_the_traceback_of_an_internal_error_is_in_a_file(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> None:
        raise ZeroDivisionError("oops")

    monkeypatch.setattr(base, "resolved", broken)
    with pytest.raises(SystemExit) as end:
        main.main(["--data-dir", str(sixfold.data_dir), "topics"])
    assert end.value.code == 1
    text = (sixfold.data_dir / "logs" / "command-line.log").read_text()
    assert "ZeroDivisionError: oops" in text
    assert "Traceback" in text


def test_an_interrupt_has_exit_code_130(sixfold: Sixfold) -> None:
    sixfold.good("publish", "git.pushed", "--data", sixfold.good("event", "sample", "git.pushed"))
    with sixfold.start("tail", "git.pushed", "--follow") as tail:
        until(tail, "git.pushed")
        tail.send_signal(signal.SIGINT)
        rest, _ = tail.communicate(timeout=20)
    assert tail.returncode == 130
    assert "Traceback" not in rest


@pytest.mark.parametrize("module", ["sixfold.cli.topics", "uvloop"])
@pytest.mark.parametrize("form", ["-m", "script"])
def test_an_interrupt_during_an_import_shows_no_traceback(tmp_path: Path, form: str, module: str) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import os, signal, sys\n"
        "class Interrupting:\n"
        "    def find_spec(self, name, path=None, target=None):\n"
        f"        if name == {module!r}: os.kill(os.getpid(), signal.SIGINT)\n"
        "sys.meta_path.insert(0, Interrupting())\n"
    )
    script = tmp_path / "bin" / "sixfold"
    script.parent.mkdir()
    script.write_text("from sixfold.cli.main import main\nmain()\n")  # as installers write it
    words = ["-m", "sixfold"] if form == "-m" else [str(script)]
    done = subprocess.run(
        [sys.executable, *words, "--data-dir", str(tmp_path / "data"), "tail", "git.pushed"],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


def test_a_closed_pipe_ends_a_command_without_an_error(sixfold: Sixfold) -> None:
    sixfold.good("publish", "git.pushed", "--count", "5000", "--data", sixfold.good("event", "sample", "git.pushed"))
    for form in ([], ["--json"]):
        command = [*sixfold.command, "tail", "git.pushed", *form]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=sixfold.environment) as tail:
            assert tail.stdout is not None
            assert tail.stderr is not None
            tail.stdout.read(10)
            tail.stdout.close()
            assert tail.stderr.read() == b""
            assert tail.wait(timeout=30) == 141


def test_an_option_has_priority_over_its_variable(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    other = sixfold.data_dir.with_name("from-environment")
    monkeypatch.setenv("SIXFOLD_DATA_DIR", str(other))
    sixfold.good("topics")
    assert ((sixfold.data_dir / "bus").is_dir(), other.exists()) == (True, False)
    with pytest.raises(SystemExit):
        main.main(["topics"])
    assert (other / "bus").is_dir()


def test_functions_are_found_by_file_module_and_attribute(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(sixfold.app.parent)
    for reference in (str(sixfold.app), f"{sixfold.app}:accept", "orders:accept", "orders.py"):
        assert [function.name for function in base.functions_in(reference)] == ["accept"]
    for reference, said in [
        ("nope.py", "does not exist"),
        ("nope:x", "cannot import nope"),
        ("orders:nope", "its functions are: accept$"),
        ("orders:OrderPlaced", "expected a Function"),
        ("json", "no function"),
    ]:
        with pytest.raises(base.AppReferenceError, match=said):
            base.functions_in(reference)
    broken = sixfold.app.parent / "broken.py"
    for source, said in [
        ("\n\n1 / 0\n", r"broken\.py:3"),
        ("import json\njson.loads('{')\n", r"broken\.py:2"),
        ("from sixfold import function\n\n\n@function()\ndef take(event, ctx): ...\n", r"on= is empty.*broken\.py:4"),
        ("def\n", r"SyntaxError: .*\(broken\.py, line 1\)$"),
    ]:
        broken.write_text(source)
        with pytest.raises(base.AppReferenceError, match=said):
            base.functions_in(str(broken))


LONG = "arn:aws:kms:local:000000000000:key/21f4e838-86d1-4d03-a16c-df3608b63ec0"


def test_lists_show_complete_names(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = "a-topic-with-a-name-that-is-rather-long.and-goes-on"
    sixfold.make(bus.TopicSpec(name=topic))
    monkeypatch.setenv("COLUMNS", "80")
    functions = (sixfold.spawn("functions")).stdout
    for function in capability.installed().functions.values():
        for name in (function.name, *(cls.__event__.type for cls in (*function.on, *function.emits))):
            assert name in functions, name
    assert topic in (sixfold.spawn("topics")).stdout


def test_output_to_a_file_is_not_wrapped(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    output.show({}, as_json=False, render=lambda: f"key: {LONG} {LONG}")
    table = Table("key", "also")
    table.add_row(LONG, LONG)
    output.show({}, as_json=False, render=lambda: table)
    printed = capsys.readouterr().out
    assert printed.splitlines()[0] == f"key: {LONG} {LONG}"
    assert printed.count(LONG) == 4


@pytest.mark.parametrize("below", [None, "a line above"])
def test_a_narrow_terminal_wraps_text_and_loses_none(
    below: str | None, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    monkeypatch.setattr(output.console, "_width", 60)
    table = Table("key", "also")
    table.add_row(LONG, "x" * 60)
    output.show({}, as_json=False, render=lambda: Group(below, table) if below else table)
    printed = capsys.readouterr().out
    assert "…" not in printed
    cells = [line.split("│")[1].strip() for line in printed.splitlines() if line.startswith("│")]
    assert "".join(cells) == LONG


@pytest.mark.parametrize(
    ("cells", "rows"),
    [
        ([], 0),
        (["", "a b", "表", ""], 1),
        (["x" * 49, "y"], 1),
        (["x" * 50, "y"], 2),
        (["a\nb", "c"], 2),
        (["[bold]a", "b"], 2),
    ],
)
def test_a_table_with_merged_rows_looks_the_same(
    cells: list[str], rows: int, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    monkeypatch.setattr(output.console, "_width", 60)
    table = Table(Column("rank", justify="right", no_wrap=True), "text")
    for number, cell in enumerate(cells):
        table.add_row(str(number), cell)
    merged = output.merge_rows(table)
    assert merged.row_count == rows
    output.draw(table)
    expected = capsys.readouterr().out
    output.draw(merged)
    assert capsys.readouterr().out == expected


class Sips(io.RawIOBase):
    """Accepts seven bytes at a time, like a pipe with a slow reader."""

    def __init__(self) -> None:
        self.taken = b""

    def writable(self) -> bool:
        return True

    def write(self, data: object) -> int:
        part = bytes(data)[:7]  # type: ignore[call-overload]
        self.taken += part
        return len(part)


def test_a_partly_written_text_is_completed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The system may accept fewer bytes than were written."""
    raw = Sips()
    unbuffered = io.TextIOWrapper(cast("Any", raw), encoding="utf-8", write_through=True)
    monkeypatch.setattr(sys, "stdout", unbuffered)
    monkeypatch.setattr(sys, "__stdout__", unbuffered)
    sys.stdout.write("lost after seven\n")
    assert raw.taken == b"lost af"
    main.buffer_streams()
    buffered = sys.stdout
    main.buffer_streams()
    assert sys.stdout is buffered
    sys.stdout.write("all of this arrives, at the end of its line\n")
    assert raw.taken.endswith(b"all of this arrives, at the end of its line\n")


VERBS = ["topics", "run pipeline.source", "up --port 0 --detach"]


@pytest.mark.parametrize("verb", VERBS)
def test_an_unusable_data_folder_is_one_error_line(sixfold: Sixfold, tmp_path: Path, verb: str) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "circle").symlink_to(tmp_path / "circle")
    others = [str(tmp_path / name) for name in ("file", "file/below", "x" * 300, "circle/below")]
    for folder in ["/proc/nope", *(others if verb == "topics" else [])]:
        [line] = sixfold.bad("--data-dir", folder, *verb.split(), code=1).splitlines()
        assert line.startswith("error: "), folder
        assert folder.removesuffix("/below") in line


def test_an_unusable_path_is_named(sixfold: Sixfold) -> None:
    said = sixfold.bad("--app", str(sixfold.app), "schema", "freeze", "--folder", "/proc/nope", code=1)
    assert said.startswith("error: /proc/nope: ")
    assert len(said.splitlines()) == 1


def test_a_read_only_disk_is_reported(sixfold: Sixfold, tmp_path: Path) -> None:
    with disks.small(tmp_path / "small", size="1m") as folder:
        subprocess.run(["mount", "-o", "remount,ro", str(folder)], check=True)
        said = sixfold.bad("--data-dir", str(folder / "data"), "topics", code=1)
    assert "Read-only file system" in said


@pytest.mark.parametrize("verb", VERBS)
def test_a_full_disk_is_one_error_line(sixfold: Sixfold, tmp_path: Path, verb: str) -> None:
    with disks.small(tmp_path / "small", size="1m") as folder:
        disks.fill(folder / "ballast")
        done = sixfold.run("--data-dir", str(folder / "data"), *verb.split())
    assert done.returncode == 1
    assert "free space" in done.stderr or "No space left on device" in done.stderr
    assert len([line for line in done.stderr.splitlines() if line.startswith("error")]) == 1
    for word in ("Traceback", "Internal error"):
        assert word not in done.stderr


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_a_failed_write_to_standard_output_is_reported(sixfold: Sixfold, unbuffered: str) -> None:
    environ = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    for form in ([], ["--json"]):
        with Path("/dev/full").open("wb") as full:
            command = [*sixfold.command, "functions", *form]
            done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, env=environ, check=False)
        assert done.returncode == 1
        assert "No space left on device" in done.stderr
        assert "Traceback" not in done.stderr


def test_a_failed_service_is_one_error_line(sixfold: Sixfold) -> None:
    done = sixfold.run("run", "gateway", "--port", "x")
    assert done.returncode == 2
    assert "expected a number, found 'x'" in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr
    assert "failed" not in done.stderr
