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
from sixfold.dashboard.blocks import Block, Cell, Code, DescriptionList, Note, Page, Table, link
from sixfold.dashboard.panel import Panel, View
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.serve.engine import open_engine

KEYS_MAX = 50
"""Keys on a page. Each takes one call."""


async def _call_if_allowed(view: View, region: str, operation: str, **parameters: Any) -> Any:
    """Calls a KMS operation for the dashboard's user. Returns an empty dict if KMS rejects the call.

    The permission cannot be checked in advance, because it also depends on key policies and grants.
    """
    try:
        return await view.call("kms", operation, region=region, **parameters)
    except AwsError as error:
        if error.code not in ("AccessDeniedException", "UnsupportedOperationException", "KMSInvalidStateException"):
            raise
    return {}


async def _show(view: View) -> Page:
    engine = await view.process.resources.get(open_engine)
    await engine.catch_up(0.0)
    regions = sorted(key_region.name for key_region in engine.key_store.list_regions()) or [key_store.REGION]
    region = view.query.get("region", regions[0])
    if region not in regions:
        raise AwsError("NotFoundException", f"expected a region with keys, found {region[:64]!r}")
    if key := view.query.get("key"):
        return await _show_key(view, region, key)
    after = {"Marker": view.query["after"]} if "after" in view.query else {}
    page = await view.call("kms", "ListKeys", region=region, Limit=KEYS_MAX, **after)
    call = functools.partial(_call_if_allowed, view, region)
    aliases = {
        alias.get("TargetKeyId"): alias["AliasName"]
        for alias in (await call("ListAliases", Limit=100)).get("Aliases", ())
    }
    rows: list[Sequence[Cell]] = [
        (
            link(aliases.get(key["KeyId"], key["KeyId"]), "keys", region=region, key=key["KeyId"]),
            blocks.status(key["KeyState"]),
            key["KeySpec"],
            key["Description"],
            blocks.time(key["CreationDate"]),
        )
        for response in await asyncio.gather(
            *(call("DescribeKey", KeyId=listed_key["KeyId"]) for listed_key in page["Keys"])
        )
        if (key := response.get("KeyMetadata"))
    ]
    empty = "No keys that you may see. See: sixfold kms --help"
    page_blocks: list[Block] = [
        Table(f"Region {region}", ("Key", "Status", "Type", "Description", "Created"), rows, empty)
    ]
    if marker := page.get("NextMarker"):
        page_blocks.append(Note(link("More keys", "keys", region=region, after=marker)))
    tabs = [link(name, "keys", region=name if name != regions[0] else "") for name in regions]
    return Page("Keys", page_blocks, tabs=tabs if len(tabs) > 1 else (), refresh_s=None)


async def _show_key(view: View, region: str, key_id: str) -> Page:
    key = (await view.call("kms", "DescribeKey", region=region, KeyId=key_id))["KeyMetadata"]
    call = functools.partial(_call_if_allowed, view, region, KeyId=key_id)
    aliases = [alias["AliasName"] for alias in (await call("ListAliases")).get("Aliases", ())]
    rotation = await call("GetKeyRotationStatus")
    details: dict[str, Cell] = {
        "ARN": Code(key["Arn"]),
        "Aliases": ", ".join(aliases),
        "Description": key["Description"],
        "Type": f"{key['KeySpec']}, {key['KeyUsage']}",
        "Origin": key["Origin"],
        "Created": blocks.time(key["CreationDate"]),
        "Next rotation": blocks.time(rotation.get("NextRotationDate")),
        "Deletion": blocks.time(key.get("DeletionDate")),
    }
    page_blocks: list[Block] = [DescriptionList("", details)]
    if grants := (await call("ListGrants")).get("Grants"):
        rows = [
            (Code(grant.get("GranteePrincipal", "")), ", ".join(grant["Operations"]), grant.get("Name"))
            for grant in grants
        ]
        page_blocks.append(Table("Grants", ("Grantee", "Operations", "Name"), rows))
    if policy := (await call("GetKeyPolicy")).get("Policy"):
        page_blocks.append(
            blocks.text("Key policy", json.dumps(json.loads(policy), indent=2, ensure_ascii=False), "code")
        )
    title = aliases[0] if aliases else key["KeyId"]
    return Page(
        title, page_blocks, blocks.status(key["KeyState"]), [link("Keys", "keys", region=region)], refresh_s=None
    )


panel = Panel(name="keys", title="Keys", group="Security", show=_show, permission="kms:ListKeys")
