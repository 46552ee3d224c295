"""A buildspec means the same in `pipeline.yaml` as in a pipeline of the API."""

from __future__ import annotations

import io
import json
import tarfile

import pytest
from tests.cloud.pipeline.cloud import action, stage
from tests.cloud.pipeline.local_system import World, role

from sixfold_events.types.deploy import DeploymentRequested
from sixfold_events.types.pipeline import PipelineDefined
from sixfold_events.unique_ids import PipelineId
from sixfold_functions.deploy.client import build_deployment_owner
from sixfold_functions.pipeline import client
from sixfold_functions.pipeline.build import logs
from sixfold_functions.pipeline.source import pipeline_yaml
from sixfold_functions.shared.stores import content_store

BUILD = """\
version: 0.2
phases:
  build:
    commands: [echo built > page, mkdir -p out/a; touch out/a/x out/y out/y.map; ln -s y out/link]
"""
PAGE = f"{BUILD}artifacts: {{files: [page]}}\n"
SECONDARY = "secondary-artifacts: {site: {files: '*.map', base-directory: out}, docs: {files: out/y}}"
COMMANDS = """\
version: 0.2
env: {shell: bash, variables: {A: file}, exported-variables: [B]}
phases:
  install: {commands: ['[[ $A ]] && B="$A install"']}
  pre_build: {commands: ['B="$B pre"; test -e once || { touch once; false; }'], on-failure: RETRY-1}
  build: {commands: ['B="$B build"; mkdir kept; touch kept/a'], finally: ['B="$B finally"']}
  post_build: {commands: ['echo "<testsuite><testcase/></testsuite>" > kept/unit.xml; echo built > page']}
reports: {unit: {files: ['*.xml'], base-directory: kept, discard-paths: yes, file-format: JUNITXML}}
cache: {paths: [kept/**/*]}
artifacts: {files: [page]}
"""
WITHOUT_EFFECT = f"""\
{BUILD}    runtime-versions: {{python: 3.12}}
run-as: root
proxy: {{logs: yes}}
batch: {{fast-fail: true}}
cache: {{key: a, fallback-keys: [b], action: save}}
artifacts: {{files: [page], name: a, s3-prefix: b, type: zip, enable-symlinks: no}}
"""
WARNINGS = [
    f"{key}: has no effect"
    for key in [
        "runtime-versions",
        "run-as",
        "proxy",
        "batch",
        "key",
        "fallback-keys",
        "action",
        "name",
        "s3-prefix",
        "type",
        "enable-symlinks",
    ]
]


def build_pipeline(build: str = "", deploy: str = "", earlier: str = "") -> str:
    """Returns the simplest file that builds and deploys, with further keys for both actions, and an earlier action."""
    return f"""\
version: 1
stages:
  - name: build
    actions: [{earlier}{{name: build, category: Build, buildspec: buildspec.yml, {build}}}]
  - name: deploy
    actions: [{{name: deploy, category: Deploy, application: web, group: live, {deploy}}}]
"""


async def describe_outcome(world: World, pipeline: str) -> tuple[str, str]:
    """Returns the names of the files that a pipeline deploys; and its reason, output variables and build logs."""
    process = world.harness.process
    [execution] = (await client.read_history(process)).executions(pipeline)
    texts = [execution.reason]
    for run in execution.runs:
        texts += [f"{name}={value}\n" for name, value in run.variables.items()]
        texts += [chunk.decode() async for chunk in logs.follow(process, run.id)]
    names = []
    for request in await world.harness.emitted(DeploymentRequested):
        if execution.find_deployment_run(request.deployment_id):
            content = await content_store.get_store(process.data_dir).get(
                build_deployment_owner(request.deployment_id), request.artifact
            )
            with tarfile.open(fileobj=io.BytesIO(content)) as archive:
                names += [member.name for member in archive if not member.isdir()]
    return " ".join(sorted(names)), "".join(texts)


@pytest.mark.slow
@pytest.mark.needs("bwrap")
@pytest.mark.parametrize(
    ("text", "artifact", "files", "messages"),
    [
        (COMMANDS, "build", "page", ["B=file install pre pre build finally\n", "tests: 1 passed", "MiB in the cache"]),
        (WITHOUT_EFFECT, "build", "page", WARNINGS),
        (
            f"{BUILD}artifacts: {{files: '**/*', base-directory: out, exclude-paths: '*.map', discard-paths: yes}}",
            "build",
            "link x y",
            [],
        ),
        (f"{BUILD}artifacts: {{files: page, {SECONDARY}}}", "build", "page", []),
        (f"{BUILD}artifacts: {{files: page, {SECONDARY}}}", "site", "y.map", []),
        (f"{BUILD}artifacts: {{base-directory: out}}", "build", "", ["`artifacts.files`"]),
        (f"{PAGE}env: {{parameter-store: {{A: b}}}}", "build", "", ["needs AWS Systems Manager"]),
        (f"{PAGE}env: {{secrets-manager: {{A: b}}}}", "build", "", ["needs AWS Secrets Manager"]),
        (f"{PAGE}env: {{git-credential-helper: yes}}", "build", "", ["needs the Git credentials"]),
    ],
    ids=lambda value: value.splitlines()[-1][:40] if isinstance(value, str) and value else "",
)
async def test_each_key_of_a_buildspec_means_the_same_in_both_kinds_of_pipeline(
    world: World, text: str, artifact: str, files: str, messages: list[str]
) -> None:
    stages = [
        stage(action("source", "Source/CodeCommit", outputs="source", RepositoryName="web", BranchName="main")),
        stage(action("build", "Build/CodeBuild", "source", artifact, ProjectName="web")),
        stage(action("deploy", "Deploy/CodeDeploy", artifact, ApplicationName="web", DeploymentGroupName="live")),
    ]
    declaration = json.dumps({"name": "api", "roleArn": "arn:aws:iam::000000000000:role/api", "stages": stages})
    await world.harness.publish(role("api", {"Action": "*", "Resource": "*"}, pipeline="api"))
    await world.harness.publish(PipelineDefined(pipeline=PipelineId("api"), change="create", declaration=declaration))
    await world.harness.until_idle()
    (world.directory / "buildspec.yml").write_text(text)
    await world.run(build_pipeline(deploy="" if artifact == "build" else f"inputs: [{artifact}]"))
    for pipeline in ("api", "web"):
        deployed, output = await describe_outcome(world, pipeline)
        assert (deployed, [message for message in messages if message not in output]) == (files, []), (pipeline, output)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("artifact", "files", "message"),
    [
        ("", "", "no output takes it; add `artifact: {}`"),
        ("artifact: {}", "page", ""),
        ("artifact: {files: ['**/*']}", "", "both select the files"),
    ],
)
async def test_the_artifact_of_a_generated_buildspec_is_neither_dropped_nor_overridden(
    world: World, artifact: str, files: str, message: str
) -> None:
    earlier = "{name: generate, category: Build, commands: [cp template buildspec.yml], artifact: {}}, "
    await world.run(build_pipeline(f"inputs: [generate], {artifact}", earlier=earlier), template=PAGE)
    deployed, output = await describe_outcome(world, "web")
    assert (deployed, message in output) == (files, True), output


@pytest.mark.slow
async def test_what_pipeline_yaml_excludes_is_not_deployed(world: World) -> None:
    pipeline = build_pipeline("artifact: {base_directory: out, files: ['!a/', '!out/y.map', '!absent']}")
    await world.run(pipeline.replace("buildspec.yml", "spec"), spec=BUILD)
    deployed, output = await describe_outcome(world, "web")
    assert (deployed, "pipeline.yaml:4: the exclusion 'absent' matches no file" in output) == ("link y", True), output


@pytest.mark.parametrize(
    ("pipeline", "text", "expected"),
    [
        (build_pipeline(), BUILD, "the action build has no artifact"),
        (build_pipeline().replace("buildspec: buildspec.yml", "commands: [make]"), "", "build has no artifact"),
        (build_pipeline(deploy="inputs: [source]"), BUILD, "source"),
        (build_pipeline().replace("category: Build", "category: Test"), BUILD, "source"),
        (build_pipeline("artifact: {files: [page]}"), BUILD, "build"),
        (build_pipeline("artifact: {}"), PAGE, "build"),
        (build_pipeline().replace("buildspec.yml", json.dumps(PAGE.replace("page", "./a/./b"))), "", "build"),
        (build_pipeline("matrix: {A: [1, 2]}", "inputs: [site-2]"), f"{BUILD}artifacts: {{{SECONDARY}}}", "site-2"),
        (build_pipeline("artifact: {base_directory: out}"), PAGE, "both select the files"),
        (build_pipeline("artifact: {files: [a]}"), f"{BUILD}artifacts: {{exclude-paths: b}}", "both select the files"),
        (build_pipeline(), f"{BUILD}artifacts: {{{SECONDARY}}}", "name one of site, docs in `inputs`"),
        (build_pipeline(earlier="{name: a, category: Build, buildspec: a.yml}, "), PAGE, "name one of a, build in"),
        (build_pipeline(deploy="inputs: [site]"), "version: 3", "cannot be read: buildspec.yml:1:"),
    ],
)
def test_a_deployment_takes_what_was_built_or_the_file_is_rejected(pipeline: str, text: str, expected: str) -> None:
    try:
        *_, deploy = pipeline_yaml.parse(pipeline.encode(), "web", read_file=lambda _: text.encode()).iter_actions()
    except pipeline_yaml.DocumentError as error:
        outcome = str(error)
    else:
        outcome = deploy.input_artifacts[0].name
    assert expected in outcome if " " in expected else expected == outcome
