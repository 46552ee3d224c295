"""Releases in a namespace with little room, and with an injected sidecar."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cloud.kubernetes import rules
from tests.cloud.kubernetes.controllers import Controller
from tests.cloud.serverless.applications import DEADLINE_S, MANY_ATTEMPTS, POLL_S, Application, list_labels
from tests.support.waiting import eventually_sync

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]
"""The first run builds the images."""

AUDIT = """
@function(name="{name}-audit", on=Counted, workers={workers})
async def audit(counted: Counted, ctx: Context) -> None:
    {statement}
"""


@pytest.fixture(scope="module", autouse=True)
def _rules(controller: Controller) -> Iterator[None]:
    with rules.enforce(controller.cluster, controller.namespace):
        yield


def test_room_for_one_more_pod_is_enough_to_test_and_replace_each_function(
    controller: Controller, app: Application
) -> None:
    def format_source(label: str, statement: str = "pass") -> str:
        return app.format_source(label, workers=(2, 2)) + AUDIT.format(name=app.name, statement=statement, workers=1)

    app.release(format_source("old"))
    pods = controller.list_pods(f"sixfold/application={app.name},sixfold/deployment")
    sidecar, own = pods[0]["spec"]["containers"]
    assert (sidecar["name"], own["image"]) == (rules.SIDECAR, controller.cluster.images.pin(app.name))

    with rules.limit_pods(controller.cluster, controller.namespace, len(controller.list_pods()) + len(pods) + 1):
        with app.under_load():
            failed = app.release(format_source("bad", "raise PermanentError('a bug')"), "--canary", "1s", code=1)
            released = app.release(format_source("new"), "--canary", "1s")
        assert f"version 2 of {app.name}-audit does worse" in failed["reason"]
        assert [bool(comparison["canary"]["successes"]) for comparison in released["comparisons"]] == [True, True]
        assert app.probe() == list_labels("new")

        app.call("releases", "rollback", app.name)
        assert app.probe() == list_labels("old")


def test_without_room_a_release_says_so_and_a_forced_rollback_ends_one_of_two_pods(
    controller: Controller, app: Application
) -> None:
    app.release(app.format_source("old", workers=(2, 2)))
    app.release(app.format_source("new", workers=(2, 2)))
    with rules.limit_pods(controller.cluster, controller.namespace, len(controller.list_pods()) + 2):
        assert "needs room for one more pod" in app.release(app.format_source("third"), code=1)["reason"]
        with app.under_load():
            app.call("releases", "rollback", app.name, "--force")
        assert app.probe() == list_labels("old")


def test_a_fixed_function_feeds_the_canary_of_the_next_one(controller: Controller, app: Application) -> None:
    audit = AUDIT.format(name=app.name, statement="pass", workers=1)
    app.release(app.format_source("old", "raise OSError", options=MANY_ATTEMPTS) + audit)
    with rules.limit_pods(controller.cluster, controller.namespace, len(controller.list_pods()) + 3), app.under_load():
        app.release(app.format_source("new") + audit, "--canary", "1s")
    assert app.probe() == list_labels("new")


def test_sleeping_functions_share_the_room_of_one_pod(controller: Controller, app: Application) -> None:
    audit = AUDIT.format(name=app.name, statement="pass", workers=(0, 1))
    app.release(app.format_source("old", workers=(0, 1)) + audit)
    app.wait_until_asleep()
    with rules.limit_pods(controller.cluster, controller.namespace, len(controller.list_pods()) + 1):
        app.release(app.format_source("new", workers=(0, 1)) + audit)
        assert app.probe() == list_labels("new")


def test_a_canary_passes_although_a_pod_has_memory_for_only_one_worker(app: Application, tmp_path: Path) -> None:
    def format_source(label: str) -> str:
        model = "async def load_model():\n    yield b'x' * 250_000_000\n"
        return model + app.format_source(label, options="resources=load_model")

    template = tmp_path / "pod.yaml"
    template.write_text("spec: {containers: [{resources: {limits: {memory: 512Mi}}}]}")
    app.release(format_source("old"), f"--pod-template={template}")
    with app.under_load():
        app.release(format_source("new"), "--canary", "1s")
    assert app.probe() == list_labels("new")
    assert not app.has_crashed()


@pytest.mark.parametrize("call_s", [2, 3600], ids=["slow", "hanging"])
def test_a_version_gives_back_the_room_that_it_has_scaled_into(
    controller: Controller, app: Application, call_s: int
) -> None:
    options = f"timeout_s=10, {MANY_ATTEMPTS}"
    app.release(app.format_source("old", f"await asyncio.sleep({call_s})", workers=(1, 3), options=options))
    with rules.limit_pods(controller.cluster, controller.namespace, len(controller.list_pods()) + 2), app.under_load():
        eventually_sync(lambda: len(app.list_members()) == 2, "no room is left", DEADLINE_S, every_s=POLL_S)
        app.release(app.format_source("new", workers=(1, 3)))
    assert app.probe() == list_labels("new")
