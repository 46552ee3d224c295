"""The clients, in a process of their own: `python -m bench.kms.client`, its job by standard input."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import time

import uvloop

from bench.kms.job import Job, read_job
from bench.kms.signed import Signer
from bench.load import percentile
from bench.runtime.tally import print_report

CONTEXT = {"tenant": "acme", "topic": "payments"}


class Clients:
    """Connections that each ask again once they are answered."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self._body = json.dumps({"KeyId": job.key, "KeySpec": "AES_256", "EncryptionContext": CONTEXT}).encode()
        self._signer = Signer(
            host=job.host,
            target="TrentService.GenerateDataKey",
            access_key=job.access_key,
            secret=job.secret,
            session_token=job.session_token,
            region=job.region,
        )
        self.blobs: set[str] = set()
        self._counting = False
        self.latencies_ms: list[float] = []

    async def run(self) -> float:
        """Warm up, then count; how many seconds were counted. Raises ValueError for an invalid response."""
        job = self.job
        tasks = [asyncio.create_task(self._run_client()) for _ in range(job.clients)]
        await asyncio.wait(tasks, timeout=job.warm_s, return_when=asyncio.FIRST_EXCEPTION)
        self._counting = True
        start_s = time.perf_counter()
        await asyncio.wait(tasks, timeout=job.seconds, return_when=asyncio.FIRST_EXCEPTION)
        self._counting = False
        took_s = time.perf_counter() - start_s
        for task in tasks:
            task.cancel()
        for outcome in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome
        return took_s

    async def _run_client(self) -> None:
        host, _, port = self.job.host.partition(":")
        while True:
            reader, writer = await asyncio.open_connection(host, int(port))
            try:
                await self._send_requests(reader, writer)
            finally:
                writer.close()

    async def _send_requests(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Until the server says that it closes the connection: moto's does after each response, and boto3 connects again."""
        head = b""
        while b"connection: close" not in head.lower():
            request = self._signer.request(self._body)
            start_s = time.perf_counter()
            writer.write(request)
            head = await reader.readuntil(b"\r\n\r\n")
            length = int(head.lower().split(b"content-length:")[1].split(b"\r\n")[0])
            body = await reader.readexactly(length)
            latency_ms = (time.perf_counter() - start_s) * 1000
            self._check(head, body)
            if self._counting:
                self.latencies_ms.append(latency_ms)

    def _check(self, head: bytes, body: bytes) -> None:
        """A response has a data key of 32 bytes, and a blob that no other had."""
        if not head.split(b"\r\n")[0].endswith(b" 200 OK"):
            raise ValueError(f"expected a data key, found {head[:40]!r} {body[:300]!r}")
        response = json.loads(body)
        if len(base64.b64decode(response["Plaintext"])) != 32 or response["CiphertextBlob"] in self.blobs:
            raise ValueError(f"expected a new data key of 32 bytes, found {sorted(response)}")
        self.blobs.add(response["CiphertextBlob"])


async def main(job: Job) -> None:
    """Do what `job` says."""
    if job.processor >= 0:
        os.sched_setaffinity(0, {job.processor})
    clients = Clients(job)
    took_s = await clients.run()
    latencies_ms = sorted(clients.latencies_ms)
    print_report(
        per_s=len(latencies_ms) / took_s,
        p50_ms=percentile(latencies_ms, 0.5),
        p99_ms=percentile(latencies_ms, 0.99),
        answers=len(latencies_ms),
    )


if __name__ == "__main__":
    uvloop.run(main(read_job()))
