"""The objects of Kubernetes that run the controller of releases in one namespace."""

from __future__ import annotations

from typing import Any

from sixfold.kubernetes import build_tolerations

NAME = "sixfold-controller"
PORT = 6480
_MODULE = "sixfold_functions.serverless.kubernetes.controller"
_RULES = (
    {"apiGroups": ["apps"], "resources": ["deployments"], "verbs": ["list", "watch", "create", "patch", "delete"]},
    # It creates and deletes only the pods of the checks. Server-side apply needs `patch` for that.
    {"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch", "create", "patch", "delete"]},
    # Only they say why a volume is not mounted, or that a node is being added.
    {"apiGroups": [""], "resources": ["events"], "verbs": ["list"]},
)


def build_objects(image: str, bus_url: str) -> list[dict[str, Any]]:
    """Returns the ServiceAccount, its Role and RoleBinding, and the Deployment. They name no namespace."""
    labels = {"app.kubernetes.io/name": NAME}
    metadata = {"name": NAME, "labels": labels}
    rbac = "rbac.authorization.k8s.io"
    annotations = {"kubectl.kubernetes.io/default-container": "controller"}  # a webhook may inject another one first
    template = {"metadata": {"labels": labels, "annotations": annotations}, "spec": _build_pod_spec(image, bus_url)}
    return [
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata},
        {"apiVersion": f"{rbac}/v1", "kind": "Role", "metadata": metadata, "rules": list(_RULES)},
        {
            "apiVersion": f"{rbac}/v1",
            "kind": "RoleBinding",
            "metadata": metadata,
            "subjects": [{"kind": "ServiceAccount", "name": NAME}],
            "roleRef": {"apiGroup": rbac, "kind": "Role", "name": NAME},
        },
        {
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": metadata,
            "spec": {"selector": {"matchLabels": labels}, "template": template},
        },
    ]


def _build_pod_spec(image: str, bus_url: str) -> dict[str, Any]:
    container = {
        "name": "controller",
        "image": image,
        "command": ["python3", "-P", "-m", _MODULE],
        "envFrom": [{"configMapRef": {"name": NAME, "optional": True}}],
        "env": [
            {"name": "SIXFOLD_BUS", "value": bus_url},
            {"name": "SIXFOLD_DATA_DIR", "value": "/tmp/sixfold"},  # noqa: S108 (the pod's own)
            {"name": "SIXFOLD_LOG_FORMAT", "value": "json"},
            {"name": "SIXFOLD_APP", "value": ""},  # the image may be that of an application
        ],
        "ports": [{"name": "https", "containerPort": PORT}],
        "startupProbe": _build_probe("/livez", period_s=1, failures=180),
        "livenessProbe": _build_probe("/livez", period_s=10, failures=6),
        "readinessProbe": _build_probe("/readyz", period_s=2, failures=5),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "readOnlyRootFilesystem": True,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
        },
        # A ResourceQuota rejects a pod that lacks a value which it counts.
        "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": "1", "memory": "1Gi"}},
        "volumeMounts": [
            {"name": "tmp", "mountPath": "/tmp"},  # noqa: S108
            {"name": "secrets", "mountPath": "/secrets", "readOnly": True},
        ],
    }
    return {
        "serviceAccountName": NAME,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 1000,
            "runAsGroup": 1000,
            "fsGroup": 1000,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "tolerations": build_tolerations(),
        "containers": [container],
        "volumes": [
            {"name": "tmp", "emptyDir": {}},
            {"name": "secrets", "secret": {"secretName": NAME, "optional": True, "defaultMode": 0o440}},
        ],
    }


def _build_probe(path: str, *, period_s: int, failures: int) -> dict[str, Any]:
    request = {"path": path, "port": "https"}
    return {"httpGet": request, "periodSeconds": period_s, "timeoutSeconds": 5, "failureThreshold": failures}
