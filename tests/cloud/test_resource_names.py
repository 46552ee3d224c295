"""A resource with a generated name is created, listed, used and deleted under that name, or rejected with a reason."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from botocore.exceptions import ClientError, ParamValidationError
from hypothesis import example, given
from hypothesis import strategies as st
from tests.cloud.deploy.cloud import unique
from tests.cloud.git.cloud import running_cloud
from tests.cloud.pipeline.cloud import Cloud, action, stage
from tests.support import buses
from tests.support.examples import examples
from tests.support.records import read_records

from sixfold import Context, PermanentError, errors, function
from sixfold.bus.base import NewRecord, TopicSpec
from sixfold.bus.kafka import topic_config
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.testing import Harness, UnexpectedDeadLetterError
from sixfold_events import Event
from sixfold_functions.kms.capability import capability as kms
from sixfold_functions.pipeline.capability import capability as pipelines

pytestmark = pytest.mark.slow
PLAIN = ["a", "A", "0", "-", "_", "__", ".", "..", "HEAD", "null", ".git", ".lock", ".changelog", ".dlq", "x" * 60]
ODD = [
    "/",
    "refs/heads/",
    "@",
    "+",
    "=",
    ",",
    ":",
    "*",
    "?",
    " ",
    "%2F",
    "#",
    "\\",
    "'",
    "<&",
    "${a}",
    "é",
    "😀",
    "\n",
    "\0",
]
NAMES = st.one_of(
    st.lists(st.sampled_from(PLAIN), min_size=1, max_size=3).map("".join),
    st.lists(st.sampled_from(PLAIN + ODD), min_size=1, max_size=3).map("".join),
    st.sampled_from([64, 100, 128, 240, 249, 250, 256, 300]).map(lambda length: "n" * length),
)


class RejectedNameError(Exception):
    """The API has rejected the name, with an error that it declares."""


@contextlib.contextmanager
def creation() -> Iterator[None]:
    try:
        yield
    except ParamValidationError as error:
        raise RejectedNameError from error
    except ClientError as error:
        if error.response["ResponseMetadata"]["HTTPStatusCode"] >= 500:
            raise
        raise RejectedNameError from error


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    with running_cloud(Cloud, tmp_path_factory.mktemp("cloud") / "data", pipelines, kms) as running:
        yield running


def use_repository(cloud: Cloud, name: str) -> None:
    with creation():
        cloud.git.create_repository(repositoryName=name)
    assert name in [repository["repositoryName"] for repository in cloud.git.list_repositories()["repositories"]]
    cloud.commit(name, {"a": "content"})
    assert cloud.git.get_file(repositoryName=name, filePath="a")["fileContent"] == b"content"
    assert cloud.git.delete_repository(repositoryName=name)["repositoryId"]


def use_branch(cloud: Cloud, name: str) -> None:
    repository = unique("branches")
    commit = cloud.commit(repository, {"a": "main"})
    with creation():
        cloud.git.create_branch(repositoryName=repository, branchName=name, commitId=commit)
    (listed,) = set(cloud.git.list_branches(repositoryName=repository)["branches"]) - {"main"}
    assert listed in (name, name.removeprefix("refs/heads/"))
    cloud.commit(repository, {"a": "branch"}, name)
    assert cloud.git.get_file(repositoryName=repository, commitSpecifier=name, filePath="a")["fileContent"] == b"branch"
    assert cloud.git.delete_branch(repositoryName=repository, branchName=name)["deletedBranch"]["branchName"] == listed
    cloud.git.delete_repository(repositoryName=repository)


def use_file(cloud: Cloud, name: str) -> None:
    repository = unique("files")
    with creation():
        commit = cloud.commit(repository, {name: "content"})
    file = cloud.git.get_file(repositoryName=repository, filePath=name)
    (difference,) = cloud.git.get_differences(repositoryName=repository, afterCommitSpecifier=commit)["differences"]
    assert (file["fileContent"], file["filePath"]) == (b"content", difference["afterBlob"]["path"])
    assert file["filePath"].split("/") == [part for part in name.split("/") if part not in ("", ".")]
    cloud.git.delete_file(repositoryName=repository, branchName="main", filePath=name, parentCommitId=commit)
    cloud.git.delete_repository(repositoryName=repository)


def use_user(cloud: Cloud, name: str) -> None:
    with creation():
        cloud.iam.create_user(UserName=name)
    assert name in [user["UserName"] for user in cloud.iam.list_users()["Users"]]
    assert cloud.iam.get_user(UserName=name)["User"]["Arn"].endswith(f":user/{name}")
    cloud.iam.delete_user(UserName=name)


def use_alias(cloud: Cloud, name: str) -> None:
    client = cloud.account.client("kms", "", "local")
    alias = f"alias/{name}"
    key = client.create_key()["KeyMetadata"]
    with creation():
        client.create_alias(AliasName=alias, TargetKeyId=key["KeyId"])
    (listed,) = client.list_aliases(KeyId=key["KeyId"])["Aliases"]
    assert listed["AliasName"] == alias
    assert {client.encrypt(KeyId=key_id, Plaintext=b"a")["KeyId"] for key_id in (alias, listed["AliasArn"])} == {
        key["Arn"]
    }
    client.delete_alias(AliasName=alias)


def use_pipeline(cloud: Cloud, name: str) -> None:
    source = action("Fetch", "Source/CodeCommit", outputs="Code", RepositoryName="none", BranchName="main")
    with creation():
        cloud.create_pipeline(stage(source), stage(action("Gate")), name=name)
    assert name in [pipeline["name"] for pipeline in cloud.pipelines.list_pipelines()["pipelines"]]
    arn = cloud.pipelines.get_pipeline(name=name)["metadata"]["pipelineArn"]
    assert cloud.pipelines.list_tags_for_resource(resourceArn=arn)["tags"] == []
    assert cloud.wait_for_end(name)["status"] == "Failed"
    cloud.pipelines.delete_pipeline(name=name)


def use_application(cloud: Cloud, name: str) -> None:
    with creation():
        cloud.api.create_application(applicationName=name)
    assert name in cloud.api.list_applications()["applications"]
    assert cloud.api.get_application(applicationName=name)["application"]["applicationName"] == name
    arn = f"arn:aws:codedeploy:local:000000000000:application:{name}"
    assert cloud.api.list_tags_for_resource(ResourceArn=arn)["Tags"] == []
    cloud.api.delete_application(applicationName=name)


@pytest.mark.parametrize(
    "use", [use_repository, use_branch, use_file, use_user, use_alias, use_pipeline, use_application]
)
def test_a_resource_of_the_aws_apis_keeps_its_name(cloud: Cloud, use: Callable[[Cloud, str], None]) -> None:
    use(cloud, "plain")

    @examples(6)
    @given(NAMES)
    def check(name: str) -> None:
        with contextlib.suppress(RejectedNameError):
            use(cloud, name)

    check()


async def use_topic(place: buses.BusLocation, name: str) -> None:
    async with buses.open_bus(place) as bus:
        try:
            await bus.create_topics([TopicSpec(name=name, partitions=1)])
        except errors.UsageError:
            return
        try:
            assert name in await bus.topics() or (place.is_kafka and topic_config.is_internal(name))
            await bus.publish([NewRecord(name, b"value")])
            assert [record.value for record in await read_records(bus, name, 1)] == [b"value"]
        finally:
            await bus.delete_topic(name)


def test_a_topic_keeps_its_name(bus_location: buses.BusLocation) -> None:
    @examples(2 if bus_location.is_kafka else 12)
    @given(NAMES, st.booleans())
    @example("__", True)
    @example(".changelog", False)
    def check(name: str, is_prefix: bool) -> None:
        own = unique("t")  # a cluster is shared
        asyncio.run(use_topic(bus_location, name[:237] + own if is_prefix else own + name[-237:]))

    check()


class Counted(Event, key="name"):
    name: str


async def use_function(name: str, directory: Path) -> None:
    async def count(event: Counted, ctx: Context) -> None:
        table = ctx.table("counts", int)
        if await table.get(event.name):
            raise PermanentError("counted twice")
        table.put(event.name, 1)

    try:
        declared = function(name=name, on=Counted, tables="counts")(count)
    except FunctionDefinitionError:
        return
    async with Harness(declared, data_dir=directory) as harness:
        await harness.publish(Counted(name="a"))
        await harness.publish(Counted(name="a"))
        with contextlib.suppress(UnexpectedDeadLetterError):
            await harness.until_idle()
        assert len(await harness.dead_letters(declared)) == 1


@examples(8)
@given(NAMES)
def test_a_function_works_under_each_name_that_its_declaration_accepts(name: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(use_function(name, Path(directory)))
