"""What refers to a resource follows it through a rename, and never passes to a new resource with its name.

`KINDS` says how the APIs create, rename and delete each kind of resource. Each function marked with `reference` stores
something for a resource, and returns a probe that tells whether the resource with a given name has it.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import pkgutil
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import boto3
import httpx
import pytest
from botocore.exceptions import ClientError
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519
from dulwich.objects import Commit
from dulwich.repo import Repo
from tests.cloud.clients.cases import REGION
from tests.cloud.deploy.cloud import SAMPLE, Json, policy, unique
from tests.cloud.git.cloud import running_cloud
from tests.cloud.pipeline import cloud as pipelines
from tests.cloud.pipeline.cloud import action, stage
from tests.framework.cli.commands import Sixfold
from tests.support.waiting import eventually_sync

import sixfold_functions
from sixfold.gateway.aws import account
from sixfold.network import credentials
from sixfold_functions.kms.capability import capability as kms
from sixfold_functions.pipeline.capability import capability as pipeline_capability
from sixfold_functions.shared.aws.operation import LocalOperation

IAM = f"arn:aws:iam::{account.ACCOUNT}"
ROOT = {"AWS": f"{IAM}:root"}
TAGS = [{"key": "a", "value": "b"}]
IAM_TAGS = [{"Key": "a", "Value": "b"}]
APPLICATION = "shop"
RULE = json.dumps({"Version": "2018-11-08", "Statements": [{"Type": "Approvers", "NumberOfApprovalsNeeded": 2}]})
PIPELINE_FILE = """\
version: 1
stages: [{name: deploy, actions: [{name: deploy, category: Deploy, application: shop, group: empty}]}]
"""
Probe = Callable[[str], object]


class Cloud(pipelines.Cloud):
    """All APIs, with the operator's clients."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.kms = self.account.client("kms", "", REGION)
        self.api.create_application(applicationName=APPLICATION)
        self._session = boto3.Session(region_name=REGION)
        self._clients: dict[tuple[str, str], Any] = {}
        self._keys: dict[str, Json] = {}

    def connect(self, service: str, key: Json) -> Any:
        """A client that signs with an access key or the credentials of a session."""
        secrets = {"aws_secret_access_key": key["SecretAccessKey"], "aws_session_token": key.get("SessionToken")}
        return self._session.client(
            service, endpoint_url=self.system.url, aws_access_key_id=key["AccessKeyId"], **secrets
        )

    def as_user(self, name: str, service: str = "codecommit") -> Any:
        """A client of the user who has this name now."""
        user_id = self.iam.get_user(UserName=name)["User"]["UserId"]
        if user_id not in self._keys:
            self._keys[user_id] = self.iam.create_access_key(UserName=name)["AccessKey"]
        if (user_id, service) not in self._clients:
            self._clients[user_id, service] = self.connect(service, self._keys[user_id])
        return self._clients[user_id, service]

    def as_role(self, name: str, service: str) -> Any:
        sts = self.as_user(create_user(self, unique("user")), "sts")
        return self.connect(service, sts.assume_role(RoleArn=f"{IAM}:role/{name}", RoleSessionName="me")["Credentials"])

    def request(self, method: str, path: str, body: Json | None = None) -> Any:
        token = credentials.read_token(credentials.bootstrap(self.system.data_dir))
        headers = {"Authorization": f"Bearer {token}"}
        response = httpx.request(method, self.system.url + path, json=body, headers=headers, trust_env=False)
        return response.raise_for_status().json()

    def open_pull_request(self, author: Any = None, pusher: Any = None, repository: str = "") -> Json:
        """The id and revision of a pull request into a branch that needs one approval."""
        repository = repository or unique("repository")
        base = self.commit(repository, {unique("file"): "1"})
        branch = {"repositoryName": repository, "branchName": "topic"}
        self.git.create_branch(**branch, commitId=base)
        (pusher or self.git).put_file(**branch, parentCommitId=base, filePath="b", fileContent=b"2")
        self.request("PUT", f"/git/{repository}/protections", {"pattern": "refs/heads/main", "approvals": 1})
        target = {"repositoryName": repository, "sourceReference": "topic"}
        pull = (author or self.git).create_pull_request(title="t", targets=[target])["pullRequest"]
        return {"pullRequestId": pull["pullRequestId"], "revisionId": pull["revisionId"]}

    def run_pipeline(self, repository: str, role: str = "") -> Json:
        """Commits a `pipeline.yaml`. Returns the summary of its execution, once that exists."""
        text = f"# {unique('change')}\n" + (f"role: {role}\n" if role else "") + PIPELINE_FILE
        commit = self.commit(repository, {"pipeline.yaml": text})

        def find() -> Json:
            summaries = attempt(lambda: self.executions(repository)) or []
            return next((summary for summary in summaries if commit in str(summary.get("sourceRevisions"))), {})

        return eventually_sync(find, f"{commit} has started the pipeline {repository}")


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    with running_cloud(Cloud, tmp_path_factory.mktemp("cloud") / "data", pipeline_capability, kms) as running:
        yield running


def attempt(call: Callable[[], Any]) -> Any:
    """The response of a call; None if it is rejected."""
    with contextlib.suppress(ClientError):
        return call()
    return None


def local_arn(service: str, resource: str) -> str:
    return f"arn:aws:{service}:{account.REGION}:{account.ACCOUNT}:{resource}"


def trust(*statements: Json) -> str:
    return policy(*({"Action": "sts:AssumeRole", **statement} for statement in statements))


def create_role(cloud: Cloud, *statements: Json, name: str = "") -> str:
    name = name or unique("role")
    cloud.iam.create_role(RoleName=name, AssumeRolePolicyDocument=trust(*statements or [{"Principal": ROOT}]))
    return name


def create_user(cloud: Cloud, name: str) -> str:
    cloud.iam.create_user(UserName=name)
    allowed = policy({"Action": ["codecommit:*", "sts:AssumeRole"], "Resource": "*"})
    cloud.iam.put_user_policy(UserName=name, PolicyName="own", PolicyDocument=allowed)
    return name


def delete_user(cloud: Cloud, name: str) -> None:
    for key in cloud.iam.list_access_keys(UserName=name)["AccessKeyMetadata"]:
        cloud.iam.delete_access_key(UserName=name, AccessKeyId=key["AccessKeyId"])
    for group in cloud.iam.list_groups_for_user(UserName=name)["Groups"]:
        cloud.iam.remove_user_from_group(UserName=name, GroupName=group["GroupName"])
    cloud.iam.delete_user_policy(UserName=name, PolicyName="own")
    cloud.iam.delete_user(UserName=name)


def delete_group(cloud: Cloud, name: str) -> None:
    for user in cloud.iam.get_group(GroupName=name)["Users"]:
        cloud.iam.remove_user_from_group(UserName=user["UserName"], GroupName=name)
    cloud.iam.delete_group(GroupName=name)


def delete_policy(cloud: Cloud, name: str) -> None:
    arn = f"{IAM}:policy/{name}"
    for user in cloud.iam.list_entities_for_policy(PolicyArn=arn)["PolicyUsers"]:
        cloud.iam.detach_user_policy(UserName=user["UserName"], PolicyArn=arn)
    cloud.iam.delete_policy(PolicyArn=arn)


def delete_template(cloud: Cloud, name: str) -> None:
    template = {"approvalRuleTemplateName": name}
    for repository in cloud.git.list_repositories_for_approval_rule_template(**template)["repositoryNames"]:
        cloud.git.disassociate_approval_rule_template_from_repository(**template, repositoryName=repository)
    cloud.git.delete_approval_rule_template(**template)


def create_pipeline(cloud: Cloud, name: str, **fields: Any) -> None:
    source = action("source", "Source/CodeCommit", outputs="code", RepositoryName="none", BranchName="main")
    cloud.create_pipeline(stage(source), stage(action("deploy")), name=name, **fields)


def put_webhook(cloud: Cloud, name: str, pipeline: str = "none") -> str:
    target = {"targetPipeline": pipeline, "targetAction": "source", "filters": [{"jsonPath": "$.a"}]}
    definition = {"name": name, **target, "authentication": "UNAUTHENTICATED", "authenticationConfiguration": {}}
    return str(cloud.pipelines.put_webhook(webhook=definition)["webhook"]["url"])


def create_action_type(cloud: Cloud, name: str) -> None:
    counts = {"minimumCount": 0, "maximumCount": 1}
    details = {"inputArtifactDetails": counts, "outputArtifactDetails": counts}
    cloud.pipelines.create_custom_action_type(category="Test", provider=name, version="1", **details)


def in_application(name: str, member: str = "deploymentGroupName") -> Json:
    return {"applicationName": APPLICATION, member: name}


class Kind(NamedTuple):
    """How to manage one kind of resource by name."""

    create: Callable[[Cloud, str], object]
    delete: Callable[[Cloud, str], object]
    rename: Callable[[Cloud, str, str], object] | None = None
    arns: Callable[[str], list[str]] = lambda _: []
    """The names in policies that a rename changes."""


KINDS = {
    "CreateUser": Kind(
        create_user,
        delete_user,
        lambda cloud, old, new: cloud.iam.update_user(UserName=old, NewUserName=new),
        lambda name: [f"{IAM}:user/{name}"],
    ),
    "CreateGroup": Kind(
        lambda cloud, name: cloud.iam.create_group(GroupName=name),
        delete_group,
        lambda cloud, old, new: cloud.iam.update_group(GroupName=old, NewGroupName=new),
        lambda name: [f"{IAM}:group/{name}"],
    ),
    "CreateRole": Kind(
        lambda cloud, name: create_role(cloud, name=name), lambda cloud, name: cloud.iam.delete_role(RoleName=name)
    ),
    "CreatePolicy": Kind(
        lambda cloud, name: cloud.iam.create_policy(
            PolicyName=name, PolicyDocument=policy({"Action": "kms:ListKeys", "Resource": "*"})
        ),
        delete_policy,
    ),
    "CreateInstanceProfile": Kind(
        lambda cloud, name: cloud.iam.create_instance_profile(InstanceProfileName=name),
        lambda cloud, name: cloud.iam.delete_instance_profile(InstanceProfileName=name),
    ),
    "CreateOpenIDConnectProvider": Kind(
        lambda cloud, name: cloud.iam.create_open_id_connect_provider(Url=f"https://{name}.test"),
        lambda cloud, name: cloud.iam.delete_open_id_connect_provider(
            OpenIDConnectProviderArn=f"{IAM}:oidc-provider/{name}.test"
        ),
    ),
    "CreateAlias": Kind(
        lambda cloud, name: cloud.kms.create_alias(
            AliasName=f"alias/{name}", TargetKeyId=cloud.kms.create_key()["KeyMetadata"]["KeyId"]
        ),
        lambda cloud, name: cloud.kms.delete_alias(AliasName=f"alias/{name}"),
    ),
    "CreateRepository": Kind(
        lambda cloud, name: cloud.git.create_repository(repositoryName=name),
        lambda cloud, name: cloud.git.delete_repository(repositoryName=name),
        lambda cloud, old, new: cloud.git.update_repository_name(oldName=old, newName=new),
        lambda name: [
            local_arn("codecommit", name),
            local_arn("codepipeline", name),
            local_arn("codepipeline", f"{name}/deploy/*"),
        ],
    ),
    "CreateApprovalRuleTemplate": Kind(
        lambda cloud, name: cloud.git.create_approval_rule_template(
            approvalRuleTemplateName=name, approvalRuleTemplateContent=RULE
        ),
        delete_template,
        lambda cloud, old, new: cloud.git.update_approval_rule_template_name(
            oldApprovalRuleTemplateName=old, newApprovalRuleTemplateName=new
        ),
    ),
    "CreatePipeline": Kind(create_pipeline, lambda cloud, name: cloud.pipelines.delete_pipeline(name=name)),
    "PutWebhook": Kind(put_webhook, lambda cloud, name: cloud.pipelines.delete_webhook(name=name)),
    "CreateCustomActionType": Kind(
        create_action_type,
        lambda cloud, name: cloud.pipelines.delete_custom_action_type(category="Test", provider=name, version="1"),
    ),
    "CreateApplication": Kind(
        lambda cloud, name: (
            cloud.api.create_application(applicationName=name),
            cloud.api.create_deployment_group(applicationName=name, deploymentGroupName="g", serviceRoleArn=cloud.role),
        ),
        lambda cloud, name: cloud.api.delete_application(applicationName=name),
        lambda cloud, old, new: cloud.api.update_application(applicationName=old, newApplicationName=new),
        lambda name: [
            local_arn("codedeploy", f"application:{name}"),
            local_arn("codedeploy", f"deploymentgroup:{name}/g"),
        ],
    ),
    "CreateDeploymentGroup": Kind(
        lambda cloud, name: cloud.api.create_deployment_group(**in_application(name), serviceRoleArn=cloud.role),
        lambda cloud, name: cloud.api.delete_deployment_group(**in_application(name)),
        lambda cloud, old, new: cloud.api.update_deployment_group(
            **in_application(old, "currentDeploymentGroupName"), newDeploymentGroupName=new
        ),
        lambda name: [local_arn("codedeploy", f"deploymentgroup:{APPLICATION}/{name}")],
    ),
    "RegisterOnPremisesInstance": Kind(
        lambda cloud, name: cloud.api.register_on_premises_instance(instanceName=name, iamUserArn=f"{IAM}:user/{name}"),
        lambda cloud, name: cloud.api.deregister_on_premises_instance(instanceName=name),
    ),
    "PutMetricAlarm": Kind(
        lambda cloud, name: cloud.cloudwatch.put_metric_alarm(
            AlarmName=name, EvaluationPeriods=1, ComparisonOperator="GreaterThanThreshold"
        ),
        lambda cloud, name: cloud.cloudwatch.delete_alarms(AlarmNames=[name]),
    ),
}
"""By the operation that creates the resource."""
WITHOUT_ROW = {
    "Sixfold chooses its id, and it has no name": """CreateAccessKey UploadSSHPublicKey CreatePolicyVersion CreateKey
        ReplicateKey CreateGrant CreateCommit CreateUnreferencedMergeCommit CreatePullRequest CreateDeployment
        CreateEventSourceMapping""",
    "it is part of another resource": """PutUserPolicy PutGroupPolicy PutRolePolicy PutUserPermissionsBoundary
        PutRolePermissionsBoundary PutKeyPolicy CreateBranch PutFile PutCommentReaction CreatePullRequestApprovalRule
        PutRepositoryTriggers RegisterApplicationRevision PutPipelineRetention PutFunctionConcurrency""",
    "test_lambda_api.py deletes and re-creates a function": "CreateFunction",
    "test_connections.py deletes and re-creates its mirror": "PutConnection",
    "it is a setting that others choose by name": """CreateDeploymentConfig CreateFleet CreateLoadBalancer
        PutGitHubAccountToken""",
    "it is a command's form of a kind above": "PutDeploymentGroup RegisterAgent PutAlarmQuery",
    "it creates no resource": """PutActionRevision PutApprovalResult PutJobFailureResult PutJobSuccessResult
        PutThirdPartyJobFailureResult PutThirdPartyJobSuccessResult PutLifecycleEventHookExecutionStatus
        RegisterWebhookWithThirdParty CreateCustomKeyStore""",
}
"""The other operations that may create something, by the reason why they need no row."""
REFERENCES: dict[str, tuple[Kind, Callable[[Cloud, str], Probe]]] = {}


def reference(kind: str) -> Callable[[Callable[[Cloud, str], Probe]], None]:
    def register(store: Callable[[Cloud, str], Probe]) -> None:
        REFERENCES[store.__name__] = KINDS[kind], store

    return register


@reference("CreateUser")
def author(cloud: Cloud, name: str) -> Probe:
    pull = cloud.open_pull_request(author=cloud.as_user(name))
    return lambda user: (
        not attempt(lambda: cloud.as_user(user).update_pull_request_approval_state(**pull, approvalState="REVOKE"))
    )


@reference("CreateUser")
def last_pusher(cloud: Cloud, name: str) -> Probe:
    repository = unique("repository")
    pull = cloud.open_pull_request(pusher=cloud.as_user(name), repository=repository)

    def is_not_counted(user: str) -> bool:
        cloud.as_user(user).update_pull_request_approval_state(**pull, approvalState="APPROVE")
        [approvals] = cloud.request("GET", f"/git/{repository}/pulls/{pull['pullRequestId']}/checks")
        return bool(approvals["state"] == "missing")

    return is_not_counted


@reference("CreateUser")
def approval(cloud: Cloud, name: str) -> Probe:
    pull = cloud.open_pull_request()

    def has_approved_before(user: str) -> bool:
        cloud.as_user(user).update_pull_request_approval_state(**pull, approvalState="APPROVE")
        return len(cloud.git.get_pull_request_approval_states(**pull)["approvals"]) == 1

    has_approved_before(name)
    return has_approved_before


def post_comment(cloud: Cloud, user: str) -> str:
    repository = unique("repository")
    commit = {"repositoryName": repository, "afterCommitId": cloud.commit(repository, {"a": "1"})}
    return str(cloud.as_user(user).post_comment_for_compared_commit(**commit, content="a")["comment"]["commentId"])


@reference("CreateUser")
def comment(cloud: Cloud, name: str) -> Probe:
    comment_id = post_comment(cloud, name)
    return lambda user: attempt(lambda: cloud.as_user(user).update_comment(commentId=comment_id, content="b"))


@reference("CreateUser")
def reaction(cloud: Cloud, name: str) -> Probe:
    comment_id = post_comment(cloud, name)
    cloud.as_user(name).put_comment_reaction(commentId=comment_id, reactionValue=":heart:")
    return lambda user: cloud.as_user(user).get_comment(commentId=comment_id)["comment"]["callerReactions"]


@reference("CreateUser")
def access_key(cloud: Cloud, name: str) -> Probe:
    sts = cloud.as_user(name, "sts")
    return lambda user: attempt(lambda: sts.get_caller_identity()["Arn"]) == f"{IAM}:user/{user}"


@reference("CreateUser")
def ssh_key(cloud: Cloud, name: str) -> Probe:
    public_key = ed25519.Ed25519PrivateKey.generate().public_key()
    body = public_key.public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH).decode()
    cloud.iam.upload_ssh_public_key(UserName=name, SSHPublicKeyBody=body)
    return lambda user: cloud.iam.list_ssh_public_keys(UserName=user)["SSHPublicKeys"]


@reference("CreateUser")
def membership(cloud: Cloud, name: str) -> Probe:
    group = cloud.iam.create_group(GroupName=unique("group"))["Group"]["GroupName"]
    cloud.iam.add_user_to_group(GroupName=group, UserName=name)
    return lambda user: cloud.iam.list_groups_for_user(UserName=user)["Groups"]


def may_assume(cloud: Cloud, user: str, role: str) -> Any:
    return attempt(lambda: cloud.as_user(user, "sts").assume_role(RoleArn=f"{IAM}:role/{role}", RoleSessionName="me"))


@reference("CreateUser")
def allow_in_trust_policy(cloud: Cloud, name: str) -> Probe:
    role = create_role(cloud, {"Principal": {"AWS": f"{IAM}:user/{name}"}})
    return lambda user: may_assume(cloud, user, role)


@reference("CreateUser")
def deny_in_trust_policy(cloud: Cloud, name: str) -> Probe:
    role = create_role(cloud, {"Principal": ROOT}, {"Effect": "Deny", "Principal": {"AWS": f"{IAM}:user/{name}"}})
    return lambda user: not may_assume(cloud, user, role)


def create_key(cloud: Cloud, *statements: Json) -> Json:
    """The parameters of Encrypt for a new key."""
    text = policy(*({"Action": "kms:*", "Resource": "*", **extra} for extra in ({"Principal": ROOT}, *statements)))
    return {"KeyId": cloud.kms.create_key(Policy=text)["KeyMetadata"]["KeyId"], "Plaintext": b"a"}


@reference("CreateUser")
def deny_in_key_policy(cloud: Cloud, name: str) -> Probe:
    everyone = {"Principal": {"AWS": "*"}}
    parameters = create_key(cloud, everyone, {"Effect": "Deny", "Principal": {"AWS": f"{IAM}:user/{name}"}})
    return lambda user: not attempt(lambda: cloud.as_user(user, "kms").encrypt(**parameters))


@reference("CreateUser")
def grant_to_user(cloud: Cloud, name: str) -> Probe:
    parameters = create_key(cloud)
    cloud.kms.create_grant(KeyId=parameters["KeyId"], GranteePrincipal=f"{IAM}:user/{name}", Operations=["Encrypt"])
    return lambda user: attempt(lambda: cloud.as_user(user, "kms").encrypt(**parameters))


@reference("CreateGroup")
def members(cloud: Cloud, name: str) -> Probe:
    cloud.iam.add_user_to_group(GroupName=name, UserName=create_user(cloud, unique("user")))
    return lambda group: cloud.iam.get_group(GroupName=group)["Users"]


@reference("CreateRole")
def allow_in_key_policy(cloud: Cloud, name: str) -> Probe:
    parameters = create_key(cloud, {"Principal": {"AWS": f"{IAM}:role/{name}"}})
    return lambda role: attempt(lambda: cloud.as_role(role, "kms").encrypt(**parameters))


@reference("CreateRole")
def role_in_trust_policy(cloud: Cloud, name: str) -> Probe:
    other = f"{IAM}:role/{create_role(cloud, {'Principal': {'AWS': f'{IAM}:role/{name}'}})}"
    return lambda role: attempt(lambda: cloud.as_role(role, "sts").assume_role(RoleArn=other, RoleSessionName="me"))


@reference("CreatePolicy")
def attachment(cloud: Cloud, name: str) -> Probe:
    user = create_user(cloud, unique("user"))
    cloud.iam.attach_user_policy(UserName=user, PolicyArn=f"{IAM}:policy/{name}")
    return lambda _: cloud.iam.list_attached_user_policies(UserName=user)["AttachedPolicies"]


@reference("CreateInstanceProfile")
def profile_tags(cloud: Cloud, name: str) -> Probe:
    cloud.iam.tag_instance_profile(InstanceProfileName=name, Tags=IAM_TAGS)
    return lambda profile: cloud.iam.list_instance_profile_tags(InstanceProfileName=profile)["Tags"]


@reference("CreateOpenIDConnectProvider")
def audience(cloud: Cloud, name: str) -> Probe:
    provider = {"OpenIDConnectProviderArn": f"{IAM}:oidc-provider/{name}.test"}
    cloud.iam.add_client_id_to_open_id_connect_provider(**provider, ClientID="a")
    return lambda _: cloud.iam.get_open_id_connect_provider(**provider)["ClientIDList"]


@reference("CreateAlias")
def ciphertext(cloud: Cloud, name: str) -> Probe:
    blob = cloud.kms.encrypt(KeyId=f"alias/{name}", Plaintext=b"a")["CiphertextBlob"]
    return lambda alias: attempt(lambda: cloud.kms.decrypt(KeyId=f"alias/{alias}", CiphertextBlob=blob))


@reference("CreateRepository")
def protection_and_pull_request(cloud: Cloud, name: str) -> Probe:
    cloud.open_pull_request(repository=name)

    def probe(repository: str) -> bool:
        has_pulls = bool(cloud.git.list_pull_requests(repositoryName=repository)["pullRequestIds"])
        assert has_pulls == bool(cloud.request("GET", f"/git/{repository}/protections"))
        return has_pulls

    return probe


@reference("CreateRepository")
def commit_status(cloud: Cloud, name: str) -> Probe:
    def store_commit(repository: str) -> str:
        """Stores the same commit in any repository."""
        path = cloud.system.data_dir / "git" / f"{repository}.git"
        text = "tree 4b825dc642cb6eb9a060e54bf8d69288fbee4904\nauthor a <a> 1 +0000\ncommitter a <a> 1 +0000\n\na\n"
        commit = Commit.from_string(text.encode())
        with Repo(str(path)) as repo:
            repo.object_store.add_object(commit)
        return commit.id.decode()

    cloud.request("POST", f"/git/{name}/statuses/{store_commit(name)}", {"state": "success"})
    return lambda repository: cloud.request("GET", f"/git/{repository}/commits/{store_commit(repository)}/statuses")


@reference("CreateRepository")
def repository_trigger(cloud: Cloud, name: str) -> Probe:
    trigger = {"name": "t", "destinationArn": local_arn("sns", "pushes"), "events": ["all"]}
    cloud.git.put_repository_triggers(repositoryName=name, triggers=[trigger])
    return lambda repository: cloud.git.get_repository_triggers(repositoryName=repository)["triggers"]


@reference("CreateRepository")
def pipeline_history(cloud: Cloud, name: str) -> Probe:
    first = cloud.run_pipeline(name)["pipelineExecutionId"]
    return lambda repository: cloud.run_pipeline(repository) and first in str(cloud.executions(repository))


def pause(cloud: Cloud, name: str) -> Probe:
    cloud.pipelines.disable_stage_transition(
        pipelineName=name, stageName="deploy", transitionType="Inbound", reason="r"
    )

    def is_paused(pipeline: str) -> bool:
        state = cloud.pipelines.get_pipeline_state(name=pipeline)["stageStates"][-1]
        return not state["inboundTransitionState"]["enabled"]

    return is_paused


def tag_in_pipelines(cloud: Cloud, prefix: str, name: str, suffix: str = "") -> Probe:
    cloud.pipelines.tag_resource(resourceArn=local_arn("codepipeline", prefix + name + suffix), tags=TAGS)
    return lambda other: cloud.pipelines.list_tags_for_resource(
        resourceArn=local_arn("codepipeline", prefix + other + suffix)
    )["tags"]


@reference("CreateRepository")
def paused_stage(cloud: Cloud, name: str) -> Probe:
    cloud.run_pipeline(name)
    is_paused = pause(cloud, name)
    return lambda repository: cloud.run_pipeline(repository) and is_paused(repository)


@reference("CreateRepository")
def tags_of_its_pipeline(cloud: Cloud, name: str) -> Probe:
    cloud.run_pipeline(name)
    has_tags = tag_in_pipelines(cloud, "", name)
    return lambda repository: cloud.run_pipeline(repository) and has_tags(repository)


@reference("CreateRepository")
def webhook_of_its_pipeline(cloud: Cloud, name: str) -> Probe:
    cloud.run_pipeline(name)
    url = put_webhook(cloud, unique("webhook"), name)

    def is_started(repository: str) -> bool:
        cloud.run_pipeline(repository)
        execution = httpx.post(url, json={"a": 1}, trust_env=False).json().get("pipelineExecutionId", "no execution")
        return execution in str(cloud.executions(repository))

    return is_started


def create_pipeline_role(cloud: Cloud, name: str) -> str:
    """A role as `sixfold iam roles create --for-pipeline` makes it. It has no permissions."""
    condition = {"ArnLike": {"aws:SourceArn": f"arn:aws:codepipeline:*:*:{name}"}}
    return create_role(cloud, {"Principal": {"Service": "codepipeline.amazonaws.com"}, "Condition": condition})


def has_role(cloud: Cloud, repository: str, role: str) -> bool:
    cloud.run_pipeline(repository, role)
    cloud.wait_for_end(repository)
    return f"the policies of role {role} do not allow" in str(cloud.runs(repository)["deploy"])


@reference("CreateRepository")
def pipeline_role(cloud: Cloud, name: str) -> Probe:
    role = create_pipeline_role(cloud, name)
    return lambda repository: has_role(cloud, repository, role)


@reference("CreateRepository")
def pipeline_role_after_an_update(cloud: Cloud, name: str) -> Probe:
    role = create_pipeline_role(cloud, name)

    def probe(repository: str) -> bool:
        document = cloud.iam.get_role(RoleName=role)["Role"]["AssumeRolePolicyDocument"]
        cloud.iam.update_assume_role_policy(RoleName=role, PolicyDocument=json.dumps(document))
        return has_role(cloud, repository, role)

    return probe


@reference("CreateApprovalRuleTemplate")
def association(cloud: Cloud, name: str) -> Probe:
    repository = {"repositoryName": unique("repository")}
    cloud.git.create_repository(**repository)
    cloud.git.associate_approval_rule_template_with_repository(**repository, approvalRuleTemplateName=name)
    list_templates = cloud.git.list_associated_approval_rule_templates_for_repository
    return lambda template: template in list_templates(**repository)["approvalRuleTemplateNames"]


@reference("CreatePipeline")
def executions(cloud: Cloud, name: str) -> Probe:
    first = cloud.executions(name)[0]["pipelineExecutionId"]
    return lambda pipeline: first in str(cloud.executions(pipeline))


reference("CreatePipeline")(pause)


@reference("CreatePipeline")
def pipeline_tags(cloud: Cloud, name: str) -> Probe:
    return tag_in_pipelines(cloud, "", name)


@reference("PutWebhook")
def webhook_url(cloud: Cloud, name: str) -> Probe:
    url = put_webhook(cloud, name)
    return lambda webhook: put_webhook(cloud, webhook) == url


@reference("CreateCustomActionType")
def action_type_tags(cloud: Cloud, name: str) -> Probe:
    return tag_in_pipelines(cloud, "actiontype:Custom/Test/", name, "/1")


@reference("CreateApplication")
def revision(cloud: Cloud, name: str) -> Probe:
    cloud.api.register_application_revision(applicationName=name, revision=SAMPLE)
    return lambda application: cloud.api.list_application_revisions(applicationName=application)["revisions"]


@reference("CreateDeploymentGroup")
def deployments(cloud: Cloud, name: str) -> Probe:
    cloud.deploy(in_application(name), {"appspec.yml": "version: 0.0\nos: linux\n"})
    return lambda group: cloud.api.list_deployments(**in_application(group))["deployments"]


@reference("RegisterOnPremisesInstance")
def instance_tags(cloud: Cloud, name: str) -> Probe:
    cloud.api.add_tags_to_on_premises_instances(instanceNames=[name], tags=IAM_TAGS)
    return lambda instance: cloud.api.get_on_premises_instance(instanceName=instance)["instanceInfo"]["tags"]


@reference("RegisterOnPremisesInstance")
def artifact_of_a_command(cloud: Cloud, name: str) -> Probe:
    async def call(instance: str, path: str, report: Json | None = None) -> int:
        async with cloud.system.client(instance, name) as agent:
            return (await (agent.post(path, json=[report]) if report else agent.get(path))).status_code

    cloud.loop.call(call, name, f"/deploy/agents/{name}/commands")
    group = in_application(unique("group"))
    cloud.api.create_deployment_group(**group, serviceRoleArn=cloud.role, autoScalingGroups=[name])
    deployment_id = cloud.create(group, {"appspec.yml": "version: 0.0\nos: linux\n"})
    command = json.loads(cloud.loop.call(cloud.system.wait_for_command, deployment_id).payload)
    report = {member: command[member] for member in ("group_id", "deployment_id", "command_id")}
    cloud.loop.call(call, name, f"/deploy/agents/{name}/reports", {**report, "status": "Failed"})
    cloud.wait_for_status(deployment_id, "Failed")
    return lambda instance: cloud.loop.call(call, instance, f"/deploy/artifacts/{command['artifact']}") == 200


@reference("PutMetricAlarm")
def alarm_state(cloud: Cloud, name: str) -> Probe:
    cloud.cloudwatch.set_alarm_state(AlarmName=name, StateValue="ALARM", StateReason="r")
    describe = cloud.cloudwatch.describe_alarms
    return lambda alarm: describe(AlarmNames=[alarm])["MetricAlarms"][0]["StateValue"] == "ALARM"


def store(cloud: Cloud, case: str) -> tuple[Kind, str, Probe]:
    kind, store_reference = REFERENCES[case]
    name = unique("old")
    kind.create(cloud, name)
    probe = store_reference(cloud, name)
    assert probe(name), "the probe does not find the reference"
    return kind, name, probe


@pytest.mark.slow
@pytest.mark.parametrize("case", [case for case, (kind, _) in REFERENCES.items() if kind.rename])
def test_a_reference_follows_a_rename(cloud: Cloud, case: str) -> None:
    kind, old, probe = store(cloud, case)
    new = unique("new")
    assert kind.rename is not None
    kind.rename(cloud, old, new)
    kind.create(cloud, old)
    assert {"renamed": bool(probe(new)), "successor": bool(probe(old))} == {"renamed": True, "successor": False}


@pytest.mark.slow
@pytest.mark.parametrize("case", REFERENCES)
def test_a_new_resource_inherits_nothing_from_a_deleted_one(cloud: Cloud, case: str) -> None:
    kind, name, probe = store(cloud, case)
    kind.delete(cloud, name)
    kind.create(cloud, name)
    assert not probe(name)


def list_denies(operation: str, name: str) -> list[Json]:
    """Each form of a Deny that applies to a resource because of its name."""
    denies: list[Json] = [{"Resource": arn} for arn in KINDS[operation].arns(name)]
    if operation == "CreateUser":
        conditions = {"aws:username": name, "aws:PrincipalArn": f"{IAM}:user/{name}"}
        denies += [{"Resource": "*", "Condition": {"StringEquals": {key: text}}} for key, text in conditions.items()]
    return [{"Effect": "Deny", "Action": "*", **deny} for deny in denies]


@pytest.mark.parametrize(
    ("operation", "index"),
    [(operation, index) for operation in KINDS for index in range(len(list_denies(operation, "")))],
)
def test_a_rename_does_not_end_a_deny(cloud: Cloud, operation: str, index: int) -> None:
    kind = KINDS[operation]
    old = unique("old")
    new = unique("new")
    assert kind.rename is not None
    kind.create(cloud, old)
    denied_user = old if operation == "CreateUser" else create_user(cloud, unique("user"))
    denies = [list_denies(operation, name)[index] for name in (old, new)]
    cloud.iam.put_user_policy(UserName=denied_user, PolicyName="deny", PolicyDocument=policy(denies[0]))
    with pytest.raises(ClientError, match="would end a Deny"):
        kind.rename(cloud, old, new)
    cloud.iam.put_user_policy(UserName=denied_user, PolicyName="deny", PolicyDocument=policy(*denies))
    kind.rename(cloud, old, new)


@pytest.mark.parametrize(
    "part",
    [
        {"NotResource": "arn:aws:codecommit:*:*:${aws:username}*"},
        {"Resource": "arn:aws:codecommit:*:*:${aws:username}-${aws:RequestTag/stage}"},
        {"Resource": "*", "Condition": {"StringNotEquals": {"aws:ResourceTag/owner": "${aws:username}"}}},
    ],
)
def test_a_rename_does_not_change_a_variable_of_a_deny(cloud: Cloud, part: Json) -> None:
    old = create_user(cloud, unique("old"))
    new = unique("new")
    text = policy({"Effect": "Deny", "Action": "codecommit:GitPull", **part})
    own_user = policy({"Effect": "Deny", "Action": "iam:*", "NotResource": f"{IAM}:user/${{aws:username}}"})
    cloud.iam.put_user_policy(UserName=old, PolicyName="deny", PolicyDocument=text)
    cloud.iam.put_user_policy(UserName=old, PolicyName="own", PolicyDocument=own_user)
    with pytest.raises(ClientError, match=r"would end a Deny.*add a copy"):
        cloud.iam.update_user(UserName=old, NewUserName=new)
    cloud.iam.put_user_policy(UserName=old, PolicyName="copy", PolicyDocument=text.replace("${aws:username}", old))
    cloud.iam.update_user(UserName=old, NewUserName=new)


@pytest.mark.parametrize("index", [-2, -1], ids=["username", "PrincipalArn"])
@pytest.mark.parametrize("principal", ["*", f"{IAM}:root", f"{IAM}:user/{{}}"])
def test_a_rename_does_not_end_a_deny_in_a_key_policy(cloud: Cloud, principal: str, index: int) -> None:
    first = create_user(cloud, unique("first"))
    old = unique("old")
    new = unique("new")

    def build_policy(principal_name: str, *denied_names: str) -> str:
        denied = {"Principal": {"AWS": principal.format(principal_name)}}
        denies = [list_denies("CreateUser", name)[index] | denied for name in denied_names]
        return policy({"Principal": ROOT, "Action": "kms:*", "Resource": "*"}, *denies)

    key_id = cloud.kms.create_key(Policy=build_policy(first, old))["KeyMetadata"]["KeyId"]
    cloud.iam.update_user(UserName=first, NewUserName=old)  # the Deny begins to apply
    with pytest.raises(ClientError, match=f"would end a Deny in a policy of key {key_id}"):
        cloud.iam.update_user(UserName=old, NewUserName=new)
    cloud.kms.put_key_policy(KeyId=key_id, Policy=build_policy(old, old, new))
    cloud.iam.update_user(UserName=old, NewUserName=new)


@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_repository_does_not_get_the_role_of_a_pipeline_of_the_api(cloud: Cloud, *, is_renamed: bool) -> None:
    name = unique("old")
    new = unique("new")
    role = create_pipeline_role(cloud, name)
    create_pipeline(cloud, name, roleArn=f"{IAM}:role/{role}")
    cloud.git.create_repository(repositoryName=name)
    if is_renamed:
        cloud.git.update_repository_name(oldName=name, newName=new)
        assert not has_role(cloud, new, role)
    cloud.pipelines.delete_pipeline(name=name)
    assert not has_role(cloud, new if is_renamed else name, role)


@pytest.mark.slow
def test_commands_that_free_a_name_keep_denies_and_roles(cloud: Cloud) -> None:
    """A command reads policies in its own process."""
    sixfold = Sixfold(cloud.system.data_dir)
    denied = unique("a")
    renamed = unique("b")
    deleted = unique("c")
    roles = {name: create_pipeline_role(cloud, name) for name in (renamed, deleted)}
    for name in (denied, renamed, deleted):
        cloud.git.create_repository(repositoryName=name)
    deny = policy(list_denies("CreateRepository", denied)[0])
    cloud.iam.put_user_policy(UserName=create_user(cloud, unique("user")), PolicyName="deny", PolicyDocument=deny)
    assert "would end a Deny" in sixfold.spawn("git", "rename", denied, unique("new")).stderr
    assert sixfold.spawn("git", "rename", renamed, unique("new")).returncode == 0
    assert sixfold.spawn("git", "delete", deleted).returncode == 0
    assert not any(has_role(cloud, name, role) for name, role in roles.items())


def list_operations() -> set[str]:
    """The operations of all APIs, and those that only commands call."""
    names: set[str] = set()
    for module_info in pkgutil.walk_packages(sixfold_functions.__path__, "sixfold_functions."):
        if re.search(r"\.(api|operations|sts)\.", module_info.name):
            members_by_name = vars(importlib.import_module(module_info.name))
            names.update(members_by_name.get("OPERATIONS", ()))
            names.update(member.name for member in members_by_name.values() if isinstance(member, LocalOperation))
    return names


def test_every_kind_of_resource_has_a_row_and_a_reference() -> None:
    creating = {name for name in list_operations() if re.match("Create|Put|Register|Upload|Replicate", name)}
    assert creating - set(" ".join(WITHOUT_ROW.values()).split()) == set(KINDS)
    assert {kind for kind, _ in REFERENCES.values()} == set(KINDS.values())
