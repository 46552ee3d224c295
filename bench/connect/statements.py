"""Random changes of the tables of example 12."""

from __future__ import annotations

import random

LARGE_TEXT = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 300) n)"
"""PostgreSQL stores it outside its row (TOAST). Debezium sends a placeholder for it while it is unchanged."""
_REGIONS = ("eu", "us", "são paulo")
_CUSTOMERS = 20
_ORDERS = 100
"""Ids in each region. They are few, so that deleted keys are used again."""
_CUSTOMER = "(region, id) = ('{region}', {customer})"
_ORDER = "(region, id) = ('{region}', {order})"
_WEIGHTS = {
    "INSERT INTO customers VALUES ('{region}', {customer}, '{name}') "
    "ON CONFLICT (region, id) DO UPDATE SET name = excluded.name": 4,
    f"UPDATE customers SET notes = {LARGE_TEXT} WHERE {_CUSTOMER}": 1,
    f"UPDATE customers SET id = {{other_customer}} WHERE {_CUSTOMER} "
    "AND ('{region}', {other_customer}) NOT IN (SELECT region, id FROM customers)": 1,
    f"DELETE FROM customers WHERE {_CUSTOMER}": 1,
    "INSERT INTO orders VALUES ('{region}', {order}, {customer}, {amount}, {time}, {due}) "
    "ON CONFLICT (region, id) DO UPDATE SET amount = excluded.amount": 8,
    f"UPDATE orders SET placed_at = {{time}}, due = {{due}} WHERE {_ORDER}": 2,
    f"UPDATE orders SET customer_id = {{customer}} WHERE {_ORDER}": 3,
    "UPDATE orders SET customer_id = {other_customer} WHERE (region, customer_id) = ('{region}', {customer})": 1,
    f"UPDATE orders SET region = '{{other_region}}', id = {{other_order}} WHERE {_ORDER} "
    "AND ('{other_region}', {other_order}) NOT IN (SELECT region, id FROM orders)": 2,
    f"DELETE FROM orders WHERE {_ORDER}": 2,
}


def generate(count: int, seed: int) -> list[str]:
    """Returns `count` statements. The one in the middle adds a column."""
    generator = random.Random(seed)
    templates = generator.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=count)
    templates[count // 2] = "ALTER TABLE orders ADD COLUMN currency text"
    return [_fill(template, generator) for template in templates]


def _fill(template: str, generator: random.Random) -> str:
    return template.format(
        region=generator.choice(_REGIONS),
        other_region=generator.choice(_REGIONS),
        customer=generator.randrange(_CUSTOMERS),
        other_customer=generator.randrange(_CUSTOMERS),
        order=generator.randrange(_ORDERS),
        other_order=generator.randrange(_ORDERS),
        name=f"Zoë {generator.randrange(10_000)}",
        amount=generator.randrange(-10_000, 50_000) / 100,
        time=f"to_timestamp({generator.uniform(-1e8, 2e9):.6f})",
        due=generator.choice(["NULL", f"date '1960-01-01' + {generator.randrange(30_000)}"]),
    )
