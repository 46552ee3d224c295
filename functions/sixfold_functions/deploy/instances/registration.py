"""Registers instances. Each has a credential, and an entry in the catalog with its fleet and its tags.

Only an operator decides about fleet and tags. What an agent says about itself is not trusted.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import replace

from sixfold.network import credentials
from sixfold.network.credentials import Principal
from sixfold.process import Process
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.entries import ADDRESS_TAG, Instance
from sixfold_functions.iam.client import disassociate_profile, replicate_agent_credentials
from sixfold_functions.shared import secret_changes

KIND = "agent"
FLEET = "production"
"""The fleet of the instances that `sixfold up` starts."""
_FLEET = "fleet"
_ADDRESS = "address"


def ensure_credential(data_dir: Path, instance: str, fleet: str = "", address: str = "") -> Path:
    """Creates the credential of an instance if it has none. Returns the path of its token file.

    `fleet` and `address`, if given, are stored with the credential. They are used when the instance's agent first
    connects. Raises UsageError for an invalid fleet name.
    """
    if fleet:
        catalog.check_name("fleet", fleet)
    existing = credentials.find(data_dir, kind=KIND, name=instance)
    new_attributes = {name: value for name, value in ((_FLEET, fleet), (_ADDRESS, address)) if value}
    attributes = {**(existing.attributes if existing else {}), **new_attributes}
    return credentials.create(data_dir, kind=KIND, name=instance, attributes=attributes)


def ensure_local_credential(data_dir: Path, instance: str) -> Path:
    """Creates a credential for `instance`, a deployment target on this machine, unless one exists.

    Returns the path of the token file. A new instance joins the fleet (group of instances) named `production`.
    """
    fleet = "" if credentials.find(data_dir, kind=KIND, name=instance) else FLEET
    return ensure_credential(data_dir, instance, fleet, assign_loopback_address(data_dir, instance))


def assign_loopback_address(data_dir: Path, instance: str) -> str:
    """Returns a separate address in 127.0.0.0/8 for a local instance, so that all instances can use the same port."""
    first, second, third = hashlib.sha256(f"{data_dir.resolve()}/{instance}".encode()).digest()[:3]
    return f"127.{1 + first % 254}.{second}.{1 + third % 254}"


async def register(process: Process, name: str, *, fleet: str = "", tags: Mapping[str, str] | None = None) -> Path:
    """Registers an instance that Sixfold starts, or changes its fleet and tags. Returns the path of its token file.

    Without `fleet`, the instance stays in its fleet. An operator registers instances through `api/instances.py`.
    """
    tags = tags or {}
    credential = ensure_credential(process.data_dir, name, fleet, tags.get(ADDRESS_TAG, ""))
    await replicate_agent_credentials(process)
    async with catalog.lock(process) as deploy_catalog:
        instance = get_or_new_instance(deploy_catalog, name, process.clock.now())
        instance = replace(instance, fleet=fleet or instance.fleet, tags={**instance.tags, **tags})
        await catalog.write(process, catalog.INSTANCES.put(name, instance))
    return credential


async def register_agent(process: Process, agent: Principal) -> None:
    """Records that an instance has a deployment agent.

    If the instance has no fleet or no address yet, the missing value is taken from the agent's credential.
    """
    instance = (await catalog.read(process)).instances.get(agent.name)
    if instance and instance.has_agent:
        return
    async with catalog.lock(process) as deploy_catalog:
        instance = get_or_new_instance(deploy_catalog, agent.name, process.clock.now())
        address = instance.address or agent.attributes.get(_ADDRESS, "")
        tags = {**instance.tags, ADDRESS_TAG: address} if address else instance.tags
        fleet = instance.fleet or agent.attributes.get(_FLEET, "")
        instance = replace(instance, fleet=fleet, tags=tags, has_agent=True)
        await catalog.write(process, catalog.INSTANCES.put(agent.name, instance))


async def deregister(process: Process, instance: str) -> None:
    """Removes an instance from the catalog, with its profile and its credential. An unknown instance is no error."""
    await disassociate_profile(process, [instance])  # a later instance of this name must not get the role
    if paths := credentials.revoke(process.data_dir, kind=KIND, name=instance):
        await secret_changes.announce(process, *paths)
    await replicate_agent_credentials(process)
    if instance in (await catalog.read(process)).instances:
        await catalog.write(process, catalog.INSTANCES.delete(instance))


def get_or_new_instance(deploy_catalog: catalog.Catalog, name: str, now_s: float) -> Instance:
    """Returns the registered instance `name`, or else a new one that is not stored yet."""
    return deploy_catalog.instances.get(name) or catalog.new_instance(name, secrets.token_hex(5), now_s)
