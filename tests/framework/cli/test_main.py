"""The command line in general: help, exit codes, errors and output."""

from __future__ import annotations

import asyncio
import io
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, cast
from unittest import mock

import msgspec
import pytest
from rich.console import Console
from rich.table import Table
from rich.text import Text
from tests.framework.cli.commands import ORDER, ORDERS, Sixfold, read_until
from tests.support import commandline, disks
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import bus, user_code
from sixfold.catalog import load_catalog
from sixfold.cli import base, main, output
from sixfold.files import system_file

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
    "sixfold.network.sigv4": "signatures of requests to the gateway",
    "sixfold.state.windows": "windows of functions",
    "sixfold.worker.worker": "runs functions",
    "starlette": "the gateway's framework",
    "yaml": "pipelines and AppSpec files",
}
"""Modules that take long to import, each with its use."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "used"),
    [
        ("--help", {"pygments"}),
        ("up --help", {"pygments"}),
        ("topics list", set()),
        ("functions list", set()),
        ("deploy list", {"fastavro"}),
        ("kms status", {"fastavro", "cryptography"}),
    ],
)
async def test_a_command_imports_only_what_it_uses(tmp_path: Path, command: str, used: set[str]) -> None:
    program = "import sys, sixfold.cli.main\ntry: sixfold.cli.main.main(sys.argv[1:])\nfinally: print(*sys.modules)"
    args = [sys.executable, "-c", program, "--data-dir", str(tmp_path), *command.split()]
    catalog = load_catalog()
    async with bus.open_bus(data_dir=tmp_path) as event_bus:  # this process stands in for a running system
        await event_bus.create_topics(catalog.topics)
        system = system_file.System(pid=os.getpid(), bus_url="embedded:", gateway_url="", functions=catalog.declared)
        system_file.write(tmp_path, system)
        stdout = await asyncio.to_thread(lambda: subprocess.check_output(args, text=True))
    assert {*stdout.splitlines()[-1].split()} & {*SLOW} <= used


def test_functions_of_a_killed_system_are_not_listed(sixfold: Sixfold) -> None:
    """Its file stays behind. `functions` then lists what is installed."""
    with subprocess.Popen(["true"]) as ended:
        pass
    sixfold.data_dir.mkdir()
    old = msgspec.structs.replace(load_catalog().declared[0], name="of-yesterday")
    recorded = system_file.System(pid=ended.pid, bus_url="embedded:", gateway_url="", functions=(old,))
    system_file.write(sixfold.data_dir, recorded)
    names = {row["name"] for row in sixfold.json("functions", "list")}
    assert "of-yesterday" not in names
    assert "pipeline.source" in names


WRONG = [
    ("statsu", "status"),
    ("status --nope", "No such option"),
    ("--bus http://x topics list", "kafka://HOST:PORT"),
    ("status", "sixfold up"),
    ("down", "sixfold up"),
    ("start x", "sixfold up"),
    ("stop x", "sixfold up"),
    ("top --once", "sixfold up"),
    ("logs", "there are no logs in "),
    ("up --dry-run --only git,pipelin", "deploy, git, iam"),
    ("run volume.storag", "volume.storage"),
    ("run gateway --port x", "'x' is not a valid"),
    ("run --host 0.0.0.0 pipeline.source", "need --port"),
    ("run --port 0 --lambda a.py:b --topic a", "--lambda runs one process"),
    ("generate keda shop", "expected --bus kafka://"),
    ("run --all pipeline.source", "omit the names"),
    ("run /no/such.py", "does not exist"),
    ("run volume.storage --zone a", "--node"),
    ("run volume.storage", "needs the option --node"),
    ("run volume.storage --node", "needs a value"),
    ("run volume.storage --node --zone", "needs a value"),
    ("run volume.storage pipeline.source", "must run alone"),
    ("run volume.writer --workers 2", "must run alone"),
    ("run volume.writer --shared-process", "must run alone"),
    ("run --lambda APP:accept --shared-process", "--lambda runs one process"),
    ("run pipeline.source --node a1", "unknown option --node"),
    ("run --reload pipeline.source", "pipeline.source is installed"),
    ("run --lambda APP:accept", "needs --topic"),
    ("run --lambda APP --topic orders", "MODULE:HANDLER"),
    ("run --lambda APP:accept --workers 2", "start the command several times"),
    ("dlq delete accept", "or --all"),
    ("publish", "expected an event type or --topic"),
    ("publish git.pushd --data {}", "git.pushed"),
    ("publish git.pushed", "events sample git.pushed"),
    ("publish git.pushed --data {", "--data: not valid JSON"),
    ("publish git.pushed --data {} --file -", "--data"),
    ("publish git.pushed --file - --count 2", "--count"),
    ("publish git.pushed --file /no/such", "cannot read"),
    ("publish git.pushed --key x --data {}", "an event's key is one of its fields"),
    ("publish git.pushed --topic orders --data x", "expected an event type or --topic"),
    ("publish --topic orders", "expected --data DATA or --file FILE"),
    ("publish --topic orders --delete", "--delete needs --key"),
    ("publish --topic orders --data x --header tenant", "expected NAME=VALUE"),
    ("events sample git.pushd", "git.pushed"),
    ("invoke pipeline.sorce --event -", "pipeline.source"),
    ("invoke accept", "--event"),
    ("invoke accept --event -", "not valid JSON"),
    ("invoke accept --event /no/such", "cannot read"),
    ("invoke accept --event - --count 2", "--count needs --from"),
    ("invoke accept --event - --from order.placed:0:0", "found 2"),
    ("invoke accept --event - --data {}", "found 2"),
    ("invoke accept --data {", "not valid JSON"),
    ("statsu", "status"),
    ("volume read --follow --node a1", "omit --node"),
    ("generate function nothing", "sixfold topics list"),
    ("run pipeline.source --topic orders", "--topic is only for --lambda"),
    ("run no.such.module", "their file or module"),
    ("tail order.placed", "--follow"),
    ("tail order.placd --follow", "did you mean order.placed"),
    ("invoke accept --from order.placed", "TOPIC:PARTITION:OFFSET"),
    ("record --output /no/such", "either a function or --topic"),
    ("record accept --output /no/such", "none of the function's topics exists"),
    ("replay /no/such accept", "cannot read"),
    ("replay /dev/null accept", "not a capture of version 1"),
    ("replay /dev/null accept --update", "--update needs --expect"),
    ("schemas register --registry http://127.0.0.1:9", "schemas freeze"),
    ("schemas diff order.plaecd", "order.placed"),
    ("schemas diff order.placed", "not frozen"),
    ("schemas diff order.placed@9 order.placed", "cannot read"),
    ("schemas diff order.placed@new order.placed", "order.placed@1"),
    ("schemas diff APP order.placed", "not JSON"),
    ("schemas diff registry:x order.placed", "SIXFOLD_REGISTRY_URL"),
    ("generate acls pipeline.sorce", "did you mean"),
    ("generate acls --principal-template {function}", "User:"),
    ("doctor --upgrade --deep", "without --deep"),
    ("doctor --upgrade", "--data-dir"),
    ("generate asyncapi --check /no/such", "cannot read"),
    ("generate asyncapi --check APP", "neither YAML nor JSON"),
]


@pytest.mark.parametrize(("line", "message"), WRONG, ids=[line for line, _ in WRONG])
def test_a_usage_error_reports_the_reason_and_the_fix(sixfold: Sixfold, line: str, message: str) -> None:
    """APP is the file of an application."""
    args = shlex.split(line.replace("APP", str(sixfold.app)))
    assert message in sixfold.run_failing("--app", str(sixfold.app), *args, code=2)


def test_the_help_lists_the_commands_and_the_version_is_shown(sixfold: Sixfold) -> None:
    assert {*main.COMMANDS, "volume", "git", "pipeline", "deploy", "kms"} <= {
        *sixfold.run_ok("--help").replace(",", "").split()
    }
    assert sixfold.run_ok("--version").startswith("sixfold 0.")


def test_every_command_accepts_the_global_options() -> None:
    global_options = {"--app", "--bus", "--data-dir"}
    assert [command.name for command in commandline.commands() if not global_options <= command.options] == []


@pytest.mark.parametrize("position", range(3))
def test_a_global_option_has_the_same_effect_in_every_position(
    sixfold: Sixfold, app: list[str], position: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It replaces the value of its variable."""

    def insert(*options: str) -> list[str]:
        args = ["topics", "apply", "--dry-run"]
        return [*args[:position], *options, *args[position:]]

    monkeypatch.setenv("SIXFOLD_APP", "missing.py")
    monkeypatch.setenv("SIXFOLD_BUS", "http://variable")
    plan = sixfold.json(*insert(*app, "--bus=embedded:", "--data-dir", str(tmp_path / "other")))
    assert "accept.dlq" in {step["topic"] for step in plan["steps"]}
    assert (tmp_path / "other" / "bus").is_dir()
    assert not sixfold.data_dir.exists()
    assert "http://option" in sixfold.run_failing(*insert(*app, "--bus", "http://option"), code=2)


def test_apps_before_and_after_the_command_add_up(sixfold: Sixfold, app: list[str], tmp_path: Path) -> None:
    other = tmp_path / "refunds.py"
    other.write_text(ORDERS.replace("accept(", "refund(").replace("Order", "Refund"))
    assert [row["name"] for row in sixfold.json(*app, "functions", "list", "--app", str(other))] == ["accept", "refund"]


def test_the_value_of_an_option_is_not_taken_for_a_global_option(sixfold: Sixfold) -> None:
    sixfold.run_ok("topics", "create", "words")
    sixfold.run_ok("publish", "--topic", "words", "--data", "--bus")
    assert sixfold.json("tail", "words")["data"] == "--bus"


@pytest.mark.parametrize(
    "line",
    [
        "publish order.placed --data {}",
        "events sample order.placed",
        "tail order.placed --follow",
        "invoke accept --data {}",
        "dlq list accept",
        "generate acls accept",
        "run accept",
    ],
)
def test_an_unknown_name_without_an_app_mentions_the_option(sixfold: Sixfold, line: str) -> None:
    error = sixfold.run_failing(*line.split(), code=2)
    assert "add --app" in error
    assert "key.replied" not in error


def test_functions_lists_sixfolds_own_only_on_request_or_if_there_are_no_others(
    sixfold: Sixfold, app: list[str]
) -> None:
    installed = [row["name"] for row in sixfold.json("functions", "list")]
    assert "pipeline.source" in installed
    assert [row["name"] for row in sixfold.json(*app, "functions", "list")] == ["accept"]
    assert f"--all also lists the {len(installed)} functions" in sixfold.run_ok(*app, "functions", "list")
    assert [row["name"] for row in sixfold.json(*app, "functions", "list", "--all")] == ["accept", *installed]


def test_invoke_takes_a_module_and_data(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(sixfold.app.parent)
    assert sixfold.json("invoke", "orders", "--data", ORDER)["result"] == "taken"


def test_a_module_is_recognized_without_running_it(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    """An installed function has priority, and a mere directory is no module."""
    monkeypatch.chdir(sixfold.app.parent)
    for name in ("store/__init__.py", "store/steps/stock.py", "pipeline/source.py"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text("1 / 0")
    modules = ["orders", "store", "store.steps.stock"]
    others = ["store.steps", "store.nope", "orders.inner", "check-limit", "pipeline.source", ".", "", "__main__"]
    assert [name for name in (*modules, *others) if user_code.is_module(name, load_catalog())] == modules


@pytest.mark.slow
@pytest.mark.integrity
def test_tail_waits_for_a_declared_topic_and_misses_none_of_its_events(sixfold: Sixfold, app: list[str]) -> None:
    tail = sixfold.start("tail", "order.placed", "--from", "latest", "--count", "1", *app)
    read_until(tail, "waiting for the topic order.placed")
    sixfold.run_ok("publish", "order.placed", "--data", ORDER, *app)
    read_until(tail, "o-1")
    assert tail.wait(timeout=HANG_TIMEOUT_S) == 0


def test_the_traceback_of_an_internal_error_is_in_a_file(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> None:
        raise ZeroDivisionError("oops")

    monkeypatch.setattr(base, "resolve_settings", broken)
    with pytest.raises(SystemExit) as end:
        main.main(["topics", "list", "--json", "--data-dir", str(sixfold.data_dir)])
    assert end.value.code == 1
    text = (sixfold.data_dir / "logs" / "command-line.log").read_text()
    assert "ZeroDivisionError: oops" in text
    assert "Traceback" in text


def test_an_interrupt_has_exit_code_130(sixfold: Sixfold) -> None:
    sixfold.may_fork = False
    sixfold.run_ok("publish", "git.pushed", "--data", sixfold.run_ok("events", "sample", "git.pushed"))
    with sixfold.start("tail", "git.pushed", "--follow") as tail:
        read_until(tail, "git.pushed")
        tail.send_signal(signal.SIGINT)
        rest, _ = tail.communicate(timeout=HANG_TIMEOUT_S)
    assert tail.returncode == 130
    assert "Traceback" not in rest


@pytest.mark.slow
def test_a_closed_pipe_ends_a_command_without_an_error(sixfold: Sixfold) -> None:
    sixfold.run_ok(
        "publish", "git.pushed", "--count", "2000", "--data", sixfold.run_ok("events", "sample", "git.pushed")
    )
    for form in ([], ["--json"]):
        command = [*sixfold.command, "tail", "git.pushed", *form]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=sixfold.environment) as tail:
            assert tail.stdout is not None
            assert tail.stderr is not None
            tail.stdout.read(10)
            tail.stdout.close()
            assert [line for line in tail.stderr if b" s] " not in line] == []  # a busy machine adds progress
            assert tail.wait(timeout=HANG_TIMEOUT_S) == 141


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_a_result_that_meets_a_closed_pipe_ends_with_141(sixfold: Sixfold, options: list[str]) -> None:
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    command = [*sixfold.command, "events", "sample", "git.pushed", *options]
    with os.fdopen(write_fd, "wb") as pipe:
        result = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, env=sixfold.environment, check=False)
    messages = [line for line in result.stderr.splitlines() if b"is still running" not in line]  # on a busy machine
    assert (result.returncode, messages) == (141, [])


def test_an_option_has_priority_over_its_variable(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    other = sixfold.data_dir.with_name("from-environment")
    monkeypatch.setenv("SIXFOLD_DATA_DIR", str(other))
    sixfold.run_ok("topics", "list")
    assert ((sixfold.data_dir / "bus").is_dir(), other.exists()) == (True, False)
    with pytest.raises(SystemExit):
        main.main(["topics", "list"])
    assert (other / "bus").is_dir()


def test_functions_are_found_by_file_module_and_attribute(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(sixfold.app.parent)
    for reference in (str(sixfold.app), f"{sixfold.app}:accept", "orders:accept", "orders.py"):
        assert [function.name for function in user_code.load_functions(reference)] == ["accept"]
    for reference, message in [
        ("nope.py", "does not exist"),
        ("nope:x", "cannot import nope"),
        ("orders:nope", "its functions are: accept$"),
        ("orders:OrderPlaced", "expected a Function"),
        ("json", "no function"),
    ]:
        with pytest.raises(user_code.AppReferenceError, match=message):
            user_code.load_functions(reference)
    broken = sixfold.app.parent / "broken.py"
    for source, message in [
        ("\n\n1 / 0\n", r"broken\.py:3"),
        ("import json\njson.loads('{')\n", r"broken\.py:2"),
        ("from sixfold import function\n\n\n@function()\ndef take(event, ctx): ...\n", r"on= is empty.*broken\.py:4"),
        ("def\n", r"SyntaxError: .*\(broken\.py, line 1\)$"),
    ]:
        broken.write_text(source)
        with pytest.raises(user_code.AppReferenceError, match=message):
            user_code.load_functions(str(broken))


def test_a_changed_file_is_not_loaded_from_old_bytecode(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    path = sixfold.app
    for name in ("accept", "reject"):
        path.write_text(ORDERS.replace("accept(", f"{name}("))
        os.utime(path, (1, 1))  # as two changes within one second, or two reproducible archives
        sys.modules.pop("orders", None)
        assert [function.name for function in user_code.load_functions(str(path))] == [name]


def test_two_files_cannot_be_one_module(sixfold: Sixfold, app: list[str], tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "orders.py").write_text(ORDERS.replace("accept(", "take("))
    assert "both the module orders" in sixfold.run_failing(
        *app, "--app", f"{tmp_path}/other/orders.py", "functions", "list", code=2
    )


def test_a_class_cannot_replace_one_of_sixfolds(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.rewrite(ORDERS.replace("OrderAccepted", "UserChanged"))
    assert "user.changed, which belongs to" in sixfold.run_failing(*app, "up", "--dry-run", code=1)


def test_an_app_without_functions_cannot_be_invoked(sixfold: Sixfold) -> None:
    sixfold.rewrite("from sixfold import App\napp = App('none', ())")
    assert "contains no function" in sixfold.run_failing("invoke", f"{sixfold.app}:app", "--event", "-", code=2)


def test_an_error_in_a_users_package_is_theirs(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(sixfold.app.parent)
    sixfold.rewrite("1 / 0")
    assert "cannot import orders.inner: ZeroDivisionError" in sixfold.run_failing(
        "--app", "orders.inner:app", "functions", "list", code=2
    )


@pytest.mark.parametrize("columns", [None, 60], ids=["a file", "a narrow terminal"])
def test_a_table_loses_no_text_and_is_wrapped_only_in_a_terminal(
    columns: int | None, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    if columns:
        monkeypatch.setenv("COLUMNS", str(columns))
        monkeypatch.setattr(output.console, "_width", columns)
    key = "arn:aws:kms:local:000000000000:key/21f4e838-86d1-4d03-a16c-df3608b63ec0"
    table = Table("key", "also")
    table.add_row(key, "x" * 60)
    output.print_view(table)
    cells = [line.split("│")[1].strip() for line in capsys.readouterr().out.splitlines() if line.startswith("│")]
    assert ("".join(cells), len(cells) > 1) == (key, bool(columns))


@pytest.mark.parametrize("settings", [{}, {"box": None, "title": "Rows"}, {"show_lines": True}], ids=str)
@pytest.mark.parametrize("cell", ["", "[1, 2]", r"\[red] :key:", "[red]late[/red]", "東京", "a\nb", Text("text")])
def test_a_table_in_a_file_looks_as_rich_draws_it(
    settings: dict[str, Any], cell: str | Text, capsys: pytest.CaptureFixture[str]
) -> None:
    table = Table("key", "value", **settings)
    table.columns[0].justify = "right"
    table.add_row("a", cell)
    table.add_row("a long key", "b")
    output.print_view(table)
    printed = capsys.readouterr().out
    output.console.print(table)
    assert printed == capsys.readouterr().out


def test_rich_does_not_draw_each_row_of_a_table_in_a_file(capsys: pytest.CaptureFixture[str]) -> None:
    def count_renderings(row_count: int) -> int:
        table = Table("key", "value")
        for number in range(row_count):
            table.add_row(str(number), output.escape_markup('{"tags": ["a"], "flags": [true]}'))
        with mock.patch.object(Console, "render", autospec=True, side_effect=Console.render) as render:
            output.print_view(table)
        assert capsys.readouterr().out.count("[true]") == row_count
        return render.call_count

    assert count_renderings(100) == count_renderings(2)


def test_rich_does_not_draw_a_line_in_a_file(capsys: pytest.CaptureFixture[str]) -> None:
    with mock.patch.object(Console, "render", autospec=True, side_effect=Console.render) as render:
        output.print_view(Text("[a] " * 100 + "end", "dim"))
    assert render.call_count == 0
    assert capsys.readouterr().out == "[a] " * 100 + "end\n"


class ShortWriter(io.RawIOBase):
    """Accepts seven bytes at a time, like a pipe with a slow reader."""

    def __init__(self) -> None:
        self.received = b""

    def writable(self) -> bool:
        return True

    def write(self, data: object) -> int:
        part = bytes(data)[:7]  # type: ignore[call-overload]
        self.received += part
        return len(part)


def test_a_partly_written_text_is_completed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The system may accept fewer bytes than were written."""
    raw = ShortWriter()
    unbuffered = io.TextIOWrapper(cast("Any", raw), encoding="utf-8", write_through=True)
    monkeypatch.setattr(sys, "stdout", unbuffered)
    monkeypatch.setattr(sys, "__stdout__", unbuffered)
    main.buffer_streams()
    sys.stdout.write("all of this arrives, at the end of its line\n")
    assert raw.received == b"all of this arrives, at the end of its line\n"


VERBS = ["topics list", "run pipeline.source", "up --port 0 --detach"]


@pytest.mark.parametrize("verb", VERBS)
def test_an_unusable_data_directory_is_one_error_line(sixfold: Sixfold, tmp_path: Path, verb: str) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "circle").symlink_to(tmp_path / "circle")
    others = [str(tmp_path / name) for name in ("file", "file/below", "x" * 300, "circle/below")]
    for directory in ["/proc/nope", *(others if verb == "topics" else [])]:
        [line] = sixfold.run_failing("--data-dir", directory, *verb.split(), code=1).splitlines()
        assert line.startswith("error: "), directory
        assert directory.removesuffix("/below") in line


@pytest.mark.parametrize("verb", VERBS)
def test_a_full_disk_is_one_error_line(sixfold: Sixfold, tmp_path: Path, verb: str) -> None:
    with disks.small(tmp_path / "small", size="1m") as directory:
        disks.fill(directory / "ballast")
        result = sixfold.run("--data-dir", str(directory / "data"), *verb.split())
    assert result.returncode == 1
    assert "free space" in result.stderr or "No space left on device" in result.stderr
    assert len([line for line in result.stderr.splitlines() if line.startswith("error")]) == 1
    for word in ("Traceback", "Internal error"):
        assert word not in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("form", "unbuffered"), [([], "1"), (["--json"], "")])
def test_a_failed_write_to_standard_output_is_reported(sixfold: Sixfold, form: list[str], unbuffered: str) -> None:
    command = [*sixfold.command, "functions", "list", *form]
    environ = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    with Path("/dev/full").open("wb") as full:
        result = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, env=environ, check=False)
    assert result.returncode == 1
    assert "No space left on device" in result.stderr
    assert "Traceback" not in result.stderr
