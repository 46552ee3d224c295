"""Parses and validates `pipeline.yaml`. Errors name the file and line.

The grammar is in docs/services/pipelines.md; its words are CodePipeline's (stages, actions, categories) and CodeBuild's (commands,
artifact with base directory and files).
"""

from __future__ import annotations

import re

from sixfold.files.yaml_document import DocumentError, Value, read
from sixfold_functions.pipeline.model import Action, Artifact, Build, Definition, Deploy, Stage
from sixfold_functions.policy.wildcards import like

FILE = "pipeline.yaml"
SOURCE = "source"
"""Name of the first stage of every pipeline: the pushed commit."""
NAME = re.compile(r"[A-Za-z0-9.@_-]{1,100}")
"""CodePipeline's rule for names of pipelines, stages and actions."""
STAGES_MAX = ACTIONS_MAX = COMMANDS_MAX = FILES_MAX = 50
"""The same limits as CodePipeline's for stages, actions per stage, and commands."""
BRANCHES_MAX = 50
COMMAND_CHARS_MAX = 8192
TIMEOUT_S_MAX = 8 * 3600
"""The same maximum as for a CodeBuild build."""


def parse(text: bytes, file: str = FILE) -> Definition:
    """Parses a pipeline definition. Raises DocumentError, whose message starts with `file:line:`."""
    top = read(text, file).fields(("version", "name", "on", "role", "stages"), ("version", "name", "stages"))
    top["version"].number(1, 1)
    branches = _branches(top["on"]) if "on" in top else ["main"]
    stages: list[Stage] = []
    artifact = False
    for value in _some(top["stages"], STAGES_MAX, "stages"):
        stage, artifact = _stage(value, artifact)
        if stage.name == SOURCE:
            raise value.error(
                f"the name {SOURCE!r} is reserved for the first stage of every pipeline; choose another name"
            )
        if stage.name in [other.name for other in stages]:
            raise value.error(f"two stages have the name {stage.name!r}")
        stages.append(stage)
    role = _name(top["role"]) if "role" in top else ""
    return Definition(name=_name(top["name"]), branches=branches, stages=stages, role=role)


def _branches(value: Value) -> list[str]:
    fields = value.fields(("branches",), ("branches",))
    return [item.text() for item in _some(fields["branches"], BRANCHES_MAX, "branches")]


def _stage(value: Value, artifact: bool) -> tuple[Stage, bool]:
    fields = value.fields(("name", "actions"), ("name", "actions"))
    actions: list[Action] = []
    for item in _some(fields["actions"], ACTIONS_MAX, "actions"):
        action = _action(item)
        if action.name in [other.name for other in actions]:
            raise item.error(f"two actions of the stage have the name {action.name!r}")
        if isinstance(action, Deploy) and not artifact:
            raise item.error("there is no artifact to deploy; add `artifact:` to an earlier build")
        artifact = artifact or (isinstance(action, Build) and action.artifact is not None)
        actions.append(action)
    return Stage(name=_name(fields["name"]), actions=actions), artifact


def _action(value: Value) -> Action:
    category = value.entries().get("category")
    if category is None:
        raise value.error("category is missing; expected `category: Build` or `category: Deploy`")
    return _build(value) if category.one_of(("Build", "Deploy")) == "Build" else _deploy(value)


def _build(value: Value) -> Build:
    known = ("name", "category", "commands", "timeout_s", "artifact")
    fields = value.fields(known, ("name", "commands"))
    commands = []
    for item in _some(fields["commands"], COMMANDS_MAX, "commands"):
        command = item.text()
        if len(command) > COMMAND_CHARS_MAX:
            raise item.error(
                f"the command has {len(command)} characters; expected at most {COMMAND_CHARS_MAX}. Move it to a script"
            )
        if "\0" in command:
            raise item.error("the command contains a NUL character; remove it")
        commands.append(command)
    timeout_s = fields["timeout_s"].number(1, TIMEOUT_S_MAX) if "timeout_s" in fields else 3600
    artifact = _artifact(fields["artifact"]) if "artifact" in fields else None
    return Build(name=_name(fields["name"]), commands=commands, timeout_s=timeout_s, artifact=artifact)


def _artifact(value: Value) -> Artifact:
    fields = value.fields(("base_directory", "files"))
    base = _path(fields["base_directory"]) if "base_directory" in fields else "."
    files = [_path(item) for item in _some(fields["files"], FILES_MAX, "files")] if "files" in fields else ["**/*"]
    return Artifact(base_directory=base, files=files)


def _deploy(value: Value) -> Deploy:
    known = ("name", "category", "application", "group", "appspec", "config", "ignore_application_stop_failures")
    fields = value.fields(known, ("name", "application", "group"))
    return Deploy(
        name=_name(fields["name"]),
        application=_name(fields["application"]),
        group=_name(fields["group"]),
        appspec=_path(fields["appspec"]) if "appspec" in fields else "appspec.yml",
        config=fields["config"].text() if "config" in fields else "",
        ignore_application_stop_failures="ignore_application_stop_failures" in fields
        and fields["ignore_application_stop_failures"].one_of(("true", "false")) == "true",
    )


def _name(value: Value) -> str:
    text = value.text()
    if not NAME.fullmatch(text):
        raise value.error(f"expected a name of 1 to 100 letters, digits or . @ _ -, found {text[:120]!r}")
    return text


def _path(value: Value) -> str:
    """Returns a normalized path or pattern. Rejects paths that lead out of the working copy."""
    text = value.text()
    parts = text.split("/")
    if text.startswith("/") or ".." in parts or "\\" in text or "\0" in text:
        raise value.error(f"expected a path inside the working copy, with /, without '..', found {text[:200]!r}")
    return "/".join(part for part in parts if part not in ("", ".")) or "."


def _some(value: Value, most: int, what: str) -> list[Value]:
    items = value.items()
    if not 1 <= len(items) <= most:
        raise value.error(f"expected 1 to {most} {what}, found {len(items)}")
    return items


def wants(definition: Definition, ref: str) -> bool:
    """Returns whether a push to `ref` starts the pipeline."""
    branch = ref.removeprefix("refs/heads/")
    return ref != branch and any(like(branch, pattern) for pattern in definition.branches)


__all__ = ["FILE", "DocumentError", "parse", "wants"]
