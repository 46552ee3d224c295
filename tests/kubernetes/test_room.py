"""Releases in a namespace with little room, and with an injected sidecar."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from tests.kubernetes import rules
from tests.kubernetes.controllers import Controller
from tests.serverless.applications import Application, list_labels

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]
"""The first run builds the images."""

AUDIT = """
@function(name="{name}-audit", on=Added, workers=(1, 1))
async def audit(added: Added, ctx: Context) -> None:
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
        return app.format_source(label, workers=(2, 2)) + AUDIT.format(name=app.name, statement=statement)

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
