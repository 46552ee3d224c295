"""CodeCommit's API where AWS's recorded responses are silent: permissions, rejections, conflicts, pages and triggers."""

from __future__ import annotations

import functools
import json
import os
from pathlib import Path
from typing import Any

import boto3
import msgspec
import pytest
from botocore import xform_name
from botocore.model import ListShape, Shape, StructureShape
from tests.cloud.clients import aws_cli
from tests.cloud.clients.cases import REGION
from tests.cloud.deploy.cloud import Json, rejection, unique
from tests.cloud.git.cloud import Cloud
from tests.support.pages import ROOT, Page
from tests.support.waiting import collect, eventually_sync

from sixfold.bus.base import TopicPartition, TopicSpec
from sixfold.publisher import Publisher
from sixfold_events.types.aws_lambda import FunctionInvocationRequested
from sixfold_events.types.git import GitPushed
from sixfold_events.types.iam import IamCallRecorded
from sixfold_events.unique_ids import NO_PRINCIPAL
from sixfold_functions.git import catalog, client
from sixfold_functions.git.api import service
from sixfold_functions.git.model import approval_rules
from sixfold_functions.shared.aws import models

PAGE = Page(ROOT / "docs" / "services" / "codecommit-api.md")
MODEL = models.load_model("codecommit")
SNS = "arn:aws:sns:local:000000000000:"
LAMBDA = "arn:aws:lambda:local:000000000000:function:"
TRIGGER = {"name": "t", "destinationArn": f"{SNS}a", "events": ["all"]}
SIDES = {"destinationCommitSpecifier": "main", "sourceCommitSpecifier": "feature"}
THEIRS = {"conflictResolutionStrategy": "ACCEPT_SOURCE"}
BASE = {"replacementType": "KEEP_BASE"}
NEW = {"replacementType": "USE_NEW_CONTENT"}
BAD_DESTINATION = "InvalidRepositoryTriggerDestinationArn"
TEXT = "1\n2\n3\n4\n5\n6\n7\n8\n9\n"
MAIN = {"text": "0\n1\nM\n3\n4\n5\n6\n7\n8\n9\n", "clean": f"M\n{TEXT}", "kind/a": "a", "bin": "\0M"}
FEATURE = {"text": "1\nF\n3\n4\n5\n6\n7\nf\n9\n", "clean": f"{TEXT}F\n", "gone": "F", "kind": "F", "bin": "\0F"}
ENTRIES = [
    {"filePath": "text", **NEW, "content": "new"},
    {"filePath": "gone", **BASE},
    {"filePath": "kind", "replacementType": "KEEP_SOURCE"},
]


@pytest.fixture(scope="module")
def shop(cloud: Cloud) -> str:
    """A repository whose branches stay as they are. They conflict in four ways, and both change `clean` in other lines."""
    moved = "".join(f"line {index}\n" for index in range(20))
    name = cloud.create_repository({"text": TEXT, "clean": TEXT, "gone": "base", "docs/a": "a", "old": moved})
    cloud.commit(name, "feature", {**FEATURE, "old": f"{moved}F\n"}, start=cloud.tip(name))
    cloud.commit(name, "main", {**MAIN, "gone": None, "old": None, "new": moved})
    return name


def read_files(cloud: Cloud, name: str, commit: str) -> dict[str, str]:
    differences = cloud.api.get_differences(repositoryName=name, afterCommitSpecifier=commit)["differences"]
    blobs = {file["afterBlob"]["path"]: file["afterBlob"]["blobId"] for file in differences}
    return {
        path: cloud.api.get_blob(repositoryName=name, blobId=oid)["content"].decode() for path, oid in blobs.items()
    }


def build_example(shape: Shape, name: str, values: Json) -> Any:
    """A valid value with the members that the model requires."""
    if name in values:
        return values[name]
    if isinstance(shape, StructureShape):
        names = shape.required_members or [
            member for member in shape.members if member in ("repositoryName", "branchName")
        ]
        return {member: build_example(shape.members[member], member, values) for member in names}
    if isinstance(shape, ListShape):
        return [build_example(shape.member, name.removesuffix("s"), values)]
    if name.lower().endswith(("commitid", "blobid")):
        return values["commitId"]
    return {"a": "b"} if shape.type_name == "map" else next(iter(getattr(shape, "enum", ())), "a")


@pytest.mark.slow
def test_every_operation_exists_and_is_denied_to_a_caller_without_permissions(cloud: Cloud, shop: str) -> None:
    assert set(service.CODECOMMIT.operations) == set(MODEL.operation_names)
    unprivileged = cloud.caller()
    tip = cloud.tip(shop)
    feature = cloud.tip(shop, "feature")
    pull = cloud.api.create_pull_request(title="t", targets=[{"repositoryName": shop, "sourceReference": "feature"}])
    comment = cloud.api.post_comment_for_compared_commit(repositoryName=shop, afterCommitId=tip, content="c")
    rule = json.dumps({"Version": "2018-11-08", "Statements": [{"Type": "Approvers", "NumberOfApprovalsNeeded": 1}]})
    values = {
        **dict.fromkeys(("repositoryName", "oldName"), shop),
        **dict.fromkeys(("commentId", "inReplyTo"), comment["comment"]["commentId"]),
        **dict.fromkeys(("approvalRuleContent", "approvalRuleTemplateContent", "newRuleContent"), rule),
        **{member: pull["pullRequest"][member] for member in ("pullRequestId", "revisionId")},
        "commitId": tip,
        "beforeCommitId": feature,
        "reactionValue": ":thumbsup:",
        "resourceArn": f"arn:aws:codecommit:local:000000000000:{shop}",
    }
    for name in MODEL.operation_names:
        parameters = build_example(MODEL.operation_model(name).input_shape, "", values)
        code, message = rejection(getattr(unprivileged, xform_name(name)), **parameters)
        assert (code, f"perform: codecommit:{name} on" in message) == ("AccessDeniedException", True), name


def test_the_documented_policy_changes_its_branches_and_no_others(cloud: Cloud) -> None:
    """A Deny holds in whatever region the caller signs. Denied calls and changes are audited, without contents."""
    name = cloud.create_repository({"a": "a"})
    [text] = [block.text for block in PAGE.blocks if block.kind == "json"]
    api = cloud.caller(*json.loads(text.replace(":shop", f":{name}"))["Statement"])
    base = cloud.tip(name)
    target = {"repositoryName": name}
    api.create_branch(**target, branchName="feature/a", commitId=base)
    api.put_file(**target, branchName="feature/a", parentCommitId=base, filePath="b", fileContent="secret")
    on_main = {**target, "branchName": "main", "parentCommitId": base}
    merged = {**target, "sourceCommitSpecifier": "feature/a"}
    for call, parameters in (
        (api.put_file, {**on_main, "filePath": "b", "fileContent": "b"}),
        (api.put_file, {**on_main, "branchName": "refs/heads/main", "filePath": "b", "fileContent": "b"}),
        (api.delete_file, {**on_main, "filePath": "a"}),
        (api.create_commit, {**on_main, "deleteFiles": [{"filePath": "a"}]}),
        (api.merge_branches_by_fast_forward, {**merged, "destinationCommitSpecifier": "main"}),
        (api.merge_branches_by_squash, {**merged, "destinationCommitSpecifier": "feature/a", "targetBranch": "main"}),
        (api.create_branch, {**target, "branchName": "release", "commitId": base}),
        (api.get_repository, {"repositoryName": "missing"}),
    ):
        assert rejection(call, **parameters)[0] == "AccessDeniedException", parameters
    api.delete_branch(**target, branchName="feature/a")
    pushers = [event.pusher.split(":")[0] for event in cloud.events(GitPushed) if event.repository == name]
    assert pushers == ["operator", "role", "role", "role"]
    calls = [call for call in cloud.events(IamCallRecorded) if name in call.parameters.values()]
    assert sorted(call.error_code for call in calls if call.action == "PutFile") == ["", *["AccessDeniedException"] * 2]
    assert "secret" not in repr(calls)
    deny = {"Effect": "Deny", "Action": "*", "Resource": f"arn:aws:codecommit:local:000000000000:{name}"}
    elsewhere = cloud.caller({"Action": "codecommit:*", "Resource": "*"}, deny, region="eu-north-1")
    assert "explicit deny" in rejection(elsewhere.delete_repository, **target)[1]
    assert (
        "explicit deny"
        in rejection(elsewhere.update_repository_name, oldName=cloud.create_repository(), newName=name)[1]
    )


def test_settings_follow_a_rename_and_go_with_the_repository(cloud: Cloud) -> None:
    """Tags decide conditions, so creating a repository is not enough to choose them. An archived one takes no commit."""
    first = cloud.create_repository({"a": "a"}, tags={"team": "a"}, repositoryDescription="One")
    name = unique("renamed")
    tagged = {"StringEquals": {"aws:ResourceTag/team": "a"}}
    read = {"Action": "codecommit:Get*", "Resource": "*", "Condition": tagged}
    api = cloud.caller(read, {"Action": "codecommit:CreateRepository", "Resource": "*"})
    assert "codecommit:TagResource" in rejection(api.create_repository, repositoryName=name, tags={"team": "a"})[1]
    cloud.api.update_repository_name(oldName=first, newName=name)
    cloud.api.update_repository_description(repositoryName=name, repositoryDescription="Two")
    metadata = api.get_repository(repositoryName=name)["repositoryMetadata"]
    assert (metadata["repositoryDescription"], metadata["defaultBranch"]) == ("Two", "main")
    process = cloud.system.process
    cloud.loop.call(
        catalog.STORE.write,
        process,
        catalog.REPOSITORIES.put(metadata["repositoryId"], catalog.RepositorySettings(archived=True)),
    )
    assert "archived" in rejection(cloud.commit, repository=name, branch="main", files={"b": "b"})[1]
    assert "archived" in rejection(cloud.api.update_default_branch, repositoryName=name, defaultBranchName="main")[1]
    assert cloud.api.delete_repository(repositoryName=name)["repositoryId"] == metadata["repositoryId"]
    git_catalog = cloud.loop.call(catalog.STORE.read, process)
    assert metadata["repositoryId"] not in git_catalog[catalog.REPOSITORIES]
    assert len(git_catalog.build_deletions(metadata["repositoryId"])) == len(git_catalog.build_deletions("unknown"))


def test_a_repository_for_fast_forwards_only_keeps_its_branches(cloud: Cloud) -> None:
    """As it does in a push. The first branch becomes the default one."""
    target = {"repositoryName": unique("kept")}
    create = client.open_repositories(cloud.system.process).create
    cloud.loop.call(functools.partial(create, *target.values(), fast_forward_only=True))
    first = cloud.api.put_file(**target, branchName="trunk", **build_put("a"))["commitId"]
    cloud.api.create_branch(**target, branchName="a", commitId=first)
    assert "--fast-forward-only" in rejection(cloud.api.delete_branch, **target, branchName="a")[1]
    assert cloud.api.get_repository(**target)["repositoryMetadata"]["defaultBranch"] == "trunk"


def build_put(path: str, **fields: Any) -> Json:
    return {"filePath": path, "fileContent": "x", **fields}


def build_trigger(arn: str) -> Json:
    return {"triggers": [{**TRIGGER, "destinationArn": arn}]}


def build_resolution(*entries: Json) -> Json:
    return {"conflictResolution": {"replaceContents": [{"filePath": "text", **entry} for entry in entries]}}


@pytest.mark.parametrize(
    ("operation", "parameters", "code"),
    [
        ("PutFile", build_put(".git/config"), "InvalidPath"),
        ("PutFile", build_put("a/.GIT/b"), "InvalidPath"),
        ("PutFile", build_put(".gitmodules", fileMode="SYMLINK"), "InvalidPath"),
        ("PutFile", build_put("a/../b"), "InvalidPath"),
        ("PutFile", build_put("a/" * 300 + "b"), "FolderContentSizeLimitExceeded"),
        ("PutFile", build_put("docs"), "FileNameConflictsWithDirectoryName"),
        ("PutFile", build_put("text/a"), "DirectoryNameConflictsWithFileName"),
        ("PutFile", build_put("a", fileMode="SETUID"), "InvalidFileMode"),
        ("PutFile", build_put("a", email="a>\nb"), "InvalidEmail"),
        ("PutFile", build_put("a", name="n" * 101), "NameLengthExceeded"),
        ("PutFile", build_put("a", parentCommitId="main"), "InvalidParentCommitId"),
        ("CreateCommit", {}, "FileEntryRequired"),
        ("CreateCommit", {"putFiles": [{"filePath": "a"}]}, "SourceFileOrContentRequired"),
        ("CreateCommit", {"putFiles": [build_put("a"), build_put("/a")]}, "PutFileEntryConflict"),
        ("CreateCommit", {"putFiles": [build_put("text")], "deleteFiles": [{"filePath": "text"}]}, "SamePathRequest"),
        (
            "CreateCommit",
            {"putFiles": [build_put("a", sourceFile={"filePath": "b"})]},
            "FileContentAndSourceFileSpecified",
        ),
        ("CreateCommit", {"deleteFiles": [{"filePath": "docs"}]}, "FileDoesNotExist"),
        ("CreateBranch", {}, "BranchNameExists"),
        ("CreateBranch", {"branchName": "main/a"}, "BranchNameExists"),
        ("CreateBranch", {"branchName": "../HEAD"}, "InvalidBranchName"),
        ("CreateBranch", {"branchName": "a" * 256}, "InvalidBranchName"),
        ("CreateBranch", {"branchName": "a/" * 200 + "a"}, "InvalidBranchName"),
        ("CreateBranch", {"branchName": "a", "commitId": "f" * 40}, "CommitDoesNotExist"),
        ("UpdateDefaultBranch", {"defaultBranchName": "none"}, "BranchDoesNotExist"),
        ("GetFile", {"filePath": "text", "commitSpecifier": "main~1"}, "CommitDoesNotExist"),
        ("GetFolder", {"folderPath": "text"}, "FolderDoesNotExist"),
        ("GetDifferences", {"afterCommitSpecifier": "main", "afterPath": "none"}, "PathDoesNotExist"),
        ("ListFileCommitHistory", {"filePath": "text", "nextToken": "é+²"}, "InvalidContinuationToken"),
        ("MergeBranchesBySquash", build_resolution(BASE), "ManualMergeRequired"),
        ("MergeBranchesBySquash", build_resolution(NEW), "ReplacementContentRequired"),
        ("MergeBranchesBySquash", build_resolution(BASE, BASE), "MultipleConflictResolutionEntries"),
        (
            "MergeBranchesByThreeWay",
            build_resolution({**NEW, "filePath": ".git/a", "content": "a"}) | THEIRS,
            "InvalidPath",
        ),
        ("DescribeMergeConflicts", {"mergeOption": "SQUASH_MERGE", "filePath": "none"}, "FileDoesNotExist"),
        ("CreateUnreferencedMergeCommit", {"mergeOption": "FAST_FORWARD_MERGE"}, "InvalidMergeOption"),
        ("CreateRepository", {"repositoryName": "a.git"}, "InvalidRepositoryName"),
        ("CreateRepository", {"tags": {"aws:a": "b"}}, "InvalidSystemTagUsage"),
        ("CreateRepository", {"kmsKeyId": "alias/a"}, "EncryptionKeyInvalidUsage"),
        ("UpdateRepositoryEncryptionKey", {"kmsKeyId": "alias/a"}, "EncryptionKeyInvalidUsage"),
        ("PutRepositoryTriggers", {"triggers": [TRIGGER] * 2}, "InvalidRepositoryTriggerName"),
        ("PutRepositoryTriggers", build_trigger(f"{SNS}git.pushed"), BAD_DESTINATION),
        ("PutRepositoryTriggers", build_trigger(f"{LAMBDA}handler:live"), BAD_DESTINATION),
        ("PutRepositoryTriggers", build_trigger(f"{LAMBDA}git.triggers"), BAD_DESTINATION),
        ("PutRepositoryTriggers", build_trigger("arn:aws:sns:local:111111111111:a"), BAD_DESTINATION),
    ],
    ids=lambda value: str(value)[:50],
)
def test_what_cannot_be_done_is_rejected_with_its_code_and_stores_nothing(
    operation: str, parameters: Json, code: str, cloud: Cloud, shop: str
) -> None:
    """The code is one that the model lists for the operation."""
    model = MODEL.operation_model(operation)
    tip = cloud.tip(shop)
    usual = {"repositoryName": shop, "branchName": "main", "parentCommitId": tip, "commitId": tip, **SIDES}
    usual = {name: value for name, value in usual.items() if name in model.input_shape.members}
    objects = cloud.system.data_dir / "git" / f"{shop}.git" / "objects"
    before = sorted(objects.rglob("*"))
    assert rejection(getattr(cloud.api, xform_name(operation)), **{**usual, **parameters})[0] == f"{code}Exception"
    assert f"{code}Exception" in [shape.name for shape in model.error_shapes]
    assert (cloud.tip(shop), sorted(objects.rglob("*"))) == (tip, before)


@pytest.mark.slow
@pytest.mark.integrity
def test_a_commit_moves_copies_and_deletes_files_as_git_would(cloud: Cloud) -> None:
    """A file of 6 MB fits in a call. Git's own checks accept the repository, with names whose order is special."""
    name = cloud.create_repository({"a/b/c": "c", "d/e": "e", "f": "f", "run": "r"})
    large = os.urandom(6_000_000)
    target = {"repositoryName": name, "branchName": "main"}
    response = cloud.api.create_commit(
        **target,
        parentCommitId=cloud.tip(name),
        keepEmptyFolders=True,
        putFiles=[
            {"filePath": "d.txt", "sourceFile": {"filePath": "d/e", "isMove": True}},
            {"filePath": "f/é", "sourceFile": {"filePath": "f"}},
        ],
        deleteFiles=[{"filePath": "f"}],
        setFileModes=[{"filePath": "run", "fileMode": "EXECUTABLE"}],
    )
    reported_paths = [
        [file["absolutePath"] for file in response[f"files{kind}"]] for kind in ("Added", "Updated", "Deleted")
    ]
    assert reported_paths == [["d.txt", "f/é"], ["run"], ["d/e", "f"]]
    response = cloud.api.delete_file(**target, parentCommitId=response["commitId"], filePath="a/b/c")
    assert read_files(cloud, name, "main") == {"d.txt": "e", "d/.gitkeep": "", "f/é": "f", "run": "r"}
    cloud.api.put_file(**target, parentCommitId=response["commitId"], filePath="run", fileContent=large)
    file = cloud.api.get_file(repositoryName=name, filePath="run")
    assert (file["fileContent"] == large, file["fileMode"]) == (True, "EXECUTABLE")
    directory = cloud.clone(name)
    assert (cloud.git("fsck", "--strict", cwd=directory), (directory / "a").exists()) == ("", False)
    cloud.loop.call(cloud.client.commit, directory, "zeros", bytes(7 << 20))
    cloud.git("push", cwd=directory)
    assert rejection(cloud.api.get_file, repositoryName=name, filePath="zeros")[0] == "FileTooLargeException"


def test_differences_and_history_come_in_pages(cloud: Cloud, shop: str) -> None:
    """A commit between two pages of the history shifts nothing."""
    between = {"repositoryName": shop, "beforeCommitSpecifier": "feature", "afterCommitSpecifier": "main"}
    pages = cloud.api.get_paginator("get_differences").paginate(**between, PaginationConfig={"PageSize": 3})
    changes = pages.search("differences[].join(' ', [changeType, afterBlob.path || beforeBlob.path])")
    assert list(changes) == ["M bin", "M clean", "D gone", "D kind", "A kind/a", "A new", "D old", "M text"]
    [text] = cloud.api.get_differences(**between, afterPath="text")["differences"]
    blobs = {f"{side}BlobId": text[f"{side}Blob"]["blobId"] for side in ("before", "after")}
    first = cloud.api.get_blob_differences(repositoryName=shop, **blobs, contextLines=0, MaxResults=2)
    rest = cloud.api.get_blob_differences(repositoryName=shop, **blobs, contextLines=0, NextToken=first["NextToken"])
    assert [change["content"] for hunk in rest["hunks"] for change in hunk["changes"]] == ["f", "8"]
    name = cloud.create_repository({"a": "1"})
    first_commit = cloud.tip(name)
    _ = cloud.commit(name, "main", {"b": "b"})
    second_commit = cloud.commit(name, "main", {"a": "2"})
    first = cloud.api.list_file_commit_history(repositoryName=name, filePath="a", maxResults=1)
    cloud.commit(name, "main", {"a": "3"})
    rest = cloud.api.list_file_commit_history(repositoryName=name, filePath="a", nextToken=first["nextToken"])
    commits = [revision["commit"]["commitId"] for revision in first["revisionDag"] + rest["revisionDag"]]
    assert (commits, "nextToken" in rest) == ([second_commit, first_commit], False)


@pytest.mark.parametrize(
    ("parameters", "expected_files"),
    [
        (THEIRS, FEATURE),
        (
            {"conflictResolutionStrategy": "ACCEPT_DESTINATION", "conflictDetailLevel": "LINE_LEVEL"},
            {"text": "0\n1\nM\n3\n4\n5\n6\n7\nf\n9\n", "clean": f"M\n{TEXT}F\n", "kind/a": "a", "bin": "\0M"},
        ),
        (
            {
                "conflictResolutionStrategy": "AUTOMERGE",
                "conflictResolution": {"deleteFiles": [{"filePath": "bin"}], "replaceContents": ENTRIES},
            },
            {"text": "new", "clean": f"M\n{TEXT}F\n", "gone": "base", "kind": "F"},
        ),
    ],
    ids=["source", "destination", "entries"],
)
def test_conflicts_are_resolved_by_a_strategy_or_by_entries(
    parameters: Json, expected_files: Json, cloud: Cloud, shop: str
) -> None:
    """The change of the renamed file arrives under its new name."""
    merge_commit = cloud.api.create_unreferenced_merge_commit(
        repositoryName=shop, **SIDES, mergeOption="SQUASH_MERGE", **parameters
    )
    files = read_files(cloud, shop, merge_commit["commitId"])
    assert files.pop("new").endswith("line 19\nF\n")
    assert files == {**expected_files, "docs/a": "a"}


def test_triggers_deliver_their_changes_to_destinations_that_the_caller_may_use(cloud: Cloud) -> None:
    """The first commit fires one too. A test reports a topic that does not exist."""
    name = cloud.create_repository()
    bus = cloud.system.process.require_bus()
    cloud.loop.call(bus.create_topics, [TopicSpec(name="sns.a", partitions=1)])
    to_handler = {"name": "h", "destinationArn": f"{LAMBDA}handler", "events": ["updateReference"]}
    to_handler["branches"] = ["main"]
    target = {"repositoryName": name, "triggers": [{**TRIGGER, "customData": "note"}, to_handler]}
    allowed = [{"Action": "codecommit:*", "Resource": "*"}]
    for action, arn in (("sns:Publish", f"{SNS}a"), ("lambda:InvokeFunction", f"{LAMBDA}handler")):
        api = cloud.caller(*allowed)
        for call in (api.put_repository_triggers, api.test_repository_triggers):
            assert action in rejection(call, **target)[1]
        allowed.append({"Action": action, "Resource": arn})
    configuration = cloud.caller(*allowed).put_repository_triggers(**target)["configurationId"]
    first_commit = cloud.api.put_file(repositoryName=name, branchName="main", **build_put("a"))["commitId"]
    side = cloud.commit(name, "side", {"b": "b"}, start=first_commit)
    cloud.api.delete_branch(repositoryName=name, branchName="side")
    second_commit = cloud.commit(name, "main", {"c": "c"})

    async def read_published() -> list[Json]:
        async with bus.assign([TopicPartition("sns.a", 0)]) as consumer:
            return [json.loads(record.value or b"")["Records"][0] for record in await collect(consumer, 5)]

    def read_invocations() -> list[Json]:
        return [json.loads(event.payload)["Records"][0] for event in cloud.events(FunctionInvocationRequested)]

    records = cloud.loop.call(read_published)
    assert [record["codecommit"]["references"] for record in records] == [
        [{"ref": "refs/heads/main", "commit": first_commit, "created": True}],
        [{"ref": "refs/heads/side", "commit": first_commit, "created": True}],
        [{"ref": "refs/heads/side", "commit": side}],
        [{"ref": "refs/heads/side", "commit": side, "deleted": True}],
        [{"ref": "refs/heads/main", "commit": second_commit}],
    ]
    [record] = eventually_sync(read_invocations, "the handler is invoked")
    assert (records[0]["customData"], record["codecommit"]) == ("note", records[-1]["codecommit"])
    expected_fields = {
        "eventSource": "aws:codecommit",
        "eventSourceARN": f"arn:aws:codecommit:local:000000000000:{name}",
        "eventName": "ReferenceChanges",
        "eventTriggerName": "h",
        "eventTriggerConfigId": configuration,
        "userIdentityARN": "arn:aws:iam::000000000000:root",
    }
    assert {member: record[member] for member in expected_fields} == expected_fields
    missing = {**TRIGGER, "destinationArn": f"{SNS}b"}
    tested = cloud.api.test_repository_triggers(repositoryName=name, triggers=[missing, to_handler])
    assert (tested["successfulExecutions"], "sns.b" in tested["failedExecutions"][0]["failureMessage"]) == (["h"], True)
    assert sorted(record["eventName"] for record in read_invocations()) == ["ReferenceChanges", "TriggerEventTest"]


def test_trigger_names_the_pusher_by_its_arn_and_an_outside_pusher_by_none(cloud: Cloud) -> None:
    name = cloud.create_repository()
    bus = cloud.system.process.require_bus()
    cloud.loop.call(bus.create_topics, [TopicSpec(name="sns.pushers", partitions=1)])
    cloud.api.put_repository_triggers(repositoryName=name, **build_trigger(f"{SNS}pushers"))
    user = f"{unique('user')}-jr."  # git 2.39 removes a last dot, and angle brackets, from a committer's name
    key = cloud.create_access_key(user, {"Action": "codecommit:*", "Resource": "*"}, path="/web/<50%25>/")
    api = boto3.client("codecommit", REGION, None, True, None, cloud.system.url, *key)
    api.put_file(repositoryName=name, branchName="main", **build_put("a"))
    [push] = [event for event in cloud.events(GitPushed) if event.repository == name]
    mirrored_push = msgspec.structs.replace(push, pusher="github:ann", pusher_id=NO_PRINCIPAL)
    cloud.loop.call(Publisher(bus, source="/test").publish, mirrored_push)

    async def read_arns() -> list[str]:
        async with bus.assign([TopicPartition("sns.pushers", 0)]) as consumer:
            records = await collect(consumer, 2)
        return [json.loads(record.value or b"")["Records"][0]["userIdentityARN"] for record in records]

    assert cloud.loop.call(read_arns) == [cloud.iam.get_user(UserName=user)["User"]["Arn"], ""]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_documented_session_works_with_the_aws_command_line(cloud: Cloud, tmp_path: Path) -> None:
    """Line by line, in a shell. Then git fetches the result with the AWS CLI's credential helper."""
    page = Page(ROOT / "docs" / "services" / "git.md")
    [helper] = [block.text for block in page.blocks if "aws codecommit credential-helper" in block.text]
    pull = f"git init --quiet copy; cd copy\n{helper}git pull --quiet {cloud.system.url}/v1/repos/shop main; cat data/*"
    output = aws_cli.run(aws_cli.extract_session(PAGE) + pull, cloud.system.url, cloud.system.data_dir, tmp_path)
    assert output.endswith("A\tdata/prices.txt\nhello\n")


@pytest.mark.parametrize(
    ("pool", "arns", "is_satisfied"),
    [
        ([], ["iam::1:user/ann", "iam::1:root"], True),
        ([], ["iam::1:user/ann"], False),
        (["CodeCommitApprovers:1:ann"], ["iam::1:user/staff/ann", "sts::1:federated-user/ann"], True),
        (["CodeCommitApprovers:1:ann"], ["iam::1:user/ann", "sts::1:assumed-role/lead/ann"], False),
        (["arn:aws:sts::1:assumed-role/lead/*"], ["sts::1:assumed-role/lead/a", "sts::1:assumed-role/lead/b"], True),
        (["arn:aws:iam::1:user/?", "CodeCommitApprovers:2:*"], ["iam::1:user/a", "iam::1:user/b"], False),
    ],
)
def test_a_rule_counts_the_approvals_of_its_pool(pool: list[str], arns: list[str], is_satisfied: bool) -> None:
    statement = {"Type": "Approvers", "NumberOfApprovalsNeeded": 2, "ApprovalPoolMembers": pool}
    content = json.dumps({"Version": "2018-11-08", "Statements": [statement]})
    assert approval_rules.is_satisfied(content, [f"arn:aws:{arn}" for arn in arns]) == is_satisfied
