"""The catalog: applications, deployment groups, configurations, revisions, instances, fleets, load balancers, alarms.

It is stored in the topic `deploy.catalog`. `entries.py` defines the entries.
"""

from __future__ import annotations

import re

from sixfold.bus import Bus, reader
from sixfold.errors import UsageError
from sixfold.gateway.aws import account
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.deploy import DeployCatalogChanged, DeploymentChanged
from sixfold_events.unique_ids import NO_INSTANCE, InstanceId
from sixfold_functions.deploy.balancers.settings import Balancer
from sixfold_functions.deploy.entries import (
    ROLLBACK_EVENTS,
    Alarm,
    Application,
    Config,
    Extras,
    Fleet,
    Group,
    Instance,
    Reference,
    Revision,
    RollbackConfiguration,
    Selection,
    Upload,
)
from sixfold_functions.shared.catalog import Change as Change
from sixfold_functions.shared.catalog import Entries, Kind, Store

NAME = re.compile(r"[A-Za-z0-9+=,.@_-]{1,100}")
"""Valid names of applications, groups and fleets."""
NAMES = "1 to 100 letters, digits or + = , . @ _ -"
"""Describes `NAME` in error messages."""

APPLICATIONS = Kind("application", Application)
"""By id."""
GROUPS = Kind("group", Group)
"""By id."""
UPLOADS = Kind("upload", Upload)
"""By id, in the order in which they were finished."""
REVISIONS = Kind("revision", Revision)
"""By `<application id>/<hash of location>`. The key of each kind below is the entry's name."""
CONFIGS = Kind("config", Config)
INSTANCES = Kind("instance", Instance)
FLEETS = Kind("fleet", Fleet)
BALANCERS = Kind("balancer", Balancer)
ALARMS = Kind("alarm", Alarm)


class Catalog(Entries):
    """The current entries of the deploy catalog, with lookups by name."""

    kinds = (APPLICATIONS, GROUPS, UPLOADS, REVISIONS, CONFIGS, INSTANCES, FLEETS, BALANCERS, ALARMS)

    def __init__(self) -> None:
        super().__init__()
        self.applications = self[APPLICATIONS]
        self.groups = self[GROUPS]
        self.uploads = self[UPLOADS]
        self.revisions = self[REVISIONS]
        self.configs = self[CONFIGS]
        self.instances = self[INSTANCES]
        self.fleets = self[FLEETS]
        self.balancers = self[BALANCERS]
        self.alarms = self[ALARMS]
        self.deleted_group_ids: set[str] = set()
        self._ids: dict[tuple[str, str], str] = {}
        """Ids by (application id, group name), and by ("", application name)."""

    def index(self, kind: str, key: str, before: object, after: object) -> None:
        if kind == GROUPS.name and after is None:
            self.deleted_group_ids.add(key)
        elif kind == GROUPS.name:
            self.deleted_group_ids.discard(key)
        old_name = _get_index_name(before)
        new_name = _get_index_name(after)
        if old_name and self._ids.get(old_name) == key:
            del self._ids[old_name]
        if new_name:
            self._ids[new_name] = key

    def find_application(self, name: str) -> Application | None:
        """Returns the application with this name, or None."""
        return self.applications.get(self._ids.get(("", name), ""))

    def find_group(self, application: str, name: str) -> Group | None:
        """Returns the deployment group `name` of `application`, or None."""
        owner = self.find_application(application)
        if owner is None:
            return None
        return self.groups.get(self._ids.get((owner.id, name), ""))

    def get_current_names(self, deployment: DeploymentChanged) -> tuple[str, str]:
        """Returns the current names of a deployment's application and group.

        If the application or the group was deleted, returns the names that are stored with the deployment.
        """
        group = self.groups.get(deployment.group_id)
        application = self.applications.get(group.application_id) if group else None
        if group and application:
            return application.name, group.name
        return deployment.application, deployment.group

    def select_instances(self, selection: Selection) -> list[Instance]:
        """Returns the instances that a deployment group or another selection includes, sorted by name."""
        return [instance for _, instance in sorted(self.instances.items()) if selection.selects(instance)]

    def list_added_instances(self, before: Group, after: Group) -> list[str]:
        """Returns the names of the instances that a group selects only after a change."""
        return [instance.name for instance in self.select_instances(after) if not before.selects(instance)]

    def is_behind_balancer(self, instance: str, balancer: str) -> bool:
        """Returns whether a deployment group that has this load balancer selects the instance."""
        entry = self.instances.get(instance)
        return entry is not None and any(
            balancer in group.balancers.names and group.selects(entry) for group in self.groups.values()
        )

    def select_behind_balancer(self, balancer: str) -> set[str]:
        """Returns the names of the instances that the deployment groups with this load balancer select."""
        groups = [group for group in self.groups.values() if balancer in group.balancers.names]
        return {name for group in groups for name, instance in self.instances.items() if group.selects(instance)}

    def require_balancer(self, name: str) -> Balancer:
        """Returns a load balancer. Raises UsageError if there is none."""
        if name not in self.balancers:
            names = ", ".join(sorted(self.balancers)) or "none"
            raise UsageError(f"there is no load balancer {name!r}; expected one of: {names}")
        return self.balancers[name]

    def get_instance_id(self, instance: str) -> InstanceId:
        """Returns the unique id of an instance; empty if it does not exist."""
        return InstanceId(self.instances[instance].arn) if instance in self.instances else NO_INSTANCE

    def address(self, instance: str) -> str:
        """Returns the address of an instance; empty if it has none or does not exist."""
        return self.instances[instance].address if instance in self.instances else ""


def _get_index_name(entry: object) -> tuple[str, str] | None:
    if isinstance(entry, Application):
        return "", entry.name
    if isinstance(entry, Group):
        return entry.application_id, entry.name
    return None


def check_name(label: str, name: str) -> None:
    """Raises UsageError if `name` is not valid for an application, a group or a fleet."""
    if not NAME.fullmatch(name):
        raise UsageError(f"{label} is {name[:120]!r}; expected {NAMES}")


def new_application(name: str, application_id: str, now_s: float, platform: str = "Server") -> Application:
    """Returns an application without tags."""
    return Application(id=application_id, name=name, create_time=now_s, compute_platform=platform)


def new_group(application_id: str, name: str, group_id: str) -> Group:
    """Returns a new deployment group with Sixfold's defaults, which are stricter than CodeDeploy's.

    The group deploys to the fleet of instances named `name`. Any failure stops a deployment and rolls it back.
    """
    return Group(
        id=group_id,
        name=name,
        application_id=application_id,
        compute_platform="Server",
        config_name="CodeDeployDefault.OneAtATime",
        fleets=(Reference(name),),
        rollback=RollbackConfiguration(enabled=True, events=ROLLBACK_EVENTS),
        extras=Extras(stop_on_failure=True),
    )


def new_instance(name: str, suffix: str, now_s: float) -> Instance:
    """Returns an instance without tags. `suffix` makes its ARN differ from those of earlier instances of that name."""
    arn = f"arn:aws:codedeploy:{account.REGION}:{account.ACCOUNT}:instance/{name}_{suffix}"
    return Instance(name=name, arn=arn, register_time=now_s)


STORE = Store(DeployCatalogChanged, Catalog)
read = STORE.read
lock = STORE.lock
write = STORE.write


async def read_snapshot(bus: Bus, registry: TypeRegistry) -> Catalog:
    """Reads the catalog once, for a caller without a Process. The topic must exist. Raises BusError."""
    catalog = Catalog()
    await reader.read_once(bus, registry, "deploy.catalog", catalog.apply)
    return catalog
