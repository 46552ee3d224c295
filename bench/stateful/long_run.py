"""One worker handles many events with ids in one partition: whether the last ones cost more than the first."""

from __future__ import annotations

import contextlib
import itertools
import sys
from typing import NamedTuple

from bench.stateful import backlog, work
from bench.stateful.lab import Lab, Trial
from bench.stateful.workers import Side


class Progress(NamedTuple):
    result_count: int
    cpu_s: float


def measure(lab: Lab, side: Side, event_count: int) -> dict[str, float]:
    """Measures the CPU time for an event of `total` in each tenth. The first tenth includes the work of the start."""
    # Results lag behind the work. Without further events, the last tenth would seem cheaper than it is.
    input_count = event_count + event_count // 20
    prefix = lab.load_numbered_bids(input_count)
    job = lab.create_job("total")._replace(input_prefix=prefix, bid_partitions=1)
    has_result = bytearray(input_count)
    result_count = 0
    with contextlib.ExitStack() as stack:
        trial = Trial(lab, side, job, stack)
        worker = trial.start_worker()
        worker.wait_until_ready()
        samples = [Progress(0, worker.read_usage().cpu_s)]
        for end_offsets in backlog.watch_output(trial, worker, input_count):
            if sum(end_offsets) * 10 >= event_count * len(samples):  # without transactions, each offset is a result
                samples.append(Progress(sum(end_offsets), worker.read_usage().cpu_s))
        pss_mb = worker.read_usage().pss_mb
        for output in backlog.read_outputs(trial, worker, input_count):
            result_count += 1
            number = output.result.at_ms - work.FIRST_MS
            if 0 <= number < input_count and output.result == work.compute_numbered_total(number):
                has_result[number] = True
        right_count = sum(has_result)
        wrong_count = (input_count - right_count) + (result_count - right_count)
        if wrong_count:
            print(worker.read_log_tail(), file=sys.stderr)

    figures = {"pss_mb": pss_mb, "wrong": wrong_count}
    costs_us = [
        (end.cpu_s - start.cpu_s) * 1e6 / (end.result_count - start.result_count)
        for start, end in itertools.pairwise(samples)
    ]
    if len(costs_us) == 10 and all(costs_us):  # a short run can have several tenths in one sample
        figures |= {f"tenth_{number}_us": cost_us for number, cost_us in enumerate(costs_us, 1)}
        figures["growth"] = costs_us[-1] / costs_us[1]
    return figures
