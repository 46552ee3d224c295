"""Parses the AppSpec: which files to copy, which permissions to set, which scripts to run and when.

What AWS's agent ignores, such as an unknown key, causes a warning with file and line. What it would act on is either
done or rejected.
Source: AWS CodeDeploy user guide, "AppSpec file reference" (EC2/on-premises); the parser of aws-codedeploy-agent.
"""

from __future__ import annotations

import enum
import posixpath
import re
from collections.abc import Mapping
from dataclasses import dataclass, field

import yaml

from sixfold_functions.deploy import model
from sixfold_functions.shared import yaml_document
from sixfold_functions.shared.yaml_document import Value

UNSCRIPTABLE = ("DownloadBundle", "Install", *model.TRAFFIC)
"""The lifecycle events that the agent or the load balancer handles itself."""
SCRIPTABLE = tuple(name for name in (*model.BLOCK, *model.INSTALL, *model.ALLOW) if name not in UNSCRIPTABLE)
FILE_NAMES = ("appspec.yaml", "appspec.yml")
"""Default file names, tried in this order if the requested file does not exist."""
TIMEOUT_S_MAX = 3600
"""Maximum for the timeouts of all scripts of one lifecycle event together; the same limit as CodeDeploy's."""
_USER = re.compile(r"\w[\w.@\\ $-]{0,255}")
_MODE = re.compile(r"[0-7]{1,4}")
_VERSION = re.compile(r"0+(\.0*)?")
"""AWS's agent compares the version as a number."""
_TIMEOUT = re.compile(r"\+?0*([1-9][0-9_,]{0,20})")
"""The start of a timeout, which is all that Ruby reads of `300s` or `1.5`."""
_ACL = re.compile(r"[\w:][\w.@$: -]{0,299}")
"""One entry for setfacl, such as `d:u:ann:rw`; no option, and no list."""
_PLATFORMS = {
    "AWS::ECS::Service": "Amazon ECS; Sixfold deploys to Linux servers, so start the container in a script",
    "AWS::Lambda::Function": "AWS Lambda; Sixfold deploys to Linux servers, so run the function with `sixfold up`",
}
"""By the type of a resource: the service that it needs, and what to do instead."""


class FileExists(enum.Enum):
    """What a deployment does if a file to install exists, and the group's last deployment did not install it."""

    DISALLOW = "DISALLOW"
    OVERWRITE = "OVERWRITE"
    RETAIN = "RETAIN"


@dataclass(frozen=True)
class FileMapping:
    """Copies `source` from the revision into the directory `destination`."""

    source: str
    """Path in the revision, without a leading slash. Empty means the whole revision."""
    destination: str
    """Absolute path of a directory on the instance."""
    line: int


@dataclass(frozen=True)
class Permission:
    """An AppSpec's rule for the owner, group and mode of the installed file `object`, or of what is below it."""

    object: str
    pattern: str
    excepts: Mapping[str, int]
    """The line of each pattern. These and `pattern` are normalized, and relative to `object`."""
    types: tuple[str, ...]
    """`file`, `directory` or both."""
    owner: str | None
    group: str | None
    mode: int | None
    line: int
    acls: tuple[str, ...] = ()
    """POSIX ACL entries as written, for example `u:ann:rw`."""


@dataclass(frozen=True)
class Script:
    """A hook script, or an Ansible playbook."""

    location: str
    """Path in the revision."""
    timeout_s: int
    runas: str | None
    line: int
    variables: str | None = None
    """The variables of a playbook, as a YAML mapping; None for a script."""


@dataclass(frozen=True)
class AppSpec:
    """A validated AppSpec file of AWS CodeDeploy: the files to install, their permissions, and the scripts to run."""

    file: str
    files: tuple[FileMapping, ...] = ()
    file_exists: FileExists | None = None
    """None leaves the choice to the deployment."""
    permissions: tuple[Permission, ...] = ()
    hooks: Mapping[str, tuple[Script, ...]] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    """What has no effect, or another one than it seems to have; each with file and line."""

    def check_paths(self, present: frozenset[str], *, has_balancer: bool = False) -> list[str]:
        """Raises yaml_document.DocumentError if the revision lacks a source, or a script that its deployment runs.

        Returns warnings about other missing scripts. `present` holds all files and directories of the revision.
        """
        for mapping in self.files:
            if mapping.source and mapping.source not in present:
                hint = (
                    "; a source has no wildcards, so name a directory, or write `/` for all files"
                    if "*" in mapping.source
                    else ""
                )
                raise yaml_document.DocumentError(
                    self.file, mapping.line, f"files: source {mapping.source!r} is not in the revision{hint}"
                )
        warnings = []
        for event, scripts in self.hooks.items():
            script = next((script for script in scripts if script.location not in present), None)
            if script is None:
                continue
            error = yaml_document.DocumentError(
                self.file, script.line, f"hooks.{event}: script {script.location[:200]!r} is not in the revision"
            )
            if event in (*model.BLOCK, "ApplicationStop"):
                warnings.append(f"{error}; the next deployment fails if it runs this lifecycle event")
            elif event in model.ALLOW and not has_balancer:
                warnings.append(f"{error}; it is needed only with a load balancer")
            else:
                raise error
        return warnings


def parse(text: bytes, file: str = "appspec.yml", *, strict: bool = False) -> AppSpec:
    """Parses an AppSpec. Raises yaml_document.DocumentError, which names `file` and the line.

    With `strict`, a mistake that AWS's agent ignores is an error too.
    """
    document = yaml_document.read(text, file, strict=strict)
    _reject_other_platforms(document)
    top = _parse_fields(document, ("version", "os"), ("files", "file_exists_behavior", "permissions", "hooks"))
    if not _VERSION.fullmatch(top["version"].text()):
        raise top["version"].error(f"expected 0.0, found {top['version'].text()!r}")
    top["os"].one_of(("linux",))
    behavior = top.get("file_exists_behavior")
    return AppSpec(
        file=file,
        files=tuple(_parse_file(value) for value in _list(top.get("files"))),
        file_exists=FileExists(behavior.one_of([option.value for option in FileExists])) if behavior else None,
        permissions=tuple(filter(None, map(_parse_permission, _list(top.get("permissions"))))),
        hooks=_parse_hooks(top["hooks"]) if "hooks" in top else {},
        warnings=tuple(document.warnings),
    )


def _reject_other_platforms(document: Value) -> None:
    top = {key.lower(): value for key, value in document.entries().items()}
    if "os" in top and top["os"].text().lower() == "windows":
        raise top["os"].error("needs Windows Server; Sixfold deploys to Linux, so write `os: linux` and shell scripts")
    if "os" not in top and "resources" in top and (node := top["resources"].node) is not None:
        resources = yaml.serialize(node)
        for resource_type, platform in _PLATFORMS.items():
            if resource_type in resources:
                raise top["resources"].error(f"needs {platform}")


def _parse_fields(value: Value, required: tuple[str, ...], optional: tuple[str, ...]) -> dict[str, Value]:
    """Returns the entries of a mapping. An optional key without a value counts as missing."""
    fields = value.fields((*required, *optional), required)
    return {key: child for key, child in fields.items() if key in required or not child.is_empty}


def _list(value: Value | None) -> list[Value]:
    return [] if value is None or value.is_empty else value.items()


def _parse_file(value: Value) -> FileMapping:
    has_overwrite = "overwrite" in value.entries()
    fields = value.fields(("source", "destination", *["overwrite"] * has_overwrite), required=("source", "destination"))
    if has_overwrite:
        fields["overwrite"].tolerate("has no effect, as at AWS; set `file_exists_behavior` at the top level")
    return FileMapping(_parse_relative_path(fields["source"]), _parse_absolute_path(fields["destination"]), value.line)


def _parse_relative_path(value: Value) -> str:
    """Normalizes a path in the revision. `/` becomes the empty path, and `/a` becomes `a`."""
    path = posixpath.normpath(value.text().strip().lstrip("/"))
    if path.partition("/")[0] == ".." or not path.isprintable():
        raise value.error(f"expected a path within the revision, found {value.text()!r}")
    return "" if path == "." else path


def _parse_absolute_path(value: Value) -> str:
    text = value.text().strip()
    if not text.startswith("/") or not text.isprintable():
        raise value.error(f"expected an absolute path, found {text!r}; write the whole path, starting with `/`")
    return posixpath.normpath("/" + text.lstrip("/"))


def _parse_permission(value: Value) -> Permission | None:
    """Returns None for a permission that can match nothing."""
    fields = _parse_fields(
        value, ("object",), ("pattern", "except", "type", "owner", "group", "mode", "acls", "context")
    )
    if "context" in fields:
        raise fields["context"].error("needs SELinux; remove this key, and call semanage in an AfterInstall script")
    types = tuple(kind.one_of(("file", "directory")) for kind in _list(fields.get("type")))
    if "type" in fields and not types:
        fields["type"].tolerate("is empty, so this permission has no effect; list file, directory or both")
        return None
    if not fields["object"].text().strip().startswith("/"):
        fields["object"].tolerate("is not an absolute path, so this permission has no effect; start it with `/`")
        return None
    base = _parse_absolute_path(fields["object"])
    return Permission(
        object=base,
        pattern=_parse_pattern(fields["pattern"], base) if "pattern" in fields else "**",
        excepts={_parse_pattern(pattern, base): pattern.line for pattern in _list(fields.get("except"))},
        types=types or ("file", "directory"),
        owner=_parse_user(fields.get("owner")),
        group=_parse_user(fields.get("group")),
        mode=_parse_mode(fields["mode"]) if "mode" in fields else None,
        line=value.line,
        acls=tuple(map(_parse_acl, _list(fields.get("acls")))),
    )


def _parse_pattern(value: Value, base: str) -> str:
    """Returns the same pattern for `conf`, `./conf/` and the absolute path of `conf` in the directory `base`."""
    return posixpath.normpath(value.text().strip()).removeprefix(base.rstrip("/") + "/")


def _parse_acl(value: Value) -> str:
    if not _ACL.fullmatch(value.text()):
        raise value.error(f"expected an ACL entry such as u:ann:rw, found {value.text()!r}")
    return value.text()


def _parse_mode(value: Value) -> int:
    text = value.text()
    if not _MODE.fullmatch(text):
        raise value.error(f"expected one to four octal digits such as 644, found {text!r}")
    mode = int(text, 8)
    # Ruby reads 0644 as the number 420, and AWS's agent takes those decimal digits as the mode. Nobody means that.
    if text.startswith("0") and mode > 7 and value.node and value.node.tag == "tag:yaml.org,2002:int":
        value.warn(f'Sixfold sets {text}, but AWS reads it as {mode}; write "{text}" in quotes to get the same at both')
    return mode


def _parse_user(value: Value | None) -> str | None:
    if value is None:
        return None
    name = value.text().strip()
    if not _USER.fullmatch(name):
        raise value.error(f"expected the name of a user or group, found {name!r}")
    return name


def _parse_hooks(value: Value) -> dict[str, tuple[Script, ...]]:
    hooks: dict[str, tuple[Script, ...]] = {}
    for event, scripts in value.entries().items():
        if event not in SCRIPTABLE:
            problem = f"{event} cannot have scripts" if event in UNSCRIPTABLE else "unknown lifecycle event"
            scripts.tolerate(f"{problem}, so these never run; expected one of {', '.join(SCRIPTABLE)}")
        elif entries := _list(scripts):
            hooks[event] = tuple(map(_parse_script, entries))
            timeouts = (entry.entries().get("timeout") for entry in entries)
            total_s = sum(_parse_timeout(timeout) for timeout in timeouts if timeout and not timeout.is_empty)
            if total_s > TIMEOUT_S_MAX:
                scripts.tolerate(f"the timeouts add up to {total_s} s, but a lifecycle event ends at {TIMEOUT_S_MAX} s")
    return hooks


def _parse_script(value: Value) -> Script:
    if {"ansible", "location"} <= value.entries().keys():
        raise value.error("expected either `location` or `ansible`, found both")
    kind, *extra_fields = ("ansible", "variables") if "ansible" in value.entries() else ("location",)
    fields = _parse_fields(value, (kind,), ("timeout", "runas", "sudo", *extra_fields))
    location = _parse_relative_path(fields[kind])
    if not location:
        raise fields[kind].error("expected the path of a file within the revision")
    has_sudo = "sudo" in fields and fields["sudo"].text().lower() not in ("false", "no", "off")
    return Script(
        location=location,
        timeout_s=min(_parse_timeout(fields["timeout"]), TIMEOUT_S_MAX) if "timeout" in fields else TIMEOUT_S_MAX,
        runas=_parse_user(fields.get("runas")) or ("root" if has_sudo else None),
        line=value.line,
        variables=_parse_variables(fields.get("variables")) if kind == "ansible" else None,
    )


def _parse_timeout(value: Value) -> int:
    text = value.text().strip()
    match = _TIMEOUT.match(text)
    if match is None:
        raise value.error(f"expected a number of seconds from 1 to {TIMEOUT_S_MAX}, found {text!r}")
    timeout_s = int(re.sub("[_,]", "", match[1]))
    if text != str(timeout_s):
        value.tolerate(f"{text!r} counts as {timeout_s} s; write a whole number of seconds")
    return timeout_s


def _parse_variables(value: Value | None) -> str:
    """Returns an AppSpec's Ansible variables as YAML text (`{name: value}`), so that Ansible decides their types."""
    if value is None:
        return "{}"
    pairs = [
        (yaml.ScalarNode("tag:yaml.org,2002:str", name), variable.node) for name, variable in value.entries().items()
    ]
    return str(yaml.serialize(yaml.MappingNode("tag:yaml.org,2002:map", pairs, flow_style=True))).strip()
