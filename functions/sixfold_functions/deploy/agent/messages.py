"""Messages between agent and gateway, sent as JSON over HTTP."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

WAIT_S_MAX = 25.0
"""Maximum duration of a long poll; short enough that proxies and NATs do not drop the idle connection."""
REPORTS_MAX = 32
"""Maximum number of reports in one request."""
BODY_BYTES_MAX = 1 << 20
"""Maximum size of a request with reports."""
LOG_TAIL_BYTES_MAX = 2048
"""Maximum size of the script output in a report; the same as in CodeDeploy's agent."""

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=200)]
Text = Annotated[str, msgspec.Meta(max_length=200)]
Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]


class Envelope(msgspec.Struct, frozen=True):
    """A signed command. `position` is its offset in `deploy.commands`; the agent's next poll continues after it."""

    position: int
    payload: bytes
    signature: bytes


class Commands(msgspec.Struct, frozen=True, omit_defaults=True):
    """The gateway's response to an agent that polls `GET /deploy/agents/{instance}/commands?after=N&wait=SECONDS`."""

    commands: list[Envelope]
    role: bool = False
    """Whether the instance has a profile. If so, its scripts get credentials for the role."""
    deleted_groups: list[str] = []
    """Those of the ids in the poll's parameter `groups` whose groups were deleted. The agent deletes their revisions."""
    gateways: list[str] = []
    """The URLs of the gateways of all zones; none in a system without zones."""


class Report(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A deployment agent's report on the status of a command.

    The body of `POST /deploy/agents/{instance}/reports` is a list of reports, oldest first. A report does not name the
    instance, because the agent's credential identifies it. See also the classes `DeploymentStepReported` and `Step`.
    """

    group_id: Name
    deployment_id: Name
    command_id: Annotated[str, msgspec.Meta(max_length=400)]
    status: Literal["InProgress", "Succeeded", "Failed", "Skipped", "Heartbeat"]
    lifecycle_event: Text = ""
    message: Annotated[str, msgspec.Meta(max_length=2000)] = ""
    error_code: Text = ""
    script: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    log_tail: Annotated[str, msgspec.Meta(max_length=LOG_TAIL_BYTES_MAX)] = ""
    budget_ms: Milliseconds = 0
    started_at_ms: Milliseconds = 0
    ended_at_ms: Milliseconds = 0
    waits_for: Text = ""
