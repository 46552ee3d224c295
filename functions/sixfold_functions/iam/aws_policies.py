"""AWS's own managed policies, such as `arn:aws:iam::aws:policy/ReadOnlyAccess`.

Infrastructure code attaches them to roles. They are in `aws_policies.json.xz`: (default version, document) by path and
name. Source: the policies as AWS publishes them (IAM's GetPolicyVersion), December 2026.
"""

from __future__ import annotations

import functools
import json
import lzma
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

PREFIX = "arn:aws:iam::aws:policy"
_FILE = Path(__file__).with_name("aws_policies.json.xz")


class AwsPolicy(NamedTuple):
    """A managed policy that AWS publishes, such as ReadOnlyAccess."""

    name: str
    path: str
    version: str
    document: str


@functools.lru_cache(maxsize=256)
def find(arn: str) -> AwsPolicy | None:
    """Returns a policy by ARN; None if AWS has no such policy.

    The file is read for each new ARN, because all policies together take 10 MB of memory.
    """
    version_and_document = _read().get(arn.removeprefix(PREFIX)) if arn.startswith(PREFIX) else None
    return None if version_and_document is None else _build_policy(arn.removeprefix(PREFIX), *version_and_document)


@functools.cache
def list_all() -> Mapping[str, AwsPolicy]:
    """Returns all AWS managed policies by ARN, without their documents."""
    return {f"{PREFIX}{name}": _build_policy(name, version, "") for name, (version, _) in _read().items()}


def _build_policy(path_and_name: str, version: str, document: str) -> AwsPolicy:
    path, _, name = path_and_name.rpartition("/")
    return AwsPolicy(name, f"{path}/", version, document)


def _read() -> dict[str, tuple[str, str]]:
    policies: dict[str, tuple[str, str]] = json.loads(lzma.decompress(_FILE.read_bytes()))
    return policies
