"""An app with state, for tests of whole systems: it counts the visits of each page."""

from collections.abc import Iterable, Mapping
from typing import Any

from sixfold import Context, Event, function

PAGES = [f"page-{number}" for number in range(30)]
"""Enough for each partition."""


class PageVisited(Event, key="page"):
    page: str


class VisitsCounted(Event, key="page"):
    page: str
    visits: int


@function(on=PageVisited, emits=VisitsCounted, tables="visits")
async def count_visits(visit: PageVisited, ctx: Context) -> None:
    visits = await ctx.table("visits").get(visit.page, 0) + 1
    ctx.table("visits").put(visit.page, visits)
    ctx.emit(VisitsCounted(page=visit.page, visits=visits))


def totals(cloud_events: Iterable[Mapping[str, Any]]) -> dict[str, int]:
    """The highest count of each page, from what `sixfold tail visits.counted --json` prints."""
    return dict(sorted((event["data"]["page"], event["data"]["visits"]) for event in cloud_events))
