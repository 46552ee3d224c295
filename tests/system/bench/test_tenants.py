"""The receiver of the benchmark of tenants notices each fault that it counts."""

from __future__ import annotations

from bench.tenants import work
from bench.tenants.receiver import BURST, Receiver


def call(receiver: Receiver, number: int, now_s: float) -> None:
    hook = work.Hook("a", number)
    receiver.start_call(hook, now_s)
    receiver.end_call(hook)


def test_calls_at_the_rate_pass_and_faster_ones_are_over_the_limit() -> None:
    receiver = Receiver()
    for number in range(500):
        call(receiver, number, number / 50)
    assert receiver.over_limit == 0
    for number in range(550):
        call(receiver, 500 + number, 10 + number / 55)
    assert 50 - BURST - 1 <= receiver.over_limit <= 50


def test_a_ninth_open_call_is_over_the_limit() -> None:
    receiver = Receiver()
    for number in range(9):
        receiver.start_call(work.Hook("a", number), number)
    assert receiver.over_limit == 1


def test_only_a_late_first_delivery_of_the_same_original_key_is_out_of_order() -> None:
    receiver = Receiver()
    for now_s, number in enumerate([1, 0, 100, 0, 201, 101]):
        call(receiver, number, now_s)
    assert (receiver.out_of_order, receiver.repeated) == (1, 1)
