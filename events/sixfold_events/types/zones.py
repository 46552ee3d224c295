"""Events between commands and the supervisors of a system in several zones."""

from __future__ import annotations

import msgspec

from sixfold_events.classes.event import Event


class ZoneReported(Event, topic="system.zones", key="zone"):
    """The state of a zone's supervisor. It is sent at the start, at the end, and in response to each request."""

    zone: str
    generation: int
    """Increases with each start of the zone, on whichever machine. Only the highest one may run."""
    is_first_home: bool
    """Whether it was set up as the home zone. `HomeClaimed` says which zone has that role now."""
    machine: str
    """The host name."""
    data_dir: str
    host: str
    """The address on which its services listen."""
    names: list[str]
    """Its host names and addresses. The other zones reach it at the first one."""
    gateway_url: str = ""
    """The URL at which other machines reach its gateway."""
    lease_start_s: float | None = None
    """Set by the home zone to renew its lease: the time of sending, by its own monotonic clock."""
    is_stopped: bool = False
    received_offset: int = -1
    """Offset of the last request that it has read."""
    applied_offset: int = -1
    """Offset of the last request that it has executed."""
    problems: list[str] = msgspec.field(default_factory=list)
    """What failed when it last compared its processes and files with the stored definitions."""


class HomeClaimed(Event, topic="system.zones", key="claim_id"):
    """A zone claims to be the home zone. The first claim with the highest generation counts."""

    claim_id: str
    """Unique, so that compaction keeps all claims and their order."""
    zone: str
    generation: int


class SystemSealed(Event, topic="system.zones", key="seal_id"):
    """An operator has sealed the root key. Each zone seals its copy once, when it reads this."""

    seal_id: str


class ZoneSyncRequested(Event, topic="system.zones", key="subject"):
    """Asks each zone to run the processes that the stored definitions need."""

    subject: str
    """Equal for equal requests, so that compaction keeps the last of each. It has a space, unlike a zone's name."""
    stop: list[str] = msgspec.field(default_factory=list)
    """Names or name prefixes of processes to stop."""
    start: list[str] = msgspec.field(default_factory=list)
    """Those to start afterwards, even if an operator has stopped them."""
    is_probe: bool = False
    """Whether the zones only respond."""
