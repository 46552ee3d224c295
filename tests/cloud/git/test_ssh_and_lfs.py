"""The real git, ssh and git-lfs against one system: HTTP and SSH have the same rules, and LFS works over both."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import hashlib
import itertools
import json
import os
import random
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import asyncssh
import httpx
import pytest
import pytest_asyncio
import structlog
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from tests.cloud.git import local_server
from tests.cloud.git.git_client import Git, GitFailedError
from tests.cloud.git.test_access import allow, create_user
from tests.cloud.iam import principals
from tests.cloud.kms.local_system import System, run_kms
from tests.framework.cli.commands import Sixfold
from tests.support import buses
from tests.support.waiting import eventually

from sixfold.bus.base import BusUnavailableError
from sixfold.files import system_file
from sixfold.gateway import login_limit
from sixfold.machine.clock import SystemClock
from sixfold.network import zones
from sixfold_events.types.git import NO_COMMIT, GitPushed
from sixfold_functions.git import catalog, settings
from sixfold_functions.git.capability import capability
from sixfold_functions.git.client import GitRepositories, LfsObjectError
from sixfold_functions.git.model.entries import PROTECTIONS, Protection, RepositoryProtections
from sixfold_functions.git.transport import ssh_access
from sixfold_functions.shared.catalog import Kind
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.stores.content_store import Owner
from sixfold_functions.shared.zones import home_files

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module"), pytest.mark.needs("git-lfs", "ssh")]
both_ways = pytest.mark.parametrize("way", ["http", "ssh"])
NUMBERS = itertools.count()
CONTENT = random.Random(24).randbytes(600_000)
OID = hashlib.sha256(CONTENT).hexdigest()
TAGGED = {"StringEquals": {"aws:ResourceTag/secret": "yes"}}
SECRET = {"Effect": "Deny", "Action": "*", "Resource": "*", "Condition": TAGGED}
may = functools.partial(allow, Resource="arn:aws:codecommit:*:*:team-*")


@dataclasses.dataclass
class Person:
    name: str
    key_id: str
    git: Git
    key_file: Path


@dataclasses.dataclass
class Team:
    system: System
    directory: Path
    iam: Any
    ssh_url: str = ""
    ann: Person = dataclasses.field(init=False)
    """May pull, push and delete."""

    @property
    def repositories(self) -> GitRepositories:
        return GitRepositories(self.system.data_dir)

    async def run_command(self, *args: str) -> Any:
        with structlog.testing.capture_logs():  # or the log of the gateway would be in the output
            return await asyncio.to_thread(Sixfold(self.system.data_dir).json, "git", *args)

    async def create_person(self, *statements: dict[str, Any]) -> Person:
        name = f"user{next(NUMBERS)}"
        git = await create_user(self.system, self.directory / name, *statements)
        key = asyncssh.generate_private_key("ssh-ed25519", comment="laptop")
        key_file = git.home / "id"
        key_file.touch(mode=0o600)
        key.write_private_key(key_file)
        key.write_public_key(git.home / "id.pub")
        added = await self.run_command("ssh-keys", "add", name, str(git.home / "id.pub"))
        self.ssh_url = added["url"]
        (git.home / "known_hosts").write_text(f"[127.0.0.1]:{self.port} {added['host_key']}\n")
        ssh = f"ssh -F none -i {key_file} -oIdentitiesOnly=yes -oBatchMode=yes -oUserKnownHostsFile={git.home}/known_hosts"
        (git.home / ".gitconfig").write_text(f"[core]\nsshCommand = {ssh}\n")
        return Person(name, added["key_id"], git, key_file)

    @property
    def port(self) -> int:
        return int(self.ssh_url.rpartition(":")[2])

    def url(self, way: str, name: str) -> str:
        return f"{self.ssh_url}/git/{name}" if way == "ssh" else f"{self.system.url}/v1/repos/{name}"

    async def create_repository(self, way: str) -> tuple[str, Path]:
        """A new repository, and Ann's working copy with one commit that is not pushed."""
        name = f"team-{next(NUMBERS)}"
        await self.repositories.create(name)
        return name, await self.ann.git.create_working_copy(name, self.url(way, name))

    async def store(self, kind: Kind[Any], name: str, entry: object) -> None:
        await catalog.STORE.write(self.system.process, kind.put(self.repositories.get_id(name), entry))

    async def read_pushes(self, name: str) -> list[GitPushed]:
        return [event for event in await self.system.events(GitPushed) if event.repository == name]

    def connect(self, person: Person) -> Any:
        hosts = str(person.git.home / "known_hosts")
        keys = [str(person.key_file)]
        return asyncssh.connect(
            "127.0.0.1", self.port, config=None, username="git", known_hosts=hosts, client_keys=keys, agent_path=None
        )


@contextlib.asynccontextmanager
async def start_team(directory: Path) -> AsyncIterator[Team]:
    with mock.patch.dict(os.environ, {settings.SSH_VARIABLE: "127.0.0.1:0"}):
        async with run_kms(
            buses.BusLocation("embedded:", directory / "data"), extra_capabilities=[capability]
        ) as system:
            system_file.write(
                system.data_dir, system_file.System(pid=os.getpid(), bus_url="embedded:", gateway_url=system.url)
            )
            yield Team(system, directory, await principals.operator(system))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def team(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Team]:
    async with start_team(tmp_path_factory.mktemp("team")) as running_team:
        running_team.ann = await running_team.create_person(may("GitPull", "GitPush", "DeleteBranch"), SECRET)
        await running_team.ann.git("lfs", "install", "--skip-repo")
        yield running_team


@pytest.mark.integrity
@both_ways
async def test_a_push_is_an_event_with_its_pusher_and_options_and_can_be_cloned(team: Team, way: str) -> None:
    git = team.ann.git
    (name, directory) = await team.create_repository(way)
    head = await git.commit(directory, "large", random.Random(1).randbytes(3 << 20))
    await git("push", "-o", "ci.skip", "-o", "a=<ü>", "origin", "main", "main:topic", cwd=directory)
    await git("push", "-o", "done", "origin", ":topic", cwd=directory)
    assert "up-to-date" in await git("push", "origin", "main", cwd=directory)
    pusher = f"user:{team.ann.name}"
    assert [(event.ref, event.new, event.pusher, event.options) for event in await team.read_pushes(name)] == [
        ("refs/heads/topic", head, pusher, ["ci.skip", "a=<ü>"]),
        ("refs/heads/main", head, pusher, ["ci.skip", "a=<ü>"]),
        ("refs/heads/topic", NO_COMMIT, pusher, ["done"]),
    ]
    output = await git("push", "origin", *(f"main:refs/tags/v{number}" for number in range(8, 12)), cwd=directory)
    assert f"to start one, run: sixfold pipeline run {name} --ref v11" in output
    for version in "02":
        clone = ("clone", "--bare", f"{team.url(way, name)}.git", f"{name}-{version}")
        trace = await git("-c", f"protocol.version={version}", *clone, env={"GIT_TRACE_PACKET": "1"})
        assert ("clone< version 2" in trace) == (version == "2")
        assert await git.head(git.home / f"{name}-{version}") == head


@both_ways
async def test_a_rejected_push_says_why_and_changes_nothing(team: Team, way: str) -> None:
    git = team.ann.git
    (name, directory) = await team.create_repository(way)
    await git("push", "origin", "main", "main:topic", "main:stable", "main:refs/tags/v1", cwd=directory)
    await team.store(PROTECTIONS, name, RepositoryProtections((Protection(pattern="refs/heads/stable"),)))
    before = team.repositories.list_refs(name)
    await git.commit(directory, "large", random.Random(2).randbytes(3 << 20))
    other = (await git("commit-tree", "HEAD~^{tree}", "-m", "Another history", cwd=directory)).strip()
    for args, reason in (
        (["main", "main:stable"], "refs/heads/stable is protected"),
        ([f"+{other}:topic"], "non-fast-forward"),
        (["+main:refs/tags/v1"], "not allowed to do sixfold:GitForcePush"),
        (["main:refs/sixfold/pulls/1"], "belong to the server"),
        (["main:refs/heads/caf\udce9"], "valid name of a ref, in UTF-8"),  # Latin-1, which no event can carry
        ([":main"], f"sixfold git default-branch {name} BRANCH"),
        (["-o", "x" * 3000, "main"], "at most 2048 bytes of push options"),
    ):
        with pytest.raises(GitFailedError, match=rf"remote rejected.*{reason}"):
            await git("push", "origin", *args, cwd=directory)
    await team.run_command("archive", name)
    with pytest.raises(GitFailedError, match="is archived"):
        await git("push", "origin", "main", cwd=directory)
    await git("fetch", "origin", cwd=directory)
    assert team.repositories.list_refs(name) == before
    await team.run_command("archive", "--undo", name)
    failing = local_server.replace_publish(team.system.bus, BusUnavailableError("down"))
    with failing, pytest.raises(GitFailedError, match="events are delayed"):
        await git("push", "origin", "main", cwd=directory)


@both_ways
async def test_policies_decide_before_anything_is_revealed(team: Team, way: str) -> None:
    name, _ = await team.create_repository(way)
    await team.store(catalog.REPOSITORIES, name, catalog.RepositorySettings(tags={"secret": "yes"}))
    for other, reason in ((name, "not allowed"), ("missing", "not allowed"), ("team-missing", "does not exist")):
        with pytest.raises(GitFailedError, match=reason):
            await team.ann.git("ls-remote", team.url(way, other))


async def test_only_a_user_who_may_push_sees_the_refs_for_a_push_and_uploads(team: Team) -> None:
    own_refs = {"StringLike": {"codecommit:References": "refs/heads/${aws:username}/*"}}
    dan = await team.create_person(SECRET, may("GitPush", Resource="arn:aws:codecommit:*:*:own", Condition=own_refs))
    for name in ("own", "foreign"):
        await team.repositories.create(name)
    async with team.connect(dan) as connection:
        for command in ("git-receive-pack {}", "git-lfs-authenticate {} upload"):
            results = [await connection.run(command.format(name), input="0000") for name in ("own", "foreign")]
            assert [completed.exit_status for completed in results] == [0, 1]


@pytest.mark.integrity
@both_ways
async def test_lfs_files_are_pushed_cloned_and_checked_out(team: Team, way: str) -> None:
    git = team.ann.git
    (name, directory) = await team.create_repository(way)
    await git("lfs", "track", "*.bin", cwd=directory)
    (directory / "tool.bin").touch(mode=0o755)
    head = await git.commit(directory, "tool.bin", CONTENT)
    with pytest.raises(GitFailedError, match=r"'tool\.bin' .* `git lfs push --all"):
        await git("push", "--no-verify", "origin", "main", cwd=directory)
    assert team.repositories.list_refs(name) == {}
    await git("push", "--no-verify", "-o", "lfs.allowincompletepush", "origin", "main", cwd=directory)
    with pytest.raises(LfsObjectError, match="git lfs push --all"):  # though another repository may have the object
        await team.repositories.checkout(name, head, team.directory / f"{name}-early")
    await git("lfs", "push", "--all", "origin", cwd=directory)
    await git("clone", team.url(way, name), f"{name}-copy")
    await team.repositories.checkout(name, head, team.directory / name)
    for copy in (git.home / f"{name}-copy", team.directory / name):
        assert ((copy / "tool.bin").read_bytes() == CONTENT, os.access(copy / "tool.bin", os.X_OK)) == (True, True)
    await git.commit(directory, "more.bin", b"more")
    await git("push", "origin", "main", cwd=directory)
    assert await team.repositories.lfs.size(team.repositories.path(name), hashlib.sha256(b"more").hexdigest()) == 4
    with pytest.raises(GitFailedError, match="does not support LFS locks"):
        await git("lfs", "lock", "tool.bin", cwd=directory)


async def test_an_lfs_object_is_checked_and_belongs_to_its_repository(team: Team) -> None:
    await team.repositories.create("team-lfs")
    await content_store.get_store(team.system.process.data_dir).put(Owner("execution", "1"), CONTENT)
    pointer = {"oid": OID, "size": len(CONTENT)}
    wrong = hashlib.sha256(b"wrong").hexdigest()
    async with team.system.http(operator=True) as http:
        http.base_url = httpx.URL(f"{team.system.url}/git/team-lfs.git/info/lfs/objects/")

        async def call_batch(operation: str, **overrides: Any) -> Any:
            body = {"operation": operation, "objects": [pointer | overrides]}
            return (await http.post("batch", json=body)).json()["objects"][0]

        assert (await call_batch("download"))["error"]["code"] == 404
        assert (await call_batch("upload", size=6 << 30))["error"]["code"] == 422
        assert (await call_batch("upload"))["actions"].keys() == {"upload", "verify"}
        requests: list[tuple[str, str, dict[str, Any], int]] = [
            ("GET", OID, {}, 404),
            ("POST", "verify", {"json": pointer}, 404),
            ("PUT", OID, {"content": b"wrong"}, 422),
            ("PUT", "..", {"content": b"wrong"}, 404),
            ("POST", "batch", {"json": {"operation": "download", "objects": [{"oid": "../id", "size": 1}]}}, 422),
            ("POST", "batch", {"json": {"operation": "download", "objects": [pointer] * 1001}}, 413),
            ("GET", OID, {}, 404),
            ("PUT", OID, {"content": CONTENT}, 200),
            ("POST", "verify", {"json": pointer | {"size": 1}}, 404),
            ("POST", "verify", {"json": pointer}, 200),
        ]
        for method, path, body, status in requests:
            assert (await http.request(method, path, **body)).status_code == status, (method, path)
        assert not (content_store.get_store(team.system.process.data_dir).directory / wrong).exists()
        assert "actions" not in await call_batch("upload")
        for damaged in (CONTENT[:-1] + bytes([CONTENT[-1] ^ 1]), b""):
            (content_store.get_store(team.system.process.data_dir).directory / OID).write_bytes(damaged)
            assert "upload" in (await call_batch("upload"))["actions"]
            assert (await http.put(OID, content=CONTENT)).status_code == 200
        await team.run_command("archive", "team-lfs")
        assert (await http.put(wrong, content=b"wrong")).status_code == 403
        assert (await http.get(OID)).content == CONTENT


async def test_ssh_offers_nothing_but_git(team: Team) -> None:
    assert ssh_access.get_host_key_file(team.system.data_dir).stat().st_mode & 0o777 == 0o600
    async with team.connect(team.ann) as connection:
        for command in (None, "echo hello", "git-upload-archive team-0", "git-upload-pack team-0 --help", "'"):
            completed = await connection.run(command)
            assert (completed.exit_status, completed.stdout, "has no shell" in completed.stderr) == (1, "", True)
        for attempt in (
            connection.start_sftp_client,
            lambda: connection.open_connection("127.0.0.1", team.port),
            lambda: connection.forward_remote_port("127.0.0.1", 0, "127.0.0.1", team.port),
            lambda: connection.run("git-upload-pack team-0", term_type="xterm"),
        ):
            with pytest.raises((asyncssh.ChannelOpenError, asyncssh.ChannelListenError)):
                await attempt()


@pytest.mark.parametrize("how", ["removed", "inactive", "user deleted"])
async def test_a_revoked_key_is_rejected_immediately(team: Team, how: str) -> None:
    """Also in an open connection, and with the LFS token that it got."""
    ben = await team.create_person(may("GitPull"))
    name = f"team-{next(NUMBERS)}"
    await team.repositories.create(name)
    async with team.connect(ben) as connection, team.system.http() as http:
        assert "not allowed" in (await connection.run(f"git-lfs-authenticate /git/{name} upload")).stderr
        access = json.loads((await connection.run(f"git-lfs-authenticate /git/{name} download")).stdout)
        object_url = f"{access['href']}/objects/{OID}"

        async def get_status(url: str, method: str = "GET") -> int:
            return (await http.request(method, url, headers=access["header"])).status_code

        elsewhere = (object_url.replace(name, "team-0"), f"/git/{name}.git/info/refs?service=git-upload-pack")
        assert (await get_status(object_url), await get_status(object_url, "PUT")) == (404, 403)
        assert [await get_status(url) for url in elsewhere] == [401, 401]
        with mock.patch.object(team.system.clock, "ahead_s", ssh_access.TOKEN_TTL_S + 1):
            assert await get_status(object_url) == 401
        if how == "removed":
            await team.run_command("ssh-keys", "remove", ben.name, ben.key_id)
        elif how == "inactive":
            key = {"UserName": ben.name, "SSHPublicKeyId": ben.key_id}
            await principals.call(team.iam.update_ssh_public_key, **key, Status="Inactive")
        else:
            await asyncio.to_thread(Sixfold(team.system.data_dir).run_ok, "iam", "users", "delete", ben.name, "--force")
        assert "no longer accepted" in (await connection.run(f"git-upload-pack {name}")).stderr
        assert await get_status(object_url) == 401
    with pytest.raises(GitFailedError, match="Permission denied"):
        await ben.git("ls-remote", team.url("ssh", name))


async def test_iam_takes_a_strong_public_key_once(team: Team) -> None:
    def generate_public_key(bits: int) -> str:
        key = rsa.generate_private_key(65537, bits).public_key()
        return key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()

    user = {"UserName": "carol"}
    pem = generate_public_key(2048)
    await principals.call(team.iam.create_user, **user)
    for body, code in (
        (team.ann.key_file.with_suffix(".pub").read_text(), "DuplicateSSHPublicKey"),
        (team.ann.key_file.read_text(), "InvalidPublicKey"),
        (generate_public_key(1024), "InvalidPublicKey"),
        ("ssh-ed25519 AAAA", "InvalidPublicKey"),
    ):
        assert await principals.rejected(team.iam.upload_ssh_public_key, **user, SSHPublicKeyBody=body) == (code, 400)
    uploaded = await principals.call(team.iam.upload_ssh_public_key, **user, SSHPublicKeyBody=pem)
    key_id = uploaded["SSHPublicKey"]["SSHPublicKeyId"]
    response = await principals.call(team.iam.get_ssh_public_key, **user, SSHPublicKeyId=key_id, Encoding="PEM")
    assert response["SSHPublicKey"]["SSHPublicKeyBody"] == pem
    (row,) = await team.run_command("ssh-keys", "list", team.ann.name)
    assert row["fingerprint"] == asyncssh.read_private_key(team.ann.key_file).get_fingerprint()
    assert row["comment"] == "laptop"


async def test_ssh_starts_with_the_first_key_and_again_with_the_gateway(tmp_path: Path) -> None:
    async with start_team(tmp_path) as team:
        await principals.call(team.iam.create_user, UserName="ann")
        assert not ssh_access.get_ssh_directory(team.system.data_dir).exists()
        body = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode()
        await principals.call(team.iam.upload_ssh_public_key, UserName="ann", SSHPublicKeyBody=body)
        announcement = ssh_access.get_ssh_directory(team.system.data_dir) / "server.json"
        await eventually(announcement.exists, "the server listens")
    first = ssh_access.ANNOUNCEMENT.verify(announcement)
    announcement.unlink()
    async with start_team(tmp_path) as team:
        await eventually(announcement.exists, "the server listens again")
        await team.repositories.create("web")
        second = ssh_access.ANNOUNCEMENT.verify(announcement)
        assert second["host_key"] == first["host_key"]
        urls = {row["name"]: row["clone_url"] for row in await team.run_command("list", "--ssh")}
        assert urls["web"] == f"{second['url']}/git/web"


async def test_after_failed_ssh_logins_only_unknown_keys_wait(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    ben = await team.create_person(may("GitPull"))
    sleep = team.system.clock.sleep
    delays = list[float]()
    monkeypatch.setattr(login_limit, "FAILURES_MAX", 1)
    monkeypatch.setattr(login_limit, "FAILURE_INTERVAL_S", 30.0)
    monkeypatch.setattr(login_limit, "DELAY_S", 0.000123)

    async def record_sleep(seconds: float) -> None:
        if seconds == login_limit.DELAY_S:
            delays.append(seconds)
        await sleep(seconds)

    async def is_delayed() -> bool:
        keys = [asyncssh.generate_private_key("ssh-ed25519")]
        with pytest.raises(asyncssh.PermissionDenied):
            await asyncssh.connect(
                "127.0.0.1", team.port, config=None, username="git", known_hosts=None, client_keys=keys, agent_path=None
            )
        return bool(delays)

    monkeypatch.setattr(team.system.clock, "sleep", record_sleep)
    await eventually(is_delayed, "an unknown key is rejected with a delay")
    delays.clear()
    async with team.connect(ben):
        assert not delays


@contextlib.contextmanager
def stall_backup(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Makes this a home zone whose backup has just stored its last restore point."""
    clock = SystemClock()
    monkeypatch.setattr(home_files, "TIMEOUT_S", 0)
    monkeypatch.setattr(home_files, "AGE_S_MAX", 3600)
    zones.set_home_url(data_dir, "")
    (data_dir / "backup").mkdir(exist_ok=True)
    (data_dir / home_files.BACKUP_SETTINGS).touch()
    home_files.set_lease_end(data_dir, float("inf"))
    home_files.confirm_backup(data_dir, clock, clock.monotonic())
    try:
        yield
    finally:
        (data_dir / zones.HOME_FILE.pattern).unlink()


@pytest.mark.integrity
@both_ways
async def test_no_change_succeeds_in_a_home_zone_before_the_backup_has_it(
    team: Team, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    git = team.ann.git
    (name, directory) = await team.create_repository(way)
    await git("lfs", "track", "*.bin", cwd=directory)
    with stall_backup(team.system.data_dir, monkeypatch):
        with pytest.raises(GitFailedError, match="the outcome is unknown"):
            await git("push", "origin", "main", cwd=directory)
        await git.commit(directory, "tool.bin", CONTENT)
        async with team.system.http(operator=True) as http:
            assert "is unknown" in (await http.put(f"/git/{name}.git/info/lfs/objects/{OID}", content=CONTENT)).text
            for operation, status in (("CreateRepository", 500), ("GetRepository", 200)):
                headers = {
                    "X-Amz-Target": f"CodeCommit_20150413.{operation}",
                    "Content-Type": "application/x-amz-json-1.1",
                }
                response = await http.post("/", json={"repositoryName": f"{name}-api"}, headers=headers)
                assert (response.status_code // 100, "is unknown" in response.text) == (status // 100, status != 200)
        with structlog.testing.capture_logs():
            result = await asyncio.to_thread(Sixfold(team.system.data_dir).run, "git", "create", f"{name}-command")
        assert (result.returncode, result.stdout, "outcome is unknown" in " ".join(result.stderr.split())) == (
            1,
            "",
            True,
        )

        # Git would report that everything is up to date.
        monkeypatch.setattr(home_files, "AGE_S_MAX", 0)
        with pytest.raises(GitFailedError, match="nothing was changed"):
            await git("push", "--no-verify", "origin", "main~:main", cwd=directory)
        with pytest.raises(GitFailedError, match="nothing was changed"):
            await git("-c", "lfs.transfer.maxretries=1", "lfs", "push", "origin", "main", cwd=directory)
        await git("fetch", "origin", cwd=directory)
