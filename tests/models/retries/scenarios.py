"""The scenarios whose calls fail: what is prepared, what a client does, and which state must result."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.cloud.deploy.cloud import policy
from tests.cloud.deploy.local_system import hooks, write_files
from tests.models.retries.injector import Injector
from tests.models.retries.sweep import Scenario, State
from tests.models.retries.system import ATTEMPTS_MAX, RETRY_DELAY_S, RUN_AT_S, RejectedError, System, run_with_faults
from tests.support.records import read_all

from sixfold import errors
from sixfold.bus import export_format, open_importer
from sixfold.files import private_files
from sixfold.testing import simulation
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.deploy import DeploymentFinished
from sixfold_events.types.git import CommitStatusPosted, GitPushed, PullRequestChanged
from sixfold_events.types.kms import AuditRecordAppended
from sixfold_functions.backup import restore, settings
from sixfold_functions.backup.service import BackupService
from sixfold_functions.deploy import client as deploy_client
from sixfold_functions.deploy import model as deploy_model
from sixfold_functions.deploy import owners
from sixfold_functions.deploy.agent import messages
from sixfold_functions.deploy.capability import capability as deploy
from sixfold_functions.deploy.instances import registration
from sixfold_functions.deploy.instances.signed_command import Command
from sixfold_functions.deploy.revision import bundle
from sixfold_functions.git.capability import capability as git
from sixfold_functions.iam.capability import capability as iam
from sixfold_functions.kms.capability import capability as kms
from sixfold_functions.pipeline import client as pipeline_client
from sixfold_functions.pipeline import model as pipeline_model
from sixfold_functions.pipeline.capability import capability as pipeline
from sixfold_functions.shared.root_key import root_key
from sixfold_functions.shared.root_key.seals.seal import UnsealSecret
from sixfold_functions.shared.root_key.vault import Vault
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.stores.content_store import Owner

GIT = (iam, git)
DEPLOY = (iam, deploy)
PIPELINE = (iam, git, deploy, pipeline)
KMS = (iam, kms)

INSTANCE = "i-1"
GROUP = {"applicationName": "web", "deploymentGroupName": "production"}
REVISION = hooks(AfterInstall="true")
PIPELINE_FILE = """
version: 1
on: {branches: [release]}
stages:
  - name: build
    actions:
      - name: build
        category: Build
        commands: [echo built > result]
        artifact: {files: [appspec.yml, AfterInstall.sh, result]}
  - name: deploy
    actions:
      - {name: production, category: Deploy, application: web, group: production}
"""
PASSPHRASE = "a passphrase for the backup"


@contextlib.contextmanager
def ignore_rejection(code: str) -> Iterator[None]:
    """For a call whose repetition is rejected because the first attempt took effect, as at AWS."""
    try:
        yield
    except RejectedError as error:
        if code not in str(error):
            raise


async def create_repository(system: System, files: dict[str, str]) -> Path:
    """Creates the repository `web` with `files` on its branch `main`. Returns a working copy."""
    await system.call("codecommit", "CreateRepository", repositoryName="web")
    work = await system.git.create_working_copy("work")
    await system.git.commit(write_files(work, files), "version", "1")
    await system.push(work, "web", "main")
    return work


async def prepare_pull_request(directory: Path, injector: Injector) -> None:
    async with run_with_faults(directory, injector, GIT) as system:
        work = await create_repository(system, {})
        await system.git("switch", "--create", "feature", cwd=work)
        await system.git.commit(work, "feature", "1")
        await system.push(work, "web", "feature", "feature:obsolete")
        target = {"repositoryName": "web", "sourceReference": "feature", "destinationReference": "main"}
        await system.call("codecommit", "CreatePullRequest", title="A feature", targets=[target])
        await system.git.commit(work, "feature", "2")
        await system.wait_until(lambda: system.read_events(PullRequestChanged), "the pull request has its event")


async def read_git_state(system: System) -> State:
    """Commits are named by their trees and parents, because the id of a merge depends on its time."""
    repository = system.process.data_dir / "git" / "web.git"
    log = await system.git(f"--git-dir={repository}", "log", "--branches", "--format=%H %T %P %D")
    names = {line.split()[0]: line.split()[1] for line in log.splitlines()}
    pushes = await system.read_events(GitPushed)
    pull_changes = await system.read_events(PullRequestChanged)
    pull = (await system.call("codecommit", "GetPullRequest", pullRequestId="1"))["pullRequest"]
    events = await system.call("codecommit", "DescribePullRequestEvents", pullRequestId="1")
    return {
        "commits": sorted(line.partition(" ")[2] for line in log.splitlines()),
        "pushes": sorted((push.ref, push.old, names.get(push.new, push.new), push.pusher) for push in pushes),
        "pull request": (pull["pullRequestStatus"], pull["pullRequestTargets"][0]["mergeMetadata"].get("mergeOption")),
        "pull request's changes": [(change.change, change.source_commit, change.actor) for change in pull_changes],
        "pull request's events": [event["pullRequestEventType"] for event in events["pullRequestEvents"]],
        "dead letters": await system.count_dead_letters(),
    }


async def push(directory: Path, injector: Injector) -> State:
    """One push updates the branch of a pull request, creates a branch, and deletes another."""
    async with run_with_faults(directory, injector, GIT) as system:
        async with injector.armed():
            await system.push(directory / "work", "web", "feature", "feature:refs/heads/new", ":refs/heads/obsolete")
        return await read_git_state(system)


async def merge(directory: Path, injector: Injector) -> State:
    async with run_with_faults(directory, injector, GIT) as system:
        async with injector.armed():
            await system.call("codecommit", "MergePullRequestByThreeWay", pullRequestId="1", repositoryName="web")
        return await read_git_state(system)


async def create_deployment_group(system: System) -> None:
    await registration.register(system.process, INSTANCE, fleet="production")
    await system.send_as_agent("poll", INSTANCE, f"/deploy/agents/{INSTANCE}/commands")
    trust = policy({"Principal": {"Service": "codedeploy.amazonaws.com"}, "Action": "sts:AssumeRole"})
    role = await system.call("iam", "CreateRole", RoleName="deploy", AssumeRolePolicyDocument=trust)
    await system.call("codedeploy", "CreateApplication", applicationName="web")
    group = {**GROUP, "serviceRoleArn": role["Role"]["Arn"], "autoScalingGroups": ["production"]}
    await system.call("codedeploy", "CreateDeploymentGroup", **group)


@contextlib.asynccontextmanager
async def act_as_agent(system: System) -> AsyncIterator[list[str]]:
    """Makes an agent's requests: polls, downloads, and reports success. Yields the lifecycle events that it got.

    The agent's own program has threads that wait in real time, so it cannot run in a simulation.
    """
    lifecycle_events: list[str] = []
    prefix = f"/deploy/agents/{INSTANCE}"

    async def carry_out(command: Command) -> None:
        if "DownloadBundle" in command.events:
            download = await system.send_as_agent("download", INSTANCE, f"/deploy/artifacts/{command.artifact}")
            for _ in range(ATTEMPTS_MAX):
                if hashlib.sha256(download.content).hexdigest() != command.artifact:
                    download = await system.send_as_agent("download", INSTANCE, f"/deploy/artifacts/{command.artifact}")
        ids = {"group_id": command.group_id, "deployment_id": command.deployment_id, "command_id": command.command_id}
        reports = [{**ids, "lifecycle_event": event, "status": "Succeeded"} for event in command.events]
        await system.send_as_agent("report", INSTANCE, f"{prefix}/reports", reports)
        lifecycle_events.extend(command.events)

    async def poll() -> None:
        after = -1
        handled = set[str]()
        while True:
            response = await system.send_as_agent("poll", INSTANCE, f"{prefix}/commands?after={after}&wait=25")
            for envelope in msgspec.json.decode(response.content, type=messages.Commands).commands:
                command = msgspec.json.decode(envelope.payload, type=Command)
                after = envelope.position
                if command.command_id not in handled:
                    handled.add(command.command_id)
                    await carry_out(command)

    task = asyncio.create_task(poll())
    try:
        yield lifecycle_events
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def read_deployments(system: System) -> State:
    history = await deploy_client.read_history(system.process)
    results = await system.read_events(DeploymentFinished)
    return {
        "deployments": [deployment.status for deployment in history.deployments.values()],
        "results": [(result.status, result.reason) for result in results],
        "dead letters": await system.count_dead_letters(),
    }


async def prepare_deployment(directory: Path, injector: Injector) -> None:
    async with run_with_faults(directory, injector, DEPLOY) as system:
        await create_deployment_group(system)
        bundle.pack(write_files(directory / "revision", REVISION), directory / "revision.tar.gz")
        application = (await system.call("codedeploy", "GetApplication", applicationName="web"))["application"]
        owner = Owner(owners.APPLICATION, application["applicationId"])
        digest = await content_store.get_store(system.process.data_dir).put(owner, directory / "revision.tar.gz")
        (directory / "digest").write_text(digest)


async def run_deployment(directory: Path, injector: Injector) -> State:
    location = {"bucket": owners.BUCKET, "key": (directory / "digest").read_text(), "bundleType": "tgz"}
    async with run_with_faults(directory, injector, DEPLOY) as system:

        async def has_ended() -> bool:
            history = await deploy_client.read_history(system.process)
            return history.get(response["deploymentId"]).status in deploy_model.ENDED

        async with contextlib.AsyncExitStack() as stack, injector.armed():
            lifecycle_events = await stack.enter_async_context(act_as_agent(system))
            revision = {"revisionType": "S3", "s3Location": location}
            response = await system.call("codedeploy", "CreateDeployment", **GROUP, revision=revision)
            await system.wait_until(has_ended, "the deployment has ended")
        return {**await read_deployments(system), "lifecycle events": lifecycle_events}


async def prepare_pipeline(directory: Path, injector: Injector) -> None:
    async with run_with_faults(directory, injector, PIPELINE) as system:
        await create_deployment_group(system)
        await create_repository(system, {**REVISION, "pipeline.yaml": PIPELINE_FILE})
        await asyncio.sleep(1.0)


async def run_pipeline(directory: Path, injector: Injector) -> State:
    """A new branch starts an execution, which builds an artifact and deploys it."""
    async with run_with_faults(directory, injector, PIPELINE) as system:
        main = await system.call("codecommit", "GetBranch", repositoryName="web", branchName="main")
        branch = {"repositoryName": "web", "branchName": "release", "commitId": main["branch"]["commitId"]}

        async def read_ended() -> list[pipeline_model.Execution]:
            executions = (await pipeline_client.read_history(system.process)).executions("web")
            return [execution for execution in executions if execution.status != pipeline_model.IN_PROGRESS]

        async with contextlib.AsyncExitStack() as stack, injector.armed():
            lifecycle_events = await stack.enter_async_context(act_as_agent(system))
            with ignore_rejection("BranchNameExistsException"):
                await system.call("codecommit", "CreateBranch", **branch)
            await system.wait_until(read_ended, "the execution has ended")
        executions = (await pipeline_client.read_history(system.process)).executions("web")
        statuses = await system.read_events(CommitStatusPosted)
        return {
            **await read_deployments(system),
            "lifecycle events": lifecycle_events,
            "executions": [(execution.status, execution.reason) for execution in executions],
            "runs": [(run.name, run.status) for execution in executions for run in execution.runs],
            "commit status": [status.state for status in statuses][-1:],
        }


async def prepare_key(directory: Path, injector: Injector) -> None:
    async with run_with_faults(directory, injector, KMS) as system:
        key_id = (await system.call("kms", "CreateKey"))["KeyMetadata"]["KeyId"]
        encrypted = await system.call("kms", "Encrypt", KeyId=key_id, Plaintext=b"before")
        (directory / "key").write_text(key_id)
        (directory / "ciphertext").write_bytes(encrypted["CiphertextBlob"])
        await asyncio.sleep(1.0)


async def rotate_key(directory: Path, injector: Injector) -> State:
    """Rotates a key, and encrypts with its new material."""
    key_id = (directory / "key").read_text()
    old_blob = (directory / "ciphertext").read_bytes()
    async with run_with_faults(directory, injector, KMS) as system:
        async with injector.armed():
            await system.call("kms", "RotateKeyOnDemand", KeyId=key_id)
            new_blob = (await system.call("kms", "Encrypt", KeyId=key_id, Plaintext=b"after"))["CiphertextBlob"]
        old, new = [await system.call("kms", "Decrypt", CiphertextBlob=blob) for blob in (old_blob, new_blob)]
        rotations = (await system.call("kms", "ListKeyRotations", KeyId=key_id))["Rotations"]
        return {
            "rotations": [rotation["RotationType"] for rotation in rotations],
            "plaintexts": (old["Plaintext"], new["Plaintext"]),
            "has new material": old["KeyMaterialId"] != new["KeyMaterialId"],
            "is audited": await is_audited(system, "RotateKeyOnDemand"),
            "dead letters": await system.count_dead_letters(),
        }


async def is_audited(system: System, operation: str) -> bool:
    records = await system.read_events(AuditRecordAppended)
    return any(record.event_name == operation and not record.error_code for record in records)


async def prepare_user(directory: Path, injector: Injector) -> None:
    async with run_with_faults(directory, injector, KMS) as system:
        document = policy({"Action": "kms:ListKeys", "Resource": "*"})
        await system.call("iam", "CreateUser", UserName="ada", Tags=[{"Key": "team", "Value": "web"}])
        await system.call("iam", "PutUserPolicy", UserName="ada", PolicyName="own", PolicyDocument=document)
        for group in ("developers", "reviewers"):
            await system.call("iam", "CreateGroup", GroupName=group)
            await system.call("iam", "AddUserToGroup", GroupName=group, UserName="ada")
            await system.call("iam", "CreateAccessKey", UserName="ada")
        await asyncio.sleep(1.0)


async def rename_user(directory: Path, injector: Injector) -> State:
    async with run_with_faults(directory, injector, KMS) as system:
        call = functools.partial(system.call, "iam")
        async with injector.armed():
            with ignore_rejection("NoSuchEntity"):
                await call("UpdateUser", UserName="ada", NewUserName="grace")
        return {
            "users": await call("ListUsers"),
            "user": await call("GetUser", UserName="grace"),
            "policies": await call("ListUserPolicies", UserName="grace"),
            "keys": await call("ListAccessKeys", UserName="grace"),
            "groups": [await call("GetGroup", GroupName=group) for group in ("developers", "reviewers")],
            "is audited": await is_audited(system, "UpdateUser"),
            "dead letters": await system.count_dead_letters(),
        }


async def prepare_backup(directory: Path, injector: Injector) -> None:
    """Backs up a system with a user and some files twice, with changes in between."""
    data_dir = directory / "data"
    secret = directory / "passphrase"
    private_files.write_new(secret, PASSPHRASE.encode())
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(root_key.PASSPHRASE_FILE, str(secret))
        root_key.create(data_dir, passphrase=PASSPHRASE, cost=root_key.Cost(memory_kib=64, iterations=1, lanes=1))
        url = (directory / "store").as_uri()
        settings.write(data_dir, settings.SystemBackupSettings(url=url, started_ms=0, retention_days=2))
        async with run_with_faults(directory, injector, (iam,)) as system:
            backup = BackupService(system.process, Vault(data_dir, system.process.clock))
            write_files(data_dir / "app", {"changed": "1", "old/deleted": "1"})
            assert await backup.step(), backup.status.problem
            await system.call("iam", "CreateUser", UserName="ada")
            write_files(data_dir / "app", {"changed": "22", "new/created": "2"})
            (data_dir / "app" / "old" / "deleted").unlink()
            await asyncio.sleep(5.0)
            assert await backup.step(), backup.status.problem
            await backup.close()


async def restore_backup(directory: Path, injector: Injector) -> State:
    """The operator repeats the command if it fails with a declared error."""
    target = directory / "restored"
    clock = simulation.VirtualClock(RUN_AT_S)

    async def run_command() -> None:
        backup = restore.open_backup((directory / "store").as_uri(), lambda _: UnsealSecret(passphrase=PASSPHRASE))
        await restore.restore(backup, None, target, registry=TypeRegistry([]), clock=clock)

    def open_faulty_importer(*arguments: Any, **options: Any) -> export_format.Importer:
        return injector.wrap_importer(open_importer(*arguments, **options))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sixfold.bus.open_importer", open_faulty_importer)
        async with injector.armed():
            try:
                await run_command()
            except errors.SixfoldError:
                await asyncio.sleep(RETRY_DELAY_S)
                await run_command()
    files = {
        str(path.relative_to(target)): (path.stat().st_mode, path.is_file() and path.read_bytes())
        for path in target.rglob("*")
        if path.relative_to(target).parts[0] not in ("bus", "clock.json")
        and path != target / settings.DIRECTORY / "settings.json"
    }
    backup_settings = settings.read(target)
    async with simulation.open_bus(target, clock) as bus:
        topics = {name: await read_all(bus, name) for name in await bus.topics()}
    return {**files, **topics, "continues after": backup_settings and backup_settings.takes_over_after}


SCENARIOS = {
    scenario.name: scenario
    for scenario in (
        Scenario("push", prepare_pull_request, push),
        Scenario("merge", prepare_pull_request, merge),
        Scenario("pipeline", prepare_pipeline, run_pipeline),
        Scenario("deployment", prepare_deployment, run_deployment),
        Scenario("rotation", prepare_key, rotate_key),
        Scenario("rename", prepare_user, rename_user),
        Scenario("restore", prepare_backup, restore_backup),
    )
}
