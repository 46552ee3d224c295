"""Shell completion."""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path

import pytest
from tests.framework.cli.commands import ORDERS, Sixfold
from tests.support import releases

from sixfold.catalog import load_catalog
from sixfold.cli import main
from sixfold.files import system_file


def complete(sixfold: Sixfold, line: str) -> list[str]:
    """Returns the response to the request that the script for bash sends for Tab at the end of `line`."""
    args = ["sixfold", "--data-dir", str(sixfold.data_dir), *line.split(" ")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("_SIXFOLD_COMPLETE", "complete_bash")
        patch.setenv("COMP_WORDS", shlex.join(args))
        patch.setenv("COMP_CWORD", str(len(args) - 1))
        return sixfold.run_ok().split()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("sta", ["status", "start"]),
        ("vol", ["volume"]),
        ("dlq re", ["redrive"]),
        ("tail --fo", ["--follow"]),
        ("dlq list --b", ["--bus"]),
        ("--version pub", ["publish"]),
        ("--app APP invoke ", ["accept"]),
        ("dlq show --app APP a", ["accept"]),
        ("--app APP publish ", ["order.accepted", "order.placed"]),
        ("--app APP tail ", ["accept.dlq", "order.accepted", "order.placed"]),
        ("--app missing.py tail ", []),
        ("tail ", []),
    ],
)
def test_commands_options_and_names_are_completed(sixfold: Sixfold, line: str, expected: list[str]) -> None:
    sixfold.rewrite(f"{ORDERS}\nprint('imported')")
    assert complete(sixfold, line.replace("APP", str(sixfold.app))) == expected
    assert not sixfold.data_dir.exists()


def test_the_functions_of_the_running_system_are_completed(sixfold: Sixfold) -> None:
    sixfold.data_dir.mkdir()
    functions = load_catalog().declared
    system = system_file.System(pid=os.getpid(), bus_url="embedded:", gateway_url="", functions=functions)
    system_file.write(sixfold.data_dir, system)
    assert complete(sixfold, "dlq list pipeline.sou") == ["pipeline.source"]


def test_the_list_of_commands_imports_none_of_them(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(main, "load")
    assert set(main.COMMANDS) < set(complete(sixfold, ""))


def test_bash_completes_with_the_printed_script(tmp_path: Path) -> None:
    script = """
        eval "$(sixfold completion bash)"
        function=$(complete -p sixfold | sed -E 's/.*-F ([^ ]+).*/\\1/')
        COMP_WORDS=(sixfold pub) COMP_CWORD=1
        $function sixfold
        echo "${COMPREPLY[@]}"
    """
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    assert releases.run("bash", "-euc", script, cwd=tmp_path, PATH=path) == "publish\n"
