"""Which workers the catalog asks for. Free of I/O."""

from __future__ import annotations

from typing import NamedTuple

from sixfold.bus.base import ANY_PARTITION, Placement, TopicSpec
from sixfold_functions.serverless.catalog import APPLICATIONS, RELEASES, Catalog
from sixfold_functions.serverless.model import LIVE, Alias, Declaration, ReleaseState, Version

_PARTITIONS = TopicSpec(name="").partitions
"""The partition count for the weight of a canary that names no partitions. Any count gives each partition one version."""


class WorkerSpec(NamedTuple):
    """What a worker runs. It never changes for a worker, so another spec needs another worker."""

    version: Version
    declaration: Declaration
    revision: int
    placement: Placement
    is_canary: bool = False
    stops_at_dead_letter: bool = False


class Workload(NamedTuple):
    """The wanted workers of one function."""

    function: str
    application: str
    revision: int
    specs: tuple[WorkerSpec, ...]
    """That of the live version, and that of its canary if there is one."""
    predecessor: WorkerSpec | None = None
    """The version before, while a release waits for `specs`. It runs if no earlier workers cover all partitions."""
    must_make_room: bool = False
    """Whether an open release needs room. The function then has one worker less if it may, and gets no more."""


def list_workloads(catalog: Catalog) -> dict[str, Workload]:
    """Returns the workload of each function that a live version declares, by the function's name."""
    workloads: dict[str, Workload] = {}
    crowded = {
        item.application for item in catalog[RELEASES].values() if item.needs_room and item.finished_at_ms is None
    }
    # Releases reject a name that is taken. If two applications have one anyway, the older one keeps it.
    for application in sorted(catalog[APPLICATIONS].values(), key=lambda application: application.created_at_ms):
        alias = catalog.get_alias(application.name, LIVE)
        if alias is None or (version := catalog.get_version(application.name, alias.number)) is None:
            continue
        candidate = catalog.get_version(application.name, alias.canary.number) if alias.canary else None
        predecessors = _map_predecessors(catalog, alias)
        for declaration in version.declarations:
            name = declaration.name
            specs = _list_specs(alias, version, declaration, candidate)
            workload = Workload(name, application.name, alias.revision, specs, predecessors.get(name))
            workloads.setdefault(name, workload._replace(must_make_room=application.name in crowded))
    return workloads


def _map_predecessors(catalog: Catalog, alias: Alias) -> dict[str, WorkerSpec]:
    """Returns the specs of the version that an open release has just replaced, or given a canary, by function."""
    for release in catalog[RELEASES].values():
        if release.application != alias.application or release.previous_number is None:
            continue
        if alias.canary is None:
            is_starting = release.state is ReleaseState.SHIFTING and release.number == alias.number
        else:
            is_starting = release.state is ReleaseState.CANARY and release.canary_ends_at_ms is None
        if is_starting and (version := catalog.get_version(alias.application, release.previous_number)):
            specs = [WorkerSpec(version, item, alias.revision, ANY_PARTITION) for item in version.declarations]
            return {spec.declaration.name: build_predecessor(spec) for spec in specs}
    return {}


def build_predecessor(spec: WorkerSpec) -> WorkerSpec:
    """Returns a spec of the same code that accepts all partitions, with the priority of the revision before."""
    return WorkerSpec(spec.version, spec.declaration, spec.revision - 1, Placement(spec.revision))


def _list_specs(
    alias: Alias, version: Version, declaration: Declaration, candidate: Version | None
) -> tuple[WorkerSpec, ...]:
    priority = alias.revision + 1  # above the workers of `sixfold run`
    stable = WorkerSpec(version, declaration, alias.revision, Placement(priority))
    if alias.canary is None or candidate is None:
        return (stable,)
    partitions = alias.canary.select_partitions(_PARTITIONS)
    counterpart = next((other for other in candidate.declarations if other.name == declaration.name), None)
    if counterpart is not None and declaration.name in alias.canary.promoted:
        return (WorkerSpec(candidate, counterpart, alias.revision, Placement(priority), is_canary=True),)
    if counterpart is None or not partitions or not alias.canary.includes(declaration.name):
        return (stable,)
    canary = WorkerSpec(
        candidate,
        counterpart,
        alias.revision,
        Placement(priority, partitions=partitions),
        is_canary=True,
        stops_at_dead_letter=declaration.name in alias.canary.stops_at_dead_letter,
    )
    return stable._replace(placement=Placement(priority, excluded=partitions)), canary
