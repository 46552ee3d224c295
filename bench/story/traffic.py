"""Places orders through the load balancer, and compares them with the rows of the restored database."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import httpx

CUSTOMERS = 4
PAUSE_S = 0.1
REQUEST_TIMEOUT_S = 15
_FIRST_CENTS = 1_000_000
"""Each order of the traffic has its own amount, above those of the page."""


class Order(NamedTuple):
    """One request, which is never repeated. Its times are Unix seconds."""

    cents: int
    sent: float
    ended: float
    id: int = 0
    error: str = ""


@contextlib.contextmanager
def place_orders(url: str, orders: list[Order]) -> Iterator[None]:
    """Adds to `orders` during the block. Half of the customers keep their connections open."""
    amounts = itertools.count(_FIRST_CENTS)
    stopped = threading.Event()

    def shop(customer: int) -> None:
        headers = {"Connection": "close"} if customer % 2 else {}
        with httpx.Client(base_url=url, headers=headers, timeout=REQUEST_TIMEOUT_S, trust_env=False) as client:
            while not stopped.wait(PAUSE_S):
                orders.append(_place_order(client, next(amounts)))

    with ThreadPoolExecutor(CUSTOMERS) as executor:
        customers = [executor.submit(shop, customer) for customer in range(CUSTOMERS)]
        try:
            yield
        finally:
            stopped.set()
    for future in customers:
        future.result()


def _place_order(client: httpx.Client, cents: int) -> Order:
    sent = time.time()
    try:
        response = client.post("/orders", data={"cents": cents}).raise_for_status()
    except httpx.HTTPError as error:
        return Order(cents, sent, time.time(), error=repr(error))
    return Order(cents, sent, time.time(), id=response.json()["order"])


class Restore(NamedTuple):
    """The times of a restore, in Unix seconds."""

    target: float
    replace_started: float
    replace_ended: float


def count_wrong_rows(
    orders: Collection[Order], restore: Restore, rows: Mapping[int, int], old_rows: Mapping[int, int]
) -> int:
    """Counts the orders that are lost or in the wrong database, and the rows that no order explains.

    `rows` has the cents by id after the replacement, and `old_rows` those of the replaced database.
    """
    unexplained = dict(rows)
    wrong = 0
    for order in (order for order in orders if not order.error):
        is_present = unexplained.get(order.id) == order.cents
        if is_present:
            del unexplained[order.id]
        is_in_old = old_rows.get(order.id) in (order.cents, 0)  # the page's mistake sets the cents to 0
        if order.ended < restore.target or order.sent > restore.replace_ended:
            is_right = is_present
        elif order.sent > restore.target + 0.001 and order.ended < restore.replace_started:  # the target has whole ms
            is_right = is_in_old and not is_present
        else:
            is_right = is_present or is_in_old
        wrong += not is_right
    # An order without a response may have been stored, once.
    uncertain = {order.cents for order in orders if order.error}
    return wrong + len(unexplained) - len(uncertain.intersection(unexplained.values()))
