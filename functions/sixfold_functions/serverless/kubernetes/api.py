"""The API server of Kubernetes, in one namespace. No other module imports lightkube."""

from __future__ import annotations

import asyncio
import contextlib
import re
import ssl
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any

import httpx2
import lightkube
import structlog
from lightkube.resources import apps_v1, core_v1
from lightkube.types import CascadeType, PatchType

from sixfold import errors
from sixfold.concurrency.backoff import Backoff
from sixfold.machine.clock import Clock
from sixfold_functions.serverless.kubernetes import deployments, objects, pod_status
from sixfold_functions.serverless.kubernetes.deployments import DeploymentState
from sixfold_functions.serverless.kubernetes.pod_status import PodState

_WATCH_S = 120.0
"""After this time, the objects are listed again, in case the watch has stalled."""
_EVENTS_S = 3.0
_DENIAL = re.compile(r'is forbidden: (User ".*" cannot |not yet ready to handle request)')
"""An API server that starts responds like this until it has read the Roles, and its admission plugins are ready."""
_DENIAL_S = 30.0
"""How long such a request is retried before it counts as rejected."""
_KINDS: Mapping[str, Any] = {"Deployment": apps_v1.Deployment, "Pod": core_v1.Pod}


class ApiUnavailableError(errors.TemporaryError):
    """The API server cannot be reached, or asks for a retry."""


class ApiRejectedError(errors.SixfoldError):
    """The API server has rejected a request. The message is its reason."""


class Api:
    """Keeps the controller's pods and Deployments in memory while `run` runs. They stay during an outage."""

    def __init__(self, clock: Clock) -> None:
        """Raises UsageError outside a pod, unless there is a kubeconfig."""
        try:
            self._client = lightkube.AsyncClient(field_manager=deployments.FIELD_MANAGER)
        except lightkube.ConfigError as error:
            raise errors.UsageError(f"found no Kubernetes ({error}); see `sixfold generate controller`") from error
        self.namespace: str = self._client.namespace
        self.pods: dict[str, PodState] = {}
        self.deployments: dict[str, DeploymentState] = {}
        self.rejections: dict[str, str] = {}
        """Why the API server has not accepted a Deployment, by its name. The caller of `apply` maintains it."""
        self.on_change: Callable[[], None] = lambda: None
        self._clock = clock
        self._objects: dict[str, dict[str, Any]] = {}
        """By kind and name."""
        self._events: dict[str, list[pod_status.Event]] = {}
        """Those of the pending pods, by name."""

    @property
    def has_listed(self) -> bool:
        return self._objects.keys() == _KINDS.keys()

    @property
    def has_terminating_pods(self) -> bool:
        """Whether room is about to become free. A pod on a lost node counts only during its grace period."""
        now_s = self._clock.now()
        return any(pod.deleted_at_s > now_s for pod in self.pods.values())

    async def run(self) -> None:
        """Runs until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for kind in _KINDS:
                tasks.create_task(self._follow(kind), name=f"watch {kind}")
            tasks.create_task(self._poll_events(), name="poll events")

    async def aclose(self) -> None:
        await self._client.close()

    async def apply(self, document: dict[str, Any]) -> None:
        """Creates or changes an object by server-side apply, which rejects unknown fields. Raises both errors."""
        await self._patch(document, document, PatchType.APPLY)

    async def apply_deployment(self, document: dict[str, Any]) -> DeploymentState:
        """Like `apply`, but also removes what others have added to its `spec`."""
        name = document["metadata"]["name"]
        state = self.deployments.get(name)
        if state is None or not state.editors:
            state = deployments.describe(await self._patch(document, document, PatchType.APPLY))
        if state.editors:
            structlog.get_logger().warning(
                "undoing a change of a Deployment; use `sixfold release` instead",
                action="deployment.reset",
                deployment=name,
                editors=state.editors,
            )
            reset = deployments.build_reset(document, state)
            state = deployments.describe(await self._patch(document, reset, PatchType.JSON))
        return state

    async def _patch(self, document: Mapping[str, Any], patch: Any, patch_type: PatchType) -> Any:
        resource = _KINDS[document["kind"]]
        name = document["metadata"]["name"]
        result = await self._request(
            lambda: self._client.patch(resource, name, patch, patch_type=patch_type, force=True)
        )
        return result.to_dict()

    async def _request[T](self, send: Callable[[], Awaitable[T]]) -> T:
        """Returns the result of `send`, and retries it while the API server may be starting. Raises both errors."""
        deadline_s = self._clock.monotonic() + _DENIAL_S
        backoff = Backoff(0.2, 3.0)
        while True:
            try:
                with _translate_errors():
                    return await send()
            except ApiRejectedError as error:
                if not _DENIAL.search(str(error)) or self._clock.monotonic() >= deadline_s:
                    raise
                structlog.get_logger().info(
                    "the API server has denied a request; retrying", action="kubernetes.denied", reason=str(error)
                )
            await self._clock.sleep(backoff.next_delay_s())

    async def retry_pods(self, deployment: str) -> None:
        """Makes a Deployment try again to create its pods. Raises both errors.

        A ReplicaSet does not notice that a quota has room again, and its backoff grows to 1,000 seconds. It reacts to
        a change of its annotations, which it gets from its Deployment.
        """
        patch = {"metadata": {"annotations": {"sixfold/retried-at": f"{self._clock.now():.0f}"}}}
        await self._request(
            lambda: self._client.patch(apps_v1.Deployment, deployment, patch, patch_type=PatchType.MERGE)
        )

    async def delete(self, kind: str, name: str) -> None:
        """Deletes an object if it exists. Raises both errors."""

        async def send() -> None:
            try:
                await self._client.delete(_KINDS[kind], name, cascade=CascadeType.BACKGROUND)
            except lightkube.ApiError as error:
                if error.status.code != 404:
                    raise

        await self._request(send)

    async def _follow(self, kind: str) -> None:
        backoff = Backoff(0.2, 3.0)
        while True:
            try:
                version = await self._request(lambda: self._list(kind))
                backoff.reset()
                with _translate_errors():
                    await self._watch(kind, version)
            except (ApiUnavailableError, ApiRejectedError) as error:
                structlog.get_logger().warning(
                    "cannot watch Kubernetes; retrying", action="kubernetes.failed", kind=kind, reason=str(error)
                )
                await self._clock.sleep(backoff.next_delay_s())

    async def _list(self, kind: str) -> str:
        """Returns the resource version of the list."""
        listing = self._client.list(_KINDS[kind], labels=dict(objects.MANAGED_BY))
        self._objects[kind] = {item.metadata.name: item.to_dict() async for item in listing}
        self._update()
        return listing.resourceVersion

    async def _watch(self, kind: str, version: str) -> None:
        changes = self._client.watch(_KINDS[kind], labels=dict(objects.MANAGED_BY), resource_version=version)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_WATCH_S):
                async for change, item in changes:
                    if change == "DELETED":
                        self._objects[kind].pop(item.metadata.name, None)
                    else:
                        self._objects[kind][item.metadata.name] = item.to_dict()
                    self._update()

    async def _poll_events(self) -> None:
        pending: set[str] = set()
        while True:
            await self._clock.sleep(_EVENTS_S)
            earlier = pending
            pending = {name for name, pod in self.pods.items() if pod.is_pending}
            with contextlib.suppress(ApiUnavailableError, ApiRejectedError), _translate_errors():
                self._events = {name: await self._list_events(name) for name in pending & earlier}
                self._update()

    async def _list_events(self, pod: str) -> list[pod_status.Event]:
        listing = self._client.list(core_v1.Event, fields={"involvedObject.kind": "Pod", "involvedObject.name": pod})
        return [pod_status.Event(event.reason or "", event.message or "") async for event in listing]

    def _update(self) -> None:
        self.pods = {
            name: pod_status.describe(pod, self._events.get(name, ()))
            for name, pod in self._objects.get("Pod", {}).items()
        }
        self.deployments = {
            name: deployments.describe(item) for name, item in self._objects.get("Deployment", {}).items()
        }
        self.on_change()


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except lightkube.ApiError as error:
        code = error.status.code or 500
        message = error.status.message or f"HTTP status {code}"
        # Server-side apply answers an unknown field with 500.
        is_invalid = message.startswith("failed to create typed patch object")
        if not is_invalid and (code in (401, 409, 410, 429) or code >= 500):
            raise ApiUnavailableError(f"the API server of Kubernetes has failed: {message}") from error
        raise ApiRejectedError(message) from error
    except (httpx2.HTTPError, ssl.SSLError, OSError) as error:
        reason = str(error) or type(error).__name__
        raise ApiUnavailableError(f"the API server of Kubernetes does not respond: {reason}") from error
