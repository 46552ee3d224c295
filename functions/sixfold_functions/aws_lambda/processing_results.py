"""The `LastProcessingResult` of event source mappings, from the metrics reports of the processes that run them."""

from __future__ import annotations

from collections.abc import Mapping

from sixfold.gateway.function_status import LOST_AFTER_S
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.topics import REPORTS
from sixfold_events import Event
from sixfold_events.types.system import FunctionReport, ProcessMetricsReported

NO_RECORDS = "No records processed"
PROBLEM = "PROBLEM: "


class _NewestReports:
    def __init__(self) -> None:
        self.by_process: dict[str, ProcessMetricsReported] = {}

    def apply(self, event: Event) -> None:
        if isinstance(event, ProcessMetricsReported):
            self.by_process[event.process] = event


async def read_results(process: Process) -> Mapping[str, str]:
    """Returns the result of each running mapping, by its consumer group. Raises BusError."""
    if not await process.require_bus().topics([REPORTS.name]):
        return {}
    since_ms = clocks.now_ms(process.clock) - LOST_AFTER_S * 1000
    reports = (await process.view(REPORTS.name, _NewestReports)).by_process.values()
    return {
        function.function: _format_result(function)
        for report in sorted(reports, key=lambda report: report.reported_at_ms)
        if not report.stopped and report.reported_at_ms >= since_ms
        for function in report.functions
    }


def _format_result(report: FunctionReport) -> str:
    if problem := report.halted or report.problem:
        return PROBLEM + problem
    return "OK" if report.records else NO_RECORDS
