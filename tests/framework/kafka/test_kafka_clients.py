"""Producers and consumers in Go and JavaScript on both sides of a function with a table, with Sixfold's registry."""

from __future__ import annotations

import asyncio
import collections
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import msgspec
import pytest
from bench.runtime import environments
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format
from tests import conftest
from tests.cloud.clients import peers
from tests.cloud.schema_registry import local_server
from tests.framework.kafka.conftest import working
from tests.support import buses, naming
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import Context, Event, function
from sixfold.bus import Bus, TopicPartition, TopicSpec, reader

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900), pytest.mark.integrity]
SCHEMAS = Path(peers.__file__).parent / "schemas"
AMOUNT_PROTO = """
    name: "amount.proto" package: "shop" syntax: "proto3"
    message_type {
      name: "Amount"
      nested_type {
        name: "Address"
        field { name: "city" number: 1 type: TYPE_STRING }
        field { name: "country" number: 2 type: TYPE_STRING }
      }
      field { name: "customer" number: 1 type: TYPE_STRING }
      field { name: "cents" number: 2 type: TYPE_INT64 }
      field { name: "address" number: 3 type_name: "Address" }
    }
"""
"""What protoc makes of `amount.proto`."""
AMOUNTS: list[dict[str, Any]] = [
    {"customer": f"c{number % 20}", "cents": 5_000_000_000 + number, "address": {"city": "Malmö", "country": "SE"}}
    for number in range(60)
]


class Address(msgspec.Struct):
    city: str
    country: str


def build_message_class() -> Any:
    pool = descriptor_pool.DescriptorPool()
    pool.Add(text_format.Parse(AMOUNT_PROTO, descriptor_pb2.FileDescriptorProto()))
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("shop.Amount"))


def run_client(job: dict[str, Any]) -> str:
    """Runs the program of the job's client, and returns its output."""
    environment = dict(os.environ)
    try:
        if job["client"] == "kafkajs":
            command: list[str | Path] = ["node", peers.KAFKAJS / "clients.mjs"]
            environment["NODE_MODULES"] = str(peers.kafkajs())
        else:
            command = [peers.go_clients()]
    except environments.InstallError as error:
        conftest.missing(str(error))
    completed = subprocess.run(
        command, input=json.dumps(job), env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S
    )
    assert completed.returncode == 0, completed.stderr
    return completed.stdout


def list_running_totals() -> list[dict[str, Any]]:
    sums: collections.Counter[str] = collections.Counter()
    totals = []
    for amount in AMOUNTS:
        sums[amount["customer"]] += amount["cents"]
        totals.append(amount | {"cents": sums[amount["customer"]]})
    return totals


@pytest.mark.parametrize("format_name", ["json", "avro", "protobuf"])
@pytest.mark.parametrize("client", ["franz-go", "sarama", "kafkajs"])
async def test_a_client_gets_the_right_totals_of_its_amounts(
    kafka: Bus,
    kafka_bootstrap: str,
    names: naming.Names,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    client: str,
    format_name: str,
) -> None:
    """The client registers the schemas of both topics. Those of Avro have nested references."""
    event_format = build_message_class() if format_name == "protobuf" else format_name
    sales_topic = names("sales")
    totals_topic = names("totals")

    class Sale(Event, topic=sales_topic, key="customer", format=event_format):
        customer: str
        cents: int
        address: Address

    class Total(Event, topic=totals_topic, key="customer", format=event_format):
        customer: str
        cents: int
        address: Address

    @function(on=Sale, emits=Total, tables={"totals": int}, name=names("add"))
    async def add(sale: Any, ctx: Context) -> None:
        totals = ctx.table("totals", int)
        cents = await totals.get(sale.customer, 0) + sale.cents
        totals.put(sale.customer, cents)
        ctx.emit(Total(customer=sale.customer, cents=cents, address=sale.address))

    await kafka.create_topics([TopicSpec(name=topic, partitions=6) for topic in (sales_topic, totals_topic)])
    async with local_server.serve_registry(buses.BusLocation("embedded:", tmp_path / "registry")) as registry:
        monkeypatch.setenv("SIXFOLD_REGISTRY_URL", registry.url)
        monkeypatch.setenv("SIXFOLD_REGISTRY_TOKEN", registry.token)
        monkeypatch.setenv("SIXFOLD_REGISTRY_SUBJECTS", "topic")
        job = {
            "client": client,
            "format": format_name,
            "bootstrap": kafka_bootstrap,
            "registry": registry.url,
            "token": registry.token,
            "schemas": str(SCHEMAS),
            "input": sales_topic,
            "output": totals_topic,
            "amounts": AMOUNTS,
        }
        await asyncio.to_thread(run_client, job | {"role": "produce"})
        async with working(kafka, tmp_path, add, events=[Sale, Total]):
            output = await asyncio.to_thread(run_client, job | {"role": "consume"})

    totals = [total | {"cents": int(total["cents"])} for total in json.loads(output)]  # text in Protobuf's JSON
    assert sorted(totals, key=lambda total: total["cents"]) == list_running_totals()
    count = (await kafka.count_partitions([add.dead_letter_topic]))[add.dead_letter_topic]
    ends = await reader.end_offsets(kafka, [TopicPartition(add.dead_letter_topic, number) for number in range(count)])
    assert not any(ends.values())
