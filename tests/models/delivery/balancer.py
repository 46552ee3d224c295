"""The load balancer of a history: its model, and its steps on a real system.

The group `edge` has the load balancer, and selects instances by their tag `T`. It has no deployments, so only the step
`fill_balancer` adds servers. A change is `SUBJECT=VALUES`: `i-1=b` retags an instance, and `group=ab` selects `a` and `b`.
"""

from __future__ import annotations

import contextlib
import http.server
import itertools
import threading
from collections.abc import Sequence
from typing import Any

from examples.demo.system import Shell

from sixfold_functions.deploy.balancers import haproxy

NAME = "edge"


class BalancerModel:
    def __init__(self, instances: Sequence[str]) -> None:
        self._instances = instances
        self._values: dict[str, str] = {}
        self.servers: list[str] = []

    def fill(self) -> None:
        self._values = dict.fromkeys(("group", *self._instances), "a")
        self.servers = list(self._instances)

    def change(self, changes: Sequence[str]) -> None:
        self._values = self._apply(changes)
        self.servers = self._select(self._values)

    def list_changes(self) -> list[tuple[str, ...]]:
        """Returns the possible single changes and pairs. No server leaves and returns, as that would be a race."""
        retags = [f"{instance}={value}" for instance in self.servers for value in "abc"]
        selections = [f"group={values}" for values in ("a", "ab", "bc", "c") if self.servers]
        pairs = [*itertools.product(retags, selections), *itertools.product(selections, retags)]
        return [
            changes
            for changes in [*zip([*retags, *selections], strict=True), *pairs]
            if set(self._select(self._apply(changes))) <= set(self._select(self._apply(changes[:1])))
        ]

    def _apply(self, changes: Sequence[str]) -> dict[str, str]:
        return self._values | dict(change.split("=") for change in changes)

    def _select(self, values: dict[str, str]) -> list[str]:
        return [instance for instance in self.servers if values[instance] in values["group"]]


class _HealthHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        with contextlib.suppress(OSError):
            self.send_response(200)
            self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Balancer:
    """Sixfold's HAProxy. One server in this process responds for all instances."""

    def __init__(self, shell: Shell, instances: Sequence[str]) -> None:
        self._shell = shell
        self._instances = instances
        self._service: http.server.ThreadingHTTPServer | None = None

    def close(self) -> None:
        if self._service:
            self._service.shutdown()
            self._service.server_close()

    async def fill(self, codedeploy: Any) -> None:
        if self._service:
            await self._shell.call("deploy", "balancers", "delete", NAME)
        else:
            self._service = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _HealthHandler)
            threading.Thread(target=self._service.serve_forever, daemon=True).start()
            await self._shell.call("deploy", "groups", "create", NAME, NAME, "--tag", "T=a")
        tags = [{"Key": "T", "Value": "a"}, {"Key": "Address", "Value": "127.0.0.1"}]
        codedeploy.add_tags_to_on_premises_instances(tags=tags, instanceNames=self._instances)
        _select(codedeploy, "a")
        options = ("--port=0", f"--instance-port={self._service.server_port}", "--fleet=production")
        await self._shell.call("deploy", "balancers", "create", NAME, *options)

    async def change(self, codedeploy: Any, mode: str, changes: Sequence[str]) -> None:
        if mode == "paused":
            await self._shell.call("pause", "deploy.start")
        for subject, values in (change.split("=") for change in changes):
            if subject == "group":
                _select(codedeploy, values)
            else:
                tags = [{"Key": "T", "Value": values}]
                codedeploy.add_tags_to_on_premises_instances(tags=tags, instanceNames=[subject])
        if mode == "paused":
            await self._shell.call("resume", "deploy.start")

    async def list_servers(self) -> list[str] | str:
        """Returns the names of HAProxy's servers, or why they cannot be read."""
        if not self._service:
            return []
        socket = self._shell.data_dir / "deploy" / "balancers" / NAME / haproxy.SOCKET
        try:
            return sorted((await haproxy.read(str(socket), NAME)).servers)
        except haproxy.HAProxyError as error:
            return str(error)


def _select(codedeploy: Any, values: str) -> None:
    codedeploy.update_deployment_group(
        applicationName=NAME,
        currentDeploymentGroupName=NAME,
        onPremisesInstanceTagFilters=[{"Key": "T", "Value": value, "Type": "KEY_AND_VALUE"} for value in values],
        deploymentStyle={"deploymentType": "IN_PLACE", "deploymentOption": "WITH_TRAFFIC_CONTROL"},
        loadBalancerInfo={"targetGroupInfoList": [{"name": NAME}]},
    )
