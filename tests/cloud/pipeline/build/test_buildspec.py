"""`buildspec.yml` is read and run as CodeBuild does it; what cannot be done is rejected with its line."""

from __future__ import annotations

import contextlib
import json
import re
from dataclasses import replace
from typing import Any

import pytest
from tests.cloud.pipeline.build.machine import Machine
from tests.support.pages import ROOT, Page

from sixfold_functions.pipeline.build import buildspec, logs
from sixfold_functions.pipeline.model import Files
from sixfold_functions.shared.yaml_document import DocumentError

BUILD = "version: 0.2\nphases:\n  build:\n    commands: [make]\n"
SECRET = json.dumps([{"name": "A", "value": "b", "type": "SECRETS_MANAGER"}])


async def test_phases_follow_each_other_as_in_codebuild(machine: Machine) -> None:
    """Each phase prints its initial, and its `finally` the capital; after them, whether the build is succeeding."""
    cases = [
        ("", "", "i1 I1 p1 P1 b1 B1 o1 O1"),
        ("i", "", "i1 I0"),
        ("p", "", "i1 I1 p1 P0"),
        ("P", "", "i1 I1 p1 P1"),
        ("b", "", "i1 I1 p1 P1 b1 B0 o0 O0"),
        ("o", "", "i1 I1 p1 P1 b1 B1 o1 O0"),
        ("b", "ABORT", "i1 I1 p1 P1 b1 B0"),
        ("i", "CONTINUE", "i1 I0 p0 P0 b0 B0 o0 O0"),
        ("p", "RETRY-2", "i1 I1 p1 p1 p1 P0"),
    ]
    for failing, policy, expected in cases:

        def block(letter: str, failing: str = failing) -> list[str]:
            return [f"echo {letter}$CODEBUILD_BUILD_SUCCEEDING", *["exit 1", "echo never"] * (letter == failing)]

        phases = {
            name: {"commands": block(letter), "finally": block(letter.upper()), "on-failure": policy or None}
            for name, letter in reversed(list(zip(buildspec.PHASES, "ipbo", strict=True)))
        }
        text = json.dumps({"version": 0.2, "phases": phases})
        report, stdout = await machine.build(configuration={"BuildspecOverride": text})
        assert (" ".join(stdout.split()), report.status) == (expected, "Failed" if failing else "Succeeded")


async def test_the_buildspec_in_the_documentation_works(machine: Machine) -> None:
    (text,) = [block.text for block in Page(ROOT / "docs/services/builds.md").blocks if "phases:" in block.text]
    check = "mkdir -p out; echo '<testsuite><testcase/></testsuite>' >out/unit.xml"
    await machine.push({"buildspec.yml": text, "check.sh": check, "src/app.py": "", "src/tests/test_app.py": ""})
    report, _ = await machine.build(outputs=("app",))
    assert report.variables == {"VERSION": "1.4.7"}, report.log_tail
    assert report.summary.endswith("; tests: 1 passed")
    assert logs.read_tests(machine.harness.process, report.run)
    assert report.artifacts["app"].summary.startswith("2 files")


async def test_a_buildspec_chooses_shell_variables_and_artifacts(machine: Machine) -> None:
    text = """\
version: 0.2
env: {shell: bash, variables: {A: file, B: file, LITERAL: $HOME}}
phases: {build: {commands: ["[[ $A ]]", echo $A $B $LITERAL, mkdir -p out1/a out2; touch out1/a/x out2/y out2/z.map]}}
artifacts:
  secondary-artifacts: {flat: {files: "**/*", base-directory: out*, discard-paths: yes, exclude-paths: ["*.map"]}}
"""
    configuration = {"BuildspecOverride": text, "EnvironmentVariables": json.dumps([{"name": "B", "value": "action"}])}
    report, stdout = await machine.build(configuration=configuration, outputs=("flat",))
    assert stdout == "file action $HOME"
    assert await machine.list_members(report.artifacts["flat"]) == ["x", "y"]


async def test_a_buildspec_may_be_at_another_path_and_version_0_1_has_a_shell_for_each_command(
    machine: Machine,
) -> None:
    text = (
        "version: 0.1\nenvironment_variables: {plaintext: {A: 1}}\nphases: {build: {commands: [A=2; cd /, echo $A *]}}"
    )
    await machine.push({"ci/spec.yml": text})
    assert (await machine.build(configuration={"BuildspecOverride": "ci/spec.yml"}))[1] == "1 README.md ci"


async def test_an_action_that_cannot_be_built_says_why(machine: Machine) -> None:
    (machine.directory / "link.yml").symlink_to("/etc/passwd")
    await machine.push({"bad.yml": "version: 0.3\nphases: {}", "ok.yml": BUILD + "artifacts: {files: a}"})
    cases: list[tuple[dict[str, Any], str]] = [
        ({}, "has no file 'buildspec.yml'"),
        ({"BuildspecOverride": "link.yml"}, "'link.yml' is a link or a path that leaves the source"),
        ({"BuildspecOverride": "bad.yml"}, "bad.yml:1: version: expected 0.2 or 0.1"),
        ({"BuildspecOverride": BUILD}, "has the output app, but its buildspec has no `artifacts.files`"),
        ({"PrimarySource": "other"}, "PrimarySource: expected one of the inputs (source)"),
        ({"Network": "perhaps"}, "configuration Network: expected true or false"),
        ({"MemoryMb": "1"}, "expected memory_mb from 16 to"),
        ({"Cache": "a, ../b"}, "cannot cache '../b'"),
        ({"Image": "--privileged"}, "expected an image as"),
        ({"Image": "dir:directory"}, "expected an image as"),
        ({"BatchEnabled": "true"}, "BatchEnabled needs the batch builds of CodeBuild"),
        ({"BuildspecOverride": "arn:aws:s3:::a/b.yml"}, "needs Amazon S3"),
        ({"BuildspecOverride": "ok.yml", "EnvironmentVariables": SECRET}, "needs AWS Secrets Manager"),
    ]
    for configuration, expected in cases:
        report, _ = await machine.build(configuration=configuration, output_artifacts=[Files(name="app")])
        assert expected in report.summary
        assert report.error_code == "ConfigurationError"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (BUILD + "    run-as: ann", "5: phases.build.run-as: needs the users of a CodeBuild image"),
        (BUILD + "  deploy: {commands: [a]}", "5: phases.deploy: unknown phase"),
        (BUILD + "env: {secrets-manager: {A: b}}", "needs AWS Secrets Manager; commit a file"),
        (BUILD + "env: {shell: powershell.exe}", "needs Windows"),
        (BUILD + "env: {git-credential-helper: yes}", "AWS CodeConnections"),
        (BUILD + "    on-failure: RETRY-.*timeout", "5: phases.build.on-failure: expected ABORT"),
        (
            BUILD + "    finally:\n      - echo a: b",
            "6: phases.build.finally[0]: expected a text, found keys and values; put",
        ),
        (BUILD + "env:\n  parameter-store: {A: b}", "6: env.parameter-store: needs AWS Systems Manager Parameter"),
        (BUILD + "env: {variables: {a;b: 1}}", "5: env.variables.a;b: expected a variable's name"),
    ],
)
def test_what_cannot_be_done_is_rejected_with_its_line(text: str, expected: str) -> None:
    with pytest.raises(DocumentError, match=r"^buildspec\.yml:") as rejected:
        buildspec.parse(text.encode())
    assert expected in str(rejected.value)


@pytest.mark.parametrize(
    ("text", "equivalent", "warning", "passes_lint"),
    [
        ("cache: {paths: [/go/pkg/**/*, a/**/*]}", "cache: {paths: [a]}", "cannot cache '/go/pkg/**/*'", False),
        ("cache: {key: k, paths: [$CODEBUILD_SRC_DIR/a]}", "cache: {paths: [a]}", "cache.key: has no effect", True),
        ("reports: {a: {files: b, file-format: COBERTURAXML}}", "", "this report is not read", False),
        ("reports: {a: }", "", "this report is not read", False),
        ("    env: {A: b}", "", "phases.build: unknown key 'env' has no effect", False),
        ("    finally: [~, a]", "    finally: [a]", "an empty command", False),
        ("    runtime-versions: {java: latest}", "", "runtime-versions: has no effect", True),
        ("run-as: root", "", "run-as: has no effect", False),
        ("batch: {fast-fail: true}", "", "batch: has no effect", True),
        ("env: {exported-variables: [AWS_REGION]}", "", "cannot export AWS_REGION", False),
        ("artifacts: {files: a, name: b, base-directory: }", "artifacts: {files: [a]}", "name: has no effect", True),
        ("artifacts: {files: a, enable-symlinks: no}", "artifacts: {files: [a]}", "links stay links", True),
        ("artifacts: {discard-paths: no}", "", "there is no such artifact", False),
        ("env: {parameter-store: {}, shell: /bin/bash}", "env: {shell: bash}", "", True),
        ("    on-failure: RETRY-2-.*", "    on-failure: RETRY-2", "", True),
        (
            "  INSTALL: &a {commands: [b]}\n  pre_build: *a",
            "  install: {commands: [b]}\n  pre_build: {commands: [b]}",
            "",
            True,
        ),
    ],
)
def test_what_codebuild_accepts_is_accepted(text: str, equivalent: str, warning: str, passes_lint: bool) -> None:
    spec = buildspec.parse((BUILD + text).encode())
    assert replace(spec, warnings=()) == buildspec.parse((BUILD + equivalent).encode())
    assert [warning in actual for actual in spec.warnings] == [True] * bool(warning)
    with contextlib.nullcontext() if passes_lint else pytest.raises(DocumentError):
        buildspec.parse((BUILD + text).encode(), strict=True)


async def test_the_log_has_the_warnings_and_artifacts_reach_all_directories_of_the_build(machine: Machine) -> None:
    text = """\
version: 0.2
phases: {build: {commands: [mkdir out; touch out/a out/b c ~/d $TMPDIR/e]}}
cache: {paths: [/go/pkg/**/*]}
artifacts:
  base-directory: out
  files: [a, $CODEBUILD_SRC_DIR/out/b, ../c, ~/d, $TMPDIR/e, absent, /etc/passwd]
  exclude-paths: [conf]
"""
    report, _ = await machine.build(configuration={"BuildspecOverride": text}, outputs=("app",))
    assert sorted(await machine.list_members(report.artifacts["app"])) == ["a", "b", "c", "home/d", "tmp/e"]
    log = await machine.log(report.run)
    assert report.summary.endswith("warning: artifact app: BuildspecOverride:7: the exclusion 'conf' matches no file")
    assert "warning: BuildspecOverride:3: cache.paths[0]: cannot cache" in log
    assert re.findall("warning: artifact app: no file matches '(.*)'", log) == ["absent", "/etc/passwd"]
