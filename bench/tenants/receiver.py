"""The endpoints of all tenants. They count for themselves, and know nothing of Sixfold."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import time

import msgspec

from bench.tenants import work

BURST = 1 + 0.1 * work.KEY_RATE_PER_S + work.KEY_CONCURRENCY
"""The size of a tenant's token bucket: what the guarantee allows, and the calls that can be on their way together."""


class Receiver:
    def __init__(self) -> None:
        self.is_recovered = False
        """Whether all endpoints are up, and respond immediately."""
        self.arrivals_s: dict[work.Hook, float] = {}
        """The first delivery of each hook."""
        self.over_limit = 0
        self.out_of_order = 0
        self.repeated = 0
        self._open_calls: collections.Counter[str] = collections.Counter()
        self._buckets: dict[str, tuple[float, float]] = {}
        self._highest_numbers: dict[str, int] = {}

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                hook = msgspec.json.decode(await reader.readuntil(), type=work.Hook)
                is_accepted = self.start_call(hook, time.monotonic())
                if not self.is_recovered:
                    await asyncio.sleep(work.get_call_s(hook.tenant))
                self.end_call(hook)
                if not writer.is_closing():
                    writer.write(work.ACCEPTED if is_accepted else work.UNAVAILABLE)

    def start_call(self, hook: work.Hook, now_s: float) -> bool:
        """Counts a call. Returns whether its endpoint accepts the hook."""
        self._open_calls[hook.tenant] += 1
        has_token = self._take_token(hook.tenant, now_s)
        self.over_limit += not has_token or self._open_calls[hook.tenant] > work.KEY_CONCURRENCY
        if hook.tenant == work.DOWN and not self.is_recovered:
            return False
        if hook in self.arrivals_s:
            self.repeated += 1
            return True
        self.arrivals_s[hook] = now_s
        highest = self._highest_numbers.get(hook.subject, -1)
        self.out_of_order += hook.number < highest
        self._highest_numbers[hook.subject] = max(highest, hook.number)
        return True

    def end_call(self, hook: work.Hook) -> None:
        self._open_calls[hook.tenant] -= 1

    def _take_token(self, tenant: str, now_s: float) -> bool:
        tokens, counted_s = self._buckets.get(tenant, (BURST, now_s))
        tokens = min(BURST, tokens + (now_s - counted_s) * work.KEY_RATE_PER_S)
        has_token = tokens >= 1
        self._buckets[tenant] = tokens - has_token, now_s
        return has_token
