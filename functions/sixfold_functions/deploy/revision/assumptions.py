"""Finds what a script that was written for AWS's agent expects of its machine, and may not get from Sixfold's."""

from __future__ import annotations

import re
from typing import NamedTuple

SCRIPT_BYTES_MAX = 1 << 18
"""How much of a script is searched."""


class Assumption(NamedTuple):
    """Something that public hooks use. `advice` says how it differs here, and what to do."""

    pattern: re.Pattern[str]
    advice: str


DEPLOYMENT_ROOT = Assumption(
    re.compile(r"/opt/codedeploy-agent/+deployment-root"),
    "/opt/codedeploy-agent exists only on a real machine whose agent runs as root; use the working directory, which "
    "has the revision",
)
_ASSUMPTIONS = (
    DEPLOYMENT_ROOT,
    Assumption(
        re.compile(r"""\bfind +["']?/opt/codedeploy-agent(?![^ ]*(?:DEPLOYMENT_ID|deployment-archive))"""),
        "a group's directory in /opt/codedeploy-agent is a symbolic link; use `find -L`",
    ),
    Assumption(
        re.compile(r"""(?:^|[\s="'])(?:\./)?deployment-root/"""),
        "a hook starts in its revision, not in /opt/codedeploy-agent; use `.` for the revision",
    ),
    Assumption(
        re.compile(r"(?:\*|_ID\}?)-?cleanup\b"),
        "a hook cannot delete the list of installed files; set file_exists_behavior in the AppSpec",
    ),
    Assumption(
        re.compile(r"/bundle\.tar\b"), "there is no bundle.tar; use the unpacked files in the working directory"
    ),
    Assumption(
        re.compile(r"(?:service|systemctl \w+|init\.d/) ?codedeploy-agent|/(?:etc|var/log/aws)/codedeploy-agent"),
        "the service, settings and log of AWS's agent do not exist; this agent's service is sixfold-agent",
    ),
    Assumption(
        re.compile(r"169\.254\.169\.254|\bec2-?metadata\b"),
        "Sixfold has no EC2 metadata service; use INSTANCE_ID and INSTANCE_ADDRESS",
    ),
)


def find(script: bytes) -> dict[Assumption, int]:
    """Returns the assumptions of a script, each with the number of its first line. Comments are left out."""
    lines: dict[Assumption, int] = {}
    for number, line in enumerate(script[:SCRIPT_BYTES_MAX].decode(errors="replace").split("\n"), 1):
        if line.lstrip().startswith("#"):
            continue
        for assumption in _ASSUMPTIONS:
            if assumption.pattern.search(line):
                lines.setdefault(assumption, number)
    return lines
