"""The check `released-functions`. It reads the catalog and the status, and changes nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping

from sixfold.capability import Problem
from sixfold.gateway.function_problems import shorten
from sixfold.process import Process
from sixfold_functions.serverless.build.objects import build_owner
from sixfold_functions.serverless.canary.dead_letters import handle_left
from sixfold_functions.serverless.catalog import (
    ALIASES,
    APPLICATIONS,
    FUNCTIONS,
    RELEASES,
    STATUS,
    STORE,
    VERSIONS,
    Catalog,
)
from sixfold_functions.serverless.desired import Workload, list_workloads
from sixfold_functions.serverless.isolation import variables
from sixfold_functions.serverless.kubernetes import objects
from sixfold_functions.serverless.model import Controller, FunctionStatus
from sixfold_functions.serverless.requests.summary import summarize
from sixfold_functions.shared.stores import content_store

GROUP_DELAY = "group.initial.rebalance.delay.ms"


async def check_functions(process: Process) -> AsyncIterator[Problem]:
    """Yields the problems of all released functions that only `sixfold doctor` looks for, because that takes long."""
    if not await _has_topics(process):
        return
    bus = process.require_bus()
    catalog = await STORE.read(process)
    versions = [
        catalog.get_version(version.application, version.number) or version for version in catalog[VERSIONS].values()
    ]
    for problem in await variables.find_key_problems(process, versions):
        yield problem
    store = content_store.get_store(process.data_dir)
    for alias in catalog[ALIASES].values():
        version = catalog.get_version(alias.application, alias.number)
        if (
            version
            and not version.code.image
            and not store.has(build_owner(version.application_id), version.code.digest)
        ):
            description = f"the code of version {alias.number} of {alias.application} is not in {store.directory}"
            yield Problem(description, f"release it again, or run `sixfold releases rollback {alias.application}`")
    async for problem in _find_incomplete_rollbacks(process, catalog):
        yield problem
    workloads = list_workloads(catalog)
    sleepers = [name for name, workload in workloads.items() if not workload.specs[0].declaration.workers_min]
    if sleepers and (delay_ms := int(await bus.read_broker_setting(GROUP_DELAY) or 0)):
        yield Problem(
            f"each wake of a sleeping function such as {min(sleepers)} waits {delay_ms:,} ms for the brokers",
            f"set {GROUP_DELAY}=0 on the brokers, or keep one worker with workers=(1, …)",
            is_warning=True,
        )


async def _has_topics(process: Process) -> bool:
    names = [STORE.topic.name, STATUS.topic.name]
    return len(await process.require_bus().count_partitions(names)) == len(names)


async def check_applications(process: Process) -> AsyncIterator[Problem]:
    """Finds released functions that do not run, and applications whose last release has failed."""
    if not await _has_topics(process):
        return
    statuses = (await STATUS.read(process))[FUNCTIONS]
    catalog = await STORE.read(process)
    for problem in find_problems(list_workloads(catalog), statuses, catalog.controller):
        yield problem
    by_time = sorted(catalog[RELEASES].values(), key=lambda release: release.started_at_ms)
    for name, release in {release.application: release for release in by_time}.items():
        if release.has_failed and name in catalog[APPLICATIONS]:
            yield Problem(
                shorten(summarize(release)),
                f"see `sixfold releases show {name}`; correct the cause, and release it again",
                is_warning=True,
                status="failed",
                subject=name,
                consequence="the new code is not live",
                since_ms=release.finished_at_ms,
                panel="releases",
                query={"name": name},
            )


async def _find_incomplete_rollbacks(process: Process, catalog: Catalog) -> AsyncIterator[Problem]:
    last_releases = {
        (release.application, release.number): release
        for release in sorted(catalog[RELEASES].values(), key=lambda release: release.started_at_ms)
    }
    for (name, number), release in last_releases.items():
        if number and release.has_failed and not release.is_rollback and catalog.get_version(name, number):
            _, left = await handle_left(process, catalog, name, number, should_redrive=False)
            for function, count in left.counts.items() if left else ():
                fix = f"see `sixfold dlq list {function}`; redrive them with --out-of-order, or delete them"
                yield Problem(
                    f"the rollback of {name} is incomplete: version {number} has left {count:,} dead letters", fix
                )


def find_problems(
    workloads: Mapping[str, Workload], statuses: Mapping[str, FunctionStatus], controller: Controller | None
) -> Iterator[Problem]:
    """Finds the functions that the host cannot run, and those that no host has taken up."""
    unattended = []
    for name, workload in sorted(workloads.items()):
        status = statuses.get(name)
        if status is None or status.wanted_revision != workload.revision:
            unattended.append(name)
        elif status.problem:
            logs = f"sixfold logs {name}"
            if controller:
                selector = objects.format_function_selector(name)
                logs = f"kubectl logs --namespace {controller.namespace} --selector {selector} --prefix"
            fix = f"see `{logs}`; release a fix, or run `sixfold releases rollback {workload.application}`"
            yield Problem(
                f"{name}: {status.problem}",
                fix,
                status="failing",
                subject=workload.application,
                consequence="its events wait, or its old workers continue",
                panel="releases",
                query={"name": workload.application},
            )
    if unattended:
        fix = "start it with `sixfold up` or `sixfold start serverless.host`, or see `sixfold logs serverless.host`"
        if controller:
            fix = f"see `kubectl logs --namespace {controller.namespace} deployment/sixfold-controller`"
        yield Problem(
            f"the host has not taken up {len(unattended)} released functions, such as {unattended[0]}",
            fix,
            is_warning=True,
        )
