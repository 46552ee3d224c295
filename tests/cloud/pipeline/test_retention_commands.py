"""`sixfold gc` and `sixfold pipeline retention`."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cloud.git.cloud import running_cloud
from tests.cloud.pipeline.cloud import Cloud, action, stage
from tests.cloud.pipeline.test_garbage_collection import stream
from tests.framework.cli.commands import Sixfold

from sixfold_functions.git.client import GitRepositories
from sixfold_functions.pipeline.capability import capability as pipeline_capability


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    with running_cloud(Cloud, tmp_path_factory.mktemp("cloud") / "data", pipeline_capability) as running:
        yield running


def test_retention_is_set_and_shown(cloud: Cloud) -> None:
    sixfold = Sixfold(cloud.system.data_dir)
    source = action("source", "Source/CodeCommit", outputs="code", RepositoryName="none", BranchName="main")
    name = cloud.create_pipeline(stage(source), stage(action("approve")))
    assert sixfold.json("pipeline", "retention", name, "3") == {"pipeline": name, "executions": 3}
    assert "keeps its last 3 executions" in sixfold.run_ok("pipeline", "retention", name)
    assert "there is no pipeline 'missing'" in sixfold.run("pipeline", "retention", "missing", "3").stderr


def test_gc_deletes_what_its_dry_run_lists(tmp_path: Path) -> None:
    sixfold = Sixfold(tmp_path / "data")
    digest = hashlib.sha256(b"large").hexdigest()
    repositories = GitRepositories(sixfold.data_dir)

    async def delete_repository_with_object() -> None:
        await repositories.lfs.put(await repositories.create("web"), digest, 5, stream(b"large"))
        await repositories.delete("web")

    sixfold.run_ok("topics", "apply")
    asyncio.run(delete_repository_with_object())
    assert "Would delete 1 objects" in sixfold.run_ok("gc", "--dry-run")
    assert sixfold.json("gc")["objects"] == {digest: 5}
    assert sixfold.json("gc")["objects"] == {}
