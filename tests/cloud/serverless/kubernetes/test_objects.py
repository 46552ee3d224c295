"""What the controller applies, and how it reads the status of pods. `tests/cloud/kubernetes` has the tests on a cluster."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.cloud.serverless.test_release_plan import DRAFT
from tests.framework.cli.commands import Sixfold

from sixfold.bus.base import Placement
from sixfold.errors import UsageError
from sixfold.machine import extras
from sixfold_functions.serverless.build import images
from sixfold_functions.serverless.canary import watch
from sixfold_functions.serverless.canary.reports import Reports
from sixfold_functions.serverless.desired import WorkerSpec, Workload
from sixfold_functions.serverless.kubernetes import assignments, objects, pod_status
from sixfold_functions.serverless.model import Configuration, Declaration, FunctionStatus, Version, WorkerStatus

DIGEST = "0a" * 32
BUS_URL = "kafka://kafka:9092"
COUNT = Declaration(name="shop.count", topics=("orders",))
LIVE = replace(DRAFT, id="live", number=1, code=images.parse(f"shop@sha256:{DIGEST}").to_code("app.py"))
NEW = replace(LIVE, id="new", number=2)
STABLE = WorkerSpec(LIVE, COUNT, 2, Placement(3, excluded=frozenset({1})))
CANARY = WorkerSpec(NEW, COUNT, 2, Placement(3, partitions=frozenset({1})), is_canary=True)
PAGE = Path(__file__).parents[4] / "docs" / "operations" / "kubernetes-releases.md"


def build_deployment(version: Version) -> dict[str, Any]:
    [(name, assignment)] = assignments.build_assignments({STABLE._replace(version=version): 2}).items()
    return objects.build_deployment(name, assignment, version, BUS_URL)


def read_template(directory: Path, text: str) -> Version:
    (directory / "pod.yaml").write_text(text)
    return replace(LIVE, configuration=Configuration(pod_template=images.read_pod_template(directory / "pod.yaml")))


@pytest.mark.parametrize(
    ("reference", "repository", "digest"),
    [
        ("shop", "shop", ""),
        ("shop:5000", "shop", ""),
        ("localhost:5000/team/shop:1.4-rc_1", "localhost:5000/team/shop", ""),
        (f"registry.example/shop:1@sha256:{DIGEST}", "registry.example/shop", DIGEST),
    ],
)
def test_a_reference_has_a_repository_and_may_have_a_digest(reference: str, repository: str, digest: str) -> None:
    assert images.parse(reference)[1:3] == (repository, digest)


@pytest.mark.parametrize("reference", ["", "Shop", "shop:", "https://registry.example/shop", "shop@sha256:0a", "a b"])
def test_an_invalid_reference_is_rejected(reference: str) -> None:
    with pytest.raises(UsageError, match="expected an image such as"):
        images.parse(reference)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "Expected `object`"),
        ("kind: Deployment\nspec: {}", "found a Deployment"),
        ("containers: []", "unknown field `containers`"),
        ("spec: {containers: [{image: other}]}", "the controller sets `image`"),
        ("spec: {containers: [{env: {A: b}}]}", r"spec.containers\[0\].env"),
        ("metadata: {name: shop}", "unknown field `name`"),
        ("spec: [", "is not a pod template"),
    ],
)
def test_a_template_that_would_be_misread_is_rejected(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        read_template(tmp_path, text)


def test_the_values_of_a_template_replace_the_defaults(tmp_path: Path) -> None:
    container = {
        "command": ["with-secrets", "--"],
        "env": [{"name": "SIXFOLD_BUS", "value": "kafka://inside:9092"}],
        "volumeMounts": [{"name": "own", "mountPath": "/tmp"}],
    }
    sidecar = {"name": "proxy", "image": "proxy:1"}
    spec = {"containers": [container, sidecar], "terminationGracePeriodSeconds": 5, "serviceAccountName": "shop"}
    version = read_template(tmp_path, yaml.safe_dump({"metadata": {"labels": {"team": "a"}}, "spec": spec}))

    template = build_deployment(version)["spec"]["template"]

    own, other = template["spec"]["containers"]
    assert other == sidecar
    assert (own["image"], own["command"][:3]) == (LIVE.code.image, ["with-secrets", "--", "python3"])
    assert [item["value"] for item in own["env"] if item["name"] == "SIXFOLD_BUS"] == ["kafka://inside:9092"]
    assert [item["name"] for item in own["volumeMounts"]] == ["own", "sixfold-data"]
    assert template["spec"]["terminationGracePeriodSeconds"] == 5
    assert template["spec"]["automountServiceAccountToken"]
    assert template["metadata"]["labels"]["team"] == "a"
    assert not build_deployment(LIVE)["spec"]["template"]["spec"]["automountServiceAccountToken"]


@pytest.mark.slow
@pytest.mark.parametrize("text", re.findall(r"```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL), ids=["main", "proxy"])
def test_the_objects_are_valid_for_the_oldest_kubernetes(tmp_path: Path, text: str) -> None:
    import kubernetes_validate

    version = objects.restrict(read_template(tmp_path, text))
    printed = Sixfold(tmp_path).run_ok("--bus", BUS_URL, "generate", "controller", "shop:1")
    check_pod = objects.build_check_pod("checks", version, None, BUS_URL)
    for document in (*yaml.safe_load_all(printed), build_deployment(version), check_pod):
        kubernetes_validate.validate(document, "1.31", strict=True)


@given(st.from_regex(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,199}", fullmatch=True), st.integers(1, 99_999))
def test_each_function_has_a_valid_name_by_which_its_members_are_found(function: str, number: int) -> None:
    version = replace(LIVE, number=number)
    name = objects.format_deployment_name(function, version)
    pod = f"{name}-b7fb85dcd0-rcvfv"
    assert re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", pod)
    assert name != objects.format_deployment_name(f"{function}_", version)
    assert assignments.find_pod(f"released.{assignments.format_identity(pod)}.0.worker-1 at 10.0.0.1") == pod


def test_the_revisions_of_a_version_share_its_pods() -> None:
    before = WorkerSpec(LIVE, COUNT, 1, Placement(2))

    live, canary = assignments.build_assignments({before: 3, STABLE: 3, CANARY: 1}).values()

    assert (live.replicas, assignments.list_specs(live, LIVE)) == (3, [before, STABLE])
    assert (canary.replicas, assignments.list_specs(canary, NEW)) == (1, [CANARY])
    [sleeping] = assignments.build_assignments({before: 0}).values()
    assert (sleeping.replicas, sleeping.workers) == (0, ())


@pytest.mark.parametrize(("event", "is_problem"), [("FailedScheduling", True), ("TriggeredScaleUp", False)])
def test_an_unschedulable_pod_is_a_problem_unless_a_node_is_being_added(event: str, is_problem: bool) -> None:
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "Insufficient cpu"}
    pod = build_deployment(LIVE)["spec"]["template"] | {"status": {"phase": "Pending", "conditions": [condition]}}
    assert (
        pod_status.describe(pod, [pod_status.Event(event, "")]).problem
        == "Unschedulable: Insufficient cpu" * is_problem
    )


@pytest.mark.parametrize(
    ("code", "last_line", "suffix"),
    [
        (137, '{"action":"ready","level":"info","event":"ready"}', ""),
        (137, "printed by a handler", ""),
        (1, '{"action":"ready","level":"info","event":"ready"}', ""),
        (1, '{"level":"error","event":"failed","error":"no bus"}', ": no bus"),
        (1, "no database", ": no database"),
    ],
)
def test_the_end_of_a_container_has_only_a_line_that_explains_it(code: int, last_line: str, suffix: str) -> None:
    termination = {"reason": "Error", "exitCode": code, "message": f"earlier\n{last_line}\n"}
    status = {"containerStatuses": [{"name": objects.CONTAINER, "lastState": {"terminated": termination}}]}
    pod = build_deployment(LIVE)["spec"]["template"] | {"status": status}
    assert pod_status.describe(pod).ending == f"Error, exit code {code}{suffix}"


def test_the_wait_for_another_pod_is_not_a_stall_of_the_canary() -> None:
    pair = watch._Pair(Workload(COUNT.name, "shop", 2, (STABLE, CANARY)))
    pair.delays_s = {1: 100.0}

    def measure_stall_s(now_s: float, pod: str, state: Any) -> float:
        worker = WorkerStatus(process=pod, version_id=NEW.id, number=2, revision=2, is_canary=True, state=state)
        status = FunctionStatus(function=COUNT.name, application="shop", applied_revision=2, workers=(worker,))
        return pair.collect(Reports([]), status, now_s).canary.stalled_s

    assert [measure_stall_s(now_s, "first", "running") for now_s in (0, 1)] == [0, 1]
    assert [measure_stall_s(now_s, "second", "starting") for now_s in (2, 30)] == [0, 0]
    assert [measure_stall_s(now_s, "second", "running") for now_s in (31, 40)] == [0, 9]


@pytest.mark.parametrize(
    ("extra", "modules"),
    [
        (None, "kubernetes.pod requests.checking"),
        ("kubernetes", "kubernetes.controller panels manifests requests.settings isolation.permissions canary.watch"),
        ("gateway", "cli manifests requests.settings isolation.permissions health"),
    ],
    ids=["pod", "controller", "commands"],
)
def test_each_program_needs_only_its_extra(extra: str | None, modules: str) -> None:
    optional = {*extras.MODULES["services"], *extras.MODULES["kubernetes"]} - {"pygments", "markdown_it"}  # Rich's
    absent = optional - set(extras.MODULES[extra] if extra else ())
    imports = "".join(f"; import sixfold_functions.serverless.{module}" for module in modules.split())
    subprocess.run([sys.executable, "-c", f"import sys; sys.modules |= dict.fromkeys({absent}){imports}"], check=True)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "or --image IMAGE; found neither"),
        (("--image", "shop:1"), "expected the bus of a controller on Kubernetes"),
        (("app.py", "--pod-template", "pod.yaml"), "add --image IMAGE"),
    ],
)
def test_release_says_what_is_missing(tmp_path: Path, arguments: tuple[str, ...], message: str) -> None:
    result = Sixfold(tmp_path).run("release", *arguments)
    assert result.returncode == 2
    assert message in " ".join(result.stderr.split())


def test_release_warns_about_the_images_of_a_template_that_have_no_digest(tmp_path: Path) -> None:
    containers = f"[{{name: main}}, {{name: a, image: 'a:1'}}, {{name: b, image: 'b@sha256:{'0' * 64}'}}]"
    read_template(tmp_path, f"spec: {{containers: {containers}, initContainers: [{{name: c, image: c}}]}}")
    result = Sixfold(tmp_path).run("release", "--image", "shop:1", f"--pod-template={tmp_path / 'pod.yaml'}")
    assert "names a:1, c without a digest" in " ".join(result.stderr.split())
