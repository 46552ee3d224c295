"""The rules of a company's namespace: Pod Security `restricted`, a quota, and a webhook that injects a sidecar."""

from __future__ import annotations

import base64
import contextlib
import http.server
import json
import ssl
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.cloud.kubernetes.clusters import Cluster
from tests.cloud.kubernetes.images import run

SIDECAR = "proxy"
_RESOURCES = {"cpu": "10m", "memory": "16Mi"}


@contextlib.contextmanager
def limit_pods(cluster: Cluster, namespace: str, count: int) -> Iterator[None]:
    """The namespace can have `count` pods during the block."""
    option = f"--namespace={namespace}"
    cluster.kubectl(option, "create", "quota", "pods", f"--hard=pods={count}")
    try:
        cluster.kubectl(option, "wait", "resourcequota/pods", "--for=jsonpath={.status.used}")
        yield
    finally:
        cluster.kubectl(option, "delete", "resourcequota/pods")


@contextlib.contextmanager
def enforce(cluster: Cluster, namespace: str) -> Iterator[None]:
    """Sets the level `restricted`. During the block, each new pod gets a sidecar as its first container."""
    cluster.kubectl("label", f"namespace/{namespace}", "pod-security.kubernetes.io/enforce=restricted")
    images = cluster.images
    sidecar = {
        "name": SIDECAR,
        "image": images.derive(images.sixfold_image(["kubernetes"]), f"{namespace}/proxy:1", env={"ROLE": SIDECAR}),
        "command": ["sh", "-c", "trap exit TERM; sleep infinity & wait"],
        "resources": {"requests": _RESOURCES, "limits": _RESOURCES},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "runAsNonRoot": True,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
    with _serve_patch(cluster.host, [{"op": "add", "path": "/spec/containers/0", "value": sidecar}]) as client_config:
        webhook = {
            "name": "sidecar.example.com",
            "clientConfig": client_config,
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
        }
        configuration = {
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "MutatingWebhookConfiguration",
            "metadata": {"name": namespace},
            "webhooks": [webhook],
        }
        cluster.kubectl("create", "--filename=-", input=json.dumps(configuration))
        try:
            yield
        finally:
            cluster.kubectl("delete", f"mutatingwebhookconfiguration/{namespace}")


@contextlib.contextmanager
def _serve_patch(host: str, patch: list[Any]) -> Iterator[dict[str, str]]:
    """Answers each admission review with a JSON patch. Yields the `clientConfig` of the webhook."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            review["response"] = {
                "uid": review.pop("request")["uid"],
                "allowed": True,
                "patchType": "JSONPatch",
                "patch": base64.b64encode(json.dumps(patch).encode()).decode(),
            }
            body = json.dumps(review).encode()
            self.send_response_only(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with tempfile.TemporaryDirectory() as directory, http.server.ThreadingHTTPServer((host, 0), Handler) as server:
        key = Path(directory, "key")
        certificate = Path(directory, "certificate")
        subject = ("-subj", "/CN=webhook", "-addext", f"subjectAltName=IP:{host}")
        run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", *subject, "-keyout", key, "-out", certificate)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            bundle = base64.b64encode(certificate.read_bytes()).decode()
            yield {"url": f"https://{host}:{server.server_port}", "caBundle": bundle}
        finally:
            server.shutdown()
