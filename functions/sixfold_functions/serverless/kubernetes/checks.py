"""Runs the checks of a release in a pod of the new image, and pins the image by the digest that the pod has pulled."""

from __future__ import annotations

import asyncio
import importlib.metadata
import re
import uuid
import zlib
from typing import Any

import msgspec
from msgspec.structs import replace

from sixfold import errors
from sixfold.concurrency.tasks import shield
from sixfold.process import Process
from sixfold_functions.serverless.build import images
from sixfold_functions.serverless.catalog import RELEASES, STORE
from sixfold_functions.serverless.kubernetes import objects
from sixfold_functions.serverless.kubernetes.api import Api, ApiRejectedError
from sixfold_functions.serverless.kubernetes.pod_status import PodState, is_over_quota
from sixfold_functions.serverless.kubernetes.reports import LOST_TICKS, CheckReport, Reports
from sixfold_functions.serverless.kubernetes.workers import NEW_NODE_S
from sixfold_functions.serverless.model import Version
from sixfold_functions.serverless.release import readiness
from sixfold_functions.serverless.requests import checking
from sixfold_functions.serverless.requests.checking import Checked, OnResult
from sixfold_functions.serverless.requests.plan import find_open_release
from sixfold_functions.serverless.sandboxed.checks import protocol

START_TIMEOUT_S = 600.0
"""How long the pod may take to start while Kubernetes reports no problem, for example to pull a large image."""
_POLL_INTERVAL_S = 0.1
_QUOTA_RETRY_S = 1.0
_ADVICE = {
    'is forbidden: User ".*" cannot ': (
        "apply the output of `sixfold generate controller` again, which has the controller's Role and RoleBinding"
    ),
    "failed quota: .* must specify": (
        "give each container `resources` in --pod-template FILE, such as `spec: {containers: [{resources: "
        "{requests: {cpu: 200m, memory: 256Mi}, limits: {cpu: 1, memory: 512Mi}}}]}`"
    ),
    "has runAsNonRoot and image": (
        "give the image a numeric user, such as `USER 1000`, or pass --pod-template FILE with "
        "`spec: {securityContext: {runAsUser: 1000}}`"
    ),
    "ErrImagePull|ImagePullBackOff": (
        "if the registry is private, add `imagePullSecrets` to the pod's ServiceAccount or to --pod-template FILE"
    ),
}
"""What to do next, by a pattern in Kubernetes' reason."""


class PodError(errors.SixfoldError):
    """The pod of the checks does not start, or has ended without a result."""


class DisruptedError(errors.TemporaryError):
    """The pod of the checks was evicted or deleted."""


async def check(
    process: Process, api: Api, reports: Reports, candidate: Version, live: Version | None, on_result: OnResult
) -> Checked:
    """Implements `Platform.check`. The platform deletes the pod when it is no longer in `reports.checks`."""
    results = checking.Results(on_result)
    name = objects.format_check_name(candidate.application, uuid.uuid4().hex)
    reports.checks[name] = asyncio.get_running_loop().create_future()
    try:
        admitted = await _create_pod(process, api, name, candidate, live)
        report = await _wait_for_report(process, api, reports, name, candidate.application)
        version = _pin_image(admitted, api.pods[name].image_id, report.entry_point)
    except (ApiRejectedError, PodError) as error:
        advice = [text for pattern, text in _ADVICE.items() if re.search(pattern, str(error))]
        check_name = "room" if is_over_quota(str(error)) else "image"
        await results.add(check_name, ["; ".join([str(error), *advice])])
        return results.finish(candidate)
    finally:
        del reports.checks[name]
    await results.add("image", detail=_describe_image(version.code.image, report))

    code, *others = _decode(report)
    await results.add("code", code.problems, code.detail)
    if code.problems:
        return results.finish(candidate)
    if not version.declarations:
        version = replace(version, declarations=checking.list_declarations(code), acls=code.acls)
    await results.add("names", await checking.check_names(process, version, code))
    for check_name, other in zip(protocol.NAMES[1:], others, strict=False):
        await results.add(check_name, other.problems, other.detail)
    if results.has_problems():
        return results.finish(candidate)
    return results.finish(await checking.add_manifest(process, version, code))


async def _create_pod(process: Process, api: Api, name: str, candidate: Version, live: Version | None) -> Version:
    """Returns `candidate` with a pod template that the namespace admits. Raises PodError and as `Api.apply`."""
    try:
        await _apply_within_quota(
            process, api, candidate.application, objects.build_check_pod(name, candidate, live, process.bus_url)
        )
    except ApiRejectedError as error:
        if 'violates PodSecurity "restricted' not in str(error):
            raise
        candidate = objects.restrict(candidate)
        await _apply_within_quota(
            process, api, candidate.application, objects.build_check_pod(name, candidate, live, process.bus_url)
        )
    return candidate


async def _apply_within_quota(process: Process, api: Api, application: str, pod: dict[str, Any]) -> None:
    """Waits for the quota of pods that are ending, such as those of the last release. Raises PodError and as `apply`."""
    started_s = expected_s = process.clock.monotonic()
    while True:
        try:
            return await api.apply(pod)
        except ApiRejectedError as error:
            if not is_over_quota(str(error)):
                raise
            now_s = process.clock.monotonic()
            if api.has_terminating_pods and now_s - started_s < START_TIMEOUT_S:
                expected_s = now_s
            if now_s - expected_s >= readiness.PROBLEM_TIMEOUT_S:
                raise PodError(f"{error}; {readiness.ROOM_ADVICE}") from error
        if now_s - expected_s >= readiness.ROOM_TIMEOUT_S:
            await _request_room(process, application)
        await process.clock.sleep(_QUOTA_RETRY_S)


async def _request_room(process: Process, application: str) -> None:
    """A slow or hanging version is scaled up until no room is left for its fix."""

    async def write() -> None:
        async with STORE.lock(process) as catalog:
            release = find_open_release(catalog, application)
            if release is not None and not release.needs_room:
                await STORE.write(process, RELEASES.put(release.id, replace(release, needs_room=True)))

    await shield(write())  # a cancelled write could arrive after the lock is free


async def _wait_for_report(process: Process, api: Api, reports: Reports, name: str, application: str) -> CheckReport:
    """Returns when the pod has reported, and its status has its image. Raises PodError and DisruptedError."""
    result = reports.checks[name]
    started_s = without_problem_s = process.clock.monotonic()
    running_ticks = reports.ticks
    has_appeared = False
    problem = ""
    while True:
        await process.clock.sleep(_POLL_INTERVAL_S)
        now_s = process.clock.monotonic()
        has_appeared |= name in api.pods
        pod = api.pods.get(name, PodState("", is_pending=not has_appeared, is_leaving=has_appeared))
        if result.done() and pod.image_id:
            return result.result()
        if pod.is_leaving and not pod.has_exited:
            raise DisruptedError(f"the pod {name} of the checks was evicted or deleted")
        if not pod.has_exited:
            running_ticks = reports.ticks
        elif reports.ticks - running_ticks >= LOST_TICKS:  # its report would have arrived
            advice = "; it needs `python3` with Sixfold in its image, and access to Kafka" if pod.image_id else ""
            raise PodError(f"the pod has ended without a result ({pod.ending}){advice}")
        # Later messages about an image only say that the kubelet waits.
        problem = pod.problem and (problem or pod.problem)
        if not problem or (pod.is_unschedulable and api.has_terminating_pods):
            without_problem_s = now_s
        elif now_s - without_problem_s >= readiness.PROBLEM_TIMEOUT_S:
            raise PodError(f"the pod does not start: {problem}")
        elif pod.is_unschedulable and now_s - without_problem_s >= NEW_NODE_S:
            await _request_room(process, application)
        if pod.is_pending and now_s - started_s >= START_TIMEOUT_S:
            raise PodError(f"the pod has not started within {START_TIMEOUT_S:g} s; see `kubectl get events`")


def _pin_image(version: Version, image_id: str, entry_point: str) -> Version:
    """Raises PodError. `image_id` is from the status of the pod."""
    image = images.parse(version.code.image)
    digest = image.digest or image_id.partition("@sha256:")[2]
    if not digest:
        raise PodError(
            f"expected the digest of {image.reference} in the status of its pod, found {image_id!r}; name the image "
            f"as {image.repository}@sha256:DIGEST"
        )
    code = replace(version.code, image=f"{image.repository}@sha256:{digest}", digest=digest, entry_point=entry_point)
    return replace(version, code=code)


def _describe_image(image: str, report: CheckReport) -> str:
    """Another version is no problem, because an upgrade or a rollback mixes two versions for a while."""
    own_version = importlib.metadata.version("sixfold")
    if report.sixfold_version in ("", own_version):
        return image
    return (
        f"{image}; warning: it has Sixfold {report.sixfold_version}, and the controller has {own_version}; "
        "use the same version for both"
    )


def _decode(report: CheckReport) -> list[protocol.Report]:
    try:
        data = zlib.decompressobj().decompress(report.compressed, checking.REPORT_BYTES_MAX)
        return msgspec.json.decode(data, type=list[protocol.Report])
    except (zlib.error, msgspec.DecodeError) as error:
        problem = f"its result cannot be read ({error}); give the image the same version of Sixfold as the controller"
        return [protocol.Report(problems=(problem,))]
