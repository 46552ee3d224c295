"""A restore to an earlier time brings back no access that was withdrawn later."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.cloud.backup.test_backup import DAY_S, System, flip, records, running, set_up
from tests.support.shifted_clock import ShiftedClock

from sixfold.bus import Cleanup, TopicSpec, open_bus, reader
from sixfold.catalog import load_catalog
from sixfold.machine import clock as clocks
from sixfold.network import credentials
from sixfold.publisher import Publisher
from sixfold_events.types import iam
from sixfold_events.types.mysql import DatabaseAccountsSaved, DatabaseDefined
from sixfold_events.types.pipeline import PipelineCatalogChanged
from sixfold_functions.backup import restore
from sixfold_functions.deploy.revision import sources
from sixfold_functions.iam.directory import ROOT_ARN, Directory, format_policy_arn
from sixfold_functions.iam.topics import TOPICS
from sixfold_functions.mysql.topics import ACCOUNTS
from sixfold_functions.pipeline.api import secret_files

DENY = json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Deny", "Action": "*", "Resource": "*"}]})
TRUST = json.dumps(
    {
        "Version": "2012-10-17",
        "Statement": [{"Effect": "Allow", "Principal": {"AWS": ROOT_ARN}, "Action": "sts:AssumeRole"}],
    }
)


@pytest.fixture
async def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[System]:
    async with running(set_up(tmp_path, monkeypatch), tmp_path / "store", ShiftedClock()) as system:
        system.process.registry = load_catalog().events_only.registry
        others = ("pipeline.catalog", "mysql.databases")
        specs = [TopicSpec(name=name, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None) for name in others]
        await system.bus.create_topics([*TOPICS, *specs])
        yield system


def user(name: str, **fields: Any) -> iam.UserChanged:
    return replace(iam.UserChanged(entry=f"user/{name}", name=name, user_id=name, created_at_ms=0), **fields)


def key(name: str, **fields: Any) -> iam.AccessKeyChanged:
    return iam.AccessKeyChanged(entry=f"access-key/{name}", access_key_id=name, user=name, created_at_ms=0, **fields)


def role(name: str, **fields: Any) -> iam.RoleDefined:
    times = {"defined_at_ms": 0, "created_at_ms": 0}
    return iam.RoleDefined(entry=f"role/{name}", name=name, trust_policy=TRUST, role_id=name, **times, **fields)


def group(name: str, *members: str, **fields: Any) -> iam.GroupChanged:
    entry = f"group/{name}"
    return iam.GroupChanged(entry=entry, name=name, group_id=name, created_at_ms=0, members=list(members), **fields)


def policy(name: str) -> iam.PolicyChanged:
    entry = f"policy/{name}"
    return iam.PolicyChanged(entry=entry, name=name, policy_id=name, created_at_ms=0, updated_at_ms=0, document=DENY)


async def publish(system: System, *events: Any) -> None:
    await Publisher(system.bus, source="/test", clock=system.clock).publish(*events)


async def run_restore(system: System, at_ms: int) -> tuple[Path, Directory, restore.RestoreResult]:
    target = system.store.with_name(f"restored-{at_ms}")
    registry = system.process.registry
    result = await restore.restore(system.open_backup(), at_ms, target, registry=registry, clock=system.clock)
    directory = Directory()
    async with open_bus(data_dir=target) as bus:
        await reader.read_once(bus, registry, "iam.directory", directory.apply)
    return target, directory, result


@pytest.mark.parametrize("pause_s", [0, DAY_S], ids=["same generation", "later generation"])
@pytest.mark.integrity
async def test_identities_keep_their_later_restrictions_and_later_ones_are_left_out(
    system: System, pause_s: int
) -> None:
    ssh_key = iam.SshPublicKey(key_id="old", body="", created_at_ms=0)
    names = ("kept", "leaver", "paused", "admin", "renamed")
    await publish(system, *map(user, names), *map(key, names), user("git", ssh_keys=[ssh_key]))
    await publish(system, role("ci"), role("old"), group("admins", "admin", "kept"))
    then_ms = await system.step()
    system.clock.ahead_s += pause_s + 5
    later_ssh_key = replace(ssh_key, key_id="later", created_at_ms=clocks.now_ms(system.clock))
    await publish(
        system,
        key("leaver", deleted=True),
        user("leaver", deleted=True),
        key("paused", active=False),
        user("git", ssh_keys=[later_ssh_key]),
        user("renamed", deleted=True),
        user("new-name", user_id="renamed"),
        user("later"),
        key("later"),
        role("later"),
        role("old", deleted=True),
        *map(policy, ("boundary", "lock", "unused")),
        role("ci", boundary=format_policy_arn("boundary")),
        group("admins", "kept", "later"),
        group("locked", "admin", attached=[format_policy_arn("lock")]),
    )
    await system.step()

    _, directory, result = await run_restore(system, then_ms)

    assert set(directory.users) == {"kept", "paused", "admin", "git", "new-name"}
    assert {name for name, access_key in directory.keys.items() if access_key.active} == {"kept", "admin", "renamed"}
    assert directory.users["git"].event.ssh_keys == []
    assert set(directory.roles) == {"ci"}
    assert directory.get_boundary(directory.roles["ci"]) is not None
    assert directory.groups["admins"].event.members == ["kept"]
    assert len(directory.get_policies(directory.users["admin"])) == 1
    assert len(directory.managed) == 2
    states = {withdrawal.name: withdrawal.state for withdrawal in result.withdrawn}
    assert [states[name] for name in ("user/leaver", "access-key/paused", "role/ci")] == [
        "deleted",
        "inactive",
        "newest",
    ]
    assert not [name for name in states if name.endswith(("kept", "later"))]


@pytest.mark.parametrize("pause_s", [0, DAY_S], ids=["same generation", "later generation"])
async def test_replaced_secrets_webhooks_and_used_tokens_do_not_come_back(system: System, pause_s: int) -> None:
    data_dir = system.data_dir
    tokens = {
        name: credentials.read_token(credentials.create(data_dir, kind="agent", name=name))
        for name in ("kept", "revoked", "replaced")
    }
    sources.store_token(data_dir, "team", "old")
    for owner in ("kept", "replaced"):
        await secret_files.write(system.process, owner, {"key": "old"})
    database = DatabaseDefined(name="shop", volume="v", kms_key="", data_key=b"key", origin="shop", servers=["a"])
    await publish(system, database, PipelineCatalogChanged(entry="webhook/open", document="{}"))
    then_ms = await system.step()
    system.clock.ahead_s += pause_s
    for name in ("revoked", "replaced"):
        credentials.revoke(data_dir, kind="agent", name=name)
    tokens["new"] = credentials.read_token(credentials.create(data_dir, kind="agent", name="replaced"))
    sources.store_token(data_dir, "team", "new")
    await secret_files.write(system.process, "replaced", {"key": "new"})
    await publish(
        system,
        replace(database, secret_versions={"admin": 1}, servers=["a", "b"]),
        PipelineCatalogChanged(entry="webhook/open", document=""),
        iam.TokenUsed(token="digest", call_id="first", used_at_ms=0),
    )
    await system.step()

    target, _, result = await run_restore(system, then_ms)

    verifier = credentials.Verifier(target)
    assert {name for name, token in tokens.items() if verifier.find_principal(token)} == {"kept", "new"}
    assert sources.TOKEN_FILE.read(sources.get_token_path(target, "team")) == "new"
    async with running(target, system.store, system.clock) as restored:
        assert [secret_files.read(restored.process, owner) for owner in ("kept", "replaced")] == [{"key": "old"}, {}]

        async def read_last(topic: str) -> Any:
            record = (await records(restored.bus, topic))[-1]
            return system.process.registry.decode(record.value, record.headers)

        assert await read_last("mysql.databases") == replace(database, secret_versions={"admin": 1})
        assert (await read_last("pipeline.catalog")).document == ""
        assert (await read_last("identity.tokens")).call_id == "first"
    assert "credentials/agent-revoked.token" in {withdrawal.name for withdrawal in result.withdrawn}


async def test_a_second_restore_has_the_identities_that_the_first_left_out(system: System) -> None:
    early_ms = await system.step()
    await publish(system, user("stays"), user("leaver"))
    late_ms = await system.step()
    await publish(system, user("leaver", deleted=True))
    await system.step()
    async with running(await system.run_restore(early_ms), system.store, system.clock) as successor:
        await successor.step()

    _, directory, _ = await run_restore(system, late_ms)

    assert set(directory.users) == {"stays"}


async def test_a_database_gets_the_users_that_were_first_saved_after_the_restored_time(system: System) -> None:
    """Version 0.1.0 saved no users, so its restore points lack even their topic."""
    await publish(
        system, DatabaseDefined(name="shop", volume="mysql-shop", kms_key="", data_key=b"", origin="", servers=[])
    )
    then_ms = await system.step()
    await system.bus.create_topics([ACCOUNTS])
    await publish(
        system, *(DatabaseAccountsSaved(volume=name, accounts=b"new") for name in ("mysql-shop", "mysql-later"))
    )
    await system.step()

    target, _, _ = await run_restore(system, then_ms)

    saved: list[Any] = []
    async with open_bus(data_dir=target) as bus:
        await reader.read_once(bus, system.process.registry, ACCOUNTS.name, saved.append)
    assert [(event.volume, event.accounts, bool(event.restore_id)) for event in saved] == [("mysql-shop", b"new", True)]


async def test_a_withdrawal_behind_a_damaged_point_counts(system: System) -> None:
    await publish(system, user("stays"), user("leaver"))
    then_ms = await system.step()
    await system.step()
    await system.step()
    await publish(system, user("leaver", deleted=True))
    await system.step()
    flip(system.objects("points")[2])

    _, directory, result = await run_restore(system, then_ms)

    assert set(directory.users) == {"stays"}
    assert any(warning.startswith("access that was withdrawn later may be back") for warning in result.warnings)
