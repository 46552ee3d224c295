"""`deploy.traffic` with the user's own HAProxy. The test sends the requests and plays the instances."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import pytest_asyncio
from tests.cloud.deploy.local_system import System
from tests.support.waiting import eventually

from sixfold.errors import UsageError
from sixfold_events.types.deploy import DeploymentStepReported, Step, TrafficChangeRequested
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.balancers import haproxy
from sixfold_functions.deploy.balancers.settings import Balancer
from sixfold_functions.deploy.entries import LoadBalancerInfo, Reference, Selection, TagFilter
from sixfold_functions.deploy.instances import registration
from sixfold_functions.deploy.traffic import change_requests, service

pytestmark = pytest.mark.asyncio(loop_scope="module")
ADDRESSES = {"a": "127.0.7.1", "b": "127.0.7.2", "c": "127.0.7.3"}
NUMBERS = itertools.count()


@dataclasses.dataclass
class Site:
    """An HAProxy whose configuration has the server `a`, and the instances `a`, `b` and `c`."""

    system: System
    directory: Path
    balancer: Balancer
    sockets: dict[str, socket.socket]
    """Listening sockets: `front` and `admin` of HAProxy, and one for each instance."""
    unhealthy: set[str] = dataclasses.field(default_factory=set)
    holding: set[str] = dataclasses.field(default_factory=set)
    processes: list[asyncio.subprocess.Process] = dataclasses.field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        name = next(name for name, address in ADDRESSES.items() if address == writer.get_extra_info("sockname")[0])
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            if (await reader.readuntil(b"\r\n\r\n")).startswith(b"POST"):
                self.holding.add(name)
                await reader.readexactly(1)
            status = 503 if name in self.unhealthy else 200
            writer.write(f"HTTP/1.1 {status} X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".encode())

    async def start(self) -> None:
        """Starts HAProxy, or reloads it."""
        front = self.sockets["front"].fileno()
        admin = self.sockets["admin"].fileno()
        (self.directory / "haproxy.cfg").write_text(
            f"global\n stats socket fd@{admin} level admin\n"
            f"listen app\n mode http\n bind fd@{front}\n timeout client 5m\n timeout server 5m\n timeout connect 1m\n"
            " timeout check 1m\n balance roundrobin\n option httpchk\n"
            f" server a {ADDRESSES['a']}:{self.balancer.instance_port} check\n"
        )
        old = [str(process.pid) for process in self.processes if process.returncode is None]
        programs = service.find_programs()
        argv = [
            programs.path("haproxy"),
            "-db",
            "-f",
            str(self.directory / "haproxy.cfg"),
            *(["-sf", *old] if old else []),
        ]
        started = await asyncio.create_subprocess_exec(*argv, pass_fds=[front, admin], env=programs.environment)
        self.processes.append(started)

        async def is_responding() -> bool:
            with contextlib.suppress(haproxy.HAProxyError):
                return (await self.balancer.read(self.directory)).pid == started.pid
            return False

        await eventually(is_responding, "the new HAProxy answers")

    async def set(self, **settings: Any) -> None:
        self.balancer = msgspec.structs.replace(self.balancer, **settings)
        await catalog.write(self.system.process, catalog.BALANCERS.put(self.balancer.name, self.balancer))

    async def request_change(self, action: str, instance: str, group_id: str = "g", **fields: Any) -> str:
        command_id = f"command-{next(NUMBERS)}"
        request = TrafficChangeRequested(
            balancer=self.balancer.name,
            instance=instance,
            action=action,
            group_id=group_id,
            command_id=command_id,
            **fields,
        )
        await change_requests.publish(self.system.process, request)
        return command_id

    async def wait_for_step(self, command_id: str) -> Step:
        reports = await self.system.wait_for_events(
            DeploymentStepReported, lambda report: report.command_id == command_id
        )
        assert reports[0].step is not None
        return reports[0].step

    async def change(self, action: str, instance: str, **fields: Any) -> tuple[str, str]:
        step = await self.wait_for_step(await self.request_change(action, instance, **fields))
        return step.status, step.message

    async def wait_for_servers(self, **expected: tuple[str, int]) -> None:
        """Waits until HAProxy has exactly these servers, with these statuses and weights."""

        async def matches() -> bool:
            live = (await self.balancer.read(self.directory)).servers
            return {name: (server.status, server.weight) for name, server in live.items()} == expected

        await eventually(matches, f"HAProxy shows {expected}")

    @contextlib.asynccontextmanager
    async def request_at_a(self) -> AsyncIterator[None]:
        """Keeps a request in progress, and checks that it ends well."""
        reader, writer = await asyncio.open_connection(*self.sockets["front"].getsockname())
        with contextlib.closing(writer):
            writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nConnection: close\r\n\r\n")
            await eventually(lambda: self.holding == {"a"}, "the request has arrived")
            yield
            writer.write(b".")
            assert (await reader.read()).startswith(b"HTTP/1.1 200")


@contextlib.asynccontextmanager
async def running_site(system: System, tmp_path: Path, *, unix: bool = False) -> AsyncIterator[Site]:
    async with contextlib.AsyncExitStack() as stack:
        sockets = {name: stack.enter_context(socket.create_server(("127.0.0.1", 0))) for name in ("front", "admin")}
        admin, port = (sockets[name].getsockname()[1] for name in ("admin", "front"))
        address = f"127.0.0.1:{admin}"
        if unix:
            address = str(tmp_path / "s")
            sockets["admin"] = stack.enter_context(socket.create_server(address, family=socket.AF_UNIX))
        balancer = Balancer(name=f"own-{next(NUMBERS)}", id="1", backend="app", instance_port=port, socket=address)
        site = Site(system, tmp_path, balancer, sockets)
        for instance_address in ADDRESSES.values():
            stack.callback((await asyncio.start_server(site.serve, instance_address, port)).close)
        try:
            await site.start()
            await site.set(drain_s=600, health_s=600)
            await site.wait_for_servers(a=("UP", 1))
            yield site
        finally:
            await catalog.write(system.process, catalog.BALANCERS.delete(balancer.name))
            for process in site.processes:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()


@pytest_asyncio.fixture(loop_scope="module")
async def site(
    needs_haproxy: None, system: System, tmp_path: Path, request: pytest.FixtureRequest
) -> AsyncIterator[Site]:
    for name, address in ADDRESSES.items():
        await registration.register(system.process, name, tags={"Address": address})
    async with running_site(system, tmp_path, unix=getattr(request, "param", "") == "unix") as running:
        yield running


@pytest.mark.slow
@pytest.mark.parametrize("site", ["tcp", "unix"], indirect=True)
async def test_a_server_is_not_drained_while_the_process_before_a_reload_has_a_request_at_it(site: Site) -> None:
    async with site.request_at_a():
        await site.start()
        blocking = await site.request_change("block", "a")
        await site.wait_for_servers(a=("MAINT", 1))
        assert await site.change("allow", "b") == (
            "Succeeded",
            "",
        )  # others do not wait, and several checks have passed
        assert blocking not in [report.command_id for report in await site.system.events(DeploymentStepReported)]
    step = await site.wait_for_step(blocking)
    assert (step.lifecycle_event, step.status, step.message) == ("BlockTraffic", "Succeeded", "")


@pytest.mark.slow
async def test_servers_states_and_weights_return_after_a_reload_and_a_crash(site: Site) -> None:
    await site.request_change("weigh", "c", weight=9)
    await site.request_change("weigh", "a", weight=5)
    await site.wait_for_servers(a=("UP", 5))
    assert await site.change("allow", "b", weight=30) == await site.change("block", "a", up_min=1) == ("Succeeded", "")
    await site.request_change("weigh", "a", weight=6)
    await site.request_change("weigh", "b", weight=40)
    await site.wait_for_servers(a=("MAINT", 5), b=("UP", 40))
    await site.start()
    await site.wait_for_servers(a=("MAINT", 1), b=("UP", 40))
    await registration.deregister(site.system.process, "a")
    await site.wait_for_servers(b=("UP", 40))
    site.processes[-1].kill()
    await site.processes[-1].wait()
    await site.start()
    await site.wait_for_servers(b=("UP", 40))


@pytest.mark.slow
async def test_an_instance_gets_traffic_at_its_current_address_only_when_it_is_healthy(site: Site) -> None:
    site.unhealthy.add("b")
    replaced = await site.request_change("allow", "b")
    assert await site.change("block", "b") == ("Succeeded", "")
    assert (await site.wait_for_step(replaced)).message == "replaced by a request to block it"
    allowing = await site.request_change("allow", "b")
    assert await site.change("allow", "c") == ("Succeeded", "")
    await site.wait_for_servers(a=("UP", 1), c=("UP", 100))
    site.unhealthy.clear()
    assert (await site.wait_for_step(allowing)).status == "Succeeded"
    await registration.register(site.system.process, "c", tags={"Address": ADDRESSES["b"]})
    assert await site.change("allow", "c") == ("Succeeded", "")
    assert (await site.balancer.read(site.directory)).servers["c"].address.startswith(ADDRESSES["b"])


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["tags", "deregistered", "filters", "fleet", "balancer", "deleted"])
async def test_an_instance_that_its_group_no_longer_selects_is_drained_and_stays_out(site: Site, cause: str) -> None:
    process = site.system.process
    name = site.balancer.name
    for instance in ("a", "b"):
        await registration.register(process, instance, tags={"Site": name, "Name": instance})
    group = msgspec.structs.replace(
        catalog.new_group("shop", name, name),
        ec2_tag_filters=(TagFilter("Site", name),),
        balancers=LoadBalancerInfo((Reference(name),)),
    )
    other = msgspec.structs.replace(group, id=f"{name}-b", name="b", ec2_tag_filters=(TagFilter("Name", "b"),))
    await catalog.write(process, catalog.GROUPS.put(group.id, group), catalog.GROUPS.put(other.id, other))
    changed = {
        "filters": msgspec.structs.replace(group, ec2_tag_filters=(TagFilter("Site", "elsewhere"),)),
        "fleet": group.with_selection(Selection(fleets=(Reference("elsewhere"),))),
        "balancer": msgspec.structs.replace(group, balancers=LoadBalancerInfo((Reference("elsewhere"),))),
    }
    async with site.request_at_a():
        assert await site.change("allow", "b", group_id=other.id) == ("Succeeded", "")
        if cause == "tags":
            await registration.register(process, "a", tags={"Site": "elsewhere"})
        elif cause == "deregistered":
            await registration.deregister(process, "a")
        elif cause == "deleted":
            await catalog.write(process, catalog.GROUPS.delete(group.id))
        else:
            await catalog.write(process, catalog.GROUPS.put(group.id, changed[cause]))
        await site.wait_for_servers(a=("MAINT", 1), b=("UP", 100))
    assert await site.change("allow", "a", group_id=group.id) == (
        "Failed",
        f"its group no longer has it behind {name!r}",
    )
    await site.wait_for_servers(b=("UP", 100))
    await catalog.write(process, catalog.GROUPS.delete(other.id), catalog.GROUPS.delete(group.id))
    await site.wait_for_servers()  # the last one leaves too


@pytest.mark.slow
async def test_every_request_is_reported_in_time_with_the_reason(site: Site) -> None:
    await site.set(drain_s=0.3, health_s=0.3)
    site.unhealthy.add("b")
    await registration.register(site.system.process, "nowhere")
    await registration.register(site.system.process, "twin", tags={"Address": ADDRESSES["a"]})
    for action, instance, up_min, reason in (
        ("block", "a", 1, "0 other servers are UP, expected 1"),
        ("block", "twin", 0, "is named 'a'; name it 'twin'"),
        ("allow", "b", 0, "found 503"),
        ("allow", "nowhere", 0, "has no tag Address"),
        ("allow", "two words", 0, "expected a name of letters"),
    ):
        status, message = await site.change(action, instance, up_min=up_min)
        assert (status, reason in message) == ("Failed", True), message
    await site.wait_for_servers(a=("UP", 1))
    async with site.request_at_a():
        status, message = await site.change("block", "a")
        assert (status, message) == ("Succeeded", "continues after the drain limit of 0.3 s; open connections: 1")
    await site.set(backend="other")
    assert "expected the backend 'other'" in (await site.change("block", "b"))[1]
    await site.set(socket=str(site.directory / "missing"))
    assert "HAProxy does not respond" in (await site.change("block", "b"))[1]
    await site.set(health_s=600)
    waiting = await site.request_change("allow", "b")
    await catalog.write(site.system.process, catalog.BALANCERS.delete(site.balancer.name))
    assert (await site.wait_for_step(waiting)).status == "Failed"


@pytest.mark.parametrize(
    "wrong",
    [
        {"name": "a/b"},
        {"backend": "two words"},
        {"socket": "host:0"},
        {"host": "fe80::1%eth0"},
        {"instance_port": 0},
        {"health_path": "/a b"},
        {"drain_s": 601},
        {"health_s": 0},
    ],
    ids=str,
)
async def test_invalid_settings_are_rejected(wrong: dict[str, Any]) -> None:
    valid: dict[str, Any] = {"name": "web", "id": "1", "backend": "web", "instance_port": 80}
    with pytest.raises(UsageError, match="; expected "):
        Balancer(**{**valid, **wrong})
