"""The templates of a new project's directory `kubernetes`: its manifests, and the script that applies them.

They fit the project's Containerfile. docs/operations/kubernetes.md explains them.
"""

from __future__ import annotations

_OBJECT_NAME_CHARS_MAX = 50
"""Kubernetes allows 63 characters for a Service or a Job, whose name has a suffix."""

_SETTINGS = """\
# The settings of the Job and of the Deployment.
apiVersion: v1
kind: ConfigMap
metadata: {name: $object_name}
data:
  # Your brokers. With KEDA, use an address that also works in its namespace.
  SIXFOLD_BUS: kafka://kafka.kafka.svc:9092
  # Below the root of the volume, which belongs to root.
  SIXFOLD_DATA_DIR: /data/sixfold
  SIXFOLD_LOG_FORMAT: json
"""

_TOPICS = """\
# Creates and updates the application's topics. deploy.sh runs it before each version, and fills in the image.
apiVersion: batch/v1
kind: Job
metadata: {name: $object_name-topics}
spec:
  # Another attempt does not resolve a conflict.
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      volumes:
        - {name: data, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
      containers:
        - name: topics
          image: IMAGE
          args: [topics, apply]
          envFrom: [{configMapRef: {name: $object_name}}]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {cpu: "1", memory: 1Gi}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
"""

_DEPLOYMENT = """\
# Runs all functions of the application in each pod. It needs the Secret $object_name-dashboard.
# deploy.sh fills in the image.
apiVersion: apps/v1
kind: Deployment
metadata: {name: $object_name}
spec:
  # No `replicas`: `kubectl scale` or KEDA sets them.
  # The old pod stays until the new one has handled events for this long without a crash or a halt. Keep it below 60.
  minReadySeconds: 20
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  selector:
    matchLabels: {app.kubernetes.io/name: $object_name}
  template:
    metadata:
      labels: {app.kubernetes.io/name: $object_name}
      annotations:
        kubectl.kubernetes.io/default-container: functions
        prometheus.io/scrape: "true"
        prometheus.io/port: "6480"
        prometheus.io/path: /metrics
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Handlers get 20 seconds. The rest is for the last commit, and to close resources and connections.
      terminationGracePeriodSeconds: 60
      securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      volumes:
        - {name: data, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        - {name: dashboard, secret: {secretName: $object_name-dashboard, defaultMode: 288}} # 0440
      containers:
        - name: functions
          image: IMAGE
          args: [run, --host, 0.0.0.0, --port, "6480", --public-metrics]
          envFrom: [{configMapRef: {name: $object_name}}]
          env:
            - {name: SIXFOLD_DASHBOARD_TOKEN_FILE, value: /secrets/dashboard/token}
            - {name: SIXFOLD_GATEWAY_NAMES, value: $object_name}
            - {name: SIXFOLD_MEMORY_LIMIT_BYTES, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: "1"}}}
          ports: [{name: http, containerPort: 6480}]
          startupProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 90}
          livenessProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          # A crash fails this probe for at least five seconds, and one failure restarts minReadySeconds.
          readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 1}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          # Each function has a process, so raise these values as you add functions.
          resources: {requests: {cpu: 500m, memory: 384Mi}, limits: {cpu: "2", memory: 2Gi}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: dashboard, mountPath: /secrets/dashboard, readOnly: true}
---
# The dashboard. Each pod shows the functions of all pods.
apiVersion: v1
kind: Service
metadata: {name: $object_name}
spec:
  selector: {app.kubernetes.io/name: $object_name}
  ports: [{name: https, port: 6480, targetPort: http}]
"""

_DEPLOY_SCRIPT = """\
#!/bin/sh
# Deploys an image in kubectl's current namespace: sh kubernetes/deploy.sh IMAGE
# Give each version a new tag. Kubernetes starts no rollout for the tag that already runs.
set -eu
image=$${1:?expected an image, such as registry.example.com/$object_name:1}
directory=$$(dirname "$$0")

apply() {
  manifest=$$(sed "s|image: IMAGE|image: $$image|" "$$directory/$$1")
  printf '%s\\n' "$$manifest" | kubectl apply --filename -
}

apply settings.yaml

kubectl delete job $object_name-topics --ignore-not-found --cascade=foreground
apply topics.yaml
# An injected sidecar would keep the Job running, so this waits for its container.
exit_code='jsonpath={.items[*].status.containerStatuses[?(@.name=="topics")].state.terminated.exitCode}'
for _ in $$(seq 300); do
  code=$$(kubectl get pods --selector job-name=$object_name-topics --output="$$exit_code")
  [ -z "$$code" ] || break
  sleep 1
done
[ -n "$$code" ] || { echo "The Job has not ended in five minutes; see: kubectl describe job $object_name-topics" >&2 && exit 1; }
kubectl logs job/$object_name-topics --container topics
kubectl delete job $object_name-topics --cascade=foreground
[ "$$code" = 0 ] || { echo "The Job $object_name-topics failed, so $$image was not deployed." >&2 && exit 1; }

apply deployment.yaml
kubectl rollout status deployment/$object_name
# That command also succeeds after `kubectl rollout undo`.
running=$$(kubectl get deployment $object_name --output='jsonpath={.spec.template.spec.containers[?(@.name=="functions")].image}')
[ "$$running" = "$$image" ] || { echo "Expected $$image after the rollout, found $$running." >&2 && exit 1; }
"""

TEMPLATES = {
    "kubernetes/settings.yaml": _SETTINGS,
    "kubernetes/topics.yaml": _TOPICS,
    "kubernetes/deployment.yaml": _DEPLOYMENT,
    "kubernetes/deploy.sh": _DEPLOY_SCRIPT,
}
"""By path. `$object_name` is the result of `format_object_name`."""


def format_object_name(project_name: str) -> str:
    """Returns the name of a project's Kubernetes objects, which is a DNS label (RFC 1035)."""
    return project_name.replace("_", "-")[:_OBJECT_NAME_CHARS_MAX].rstrip("-")
