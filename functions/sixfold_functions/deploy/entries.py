"""The entries of the deploy catalog. Times are Unix seconds.

Where CodeDeploy has a structure for an entry, the JSON form of the entry has the members of that structure. The API
therefore converts with `msgspec.convert` and `msgspec.to_builtins`. A member that was never set is omitted; that is why
some numbers and flags default to None. Source: CodeDeploy API reference, "Data Types".
"""

from __future__ import annotations

import fnmatch
import glob
import ipaddress
from collections.abc import Iterable, Mapping
from typing import Any, Self

import msgspec
from msgspec import field
from msgspec.structs import replace

ROLLBACK_EVENTS = ("DEPLOYMENT_FAILURE", "DEPLOYMENT_STOP_ON_ALARM", "DEPLOYMENT_STOP_ON_REQUEST")
ADDRESS_TAG = "Address"
ZONE_TAG = "Zone"
"""Tags of an instance: the IP address at which load balancers reach it, and its zone."""

RevisionLocation = dict[str, Any]
"""CodeDeploy's `RevisionLocation`. It stays JSON, because events carry it and its hash identifies the revision."""


class _Structure(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    pass


class Application(_Structure, frozen=True):
    """CodeDeploy's `ApplicationInfo`, with tags."""

    id: str = field(name="applicationId")
    name: str = field(name="applicationName")
    create_time: float
    compute_platform: str
    tags: dict[str, str] = {}


class Revision(_Structure, frozen=True):
    """A registered revision of an application."""

    location: RevisionLocation
    register_time: float
    description: str | None = None


class Upload(_Structure, frozen=True):
    """A version of an object that a client has uploaded with S3's calls."""

    id: str
    bucket: str
    key: str
    create_time: float
    digest: str = ""
    """Empty while a multipart upload is unfinished."""
    size_bytes: int = 0


class Instance(_Structure, frozen=True):
    """CodeDeploy's `InstanceInfo`, with the instance's fleet."""

    name: str = field(name="instanceName")
    arn: str = field(name="instanceArn")
    register_time: float
    iam_user_arn: str = ""
    iam_session_arn: str = ""
    tags: dict[str, str] = {}
    fleet: str = ""
    has_agent: bool = False
    launched_for: str = ""
    """The fleet for which Sixfold started the instance; empty if Sixfold did not start it."""

    @property
    def address(self) -> str:
        """The value of the tag `Address`; empty if there is none."""
        return self.tags.get(ADDRESS_TAG, "")

    @property
    def zone(self) -> str:
        """The value of the tag `Zone`; empty if there is none."""
        return self.tags.get(ZONE_TAG, "")


def normalize_ip_address(text: str) -> str:
    """Returns an IP address in its normal form; empty if `text` is not an IP address."""
    try:
        return "" if "%" in text else str(ipaddress.ip_address(text))  # the zone after a % may be any text
    except ValueError:
        return ""


class Fleet(_Structure, frozen=True):
    """The settings for starting and stopping the instances of a fleet, which CodeDeploy calls an Auto Scaling group."""

    name: str
    start: str = ""
    """Shell command that starts an instance and prints its address; empty for instances on this machine."""
    stop: str = ""
    timeout_s: float = 300.0
    """Time limit of each command, and of the wait for the agent."""
    copy_of: str = ""
    """For a fleet that a deployment created: the name of the original fleet, even if this is a copy of a copy."""
    profile_id: str = ""
    """The unique id of the instance profile that new instances get."""
    tags: dict[str, str] = {}
    """The tags that new instances get."""


class PrometheusQuery(_Structure, frozen=True):
    """A query that turns an alarm on while it has a result."""

    url: str
    query: str


class Alarm(_Structure, frozen=True):
    """An alarm and the state to which it was last set."""

    name: str
    state: str
    reason: str
    state_time: float
    reason_data: str | None = None
    prometheus: PrometheusQuery | None = None
    metric: dict[str, Any] = {}
    """The parameters of PutMetricAlarm, which DescribeAlarms returns. Sixfold does not interpret them."""
    tags: dict[str, str] = {}


class MinimumHealthyHosts(_Structure, frozen=True):
    """How many instances must stay in service: a `HOST_COUNT` or a `FLEET_PERCENT`."""

    type: str = ""
    value: int | None = None


class ZonalConfig(_Structure, frozen=True):
    """Deploys to one zone at a time, and waits after each."""

    first_zone_wait_s: int | None = field(default=None, name="firstZoneMonitorDurationInSeconds")
    wait_s: int | None = field(default=None, name="monitorDurationInSeconds")
    minimum_healthy_hosts_per_zone: MinimumHealthyHosts | None = None


class Config(_Structure, frozen=True):
    """CodeDeploy's `DeploymentConfigInfo`."""

    name: str = field(name="deploymentConfigName")
    id: str = field(default="", name="deploymentConfigId")
    compute_platform: str = "Server"
    create_time: float | None = None
    minimum_healthy_hosts: MinimumHealthyHosts | None = None
    zonal_config: ZonalConfig | None = None
    traffic_routing_config: dict[str, Any] | None = None
    """For Lambda and ECS. Sixfold does not interpret it."""


class Reference(_Structure, frozen=True):
    """The name of a fleet, an alarm or a load balancer in a group's settings."""

    name: str = ""


class TagFilter(_Structure, frozen=True, rename="pascal"):
    """Matches a tag by `KEY_ONLY`, by `VALUE_ONLY`, or else by key and value.

    `*` in the value matches any text. Source: CodeDeploy user guide, "Create a deployment group".
    """

    key: str | None = None
    value: str | None = None
    type: str | None = None

    def matches(self, key: str, value: str) -> bool:
        """Returns whether a tag matches this filter."""
        key_matches = self.type == "VALUE_ONLY" or key == self.key
        return key_matches and (self.type == "KEY_ONLY" or self._matches_value(value))

    def _matches_value(self, value: str) -> bool:
        literals = (self.value or "").split("*")
        return fnmatch.fnmatchcase(value, "*".join(map(glob.escape, literals)))


TagFilters = tuple[TagFilter, ...]


def matches_any(filters: Iterable[TagFilter], tags: Mapping[str, str]) -> bool:
    """Returns whether one of the tags matches one of the filters."""
    return any(tag_filter.matches(key, value) for tag_filter in filters for key, value in tags.items())


class Ec2TagSet(_Structure, frozen=True):
    """Matches an instance that matches a filter of each list."""

    lists: tuple[TagFilters, ...] = field(default=(), name="ec2TagSetList")


class OnPremisesTagSet(_Structure, frozen=True):
    """The same as `Ec2TagSet`, under another name."""

    lists: tuple[TagFilters, ...] = field(default=(), name="onPremisesTagSetList")


class Selection(_Structure, frozen=True, kw_only=True):
    """The settings with which a deployment group selects its instances."""

    fleets: tuple[Reference, ...] = field(default=(), name="autoScalingGroups")
    ec2_tag_filters: TagFilters = ()
    ec2_tag_set: Ec2TagSet = Ec2TagSet()
    on_premises_instance_tag_filters: TagFilters = ()
    on_premises_tag_set: OnPremisesTagSet = OnPremisesTagSet()

    def selects(self, instance: Instance) -> bool:
        """Returns whether an instance is in one of the fleets or matches the tags.

        An instance matches a list of filters if it matches one of them, and a tag set if it matches all its lists.
        Filters for EC2 and for on-premises instances mean the same. Source: CodeDeploy user guide, "Tagging instances".
        """
        if Reference(instance.fleet) in self.fleets:
            return True
        if matches_any(self.ec2_tag_filters + self.on_premises_instance_tag_filters, instance.tags):
            return True
        tag_sets = (self.ec2_tag_set.lists, self.on_premises_tag_set.lists)
        return any(lists and all(matches_any(filters, instance.tags) for filters in lists) for lists in tag_sets)

    def list_tag_filters(self) -> list[TagFilter]:
        """Returns the filters of all lists and tag sets."""
        lists = [self.ec2_tag_filters, self.on_premises_instance_tag_filters]
        lists += self.ec2_tag_set.lists + self.on_premises_tag_set.lists
        return [tag_filter for filters in lists for tag_filter in filters]

    def with_selection(self, selection: Selection) -> Self:
        """Returns a copy that selects its instances as `selection` does."""
        return replace(self, **{name: getattr(selection, name) for name in Selection.__struct_fields__})


class AlarmConfiguration(_Structure, frozen=True):
    """The alarms that stop a group's deployments."""

    enabled: bool | None = None
    ignore_poll_alarm_failure: bool | None = None
    alarms: tuple[Reference, ...] | None = None

    @property
    def active_names(self) -> list[str]:
        """The names of the alarms; empty if the configuration is not enabled."""
        return [alarm.name for alarm in self.alarms or ()] if self.enabled else []


class RollbackConfiguration(_Structure, frozen=True):
    """The events after which a deployment is rolled back."""

    enabled: bool | None = None
    events: tuple[str, ...] = ()


class DeploymentStyle(_Structure, frozen=True, omit_defaults=False):
    """Whether a deployment replaces the instances, and whether it controls their traffic."""

    deployment_type: str = "IN_PLACE"
    deployment_option: str = "WITHOUT_TRAFFIC_CONTROL"

    @property
    def is_blue_green(self) -> bool:
        """Whether a deployment replaces the instances."""
        return self.deployment_type == "BLUE_GREEN"

    @property
    def controls_traffic(self) -> bool:
        """Whether a deployment takes instances out of a load balancer and puts them back."""
        return self.deployment_option == "WITH_TRAFFIC_CONTROL"


class TerminationOption(_Structure, frozen=True):
    """Whether the old instances are terminated after a blue/green deployment, and when."""

    action: str = ""
    wait_minutes: int | None = field(default=None, name="terminationWaitTimeInMinutes")


class ReadyOption(_Structure, frozen=True):
    """Whether the traffic waits for ContinueDeployment, and how long."""

    action_on_timeout: str = ""
    wait_minutes: int | None = field(default=None, name="waitTimeInMinutes")


class ProvisioningOption(_Structure, frozen=True):
    """Where the new instances of a blue/green deployment come from."""

    action: str = ""


class BlueGreenConfiguration(_Structure, frozen=True):
    """CodeDeploy's `BlueGreenDeploymentConfiguration`."""

    termination: TerminationOption = field(
        default=TerminationOption(), name="terminateBlueInstancesOnDeploymentSuccess"
    )
    ready: ReadyOption = field(default=ReadyOption(), name="deploymentReadyOption")
    provisioning: ProvisioningOption = field(default=ProvisioningOption(), name="greenFleetProvisioningOption")


class LoadBalancerInfo(_Structure, frozen=True):
    """The load balancers of a group. Target groups and classic load balancers mean the same."""

    target_groups: tuple[Reference, ...] = field(default=(), name="targetGroupInfoList")
    classic: tuple[Reference, ...] = field(default=(), name="elbInfoList")
    target_group_pairs: tuple[dict[str, Any], ...] = field(default=(), name="targetGroupPairInfoList")
    """For ECS. Sixfold does not interpret them."""

    @property
    def names(self) -> list[str]:
        """The names of the load balancers."""
        return [balancer.name for balancer in self.target_groups + self.classic]


class DeploymentQueue(_Structure, frozen=True):
    """Whether CreateDeployment queues a deployment behind a running one."""

    status: str = ""


class Extras(_Structure, frozen=True):
    """Settings of a deployment group that only Sixfold has."""

    stop_on_failure: bool = False
    """Whether the first failed instance fails the deployment, whatever the configuration allows."""
    traffic_steps: tuple[int, ...] = ()
    """Blue/green: percentages of the traffic, 1 to 99, that the new instances get in steps before 100."""
    step_s: float = 60.0
    """How long each of these steps lasts."""


class Group(Selection, frozen=True, kw_only=True):
    """CodeDeploy's `DeploymentGroupInfo`, with the id of the application, tags, and Sixfold's own settings."""

    id: str = field(name="deploymentGroupId")
    name: str = field(name="deploymentGroupName")
    application_id: str
    compute_platform: str
    config_name: str = field(name="deploymentConfigName")
    service_role_arn: str = ""
    alarms: AlarmConfiguration = field(default=AlarmConfiguration(), name="alarmConfiguration")
    rollback: RollbackConfiguration = field(default=RollbackConfiguration(), name="autoRollbackConfiguration")
    style: DeploymentStyle = field(default=DeploymentStyle(), name="deploymentStyle")
    blue_green: BlueGreenConfiguration = field(
        default=BlueGreenConfiguration(), name="blueGreenDeploymentConfiguration"
    )
    balancers: LoadBalancerInfo = field(default=LoadBalancerInfo(), name="loadBalancerInfo")
    queue: DeploymentQueue = field(default=DeploymentQueue(), name="deploymentQueue")
    extras: Extras = field(default=Extras(), name="sixfold")
    tags: dict[str, str] = {}
    ecs_services: list[dict[str, str]] | None = None
    """Sixfold does not interpret this and the next member."""
    ec2_deployment_options: dict[str, list[str]] | None = None
