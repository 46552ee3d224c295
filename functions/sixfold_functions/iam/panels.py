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
from sixfold.dashboard.blocks import Block, Cell, Code, DescriptionList, Note, Page, Table, Text, link
from sixfold.dashboard.panel import Panel, View
from sixfold.gateway.aws import account
from sixfold_functions.iam.directory import FRESH_S, read_directory

PAGE_SIZE = 100


def _build_policy_block(title: str, encoded: str) -> Text:
    return blocks.text(title, json.dumps(json.loads(unquote(encoded)), indent=2, ensure_ascii=False), "code")


async def _show(view: View) -> Page:
    for kind in ("Role", "User"):
        if name := view.query.get(kind.lower()):
            return await _show_entity(view, kind, name)
    page_blocks = await _list_entities(view, "Role")
    if await view.is_allowed("iam:ListUsers", _format_arn_prefix("user")):
        page_blocks += await _list_entities(view, "User")
    return Page("Roles and users", page_blocks, refresh_s=None)


async def _list_entities(view: View, kind: str) -> list[Block]:
    """Returns a table with one page of the roles or users, and a link to the next page."""
    noun = kind.lower()
    after = {"Marker": marker} if (marker := view.query.get(f"after_{noun}")) else {}
    page = await view.call("iam", f"List{kind}s", MaxItems=PAGE_SIZE, **after)
    rows: list[Sequence[Cell]] = []
    for entity in page[f"{kind}s"]:
        name = entity[f"{kind}Name"]
        may_get = await view.is_allowed(f"iam:Get{kind}", entity["Arn"], await _read_tags(view, kind, name))
        label = link(name, "roles", **{noun: name}) if may_get else name
        rows.append((label, Code(entity["Arn"]), blocks.time(entity["CreateDate"])))
    table = Table(f"{kind}s", (kind, "ARN", "Created"), rows, f"None. See: sixfold iam {noun}s --help")
    if not page["IsTruncated"]:
        return [table]
    return [table, Note(link(f"More {noun}s", "roles", **{f"after_{noun}": page["Marker"]}))]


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
