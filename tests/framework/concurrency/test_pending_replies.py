"""Matching replies to waiting requests."""

from __future__ import annotations

import pytest

from sixfold.concurrency.pending_replies import PendingReplies


async def test_a_request_gets_its_first_reply_only() -> None:
    pending = PendingReplies[str]()
    with pending.expect("a") as reply:
        pending.resolve("b", "for another client")
        pending.resolve("a", "first")
        pending.resolve("a", "second")
        pending.fail("a", OSError())
        assert await reply == "first"
    assert not pending


async def test_a_failed_request_raises_and_is_removed() -> None:
    pending = PendingReplies[str]()

    async def request() -> None:
        with pending.expect("a") as reply:
            pending.fail("a", OSError("rejected"))
            await reply

    with pytest.raises(OSError, match="rejected"):
        await request()
    assert "a" not in pending


async def test_a_reply_that_is_not_accepted_does_not_hide_the_next_one() -> None:
    pending = PendingReplies[str]()
    with pending.expect("a", accept=str.isupper) as reply:
        pending.resolve("a", "forged")
        pending.resolve("a", "SIGNED")
        assert await reply == "SIGNED"


async def test_an_error_of_the_filter_fails_the_request_and_not_the_reader() -> None:
    pending = PendingReplies[str]()
    with pending.expect("a", accept=lambda text: int(text) > 0) as reply:
        pending.resolve("a", "no number")
        assert isinstance(reply.exception(), ValueError)


async def test_all_requests_can_be_cancelled() -> None:
    pending = PendingReplies[str]()
    with pending.expect("a") as first, pending.expect("b") as second:
        pending.cancel_all()
        assert first.cancelled()
        assert second.cancelled()
