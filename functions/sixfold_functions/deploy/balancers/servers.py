"""Decides which servers of a load balancer get traffic, and which commands put HAProxy into that state.

The functions are pure. `request` records a change. `advance` takes the next step of every change, based on the state of
HAProxy and on health checks. `plan_commands` compares the wanted state with HAProxy's, so it also restores the servers after
a restart or a reload.

| change | first stage ends when | then the server is | second stage ends when |
|---|---|---|---|
| allow | the instance answers its health check | `ready` | HAProxy says `UP` |
| block | enough other servers are `UP` | `blocked` | it has no connection |
| remove | at once | `blocked` | it has no connection; then it is `removed` |

The two stages never end in the same call. So the wanted state is durable before anyone acts on the report.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Set
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from sixfold_events.types.deploy import DeploymentStepReported, Step, TrafficChangeRequested
from sixfold_functions.deploy import model

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
"""Names of balancers, backends and servers. Nothing else may go into a command or a configuration."""
CHECK = "check inter 1s fastinter 250ms rise 2 fall 3"
"""HAProxy's health check of each server."""
WEIGHT_MAX = 256
REMOVED_MAX = 200
"""Number of removed servers that a pool remembers, because a reload of the user's configuration may bring them back."""
PAUSE_MS_MAX = 10_000
"""At most this much of the time between two checks counts toward time limits. A longer gap means Sixfold was down."""
_EVENTS = {action: event for event, action in model.TRAFFIC.items()}


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a server, as HAProxy reports it."""

    status: str
    """For example `UP`, `UP 1/3` (no check has confirmed it), `DOWN`, `MAINT` or `no check`."""
    address: str
    weight: int
    connections: int
    """Requests in progress or in its queue."""
    sessions: int = 0
    """Requests since HAProxy started."""

    @property
    def drained(self) -> bool:
        """Whether the server is in maintenance and has no open requests."""
        return self.status == "MAINT" and not self.connections


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """A change in progress at a load balancer: an instance is allowed to get traffic, is blocked, or is removed."""

    request: TrafficChangeRequested
    started_at_ms: int
    switched: bool = False
    """Whether it is in its second stage."""
    waited_ms: int = 0
    """Time in this stage."""


class Server(msgspec.Struct, frozen=True, kw_only=True):
    """The wanted state of an instance in a load balancer."""

    state: Literal["ready", "blocked", "removed"] | None = None
    """None means that Sixfold does not change the server's state in HAProxy."""
    address: str = ""
    """`IP:PORT`."""
    weight: int | None = None
    change: Change | None = None
    was_selected: bool = False
    """Whether a group with this load balancer has selected the instance since it was last allowed."""


class Pool(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a load balancer."""

    balancer_id: str
    servers: dict[str, Server] = {}
    checked_ms: int = 0
    """Time of the last check; 0 if no change was in progress after it."""
    pids: tuple[int, ...] = ()
    """HAProxy's current process, then the old ones that were still alive."""
    reloaded_ms: int = 0
    """When a new process was first seen."""
    rejection: str = ""
    """The error if HAProxy rejected a command in the last check; otherwise empty."""


class Observation(NamedTuple):
    """What one check of a load balancer found: the instances' addresses and health, and HAProxy's servers."""

    now_ms: int
    drain_s: float
    health_s: float
    addresses: Mapping[str, str]
    """`IP:PORT` of the instances with a change; empty for one without a valid address."""
    unhealthy: Mapping[str, str]
    """For each instance that waits for its health check: why it failed; empty if it passed."""
    live: Mapping[str, Status] | None = None
    """HAProxy's servers; None if they could not be read."""
    problem: str = ""
    """Why HAProxy's servers could not be read."""
    old_process: bool = False
    """Whether a process from before a reload may still have requests."""


def request(
    pool: Pool, change_request: TrafficChangeRequested, now_ms: int
) -> tuple[Pool, list[DeploymentStepReported]]:
    """Records the traffic change `change_request` in `pool`. Returns the new pool, and a report for each change that failed.

    The new change fails if its instance name is invalid. An unfinished older change fails if the new one replaces it.
    """
    name = change_request.instance
    change = Change(request=change_request, started_at_ms=now_ms)
    if not NAME.fullmatch(name):
        problem = f"HAProxy cannot have a server {name[:120]!r}; expected a name of letters, digits and . _ -"
        return pool, report(change, now_ms, model.FAILED, problem)
    server = pool.servers.get(name, Server())
    reports = []
    if change_request.action in ("allow", "weigh"):
        server = replace(server, weight=max(1, min(change_request.weight, WEIGHT_MAX)))
    if change_request.action == "allow":
        server = replace(server, was_selected=False)
    if change_request.action in (*_EVENTS, "remove") and not (
        server.change and server.change.request == change_request
    ):
        if server.change:
            reports = report(
                server.change, now_ms, model.FAILED, f"replaced by a request to {change_request.action} it"
            )
        server = replace(server, change=change)
    return replace(pool, servers={**pool.servers, name: server}), reports


def follow_selection(
    pool: Pool, balancer: str, selected: Set[str], now_ms: int
) -> tuple[Pool, list[DeploymentStepReported]]:
    """Starts to remove each server that was selected, but is not among the `selected` instances now.

    One that no group has selected yet stays: it is a new instance of a blue/green deployment, or it was added with the
    load balancer. Returns the new pool, and a report for each change that a removal has replaced.
    """
    servers = {
        name: replace(server, was_selected=True) if name in selected else server
        for name, server in pool.servers.items()
    }
    pool = replace(pool, servers=servers)
    reports = []
    for name, server in servers.items():
        is_leaving = server.change.request.action == "remove" if server.change else server.state == "removed"
        if server.was_selected and name not in selected and not is_leaving:
            removal = TrafficChangeRequested(balancer=balancer, instance=name, action="remove")
            pool, failures = request(pool, removal, now_ms)
            reports += failures
    return pool, reports


def report(change: Change, now_ms: int, status: str, message: str) -> list[DeploymentStepReported]:
    """Returns a list with the event that tells a deployment how a change at the load balancer ended.

    The list is empty if no deployment waits for the change.
    """
    change_request = change.request
    if change_request.action not in _EVENTS or not change_request.command_id:
        return []
    step = Step(
        lifecycle_event=_EVENTS[change_request.action],
        status=status,
        message=message,
        error_code="UnknownError" if status == model.FAILED else "",
        started_at_ms=change.started_at_ms,
        ended_at_ms=now_ms,
    )
    reported = DeploymentStepReported(
        group_id=change_request.group_id,
        deployment_id=change_request.deployment_id,
        instance=change_request.instance,
        command_id=change_request.command_id,
        step=step,
    )
    return [reported]


class _Next(NamedTuple):
    """The next state of a server. If `status` is not empty, the server's traffic change has ended with that status."""

    server: Server
    status: str = ""
    message: str = ""


def advance(pool: Pool, observation: Observation) -> tuple[Pool, list[DeploymentStepReported]]:
    """Takes the next step for each server that is being added to or removed from a load balancer's traffic.

    Returns the new state of `pool`, and a report for each such change that has ended.
    """
    passed_ms = max(0, min(observation.now_ms - pool.checked_ms, PAUSE_MS_MAX)) if pool.checked_ms else 0
    servers = dict(pool.servers)
    reports = []
    up = {name for name, live_status in (observation.live or {}).items() if live_status.status == "UP"}
    up -= {name for name, pool_server in servers.items() if pool_server.state in ("blocked", "removed")}
    for name, before in pool.servers.items():
        server = before
        if before.change is not None:
            change = replace(before.change, waited_ms=before.change.waited_ms + passed_ms)
            server = replace(before, change=change)
            if change.request.action == "allow":
                server, status, message = _allow(name, server, change, observation, pool.rejection)
            elif change.switched:
                server, status, message = _drain(name, server, change, observation, pool.rejection)
            else:
                server, status, message = _take_out(name, server, change, observation, len(up) - (name in up))
            if status:
                reports += report(change, observation.now_ms, status, message)
                server = replace(server, change=None)
            if server.state == "blocked":
                up.discard(name)
        servers[name] = server
        if observation.live is not None and name not in observation.live and not (server.state or server.change):
            del servers[name]
    for name in [
        name for name, pool_server in servers.items() if pool_server.state == "removed" and not pool_server.change
    ][:-REMOVED_MAX]:
        del servers[name]
    changing = any(pool_server.change for pool_server in servers.values())
    return replace(pool, servers=servers, checked_ms=observation.now_ms if changing else 0), reports


def _enter_second_stage(server: Server, change: Change, **fields: object) -> _Next:
    return _Next(replace(server, change=replace(change, switched=True, waited_ms=0), **fields))


def _allow(name: str, server: Server, change: Change, observation: Observation, rejection: str) -> _Next:
    live = (observation.live or {}).get(name)
    blocked = replace(server, state="blocked")
    if change.switched:
        if live and (live.status, live.address) == ("UP", server.address):
            return _Next(server, model.SUCCEEDED)
        description = f"HAProxy's status of the server is {live.status if live else 'missing'!r}, expected 'UP'"
        problem = rejection or f"{description}; the server needs a `check` that passes"
    elif not observation.addresses[name]:
        advice = f"set it with `sixfold deploy instances register {name} --tag Address=IP`"
        return _Next(blocked, model.FAILED, f"the instance has no tag Address with an IP address; {advice}")
    elif not (problem := observation.unhealthy[name]) and observation.live is not None:
        return _enter_second_stage(server, change, state="ready", address=observation.addresses[name])
    if change.waited_ms < observation.health_s * 1000:
        return _Next(server)
    return _Next(
        blocked, model.FAILED, f"gets no traffic after {observation.health_s:g} s: {observation.problem or problem}"
    )


def _take_out(name: str, server: Server, change: Change, observation: Observation, others_up: int) -> _Next:
    if change.request.action == "remove":
        if observation.live is not None and name not in observation.live and not server.state:
            return _Next(server, model.SUCCEEDED)
        return _enter_second_stage(server, change, state="blocked")
    if observation.live is not None:
        live = observation.live.get(name)
        address = observation.addresses[name]
        if live is None and address:
            for other, status in observation.live.items():
                if status.address == address and not status.drained:
                    problem = f"HAProxy's server at {address} is named {other!r}; name it {name!r}, like the instance"
                    return _Next(server, model.FAILED, problem)
        # A server that a reload has dropped is about to be added again.
        serves = live.status.startswith(("UP", "no check")) if live else server.state == "ready"
        if not serves or server.state == "blocked" or others_up >= change.request.up_min:
            return _enter_second_stage(server, change, state="blocked")
    if change.waited_ms < observation.health_s * 1000:
        return _Next(server)
    problem = (
        observation.problem or f"{others_up} other servers are UP, expected {change.request.up_min}; repair them first"
    )
    return _Next(server, model.FAILED, f"was not taken out within {observation.health_s:g} s: {problem}")


def _drain(name: str, server: Server, change: Change, observation: Observation, rejection: str) -> _Next:
    live = (observation.live or {}).get(name)
    ended = replace(server, state="removed") if change.request.action == "remove" else server
    if observation.live is not None and (live is None or live.drained) and not observation.old_process:
        return _Next(ended, model.SUCCEEDED)
    if change.waited_ms < observation.drain_s * 1000:
        return _Next(server)
    if observation.live is None or (live and live.status != "MAINT"):
        problem = observation.problem or rejection or "HAProxy does not keep it in maintenance"
        return _Next(ended, model.FAILED, f"may still have traffic after {observation.drain_s:g} s: {problem}")
    remainder = (
        f"open connections: {live.connections}" if live and live.connections else "an old HAProxy process still runs"
    )
    return _Next(ended, model.SUCCEEDED, f"continues after the drain limit of {observation.drain_s:g} s; {remainder}")


def plan_commands(pool: Pool, backend: str, live: Mapping[str, Status]) -> list[str]:
    """Returns the commands that bring HAProxy's servers from their current state `live` closer to the state in `pool`.

    The list is empty if nothing can be changed now. Commands that disable a server come last, so that other servers
    are enabled first.
    """
    pending = [
        command
        for name, server in pool.servers.items()
        for command in _plan_server_commands(f"{backend}/{name}", server, live.get(name))
    ]
    return sorted(pending, key=lambda command: command.endswith("state maint"))


def _plan_server_commands(path: str, server: Server, live: Status | None) -> list[str]:
    # A server that was added at run time is in maintenance, and its check does not run.
    enable = [f"enable health {path}", f"set server {path} state ready"]
    if live is None:
        add = f"add server {path} {server.address} weight {server.weight} {CHECK}"
        return [add, *enable] if server.state == "ready" else []
    if server.state in ("blocked", "removed") or (server.state == "ready" and live.address != server.address):
        if live.status != "MAINT":
            return [f"set server {path} state maint"]
        if server.state == "ready" and live.drained:  # a busy server would keep using connections to the old address
            host, _, port = server.address.rpartition(":")
            return [f"set server {path} addr {host.strip('[]')} port {port}"]
        return [f"del server {path}"] if server.state == "removed" else []
    weigh = [f"set server {path} weight {server.weight}"] if server.weight not in (None, live.weight) else []
    return [*weigh, *enable] if server.state == "ready" and live.status in ("MAINT", "DRAIN") else weigh


def is_rejection(command: str, response: str) -> bool:
    """Returns whether HAProxy's `response` means that it did not execute `command`."""
    if command.startswith("enable health") or " addr " in command:
        return False  # the next reading shows the result
    return response not in ("", "New server registered.", "Server deleted.")
