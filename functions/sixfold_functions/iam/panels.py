"""The dashboard's panel for roles and users.

Its pages do not refresh automatically, because each call of IAM adds a record to the audit trail.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import unquote

from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import Block, Cell, Code, DescriptionList, Page, Table, Text, link
from sixfold.dashboard.panel import Panel, View
from sixfold.gateway.aws import account
from sixfold_functions.iam.directory import FRESH_S, read_directory

ENTRIES_MAX = 1000


def _build_policy_block(title: str, encoded: str) -> Text:
    return blocks.text(title, json.dumps(json.loads(unquote(encoded)), indent=2, ensure_ascii=False), "code")


async def _show(view: View) -> Page:
    for kind in ("Role", "User"):
        if name := view.query.get(kind.lower()):
            return await _show_entity(view, kind, name)
    page_blocks: list[Block] = []
    for kind in ("Role", "User"):
        if kind == "Role" or await view.is_allowed("iam:ListUsers", _format_arn_prefix("user")):
            rows: list[Sequence[Cell]] = [
                (
                    link(name, "roles", **{kind.lower(): name})
                    if await view.is_allowed(f"iam:Get{kind}", entity["Arn"], await _read_tags(view, kind, name))
                    else name,
                    Code(entity["Arn"]),
                    blocks.time(entity["CreateDate"]),
                )
                for entity in (await view.call("iam", f"List{kind}s", MaxItems=ENTRIES_MAX))[f"{kind}s"]
                if (name := entity[f"{kind}Name"])
            ]
            empty = f"None. See: sixfold iam {kind.lower()}s --help"
            page_blocks.append(Table(f"{kind}s", (kind, "ARN", "Created"), rows, empty))
    return Page("Roles and users", page_blocks, refresh_s=None)


async def _read_tags(view: View, kind: str, name: str) -> Mapping[str, str]:
    """Returns the tags of a role or user, which IAM's lists omit."""
    directory = await read_directory(view.process, age_s_max=FRESH_S)
    entity = directory.roles.get(name) if kind == "Role" else directory.users.get(name)
    return {} if entity is None else entity.event.tags


def _format_arn_prefix(kind: str) -> str:
    return f"arn:aws:iam::{account.ACCOUNT}:{kind}/"


async def _show_entity(view: View, kind: str, name: str) -> Page:
    name_parameter = {f"{kind}Name": name}

    async def call(operation: str, **more: str) -> Any:
        return await view.call("iam", operation, region=account.REGION, **name_parameter, **more)

    entity = (await call(f"Get{kind}"))[kind]
    tags = entity.get("Tags", ())
    may = functools.partial(view.is_allowed, resource=entity["Arn"], tags=tags)
    details: dict[str, Cell] = {
        "ARN": Code(entity["Arn"]),
        "Description": entity.get("Description"),
        "Created": blocks.time(entity["CreateDate"]),
        "Longest session": blocks.duration(entity.get("MaxSessionDuration")),
        "Permissions boundary": (entity.get("PermissionsBoundary") or {}).get("PermissionsBoundaryArn"),
        "Tags": [Code(f"{tag['Key']}={tag['Value']}") for tag in tags or ()],
    }
    if await may(f"iam:ListAttached{kind}Policies"):
        attached = (await call(f"ListAttached{kind}Policies"))["AttachedPolicies"]
        details["Managed policies"] = [Code(attachment["PolicyArn"]) for attachment in attached]
    page_blocks: list[Block] = [DescriptionList("", details)]
    if kind == "Role":
        page_blocks.append(_build_policy_block("Trust policy", entity["AssumeRolePolicyDocument"]))
    elif await may("iam:ListAccessKeys"):
        keys = (await call("ListAccessKeys"))["AccessKeyMetadata"]
        rows = [(Code(key["AccessKeyId"]), key["Status"], blocks.time(key["CreateDate"])) for key in keys]
        page_blocks.append(Table("Access keys", ("Access key", "Status", "Created"), rows))
    if await may(f"iam:List{kind}Policies") and await may(f"iam:Get{kind}Policy"):
        for policy in view.limit((await call(f"List{kind}Policies"))["PolicyNames"], 20, "inline policies"):
            page_blocks.append(
                _build_policy_block(
                    f"Policy {policy}", (await call(f"Get{kind}Policy", PolicyName=policy))["PolicyDocument"]
                )
            )
    return Page(f"{kind} {name}", page_blocks, trail=[link("Roles and users", "roles")], refresh_s=None)


panel = Panel(
    name="roles",
    title="Roles and users",
    group="Security",
    show=_show,
    permission="iam:ListRoles",
    resource=_format_arn_prefix("role"),
)
