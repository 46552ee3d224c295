"""What the benchmark, its function and its receiver agree on."""

from __future__ import annotations

import msgspec

LIMITED = "per-key"
UNLIMITED = "by-id"
"""The workload with the message's id as the key, and without `per_key=`."""
PORT_VARIABLE = "BENCH_TENANTS_PORT"
PARTITIONS = 12
CONCURRENCY = 200
KEY_CONCURRENCY = 8
KEY_RATE_PER_S = 50
SUBJECTS = 100
"""The original keys of each tenant."""
DOWN = "down"
"""The tenant whose endpoint is down."""
CALLS_S = {"slow": 0.5, "fast": 0.005}
"""For each kind of flooding tenant. The calls of all others are fast."""
ACCEPTED = b"accepted\n"
UNAVAILABLE = b"unavailable\n"


class Hook(msgspec.Struct, frozen=True):
    tenant: str
    number: int
    """Within its tenant, from 0."""

    @property
    def subject(self) -> str:
        return f"{self.tenant}/{self.number % SUBJECTS}"


def is_flooding(tenant: str) -> bool:
    return tenant.partition("-")[0] in CALLS_S


def get_call_s(tenant: str) -> float:
    return CALLS_S.get(tenant.partition("-")[0], CALLS_S["fast"])
