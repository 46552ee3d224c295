"""A carrier's API, for trying the shop out. It stores the goods, collects payments, and books ten shipments a second."""

import time
from collections.abc import Callable
from typing import Annotated

from fastapi import Body, FastAPI, Header, HTTPException

RATE_PER_S = 10
COUNTRIES = {"DE", "FR", "GB", "US"}
STOCK_PIECES = 1000
PAYMENT_CENTS_MAX = 100_000


def create_api(now_s: Callable[[], float] = time.monotonic) -> FastAPI:
    api = FastAPI(title="Carrier")
    shipments: dict[str, str] = {}
    reservations: dict[str, int] = {}
    payments: dict[str, int] = {}
    tokens = float(RATE_PER_S)
    refilled_s = now_s()
    rejected = 0

    @api.put("/reservations/{order_id}")
    async def reserve(order_id: str, pieces: Annotated[int, Body(embed=True)]) -> None:
        if sum((reservations | {order_id: pieces}).values()) > STOCK_PIECES:
            raise HTTPException(422, "out of stock")
        reservations[order_id] = pieces

    @api.delete("/reservations/{order_id}")
    async def release(order_id: str) -> None:
        reservations.pop(order_id, None)

    @api.put("/payments/{order_id}")
    async def charge(order_id: str, cents: Annotated[int, Body(embed=True)]) -> None:
        if cents > PAYMENT_CENTS_MAX:
            raise HTTPException(422, "the card was declined")
        payments[order_id] = cents

    @api.delete("/payments/{order_id}")
    async def refund(order_id: str) -> None:
        payments.pop(order_id, None)

    @api.post("/shipments")
    async def book(
        country: Annotated[str, Body(embed=True)], idempotency_key: Annotated[str, Header()]
    ) -> dict[str, str]:
        nonlocal tokens, refilled_s, rejected
        previous_s, refilled_s = refilled_s, now_s()
        tokens = min(RATE_PER_S, tokens + (refilled_s - previous_s) * RATE_PER_S)
        if tokens < 1:
            rejected += 1
            raise HTTPException(429, headers={"Retry-After": "1"})
        tokens -= 1
        if country not in COUNTRIES:
            raise HTTPException(422, f"no delivery to {country}")
        return {"tracking_number": shipments.setdefault(idempotency_key, f"T{len(shipments) + 1:08}")}

    @api.get("/statistics")
    async def get_statistics() -> dict[str, int]:
        return {
            "shipments": len(shipments),
            "rejected": rejected,
            "reservations": len(reservations),
            "payments": len(payments),
        }

    return api


api = create_api()
