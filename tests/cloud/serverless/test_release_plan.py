"""The parts of a release that need no system: its history, the readiness of workers, and its options."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.framework.cli.commands import Sixfold
from tests.support.examples import seeds

from sixfold.errors import UsageError
from sixfold_functions.pipeline.source import pipeline_yaml
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.catalog import APPLICATIONS, RELEASES, STORE, VERSIONS, Catalog
from sixfold_functions.serverless.model import (
    LIVE,
    Application,
    Code,
    Comparison,
    Configuration,
    Observation,
    Release,
    ReleaseState,
    Version,
)
from sixfold_functions.serverless.release import env_file
from sixfold_functions.serverless.requests import plan, summary
from sixfold_functions.shared.catalog import Change

DRAFT = Version(
    id="v",
    application="shop",
    application_id="a",
    number=0,
    code=Code(digest="", size_bytes=0, entry_point="app.py"),
    configuration=Configuration(),
    created_at_ms=0,
)


def apply(catalog: Catalog, *updates: Change) -> None:
    for change in updates:
        catalog.apply(STORE.to_event(change))


@pytest.mark.parametrize("seed", seeds(5))
def test_rollbacks_go_back_like_a_stack_and_the_history_stays_bounded(seed: int) -> None:
    generator = random.Random(seed)
    catalog = Catalog()
    apply(catalog, APPLICATIONS.put("shop", Application(name="shop", id="a", kind="module", created_at_ms=0)))
    stack: list[int] = []
    for time_ms in range(200):
        action = generator.choices(["release", "fail", "rollback", "reject"], [4, 3, 2, 2])[0]
        alias = catalog.get_alias("shop", LIVE)
        if action in ("release", "fail"):
            version, updates = changes.publish_version(catalog[APPLICATIONS]["shop"], DRAFT)
            apply(catalog, *updates)
        if action == "release":
            apply(catalog, changes.put_alias(changes.move_alias(catalog, "shop", LIVE, version.number)))
            stack = [*stack[-changes.PREVIOUS_VERSIONS_MAX :], version.number]
        elif action == "rollback" and alias is not None and len(stack) > 1:
            apply(catalog, changes.put_alias(changes.roll_back_alias(alias, alias.previous_numbers[0])))
            stack.pop()
        name = f"unknown-{time_ms}" if action == "reject" else "shop"
        release = Release(
            id=str(time_ms), application=name, state=ReleaseState.RELEASED, started_at_ms=time_ms, finished_at_ms=1
        )
        apply(catalog, RELEASES.put(release.id, release))
        apply(catalog, *changes.delete_history(catalog, name))

        alias = catalog.get_alias("shop", LIVE)
        assert ([alias.number, *alias.previous_numbers] if alias else []) == stack[::-1]
        assert all(catalog.get_version("shop", number) for number in stack)
        assert len(catalog[VERSIONS]) <= 2 * changes.PREVIOUS_VERSIONS_MAX + 1
        assert len(catalog[RELEASES]) <= 2 * changes.RELEASES_MAX
        assert release.id in catalog[RELEASES]


def test_a_file_of_variables_is_read_literally_and_an_error_shows_no_value(tmp_path: Path) -> None:
    path = tmp_path / "variables"
    path.write_text("# a comment\n\nexport A = 'x y' # why\nB=$HOME#1 # why\nC=\"a=b\"\nD=\n")
    assert env_file.read(path) == {"A": "x y", "B": "$HOME#1", "C": "a=b", "D": ""}
    path.write_text('A="1\\n2"\nB="1\n2"\nC=\'${A}\\n\'\nD= # why\n')
    assert env_file.read(path) == {"A": "1\n2", "B": "1\n2", "C": "${A}\\n", "D": ""}
    for line in ("secret", "A='secret", "A='secret' more", "A=${secret}", 'A="${secret}"'):
        path.write_text(f"B=1\n\n{line}\n")
        with pytest.raises(UsageError, match="line 3") as raised:
            env_file.read(path)
        assert "secret" not in str(raised.value)
    assert env_file.parse_options(["A=b=c", "B"], {"B": "from the shell"}) == {"A": "b=c", "B": "from the shell"}


def test_two_files_of_one_project_get_different_valid_names() -> None:
    names = [plan.derive_name("my shop", file) for file in ("app.py", "src/billing.py")]
    assert names == ["my-shop", "my-shop-billing"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ((), "no system runs"),
        (("--canary", "10"), "such as 30s or 10m"),
        (("--canary-partitions", "2"), "no duration"),
        (("--allow-untested",), "no duration"),
        (("--canary", "1m", "--no-canary"), "found both"),
        (("--env", "A=1", "--secret", "A=2"), "both a variable and a secret"),
        (("--env", "TMPDIR=/data"), "TMPDIR is reserved"),
        (("--memory", "1"), "128 to 10240"),
        (("--env", "NOT_IN_THE_SHELL"), "no such variable"),
        (("--env", "A=1", "--unset-env", "A"), "both set and removed"),
    ],
)
def test_the_command_says_why_it_cannot_release(tmp_path: Path, options: tuple[str, ...], message: str) -> None:
    sixfold = Sixfold(tmp_path / "data")
    assert message in " ".join(sixfold.run_failing("release", str(sixfold.app), *options, code=2).split())


@pytest.mark.parametrize(
    "keys",
    ["function: ../app.py", "function: app", "function: app.py, canary: soon", "function: app.py, group: production"],
)
def test_an_invalid_release_in_a_pipeline_is_rejected_with_its_line(keys: str) -> None:
    text = f"version: 1\nstages:\n- name: release\n  actions:\n  - {{name: release, category: Deploy, {keys}}}\n"
    with pytest.raises(pipeline_yaml.DocumentError, match=r"pipeline\.yaml.*5"):
        pipeline_yaml.parse(text.encode(), "shop", "main")


def test_a_busy_function_does_not_hide_that_the_canary_of_another_had_no_events() -> None:
    comparisons = tuple(
        Comparison(function=name, stable=Observation(records=50), canary=Observation(successes=records))
        for name, records in (("count", 9), ("mail", 0))
    )
    release = Release(
        id="r", application="shop", state=ReleaseState.RELEASED, started_at_ms=0, number=2, comparisons=comparisons
    )
    assert summary.summarize(release) == "version 2 of shop is live, but its canary had too few events to test mail"
    default = replace(release, untested={"mail": "the canary got no event"})
    assert summary.summarize(default).endswith("is live, but mail was not tested, because the canary got no event")
