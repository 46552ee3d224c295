"""Releases on Kubernetes with pods that do not start, evictions, and the loss of a node, the API server or the controller."""

from __future__ import annotations

import contextlib
import json
import secrets
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from tests.cloud.kubernetes.clusters import NODES
from tests.cloud.kubernetes.controllers import DEPLOYMENT, Controller
from tests.cloud.serverless.applications import DEADLINE_S, POLL_S, Application, list_labels
from tests.framework.dashboard.pages import find_actions
from tests.support.records import read_all
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import CLOCK, eventually_sync

from sixfold.dashboard import tokens
from sixfold.generate.release_controller import PORT
from sixfold_functions.serverless.catalog import STORE

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]
"""The first run builds the images."""

HOSTNAME = "kubernetes.io/hostname"

Template = Callable[..., str]


@pytest.fixture
def template(tmp_path: Path) -> Template:
    """Returns the option for a pod template with these fields in its first container and in its `spec`."""

    def write(container: object = None, **spec: object) -> str:
        file = tmp_path / "pod.yaml"
        file.write_text(json.dumps({"spec": {"containers": [container or {}], **spec}}))
        return f"--pod-template={file}"

    return write


def wait_for(check: Callable[[], Any], description: str) -> Any:
    return eventually_sync(check, description, DEADLINE_S, every_s=2 * POLL_S)


def find_pod(controller: Controller, app: Application, number: int) -> Any:
    """Returns the pod of a version, when it has one."""
    selector = f"sixfold/application={app.name},sixfold/version={number}"
    [pod] = wait_for(lambda: controller.list_pods(selector), f"version {number} has a pod")
    return pod


def evict(controller: Controller, pod: Any) -> None:
    name = pod["metadata"]["name"]
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    path = f"/api/v1/namespaces/{controller.namespace}/pods/{name}/eviction"
    controller.kubectl("create", f"--raw={path}", "--filename=-", text=json.dumps(eviction))
    controller.kubectl("wait", f"pod/{name}", "--for=delete", "--timeout=300s")


@contextlib.contextmanager
def limit(controller: Controller, resource: str) -> Iterator[None]:
    """A quota rejects each new `resource` during the block."""
    controller.create("ResourceQuota", "none", spec={"hard": {resource: "0"}})
    try:
        controller.kubectl("wait", "resourcequota/none", "--for=jsonpath={.status.used}")
        yield
    finally:
        controller.kubectl("delete", "resourcequota/none")


def test_a_version_keeps_its_code_when_its_tag_moves(
    controller: Controller, app: Application, template: Template
) -> None:
    app.release(app.format_source("old"), template({"imagePullPolicy": "Always"}))
    old_image = controller.cluster.images.pin(app.name)
    same_tag = controller.package(app.name, app.format_source("new"))

    pod = find_pod(controller, app, 1)
    assert pod["spec"]["containers"][0]["image"] == old_image
    evict(controller, pod)
    assert app.probe() == list_labels("old")

    app.call("release", *same_tag, "--no-canary")
    assert app.probe() == list_labels("new")
    app.call("releases", "rollback", app.name)
    assert app.probe() == list_labels("old")


def test_a_pod_template_configures_the_pods_and_carries_over(
    controller: Controller, app: Application, template: Template
) -> None:
    controller.create("Secret", app.name, stringData={"SUFFIX": "-secret"})
    controller.create("ServiceAccount", app.name)
    resources = {"requests": {"cpu": "50m", "memory": "100Mi"}}
    container = {"resources": resources, "envFrom": [{"secretRef": {"name": app.name}}]}
    statement = "label += os.environ['SUFFIX']; os.stat('/var/run/secrets/kubernetes.io/serviceaccount/token')"
    app.release(app.format_source("old", statement), template(container, serviceAccountName=app.name))
    app.release(app.format_source("new", statement))

    assert app.probe() == list_labels("new-secret")
    spec = find_pod(controller, app, 2)["spec"]
    assert (spec["serviceAccountName"], spec["containers"][0]["resources"]) == (app.name, resources)


def test_a_pod_of_the_checks_that_does_not_start_rejects_the_release_with_the_reason(
    controller: Controller, app: Application, template: Template
) -> None:
    app.release(app.format_source("old"))
    assert app.probe() == list_labels("old")
    before = (app.list_workers(), app.list_members())

    def require_rejection(reason: str, *arguments: str) -> None:
        rejected = app.call("release", *arguments, code=1)
        assert (rejected["state"], reason in rejected["reason"]) == ("rejected", True), rejected["reason"]

    image = controller.package(app.name, app.format_source("new"))
    require_rejection("resuorces: field not declared", *image, template({"resuorces": {}}))
    require_rejection('secret "absent" not found', *image, template({"envFrom": [{"secretRef": {"name": "absent"}}]}))
    mount = {"volumeMounts": [{"name": "keys", "mountPath": "/keys"}]}
    volumes = [{"name": "keys", "secret": {"secretName": "absent"}}]
    require_rejection('secret "absent" not found', *image, template(mount, volumes=volumes))
    migration = {"name": "migrate", "image": image[1], "command": ["python3", "-c", "exit('no database')"]}
    require_rejection("migrate: Error, exit code 1: no database", *image, template(initContainers=[migration]))
    require_rejection("Insufficient cpu", *image, template({"resources": {"requests": {"cpu": "10000"}}}))
    require_rejection("not found", "--image", controller.cluster.images.qualify(f"{app.name}:absent"))

    assert app.probe() == list_labels("old")
    assert (app.list_workers(), app.list_members()) == before
    selector = f"sixfold/application={app.name},!sixfold/deployment"
    wait_for(lambda: not controller.list_pods(selector), "the pods of the checks are deleted")


def require_rollback(app: Application, label: str, reason: str) -> None:
    """Waits until the open release has failed. Until its rollback, the worker of `label` must stay and work."""
    [member] = app.list_members()

    def is_rolling_back() -> bool:
        assert app.probe() == list_labels(label)
        members = app.list_members()
        has_failed = bool(app.describe()["releases"][0]["reason"])
        assert has_failed or members == [member]
        return has_failed

    wait_for(is_rolling_back, "the release fails")
    failed = app.wait_for_end()
    assert (failed["state"], reason in failed["reason"]) == ("rolled_back", True), failed["reason"]
    assert "After the rollback" not in failed["reason"]
    assert app.probe() == list_labels(label)


def test_a_version_that_cannot_be_scheduled_after_its_checks_is_rolled_back(
    app: Application, template: Template
) -> None:
    # All nodes have the same operating system, and the pod of the checks has no version.
    term = {"topologyKey": "kubernetes.io/os", "labelSelector": {"matchLabels": {"sixfold/version": "2"}}}
    affinity = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    app.release(app.format_source("old"), template(affinity=affinity))
    pods = app.list_workers()

    app.release(app.format_source("new"), "--no-canary", "--no-wait")
    require_rollback(app, "old", "anti-affinity")
    wait_for(lambda: app.list_workers() == pods, "only the old pod is left")


@pytest.mark.parametrize("resource", ["count/deployments.apps", "count/replicasets.apps", "pods"])
def test_a_version_that_exceeds_a_quota_is_rolled_back(controller: Controller, app: Application, resource: str) -> None:
    app.release(app.format_source("first"))
    app.release(app.format_source("live"))
    pod = find_pod(controller, app, 2)["metadata"]["name"]
    wait_for(lambda: app.list_workers() == [pod], "the first version has no pod")

    with limit(controller, resource):
        app.call("releases", "rollback", app.name, "--force", "--no-wait")  # it needs no pod for checks
        require_rollback(app, "live", "exceeded quota")
    assert app.list_workers() == [pod]


def test_a_pod_that_is_deleted_during_its_start_does_not_use_its_grace_period(
    controller: Controller, app: Application, template: Template
) -> None:
    # The wrapper stands for slow imports: it is the first process, and does not pass SIGTERM on.
    script = """case "$*" in *' run '*) trap 'go=1' TERM; echo waits; until [ "$go" ]; do sleep 0.2; done; esac"""
    wrapper = {"command": ["sh", "-c", f'{script}; exec "$@"', "sh"]}
    app.release(app.format_source("old"), template(wrapper, terminationGracePeriodSeconds=3600), "--no-wait")
    pod = find_pod(controller, app, 1)
    name = pod["metadata"]["name"]
    controller.kubectl("wait", f"pod/{name}", "--for=jsonpath={.status.phase}=Running", "--timeout=300s")
    wait_for(lambda: "waits" in controller.kubectl("logs", name), "the wrapper runs")

    evict(controller, pod)


def test_a_version_that_crashes_on_each_event_is_rolled_back(app: Application) -> None:
    app.release(app.format_source("old"))
    with app.under_load():
        failed = app.release(app.format_source("new", "os._exit(3)"), "--canary", "1h", code=1)
    assert (failed["state"], "crashed" in failed["reason"]) == ("rolled_back", True), failed["reason"]
    assert app.probe() == list_labels("old")


def test_evictions_and_a_drain_are_not_held_against_a_canary(
    controller: Controller, app: Application, template: Template
) -> None:
    app.release(app.format_source("old"), template(nodeSelector={HOSTNAME: "node-1"}))
    partition = app.start_canary(app.format_source("new"), template(nodeSelector={HOSTNAME: "node-2"}))
    with_canary = list_labels("old", "new", partition)
    for _ in range(3):
        with app.under_load():
            evict(controller, find_pod(controller, app, 2))
        app.wait_for_labels(with_canary)

    try:
        controller.kubectl(
            "drain", "node-2", f"--pod-selector=sixfold/application={app.name}", "--delete-emptydir-data"
        )
        assert app.probe() == list_labels("old")
    finally:
        controller.kubectl("uncordon", "node-2")
    app.wait_for_labels(with_canary)

    released = app.call("releases", "promote", app.name)
    assert (released["state"], released["comparisons"][0]["canary"]["crashes"]) == ("released", 0)
    assert app.probe() == list_labels("new")


def test_a_function_and_the_controller_continue_on_the_other_node_when_theirs_is_lost(
    controller: Controller, app: Application, template: Template
) -> None:
    [controller_pod] = controller.list_pods()
    node = controller_pod["spec"]["nodeName"]
    preference = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]}
    terms = [{"weight": 100, "preference": preference}]
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}
    app.release(app.format_source("old"), template(affinity=affinity))
    assert find_pod(controller, app, 1)["spec"]["nodeName"] == node
    assert app.probe() == list_labels("old")

    controller.cluster.lose_node(node)
    try:
        assert app.probe() == list_labels("old")
        assert {node, find_pod(controller, app, 1)["spec"]["nodeName"]} == set(NODES)
        controller.wait_until_ready()
        app.release(app.format_source("new"), "--no-canary")
        assert app.probe() == list_labels("new")
    finally:
        controller.cluster.restore_node(node)


def test_functions_continue_without_the_controller_also_in_a_new_pod(controller: Controller, app: Application) -> None:
    app.release(app.format_source("old"))
    try:
        controller.scale(0)
        assert app.probe() == list_labels("old")
        evict(controller, find_pod(controller, app, 1))
        assert app.probe() == list_labels("old")
        before = (app.list_workers(), app.list_members())
    finally:
        controller.scale(1)
    assert app.release(app.format_source("old"))["state"] == "unchanged"
    assert (app.list_workers(), app.list_members()) == before
    [pod] = controller.list_pods()
    assert pod["status"]["containerStatuses"][0]["restartCount"] == 0, "the new controller has not kept the lead"


@pytest.mark.denials
def test_functions_continue_without_the_api_server_and_a_release_waits_for_it(
    controller: Controller, app: Application
) -> None:
    app.release(app.format_source("old"))
    members = app.list_members()
    controller.cluster.stop_api_server()
    try:
        app.release(app.format_source("new"), "--no-canary", "--no-wait")
        for _ in range(5):
            assert app.probe() == list_labels("old")
        assert app.list_members() == members
    finally:
        controller.cluster.start_api_server()
    assert app.wait_for_end()["state"] == "released"
    assert app.probe() == list_labels("new")


@contextlib.contextmanager
def revoke_role(controller: Controller) -> Iterator[None]:
    """The API server denies each request of the controller during the block."""
    binding = controller.cluster.get(controller.namespace, "rolebinding/sixfold-controller")
    patch = ("patch", "rolebinding/sixfold-controller", "--type=merge")
    controller.kubectl(*patch, '--patch={"subjects": []}')
    try:
        yield
    finally:
        controller.kubectl(*patch, f"--patch={json.dumps({'subjects': binding['subjects']})}")


@pytest.mark.denials
def test_a_release_survives_the_denials_of_an_api_server_that_starts(controller: Controller, app: Application) -> None:
    """Until it has read the Roles, it responds as if the controller had none."""
    app.release(app.format_source("old"))
    earlier_denials = set(controller.list_denials())
    image_options = controller.package(app.name, app.format_source("new"))
    with revoke_role(controller):
        app.call("release", *image_options, "--no-canary", "--no-wait")
        wait_for(lambda: set(controller.list_denials()) - earlier_denials, "a request is denied")
    assert app.wait_for_end()["state"] == "released"
    assert app.probe() == list_labels("new")


@pytest.mark.denials
def test_a_lasting_denial_rejects_a_release_with_the_missing_permission(
    controller: Controller, app: Application
) -> None:
    app.release(app.format_source("old"))
    with revoke_role(controller):
        reason = app.release(app.format_source("new"), "--no-canary", code=1)["reason"]
        assert app.probe() == list_labels("old")
    assert 'cannot patch resource "pods"' in reason
    assert "sixfold generate controller" in reason

    app.release(app.format_source("new"), "--no-canary")
    assert app.probe() == list_labels("new")


def test_a_second_controller_takes_over_from_a_frozen_one_which_then_writes_nothing(
    controller: Controller, app: Application
) -> None:
    def has_led(pod: Any) -> bool:
        return "controller.elected" in controller.kubectl("logs", pod["metadata"]["name"])

    def find_ending() -> Any:
        pod = controller.cluster.get(controller.namespace, f"pod/{frozen['metadata']['name']}")
        return pod["status"]["containerStatuses"][0]["lastState"].get("terminated")

    # The kubelet would end the frozen controller.
    patch = [{"op": "remove", "path": "/spec/template/spec/containers/0/livenessProbe"}]
    controller.kubectl("patch", DEPLOYMENT, "--type=json", f"--patch={json.dumps(patch)}")
    controller.wait_until_ready()
    app.release(app.format_source("old"))
    [frozen] = controller.list_pods()
    try:
        controller.scale(2)
        [second] = [pod for pod in controller.list_pods() if pod["metadata"]["name"] != frozen["metadata"]["name"]]
        assert app.release(app.format_source("old"))["state"] == "unchanged"
        assert (has_led(frozen), has_led(second)) == (True, False)

        controller.cluster.signal(frozen, "SIGSTOP")
        try:
            wait_for(lambda: has_led(second), "the second controller leads")
            app.release(app.format_source("new"), "--no-canary")
            pod = find_pod(controller, app, 2)["metadata"]["name"]
            records = app.portal.call(read_all, app.bus, STORE.topic.name)
        finally:
            controller.cluster.signal(frozen, "SIGCONT")

        ending = wait_for(find_ending, "the former leader ends")
        assert "another controller has taken over" in ending["message"]
        assert app.portal.call(read_all, app.bus, STORE.topic.name) == records
        assert app.probe() == list_labels("new")
        wait_for(lambda: app.list_workers() == [pod], "only the pod of the new version runs")
        app.call("releases", "rollback", app.name)
        assert app.probe() == list_labels("old")
    finally:
        controller.scale(1)


def test_a_controller_in_another_namespace_refuses_to_start(
    controller: Controller, app: Application, namespace: str
) -> None:
    app.release(app.format_source("old"))
    other = Controller(controller.cluster, namespace, controller.sixfold)
    other.install()

    def find_endings() -> list[Any]:
        statuses = [status for pod in other.list_pods() for status in pod["status"].get("containerStatuses", ())]
        return [status["lastState"]["terminated"] for status in statuses if status["lastState"]]

    [ending] = wait_for(find_endings, "the other controller ends")
    assert f"run in the namespace {controller.namespace}" in ending["message"]
    assert "Traceback" not in ending["message"]
    assert other.list_workers(app.name) == []
    assert app.probe() == list_labels("old")


def test_the_namespace_can_enforce_the_pod_security_level_restricted(
    controller: Controller, app: Application, template: Template
) -> None:
    label = "pod-security.kubernetes.io/enforce"
    try:
        # Kubernetes warns if an existing pod, such as the controller's, violates the level.
        controller.kubectl("label", f"namespace/{controller.namespace}", f"{label}=restricted", "--warnings-as-errors")
        app.release(app.format_source("old"))
        assert app.probe() == list_labels("old")
        assert app.release(app.format_source("old"))["state"] == "unchanged"
        as_root = template(securityContext={"runAsUser": 0})
        assert "violates PodSecurity" in app.release(app.format_source("old"), as_root, code=1)["reason"]
    finally:
        controller.kubectl("label", f"namespace/{controller.namespace}", f"{label}-")


def test_under_a_quota_the_controller_starts_and_a_release_says_which_template_passes(
    controller: Controller, app: Application, tmp_path: Path
) -> None:
    hard = {"requests.cpu": "4", "requests.memory": "4Gi", "limits.cpu": "8", "limits.memory": "8Gi"}
    controller.create("ResourceQuota", "compute", spec={"hard": hard})
    try:
        controller.kubectl("wait", "resourcequota/compute", "--for=jsonpath={.status.used}")
        controller.scale(0)
        controller.scale(1)
        reason = app.release(app.format_source("old"), code=1)["reason"]
        (tmp_path / "pod.yaml").write_text(reason.split("`")[-2])
        app.release(app.format_source("old"), f"--pod-template={tmp_path / 'pod.yaml'}")
        assert app.probe() == list_labels("old")
    finally:
        controller.kubectl("delete", "resourcequota/compute")


def read_page(client: httpx.Client, page: str) -> Any:
    with client.stream("GET", f"/dashboard/api/pages/{page}") as response:
        messages = (
            json.loads(line.removeprefix("data: ")) for line in response.raise_for_status().iter_lines() if line
        )
        return next(message for message in messages if "page" in message)


def test_the_dashboard_rolls_back_and_the_metrics_have_the_functions(controller: Controller, app: Application) -> None:
    app.release(app.format_source("old"))
    app.release(app.format_source("new"), "--no-canary")
    assert app.probe() == list_labels("new")

    [pod] = controller.list_pods()
    url = f"https://{pod['status']['podIP']}:{PORT}"
    claims = tokens.Claims(
        purpose="ticket", id=secrets.token_hex(16), signed_s=int(CLOCK.now()), access_key="bootstrap"
    )
    with httpx.Client(base_url=url, verify=False, trust_env=False, timeout=HANG_TIMEOUT_S) as client:
        assert client.get("/metrics").status_code == 401
        client.headers["Authorization"] = f"Bearer {controller.token}"
        wait_for(lambda: f'function="{app.function}"' in client.get("/metrics").text, "the metrics have the function")

        client.headers["Authorization"] = f"Bearer {tokens.sign(claims, controller.token)}"
        session = client.post("/dashboard/api/session").raise_for_status().json()
        client.headers["Authorization"] = f"Bearer {session['token']}"
        assert app.name in str(read_page(client, "releases"))
        assert app.function in str(read_page(client, "functions"))
        page = f"releases?name={app.name}"
        click = {"action": find_actions(read_page(client, page))["Roll back"]}
        response = client.post(f"/dashboard/api/pages/{page}", json=click)
        assert response.is_success, response.text

    rollback = app.wait_for_end()
    assert (rollback["is_rollback"], rollback["state"]) == (True, "released")
    assert app.probe() == list_labels("old")


def test_commands_outside_the_cluster_need_no_code(app: Application) -> None:
    app.release(app.format_source("old", "raise PermanentError('a bug')"))
    app.sixfold.run_ok("publish", "--topic", f"{app.name}.added", "--key", "a", "--data", '{"key": "a", "sequence": 1}')

    wait_for(lambda: "a bug" in app.sixfold.run_ok("dlq", "list", app.function), "the dead letter is listed")
    assert app.function in app.sixfold.run_ok("dlq", "list")
    assert "1 dead letter" in app.sixfold.run_ok("releases", "show", app.name)
