"""A deployment system for AWS's clients, which block: its event loop runs in a thread. S3 has AWS's sample revision."""

from __future__ import annotations

import contextlib
import dataclasses
import http.server
import io
import json
import threading
import uuid
import zipfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal
from botocore.exceptions import ClientError
from tests.cloud.clients.cases import REGION, Account
from tests.cloud.deploy.local_system import System, hooks, run_deploy
from tests.support.waiting import eventually_sync

from sixfold.network import credentials
from sixfold_functions.deploy import model, owners, settings
from sixfold_functions.deploy.revision import sources
from sixfold_functions.iam.capability import capability as identity
from sixfold_functions.shared.stores.content_store import Owner

Json = dict[str, Any]
SAMPLE = {"revisionType": "S3", "s3Location": {"bucket": "samples", "key": "app.zip", "bundleType": "zip"}}


def policy(*statements: Json) -> str:
    return json.dumps(
        {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **statement} for statement in statements]}
    )


def rejection(call: Callable[..., object], **parameters: Any) -> tuple[str, str]:
    """Code and message of the error with which a call ends."""
    with pytest.raises(ClientError) as raised:
        call(**parameters)
    return raised.value.response["Error"]["Code"], raised.value.response["Error"]["Message"]


def unique(prefix: str) -> str:
    return f"{prefix}-{uuid.uuid4().hex[:10]}"


@dataclasses.dataclass
class Cloud:
    """The system, and clients of its operator."""

    system: System
    loop: BlockingPortal
    account: Account
    web_port: int
    """A port that is free on all addresses but 127.0.0.1."""

    def __post_init__(self) -> None:
        self.api, self.iam, self.cloudwatch = (
            self.account.client(service, "", REGION) for service in ("codedeploy", "iam", "cloudwatch")
        )
        self.role = self.new_role({"Service": "codedeploy.amazonaws.com"})

    def new_role(self, trusted: Json) -> str:
        trust = policy({"Principal": trusted, "Action": "sts:AssumeRole"})
        return str(self.iam.create_role(RoleName=unique("role"), AssumeRolePolicyDocument=trust)["Role"]["Arn"])

    def caller(self, *statements: Json, service: str = "codedeploy", region: str = REGION) -> Any:
        """A client in the name of a new role with these permissions."""
        arn = self.new_role({"AWS": "arn:aws:iam::000000000000:root"})
        if statements:
            self.iam.put_role_policy(RoleName=arn.split("/")[1], PolicyName="p", PolicyDocument=policy(*statements))
        self.account.assume(arn, arn)
        return self.account.client(service, arn, region)

    def group(self, *, agents: int = 0, silent: bool = False, **settings: Any) -> dict[str, str]:
        """The names of a new application and group. Its instances are GROUP-0, GROUP-1, …; a silent one has no agent."""
        name = unique("group")
        names = {"applicationName": unique("app"), "deploymentGroupName": name}
        self.api.create_application(applicationName=names["applicationName"])
        for index in range(agents):
            self.loop.call(self.system.start_agent, f"{name}-{index}", name)
        if silent:
            self.api.register_on_premises_instance(instanceName=name, iamUserArn=f"arn:aws:iam::{'0' * 12}:user/{name}")
            self.api.add_tags_to_on_premises_instances(instanceNames=[name], tags=[{"Key": name}])
            settings["onPremisesInstanceTagFilters"] = [{"Key": name, "Type": "KEY_ONLY"}]
        self.api.create_deployment_group(**names, serviceRoleArn=self.role, autoScalingGroups=[name], **settings)
        return names

    def create(self, names: Mapping[str, str], files: Mapping[str, str] | None = None, **options: Any) -> str:
        """The id of a new deployment, by default of the sample."""
        revision = SAMPLE
        if files:
            application = self.api.get_application(applicationName=names["applicationName"])["application"]
            owner = Owner(owners.APPLICATION, application["applicationId"])
            location = {
                "bucket": owners.BUCKET,
                "key": self.loop.call(self.system.store, files, owner),
                "bundleType": "tgz",
            }
            revision = {"revisionType": "S3", "s3Location": location}
        return str(self.api.create_deployment(**names, revision=revision, **options)["deploymentId"])

    def deploy(self, names: Mapping[str, str], files: Mapping[str, str], **options: Any) -> Json:
        """A new deployment after its end."""
        return self.wait_for_status(self.create(names, files, **options), *model.ENDED)

    def wait_for_status(self, deployment_id: str, *statuses: str) -> Json:
        """A deployment once it has one of these statuses. Fails if it ends with another."""

        def poll() -> Json:
            info: Json = self.api.get_deployment(deploymentId=deployment_id)["deploymentInfo"]
            assert info["status"] in statuses or info["status"] not in model.ENDED, info["deploymentStatusMessages"]
            return info if info["status"] in statuses else {}

        return eventually_sync(poll, f"{deployment_id} is {' or '.join(statuses)}")


class _Store(http.server.BaseHTTPRequestHandler):
    """Every bucket and key has the sample."""

    def do_GET(self) -> None:
        packed = io.BytesIO()
        with zipfile.ZipFile(packed, "w") as archive:
            for name, text in hooks(AfterInstall="true").items():
                archive.writestr(zipfile.ZipInfo(name), text)
        self.send_response(200)
        self.send_header("Content-Length", str(len(packed.getvalue())))
        self.send_header("ETag", '"sample"')
        self.send_header("Last-Modified", self.date_time_string(0))
        self.end_headers()
        self.wfile.write(packed.getvalue())

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
        pass


@contextlib.contextmanager
def running_cloud(data_dir: Path) -> Iterator[Cloud]:
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Store))
        threading.Thread(target=store.serve_forever, daemon=True).start()
        stack.callback(store.shutdown)
        port = store.server_port
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv(sources.S3_ENDPOINT, f"http://127.0.0.1:{port}")
        patch.setenv(
            settings.AGENT_TIMEOUT_VARIABLE, "3600"
        )  # a deployment to an instance without an agent stays in progress
        loop = stack.enter_context(start_blocking_portal())
        system = stack.enter_context(loop.wrap_async_context_manager(run_deploy(data_dir, identity)))
        account = Account(system.url, credentials.read_token(credentials.bootstrap(data_dir)))
        yield Cloud(system, loop, account, port)
