"""The events of the workloads for Sixfold. Their topics depend on the job."""

from __future__ import annotations

from bench.stateful import work
from sixfold import Event

JOB = work.read_job()


class Bid(Event, key="auction", topic=JOB.bids, partitions=work.PARTITIONS):
    auction: str
    bidder: str
    price: int
    at_ms: int
    extra: str


class Auction(Event, key="auction", topic=JOB.auctions, partitions=work.PARTITIONS):
    auction: str
    seller: str
    category: int


class Result(Event, key="key", topic=JOB.output, partitions=work.PARTITIONS):
    key: str
    at_ms: int
    value: int
    note: str = ""
