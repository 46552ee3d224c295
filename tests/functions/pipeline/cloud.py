"""A system with pipelines for AWS's clients, and parts of declarations."""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Any

from tests.clients.cases import REGION
from tests.functions.deploy import cloud as deployments
from tests.functions.deploy.cloud import Json, policy, unique


def type_of(text: str) -> Json:
    """The id of `CATEGORY/PROVIDER` or `CATEGORY/PROVIDER/OWNER`."""
    category, provider, owner = f"{text}/AWS".split("/")[:3]
    return {"category": category, "provider": provider, "owner": owner, "version": "1"}


def action(name: str, kind: str = "Approval/Manual", inputs: str = "", outputs: str = "", **more: Any) -> Json:
    """An action, or a rule if the category is `Rule`. Capitalized arguments are its configuration."""
    artifacts = {"inputArtifacts": inputs, "outputArtifacts": outputs}
    return {
        "name": name,
        "ruleTypeId" if kind.startswith("Rule/") else "actionTypeId": type_of(kind),
        "configuration": {key: value for key, value in more.items() if key[0].isupper()},
        **{key: [{"name": each} for each in names.split()] for key, names in artifacts.items() if names},
        **{key: value for key, value in more.items() if key[0].islower()},
    }


def stage(*actions: Json, **more: Any) -> Json:
    """A stage with the name of its first action."""
    return {"name": actions[0]["name"], "actions": list(actions), **more}


def condition(result: str, *rules: Json) -> Json:
    return {"conditions": [{"result": result, "rules": list(rules)}]}


@dataclasses.dataclass
class Cloud(deployments.Cloud):
    """`pipelines` is the operator's client. The role `allowed` may do everything, and `powerless` nothing."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.pipelines, self.git = (self.account.client(each, "", REGION) for each in ("codepipeline", "codecommit"))
        self.allowed, self.powerless = (self.new_role({"Service": "codepipeline.amazonaws.com"}) for _ in range(2))
        everything = policy({"Action": "*", "Resource": "*"})
        self.iam.put_role_policy(RoleName=self.allowed.split("/")[1], PolicyName="p", PolicyDocument=everything)

    def custom(self, category: str = "Source", **more: Any) -> str:
        """A new custom action type, as `type_of` takes it."""
        counts, provider = {"minimumCount": 0, "maximumCount": 2}, unique("worker")
        details = {"inputArtifactDetails": counts, "outputArtifactDetails": counts}
        self.pipelines.create_custom_action_type(category=category, provider=provider, version="1", **details, **more)
        return f"{category}/{provider}/Custom"

    def declared(self, *stages: Json, **more: Any) -> Json:
        return {"name": unique("pipeline"), "roleArn": self.allowed, "stages": list(stages), **more}

    def pipeline(self, *stages: Json, **more: Any) -> str:
        """The name of a new pipeline."""
        return str(self.pipelines.create_pipeline(pipeline=self.declared(*stages, **more))["pipeline"]["name"])

    def take(self, kind: str, **more: Any) -> Json:
        """The next job of a type, acknowledged."""
        job: Json = self.pipelines.poll_for_jobs(actionTypeId=type_of(kind), **more)["jobs"][0]
        self.pipelines.acknowledge_job(jobId=job["id"], nonce=job["nonce"])
        return job

    def executions(self, name: str) -> list[Json]:
        return list(self.pipelines.list_pipeline_executions(pipelineName=name)["pipelineExecutionSummaries"])

    def ended(self, name: str, count: int = 1) -> Json:
        """The newest execution, once there are `count` and it has ended."""

        def look() -> Json:
            found = self.executions(name)
            return found[0] if len(found) >= count and found[0]["status"] not in ("InProgress", "Stopping") else {}

        return self.until(look, f"execution {count} of {name} has ended")

    def runs(self, name: str) -> dict[str, Json]:
        """The newest execution of each action."""
        found = self.pipelines.list_action_executions(pipelineName=name)["actionExecutionDetails"]
        return {each["actionName"]: each for each in reversed(found)}

    def commit(self, repository: str, files: dict[str, str], branch: str = "main") -> str:
        """The id of a new commit. Creates the repository if it does not exist."""
        with contextlib.suppress(self.git.exceptions.RepositoryNameExistsException):
            self.git.create_repository(repositoryName=repository)
        where = {"repositoryName": repository, "branchName": branch}
        with contextlib.suppress(self.git.exceptions.BranchDoesNotExistException):
            where["parentCommitId"] = self.git.get_branch(**where)["branch"]["commitId"]
        put = [{"filePath": path, "fileContent": text.encode()} for path, text in files.items()]
        return str(self.git.create_commit(**where, putFiles=put)["commitId"])
