"""Who may tell an agent what, and who may ask the gateway for what."""

from __future__ import annotations

import asyncio
import base64
import json
import random
from pathlib import Path

import httpx
import msgspec
import pytest
import pytest_asyncio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from tests.cloud.deploy.local_system import System, hooks, run_deploy
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.network import credentials
from sixfold.publisher import Publisher
from sixfold_events.types.deploy import AgentSeen, DeploymentStepReported
from sixfold_functions.deploy import routes
from sixfold_functions.deploy.agent.gateway_client import Connection, UnreachableError
from sixfold_functions.deploy.agent.settings import Settings
from sixfold_functions.deploy.instances import registration, signed_command
from sixfold_functions.deploy.owners import build_deployment_owner
from sixfold_functions.shared.stores import content_store

pytestmark = pytest.mark.asyncio(loop_scope="module")
HOOK = hooks(AfterInstall='echo ran >> "$INSTANCE_ROOT/count"')


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def payroll(system: System) -> System:
    """The system, with an agent of the instance i-1 in the fleet `payroll`."""
    await system.start_agent("i-1", "payroll")
    return system


@pytest.mark.slow
async def test_an_agent_rejects_forged_and_repeated_commands(payroll: System) -> None:
    assert (await payroll.deploy("d1", HOOK, group="payroll")).status == "Succeeded"
    genuine = await payroll.wait_for_command("d1")
    trusted = signed_command.read_public_key(payroll.data_dir / "deploy" / "signing.pub")
    command = signed_command.verify(genuine.payload, genuine.signature, trusted)
    forged = msgspec.structs.replace(command, command_id="d9/i-1", deployment_id="d9")
    payload, signature = signed_command.sign(forged, Ed25519PrivateKey.generate())
    mallory = Publisher(payroll.process.require_bus(), source="/mallory")
    repeated = msgspec.structs.replace(genuine, deployment_id="d9")  # the gateway drops the commands of d1
    await mallory.publish(
        msgspec.structs.replace(repeated, command_id="d9/i-1", payload=payload, signature=signature), repeated
    )
    # A later genuine command has come through the same queue, after those two, once its deployment has ended.
    assert (await payroll.deploy("d2", HOOK, group="payroll")).status == "Succeeded"
    assert (payroll.directory("i-1") / "root" / "count").read_text() == "ran\nran\n"
    assert "d9" not in {event.deployment_id for event in await payroll.events(DeploymentStepReported)}
    assert "rejected a command" in payroll.log("i-1")


@pytest.mark.slow
async def test_the_commands_of_a_deployment_end_with_it(system: System) -> None:
    """After a restore, or on a new machine, an agent does not know which commands it has run."""
    await system.start_agent("restored", "restored")
    assert (await system.deploy("ended", HOOK, group="restored")).status == "Succeeded"
    async with system.client("restored", "restored") as client:
        assert (await client.get("/deploy/agents/restored/commands?after=-1")).json() == {"commands": []}


async def test_a_fake_gateway_gets_no_secret_of_an_instance(tmp_path: Path) -> None:
    credential = registration.ensure_credential(tmp_path, "i-1")
    requests: list[bytes] = []

    async def reject(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(reject, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        connection = Connection(Settings("i-1", f"http://127.0.0.1:{port}", str(tmp_path), str(credential), ""))
        with pytest.raises(UnreachableError):
            await asyncio.to_thread(connection.poll_commands, -1, 0, [])
    assert b"Credential=agent-i-1/" in requests[0]
    assert credential.read_bytes().strip() not in requests[0]


@pytest.mark.slow
async def test_an_agent_sees_its_own_commands_only(system: System) -> None:
    operator = {"Authorization": f"Bearer {credentials.read_token(credentials.bootstrap(system.data_dir))}"}
    query = "?after=-1&wait=0"
    async with system.client("own") as own, httpx.AsyncClient(base_url=system.url, trust_env=False) as client:
        assert (await own.get(f"/deploy/agents/own/commands{query}")).json() == {"commands": []}
        for method, path in (
            ("GET", f"/deploy/agents/other/commands{query}"),
            ("POST", "/deploy/agents/other/reports"),
        ):
            assert (await own.request(method, path)).status_code == 403
            assert (await client.request(method, path)).status_code == 401
            assert (await client.request(method, path, headers={"Authorization": "Bearer wrong"})).status_code == 401
            assert (await client.request(method, path, headers=operator)).status_code == 403


@pytest.mark.slow
async def test_an_instance_is_in_the_group_of_its_credential_whatever_it_says(payroll: System) -> None:
    async with payroll.client("i-0") as client:
        assert (await client.get("/deploy/agents/i-0/commands?group=payroll&fleet=payroll")).status_code == 200
    assert (await payroll.deploy("grouped", HOOK, group="payroll")).status == "Succeeded"
    assert (await payroll.wait_for_command("grouped")).instance == "i-1"


@pytest.mark.slow
async def test_an_artifact_is_given_only_to_an_instance_that_is_to_install_it(payroll: System) -> None:
    await payroll.deploy("artifact", HOOK, group="payroll")
    artifact = (await payroll.wait_for_command("artifact")).artifact
    async with payroll.client("i-1", "payroll") as own, payroll.client("i-2") as other:
        response = await own.get(f"/deploy/artifacts/{artifact}")
        assert response.status_code == 200
        assert int(response.headers["content-length"]) == len(response.content) > 0
        assert (await other.get(f"/deploy/artifacts/{artifact}")).status_code == 403
        assert (await own.get(f"/deploy/artifacts/{'0' * 64}")).status_code == 403


@pytest.mark.slow
async def test_what_an_instance_reports_is_its_own_in_its_own_group(payroll: System) -> None:
    async with payroll.client("victim", "victims") as victim, payroll.client("i-4") as other:
        await victim.get("/deploy/agents/victim/commands")
        await payroll.request("claimed", HOOK, group="victims")
        command = json.loads((await payroll.wait_for_command("claimed")).payload)
        report = {name: command[name] for name in ("group_id", "deployment_id", "command_id")} | {"status": "Failed"}
        for name, client in (("i-4", other), ("victim", victim)):
            response = await client.post(f"/deploy/agents/{name}/reports", json=[{**report, "message": f"says {name}"}])
            assert response.status_code == 204
    assert "failed: says victim" in (await payroll.wait_for_finish("claimed")).reason


@pytest.mark.slow
async def test_an_instance_that_was_moved_gets_no_commands_of_its_old_group(system: System) -> None:
    async with system.client("mover", "old") as client:
        await client.get("/deploy/agents/mover/commands")
        await system.request("moved", HOOK, group="old")
        artifact = (await system.wait_for_command("moved")).artifact
        await registration.register(system.process, "mover", fleet="new")

        async def has_only_stop_command() -> bool:
            envelopes = (await client.get("/deploy/agents/mover/commands")).json()["commands"]
            return [json.loads(base64.b64decode(envelope["payload"]))["events"] for envelope in envelopes] == [[]]

        await eventually(has_only_stop_command, "the only command is to stop")
        assert (await client.get(f"/deploy/artifacts/{artifact}")).status_code == 403


@pytest.mark.slow
@pytest.mark.parametrize(("per_caller_max", "served"), [(2, 2), (100, routes.DOWNLOADS_MAX)])
async def test_downloads_take_turns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, per_caller_max: int, served: int
) -> None:
    """Those who do not read hold their turn. The next one is told to ask again, and gets a turn that ends."""
    monkeypatch.setattr(routes, "DOWNLOAD_WAIT_S", 0.5)
    monkeypatch.setattr(routes, "DOWNLOADS_PER_CALLER_MAX", per_caller_max)
    operator = {"Authorization": f"Bearer {credentials.read_token(credentials.bootstrap(tmp_path))}"}
    async with (
        run_deploy(tmp_path) as own,
        httpx.AsyncClient(base_url=own.url, trust_env=False, headers=operator, timeout=HANG_TIMEOUT_S) as client,
    ):
        artifact = await content_store.get_store(own.process.data_dir).put(
            build_deployment_owner("d1"), random.Random(1).randbytes(32 << 20)
        )

        async def start_download() -> httpx.Response:
            return await client.send(client.build_request("GET", f"/deploy/artifacts/{artifact}"), stream=True)

        async def is_served() -> bool:
            return (await client.get(f"/deploy/artifacts/{artifact}")).status_code == 200

        responses = [await start_download() for _ in range(served + 1)]
        assert [response.status_code for response in responses] == [200] * served + [503]
        for response in responses:
            await response.aclose()
        await eventually(is_served, "a turn is free again")


@pytest.mark.slow
async def test_nonsense_is_rejected_with_what_was_expected(system: System) -> None:
    report = {"group_id": "g", "deployment_id": "d", "command_id": "c", "status": "Failed"}
    async with system.client("i-6") as client:
        for query, message in (("after=x&wait=0", "expected after=NUMBER"), ("after=1&wait=-5", "wait=SECONDS")):
            response = await client.get(f"/deploy/agents/i-6/commands?{query}")
            assert response.status_code == 400
            assert message in response.json()["detail"]
        for body, status in (
            (report, 400),
            ([{**report, "status": "Maybe"}], 400),
            ([{**report, "log_tail": "x" * 2049}], 400),
            ([{**report, "instance": "other"}], 400),
            ([report] * 33, 400),
            ([{**report, "lifecycle_event": "BlockTraffic"}], 403),
            ([{**report, "message": "x" * 1_100_000}], 413),
            ([report], 204),
        ):
            assert (await client.post("/deploy/agents/i-6/reports", json=body)).status_code == status
    assert len([event for event in await system.events(DeploymentStepReported) if event.instance == "i-6"]) == 1


@pytest.mark.slow
async def test_a_poll_waits_for_a_command_and_returns_when_the_gateway_stops(system: System) -> None:
    """Another gateway, which hears of the command a moment later, gives its artifact, too."""
    async with system.client("poller", "polling") as client:
        path = "/deploy/agents/poller/commands?wait=25&after="
        polling = asyncio.create_task(client.get(path + "-1"))
        await system.wait_for_events(AgentSeen, lambda event: event.instance == "poller")
        await system.request("polled", HOOK, group="polling")
        (envelope,) = (await polling).json()["commands"]
        payload = json.loads(base64.b64decode(envelope["payload"]))
        assert (payload["deployment_id"], payload["instance"]) == ("polled", "poller")

        later = routes.AgentCommandQueue(system.process)
        permission = asyncio.create_task(later.may_download("poller", payload["artifact"]))
        await asyncio.sleep(0)
        assert not permission.done()
        await later.start()
        assert await permission
        await later.stop()

        waiting = asyncio.create_task(client.get(path + str(envelope["position"])))
        done, _ = await asyncio.wait([waiting], timeout=0.3)
        assert not done, "nothing new: the poll is held"
        await system.gateway.stop()
        assert (await waiting).json() == {"commands": []}
        await system.gateway.start()
