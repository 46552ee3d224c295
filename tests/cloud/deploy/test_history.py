"""The history of deployments keeps its order and its pages while deployments are added, changed and deleted."""

from __future__ import annotations

import random

import pytest

from sixfold_events.types.deploy import DeploymentChanged
from sixfold_functions.deploy.client import History, build_page_key


@pytest.mark.parametrize("seed", range(5))
def test_lists_equal_those_of_a_model_after_each_change(seed: int) -> None:
    rng = random.Random(seed)
    history = History()
    model: dict[str, DeploymentChanged] = {}
    for _ in range(150):
        number = rng.randrange(20)
        deployment = DeploymentChanged(
            deployment_id=f"d-{number}",
            group_id="ab"[number % 2],
            application="web",
            group="production",
            revision="",
            creator="user",
            status=rng.choice(("Queued", "InProgress", "Succeeded")),
            created_at_ms=rng.randrange(4),
            changed_at_ms=0,
            number=number,
        )
        if rng.random() < 0.2:
            history.delete(deployment.deployment_id)
            model.pop(deployment.deployment_id, None)
        else:
            history.apply(deployment)
            model[deployment.deployment_id] = deployment

        group = sorted((entry for entry in model.values() if entry.group_id == "a"), key=lambda entry: -entry.number)
        assert history.list_newest_first("a") == group
        assert history.list_active("a") == [entry for entry in group if entry.status != "Succeeded"]
        assert len(history.list_newest_first()) == len(model)
        for group_id, entries in (("a", group), ("", model.values())):
            items = sorted((build_page_key(entry, is_one_group=bool(group_id)), entry) for entry in entries)
            for key in ("", build_page_key(deployment, is_one_group=bool(group_id))):
                assert list(history.iter_after(group_id, key)) == [item for item in items if item[0] > key]
