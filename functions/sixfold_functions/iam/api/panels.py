"""The dashboard's panel for roles and users.

Its pages do not refresh automatically, because each call of IAM adds a record to the audit trail.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Sequence
from typing import Any
from urllib.parse import unquote

from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import Block, Cell, Code, Facts, Page, Table, Text, link
from sixfold.dashboard.panel import Panel, View
from sixfold.gateway.aws import account

ENTRIES_MAX = 1000


def _policy(title: str, encoded: str) -> Text:
    return blocks.text(title, json.dumps(json.loads(unquote(encoded)), indent=2, ensure_ascii=False), "code")


async def _show(view: View) -> Page:
    for kind in ("Role", "User"):
        if name := view.query.get(kind.lower()):
            return await _one(view, kind, name)
    shown: list[Block] = []
    for kind in ("Role", "User"):
        if kind == "Role" or await view.may("iam:ListUsers", _all("user")):
            rows: list[Sequence[Cell]] = [
                (
                    link(name, "roles", **{kind.lower(): name})
                    if await view.may(f"iam:Get{kind}", each["Arn"])
                    else name,
                    Code(each["Arn"]),
                    blocks.time(each["CreateDate"]),
                )
                for each in (await view.call("iam", f"List{kind}s", MaxItems=ENTRIES_MAX))[f"{kind}s"]
                if (name := each[f"{kind}Name"])
            ]
            empty = f"None. See: sixfold {kind.lower()} --help"
            shown.append(Table(f"{kind}s", (kind, "ARN", "Created"), rows, empty))
    return Page("Roles and users", shown, refresh_s=None)


def _all(kind: str) -> str:
    return f"arn:aws:iam::{account.ACCOUNT}:{kind}/"


async def _one(view: View, kind: str, name: str) -> Page:
    given = {f"{kind}Name": name}

    async def call(operation: str, **more: str) -> Any:
        return await view.call("iam", operation, region=account.REGION, **given, **more)

    found = (await call(f"Get{kind}"))[kind]
    tags = found.get("Tags", ())
    may = functools.partial(view.may, resource=found["Arn"], tags=tags)
    facts: dict[str, Cell] = {
        "ARN": Code(found["Arn"]),
        "Description": found.get("Description"),
        "Created": blocks.time(found["CreateDate"]),
        "Longest session": blocks.duration(found.get("MaxSessionDuration")),
        "Permissions boundary": (found.get("PermissionsBoundary") or {}).get("PermissionsBoundaryArn"),
        "Tags": [Code(f"{each['Key']}={each['Value']}") for each in tags or ()],
    }
    if await may(f"iam:ListAttached{kind}Policies"):
        attached = (await call(f"ListAttached{kind}Policies"))["AttachedPolicies"]
        facts["Managed policies"] = [Code(each["PolicyArn"]) for each in attached]
    shown: list[Block] = [Facts("", facts)]
    if kind == "Role":
        shown.append(_policy("Trust policy", found["AssumeRolePolicyDocument"]))
    elif await may("iam:ListAccessKeys"):
        keys = (await call("ListAccessKeys"))["AccessKeyMetadata"]
        rows = [(Code(each["AccessKeyId"]), each["Status"], blocks.time(each["CreateDate"])) for each in keys]
        shown.append(Table("Access keys", ("Access key", "Status", "Created"), rows))
    if await may(f"iam:List{kind}Policies") and await may(f"iam:Get{kind}Policy"):
        for policy in (await call(f"List{kind}Policies"))["PolicyNames"][:20]:
            shown.append(
                _policy(f"Policy {policy}", (await call(f"Get{kind}Policy", PolicyName=policy))["PolicyDocument"])
            )
    return Page(f"{kind} {name}", shown, trail=[link("Roles and users", "roles")], refresh_s=None)


panel = Panel(
    name="roles",
    title="Roles and users",
    group="Security",
    show=_show,
    permission="iam:ListRoles",
    resource=_all("role"),
)
