"""Epochs: numbers that order the writers of a volume. Only the writer with the newest epoch counts.

An epoch is a 64-bit integer: counter << 32 | tag. Two writers that start at the same time may choose the same counter.
Their random tags make the epochs different and ordered, like Paxos ballots.
"""

from __future__ import annotations

TAG_BITS = 32
NONE = 0
"""Epoch of a volume that has had no writer."""


def make_epoch(counter: int, tag: int) -> int:
    """Builds an epoch number: `counter` in the upper 32 bits, and the writer's random `tag` in the lower 32."""
    assert counter >= 1, counter
    assert 0 <= tag < 1 << TAG_BITS, tag
    return counter << TAG_BITS | tag


def compute_next_epoch(epoch: int, tag: int) -> int:
    """Returns the epoch that follows `epoch`, for a new writer.

    An epoch consists of a counter, which grows by one, and `tag`, a random number that the new writer has chosen.
    """
    return make_epoch(get_counter(epoch) + 1, tag)


def get_counter(epoch: int) -> int:
    """Counter of an epoch, as shown to users: 1 for the first writer."""
    return epoch >> TAG_BITS


def format_epoch(epoch: int) -> str:
    """Formats an epoch as its counter, a dot and its random tag in hex: `7.00c0ffee`. Epoch 0 is `none`."""
    return f"{get_counter(epoch)}.{epoch & (1 << TAG_BITS) - 1:08x}" if epoch else "none"
