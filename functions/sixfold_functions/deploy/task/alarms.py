"""Alarms, which stop deployments. An alarm is on if its stored state is `ALARM`, or if its Prometheus query has a result.

Only the operator's commands set a query: a caller of the gateway must not choose the addresses to which this system
sends requests.

Source: Prometheus documentation, "HTTP API", instant queries.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from sixfold.errors import UsageError, get_message
from sixfold.network import addresses
from sixfold.process import Process
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.entries import Alarm, PrometheusQuery

if TYPE_CHECKING:
    import httpx

ALARM = "ALARM"
OK = "OK"
UNKNOWN = "INSUFFICIENT_DATA"
"""CloudWatch's states of an alarm."""
ALARMS_MAX = 1000
NAME_CHARS_MAX = 255
TEXT_CHARS_MAX = 4096
"""Maximum length of a URL and of a query."""
QUERY_TIMEOUT_S = 5.0
"""Time limit of one query."""
RESPONSE_BYTES_MAX = 256 * 1024
_REASON_CHARS_MAX = 300
_METRIC_MEMBERS = frozenset(("MetricName", "Metrics", "Threshold", "ThresholdMetricId", "EvaluationCriteria"))
"""With one of these, the caller of PutMetricAlarm expects the alarm to change its own state."""
_NEVER_SET = "Unchecked: Initial alarm creation"
_MISSING = "it does not exist; create it with `sixfold deploy alarms create`, or remove it from the group"
_UNMONITORED = (
    "Sixfold does not evaluate its metric, and its state was never set; give it a query with `sixfold deploy alarms "
    "create`, or let your monitoring system call SetAlarmState"
)
_HAS_SERIES = re.compile(rb'"result"\s*:\s*\[\s*\{')


class AlarmState(NamedTuple):
    """The state of an alarm now."""

    value: str
    reason: str
    failed: bool = False
    """Whether the alarm's Prometheus query failed."""
    is_unmonitored: bool = False
    """Whether it has a metric, but neither a query nor a monitoring system has given it a state."""


async def find_reason_to_stop(process: Process, names: Sequence[str], *, ignore_errors: bool) -> str:
    """Checks the alarms `names`, and returns the reason to stop a deployment; empty if there is none.

    An alarm that is on is a reason. So is an alarm whose query fails, unless `ignore_errors` is set. `list_warnings`
    reports unknown alarms.
    """
    if not names:
        return ""
    alarms = (await catalog.read(process)).alarms
    existing_names = [name for name in dict.fromkeys(names) if name in alarms]
    states = await asyncio.gather(*(evaluate(process, alarms[name]) for name in existing_names))
    return "; ".join(
        f"alarm {name} {'could not be read' if state.failed else 'is on'}: {state.reason[:_REASON_CHARS_MAX]}"
        for name, state in zip(existing_names, states, strict=True)
        if state.value == ALARM or (state.failed and not ignore_errors)
    )


async def list_warnings(process: Process, names: Sequence[str]) -> list[str]:
    """Describes those of the alarms `names` that cannot stop a deployment."""
    if not names:
        return []
    alarms = (await catalog.read(process)).alarms
    warnings = []
    for name in dict.fromkeys(names):
        if name not in alarms or _is_unmonitored(alarms[name]):
            reason = _UNMONITORED if name in alarms else _MISSING
            warnings.append(f"alarm {name[:NAME_CHARS_MAX]} cannot stop this deployment: {reason}")
    return warnings


def _is_unmonitored(alarm: Alarm) -> bool:
    return alarm.prometheus is None and alarm.reason == _NEVER_SET and not _METRIC_MEMBERS.isdisjoint(alarm.metric)


async def evaluate(process: Process, alarm: Alarm) -> AlarmState:
    """Returns the state of an alarm. Asks Prometheus if the alarm has a query and was not set to `ALARM`."""
    if _is_unmonitored(alarm):
        return AlarmState(UNKNOWN, _UNMONITORED, is_unmonitored=True)
    source = alarm.prometheus
    if source is None or alarm.state == ALARM:
        return AlarmState(alarm.state, alarm.reason)
    prometheus = await process.resources.get(_open_prometheus)
    try:
        has_result = await prometheus.has_result(source.url, source.query)
    except _QueryError as error:
        return AlarmState(UNKNOWN, f"Prometheus {error}", failed=True)
    return AlarmState(ALARM if has_result else OK, f"the query {source.query} has {'a' if has_result else 'no'} result")


def new_alarm(name: str, now_s: float) -> Alarm:
    """Returns an alarm whose state was never set. Raises UsageError for an invalid name."""
    if not 0 < len(name) <= NAME_CHARS_MAX or not name.isprintable():
        raise UsageError(f"the alarm's name is {name[:80]!r}; expected 1 to {NAME_CHARS_MAX} printable characters")
    return Alarm(name=name, state=UNKNOWN, reason=_NEVER_SET, state_time=now_s)


def with_query(alarm: Alarm, url: str, query: str) -> Alarm:
    """Returns the alarm with a Prometheus query. Raises UsageError for an invalid URL or query."""
    valid = addresses.has_valid_address(url) and urlsplit(url).scheme in ("http", "https") and url.isprintable()
    if not valid or len(url) > TEXT_CHARS_MAX or set(url) & set("@?#"):  # a password must not reach the topic
        raise UsageError("expected Prometheus's URL without password or parameters, for example http://127.0.0.1:9090")
    if not query.strip() or len(query) > TEXT_CHARS_MAX:
        raise UsageError(f"the query has {len(query.strip())} characters; expected 1 to {TEXT_CHARS_MAX} of PromQL")
    return replace(alarm, prometheus=PrometheusQuery(url.rstrip("/"), query))


class _QueryError(Exception):
    """Prometheus gave no usable response. The caller puts the word "Prometheus" before the message."""


class _QueryData(msgspec.Struct, rename="camel"):
    result_type: str = ""
    result: list[msgspec.Raw] = []


class _QueryResponse(msgspec.Struct):
    status: str
    data: _QueryData = msgspec.field(default_factory=_QueryData)
    error: str = ""


class _Prometheus:
    """Sends instant queries to the HTTP API of Prometheus, to evaluate alarms."""

    def __init__(self, http: httpx.AsyncClient) -> None:
        self._http = http

    async def has_result(self, url: str, query: str) -> bool:
        """Returns whether a query selects any series. Raises _QueryError."""
        status, body = await self._query(url, query)
        if len(body) > RESPONSE_BYTES_MAX and status == 200 and _HAS_SERIES.search(body):
            return True  # an alarm with very many series is on, not unreadable
        try:
            response = msgspec.json.decode(body, type=_QueryResponse)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            raise _QueryError(f"responded with HTTP {status} without the result of a query; check the URL") from None
        if response.status != "success":
            raise _QueryError(f"rejected the query: {response.error[:_REASON_CHARS_MAX]}")
        if response.data.result_type not in ("vector", "matrix"):
            raise _QueryError(f"responded with a {response.data.result_type[:20]}; expected series, as of `up == 0`")
        return bool(response.data.result)

    async def _query(self, url: str, query: str) -> tuple[int, bytes]:
        import httpx

        body = b""
        try:
            async with (
                asyncio.timeout(QUERY_TIMEOUT_S),
                self._http.stream("GET", f"{url}/api/v1/query", params={"query": query}) as response,
            ):
                async for chunk in response.aiter_raw():
                    body += chunk
                    if len(body) > RESPONSE_BYTES_MAX:
                        break
        except TimeoutError:
            raise _QueryError(f"did not respond within {QUERY_TIMEOUT_S:g} s") from None
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            raise _QueryError(f"cannot be reached: {get_message(error)}") from error
        return response.status_code, body

    async def close(self) -> None:
        await self._http.aclose()


async def _open_prometheus(_process: Process) -> _Prometheus:
    import httpx  # most systems have no such alarm, and need not load it

    # Compression is off, so that the limit on a response's size holds. Idle connections are not kept, because the server
    # may close one just when it is reused, and that error would stop a deployment.
    limits = httpx.Limits(max_keepalive_connections=0)
    headers = {"Accept-Encoding": "identity"}
    return _Prometheus(httpx.AsyncClient(headers=headers, limits=limits, timeout=None, trust_env=False))  # noqa: S113 (`has_result` limits the whole query)
