"""IAM roles, each with an inline policy and a managed one. A user with policies makes the calls."""

from __future__ import annotations

import contextlib
import functools
import json
import time
import uuid
from collections.abc import AsyncIterator, Mapping
from urllib.parse import urlencode

from bench.git.sides import Sixfold
from bench.runtime.sides import SideError
from bench.scale.timing import Fill, Operation, open_page
from sixfold.bus import open_bus
from sixfold.network import sigv4
from sixfold.publisher import Publisher
from sixfold_events.types.iam import RoleDefined
from sixfold_functions.shared.aws import gateway_client

ACCOUNT = "arn:aws:iam::000000000000"
ADMINISTRATOR = "arn:aws:iam::aws:policy/AdministratorAccess"
_VERSIONS = {"iam": "2010-05-08", "sts": "2011-06-15"}


def _format_policy(**statement: object) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


_TRUST = _format_policy(Effect="Allow", Action="sts:AssumeRole", Principal={"AWS": f"{ACCOUNT}:root"})


def _build_role(number: int) -> RoleDefined:
    name = f"web-{number}"
    deny = _format_policy(Effect="Deny", Action="codecommit:GitPush", Resource=f"arn:aws:codecommit:*:*:{name}")
    return RoleDefined(
        entry=f"role/{name}",
        name=name,
        role_id=f"AROA{number:017}",
        trust_policy=_TRUST,
        policies={"own": deny},
        attached=[ADMINISTRATOR],
        defined_at_ms=0,
        created_at_ms=0,
    )


async def _call(side: Sixfold, key: Mapping[str, str], service: str, action: str, **parameters: str) -> None:
    host = f"127.0.0.1:{side.system.port}"
    body = urlencode({"Action": action, "Version": _VERSIONS[service], **parameters}).encode()
    headers = {"content-type": "application/x-www-form-urlencoded"}
    request = sigv4.Request("POST", "/", "", [("host", host), *headers.items()])
    credential = (key["AccessKeyId"], key["SecretAccessKey"])
    headers.update(sigv4.build_auth_headers(*credential, request, body, service, "local", time.time()))
    response = await side.http.post(f"http://{host}/", content=body, headers=headers)
    if response.status_code != 200:
        raise SideError(f"{action}: {response.status_code} {response.text[:500]}")


@contextlib.asynccontextmanager
async def prepare(side: Sixfold) -> AsyncIterator[Fill]:
    """Creates the user. The roles are published as events."""
    system = side.system
    call_for_user = functools.partial(gateway_client.call, system.data_dir, "iam", UserName="alice")
    await call_for_user("create_user")
    await call_for_user("attach_user_policy", PolicyArn=ADMINISTRATOR)
    call = functools.partial(_call, side, (await call_for_user("create_access_key"))["AccessKey"])
    existing = 0

    async def create_and_delete() -> None:
        name = str(uuid.uuid4())
        await call("iam", "CreateRole", RoleName=name, AssumeRolePolicyDocument=_TRUST)
        await call("iam", "DeleteRole", RoleName=name)

    async def fill(count: int) -> dict[str, Operation]:
        nonlocal existing
        async with open_bus(data_dir=system.data_dir) as bus:
            await Publisher(bus, source="/bench").publish(*map(_build_role, range(existing, count)))
        existing = count
        arn = f"{ACCOUNT}:role/web-0"
        return {
            "create": Operation(create_and_delete),
            "assume_api": Operation(lambda: call("sts", "AssumeRole", RoleArn=arn, RoleSessionName="bench")),
            "list_api": Operation(lambda: call("iam", "ListRoles")),
            "list_policies_api": Operation(lambda: call("iam", "ListPolicies", OnlyAttached="true")),
            "list_cli": Operation(lambda: system.run("iam", "roles", "list"), items=count),
            "explain_cli": Operation(lambda: system.run("iam", "policies", "explain", arn, "iam:GetRole")),
            "page": open_page(system, side.http, "roles"),
            "detail_page": open_page(system, side.http, "roles", role="web-0"),
        }

    yield fill
