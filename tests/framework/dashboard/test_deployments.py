"""Each button of a deployment does what its label says, to the deployment and the group that were shown."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tests.cloud.kms.local_system import run_kms
from tests.framework.dashboard.pages import fetch_page, find_actions, send, sign_token
from tests.support import buses

from sixfold.dashboard import panel
from sixfold.publisher import Publisher
from sixfold_events.types.deploy import DeploymentChanged, DeploymentSignalled
from sixfold_functions.deploy import catalog, client
from sixfold_functions.deploy.capability import capability

BLUE_GREEN = {"blue_green": True}
BACK = {"Stop and roll back": ("stop", True)}
RUNNING: list[tuple[str, dict[str, Any], dict[str, tuple[str, bool | None]]]] = [
    ("InProgress", {}, {"Stop": ("stop", False), **BACK}),
    ("InProgress", {"creator": "rollback:d-0"}, {"Stop": ("stop", False)}),
    ("Ready", BLUE_GREEN, {"Switch traffic": ("switch", None), **BACK}),
    ("Baking", BLUE_GREEN, {"Finish": ("finish", None), **BACK}),
    ("InProgress", {**BLUE_GREEN, "creator": "rollback:d-0"}, {}),
]
"""The status of a deployment, its other fields, and the signal and `rollback` that each of its buttons sends."""


async def test_the_buttons_of_deployments_do_what_they_say(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(panel, "OUTCOME_WAIT_S", 0.0)  # these deployments never change
    async with run_kms(buses.BusLocation("embedded:", tmp_path), extra_capabilities=[capability]) as system:
        operator = sign_token(system)
        publisher = Publisher(system.process.require_bus(), source="/test")

        async def publish_deployment(number: int, status: str, **fields: Any) -> str:
            usual = {"group_id": "old", "application": "web", "group": "live", "revision": "good", "creator": "user"}
            times = {"number": number, "created_at_ms": number, "changed_at_ms": number}
            await publisher.publish(
                DeploymentChanged(deployment_id=f"d-{number}", status=status, **{**usual, **times, **fields})
            )
            return f"deployments?id=d-{number}"

        for number, (status, fields, signals) in enumerate(RUNNING, 1):
            page = await publish_deployment(number, status, group_id="busy", **fields)
            buttons = find_actions(await fetch_page(system, page, operator))
            assert buttons.keys() == signals.keys(), (status, fields)
            for label, action in buttons.items():
                (await send(system, "POST", f"pages/{page}", operator, {"action": action})).raise_for_status()
                sent = (await system.events(DeploymentSignalled))[-1]
                assert (sent.deployment_id, sent.signal, sent.rollback) == (f"d-{number}", *signals[label])

        application = catalog.APPLICATIONS.put("web", catalog.new_application("web", "web", 0))
        await catalog.write(
            system.process, application, catalog.GROUPS.put("old", catalog.new_group("web", "live", "old"))
        )
        overwritten = '{"revisionType": "S3", "s3Location": {"bucket": "b", "key": "web.zip", "bundleType": "zip"}}'
        await publish_deployment(10, "Succeeded", artifact="a" * 64, appspec="web.yml", location=overwritten)
        page = await publish_deployment(11, "Succeeded", artifact="b" * 64, location=overwritten)
        await publish_deployment(12, "Succeeded", artifact="b" * 64, creator="join")
        click = {"action": find_actions(await fetch_page(system, page, operator))["Roll back"]}
        with mock.patch.object(client, "create") as create:
            (await send(system, "POST", f"pages/{page}", operator, click)).raise_for_status()
        request = create.call_args.args[1]
        assert (request.artifact, request.revision, request.appspec) == ("a" * 64, "good", "web.yml")
        assert request.location == overwritten
        await catalog.write(
            system.process,
            catalog.GROUPS.delete("old"),
            catalog.GROUPS.put("new", catalog.new_group("web", "live", "new")),
        )
        assert (await send(system, "POST", f"pages/{page}", operator, click)).status_code == 409, "another group"
