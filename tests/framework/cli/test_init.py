"""`sixfold init`, and the quickstart that starts with it."""

from __future__ import annotations

import json
import os
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.framework.cli.commands import Sixfold
from tests.support import releases
from tests.support.pages import ROOT, Page

QUICKSTART = Page(ROOT / "docs" / "quickstart.md")
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


@pytest.fixture
def workspace(sixfold: Sixfold, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty current directory. Functions that still run in its project `shop` are stopped."""
    directory = tmp_path / "work space"
    directory.mkdir()
    monkeypatch.chdir(directory)
    yield directory
    for project in (directory, directory / "shop"):
        sixfold.run("down", "--data-dir", str(project / ".sixfold"))


def test_a_new_project_has_the_code_of_the_quickstart_and_no_sixfold_from_an_index(
    sixfold: Sixfold, workspace: Path
) -> None:
    project = sixfold.json("init", "order-service")
    directory = workspace / "order-service"
    assert (project["directory"], project["app"]) == (str(directory), "order_service.app")
    assert {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()} == {*project["files"]}
    assert not sixfold.data_dir.exists()

    code = "".join(path.read_text() for path in directory.rglob("*.py"))
    assert [block.text in code for block in QUICKSTART.blocks if block.kind in ("py", "python") and not block.file] == [
        True,
        True,
    ]

    [wheel] = directory.glob("vendor/*.whl")
    metadata = releases.run(sys.executable, "-m", "hatchling", "metadata", "dependencies", cwd=directory)
    assert json.loads(metadata) == [f"sixfold @ {wheel.as_uri()}"]


@pytest.mark.slow
def test_the_wheel_of_a_project_has_the_files_of_a_released_wheel(sixfold: Sixfold, workspace: Path) -> None:
    sixfold.run_ok("init", "shop")
    [path] = workspace.glob("shop/vendor/*.whl")
    released_path = releases.build_wheel(ROOT, workspace / "dist")
    with zipfile.ZipFile(path) as wheel, zipfile.ZipFile(released_path) as released:
        assert (path.name, sorted(wheel.namelist())) == (released_path.name, sorted(released.namelist()))
        code = [name for name in released.namelist() if ".dist-info/" not in name]
        assert [name for name in code if wheel.read(name) != released.read(name)] == []


@pytest.mark.parametrize(
    "name", ["Shop", "1shop", "my shop", "shop-", "a.b", "x" * 65, "class", "json", "sixfold", "msgspec", "tests", "/"]
)
def test_a_name_that_cannot_be_a_package_is_rejected(sixfold: Sixfold, workspace: Path, name: str) -> None:
    assert "name" in sixfold.run_failing("init", name, code=2)
    assert list(workspace.iterdir()) == []


@pytest.mark.parametrize("existing", ["shop", "shop/.gitignore", "shop/tests", "shop/shop/app.py"])
def test_nothing_is_written_if_one_file_exists(sixfold: Sixfold, workspace: Path, existing: str) -> None:
    path = workspace / existing
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("mine")
    assert f"{path} already exists" in sixfold.run_failing("init", "shop", code=2)
    assert {file: file.read_text() for file in workspace.rglob("*") if file.is_file()} == {path: "mine"}


@pytest.mark.slow
def test_the_printed_commands_work_with_the_wheel_of_the_project(sixfold: Sixfold, workspace: Path) -> None:
    commands = sixfold.json("init", "shop")["next"]
    [wheel] = workspace.glob("shop/vendor/*.whl")
    program = releases.install(wheel, workspace.parent / "venv")
    script = "\n".join(commands)
    output = releases.run("bash", "-euc", script, cwd=workspace, PATH=f"{program.parent}{os.pathsep}{PATH}")
    for expected in ("2 passed", '{"customer":"ada"}', "stopped"):
        assert expected in output


@pytest.mark.slow
def test_the_commands_of_the_quickstart_print_what_it_says(workspace: Path) -> None:
    for block in QUICKSTART.blocks:
        if block.file:
            (workspace / block.file).write_text(block.text)
    script = "".join(block.text for block in QUICKSTART.blocks if block.kind == "bash")
    output = releases.run("bash", "-euc", script, cwd=workspace, PATH=PATH)
    for expected in (
        '{"cents":250000}',
        "2 passed",
        "would emit limit.reached",
        "run.check-limit",
        '{"customer":"ada"}',
        "expected a positive amount, found -1",
        "stopped",
    ):
        assert expected in output
        output = output.partition(expected)[2]
