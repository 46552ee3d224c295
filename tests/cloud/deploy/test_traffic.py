"""Releases behind Sixfold's HAProxy, in a system that `sixfold up` runs, while clients send requests."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import json
import os
import shlex
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import pytest_asyncio
from tests.cloud.deploy.local_system import hooks, write_files
from tests.framework.cli.commands import Sixfold
from tests.support import leftovers
from tests.support.timeouts import HANG_TIMEOUT_S, TIMEOUT_FACTOR
from tests.support.tree import ProcessTree, run_detached
from tests.support.waiting import eventually

from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_events.types.deploy import DeploymentChanged, TrafficChangeRequested
from sixfold_functions.deploy import catalog, client, model
from sixfold_functions.deploy.balancers import haproxy
from sixfold_functions.deploy.instances import fleet
from sixfold_functions.deploy.traffic import change_requests
from sixfold_functions.iam import client as iam

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("needs_haproxy"),
]
NUMBERS = itertools.count()
PORT = 8481
SERVER = f"""
import os, socketserver
revision, instance = os.environ["BUNDLE_COMMIT"], os.environ["INSTANCE_ID"]
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        first = self.rfile.readline()
        while self.rfile.readline().strip():
            pass
        self.rfile.read(first.startswith(b"POST"))
        status = 503 if revision == "sick" and b"/health" in first else 200
        head = f"HTTP/1.1 {{status}} X\\r\\nRevision: {{revision}}\\r\\nInstance: {{instance}}\\r\\n"
        self.wfile.write(head.encode() + b"Content-Length: 0\\r\\nConnection: close\\r\\n\\r\\n")
class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address, request_queue_size = True, 128
server = Server((os.environ["INSTANCE_ADDRESS"], {PORT}), Handler)
if pid := os.fork():
    open(os.environ["INSTANCE_ROOT"] + "/pid", "w").write(str(pid))
    os._exit(0)
os.setsid()
server.serve_forever()
"""
HOOKS = {
    "ApplicationStop": 'pid=$(cat "$INSTANCE_ROOT/pid"); kill -9 $pid; while grep -q . /proc/$pid/cmdline; do :; done',
    "ApplicationStart": f"{sys.executable} -I -S server.py >/dev/null 2>&1",
    "ValidateService": '[ "$BUNDLE_COMMIT" != invalid ]',
    # A process that has no variable of its instance, and that only SIGKILL ends in the revision `stubborn`.
    "AfterAllowTraffic": '[ "$BUNDLE_COMMIT" = stubborn ] && trap "" TERM\n'
    'env -i setsid tail -f "$INSTANCE_ROOT/pid" >/dev/null 2>&1 &',
}


@dataclasses.dataclass
class Site:
    """A system, and the name of one test's application, group, fleet and load balancer."""

    tree: ProcessTree
    process: Process
    name: str = ""
    url: str = ""

    async def sixfold(self, line: str, *, code: int = 0) -> Any:
        """Returns the JSON that `sixfold deploy …` prints, or its error message. NAME stands for the test's name."""
        sixfold = Sixfold(self.tree.data_dir)
        args = ["deploy", *shlex.split(line.replace("NAME", self.name))]
        return await asyncio.to_thread(lambda: sixfold.run_failing(*args, code=code) if code else sixfold.json(*args))

    async def set_up(self, *, fleet: str = "", balancer: str = "") -> list[str]:
        """Releases `v1` to two new instances behind a new load balancer. Returns their names."""
        self.name = f"web{next(NUMBERS)}"
        description = await self.sixfold(f"fleets create NAME --size 2 {fleet}")
        line = f"balancers create NAME --port 0 --instance-port {PORT} --health-path /health {balancer}"
        self.url = (await self.sixfold(line))["url"]
        await self.sixfold("groups create NAME NAME --balancer NAME")
        await self.wait_for_status(await self.release("v1"), "Succeeded")
        return sorted(description["instances"])

    async def release(self, revision: str) -> str:
        directory = self.tree.data_dir.parent / "revision"
        line = f"create --application NAME --group NAME --directory {directory} --revision {revision} --no-wait"
        return str((await self.sixfold(line))["deployment_id"])

    async def wait_for_status(self, deployment_id: str, status: str) -> DeploymentChanged:
        async def poll() -> DeploymentChanged | None:
            deployment = (await client.read_history(self.process)).deployments.get(deployment_id)
            return deployment if deployment and deployment.status in (status, *model.ENDED) else None

        deployment = await eventually(poll, f"{deployment_id} is {status}", 120)
        assert deployment is not None
        assert deployment.status == status, deployment.reason
        return deployment

    async def read(self) -> haproxy.BackendState:
        balancer = (await catalog.read(self.process)).balancers[self.name]
        try:
            return await balancer.read(self.process.data_dir)
        except haproxy.HAProxyError:
            return haproxy.BackendState(0, {})

    async def wait_for_servers(self, expected: dict[str, tuple[str, int]]) -> None:
        """Waits until these instances have these statuses and weights in HAProxy."""

        async def matches() -> bool:
            live = (await self.read()).servers
            return {
                name: (server.status, server.weight) for name, server in live.items() if name in expected
            } == expected

        await eventually(matches, f"HAProxy shows {expected}", 60)

    async def members(self) -> list[str]:
        deploy_catalog = await catalog.read(self.process)
        group = deploy_catalog.find_group(self.name, self.name)
        return [instance.name for instance in deploy_catalog.select_instances(group)] if group else []

    async def launched(self) -> list[str]:
        instances = (await catalog.read(self.process)).instances.items()
        return sorted(name for name, instance in instances if instance.launched_for.split("-")[0] == self.name)

    async def wait_for_termination(self, instances: list[str]) -> None:
        """Waits until nothing is left of instances."""

        async def are_terminated() -> bool:
            status = await control.send_request(self.tree.data_dir, "status")
            remaining = [
                *(await self.read()).servers,
                *await self.launched(),
                *(child.name for child in status.processes),
            ]
            remaining += map(str, (self.tree.data_dir / "deploy" / "instances").iterdir())
            return not any(name in leftover for name in instances for leftover in remaining)

        await eventually(are_terminated, f"{instances} have ended", 60)
        for name in instances:
            assert not leftovers.find_processes(self.tree.data_dir / "deploy" / "instances" / name)

    async def count_responses(self, count: int = 20, header: str = "Revision") -> Counter[str]:
        async with httpx.AsyncClient(trust_env=False, timeout=HANG_TIMEOUT_S) as http:
            return Counter([(await http.get(self.url)).raise_for_status().headers[header] for _ in range(count)])

    @contextlib.asynccontextmanager
    async def load(self) -> AsyncIterator[Counter[str]]:
        """Sends requests on kept and on new connections. Counts the revisions that answer; no request may fail."""
        revisions = Counter[str]()
        stopping = asyncio.Event()

        async def send_requests(connection: str) -> None:
            async with httpx.AsyncClient(
                trust_env=False, timeout=HANG_TIMEOUT_S, headers={"Connection": connection}
            ) as http:
                while not stopping.is_set():
                    revisions[(await http.get(self.url)).raise_for_status().headers["Revision"]] += 1

        clients = asyncio.gather(send_requests("keep-alive"), send_requests("close"))
        try:
            yield revisions
        finally:
            stopping.set()
            await clients


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    directory = tmp_path_factory.mktemp("traffic")
    write_files(directory / "revision", {**hooks(**HOOKS), "server.py": SERVER})
    tree = ProcessTree(directory / "data", only="deploy")
    try:
        await tree.start()
        async with open_bus("embedded:", data_dir=tree.data_dir) as bus:
            registry = load_catalog(only=["deploy"]).events_only.registry
            process = Process(name="test", data_dir=tree.data_dir, registry=registry, bus=bus)
            try:
                yield Site(tree, process)
            finally:
                await process.resources.close()
    finally:
        await tree.stop()
        remaining = leftovers.find_processes(directory)
        for pid in remaining:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    assert not [command for command in remaining.values() if "haproxy" in command]


async def test_no_request_fails_in_a_reload_or_when_the_service_of_an_instance_dies(site: Site) -> None:
    dying, other = await site.set_up()

    async def has_arrived() -> bool:
        return any(server.connections for server in (await site.read()).servers.values())

    address = httpx.URL(site.url)
    reader, writer = await asyncio.open_connection(address.host, address.port)
    with contextlib.closing(writer):
        writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nConnection: close\r\n\r\n")
        await eventually(has_arrived, "a long request has arrived")
        async with site.load():
            for _ in range(2):
                await site.sixfold("balancers reload NAME")
        writer.write(b".")
        assert (await reader.read()).startswith(b"HTTP/1.1 200")
    pid = int((site.tree.data_dir / "deploy" / "instances" / dying / "root" / "pid").read_text())
    os.kill(pid, signal.SIGKILL)
    await eventually(lambda: not leftovers.is_alive(pid), "the service has died")
    assert await site.count_responses(header="Instance") == {other: 20}, "also before the health check has noticed"


@pytest.mark.long
async def test_a_revision_that_fails_its_health_check_gets_no_request_and_is_rolled_back(site: Site) -> None:
    instances = await site.set_up(balancer=f"--health-s {6 * TIMEOUT_FACTOR}")
    async with site.load() as revisions:
        failed = await site.wait_for_status(await site.release("sick"), "Failed")
        await site.wait_for_status(failed.rollback_id, "Succeeded")
        await site.sixfold("groups create NAME NAME --blue-green")
        replacing = await site.wait_for_status(await site.release("sick"), "Failed")
        await site.wait_for_status(replacing.rollback_id, "Succeeded")
        await site.wait_for_termination(sorted(set(await site.launched()) - set(instances)))
    assert "AllowTraffic failed: gets no traffic" in failed.reason
    assert "found 503" in failed.reason
    assert "found 503" in replacing.reason
    assert set(revisions) == {"v1"}
    await site.wait_for_servers(dict.fromkeys(instances, ("UP", 100)))


async def test_the_wanted_state_outlives_haproxy_its_service_and_the_system(site: Site) -> None:
    blocked, other = await site.set_up()
    await change_requests.publish(
        site.process,
        TrafficChangeRequested(balancer=site.name, instance=other, action="weigh", weight=7),
        TrafficChangeRequested(balancer=site.name, instance=blocked, action="block"),
    )
    expected = {blocked: ("MAINT", 100), other: ("UP", 7)}
    await site.wait_for_servers(expected)

    async def haproxy_pid() -> int:
        return (await site.read()).pid

    await control.send_request(site.tree.data_dir, "stop", ["functions"])
    for victim in ("haproxy", f"deploy.balancer.{site.name}"):
        pids = {child.name: child.pid for child in (await control.send_request(site.tree.data_dir, "status")).processes}
        pid = await eventually(haproxy_pid, "HAProxy answers")
        os.kill(pids.get(victim) or pid, signal.SIGKILL)
        await eventually(lambda: not leftovers.is_alive(pid), "HAProxy has ended")  # noqa: B023 (used at once)
        await site.wait_for_servers(expected)
        assert await site.count_responses(header="Instance") == {other: 20}
    await site.tree.kill()
    await site.tree.start()
    await site.wait_for_servers(expected)
    async with site.load():
        second = await site.release("v2")
        await site.wait_for_servers({blocked: ("UP", 100)})
        pids = {child.name: child.pid for child in (await control.send_request(site.tree.data_dir, "status")).processes}
        assert pids["functions"]
        os.kill(pids["functions"], signal.SIGKILL)
        await site.wait_for_status(second, "Succeeded")
    assert await site.count_responses() == {"v2": 20}
    await site.sixfold("balancers delete NAME")
    assert not leftovers.find_processes(site.tree.data_dir / "deploy" / "balancers" / site.name)
    assert site.name not in [row["name"] for row in await site.sixfold("balancers list")]


async def test_an_instance_joins_with_the_revision_and_leaves_without_a_failed_request(site: Site) -> None:
    def scale() -> Any:
        """Runs in another process, because commands in this one share its standard output."""
        result = Sixfold(site.tree.data_dir).spawn("deploy", "fleets", "scale", site.name, "--size", "3", "--json")
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    instances = await site.set_up()
    async with site.load() as revisions:
        first, second = await asyncio.gather(asyncio.to_thread(scale), asyncio.to_thread(scale))
        assert first["instances"] == second["instances"], "concurrent commands start one instance"
        [new] = set(first["instances"]) - set(instances)
        await site.wait_for_servers({new: ("UP", 100)})
        assert new in await site.count_responses(60, header="Instance")
        assert sorted((await site.sixfold("fleets scale NAME --size 2"))["instances"]) == instances
        await site.wait_for_termination([new])
    assert set(revisions) == {"v1"}
    await site.wait_for_status(await site.release("stubborn"), "Succeeded")
    await site.sixfold(f"instances register {instances[0]} --fleet elsewhere")

    async def left_the_balancer() -> bool:
        return instances[0] not in (await site.read()).servers

    await eventually(left_the_balancer, "an instance that left the group has left its load balancer")
    await site.sixfold(f"instances deregister {instances[0]}")
    await site.sixfold("fleets delete NAME")
    await site.wait_for_termination(instances)
    assert "did not start and does not end" in await site.sixfold("fleets delete production", code=2)


async def test_a_fleet_grows_in_its_emptiest_zones(site: Site) -> None:
    site.name = f"web{next(NUMBERS)}"
    external = {f"{site.name}-{number}": zone for number, zone in enumerate("aaab")}
    for name, zone in external.items():
        await site.sixfold(f"instances register {name} --fleet NAME --tag Zone={zone}")
    await site.sixfold("fleets scale NAME --size 6")
    instances = fleet.list_instances(await catalog.read(site.process), site.name)
    assert sorted(instance.zone for instance in instances) == list("aaabbb")
    await site.sixfold("fleets scale NAME --size 4")


async def test_blue_green_replaces_the_fleet_in_steps_and_a_bad_revision_gets_no_request(site: Site) -> None:
    blue = await site.set_up()
    await site.sixfold("groups create NAME NAME --blue-green --steps 10,50 --step-s 0.2")
    async with site.load() as revisions:
        assert "had no traffic" in (await site.wait_for_status(await site.release("invalid"), "Failed")).reason
        await site.wait_for_termination(sorted(set(await site.launched()) - set(blue)))
        await site.wait_for_status(await site.release("v2"), "Succeeded")
        await site.wait_for_termination(blue)
    assert set(revisions) == {"v1", "v2"}
    await site.wait_for_servers(dict.fromkeys(await site.members(), ("UP", 100)))
    assert len([row for row in await site.sixfold("fleets list") if row["copy_of"] == site.name]) == 1


async def test_new_instances_and_copies_have_the_fleets_role_in_their_first_hook_and_its_tags(
    site: Site, tmp_path: Path
) -> None:
    async def describe(fleet_name: str) -> list[tuple[str, str | None]]:
        rows = await site.sixfold("instances list")
        return [(row["profile"], row["tags"].get("team")) for row in rows if row["fleet"] == fleet_name]

    assert "no instance profile" in await site.sixfold("fleets create none --size 1 --profile shop", code=2)
    assert "none" not in (await catalog.read(site.process)).fleets
    await asyncio.to_thread(Sixfold(site.tree.data_dir).run_ok, "iam", "roles", "create", "shop", "--for-instances")
    blue = await site.set_up(fleet="--profile shop")
    await site.sixfold(f"instances register {blue[0]} --tag team=shop --tag leader=yes")
    await site.sixfold(f"instances register {blue[1]} --tag team=shop")
    await site.sixfold("groups create NAME NAME --blue-green")
    has_role = '[ -n "$AWS_CONTAINER_CREDENTIALS_FULL_URI" ]'
    write_files(tmp_path, {**hooks(**HOOKS, BeforeInstall=has_role), "server.py": SERVER})
    await site.sixfold(f"create --application NAME --group NAME --directory {tmp_path}")
    await site.wait_for_termination(blue)

    copy = await site.sixfold("fleets scale NAME --size 3")
    assert (copy["copy_of"], copy["profile"]) == (site.name, "shop")
    await site.wait_for_servers(dict.fromkeys(copy["instances"], ("UP", 100)))
    assert await describe(copy["name"]) == [("shop", "shop")] * 3
    assert not any("leader" in row["tags"] for row in await site.sixfold("instances list"))
    assert set(await iam.instance_profiles(site.process)) == set(copy["instances"]), "ended instances have none"

    assert sorted((await site.sixfold("groups create NAME NAME --fleet NAME"))["instances"]) == sorted(
        copy["instances"]
    )
    await site.sixfold("instances register extra --fleet NAME")
    assert "extra" in await site.members()
    await site.sixfold("instances deregister extra")
    await site.sixfold("fleets scale NAME --size 0")
    copy = await site.sixfold("fleets scale NAME --size 1")
    assert (copy["profile"], copy["instances"]) == ("shop", await site.members()), "an empty copy stays the group's"

    await site.sixfold(f"instances disassociate-profile {' '.join(copy['instances'])}")
    await site.sixfold("groups delete NAME NAME")
    assert (await site.sixfold(f"fleets scale {copy['name']} --size 2"))["profile"] == ""
    assert await describe(copy["name"]) == [("", "shop")] * 2
    await site.sixfold(f"fleets delete {copy['name']}")


async def test_a_fleet_keeps_the_profile_of_its_instances_but_takes_no_later_one_of_that_name(site: Site) -> None:
    async def run_iam(*args: str) -> None:
        await asyncio.to_thread(Sixfold(site.tree.data_dir).run_ok, "iam", "roles", *args)

    await run_iam("create", "batch", "--for-instances")
    [first] = (await site.sixfold("fleets create batch --size 1"))["instances"]
    await site.sixfold(f"instances associate-profile batch {first}")
    assert (await site.sixfold("fleets scale batch --size 0"))["profile"] == "batch"
    await site.sixfold("instances register batch-1 --fleet batch")
    assert (await iam.instance_profiles(site.process))["batch-1"] == "batch"
    await site.sixfold("instances deregister batch-1")
    await run_iam("delete", "batch", "--force")
    await run_iam("create", "batch", "--for-instances")
    [later] = (await site.sixfold("fleets scale batch --size 1"))["instances"]
    assert later not in await iam.instance_profiles(site.process)
    await site.sixfold(f"instances register {later} --fleet other")
    assert "is now in 'other'" in await site.sixfold("fleets delete batch", code=2)
    await site.sixfold(f"instances register {later} --fleet batch")
    await site.sixfold("fleets delete batch")


async def test_the_users_commands_start_a_fleet_that_waits_for_the_switch_and_keeps_a_way_back(site: Site) -> None:
    home = site.tree.data_dir.parent / "elsewhere"
    home.mkdir()
    (home / "start").write_text(
        f"{sys.executable} -m sixfold_functions.deploy.agent --instance $INSTANCE_ID --gateway $GATEWAY_URL "
        f"--root {home}/$INSTANCE_ID/root "
        f"--directory {home}/$INSTANCE_ID --credential $CREDENTIAL_FILE --public-key $PUBLIC_KEY_FILE &\n"
        f"echo $! > {home}/$INSTANCE_ID.pid\n"
        "echo starting; echo 127.8.$(($! / 250 % 250)).$(($! % 250 + 1))\n"
    )
    (home / "stop").write_text(
        f"cd {home}; kill -9 $(cat $INSTANCE_ID.pid $INSTANCE_ID/root/pid); echo $INSTANCE_ADDRESS > $INSTANCE_ID.ended\n"
    )
    blue = await site.set_up(fleet=f"--start 'sh {home}/start' --stop 'sh {home}/stop'")
    await site.sixfold("groups create NAME NAME --blue-green --manual-switch --keep-old-minutes 60")
    async with site.load():
        second = await site.release("v2")
        await site.wait_for_status(second, "Ready")
        assert await site.count_responses() == {"v1": 20}
        green = sorted(set(await site.launched()) - set(blue))
        assert (await fleet.copy(site.process, site.name, second, size=2))[1] in (green, green[::-1])
        await site.sixfold(f"resume {second}")
        await site.wait_for_status(second, "Baking")
        assert await site.count_responses() == {"v2": 20}
        await site.sixfold(f"stop {second}")
        await site.wait_for_status((await site.wait_for_status(second, "Stopped")).rollback_id, "Succeeded")
        assert await site.count_responses() == {"v1": 20}
        await site.wait_for_termination(green)
    assert await site.members() == blue
    assert {path.stem: path.read_text()[:6] for path in home.glob("*.ended")} == dict.fromkeys(green, "127.8.")


@pytest.mark.parametrize(
    ("start", "reason"),
    [
        ("echo no room >&2; exit 3", "failed with exit code 3: no room"),
        ("echo done", "printed 'done' last; expected the instance's IP address"),
        ("echo 127.0.0.9", "did not connect within"),
        ("tail -f /dev/null", "did not end within"),
    ],
)
async def test_a_start_that_fails_says_why_and_leaves_nothing(
    site: Site, tmp_path: Path, start: str, reason: str
) -> None:
    site.name = f"web{next(NUMBERS)}"
    timeout = 2 * TIMEOUT_FACTOR if "within" in reason else 60
    line = f"fleets create NAME --size 1 --timeout {timeout} --start '{start}' --stop ': > {tmp_path}/$INSTANCE_ID'"
    assert reason in await site.sixfold(line, code=1)
    assert len(os.listdir(tmp_path)) == 1
    assert await site.launched() == []
    assert site.name not in (await catalog.read(site.process)).fleets


async def test_deployed_services_stop_and_start_with_the_system(tmp_path: Path) -> None:
    start = """[ ! -e "$INSTANCE_ROOT/broken" ] && [ -n "$AWS_CONTAINER_CREDENTIALS_FULL_URI" ] || exit 3
    tail -f /dev/null >/dev/null 2>&1 & echo $! $BUNDLE_COMMIT >> "$INSTANCE_ROOT/starts"
    """
    files = hooks(ApplicationStart=start, ValidateService='echo >> "$INSTANCE_ROOT/validations"')
    directory = write_files(tmp_path / "web", files)
    sixfold = Sixfold(tmp_path / "data")
    roots = [tmp_path / "data" / "deploy" / "instances" / name / "root" for name in fleet.INSTANCES]

    def read_starts() -> list[list[tuple[bool, str]]]:
        """For each instance and each start: whether its process runs, and its revision."""
        instances = [map(str.split, (root / "starts").read_text().splitlines()) for root in roots]
        return [[(leftovers.is_alive(int(pid)), revision) for pid, revision in starts] for starts in instances]

    def stop_and_start() -> None:
        with run_detached(sixfold, "--only", "deploy"):
            sixfold.run_ok("iam", "roles", "create", "web", "--for-instances")
            sixfold.run_ok("deploy", "instances", "associate-profile", "web", *fleet.INSTANCES)
            create = ("deploy", "create", "--group", "production", "--application", "web", "--config", "AllAtOnce")
            sixfold.run_ok(*create, "--directory", str(directory), "--revision", "v1")
            sixfold.run_ok("stop", "deploy.agent")
            sixfold.run_ok("start", "deploy.agent")
            assert read_starts() == [[(True, "v1")]] * 3, "a restart of the agent changes nothing"
            assert sixfold.run_ok("down").strip() == "the system is stopped"
            assert read_starts() == [[(False, "v1")]] * 3
        (roots[0] / "broken").touch()
        with run_detached(sixfold, "--only", "deploy"):
            assert read_starts() == [[(False, "v1")], *[[(False, "v1"), (True, "v1")]] * 2]
            assert "failed with exit code 3" in " ".join(sixfold.run_ok("logs", "deploy.agent").split())

    await asyncio.to_thread(stop_and_start)
    assert read_starts() == [[(False, "v1")], *[[(False, "v1"), (False, "v1")]] * 2]
    assert [(root / "validations").read_text() for root in roots] == ["\n"] * 3
