"""The events of the workloads for Sixfold. Their topics depend on the job."""

from __future__ import annotations

from typing import Literal

from bench.stateful import work
from sixfold import Event, event_type

JOB = work.read_job()


class Bid(Event, key="auction", topic=JOB.bids, partitions=JOB.bid_partitions):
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


if JOB.workload in work.ORDERS:
    from bench.stateful.orders import Order, ScoredOrder

    FORMAT: Literal["avro", "json"] = "avro" if JOB.workload == "orders-avro" else "json"
    event_type(key="customer", format=FORMAT, topic=JOB.orders, partitions=work.PARTITIONS)(Order)
    event_type(key="customer", format=FORMAT, topic=JOB.output, partitions=work.PARTITIONS)(ScoredOrder)
