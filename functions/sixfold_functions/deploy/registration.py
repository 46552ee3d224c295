"""Registers instances. Each has a credential, and an entry in the catalog with its fleet and its tags.

Only an operator decides about fleet and tags. What an agent says about itself is not trusted.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Mapping
from pathlib import Path

from sixfold import credentials
from sixfold.credentials import Principal
from sixfold.errors import UsageError
from sixfold.process import Process
from sixfold_functions.deploy import catalog

KIND = "agent"
FLEET = "production"
"""The fleet of the instances that `sixfold up` starts."""
_FLEET, _ADDRESS = "fleet", "address"


def ensure_credential(data_dir: Path, instance: str, fleet: str = "", address: str = "") -> Path:
    """Creates the credential of an instance if it has none. Returns the path of its token file.

    `fleet` and `address`, if given, are stored with the credential. They are used when the instance's agent first
    connects. Raises UsageError for an invalid fleet name.
    """
    if fleet and not catalog.NAME.fullmatch(fleet):
        raise UsageError(f"fleet is {fleet[:120]!r}; expected {catalog.NAMES}")
    existing = credentials.find(data_dir, kind=KIND, name=instance)
    new_attributes = {name: value for name, value in ((_FLEET, fleet), (_ADDRESS, address)) if value}
    attributes = {**(existing.attributes if existing else {}), **new_attributes}
    return credentials.create(data_dir, kind=KIND, name=instance, attributes=attributes)


def local_credential(data_dir: Path, instance: str) -> Path:
    """Creates a credential for `instance`, a deployment target on this machine, unless one exists.

    Returns the path of the token file. A new instance joins the fleet (group of instances) named `production`.
    """
    fleet = "" if credentials.find(data_dir, kind=KIND, name=instance) else FLEET
    return ensure_credential(data_dir, instance, fleet, loopback_address(data_dir, instance))


def loopback_address(data_dir: Path, instance: str) -> str:
    """Returns a separate address in 127.0.0.0/8 for a local instance, so that all instances can use the same port."""
    first, second, third = hashlib.sha256(f"{data_dir.resolve()}/{instance}".encode()).digest()[:3]
    return f"127.{1 + first % 254}.{second}.{1 + third % 254}"


async def register(
    process: Process, instance: str, *, fleet: str = "", tags: Mapping[str, str] | None = None, launched: bool = False
) -> Path:
    """Registers an instance, or changes its fleet and tags. Returns the path of its token file.

    Without `fleet`, the instance stays in its fleet. `launched` marks an instance that Sixfold starts and may end.
    Raises UsageError for an invalid name or address.
    """
    address = (tags or {}).get(catalog.ADDRESS_TAG, "")
    if address and not catalog.normalize_ip_address(address):
        raise UsageError(f"the address is {address[:80]!r}; expected an IP address, for example 10.0.0.7")
    credential = ensure_credential(process.data_dir, instance, fleet, address)
    async with catalog.changing(process) as deploy_catalog:
        document = _with_fleet_and_tags(
            _get_or_new_instance(deploy_catalog, instance, process.clock.now()), fleet, tags or {}
        )
        await catalog.write(process, ("instance", instance, {**document, "launched": True} if launched else document))
    return credential


async def register_agent(process: Process, agent: Principal) -> None:
    """Records that an instance has a deployment agent.

    If the instance has no fleet or no address yet, the missing value is taken from the agent's credential.
    """
    if (await catalog.read(process)).all("instance").get(agent.name, {}).get("hasAgent"):
        return
    async with catalog.changing(process) as deploy_catalog:
        document = _get_or_new_instance(deploy_catalog, agent.name, process.clock.now())
        address = catalog.get_tag(document, catalog.ADDRESS_TAG) or agent.attributes.get(_ADDRESS, "")
        fleet = document.get("fleet") or agent.attributes.get(_FLEET, "")
        document = _with_fleet_and_tags(document, fleet, {catalog.ADDRESS_TAG: address} if address else {})
        await catalog.write(process, ("instance", agent.name, {**document, "hasAgent": True}))


async def deregister(process: Process, instance: str) -> None:
    """Removes an instance from the catalog and revokes its credential. An unknown instance is no error."""
    credentials.revoke(process.data_dir, kind=KIND, name=instance)
    if instance in (await catalog.read(process)).all("instance"):
        await catalog.write(process, ("instance", instance, None))


def _get_or_new_instance(deploy_catalog: catalog.Catalog, instance: str, now_s: float) -> catalog.Document:
    return deploy_catalog.all("instance").get(instance) or catalog.new_instance(instance, secrets.token_hex(5), now_s)


def _with_fleet_and_tags(document: catalog.Document, fleet: str, tags: Mapping[str, str]) -> catalog.Document:
    merged = {tag["Key"]: tag.get("Value", "") for tag in document["tags"]} | dict(tags)
    changed = {**document, "tags": [{"Key": key, "Value": value} for key, value in merged.items()]}
    return {**changed, "fleet": fleet} if fleet else changed
