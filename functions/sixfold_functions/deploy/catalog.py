"""The catalog: applications, deployment groups, configurations, revisions, instances, fleets, load balancers, alarms.

Each entry is a JSON document in the topic `deploy.catalog`. Where CodeDeploy has a structure for it, the document has
that structure's members, with times in Unix seconds:

| kind | key | structure | members of our own |
|---|---|---|---|
| application | id | `ApplicationInfo` | `tags` |
| group | id | `DeploymentGroupInfo` | `applicationId` in place of `applicationName`, `tags`, `sixfold` (`plan.Extras`) |
| config | name | `DeploymentConfigInfo` | |
| revision | `<application id>/<hash>` | `RevisionInfo` | |
| instance | name | `InstanceInfo` | `fleet`, `hasAgent`, `launched`, `launchedFor` |

`fleet.py`, `traffic/` and `alarms.py` describe the other kinds. A fleet is what CodeDeploy calls an Auto Scaling group.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping
from typing import Any

from sixfold.bus import Bus
from sixfold.bus.reader import TopicView
from sixfold.clock import SystemClock
from sixfold.gateway.aws import account
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.deploy import DeployCatalogChanged
from sixfold_functions.catalog import Change as Change
from sixfold_functions.catalog import Document as Document
from sixfold_functions.catalog import Documents, Store

NAME = re.compile(r"[A-Za-z0-9+=,.@_-]{1,100}")
"""Valid names of applications, groups and fleets."""
NAMES = "1 to 100 letters, digits or + = , . @ _ -"
"""Describes `NAME` in error messages."""
ROLLBACK_EVENTS = ("DEPLOYMENT_FAILURE", "DEPLOYMENT_STOP_ON_ALARM", "DEPLOYMENT_STOP_ON_REQUEST")
ADDRESS_TAG, ZONE_TAG = "Address", "Zone"
"""Tags of an instance: the IP address at which load balancers reach it, and its zone."""
SELECTORS = ("autoScalingGroups", "ec2TagFilters", "ec2TagSet", "onPremisesInstanceTagFilters", "onPremisesTagSet")
"""Members of a group that select its instances."""


class Catalog(Documents):
    """The current entries of the deploy catalog, such as applications, groups and instances, with lookups by name."""

    def __init__(self) -> None:
        super().__init__()
        self._ids: dict[tuple[str, str], str] = {}
        """Ids by (application id, group name), and by ("", application name)."""

    def index(self, kind: str, key: str, before: Document | None, after: Document | None) -> None:
        name = after and _index_name(kind, after)
        if before and (old := _index_name(kind, before)) and self._ids.get(old) == key:
            del self._ids[old]
        if name:
            self._ids[name] = key

    def application(self, name: str) -> Document | None:
        """Returns the application with this name, or None."""
        return self.all("application").get(self._ids.get(("", name), ""))

    def group(self, application: str, name: str) -> Document | None:
        """Returns the deployment group `name` of the application `application`, or None."""
        owner = self.application(application)
        return owner and self.all("group").get(self._ids.get((owner["applicationId"], name), ""))

    def select_instances(self, group: Mapping[str, Any]) -> list[Document]:
        """Returns the instances that belong to a deployment group through its tag filters or fleets, sorted by name."""
        return [instance for _, instance in sorted(self.all("instance").items()) if selects(group, instance)]


def _index_name(kind: str, document: Document) -> tuple[str, str] | None:
    if kind == "application":
        return "", document["applicationName"]
    return (document["applicationId"], document["deploymentGroupName"]) if kind == "group" else None


def selects(group: Mapping[str, Any], instance: Document) -> bool:
    """Returns whether an instance is in one of the group's fleets or matches its tags.

    An instance matches a list of filters if it matches one of them, and a tag set if it matches all its lists. Filters
    for EC2 and for on-premises instances mean the same. Source: CodeDeploy user guide, "Tagging instances".
    """
    if any(fleet["name"] == instance.get("fleet") for fleet in group.get("autoScalingGroups", ())):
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
        (tag_filter.get("Type") == "VALUE_ONLY" or tag.get("Key") == tag_filter.get("Key"))
        and (tag_filter.get("Type") == "KEY_ONLY" or tag.get("Value", "") == tag_filter.get("Value", ""))
        for tag_filter in filters
        for tag in instance.get("tags", ())
    )


def get_tag(instance: Document, key: str) -> str:
    """Returns the value of an instance's tag; empty if it has none."""
    return next((tag.get("Value", "") for tag in instance.get("tags", ()) if tag.get("Key") == key), "")


def normalize_ip_address(text: str) -> str:
    """Returns an IP address in its normal form; empty if `text` is not an IP address."""
    try:
        return "" if "%" in text else str(ipaddress.ip_address(text))  # the zone after a % may be any text
    except ValueError:
        return ""


def new_application(name: str, application_id: str, now_s: float, platform: str = "Server") -> Document:
    """Returns the document of a new application."""
    return {"applicationId": application_id, "applicationName": name, "computePlatform": platform, "createTime": now_s}


def new_group(application_id: str, name: str, group_id: str) -> Document:
    """Returns a new deployment group with Sixfold's defaults, which are stricter than CodeDeploy's.

    The group deploys to the fleet of instances named `name`. Any failure stops a deployment and rolls it back.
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


STORE = Store(DeployCatalogChanged, Catalog)
read, changing, write = STORE.read, STORE.lock, STORE.write


async def snapshot(bus: Bus, registry: TypeRegistry) -> Catalog:
    """Reads the catalog once, for a caller without a Process. The topic must exist. Raises BusError."""
    catalog = Catalog()
    view = TopicView(bus, registry, SystemClock(), "deploy.catalog", catalog.apply)
    try:
        await view.catch_up()
    finally:
        await view.close()
    return catalog
