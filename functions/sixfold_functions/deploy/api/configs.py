"""Operations for deployment configurations."""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from sixfold.errors import UsageError
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.deploy import catalog, plan
from sixfold_functions.deploy.api.request import Request, build_arn, to_members
from sixfold_functions.deploy.entries import Config, MinimumHealthyHosts, ZonalConfig
from sixfold_functions.shared.aws.operation import Access, Operation, Result

CONFIGS_MAX = 200
WAIT_MINUTES_MAX = 2880
"""CodeDeploy's limit for the waits of a deployment: two days."""
DEFAULTS = {
    "Server": f"{plan.PREFIX}OneAtATime",
    "Lambda": f"{plan.PREFIX}LambdaAllAtOnce",
    "ECS": f"{plan.PREFIX}ECSAllAtOnce",
}
"""The default configuration of a group, by compute platform."""


def _build_routing_configs(platform: str, canaries: tuple[int, ...], linears: Mapping[str, int]) -> dict[str, Config]:
    """Returns the predefined CodeDeploy configurations (all at once, canary, linear) for `platform`, by name.

    `canaries` has the minutes of each canary configuration. `linears` has the minutes per step of each linear one.
    """
    routings: dict[str, dict[str, Any]] = {"AllAtOnce": {"type": "AllAtOnce"}}
    for minutes in canaries:
        canary = {"canaryPercentage": 10, "canaryInterval": minutes}
        routings[f"Canary10Percent{minutes}Minutes"] = {"type": "TimeBasedCanary", "timeBasedCanary": canary}
    for name, minutes in linears.items():
        linear = {"linearPercentage": 10, "linearInterval": minutes}
        routings[f"Linear10PercentEvery{name}"] = {"type": "TimeBasedLinear", "timeBasedLinear": linear}
    configs = (
        Config(name=f"{plan.PREFIX}{platform}{name}", compute_platform=platform, traffic_routing_config=routing)
        for name, routing in routings.items()
    )
    return {config.name: config for config in configs}


_PREDEFINED: Mapping[str, Config] = {
    **plan.BUILT_IN,
    **_build_routing_configs("Lambda", (5, 10, 15, 30), {"1Minute": 1, "2Minutes": 2, "3Minutes": 3, "10Minutes": 10}),
    **_build_routing_configs("ECS", (5, 15), {"1Minutes": 1, "3Minutes": 3}),
}


def _find(request: Request, name: str) -> Config:
    if name in _PREDEFINED:
        config_id = str(uuid.uuid5(uuid.NAMESPACE_URL, name))
        return replace(_PREDEFINED[name], id=config_id)
    if name not in request.catalog.configs:
        raise AwsError("DeploymentConfigDoesNotExistException", f"No deployment configuration found for name: {name}")
    return request.catalog.configs[name]


def check_use(request: Request, name: str, platform: str) -> None:
    """Raises AwsError unless the deployment configuration `name` exists and is for the compute platform `platform`."""
    config_platform = _find(request, name).compute_platform
    if config_platform != platform:
        message = (
            f"The deployment configuration {name} is for the compute platform {config_platform}; expected {platform}"
        )
        raise AwsError("InvalidComputePlatformException", message)


def resolve_name(request: Request, name: str) -> str:
    """Returns the full name of a configuration that a command names; see `plan.CONFIGS`. Raises UsageError."""
    try:
        return plan.resolve_config(name, request.catalog.configs).name
    except plan.PlanError as error:
        raise UsageError(f"--{error}") from None


async def _authorize_name(request: Request) -> str:
    name: str = request.parameters["deploymentConfigName"]
    await request.authorize(build_arn("deploymentconfig", name))
    return name


async def _create(request: Request) -> Result:
    name = await _authorize_name(request)
    stored = request.catalog.configs
    if name.startswith(plan.PREFIX):
        message = f"The prefix {plan.PREFIX} is reserved for predefined configuration names"
        raise AwsError("InvalidDeploymentConfigNameException", message)
    config = msgspec.convert(request.parameters, Config)
    if config.compute_platform == "Server":
        _check_for_servers(config)
    else:
        _check_routing(config)
    if name in stored:
        raise AwsError("DeploymentConfigAlreadyExistsException", f"{name} already exists.")
    if len(stored) >= CONFIGS_MAX:
        raise AwsError("DeploymentConfigLimitExceededException", f"There are {CONFIGS_MAX} configurations; delete one")
    config = replace(config, id=str(uuid.uuid4()), create_time=request.now_s)
    await request.commit(catalog.CONFIGS.put(name, config))
    return {"deploymentConfigId": config.id}


def _check_for_servers(config: Config) -> None:
    if config.traffic_routing_config is not None:
        message = "Traffic routing configuration should be null for Server deployment configuration"
        raise AwsError("InvalidTrafficRoutingConfigurationException", message)
    _check_healthy(config.minimum_healthy_hosts or MinimumHealthyHosts(), "InvalidMinimumHealthyHostValueException")
    zonal = config.zonal_config or ZonalConfig()
    code = "InvalidZonalDeploymentConfigurationException"
    if zonal.minimum_healthy_hosts_per_zone:
        _check_healthy(zonal.minimum_healthy_hosts_per_zone, code)
    for member, wait_s in (
        ("firstZoneMonitorDurationInSeconds", zonal.first_zone_wait_s),
        ("monitorDurationInSeconds", zonal.wait_s),
    ):
        if not 0 <= (wait_s or 0) <= 60 * WAIT_MINUTES_MAX:
            raise AwsError(code, f"{member} is {wait_s}; expected 0 to {60 * WAIT_MINUTES_MAX}")


def _check_healthy(hosts: MinimumHealthyHosts, code: str) -> None:
    kind = hosts.type
    value = hosts.value or 0
    if not kind:
        raise AwsError(code, "The minimum healthy hosts need a type: HOST_COUNT or FLEET_PERCENT")
    if value < 0 or (kind == "FLEET_PERCENT" and value >= 100):
        limit = " and less than 100" if kind == "FLEET_PERCENT" else ""
        raise AwsError(code, f"The value for the minimum healthy hosts with type of {kind} should be positive{limit}")


def _check_routing(config: Config) -> None:
    platform = config.compute_platform
    routing = config.traffic_routing_config or {}
    if config.minimum_healthy_hosts:
        raise AwsError("InvalidMinimumHealthyHostValueException", f"A {platform} configuration has no healthy hosts")
    if config.zonal_config:
        raise AwsError("InvalidZonalDeploymentConfigurationException", f"A {platform} configuration has no zones")
    details = {"TimeBasedCanary": {"timeBasedCanary"}, "TimeBasedLinear": {"timeBasedLinear"}}
    if routing.keys() != {"type", *details.get(routing.get("type", ""), ())}:
        message = f"A {platform} configuration needs a trafficRoutingConfig with a type and the settings of that type"
        raise AwsError("InvalidTrafficRoutingConfigurationException", message)
    for member, prefix in (("timeBasedCanary", "canary"), ("timeBasedLinear", "linear")):
        if member in routing and not 0 < routing[member].get(f"{prefix}Percentage", 0) < 100:
            raise AwsError("InvalidTrafficRoutingConfigurationException", f"Expected a {prefix}Percentage of 1 to 99")


async def _get(request: Request) -> Result:
    config = _find(request, await _authorize_name(request))
    return {"deploymentConfigInfo": {**to_members(config), "computePlatform": config.compute_platform}}


async def _list(request: Request) -> Result:
    await request.authorize(build_arn("deploymentconfig", "*"))
    return request.paginate_names("deploymentConfigsList", (*_PREDEFINED, *request.catalog.configs))


async def _delete(request: Request) -> Result:
    name = await _authorize_name(request)
    if name in _PREDEFINED:
        raise AwsError("InvalidOperationException", "Can not delete a predefined deployment configuration")
    if name not in request.catalog.configs:
        await request.commit()
    elif any(group.config_name == name for group in request.catalog.groups.values()):
        raise AwsError("DeploymentConfigInUseException", f"A deployment group still uses the configuration {name}")
    else:
        await request.commit(catalog.CONFIGS.delete(name))
    return {}


OPERATIONS: Mapping[str, Operation[Request]] = {
    "CreateDeploymentConfig": Operation(_create, Access.LOCKED_WRITE),
    "GetDeploymentConfig": Operation(_get, Access.READ),
    "ListDeploymentConfigs": Operation(_list, Access.READ),
    "DeleteDeploymentConfig": Operation(_delete, Access.LOCKED_WRITE),
}
