"""Reads the state of a Deployment, and who else has changed it. Free of I/O.

A comparison with the applied object would take defaults and the changes of admission webhooks for edits. Those have no
field manager.

Source: Kubernetes documentation, "Server-Side Apply", "Field management".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

FIELD_MANAGER = "sixfold-controller"
_CREATE_FAILURES = ("FailedCreate", "ReplicaSetCreateError")
"""The reasons in the conditions of a Deployment whose pods, or whose ReplicaSet, the API server rejects."""


class DeploymentState(NamedTuple):
    """What the controller needs to know about a Deployment."""

    replicas: int
    problem: str
    """Why it cannot create pods, for example because of a quota."""
    uid: str = ""
    generation: int = 0
    """Rises with each change of its `spec` or its annotations."""
    editors: tuple[str, ...] = ()
    """The other field managers of its `spec`, such as `kubectl-set`."""
    spec: Mapping[str, Any] = {}
    has_old_pods: bool = False
    """Whether it may have pods of an earlier template."""

    def has_changed_since(self, earlier: DeploymentState) -> bool:
        """A state from the cache may be older than `earlier`."""
        return self.uid != earlier.uid or (self.generation > earlier.generation and self.spec != earlier.spec)


def describe(deployment: Mapping[str, Any]) -> DeploymentState:
    """Returns the state of a Deployment object."""
    metadata = deployment["metadata"]
    status = deployment.get("status", {})
    failures = [item for item in status.get("conditions", ()) if item.get("reason") in _CREATE_FAILURES]
    is_observed = status.get("observedGeneration") == metadata["generation"]
    return DeploymentState(
        replicas=deployment["spec"]["replicas"],
        problem=failures[0].get("message", "") if failures else "",
        uid=metadata["uid"],
        generation=metadata["generation"],
        editors=tuple(
            entry.get("manager", "unknown") for entry in metadata.get("managedFields", ()) if _is_edit(entry)
        ),
        spec=deployment["spec"],
        has_old_pods=not is_observed or status.get("replicas", 0) > status.get("updatedReplicas", 0),
    )


def _is_edit(entry: Mapping[str, Any]) -> bool:
    """Annotations of the pods are no edit: `kubectl rollout restart` and similar tools set them."""
    if entry.get("manager") == FIELD_MANAGER:
        return False
    fields = entry.get("fieldsV1", {}).get("f:spec", {})
    for key in ("f:template", "f:metadata", "f:annotations"):
        if fields.keys() - {key}:
            return True
        fields = fields.get(key, {})
    return False


def build_reset(document: Mapping[str, Any], state: DeploymentState) -> list[dict[str, Any]]:
    """Returns a JSON patch to the `spec` of `document`. Server-side apply would keep the fields that others have added."""
    current_annotations = state.spec["template"]["metadata"].get("annotations", {})
    annotations = current_annotations | document["spec"]["template"]["metadata"]["annotations"]
    return [
        {"op": "test", "path": "/metadata/generation", "value": state.generation},
        {"op": "replace", "path": "/spec", "value": document["spec"]},
        {"op": "replace", "path": "/spec/template/metadata/annotations", "value": annotations},
    ]
