"""A system with pipelines for AWS's clients, and parts of declarations."""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Any

from tests.cloud.clients.cases import REGION
from tests.cloud.deploy import cloud as deployments
from tests.cloud.deploy.cloud import Json, policy, unique
from tests.support.waiting import eventually_sync


def parse_type_id(text: str) -> Json:
    """The id of `CATEGORY/PROVIDER` or `CATEGORY/PROVIDER/OWNER`."""
    category, provider, owner = f"{text}/AWS".split("/")[:3]
    return {"category": category, "provider": provider, "owner": owner, "version": "1"}


def action(name: str, kind: str = "Approval/Manual", inputs: str = "", outputs: str = "", **fields: Any) -> Json:
    """An action, or a rule if the category is `Rule`. Capitalized arguments are its configuration."""
    artifacts = {"inputArtifacts": inputs, "outputArtifacts": outputs}
    return {
        "name": name,
        "ruleTypeId" if kind.startswith("Rule/") else "actionTypeId": parse_type_id(kind),
        "configuration": {key: value for key, value in fields.items() if key[0].isupper()},
        **{
            key: [{"name": artifact_name} for artifact_name in names.split()]
            for key, names in artifacts.items()
            if names
        },
        **{key: value for key, value in fields.items() if key[0].islower()},
    }


def stage(*actions: Json, **fields: Any) -> Json:
    """A stage with the name of its first action."""
    return {"name": actions[0]["name"], "actions": list(actions), **fields}


def condition(result: str, *rules: Json) -> Json:
    return {"conditions": [{"result": result, "rules": list(rules)}]}


@dataclasses.dataclass
class Cloud(deployments.Cloud):
    """`pipelines` is the operator's client. The role `allowed` may do everything, and `powerless` nothing."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.pipelines, self.git = (
            self.account.client(service, "", REGION) for service in ("codepipeline", "codecommit")
        )
        self.allowed, self.powerless = (self.new_role({"Service": "codepipeline.amazonaws.com"}) for _ in range(2))
        everything = policy({"Action": "*", "Resource": "*"})
        self.iam.put_role_policy(RoleName=self.allowed.split("/")[1], PolicyName="p", PolicyDocument=everything)

    def create_action_type(self, category: str = "Source", **fields: Any) -> str:
        """A new custom action type, as `parse_type_id` takes it."""
        counts = {"minimumCount": 0, "maximumCount": 2}
        provider = unique("worker")
        details = {"inputArtifactDetails": counts, "outputArtifactDetails": counts}
        self.pipelines.create_custom_action_type(category=category, provider=provider, version="1", **details, **fields)
        return f"{category}/{provider}/Custom"

    def build_declaration(self, *stages: Json, **fields: Any) -> Json:
        return {"name": unique("pipeline"), "roleArn": self.allowed, "stages": list(stages), **fields}

    def create_pipeline(self, *stages: Json, **fields: Any) -> str:
        """The name of a new pipeline."""
        return str(
            self.pipelines.create_pipeline(pipeline=self.build_declaration(*stages, **fields))["pipeline"]["name"]
        )

    def take_job(self, kind: str, **fields: Any) -> Json:
        """The next job of a type, acknowledged."""
        job: Json = self.pipelines.poll_for_jobs(actionTypeId=parse_type_id(kind), **fields)["jobs"][0]
        self.pipelines.acknowledge_job(jobId=job["id"], nonce=job["nonce"])
        return job

    def executions(self, name: str) -> list[Json]:
        return list(self.pipelines.list_pipeline_executions(pipelineName=name)["pipelineExecutionSummaries"])

    def wait_for_end(self, name: str, count: int = 1) -> Json:
        """The newest execution, once there are `count` and it has ended."""

        def read_if_ended() -> Json:
            summaries = self.executions(name)
            return (
                summaries[0]
                if len(summaries) >= count and summaries[0]["status"] not in ("InProgress", "Stopping")
                else {}
            )

        return eventually_sync(read_if_ended, f"execution {count} of {name} has ended")

    def runs(self, name: str) -> dict[str, Json]:
        """The newest execution of each action."""
        details = self.pipelines.list_action_executions(pipelineName=name)["actionExecutionDetails"]
        return {detail["actionName"]: detail for detail in reversed(details)}

    def commit(self, repository: str, files: dict[str, str], branch: str = "main") -> str:
        """The id of a new commit. Creates the repository if it does not exist."""
        with contextlib.suppress(self.git.exceptions.RepositoryNameExistsException):
            self.git.create_repository(repositoryName=repository)
        branch_parameters = {"repositoryName": repository, "branchName": branch}
        with contextlib.suppress(self.git.exceptions.BranchDoesNotExistException):
            branch_parameters["parentCommitId"] = self.git.get_branch(**branch_parameters)["branch"]["commitId"]
        put = [{"filePath": path, "fileContent": text.encode()} for path, text in files.items()]
        return str(self.git.create_commit(**branch_parameters, putFiles=put)["commitId"])
