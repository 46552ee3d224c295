"""The catalog: applications, deployment groups, configurations, revisions, instances, fleets, load balancers, alarms.

Each entry is a JSON document in the topic `deploy.catalog`. Where CodeDeploy has a structure for it, the document has
that structure's members, with times in Unix seconds:

| kind | key | structure | members of our own |
|---|---|---|---|
| application | id | `ApplicationInfo` | `tags` |
| group | id | `DeploymentGroupInfo` | `applicationId` in place of `applicationName`, `tags`, `sixfold` (`plan.Extras`) |
| config | name | `DeploymentConfigInfo` | |
| revision | `<application id>/<hash>` | `RevisionInfo` | |
| instance | name | `InstanceInfo` | `fleet`, `hasAgent`, `launched` |

`fleet.py`, `traffic/` and `alarms.py` describe the other kinds. A fleet is what CodeDeploy calls an Auto Scaling group.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any, Literal

from sixfold.bus import Bus
from sixfold.bus.reader import TopicView
from sixfold.clock import SystemClock
from sixfold.files.lock import FileLock
from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Event
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.deploy import DeployCatalogChanged
from sixfold_functions.deploy import topics

Document = dict[str, Any]
Kind = Literal["application", "group", "config", "revision", "instance", "fleet", "balancer", "alarm"]
Change = tuple[Kind, str, Document | None]
"""Kind, key and new document of an entry. None deletes it."""

NAME = re.compile(r"[A-Za-z0-9+=,.@_-]{1,100}")
"""Valid names of applications, groups and fleets."""
NAMES = "1 to 100 letters, digits or + = , . @ _ -"
"""The same for people."""
ROLLBACK_EVENTS = ("DEPLOYMENT_FAILURE", "DEPLOYMENT_STOP_ON_ALARM", "DEPLOYMENT_STOP_ON_REQUEST")
ADDRESS_TAG, ZONE_TAG = "Address", "Zone"
"""Tags of an instance: the IP address at which load balancers reach it, and its zone."""
SELECTORS = ("autoScalingGroups", "ec2TagFilters", "ec2TagSet", "onPremisesInstanceTagFilters", "onPremisesTagSet")
"""Members of a group that select its instances."""


class Catalog:
    """The current entries. Callers must not change the documents; `write` stores changed copies."""

    def __init__(self) -> None:
        self._entries: dict[str, dict[str, Document]] = defaultdict(dict)
        self._ids: dict[tuple[str, str], str] = {}
        """Ids by (application id, group name), and by ("", application name)."""

    def apply(self, event: Event) -> None:
        """Applies an event of the topic. Raises ValueError if its document is not valid."""
        if not isinstance(event, DeployCatalogChanged):
            return
        kind, _, key = event.entry.partition("/")
        document = json.loads(event.document) if event.document else None
        try:
            name = document and _name_of(kind, document)
        except (KeyError, TypeError) as error:
            raise ValueError(f"the document of {event.entry} lacks {error}") from error
        before = self._entries[kind].pop(key, None)
        if before and (old := _name_of(kind, before)) and self._ids.get(old) == key:
            del self._ids[old]
        if document:
            self._entries[kind][key] = document
        if name:
            self._ids[name] = key

    def all(self, kind: Kind) -> Mapping[str, Document]:
        """Returns the documents of a kind, by key."""
        return self._entries[kind]

    def application(self, name: str) -> Document | None:
        """Returns the application with this name, or None."""
        return self.all("application").get(self._ids.get(("", name), ""))

    def group(self, application: str, name: str) -> Document | None:
        """Returns the deployment group with these names, or None."""
        found = self.application(application)
        return found and self.all("group").get(self._ids.get((found["applicationId"], name), ""))

    def selected(self, group: Mapping[str, Any]) -> list[Document]:
        """Returns the instances that a group selects, sorted by name."""
        return [each for _, each in sorted(self.all("instance").items()) if selects(group, each)]


def _name_of(kind: str, document: Document) -> tuple[str, str] | None:
    if kind == "application":
        return "", document["applicationName"]
    return (document["applicationId"], document["deploymentGroupName"]) if kind == "group" else None


def selects(group: Mapping[str, Any], instance: Document) -> bool:
    """Returns whether an instance is in one of the group's fleets or matches its tags.

    An instance matches a list of filters if it matches one of them, and a tag set if it matches all its lists. Filters
    for EC2 and for on-premises instances mean the same. Source: CodeDeploy user guide, "Tagging instances".
    """
    if any(each["name"] == instance.get("fleet") for each in group.get("autoScalingGroups", ())):
        return True
    sets = (
        [[*group.get("ec2TagFilters", ()), *group.get("onPremisesInstanceTagFilters", ())]],
        group.get("ec2TagSet", {}).get("ec2TagSetList", ()),
        group.get("onPremisesTagSet", {}).get("onPremisesTagSetList", ()),
    )
    return any(lists and all(matches(filters, instance) for filters in lists) for lists in sets)


def matches(filters: Iterable[Mapping[str, str]], instance: Document) -> bool:
    """Returns whether a tag of the instance matches one of CodeDeploy's `TagFilter`s."""
    return any(
        (each.get("Type") == "VALUE_ONLY" or tag.get("Key") == each.get("Key"))
        and (each.get("Type") == "KEY_ONLY" or tag.get("Value", "") == each.get("Value", ""))
        for each in filters
        for tag in instance.get("tags", ())
    )


def tag_of(instance: Document, key: str) -> str:
    """Returns the value of an instance's tag; empty if it has none."""
    return next((each.get("Value", "") for each in instance.get("tags", ()) if each.get("Key") == key), "")


def ip_address(text: str) -> str:
    """Returns an IP address in its normal form; empty if `text` is none."""
    try:
        return "" if "%" in text else str(ipaddress.ip_address(text))  # the zone after a % may be any text
    except ValueError:
        return ""


def new_application(name: str, application_id: str, now_s: float, platform: str = "Server") -> Document:
    """Returns the document of a new application."""
    return {"applicationId": application_id, "applicationName": name, "computePlatform": platform, "createTime": now_s}


def new_group(application_id: str, name: str, group_id: str) -> Document:
    """Returns a group with Sixfold's defaults, which are stricter than CodeDeploy's.

    It has the instances of the fleet with its name. Any failure stops a deployment, and it is rolled back.
    """
    return {
        "applicationId": application_id,
        "deploymentGroupId": group_id,
        "deploymentGroupName": name,
        "deploymentConfigName": "CodeDeployDefault.OneAtATime",
        "computePlatform": "Server",
        "autoScalingGroups": [{"name": name}],
        "autoRollbackConfiguration": {"enabled": True, "events": [*ROLLBACK_EVENTS]},
        "sixfold": {"stopOnFailure": True},
    }


def new_instance(name: str, suffix: str, now_s: float) -> Document:
    """Returns an instance without tags. `suffix` makes its ARN differ from those of earlier instances of that name."""
    arn = f"arn:aws:codedeploy:{account.REGION}:{account.ACCOUNT}:instance/{name}_{suffix}"
    return {"instanceName": name, "instanceArn": arn, "registerTime": now_s, "tags": []}


class _OpenCatalog:
    """Keeps a Catalog up to date with its topic."""

    def __init__(self, process: Process) -> None:
        self.catalog = Catalog()
        self.view = process.follower("deploy.catalog", self.catalog.apply)
        self.lock = FileLock(process.data_dir / "deploy.catalog.lock")

    async def close(self) -> None:
        await self.view.close()


async def _open(process: Process) -> _OpenCatalog:
    await topics.ensure(process.require_bus())
    return _OpenCatalog(process)


async def read(process: Process, *, age_s_max: float = 0.0) -> Catalog:
    """Returns the catalog with all changes until now, or until `age_s_max` seconds ago. Raises BusError."""
    opened = await process.resources.get(_open)
    await opened.view.catch_up(age_s_max=age_s_max)
    return opened.catalog


async def snapshot(bus: Bus, registry: TypeRegistry) -> Catalog:
    """Reads the catalog once, for a caller without a Process. The topic must exist. Raises BusError."""
    known = Catalog()
    view = TopicView(bus, registry, SystemClock(), "deploy.catalog", known.apply)
    try:
        await view.catch_up()
    finally:
        await view.close()
    return known


@contextlib.asynccontextmanager
async def changing(process: Process) -> AsyncIterator[Catalog]:
    """Yields the current catalog to a caller that reads entries and then changes them. Calls must not be nested.

    Meanwhile, no other such caller with the same data folder runs, so none overwrites the change of another.
    """
    async with (await process.resources.get(_open)).lock.held(process.clock):
        yield await read(process)


async def write(process: Process, *changes: Change) -> None:
    """Stores changes. They are durable, and `read` has them, when this returns. Raises BusError."""
    known = await read(process)
    events = [
        DeployCatalogChanged(
            entry=f"{kind}/{key}", document=_encoded(document), previous=_encoded(known.all(kind).get(key))
        )
        for kind, key, document in changes
    ]
    if events:
        await Publisher(process.require_bus(), source="/deploy/catalog", clock=process.clock).publish(*events)
        await read(process)


def _encoded(document: Document | None) -> str:
    return "" if document is None else json.dumps(document, separators=(",", ":"))
