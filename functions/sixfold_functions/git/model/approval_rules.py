"""Approval rules and their templates: parsing their content, and deciding whether approvals satisfy it.

Source: AWS CodeCommit User Guide, "Create an approval rule template" and "Authentication and access control".
"""

from __future__ import annotations

import fnmatch
import hashlib
import json
from collections.abc import Collection
from typing import Annotated, Literal

import msgspec

_Text = Annotated[str, msgspec.Meta(min_length=1)]
_BY_NAME = "CodeCommitApprovers:"


class _Statement(msgspec.Struct, rename="pascal", forbid_unknown_fields=True):
    type: Literal["Approvers"]
    number_of_approvals_needed: Annotated[int, msgspec.Meta(ge=1, le=200)]
    approval_pool_members: Annotated[list[_Text], msgspec.Meta(max_length=50)] = []


class _Content(msgspec.Struct, rename="pascal", forbid_unknown_fields=True):
    version: Literal["2018-11-08"]
    statements: Annotated[list[_Statement], msgspec.Meta(min_length=1)]
    destination_references: Annotated[list[_Text], msgspec.Meta(max_length=100)] = []


def normalize(content: str) -> str:
    """Returns a rule's content without white space, as AWS stores it.

    Raises msgspec.ValidationError if it is not a valid rule, and msgspec.DecodeError if it is not JSON.
    """
    try:
        document = msgspec.json.decode(content.encode(errors="replace"))
    except RecursionError:
        raise msgspec.DecodeError("it is nested too deeply") from None
    msgspec.convert(document, _Content)
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False)


def sha256(content: str) -> str:
    """Returns the hash of a rule's content. A client sends it to say which version it wants to replace."""
    return hashlib.sha256(content.encode()).hexdigest()


def applies(content: str, destination_ref: str) -> bool:
    """Returns whether the approval rule template `content` applies to pull requests into `destination_ref`."""
    patterns = msgspec.json.decode(content, type=_Content).destination_references
    return not patterns or any(_matches(destination_ref, pattern) for pattern in patterns)


def is_satisfied(content: str, approver_arns: Collection[str]) -> bool:
    """Returns whether the approvers satisfy the approval rule `content`.

    Each statement of the rule needs a number of approvals from its pool, the list of those who may approve.
    """
    return all(
        sum(_is_member(arn, statement.approval_pool_members) for arn in approver_arns)
        >= statement.number_of_approvals_needed
        for statement in msgspec.json.decode(content, type=_Content).statements
    )


def _is_member(arn: str, pool: list[str]) -> bool:
    """Returns whether the approver `arn` is in `pool`, a rule's list of those who may approve.

    An empty pool includes everybody. `CodeCommitApprovers:ACCOUNT:NAME` names a user, or a session as `ROLE/SESSION`.
    """
    *_, account, resource = arn.split(":", 5)
    kind, _, name = resource.partition("/")
    by_name = f"{_BY_NAME}{account}:{name.rpartition('/')[2] if kind == 'user' else name}"
    return not pool or any(_matches(by_name if pattern.startswith(_BY_NAME) else arn, pattern) for pattern in pool)


def _matches(text: str, pattern: str) -> bool:
    """Returns whether `text` matches a pattern in which only `*` is a wildcard."""
    return fnmatch.fnmatchcase(text, pattern.replace("[", "[[]").replace("?", "[?]"))
