"""Protected branches and tags: which changes of a ref are rejected, and what a merge into it requires.

A protected ref moves only by the merge of a pull request. Every other change needs the action
`sixfold:GitBypassProtection` in the caller's IAM policies. The operator has no policies and so cannot bypass a
protection by accident, but can remove it.
"""

from __future__ import annotations

import fnmatch
from typing import Literal

from sixfold_functions.git import access, catalog, client
from sixfold_functions.git.model.entries import PROTECTIONS, Protection
from sixfold_functions.git.storage import reflog
from sixfold_functions.iam import client as iam

RefChange = Literal["create", "update", "delete", "force", "merge"]
"""How a ref changes. `merge` is only for a pull request that meets its requirements, not for a merge of branches."""

BYPASS = "sixfold:GitBypassProtection"
PROTECT = "sixfold:GitProtect"
HIDDEN_REFS = reflog.SERVER_REFS
"""Prefix of the refs that keep commits of pull requests and comments from `git gc`. No client may change them."""
PROTECTIONS_MAX = 50


def list_for_repository(git_catalog: catalog.Catalog, repository_id: str) -> list[Protection]:
    """Returns the protections of a repository, sorted by pattern."""
    entry = git_catalog[PROTECTIONS].get(repository_id)
    return list(entry.protections) if entry else []


def find_for_ref(git_catalog: catalog.Catalog, repository_id: str, ref: str) -> Protection | None:
    """Returns the combined requirements of all protections that match `ref`; None if it is not protected."""
    matching = [
        protection
        for protection in list_for_repository(git_catalog, repository_id)
        if fnmatch.fnmatchcase(ref, protection.pattern)
    ]
    if not matching:
        return None
    return Protection(
        pattern=ref,
        approvals=max(protection.approvals for protection in matching),
        checks=tuple(sorted({check for protection in matching for check in protection.checks})),
        up_to_date=any(protection.up_to_date for protection in matching),
    )


async def get_rejection_reason(call: iam.ApiCall, repository: str, ref: str, change: RefChange) -> str:
    """Returns why the caller may not change `ref` of the repository with this name; empty if it may. Raises BusError."""
    if f"{ref}/".startswith(HIDDEN_REFS):
        return f"refs under {HIDDEN_REFS} belong to the server; push to a branch or a tag"
    if change == "merge":
        return ""
    repository_id = client.GitRepositories(call.process.data_dir).get_id(repository)
    if find_for_ref(await catalog.STORE.read(call.process), repository_id, ref) is None:
        return ""
    has_policies = call.session.kind != iam.ROOT
    if has_policies and await access.is_allowed(call, BYPASS, repository, ref):
        return ""
    if change == "update" and ref.startswith("refs/heads/"):
        return f"{ref} is protected; push to another branch, then open a pull request with `sixfold pr create`"
    verb = "change" if change in ("update", "force") else change
    return f"{ref} is protected; to {verb} it, you need {BYPASS} in an IAM policy, or `sixfold git protections delete`"
