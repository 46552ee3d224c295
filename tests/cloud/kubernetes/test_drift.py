"""A Deployment or a pod that was changed by hand is corrected or reported."""

from __future__ import annotations

import json
from typing import Any

import pytest
from tests.cloud.kubernetes.controllers import Controller
from tests.cloud.serverless.applications import DEADLINE_S, Application, list_labels
from tests.support.waiting import eventually_sync

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]
"""The first run builds the images."""


def read_deployment(controller: Controller, app: Application) -> Any:
    listed = controller.cluster.get(controller.namespace, "deployments", f"--selector=sixfold/application={app.name}")
    [deployment] = listed["items"]
    return deployment


def test_each_change_of_a_deployment_is_undone_except_a_restart(controller: Controller, app: Application) -> None:
    app.release(app.format_source("old"))
    target = f"deployment/{read_deployment(controller, app)['metadata']['name']}"
    [first_pod] = app.list_workers()
    controller.kubectl("rollout", "restart", target)
    eventually_sync(lambda: first_pod not in app.list_workers(), "the pod is replaced", DEADLINE_S, every_s=1)
    spec = read_deployment(controller, app)["spec"]
    assert "kubectl.kubernetes.io/restartedAt" in spec["template"]["metadata"]["annotations"]

    def require_undo(*arguments: str) -> None:
        controller.kubectl(*arguments)
        eventually_sync(lambda: read_deployment(controller, app)["spec"] == spec, f"{arguments} is undone", every_s=1)

    for operation, path, value in (
        ("add", "containers/0/args", ["other"]),
        ("add", "volumes/-", {"name": "more", "emptyDir": {}}),
        ("remove", "containers/0/readinessProbe", None),
    ):
        patch = [{"op": operation, "path": f"/spec/template/spec/{path}", "value": value}]
        require_undo("patch", target, "--type=json", f"--patch={json.dumps(patch)}")
    require_undo("set", "env", target, "ADDED=1", "SIXFOLD_POD=other")
    require_undo("rollout", "pause", target)
    require_undo("scale", target, "--replicas=0")

    generation = read_deployment(controller, app)["metadata"]["generation"]
    assert app.release(app.format_source("old"))["state"] == "unchanged"
    assert app.probe() == list_labels("old")
    assert read_deployment(controller, app)["metadata"]["generation"] == generation


def test_a_release_without_a_change_succeeds_only_if_its_image_runs(controller: Controller, app: Application) -> None:
    app.release(app.format_source("old"))
    _, other_image = controller.package(f"{app.name}-other", app.format_source("other"))
    target = f"deployment/{read_deployment(controller, app)['metadata']['name']}"
    try:
        controller.scale(0)
        controller.kubectl("set", "image", target, f"functions={other_image}")
        app.wait_for_labels(list_labels("other"))
    finally:
        controller.scale(1)
    assert app.release(app.format_source("old"))["state"] == "unchanged"
    assert app.probe() == list_labels("old")

    [pod] = controller.list_pods(f"sixfold/application={app.name},sixfold/deployment")
    controller.kubectl("set", "image", f"pod/{pod['metadata']['name']}", f"functions={other_image}")
    app.wait_for_labels(list_labels("other"))
    assert f"found {other_image}" in app.release(app.format_source("old"), code=1)["reason"]
    assert f"found {other_image}" in str(app.describe()["functions"])
