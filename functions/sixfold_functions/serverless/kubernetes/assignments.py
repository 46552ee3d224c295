"""Translates between the specs of workers and the assignments of Deployments. Free of I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping

from msgspec.structs import replace

from sixfold_functions.serverless.desired import WorkerSpec
from sixfold_functions.serverless.kubernetes.objects import format_deployment_name
from sixfold_functions.serverless.model import AssignedWorker, Assignment, Configuration, Version

_IDENTITY = re.compile(r"released\.pod-([a-z0-9-]+)\.")


def build_assignments(counts: Mapping[WorkerSpec, int]) -> dict[str, Assignment]:
    """Returns an assignment for each version in the `counts` of one function, by the name of its Deployment.

    All revisions of a version share its pods. So a canary and a rollback do not replace the pods of the live version.
    """
    assignments: dict[str, Assignment] = {}
    for spec, count in sorted(counts.items(), key=lambda item: item[0].placement.priority):
        name = format_deployment_name(spec.declaration.name, spec.version)
        assignment = assignments.get(name) or Assignment(
            version=replace(spec.version, configuration=Configuration(memory_mb=0), declarations=(), acls=()),
            declaration=spec.declaration,
            replicas=0,
            workers=(),
            timeout_s=max(other.declaration.timeout_s for other in counts),
        )
        workers = (*assignment.workers, to_assigned(spec)) if count else assignment.workers
        assignments[name] = replace(assignment, replicas=max(assignment.replicas, count), workers=workers)
    return assignments


def to_assigned(spec: WorkerSpec) -> AssignedWorker:
    return AssignedWorker(
        revision=spec.revision,
        placement=spec.placement,
        is_canary=spec.is_canary,
        stops_at_dead_letter=spec.stops_at_dead_letter,
    )


def list_specs(assignment: Assignment, version: Version) -> list[WorkerSpec]:
    """Returns the specs of the workers in each pod."""
    return [
        WorkerSpec(
            version,
            assignment.declaration,
            worker.revision,
            worker.placement,
            worker.is_canary,
            worker.stops_at_dead_letter,
        )
        for worker in assignment.workers
    ]


def format_identity(pod: str) -> str:
    """Returns the part of the names of a pod's processes and group members that follows `released.`."""
    return f"pod-{pod}"


def find_pod(name: str) -> str | None:
    """Returns the pod of a process or a group member; None if it does not belong to one."""
    match = _IDENTITY.match(name)
    return match[1] if match else None
