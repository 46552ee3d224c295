"""Which permissions the caller of a release needs for the ACLs that the code declares."""

from __future__ import annotations

import uuid

import pytest
from msgspec.structs import replace
from tests.cloud.iam import principals
from tests.cloud.kms.local_system import System
from tests.cloud.serverless.isolation.launches import create_version

from sixfold import errors, topics
from sixfold.bus.acls import AccessList, Acl
from sixfold.gateway.aws.account import format_kafka_arn
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless.isolation import permissions
from sixfold_functions.serverless.model import Alias, Configuration, Declaration, Secrets, Version

OWN = Declaration(name="own", topics=("orders",))


async def find_denial(system: System, version: Version, previous: Alias | None = None) -> str:
    """Returns the action and the resource that the user `ann` lacks; empty for none."""
    user = (await iam.read_directory(system.process)).users["ann"]
    session = iam.Session(
        access_key_id="", kind=iam.USER, role="", name="ann", issued_at_s=0, expires_at_s=1, principal_id=user.unique_id
    )
    call = permissions.open_call(system.process, iam.Caller.without_connection(session), uuid.uuid4().hex)
    try:
        await permissions.authorize(call, version, previous)
    except AwsError as error:
        action, _, _, resource, *_ = error.message.partition("kafka-cluster:")[2].split()
        return f"{action} {resource.rpartition(':')[2]}"
    return ""


async def test_what_belongs_to_the_services_or_to_other_functions_needs_a_permission(system: System) -> None:
    pushes = format_kafka_arn("topic", "git.pushed")
    await principals.create_user(
        system, "ann", {"Effect": "Allow", "Action": "kafka-cluster:ReadData", "Resource": pushes}
    )
    draft = await create_version(system.process)
    cases: list[tuple[Acl | Declaration, str]] = [
        (Acl("topic", "orders.*", topics.READ), ""),
        (Acl("topic", "git.pushed", topics.READ), ""),
        (Acl("topic", "system.processes", topics.WRITE), ""),
        (Acl("topic", "kms.requests", topics.WRITE), ""),
        (Acl("group", "other", ("Describe",)), ""),
        (Acl("topic", "git.pushed", topics.WRITE), "WriteData topic/git.pushed"),
        (Acl("topic", "iam.calls", ("Delete",)), "WriteData topic/iam.calls"),
        (Acl("topic", "iam.future", ()), "ReadData topic/iam.future"),
        (Acl("topic", "system.replies", topics.READ), "ReadData topic/system.replies"),
        (Acl("topic", "kms.replies", topics.WRITE), "WriteData topic/kms.replies"),
        (Acl("topic", "i[a]m.direc*", topics.WRITE), "WriteData topic/iam.directory"),
        (Acl("topic", "iam.z*", topics.READ), "ReadData topic/iam.z*"),
        (Acl("group", "other", ("Read",)), "AlterGroup group/other"),
        (Acl("group", "kms.serve", ("Describe",)), "DescribeGroup group/kms.serve"),
        (Declaration(name="kms.future", topics=()), "AlterGroup group/kms.future"),
        (Declaration(name="own", topics=("kms.keys",)), "ReadData topic/kms.keys"),
        (Declaration(name="own", topics=(), dead_letter_topic="kms.keys"), "WriteData topic/kms.keys"),
    ]
    for declared, expected in cases:
        acls, functions = ([declared], (OWN,)) if isinstance(declared, Acl) else ([], (declared,))
        resolved = await permissions.resolve_acls(system.process, acls, functions)
        version = replace(draft, declarations=functions, acls=resolved)
        assert await find_denial(system, version) == expected, declared

    access = AccessList(await permissions.resolve_acls(system.process, [Acl("topic", "*.new", topics.READ)], [OWN]))
    assert [access.is_allowed("Read", "topic", name) for name in ("shop.new", "iam.new")] == [True, False]
    for invalid in (Acl("group", "*", ("Describe",)), Acl("topic", "x" * permissions.ACLS_BYTES_MAX, ())):
        with pytest.raises(errors.UsageError, match="expected"):
            await permissions.resolve_acls(system.process, [invalid], [OWN])


async def test_the_systems_kafka_user_needs_the_permission_for_every_topic(
    system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    await principals.create_user(system, "ann")
    version = await create_version(system.process)
    assert await find_denial(system, version) == ""
    monkeypatch.setattr(Process, "bus_url", "kafka://broker:9092")  # the decision uses only the kind of the bus
    assert await find_denial(system, version) == "WriteData topic/*"
    own_user = Configuration(variable_names=("SIXFOLD_KAFKA_USER",))
    assert await find_denial(system, replace(version, configuration=own_user)) == ""
    secrets = Secrets(own_user.variable_names)
    previous = Alias(application="shop", name="live", number=1, revision=1, secrets=secrets)
    assert await find_denial(system, replace(version, secrets=secrets), previous) == ""
    assert await find_denial(system, replace(version, configuration=own_user), previous) == "WriteData topic/*"
