"""The AWS account id and region of this system, used in ARNs and responses.

Only this module reads the account id from the environment. All processes of a system must use the same one, and it must
never change, because policies and clients' settings contain it. ARNs always have the partition `aws`, regardless of the
region.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

from sixfold import errors

VARIABLE = "SIXFOLD_ACCOUNT"
"""AWS account id in ARNs, twelve digits; 000000000000 by default. Do not change it later: policies contain it."""
DEFAULT = "000000000000"
"""AWS assigns this id to no customer, so ARNs of this system never match real ones."""


def read(environ: Mapping[str, str]) -> str:
    """Reads the account id. Raises UsageError for an invalid one."""
    account_id = environ.get(VARIABLE, "").strip() or DEFAULT
    if not re.fullmatch(r"\d{12}", account_id, re.ASCII):
        raise errors.UsageError(
            f"{VARIABLE}={account_id[:64]}: expected twelve digits, for example 123456789012; the default is {DEFAULT}"
        )
    return account_id


ACCOUNT = read(os.environ)
"""Twelve digits."""
REGION = "local"
"""Region of calls that do not specify one."""


def format_kafka_arn(kind: str, name: str) -> str:
    """Returns the name of a `topic` or a `group` of the bus in policies."""
    return f"arn:aws:kafka:{REGION}:{ACCOUNT}:{kind}/{name}"
