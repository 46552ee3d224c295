"""The objects that the controller applies: a Deployment for each function and version, and a pod for checks. Free of I/O."""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from sixfold.machine import kubernetes
from sixfold.supervisor import container_memory
from sixfold.worker.control import settings
from sixfold_functions.serverless.model import Assignment, Version

MANAGED_BY = {"app.kubernetes.io/managed-by": "sixfold-controller"}
DEPLOYMENT_LABEL = "sixfold/deployment"
"""On a Deployment and its pods. The pods of checks lack it."""
CONTAINER = "functions"
"""The name of the first container, unless the template has one."""
CONTAINER_ANNOTATION = "sixfold/container"
"""Has the name of that container. The pods of earlier controllers have it only in `DEFAULT_CONTAINER`."""
DEFAULT_CONTAINER = "kubectl.kubernetes.io/default-container"
POD_VARIABLE = "SIXFOLD_POD"
"""The name of a pod of a release. The controller sets it."""
READINESS_PORT = 6481
_PROGRAM = ("python3", "-P", "-m", "sixfold_functions.serverless.kubernetes.pod")
_SHUTDOWN_S = 15
_TMP = "/tmp"  # noqa: S108 (the pod's own)
_DATA = "/sixfold"
STOP_FILE = f"{_DATA}/stop"
"""A hook creates it before SIGTERM. The first process of a container loses that signal until it has a handler."""
_MEMORY_LIMIT = {"resource": "limits.memory", "divisor": "1"}
_CONTAINER_RESTRICTIONS = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
_POD_RESTRICTIONS = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}


def format_deployment_name(function: str, version: Version) -> str:
    """Returns a name with which that of a pod has at most 63 characters. The hash tells similar names apart."""
    digest = hashlib.sha256(f"{function} {version.id}".encode()).hexdigest()
    return f"{_to_name(function, 31)}-v{version.number}-{digest[:6]}"


def format_function_selector(function: str) -> str:
    """Returns the label selector for the pods of a function."""
    return f"sixfold/function={_to_label(function)}"


def format_check_name(application: str, unique_id: str) -> str:
    return f"{_to_name(application, 40)}-checks-{unique_id[:8]}"


def _to_name(text: str, chars_max: int) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower())[-chars_max:].strip("-") or "x"


def _to_label(text: str) -> str:
    return text[:63].strip("._-")


def build_deployment(name: str, assignment: Assignment, version: Version, bus_url: str) -> dict[str, Any]:
    """`version` is that of `assignment`, with its pod template."""
    labels = {
        DEPLOYMENT_LABEL: name,
        "sixfold/function": _to_label(assignment.declaration.name),
        "sixfold/version": str(version.number),
    }
    template = _build_template(version, ["run", name], labels, bus_url)
    release_s = settings.DEFAULT.fit_to_calls(assignment.declaration.timeout_s).release_s
    template["spec"].setdefault("terminationGracePeriodSeconds", math.ceil(release_s) + _SHUTDOWN_S)
    probe = {"tcpSocket": {"port": READINESS_PORT}, "periodSeconds": 2, "failureThreshold": 1}
    container = template["spec"]["containers"][0]
    container["readinessProbe"] = probe
    hook = {"exec": {"command": ["python3", "-IS", "-c", f"open({STOP_FILE!r}, 'w')"]}}
    container["lifecycle"] = {"preStop": hook} | (container.get("lifecycle") or {})
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "labels": _add_common_labels(labels, version)},
        "spec": {
            "replicas": assignment.replicas,
            "selector": {"matchLabels": {DEPLOYMENT_LABEL: name}},
            "template": template,
        },
    }


def build_check_pod(name: str, version: Version, live: Version | None, bus_url: str) -> dict[str, Any]:
    """Returns the pod that checks whether `version` can replace `live`."""
    arguments = ["check", version.application, str(live.number if live else 0), version.code.entry_point]
    template = _build_template(version, arguments, {}, bus_url)
    spec = template["spec"] | {"restartPolicy": "Never", "terminationGracePeriodSeconds": 1}
    if not version.code.digest:  # a node may have an earlier image with this tag
        spec["containers"][0]["imagePullPolicy"] = "Always"
    return {"apiVersion": "v1", "kind": "Pod", "metadata": template["metadata"] | {"name": name}, "spec": spec}


def restrict(version: Version) -> Version:
    """Adds the fields that the Pod Security level `restricted` requires to the pod template, where it lacks them.

    They are no defaults, because an image that runs as root cannot start with them.
    """
    template = msgspec.json.decode(version.configuration.pod_template or "{}")
    spec = template.setdefault("spec", {})
    spec["securityContext"] = _POD_RESTRICTIONS | (spec.get("securityContext") or {})
    for container in (*spec.get("initContainers", ()), *spec.get("containers", ())):
        container["securityContext"] = _CONTAINER_RESTRICTIONS | (container.get("securityContext") or {})
    pod_template = msgspec.json.encode(template, order="sorted").decode()
    return replace(version, configuration=replace(version.configuration, pod_template=pod_template))


def _add_common_labels(labels: Mapping[str, str], version: Version) -> dict[str, str]:
    return {**MANAGED_BY, "sixfold/application": _to_label(version.application), **labels}


def _build_template(
    version: Version, arguments: Sequence[str], labels: Mapping[str, str], bus_url: str
) -> dict[str, Any]:
    """Returns the user's template with the image and the program. Other values are only defaults."""
    template: dict[str, Any] = msgspec.json.decode(version.configuration.pod_template or "{}")
    metadata = template.setdefault("metadata", {})
    metadata["labels"] = metadata.get("labels", {}) | _add_common_labels(labels, version)
    spec = template.setdefault("spec", {})
    spec.setdefault("automountServiceAccountToken", "serviceAccountName" in spec)
    spec.setdefault("enableServiceLinks", False)
    _add_missing(spec, "tolerations", kubernetes.build_tolerations(), "key")
    spec["containers"] = spec.get("containers") or [{}]
    container = spec["containers"][0]
    container.setdefault("name", CONTAINER)
    container["image"] = version.code.image
    container["command"] = [*container.get("command", ()), *_PROGRAM, *arguments]
    for other in (container, *spec.get("initContainers", ())):  # so that a failure has the last line of the log
        other.setdefault("terminationMessagePolicy", "FallbackToLogsOnError")
    container.setdefault("securityContext", _CONTAINER_RESTRICTIONS)
    variables: list[dict[str, Any]] = [
        {"name": POD_VARIABLE, "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
        {"name": container_memory.LIMIT_VARIABLE, "valueFrom": {"resourceFieldRef": _MEMORY_LIMIT}},
        {"name": "SIXFOLD_BUS", "value": bus_url},
        {"name": "SIXFOLD_DATA_DIR", "value": f"{_DATA}/data"},
    ]
    _add_missing(container, "env", variables, "name")
    mounts = [{"name": "sixfold-data", "mountPath": _DATA}, {"name": "sixfold-tmp", "mountPath": _TMP}]
    _add_missing(container, "volumeMounts", mounts, "mountPath")
    _add_missing(spec, "volumes", [{"name": mount["name"], "emptyDir": {}} for mount in mounts], "name")
    metadata.setdefault("annotations", {}).setdefault(DEFAULT_CONTAINER, container["name"])
    metadata["annotations"][CONTAINER_ANNOTATION] = container["name"]
    return template


def _add_missing(parent: dict[str, Any], field: str, defaults: Sequence[Mapping[str, Any]], key: str) -> None:
    """Appends those of `defaults` to the list `field` whose `key` it lacks."""
    entries = parent.setdefault(field, [])
    keys = {entry.get(key) for entry in entries}
    entries += [default for default in defaults if default[key] not in keys]
