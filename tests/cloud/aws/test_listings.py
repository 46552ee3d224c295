"""Each list that can shrink returns all its items, also to a client that deletes them while it pages."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jmespath  # type: ignore[import-untyped]
import pytest
from tests.cloud.deploy.cloud import unique
from tests.cloud.git.cloud import running_cloud
from tests.cloud.pipeline.cloud import Cloud, action, stage

from sixfold_functions.kms.capability import capability as kms
from sixfold_functions.pipeline.capability import capability as pipelines
from sixfold_functions.shared.aws import paging

pytestmark = pytest.mark.slow
ROOT = "arn:aws:iam::000000000000:root"
POLICY = '{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "kms:*", "Resource": "*"}]}'


@dataclasses.dataclass
class Listing:
    """`create` gets a new name, and `delete` gets what the JMESPath `names` selects in a page."""

    list_page: Callable[..., Any]
    names: str
    create: Callable[[str], object]
    delete: Callable[[str], object]


def bind(client: Any, operation: str, parameter: str, **others: Any) -> Callable[[str], object]:
    return lambda name: getattr(client, operation)(**{parameter: name}, **others)


def build_listings(cloud: Cloud) -> dict[str, Listing]:
    keys, iam, git, deploy = cloud.account.client("kms", "", "local"), cloud.iam, cloud.git, cloud.api
    key = {"KeyId": keys.create_key()["KeyMetadata"]["KeyId"]}
    user = {"UserName": iam.create_user(UserName=unique("user"))["User"]["UserName"]}
    repository = {"repositoryName": unique("repository")}
    commit = cloud.commit(repository["repositoryName"], {"a": "content"})
    source = action("Fetch", "Source/CodeCommit", outputs="Code", RepositoryName="none", BranchName="main")
    grant = {"GranteePrincipal": ROOT, "RetiringPrincipal": ROOT, "Operations": ["Encrypt"]}
    grants = Listing(
        functools.partial(keys.list_grants, **key),
        "Grants[].GrantId",
        bind(keys, "create_grant", "Name", **key, **grant),
        bind(keys, "revoke_grant", "GrantId", **key),
    )
    return {
        "grants": grants,
        "retirable grants": dataclasses.replace(
            grants, list_page=functools.partial(keys.list_retirable_grants, RetiringPrincipal=ROOT)
        ),
        "aliases": Listing(
            functools.partial(keys.list_aliases, **key),
            "Aliases[].AliasName",
            lambda name: keys.create_alias(AliasName=f"alias/{name}", TargetKeyId=key["KeyId"]),
            bind(keys, "delete_alias", "AliasName"),
        ),
        "tags of a key": Listing(
            functools.partial(keys.list_resource_tags, **key),
            "Tags[].TagKey",
            lambda name: keys.tag_resource(**key, Tags=[{"TagKey": name, "TagValue": ""}]),
            lambda name: keys.untag_resource(**key, TagKeys=[name]),
        ),
        "users": Listing(
            iam.list_users,
            "Users[].UserName",
            bind(iam, "create_user", "UserName"),
            bind(iam, "delete_user", "UserName"),
        ),
        "inline policies": Listing(
            functools.partial(iam.list_user_policies, **user),
            "PolicyNames",
            bind(iam, "put_user_policy", "PolicyName", **user, PolicyDocument=POLICY),
            bind(iam, "delete_user_policy", "PolicyName", **user),
        ),
        "repositories": Listing(
            functools.partial(git.list_repositories, order="descending"),
            "repositories[].repositoryName",
            bind(git, "create_repository", "repositoryName"),
            bind(git, "delete_repository", "repositoryName"),
        ),
        "branches": Listing(
            functools.partial(git.list_branches, **repository),
            "branches",
            bind(git, "create_branch", "branchName", **repository, commitId=commit),
            bind(git, "delete_branch", "branchName", **repository),
        ),
        "pipelines": Listing(
            cloud.pipelines.list_pipelines,
            "pipelines[].name",
            lambda name: cloud.create_pipeline(stage(source), stage(action("Gate")), name=name),
            bind(cloud.pipelines, "delete_pipeline", "name"),
        ),
        "applications": Listing(
            deploy.list_applications,
            "applications",
            bind(deploy, "create_application", "applicationName"),
            bind(deploy, "delete_application", "applicationName"),
        ),
    }


def iter_pages(listing: Listing) -> Iterator[list[str]]:
    cursor: dict[str, str] = {}
    while True:
        page = listing.list_page(**cursor)
        yield jmespath.search(listing.names, page)
        if "nextToken" in page:
            cursor = {"nextToken": page["nextToken"]}
        elif marker := page.get("NextMarker") or page.get("Marker"):
            cursor = {"Marker": marker}
        else:
            return


def test_deleting_listed_items_hides_no_other(tmp_path, monkeypatch) -> None:
    select_page = paging.select_page
    # Some operations have no parameter for the size of a page.
    monkeypatch.setattr(paging, "select_page", lambda items, **options: select_page(items, **options | {"size": 2}))
    skipping = []
    with running_cloud(Cloud, tmp_path / "data", pipelines, kms) as cloud:
        for label, listing in build_listings(cloud).items():
            older = {name for page in iter_pages(listing) for name in page}
            for _ in range(5):
                listing.create(unique("item"))
            expected = list(iter_pages(listing))
            assert len(expected) >= 3, label
            pages = []
            for page in iter_pages(listing):
                pages.append(page)
                for name in set(page) - older:
                    listing.delete(name)
            if pages != expected:
                skipping.append(label)
    assert skipping == []
