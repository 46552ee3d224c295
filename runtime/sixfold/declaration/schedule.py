"""Schedules of functions: cron expressions and intervals, and when they are next due. Free of I/O."""

from __future__ import annotations

import datetime
from dataclasses import dataclass

from sixfold import errors


class ScheduleError(errors.SixfoldError, ValueError):
    """A schedule is invalid. The message says what was expected."""


@dataclass(frozen=True)
class Cron:
    """A cron expression with five fields (minute, hour, day, month, weekday), read as Debian's cron does.

    At a daylight-saving change, jobs in the affected hour run once, as in Debian's cron.
    """

    expression: str
    timezone: str = "UTC"
    """Name in the IANA time zone database, for example `Europe/Berlin`."""

    def __post_init__(self) -> None:
        import zoneinfo  # here, because most commands use no cron expression

        import cronsim

        try:
            zoneinfo.ZoneInfo(self.timezone)
        except (zoneinfo.ZoneInfoNotFoundError, ValueError, OSError) as error:
            raise ScheduleError(f"unknown time zone {self.timezone!r}; expected for example Europe/Berlin") from error
        if len(self.expression.split()) != 5:
            raise ScheduleError(
                f"{self.expression!r} has {len(self.expression.split())} fields, expected 5: minute hour day month weekday"
            )
        try:
            cronsim.CronSim(self.expression, datetime.datetime(2014, 11, 12, tzinfo=datetime.UTC))
        except cronsim.CronSimError as error:
            raise ScheduleError(
                f"{self.expression!r} is not a cron expression ({error}); expected for example '0 3 * * *'"
            ) from error

    def compute_next_ms(self, after_ms: int) -> int:
        """The next due time after `after_ms`, both in Unix milliseconds.

        Raises ScheduleError if none follows within 50 years.
        """
        import zoneinfo

        import cronsim

        after = datetime.datetime.fromtimestamp(after_ms / 1000, zoneinfo.ZoneInfo(self.timezone))
        for due in cronsim.CronSim(self.expression, after):
            # In the hour that is repeated in autumn, the next local time may be in the past.
            if (due_ms := round(due.timestamp() * 1000)) > after_ms:
                return due_ms
        raise ScheduleError(f"{self.expression!r} is never due in the next 50 years")

    def __str__(self) -> str:
        return f"{self.expression} {self.timezone}"


@dataclass(frozen=True)
class Interval:
    """A schedule that is due at a fixed interval.

    Due times are multiples of the interval since 1 January 1970, so all processes agree on them.
    """

    seconds: float

    def __post_init__(self) -> None:
        if not 0.1 <= self.seconds <= 366 * 86400:
            raise ScheduleError(f"the interval is {self.seconds:g} s, expected 0.1 s to a year")

    def compute_next_ms(self, after_ms: int) -> int:
        """The next due time after `after_ms`, both in Unix milliseconds."""
        step = round(self.seconds * 1000)
        return (after_ms // step + 1) * step

    def __str__(self) -> str:
        return f"{self.seconds:g} s"


Schedule = Cron | Interval


def parse(every: str | datetime.timedelta | Schedule) -> Schedule:
    """Converts the option `every=` of `@function` to a schedule. Text is read as a cron expression in UTC."""
    if isinstance(every, str):
        return Cron(every)
    if isinstance(every, datetime.timedelta):
        return Interval(every.total_seconds())
    return every
