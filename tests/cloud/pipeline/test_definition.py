"""The parser of pipeline.yaml, and its documentation."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sixfold_functions.pipeline.model import Declaration, Files
from sixfold_functions.pipeline.source import pipeline_yaml, triggers

GOOD = """\
version: 1
name: web
on: {branches: [main, "release/*"]}
stages:
  - name: build
    actions:
      - name: build
        category: Build
        commands:
          - make
          - |
            echo two
            echo lines
        timeout_s: 600
        artifact: {base_directory: ./examples/dist/, files: ["**/*"]}
  - name: deploy
    actions:
      - {name: deploy, category: Deploy, application: web, group: production, appspec: appspec.yml}
"""


def parse(text: str) -> Declaration:
    return pipeline_yaml.parse(text.encode(errors="replace"), "web")


def test_a_file_becomes_a_declaration_that_starts_with_its_commit() -> None:
    source, build, deploy = parse(GOOD).iter_actions()
    assert [action.provider for action in (source, build, deploy)] == ["CodeCommit", "Commands", "CodeDeploy"]
    assert build.commands == ["make", "echo two\necho lines\n"]
    assert build.output_artifacts == [Files(name="build", base_directory="examples/dist", files=["**/*"])]
    assert (build.input_artifacts, deploy.input_artifacts) == ([Files(name="source")], [Files(name="build")])


@pytest.mark.parametrize("pattern", ["src", "src/", "./src", "/src", "**/src", "s*/", "src/**"])
def test_a_directory_in_paths_covers_its_files(pattern: str) -> None:
    for prefix, expected in (("", [True, False]), ("!", [False, True])):
        [trigger] = parse(GOOD.replace("on: {", f"on: {{paths: ['{prefix}{pattern}'], ")).triggers
        patterns = trigger.git_configuration.push[0].file_paths
        assert [triggers.matches(patterns, path) for path in ("src/a/b.py", "src.txt")] == expected


@pytest.mark.parametrize(
    ("old", "new", "line", "message"),
    [
        ("version: 1", "version: 2", 1, "whole number from 1 to 1, found '2'"),
        ("name: web\n", "name: web\nname: again\n", 3, "duplicate key 'name' (first on line 2)"),
        ("- make\n", '- "\\ud83d"\n', 10, "invalid Unicode character escape"),
        ("- make\n", "- echo Status: done\n", 10, "put a text that contains `: ` in quotes"),
        ("- make\n", "- echo Status: done: yes\n", 10, "put a text that contains `: ` in quotes"),
        ("- make\n", "- !conf\n", 10, "put a text that starts with `!` in quotes"),
        ("stages:", "stagse:", 4, "unknown key 'stagse'; expected version, name, mode, on, variables, role, stages"),
        ("  - name: build\n", "  - name: source\n", 5, "is reserved"),
        ("  - name: deploy\n", "  - name: build\n", 16, "two stages have the name 'build'"),
        ("category: Build", "category: Bild", 8, "or Invoke, found 'Bild'"),
        ("        category: Build\n", "", 7, "category is missing"),
        ("timeout_s: 600", "timeout_s: soon", 14, "whole number from 1 to 129600, found 'soon'"),
        ("timeout_s: 600", "memory_mb: 65537", 14, "whole number from 16 to 65536"),
        ("./examples/dist/", "../dist", 15, "inside the working copy"),
        ("./examples/dist/", "/dist", 15, "inside the working copy"),
        ("timeout_s: 600", "inputs: [deploy]", 14, "makes the artifact 'deploy'; expected one of source"),
        ("timeout_s: 600", "buildspec: ci.yml", 7, "either `commands` or `buildspec`"),
        ("timeout_s: 600", "env: {A: '#{deploy.X}'}", 14, "#{deploy.…} names no earlier action"),
        ("timeout_s: 600", "env: {A: '#{variables.X}'}", 14, "has no variable X"),
        ("timeout_s: 600", "env: {A-B: c}", 14, "expected a name of letters"),
        ("timeout_s: 600", f"matrix: {{A: {list(range(8))}, B: {list(range(8))}}}", 14, "64 combinations"),
        ("  - name: deploy\n", "  - name: deploy\n    on_failure: {result: SKIP}\n", 17, "ROLLBACK or RETRY"),
        ("name: deploy\n", "name: a\n    on_success: {rules: [{provider: LambdaInvoke}]}\n", 17, "FunctionName"),
        ("      - name: build\n", "      - name: build\n\t", 8, "not valid YAML"),
    ],
)
def test_a_mistake_is_reported_with_its_line(old: str, new: str, line: int, message: str) -> None:
    assert old in GOOD
    with pytest.raises(pipeline_yaml.DocumentError) as raised:
        parse(GOOD.replace(old, new, 1))
    assert str(raised.value).startswith(f"pipeline.yaml:{line}: "), str(raised.value)
    assert message in str(raised.value)


@given(st.text(max_size=300), st.integers(0, len(GOOD)), st.integers(0, 40))
def test_any_damage_gives_a_definition_or_a_message(noise: str, start: int, length: int) -> None:
    damaged = GOOD[:start] + noise + GOOD[start + length :]
    with contextlib.suppress(pipeline_yaml.DocumentError):
        parse(damaged)


def test_the_documented_files_are_pipelines_and_a_matrix_runs_in_parallel() -> None:
    page = (Path(__file__).parents[3] / "docs" / "services" / "pipelines.md").read_text()
    smallest, complete, release = re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)
    assert [action.name for action in parse(smallest).iter_actions()] == ["source", "test"]
    assert parse(release).stages[1].actions[0].configuration == {"EntryPoint": "app.py", "Canary": "10m"}
    orders = [(action.name, action.run_order) for action in parse(complete).stages[1].actions]
    assert orders == [("test-3.11", 1), ("test-3.12", 1), ("package", 1), ("scan", 2), ("jenkins", 3)]
    assert [key for key in pipeline_yaml._BUILD if f"{key}:" not in complete] == []
