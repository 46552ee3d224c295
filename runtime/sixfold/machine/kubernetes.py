"""What Kubernetes gives a pod by default: environment variables and tolerations.

Source: Kubernetes documentation, Service, "Environment variables", and "Taint based Evictions".
"""

from __future__ import annotations

import re
from collections.abc import Mapping

_SERVICE_LINK = re.compile(r"_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)?)$")


def is_pod(environ: Mapping[str, str]) -> bool:
    """Whether `environ` is that of a pod. `enableServiceLinks: false` does not remove this variable."""
    return "KUBERNETES_SERVICE_HOST" in environ


def is_service_link(name: str) -> bool:
    """Whether Kubernetes may have set the variable `name` for a Service, such as one named `sixfold-kafka`."""
    return _SERVICE_LINK.search(name) is not None


def build_tolerations() -> list[dict[str, object]]:
    """Returns tolerations with which a pod on a lost node is replaced after 10 seconds, and not after 5 minutes."""
    return [
        {"key": f"node.kubernetes.io/{state}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10}
        for state in ("not-ready", "unreachable")
    ]
