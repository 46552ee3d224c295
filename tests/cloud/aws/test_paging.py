"""Pages of lists."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.shared.aws import paging


def select(names: str, token: str | None, scope: str = "letters") -> paging.Page[str]:
    items = [(name, name) for name in names]
    return paging.select_page(items, token=token, size=2, scope=scope, invalid_token=AwsError("InvalidToken"))


def test_changes_between_pages_neither_repeat_nor_hide_other_items() -> None:
    first = select("edcb", None)
    assert first.items == ["b", "c"]
    for changed in ("abcde", "de"):
        assert select(changed, first.next_token) == paging.Page(["d", "e"], None)


def test_a_long_list_is_read_only_to_the_end_of_the_page() -> None:
    names = iter("abcdefg")

    def iter_after(key: str) -> Iterator[tuple[str, str]]:
        return ((name, name) for name in names if name > key)

    token = select("abcdefg", None).next_token
    page = paging.select_page(iter_after, token=token, size=2, scope="letters", invalid_token=AwsError("InvalidToken"))
    assert (page, list(names)) == (select("abcdefg", token), ["f", "g"])


def test_malformed_token_and_token_of_another_list_are_rejected() -> None:
    for token in ("a", "ä", "____", select("abc", None, "others").next_token):
        with pytest.raises(AwsError, match="InvalidToken"):
            select("abc", token)
