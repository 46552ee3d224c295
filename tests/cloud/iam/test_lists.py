"""Lists of roles, users and policies are complete and current."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import quote

import pytest
from tests.cloud.iam import principals
from tests.cloud.iam.principals import ALLOW_ALL, call
from tests.cloud.kms.local_system import run_kms
from tests.framework.dashboard.pages import fetch_page, sign_token
from tests.support import buses

from sixfold_functions.iam import panels

pytestmark = pytest.mark.slow


async def test_the_dashboard_reaches_each_role_and_user(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(panels, "PAGE_SIZE", 2)
    names = ["a", "b", "c"]
    async with run_kms(buses.BusLocation("embedded:", tmp_path)) as system:
        for name in names:
            await principals.create_role(system, name, principals.trust("000000000000"))
            await principals.create_user(system, name)
        first = str(await fetch_page(system, "roles", sign_token(system)))
        for noun in ("role", "user"):
            [marker] = re.findall(rf"'after_{noun}': '(.+?)'", first)
            second = str(await fetch_page(system, f"roles?after_{noun}={quote(marker)}", sign_token(system)))
            assert re.findall(rf"'{noun}': '(\w)'", first + second) == names
            assert f"More {noun}s" not in second


async def test_the_uses_of_a_policy_follow_each_change(tmp_path: Path) -> None:
    async with run_kms(buses.BusLocation("embedded:", tmp_path)) as system:
        iam = await principals.operator(system)
        created = await call(iam.create_policy, PolicyName="all", PolicyDocument=principals.document(ALLOW_ALL))
        arn = created["Policy"]["Arn"]
        await principals.create_user(system, "al")

        async def list_uses(**options: object) -> list[tuple[int, int]]:
            policies = (await call(iam.list_policies, OnlyAttached=True, **options))["Policies"]
            return [(policy["AttachmentCount"], policy["PermissionsBoundaryUsageCount"]) for policy in policies]

        assert await list_uses() == []
        await call(iam.attach_user_policy, UserName="al", PolicyArn=arn)
        assert (await list_uses(), await list_uses(PolicyUsageFilter="PermissionsBoundary")) == ([(1, 0)], [])
        await call(iam.put_user_permissions_boundary, UserName="al", PermissionsBoundary=arn)
        await call(iam.detach_user_policy, UserName="al", PolicyArn=arn)
        assert (await list_uses(), await list_uses(PolicyUsageFilter="PermissionsPolicy")) == ([(0, 1)], [])
