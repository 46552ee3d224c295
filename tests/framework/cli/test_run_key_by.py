"""`sixfold run` with functions that depend on their whole application."""

from __future__ import annotations

import json

import pytest
from tests.framework.cli.commands import Sixfold, read_until, running, terminate

from sixfold import bus

pytestmark = pytest.mark.timeout(180)

SHOP = """
from sixfold import Context, Event, function

class Signup(Event, key="customer", format="json"):
    customer: str

class Customer(Event, key="customer"):
    customer: str

class Order(Event, key="order", format="json"):
    order: str
    customer: str

class Joined(Event, key="order"):
    order: str
    is_found: bool

@function(on=Signup, emits=Customer)
async def register(signup: Signup, ctx: Context) -> None:
    print("forwards", ctx.process.topology.forwards_origin("register"), flush=True)
    ctx.emit(Customer(customer=signup.customer))

@function(on=[Customer, Order], key_by={Order: "customer"}, tables="known", emits=Joined)
async def join(event: Customer | Order, ctx: Context) -> None:
    known = ctx.table("known", bool)
    if isinstance(event, Customer):
        known.put(event.customer, True)
    else:
        ctx.emit(Joined(order=event.order, is_found=await known.get(event.customer, False)))
"""


@pytest.fixture
def shop(sixfold: Sixfold) -> str:
    """The file of the application. 100 signups, and then an order of each customer, wait for it."""
    sixfold.rewrite(SHOP)
    signups = [bus.NewRecord("signup", b'{"customer": "c-%d"}' % n, b"c-%d" % n) for n in range(100)]
    sixfold.create_topics(bus.TopicSpec(name="signup"), bus.TopicSpec(name="joined"), records=signups)
    orders = [
        bus.NewRecord("order", b'{"order": "o-%d", "customer": "c-%d"}' % (n, n), b"o-%d" % n) for n in range(100)
    ]
    sixfold.create_topics(bus.TopicSpec(name="order"), records=orders)
    return str(sixfold.app)


@pytest.mark.slow
@pytest.mark.integrity
def test_a_join_is_right_if_each_function_runs_in_its_own_process(sixfold: Sixfold, shop: str) -> None:
    with running(sixfold, "run", shop, ready="action=ready"):
        lines = sixfold.run_ok("--app", shop, "tail", "joined", "--follow", "--count", "100", "--json").splitlines()
    assert [json.loads(line)["data"]["is_found"] for line in lines] == [True] * 100


@pytest.mark.slow
@pytest.mark.integrity
def test_a_function_that_runs_alone_knows_its_application(sixfold: Sixfold, shop: str) -> None:
    process = sixfold.start("run", f"{shop}:register")
    assert read_until(process, "forwards").endswith("forwards True\n")
    terminate(process)


def test_commands_know_the_function_that_key_by_adds(sixfold: Sixfold, shop: str) -> None:
    assert "join.key-by" in sixfold.run_ok("--app", shop, "functions", "list", "--json")
    assert "join.by-key" in {
        step["topic"] for step in sixfold.json("--app", shop, "topics", "apply", "--dry-run")["steps"]
    }
    assert "runs in the process of join" in sixfold.run_failing("--app", shop, "run", "join.key-by", code=2)
    grants = sixfold.json("--app", f"{shop}:join", "generate", "acls")
    assert {grant["name"] for grant in grants if grant["resource"] == "group"} == {"join", "join.key-by", "register"}
