"""HTTP routes for agents: long poll for commands, reports of lifecycle events, download of artifacts.

One consumer reads `deploy.commands` for all agents that poll. An agent's identity comes only from its credential
(`registration.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import weakref
from collections.abc import Callable, Sequence

import msgspec
import structlog
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from sixfold import publisher
from sixfold.bus import Record, Start
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.errors import SixfoldError
from sixfold.gateway import Gateway, Principal, Route
from sixfold.gateway.problems import Problem
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.process import Process
from sixfold_events.types.deploy import AgentCommandIssued, AgentSeen, DeploymentStepReported, Step
from sixfold_events.unique_ids import InstanceId
from sixfold_functions.deploy import catalog, client, model, owners
from sixfold_functions.deploy.agent import messages
from sixfold_functions.deploy.api import s3
from sixfold_functions.deploy.api import service as api
from sixfold_functions.deploy.instances import registration
from sixfold_functions.iam.client import has_profile, replicate_agent_credentials
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.zones import zone_client

AGENT_SEEN_INTERVAL_S = 60.0
"""Minimum interval between two AgentSeen events of an agent."""
CATALOG_AGE_S_MAX = 5.0
"""How late an agent's poll may learn that a group was deleted."""
ZONES_INTERVAL_S = 5.0
"""How late a new zone is noticed, or a credential that no command has changed, such as a deleted file."""
DOWNLOADS_MAX = 16
"""Number of artifacts that a gateway sends at the same time."""
DOWNLOADS_PER_CALLER_MAX = 2
"""Number of artifacts that one caller can download at the same time, so that it cannot block all others."""
DOWNLOAD_WAIT_S = 10.0
"""How long a download waits for a free slot. Then the response is 503, and the agent retries."""
DOWNLOAD_S_MAX = 600.0
"""Time limit of one download, so that agents that do not read cannot keep the others waiting."""
_SOURCE = "/gateway/deploy"

log = structlog.get_logger()


def routes(gateway: Gateway) -> Sequence[Route]:
    """Returns the HTTP routes for deployment agents and uploads, and registers CodeDeploy's API at the gateway.

    The consumer of the topic `deploy.commands` starts and stops with the gateway.
    """
    agents = _Agents(gateway.process)
    gateway.on_start.append(agents.start)
    gateway.on_stop.append(agents.stop)
    api.register(gateway)
    return (
        s3.build_route(gateway),
        Route(path="/deploy/agents/{instance}/commands", endpoint=agents.commands, allow=("agent",)),
        Route(
            path="/deploy/agents/{instance}/reports",
            endpoint=agents.publish_reports,
            methods=("POST",),
            allow=("agent",),
            body_bytes_max=messages.BODY_BYTES_MAX,
        ),
        Route(path="/deploy/artifacts/{digest}", endpoint=agents.artifact, allow=("agent", "operator")),
    )


class _Agents:
    """Handles the HTTP requests that deployment agents send to the gateway."""

    def __init__(self, process: Process) -> None:
        self.command_queue = AgentCommandQueue(process)
        self._process = process
        self._bus = process.require_bus()
        self._last_seen_s: dict[str, float] = {}
        self._downloads = asyncio.Semaphore(DOWNLOADS_MAX)
        self._caller_downloads = weakref.WeakValueDictionary[Principal, asyncio.Semaphore]()
        self._gateway_urls: list[str] = []

    async def start(self) -> None:
        await self.command_queue.start()
        self._following = asyncio.create_task(self._follow_zones())

    async def stop(self) -> None:
        await cancel_and_wait(self._following)
        await self.command_queue.stop()

    async def _follow_zones(self) -> None:
        """Tells the other zones about the agents, and finds the gateways that the agents are told about."""
        while zones.is_multi_zone():
            try:
                await replicate_agent_credentials(self._process)
                reports = await zone_client.load_reports(self._bus)
                self._gateway_urls = [report.gateway_url for report in reports.values()]
            except (SixfoldError, OSError) as error:
                log.warning("cannot share agents with other zones", action="deploy.zones.waiting", reason=str(error))
            await self._process.clock.sleep(ZONES_INTERVAL_S)

    async def commands(self, request: Request) -> Response:
        """Responds to an agent's long poll with the commands for its instance that follow the offset in the request."""
        agent = _authorize_instance(request)
        after = request.query_params.get("after", "-1")
        wait = request.query_params.get("wait", "0")
        if not re.fullmatch(r"-1|[0-9]{1,18}", after) or not re.fullmatch(r"[0-9]{1,4}(\.[0-9]{1,3})?", wait):
            raise Problem(
                400,
                f"found after={after[:40]!r} and wait={wait[:40]!r}; expected after=NUMBER (-1 for the start) and wait=SECONDS",
            )
        is_first = after == "-1" and float(wait) == 0
        await self._record_seen(agent, first=is_first)
        envelopes = await self.command_queue.wait(agent.name, int(after), min(float(wait), messages.WAIT_S_MAX))
        may_run_scripts = is_first or bool(envelopes)  # after its first poll, an agent may restart applications
        role = may_run_scripts and await has_profile(self._process, agent.name)
        deleted_groups = await self._select_deleted(request.query_params.get("groups", ""))
        response = messages.Commands(envelopes, role, deleted_groups, self._gateway_urls)
        return Response(msgspec.json.encode(response), media_type="application/json")

    async def _select_deleted(self, group_ids: str) -> list[str]:
        """Returns those of the groups that were deleted. Dots separate the ids in `group_ids`."""
        if not group_ids:
            return []
        deploy_catalog = await catalog.read(self._process, age_s_max=CATALOG_AGE_S_MAX)
        return sorted(deploy_catalog.deleted_group_ids.intersection(group_ids.split(".")))

    async def _record_seen(self, agent: Principal, *, first: bool) -> None:
        """Records that the instance has an agent, and publishes the event `AgentSeen`.

        Does so at the agent's first poll, for which `first` is true, and after that at most once a minute.
        """
        now_s = self._process.clock.monotonic()
        if not first and now_s - self._last_seen_s.get(agent.name, float("-inf")) < AGENT_SEEN_INTERVAL_S:
            return
        await registration.register_agent(self._process, agent)
        event = AgentSeen(instance=agent.name, seen_at_ms=clocks.now_ms(self._process.clock))
        await publisher.Publisher(self._bus, source=_SOURCE, clock=self._process.clock).publish(event)
        self._last_seen_s[agent.name] = now_s

    async def publish_reports(self, request: Request) -> Response:
        """Publishes an agent's reports. A repeated report is harmless."""
        instance = _authorize_instance(request).name
        try:
            reports = msgspec.json.decode(await request.body(), type=list[messages.Report])
        except ClientDisconnect:  # the agent gets no response; it will send the reports again
            return Response(status_code=400)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Problem(400, f"expected a list of reports as JSON: {error}") from error
        if len(reports) > messages.REPORTS_MAX:
            raise Problem(400, f"found {len(reports)} reports; send at most {messages.REPORTS_MAX} at a time")
        if any(report.lifecycle_event in model.TRAFFIC for report in reports):
            raise Problem(403, "only the load balancer reports on BlockTraffic and AllowTraffic")
        events = [_to_event(report, instance) for report in reports]
        await publisher.Publisher(self._bus, source=_SOURCE, clock=self._process.clock).publish(*events)
        return Response(status_code=204)

    async def artifact(self, request: Request) -> Response:
        """Streams an artifact to an instance that has a command to install it, or to an operator."""
        digest = request.path_params["digest"]
        principal = _get_principal(request)
        if principal.kind == "agent" and not await self.command_queue.may_download(principal.name, digest):
            raise Problem(403, f"instance {principal.name!r} has no command to install artifact {digest[:80]!r}")
        store = content_store.get_store(self._process.data_dir)
        try:
            owner = await store.find_owner(digest, (owners.APPLICATION, owners.DEPLOYMENT))
            size = await store.size(owner, digest)
        except content_store.ObjectNotFoundError as error:
            raise Problem(404, str(error)) from error
        response = _Download(
            store.open(owner, digest), media_type="application/gzip", headers={"Content-Length": str(size)}
        )
        caller_slots = self._caller_downloads.setdefault(principal, asyncio.Semaphore(DOWNLOADS_PER_CALLER_MAX))
        response.semaphores = (caller_slots, self._downloads)
        return response


class _Download(StreamingResponse):
    """A response that waits for a free download slot before it is sent."""

    semaphores: tuple[asyncio.Semaphore, ...]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with contextlib.AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(DOWNLOAD_WAIT_S):
                    for semaphore in self.semaphores:
                        await stack.enter_async_context(semaphore)
            except TimeoutError:
                busy = Response("many instances are downloading; ask again", 503, {"Retry-After": "1"})
                await busy(scope, receive, send)
                return
            await asyncio.wait_for(super().__call__(scope, receive, send), DOWNLOAD_S_MAX)


def _to_event(report: messages.Report, instance: str) -> DeploymentStepReported:
    step = Step(**{name: getattr(report, name) for name in Step.__struct_fields__})
    return DeploymentStepReported(
        group_id=report.group_id,
        deployment_id=report.deployment_id,
        instance=instance,
        command_id=report.command_id,
        step=None if report.status == "Heartbeat" else step,
        budget_ms=report.budget_ms,
        waits_for=report.waits_for,
    )


def _get_principal(request: Request) -> Principal:
    principal: Principal = request.scope["principal"]
    return principal


def _authorize_instance(request: Request) -> Principal:
    """Returns the instance whose agent sent the request. Raises Problem if the URL names another instance."""
    instance = request.path_params["instance"]
    principal = _get_principal(request)
    if principal.name != instance:
        raise Problem(403, f"the credential belongs to {principal.name!r}, not to instance {instance!r}")
    return principal


# The commands that wait for their agents.

DOWNLOAD_WINDOW_MS = 24 * 3600 * 1000
"""How long an instance may download the artifact of a command; longer than any deployment takes."""
COMMANDS_MAX = 64
"""Maximum number of commands and of artifacts kept per instance. It gets one command at a time from each group."""
CATCH_UP_TIMEOUT_S = 2.0
"""How long a download waits for the command that permits it. The agent may have received the command from another
gateway, which has read more of the topic than this one."""
_RETRY_S = 1.0


class AgentCommandQueue:
    """Keeps the recent commands for each instance's deployment agent. Call `start` before the first request."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._commands: dict[str, dict[int, AgentCommandIssued]] = {}
        """For each instance, its commands by offset. Expired ones are dropped when it gets its next command."""
        self._artifacts: dict[str, dict[str, tuple[str, InstanceId, int]]] = {}
        """For each instance and deployment: the artifact, the instance's id and the command's time. Oldest first."""
        self._arrivals: dict[str, asyncio.Event] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._closed = False

    async def start(self) -> None:
        self._tasks = [asyncio.create_task(self._read()), asyncio.create_task(self._release())]

    async def stop(self) -> None:
        await cancel_and_wait(*self._tasks)

    async def wait(self, instance: str, after: int, wait_s: float) -> list[messages.Envelope]:
        """Returns the instance's unexpired commands after offset `after`. Waits up to `wait_s` seconds for one."""
        if not await self._wait_until(instance, lambda: self._list_commands_after(instance, after), wait_s):
            return []
        await self._drop_obsolete(instance)
        return self._list_commands_after(instance, after)

    async def _drop_obsolete(self, instance: str) -> None:
        """Drops the commands of deployments that have ended. An agent that has lost its files would run them again."""
        deployments = (await client.read_history(self._process)).deployments
        commands = self._commands[instance]
        for offset, command in list(commands.items()):
            deployment = deployments.get(command.deployment_id)
            if deployment and deployment.status in model.ENDED and not command.stops:
                del commands[offset]

    async def may_download(self, instance: str, digest: str) -> bool:
        """Returns whether a command of the last 24 hours tells the instance to install the artifact `digest`."""
        instance_id = (await catalog.read(self._process)).get_instance_id(instance)
        return await self._wait_until(
            instance, lambda: self._permits_download(instance, instance_id, digest), CATCH_UP_TIMEOUT_S
        )

    async def _wait_until[T](self, instance: str, check: Callable[[], T], wait_s: float) -> T:
        """Waits up to `wait_s` until `check` returns a true value. Calls it after each new command for the instance."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        while True:
            outcome = check()
            if outcome or self._closed or loop.time() >= deadline:
                return outcome
            arrival = self._arrivals.setdefault(instance, asyncio.Event())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await arrival.wait()

    def _permits_download(self, instance: str, instance_id: InstanceId, digest: str) -> bool:
        since_ms = clocks.now_ms(self._process.clock) - DOWNLOAD_WINDOW_MS
        return any(
            (artifact, owner) == (digest, instance_id) and at_ms >= since_ms
            for artifact, owner, at_ms in self._artifacts.get(instance, {}).values()
        )

    def _list_commands_after(self, instance: str, after: int) -> list[messages.Envelope]:
        now_ms = clocks.now_ms(self._process.clock)
        return [
            messages.Envelope(offset, event.payload, event.signature)
            for offset, event in self._commands.get(instance, {}).items()
            if offset > after and event.expires_at_ms >= now_ms
        ]

    async def _read(self) -> None:
        """Reads the commands for agents from their topic until cancelled.

        If the bus fails, it reads the commands of the last 24 hours again.
        """
        while True:
            since = Start("timestamp", clocks.now_ms(self._process.clock) - DOWNLOAD_WINDOW_MS)
            try:
                records = client.records(self._process, AgentCommandIssued, start=since, follow=True)
                async with contextlib.aclosing(records):
                    async for record, event in records:
                        self._add(record, event)
            except SixfoldError as error:
                log.warning("cannot read commands", action="deploy.commands.waiting", reason=str(error))
            await self._process.clock.sleep(_RETRY_S)

    def _add(self, record: Record, event: AgentCommandIssued) -> None:
        instance = event.instance
        now_ms = clocks.now_ms(self._process.clock)
        withdrawn = event.deployment_id if event.stops else None
        retained = [
            (offset, command)
            for offset, command in self._commands.get(instance, {}).items()
            if command.expires_at_ms >= now_ms and command.deployment_id != withdrawn
        ]
        self._commands[instance] = dict([*retained, (record.offset, event)][-COMMANDS_MAX:])
        artifacts = self._artifacts.setdefault(instance, {})
        if event.stops:
            artifacts.pop(event.deployment_id, None)
        elif event.artifact:
            artifacts[event.deployment_id] = (event.artifact, event.instance_id, record.timestamp_ms)
            if len(artifacts) > COMMANDS_MAX:
                del artifacts[next(iter(artifacts))]
        arrival = self._arrivals.pop(instance, None)
        if arrival is not None:
            arrival.set()

    async def _release(self) -> None:
        """Responds to all waiting polls when the gateway stops, so that the shutdown does not wait for them."""
        await self._process.stopping.wait()
        self._closed = True
        for arrival in self._arrivals.values():
            arrival.set()
