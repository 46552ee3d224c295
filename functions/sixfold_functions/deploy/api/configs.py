"""Operations for deployment configurations."""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from typing import Any

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.aws.operation import Access, Operation, Result
from sixfold_functions.deploy import plan
from sixfold_functions.deploy.api.request import Request, build_arn
from sixfold_functions.deploy.catalog import Document

CONFIGS_MAX = 200
WAIT_MINUTES_MAX = 2880
"""CodeDeploy's limit for the waits of a deployment: two days."""
DEFAULTS = {
    "Server": f"{plan.PREFIX}OneAtATime",
    "Lambda": f"{plan.PREFIX}LambdaAllAtOnce",
    "ECS": f"{plan.PREFIX}ECSAllAtOnce",
}
"""The default configuration of a group, by compute platform."""


def _build_routing_configs(platform: str, canaries: tuple[int, ...], linears: Mapping[str, int]) -> dict[str, Document]:
    """Returns the predefined CodeDeploy configurations (all at once, canary, linear) for `platform`, by name.

    `canaries` has the minutes of each canary configuration. `linears` has the minutes per step of each linear one.
    """
    routings: dict[str, Document] = {"AllAtOnce": {"type": "AllAtOnce"}}
    for minutes in canaries:
        canary = {"canaryPercentage": 10, "canaryInterval": minutes}
        routings[f"Canary10Percent{minutes}Minutes"] = {"type": "TimeBasedCanary", "timeBasedCanary": canary}
    for name, minutes in linears.items():
        linear = {"linearPercentage": 10, "linearInterval": minutes}
        routings[f"Linear10PercentEvery{name}"] = {"type": "TimeBasedLinear", "timeBasedLinear": linear}
    return {
        f"{plan.PREFIX}{platform}{name}": {"computePlatform": platform, "trafficRoutingConfig": routing}
        for name, routing in routings.items()
    }


_PREDEFINED: Mapping[str, Mapping[str, Any]] = {
    **{name: {**config, "computePlatform": "Server"} for name, config in plan.BUILT_IN.items()},
    **_build_routing_configs("Lambda", (5, 10, 15, 30), {"1Minute": 1, "2Minutes": 2, "3Minutes": 3, "10Minutes": 10}),
    **_build_routing_configs("ECS", (5, 15), {"1Minutes": 1, "3Minutes": 3}),
}


def _find(request: Request, name: str) -> Document:
    if name in _PREDEFINED:
        config_id = str(uuid.uuid5(uuid.NAMESPACE_URL, name))
        return {**_PREDEFINED[name], "deploymentConfigName": name, "deploymentConfigId": config_id}
    if name not in request.catalog.all("config"):
        raise AwsError("DeploymentConfigDoesNotExistException", f"No deployment configuration found for name: {name}")
    return request.catalog.all("config")[name]


def check_use(request: Request, name: str, platform: str) -> None:
    """Raises AwsError unless the deployment configuration `name` exists and is for the compute platform `platform`."""
    config_platform = _find(request, name).get("computePlatform", "Server")
    if config_platform != platform:
        message = (
            f"The deployment configuration {name} is for the compute platform {config_platform}; expected {platform}"
        )
        raise AwsError("InvalidComputePlatformException", message)


async def _authorize_name(request: Request) -> str:
    name: str = request.parameters["deploymentConfigName"]
    await request.authorize(build_arn("deploymentconfig", name))
    return name


async def _create(request: Request) -> Result:
    name, stored = await _authorize_name(request), request.catalog.all("config")
    if name.startswith(plan.PREFIX):
        message = f"The prefix {plan.PREFIX} is reserved for predefined configuration names"
        raise AwsError("InvalidDeploymentConfigNameException", message)
    config = {"computePlatform": "Server", **request.parameters}
    if config["computePlatform"] == "Server":
        _check_for_servers(config)
    else:
        _check_routing(config)
    if name in stored:
        raise AwsError("DeploymentConfigAlreadyExistsException", f"{name} already exists.")
    if len(stored) >= CONFIGS_MAX:
        raise AwsError("DeploymentConfigLimitExceededException", f"There are {CONFIGS_MAX} configurations; delete one")
    config |= {"deploymentConfigId": str(uuid.uuid4()), "createTime": request.now_s}
    await request.commit(("config", name, config))
    return config


def _check_for_servers(config: Document) -> None:
    if "trafficRoutingConfig" in config:
        message = "Traffic routing configuration should be null for Server deployment configuration"
        raise AwsError("InvalidTrafficRoutingConfigurationException", message)
    _check_healthy(config.get("minimumHealthyHosts", {}), "InvalidMinimumHealthyHostValueException")
    zonal, code = config.get("zonalConfig", {}), "InvalidZonalDeploymentConfigurationException"
    if "minimumHealthyHostsPerZone" in zonal:
        _check_healthy(zonal["minimumHealthyHostsPerZone"], code)
    for member in ("firstZoneMonitorDurationInSeconds", "monitorDurationInSeconds"):
        if not 0 <= zonal.get(member, 0) <= 60 * WAIT_MINUTES_MAX:
            raise AwsError(code, f"{member} is {zonal[member]}; expected 0 to {60 * WAIT_MINUTES_MAX}")


def _check_healthy(hosts: Document, code: str) -> None:
    kind, value = hosts.get("type"), hosts.get("value", 0)
    if kind is None:
        raise AwsError(code, "The minimum healthy hosts need a type: HOST_COUNT or FLEET_PERCENT")
    if value < 0 or (kind == "FLEET_PERCENT" and value >= 100):
        limit = " and less than 100" if kind == "FLEET_PERCENT" else ""
        raise AwsError(code, f"The value for the minimum healthy hosts with type of {kind} should be positive{limit}")


def _check_routing(config: Document) -> None:
    platform, routing = config["computePlatform"], config.get("trafficRoutingConfig", {})
    if "minimumHealthyHosts" in config:
        raise AwsError("InvalidMinimumHealthyHostValueException", f"A {platform} configuration has no healthy hosts")
    if "zonalConfig" in config:
        raise AwsError("InvalidZonalDeploymentConfigurationException", f"A {platform} configuration has no zones")
    details = {"TimeBasedCanary": {"timeBasedCanary"}, "TimeBasedLinear": {"timeBasedLinear"}}
    if routing.keys() != {"type", *details.get(routing.get("type"), ())}:
        message = f"A {platform} configuration needs a trafficRoutingConfig with a type and the settings of that type"
        raise AwsError("InvalidTrafficRoutingConfigurationException", message)


async def _get(request: Request) -> Result:
    return {"deploymentConfigInfo": _find(request, await _authorize_name(request))}


async def _list(request: Request) -> Result:
    await request.authorize(build_arn("deploymentconfig", "*"))
    return request.page_of_names("deploymentConfigsList", (*_PREDEFINED, *request.catalog.all("config")))


async def _delete(request: Request) -> Result:
    name = await _authorize_name(request)
    if name in _PREDEFINED:
        raise AwsError("InvalidOperationException", "Can not delete a predefined deployment configuration")
    if name not in request.catalog.all("config"):
        await request.commit()
    elif any(group["deploymentConfigName"] == name for group in request.catalog.all("group").values()):
        raise AwsError("DeploymentConfigInUseException", f"A deployment group still uses the configuration {name}")
    else:
        await request.commit(("config", name, None))
    return {}


OPERATIONS: Mapping[str, Operation[Request]] = {
    "CreateDeploymentConfig": Operation(_create, Access.LOCKED_WRITE),
    "GetDeploymentConfig": Operation(_get, Access.READ),
    "ListDeploymentConfigs": Operation(_list, Access.READ),
    "DeleteDeploymentConfig": Operation(_delete, Access.LOCKED_WRITE),
}
