"""Reads the status of a pod. Free of I/O.

Source: Kubernetes documentation, "Pod Lifecycle" and "Disruptions".
"""

from __future__ import annotations

import datetime
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from sixfold.supervisor.child import find_error
from sixfold_functions.serverless.kubernetes.objects import (
    CONTAINER,
    CONTAINER_ANNOTATION,
    DEFAULT_CONTAINER,
    DEPLOYMENT_LABEL,
)

_NORMAL_WAITS = ("ContainerCreating", "PodInitializing")
_SETUP_FAILURES = ("FailedMount", "FailedAttachVolume", "FailedCreatePodSandBox")
"""Only events report these. They are over when the kubelet pulls the image."""
_NEW_NODE_EVENTS = ("TriggeredScaleUp", "Nominated")
"""The Cluster Autoscaler and Karpenter report with these that they add a node for the pod."""
_MESSAGE_CHARS_MAX = 700
_SIGNAL_CODES_START = 128
"""A higher exit code is that of a signal. A killed process has not logged why it ends."""


class Event(NamedTuple):
    """An event of Kubernetes about a pod."""

    reason: str
    message: str


class PodState(NamedTuple):
    """What Kubernetes knows about a pod and the container of its functions."""

    deployment: str
    """Empty for a pod of the checks."""
    is_pending: bool = False
    is_running: bool = False
    """Whether the container runs, as far as Kubernetes knows."""
    is_leaving: bool = False
    """Whether it was deleted or evicted, or has ended. That is no fault of its code."""
    restarts: int = 0
    ending: str = ""
    """How the container has last ended."""
    has_exited: bool = False
    """Whether the container has ended by itself, and stays ended."""
    problem: str = ""
    """Kubernetes' reason why it does not start."""
    image_id: str = ""
    is_unschedulable: bool = False
    """Whether it fits on no node, and none is being added."""
    deleted_at_s: float = 0.0
    """If it is terminating: the end of its grace period. Until it has ended, it counts for quotas and for its node."""
    image: str = ""

    def find_image_problem(self, digest: str) -> str:
        """Returns a text if the container runs another image. A webhook may name a mirror, so only the digest counts."""
        if not self.is_running or digest in self.image or digest in self.image_id:
            return ""
        return f"expected the released image, found {self.image}; delete the pod if Kubernetes does not replace it"


def is_over_quota(reason: str) -> bool:
    """Whether the API server has rejected an object only because a ResourceQuota is used up."""
    return "exceeded quota" in reason


def get_container(pod: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the container of the functions in a Pod object. A webhook may have put other ones before it."""
    annotations = pod["metadata"].get("annotations", {})
    name = annotations.get(CONTAINER_ANNOTATION) or annotations.get(DEFAULT_CONTAINER) or CONTAINER
    return next((container for container in pod["spec"]["containers"] if container["name"] == name), {"name": name})


def describe(pod: Mapping[str, Any], events: Sequence[Event] = ()) -> PodState:
    """Returns the state of a Pod object."""
    status = pod.get("status", {})
    name = get_container(pod)["name"]
    container: Mapping[str, Any] = next(
        (item for item in status.get("containerStatuses", ()) if item["name"] == name), {}
    )
    state = container.get("state", {})
    conditions = {item["type"]: item for item in status.get("conditions", ())}
    has_ended = status.get("phase") in ("Failed", "Succeeded")
    is_disrupted = (
        "deletionTimestamp" in pod["metadata"] or conditions.get("DisruptionTarget", {}).get("status") == "True"
    )
    termination = state.get("terminated") or container.get("lastState", {}).get("terminated")
    scheduled = conditions.get("PodScheduled", {})
    problem = "" if "running" in state else _find_problem(name, status, scheduled, events)
    deleted_at = pod["metadata"].get("deletionTimestamp")
    return PodState(
        deployment=pod["metadata"].get("labels", {}).get(DEPLOYMENT_LABEL, ""),
        is_pending=status.get("phase", "Pending") == "Pending" and "running" not in state,
        is_running="running" in state and not has_ended,
        is_leaving=has_ended or is_disrupted,
        restarts=container.get("restartCount", 0),
        ending=_describe_termination(termination) if termination else _describe_early_end(status),
        has_exited=not is_disrupted and ("terminated" in state or has_ended),
        problem=problem,
        is_unschedulable=bool(problem) and scheduled.get("reason") == "Unschedulable",
        deleted_at_s=datetime.datetime.fromisoformat(deleted_at).timestamp() if deleted_at else 0.0,
        image_id=container.get("imageID", ""),
        image=get_container(pod).get("image", ""),
    )


def _find_problem(name: str, status: Mapping[str, Any], scheduled: Mapping[str, Any], events: Sequence[Event]) -> str:
    reasons = {event.reason for event in events}
    if scheduled.get("status") == "False":
        return "" if reasons.intersection(_NEW_NODE_EVENTS) else _format(scheduled)
    containers = sorted(status.get("containerStatuses", ()), key=lambda container: container["name"] != name)
    for container in (*status.get("initContainerStatuses", ()), *containers):
        waiting = container.get("state", {}).get("waiting")
        if waiting and waiting.get("reason") not in _NORMAL_WAITS:
            termination = container.get("lastState", {}).get("terminated")
            is_crash = termination and waiting.get("reason") == "CrashLoopBackOff"
            problem = f"CrashLoopBackOff after {_describe_termination(termination)}" if is_crash else _format(waiting)
            return problem if container["name"] == name else f"its container {container['name']}: {problem}"
    failures = [event for event in events if event.reason in _SETUP_FAILURES]
    if failures and reasons.isdisjoint(("Pulling", "Pulled")) and status.get("phase") == "Pending":
        return _format(failures[-1]._asdict())
    return ""


def _describe_early_end(status: Mapping[str, Any]) -> str:
    """Returns why a pod has ended before the container of its functions has started; empty if it has not."""
    for container in status.get("initContainerStatuses", ()):
        termination = container.get("state", {}).get("terminated")
        if termination and termination["exitCode"]:
            return f"its init container {container['name']}: {_describe_termination(termination)}"
    return _format(status)


def _describe_termination(termination: Mapping[str, Any]) -> str:
    code = termination["exitCode"]
    last_line = termination.get("message", "").strip().rpartition("\n")[2]
    message = "" if code > _SIGNAL_CODES_START else find_error(last_line)
    return _format({"reason": f"{termination.get('reason')}, exit code {code}", "message": message})


def _format(detail: Mapping[str, Any]) -> str:
    return ": ".join(filter(None, (detail.get("reason"), detail.get("message"))))[:_MESSAGE_CHARS_MAX]
