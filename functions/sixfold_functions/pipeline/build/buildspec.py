"""Decides what a build does: from a `buildspec.yml`, or from the commands of its action.

What CodeBuild ignores, and a cache or report that Sixfold cannot use, causes a warning with file and line. What would
change the result of the build is either done or rejected.

Source: AWS CodeBuild User Guide, "Build specification reference" and "Build phase transitions"; AWS CodePipeline User
Guide, the action references of CodeBuild and Commands.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec
import yaml

from sixfold import errors
from sixfold_functions.pipeline.build.artifacts import Exclusion, Selection
from sixfold_functions.pipeline.model import VALUE_PREFIX, Action, BuildOptions, Files, is_inline_buildspec
from sixfold_functions.shared import yaml_document
from sixfold_functions.shared.yaml_document import Value

FILE = "buildspec.yml"
_VALUE_REFERENCE = re.compile(rf"\$\{{({VALUE_PREFIX}\d+)\}}")
"""What a `#{…}` has become in an inline buildspec. No shell expands it in `env.variables`."""
PHASES = ("install", "pre_build", "build", "post_build")
RANGES = {"timeout_s": (1, 36 * 3600), "memory_mb": (16, 64 * 1024), "disk_mb": (1, 256 * 1024)}
"""Minimum and maximum of each limit. CodeBuild also allows 36 hours."""
CONFIGURATION = {
    "Image": "image",
    "Network": "network",
    "TimeoutSeconds": "timeout_s",
    "MemoryMb": "memory_mb",
    "DiskMb": "disk_mb",
    "Cache": "cache",
    "Reports": "reports",
    "Submodules": "submodules",
}
"""The keys in the configuration of an action that set its `BuildOptions`."""
LIST_MAX = 50
"""Maximum number of cached paths, of patterns of reports, and of exported variables."""
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,199}")
_IMAGE = re.compile(r"[a-z0-9][\w.-]*(:\d+)?(/[a-z0-9][\w.-]*)*(:\w[\w.-]*)?(@sha256:[0-9a-f]{64})?", re.ASCII)
_TRANSPORT = re.compile(
    r"(atomic|containers-storage|dir|docker-archive|docker-daemon|oci(-archive)?|ostree|sif|tarball):"
)
"""Prefixes that make podman load an image from this machine (its "transports"). They are rejected."""
_RETRY = re.compile(r"RETRY(?:-([0-9]{1,2}|100))?(?:-\.\*)?")
_RETRIES = 3
_SHELLS = {"bash": "/bin/bash", "/bin/bash": "/bin/bash", "sh": "/bin/sh", "/bin/sh": "/bin/sh"}
_USE_KMS = "commit a file from `aws kms encrypt` instead, and decrypt it with the build's role"
_STORES = {
    "parameter-store": f"needs AWS Systems Manager Parameter Store; {_USE_KMS}",
    "secrets-manager": f"needs AWS Secrets Manager; {_USE_KMS}",
}
_IGNORED = {
    "runtime-versions": "the build has the tools of the machine, or of its image",
    "batch": "this is one build; use `matrix` in pipeline.yaml for several",
    "proxy": "logs and artifacts need no network",
    **dict.fromkeys(("name", "s3-prefix", "type"), "a pipeline names and stores its artifacts itself"),
    **dict.fromkeys(("key", "fallback-keys", "action"), "each action and branch restores and stores its own cache"),
}
"""Keys of CodeBuild that have no effect here, each with the reason."""


class ConfigurationError(errors.UsageError):
    """The configuration of a build action is not valid."""


@dataclass(frozen=True, kw_only=True)
class Phase:
    """One phase of a build. Its `commands` run until one fails; its `final` commands run afterwards in any case."""

    name: str
    """Empty for the only phase of the provider `Commands`."""
    commands: tuple[str, ...]
    final: tuple[str, ...] = ()
    retries: int = 0
    continues: bool = False
    """Whether the next phase runs after a failure. The build still fails."""


@dataclass(frozen=True, kw_only=True)
class Buildspec:
    """A parsed buildspec file: the commands, variables, artifacts and cache of a build."""

    phases: tuple[Phase, ...]
    shell: str = "/bin/sh"
    one_shell: bool = True
    """Whether all commands share one shell. False in buildspec version 0.1."""
    exits_on_error: bool = False
    """Whether a command of several lines ends at the first line that fails."""
    pipefail: bool = False
    """Whether a pipe fails if any of its programs fails."""
    variables: Mapping[str, str] = field(default_factory=dict)
    exported: tuple[str, ...] = ()
    artifacts: Mapping[str, Selection] = field(default_factory=dict)
    """By name. `parse` gives the primary artifact an empty name."""
    has_primary_artifact: bool = field(default=False, compare=False)
    """Whether it says anything about the primary artifact, even without the `files` that the artifact needs."""
    reports: tuple[Selection, ...] = ()
    cache: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    """What has no effect in Sixfold, each with file and line."""


# The file.


def parse(text: bytes, file: str = FILE, *, strict: bool = False) -> Buildspec:
    """Reads a buildspec. Raises yaml_document.DocumentError, with file and line.

    With `strict`, an unknown key and a cache or report that Sixfold cannot use are errors too.
    """
    document = yaml_document.read(text, file, strict=strict)
    top_keys = ("version", "env", "environment_variables", "phases", "reports", "artifacts", "cache")
    top = _parse_fields(document, (*top_keys, "run-as", "proxy", "batch"), required=("version", "phases"))
    version = top["version"].one_of(("0.2", "0.1"))
    _check_user(top.get("run-as"))
    env = _parse_env(top.get("env"))
    variables = env.get("variables") or _parse_fields(top.get("environment_variables"), ("plaintext",)).get("plaintext")
    return Buildspec(
        phases=_parse_phases(top["phases"]),
        shell=_SHELLS[env["shell"].one_of(tuple(_SHELLS))] if "shell" in env else "/bin/sh",
        one_shell=version != "0.1",
        variables={
            _validate(child, _validate_variable_name, name): _parse_scalar(child)
            for name, child in (variables.entries() if variables else {}).items()
        },
        exported=_keep_valid(_parse_list(env.get("exported-variables")), _validate_exported_name),
        artifacts=_parse_artifacts(top["artifacts"]) if "artifacts" in top else {},
        has_primary_artifact=_has_primary_artifact(top.get("artifacts")),
        reports=tuple(filter(None, map(_parse_report, top["reports"].entries().values()))) if "reports" in top else (),
        cache=_parse_cache(top.get("cache")),
        warnings=tuple(document.warnings),
    )


def _parse_fields(
    value: Value | None, allowed_keys: tuple[str, ...], required: tuple[str, ...] = ()
) -> dict[str, Value]:
    """Returns the entries of a mapping, without optional ones that are empty. Warns of those that have no effect."""
    if value is None or value.is_empty:
        return {}
    fields = value.fields(allowed_keys, required)
    fields = {key: child for key, child in fields.items() if key in required or not child.is_empty}
    for key, child in fields.items():
        if key in _IGNORED:
            child.warn(f"has no effect: {_IGNORED[key]}")
    return fields


def _parse_env(value: Value | None) -> dict[str, Value]:
    env = _parse_fields(value, ("shell", "variables", "exported-variables", "git-credential-helper", *_STORES))
    for key, advice in _STORES.items():
        if key in env and env[key].entries():
            raise env[key].error(advice)
    if _is_yes(env.get("git-credential-helper")):
        raise env["git-credential-helper"].error(
            "needs the Git credentials of AWS CodeConnections or CodeBuild; for Sixfold's repositories, configure "
            "`aws codecommit credential-helper` in a command instead"
        )
    if "shell" in env and env["shell"].text() in ("powershell.exe", "cmd.exe"):
        raise env["shell"].error("needs Windows; Sixfold builds on Linux, so write the commands for bash or /bin/sh")
    return env


def _check_user(value: Value | None) -> None:
    if value is None:
        return
    if value.text() != "root":  # root is CodeBuild's default, so it means the same as no `run-as`
        raise value.error("needs the users of a CodeBuild image; here a build has one user, so remove this key")
    value.tolerate("has no effect: a build has one user, who cannot change the system; put packages into its image")


def _parse_phases(value: Value) -> tuple[Phase, ...]:
    phases = {name.lower(): child for name, child in value.entries().items()}
    for name, child in phases.items():
        if name not in PHASES:  # CodeBuild rejects it too
            raise child.error(f"unknown phase; expected {', '.join(PHASES)}")
    return tuple(_parse_phase(name, phases[name]) for name in PHASES if name in phases)


def _parse_phase(name: str, value: Value) -> Phase:
    fields = _parse_fields(value, ("commands", "finally", "on-failure", "runtime-versions", "run-as"))
    _check_user(fields.get("run-as"))
    policy = fields["on-failure"].text() if "on-failure" in fields else ""
    retry = _RETRY.fullmatch(policy)
    if not retry and policy not in ("", "ABORT", "CONTINUE"):
        raise fields["on-failure"].error(
            f"expected ABORT, CONTINUE, RETRY or RETRY-0 to RETRY-100, found {policy!r}; a pattern needs the error "
            "messages of CodeBuild, so retry without one"
        )
    return Phase(
        name=name,
        commands=_parse_commands(fields.get("commands")),
        final=_parse_commands(fields.get("finally")),
        retries=int(retry[1] or _RETRIES) if retry else 0,
        continues=policy == "CONTINUE" or (name == "build" and policy != "ABORT"),
    )


def _parse_commands(value: Value | None) -> tuple[str, ...]:
    commands = []
    for element in value.items() if value else ():
        if element.is_empty or not _parse_scalar(element).strip():
            element.tolerate("an empty command has no effect; remove it")
        else:
            commands.append(element.text())
    return tuple(commands)


def _parse_artifacts(value: Value) -> dict[str, Selection]:
    keys = ("files", "base-directory", "discard-paths", "exclude-paths", "enable-symlinks", "name", "s3-prefix", "type")
    primary = _parse_fields(value, (*keys, "secondary-artifacts"))
    secondary = primary["secondary-artifacts"].entries() if "secondary-artifacts" in primary else {}
    selections = {}
    for name, child in {**secondary, "": value}.items():
        fields = _parse_fields(child, keys) if name else primary
        if "enable-symlinks" in fields and not _is_yes(fields["enable-symlinks"]):
            fields["enable-symlinks"].warn("has no effect: links stay links; copy their targets with `cp -L`")
        if "files" in fields:
            selections[name] = _parse_selection(fields)
        elif name or not secondary:  # `load_for_action` raises an error if the action needs this artifact
            child.tolerate("files is missing, so there is no such artifact; expected `files: …`")
    return selections


def _has_primary_artifact(value: Value | None) -> bool:
    keys = {key for key, child in value.entries().items() if not child.is_empty} if value else set()
    return "files" in keys or (bool(keys) and "secondary-artifacts" not in keys)


def _parse_report(value: Value) -> Selection | None:
    """Returns None for a report that is not read."""
    fields = _parse_fields(value, ("files", "base-directory", "discard-paths", "exclude-paths", "file-format"))
    if "file-format" in fields and (file_format := fields["file-format"].text()).upper() != "JUNITXML":
        fields["file-format"].tolerate(
            f"this report is not read: expected JUNITXML, found {file_format!r}; pass it on as an artifact"
        )
        return None
    if "files" not in fields:
        value.tolerate("files is missing, so this report is not read; expected `files: …`")
        return None
    return _parse_selection(fields)


def _parse_cache(value: Value | None) -> tuple[str, ...]:
    paths = _parse_list(_parse_fields(value, ("paths", "key", "fallback-keys", "action")).get("paths"), 1000)
    if len(paths) > LIST_MAX:
        paths[LIST_MAX].tolerate(f"only the first {LIST_MAX} paths are cached; name their parent directories")
    return _keep_valid(paths[:LIST_MAX], to_cache_path)


def _parse_selection(fields: dict[str, Value]) -> Selection:
    exclusions = _parse_list(fields.get("exclude-paths"), 1000)
    return Selection(
        files=tuple(element.text() for element in _parse_list(fields["files"], 1000)),
        base_directory=fields["base-directory"].text() if "base-directory" in fields else ".",
        exclusions=tuple(Exclusion(element.text(), element.location) for element in exclusions),
        discard_paths=_is_yes(fields.get("discard-paths")),
    )


def _parse_list(value: Value | None, count_max: int = LIST_MAX) -> list[Value]:
    """Returns the elements of a list that are not empty. A single text counts as a list of one."""
    if value is None:
        return []
    elements = [value] if isinstance(value.node, yaml.ScalarNode) else value.items()
    if len(elements) > count_max:
        raise value.error(f"expected at most {count_max} entries, found {len(elements)}")
    return [element for element in elements if not element.is_empty]


def _parse_scalar(value: Value) -> str:
    return str(value.node.value) if isinstance(value.node, yaml.ScalarNode) else value.text()


def _is_yes(value: Value | None) -> bool:
    choices = [spelling for word in ("yes", "no", "true", "false") for spelling in (word, word.title(), word.upper())]
    if value is not None and value.text() not in choices:
        raise value.error(f"expected yes or no, found {value.text()!r}")
    return value is not None and value.text().lower() in ("yes", "true")


def _validate(value: Value, check: Callable[[str], str], text: str) -> str:
    try:
        return check(text)
    except ConfigurationError as error:
        raise value.error(str(error)) from None


def _keep_valid(elements: list[Value], check: Callable[[str], str]) -> tuple[str, ...]:
    """Returns the results of `check` for the elements that pass it. The others are tolerated and left out."""
    texts = []
    for element in elements:
        try:
            texts.append(check(element.text()))
        except ConfigurationError as error:
            element.tolerate(str(error))
    return tuple(texts)


# Values that both a file and an action can have.


def to_cache_path(pattern: str) -> str:
    """Converts a buildspec's cache pattern to a path that starts with `work/` or `home/`. Raises ConfigurationError.

    Accepts CodeBuild's conventions: `/root` is the home directory, and `DIRECTORY/**/*` means the whole directory.
    """
    path = re.sub(r"(/\*\*?)+/?$", "", pattern[:1000])
    path = re.sub(r"^\$(CODEBUILD_SRC_DIR|\{CODEBUILD_SRC_DIR\})/", "", path)
    home = re.match(r"(~|/root|\$HOME|\$\{HOME\})/", path)
    path = posixpath.normpath(path[home.end() :] if home else path)
    if path.partition("/")[0] in ("", ".", "..", ".git") or re.search(r"[*?$\0]", path):
        raise ConfigurationError(
            f"cannot cache {pattern[:200]!r}; expected one file or directory in the working copy or below `~/`"
        )
    return f"{'home' if home else 'work'}/{path}"


def _validate_variable_name(name: str) -> str:
    if not _VARIABLE.fullmatch(name):
        raise ConfigurationError(f"expected a variable's name of letters, digits and `_`, found {name[:200]!r}")
    return name


def _validate_exported_name(name: str) -> str:
    if name.startswith("AWS_"):
        raise ConfigurationError(f"cannot export {name[:200]}: names that start with AWS_ are reserved; rename it")
    return _validate_variable_name(name)


# The action.


def parse_options(action: Action) -> BuildOptions:
    """Returns the validated build options of an action. Raises ConfigurationError.

    They come from `action.build` if it is set, otherwise from `action.configuration`.
    """
    options = action.build or _parse_configuration(action)
    for name, (minimum, maximum) in RANGES.items():
        if not minimum <= getattr(options, name) <= maximum:
            raise ConfigurationError(f"expected {name} from {minimum} to {maximum}, found {getattr(options, name)}")
    image = options.image
    if image and (len(image) > 300 or not _IMAGE.fullmatch(image) or _TRANSPORT.match(image)):
        raise ConfigurationError(f"expected an image as [REGISTRY/]NAME[:TAG][@DIGEST], found {image[:300]!r}")
    if max(len(options.cache), len(options.reports), len(action.output_variables)) > LIST_MAX:
        raise ConfigurationError(f"expected at most {LIST_MAX} cached paths, reports and output variables each")
    for path in options.cache:
        to_cache_path(path)
    for name in action.output_variables:
        _validate_exported_name(name)
    if action.configuration.get("BatchEnabled", "").lower() == "true":
        raise ConfigurationError("BatchEnabled needs the batch builds of CodeBuild; declare one action for each build")
    return options


def _parse_configuration(action: Action) -> BuildOptions:
    values: dict[str, Any] = {"timeout_s": action.timeout_in_minutes * 60} if action.timeout_in_minutes else {}
    for key, name in CONFIGURATION.items():
        if text := action.configuration.get(key):
            kind = type(getattr(BuildOptions(), name))
            try:
                parts = [part.strip() for part in text.split(",")]
                values[name] = parts if kind is list else msgspec.convert(text, kind, strict=False)
            except msgspec.ValidationError:
                expected = "true or false" if kind is bool else "a whole number"
                raise ConfigurationError(f"configuration {key}: expected {expected}, found {text[:100]!r}") from None
    return BuildOptions(**values)


class _ConfiguredVariable(msgspec.Struct):
    name: str
    value: str
    type: str = "PLAINTEXT"


def parse_variables(action: Action) -> dict[str, str]:
    """Returns the environment variables that an action declares. Raises ConfigurationError."""
    try:
        configured_variables = msgspec.json.decode(
            action.configuration.get("EnvironmentVariables") or "[]", type=list[_ConfiguredVariable]
        )
    except msgspec.DecodeError as error:
        expected = '[{"name": "A", "value": "1"}]'
        raise ConfigurationError(f"configuration EnvironmentVariables: expected {expected}; {error}") from None
    for variable in configured_variables:
        if variable.type != "PLAINTEXT":
            advice = _STORES.get(variable.type.lower().replace("_", "-"), "expected PLAINTEXT")
            raise ConfigurationError(f"the variable {variable.name[:200]} has the type {variable.type[:40]}: {advice}")
    # A pipeline's variables may have names that a shell does not accept. They are used as `#{variables.NAME}` only.
    declared_variables = {
        variable.name: variable.value for variable in action.environment_variables if _VARIABLE.fullmatch(variable.name)
    }
    return declared_variables | {
        _validate_variable_name(variable.name): variable.value for variable in configured_variables
    }


def load(source: str, read: Callable[[str], bytes]) -> Buildspec:
    """Returns the buildspec whose path or text is `source`. Raises ConfigurationError or yaml_document.DocumentError."""
    if source.startswith("arn:"):
        raise ConfigurationError("BuildspecOverride: an ARN needs Amazon S3; give a path in the source, or the text")
    if is_inline_buildspec(source):
        return parse(source.encode(), "BuildspecOverride")
    return parse(read(source), source)


def check_output(spec: Buildspec, output: Files) -> None:
    """Raises ConfigurationError if both an action and its buildspec select the files of an output."""
    if output.files and (spec.has_primary_artifact or output.name in spec.artifacts):
        raise ConfigurationError(
            f"the action and the `artifacts` of its buildspec both select the files of {output.name}; "
            "remove the action's files and base directory"
        )


def _find_identifier(spec: Buildspec, action: Action, output: Files) -> str:
    """Returns the name of the buildspec's artifact that `output` takes; empty for the primary one."""
    if output.artifact_identifier is not None:
        return output.artifact_identifier
    return "" if len(action.output_artifacts) == 1 and output.name not in spec.artifacts else output.name


def _select_output(spec: Buildspec, action: Action, output: Files) -> Selection:
    check_output(spec, output)
    if output.files or action.provider != "CodeBuild":
        return Selection(
            files=tuple(output.files) or ("**/*",),
            base_directory=output.base_directory,
            exclusions=tuple(Exclusion(pattern, location) for pattern, location in output.exclusions.items()),
        )
    identifier = _find_identifier(spec, action, output)
    if identifier not in spec.artifacts:
        key = f"artifacts.secondary-artifacts.{identifier}" if identifier else "artifacts.files"
        raise ConfigurationError(f"the action has the output {output.name}, but its buildspec has no `{key}`")
    return spec.artifacts[identifier]


def _check_unused_artifacts(spec: Buildspec, action: Action, *, in_file: bool) -> list[str]:
    """Returns a warning for each artifact of `spec` that no output takes.

    In `pipeline.yaml`, raises ConfigurationError instead, because a deployment would take other files by default.
    """
    used_identifiers = {_find_identifier(spec, action, output) for output in action.output_artifacts}
    warnings = []
    for identifier in sorted(spec.artifacts.keys() - used_identifiers):
        subject = f"the secondary artifact {identifier[:100]}" if identifier else "an artifact"
        problem = f"the buildspec declares {subject}, but no output takes it"
        if in_file and action.action_type_id.category != "Rule":
            advice = "commit the buildspec as a file, and make `source` the first input"
            raise ConfigurationError(f"{problem}; {advice if identifier else 'add `artifact: {}` to the action'}")
        warnings.append(problem)
    return warnings


def load_for_action(
    action: Action, options: BuildOptions, read: Callable[[str], bytes], *, in_file: bool = False
) -> Buildspec:
    """Returns the buildspec of a pipeline action. `read` returns the content of a file in the build's working copy.

    The buildspec's artifacts are exactly the action's outputs. `in_file` says that the action is in a `pipeline.yaml`.
    Raises ConfigurationError or yaml_document.DocumentError.
    """
    if action.provider == "CodeBuild":
        spec = load(action.configuration.get("BuildspecOverride") or FILE, read)
    else:
        phase = Phase(name="", commands=tuple(action.commands))
        spec = Buildspec(phases=(phase,), exits_on_error=True, pipefail=in_file)
    artifacts = {output.name: _select_output(spec, action, output) for output in action.output_artifacts}
    action_variables = parse_variables(action)
    spec_variables = {
        name: _VALUE_REFERENCE.sub(lambda match: action_variables.get(match[1], match[0]), text)
        for name, text in spec.variables.items()
    }
    return replace(
        spec,
        variables={**spec_variables, **action_variables},
        exported=tuple(dict.fromkeys((*spec.exported, *action.output_variables))),
        artifacts=artifacts,
        warnings=(*spec.warnings, *_check_unused_artifacts(spec, action, in_file=in_file)),
        reports=(*spec.reports, *([Selection(files=tuple(options.reports))] if options.reports else [])),
        cache=tuple(dict.fromkeys((*spec.cache, *map(to_cache_path, options.cache)))),
    )
