"""The dashboard's panel for keys.

Its pages do not refresh automatically, because each call of KMS adds a record to the audit trail.
"""

from __future__ import annotations

import asyncio
import functools
import json
from collections.abc import Sequence
from typing import Any

from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import Block, Cell, Code, Facts, Note, Page, Table, link
from sixfold.dashboard.panel import Panel, View
from sixfold.gateway.aws.service import AwsError
from sixfold_functions.kms import key_store
from sixfold_functions.kms.engine import open_engine

KEYS_MAX = 50
"""Keys on a page. Each takes one call."""


async def _if_allowed(view: View, region: str, operation: str, **given: Any) -> Any:
    """Calls a KMS operation for the dashboard's user. Returns an empty dict if KMS refuses the call.

    The permission cannot be checked in advance, because it also depends on key policies and grants.
    """
    try:
        return await view.call("kms", operation, region=region, **given)
    except AwsError as error:
        if error.code not in ("AccessDeniedException", "UnsupportedOperationException", "KMSInvalidStateException"):
            raise
    return {}


async def _show(view: View) -> Page:
    engine = await view.process.resources.get(open_engine)
    await engine.catch_up(0.0)
    regions = sorted(each.name for each in engine.ring.regions()) or [key_store.REGION]
    region = view.query.get("region", regions[0])
    if region not in regions:
        raise AwsError("NotFoundException", f"expected a region with keys, found {region[:64]!r}")
    if key := view.query.get("key"):
        return await _one(view, region, key)
    after = {"Marker": view.query["after"]} if "after" in view.query else {}
    listed = await view.call("kms", "ListKeys", region=region, Limit=KEYS_MAX, **after)
    ask = functools.partial(_if_allowed, view, region)
    aliases = {
        each.get("TargetKeyId"): each["AliasName"] for each in (await ask("ListAliases", Limit=100)).get("Aliases", ())
    }
    rows: list[Sequence[Cell]] = [
        (
            link(aliases.get(key["KeyId"], key["KeyId"]), "keys", region=region, key=key["KeyId"]),
            blocks.status(key["KeyState"]),
            key["KeySpec"],
            key["Description"],
            blocks.time(key["CreationDate"]),
        )
        for answer in await asyncio.gather(*(ask("DescribeKey", KeyId=each["KeyId"]) for each in listed["Keys"]))
        if (key := answer.get("KeyMetadata"))
    ]
    empty = "No keys that you may see. See: sixfold kms --help"
    shown: list[Block] = [Table(f"Region {region}", ("Key", "Status", "Type", "Description", "Created"), rows, empty)]
    if marker := listed.get("NextMarker"):
        shown.append(Note(link("More keys", "keys", region=region, after=marker)))
    tabs = [link(each, "keys", region=each if each != regions[0] else "") for each in regions]
    return Page("Keys", shown, tabs=tabs if len(tabs) > 1 else (), refresh_s=None)


async def _one(view: View, region: str, key_id: str) -> Page:
    key = (await view.call("kms", "DescribeKey", region=region, KeyId=key_id))["KeyMetadata"]
    ask = functools.partial(_if_allowed, view, region, KeyId=key_id)
    aliases = [each["AliasName"] for each in (await ask("ListAliases")).get("Aliases", ())]
    rotation = await ask("GetKeyRotationStatus")
    facts: dict[str, Cell] = {
        "ARN": Code(key["Arn"]),
        "Aliases": ", ".join(aliases),
        "Description": key["Description"],
        "Type": f"{key['KeySpec']}, {key['KeyUsage']}",
        "Origin": key["Origin"],
        "Created": blocks.time(key["CreationDate"]),
        "Next rotation": blocks.time(rotation.get("NextRotationDate")),
        "Deletion": blocks.time(key.get("DeletionDate")),
    }
    shown: list[Block] = [Facts("", facts)]
    if grants := (await ask("ListGrants")).get("Grants"):
        rows = [(Code(x.get("GranteePrincipal", "")), ", ".join(x["Operations"]), x.get("Name")) for x in grants]
        shown.append(Table("Grants", ("Grantee", "Operations", "Name"), rows))
    if policy := (await ask("GetKeyPolicy")).get("Policy"):
        shown.append(blocks.text("Key policy", json.dumps(json.loads(policy), indent=2, ensure_ascii=False), "code"))
    title = aliases[0] if aliases else key["KeyId"]
    return Page(title, shown, blocks.status(key["KeyState"]), [link("Keys", "keys", region=region)], refresh_s=None)


panel = Panel(name="keys", title="Keys", group="Security", show=_show, permission="kms:ListKeys")
