"""No two keys share a row, and one key with another number of slashes does not shut out the others."""

import contextlib

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from sixfold.state import ownership
from sixfold.state.ownership import Ownership, RowKeyError

KEYS = st.lists(st.sampled_from("abcdef"), min_size=1, max_size=3).map(lambda parts: "/".join(parts).encode())


def claim_all(claims):
    """Returns the accepted claims, and the stored usage. Another worker takes over before each claim."""
    accepted = []
    row = b"{}"
    for key, is_nested in claims:
        owner = Ownership()
        owner.load("rows", row)
        with contextlib.suppress(RowKeyError):
            owner.claim("rows", key, is_nested=is_nested)
            accepted.append((key, is_nested))
        row = owner.pop_writes().get("rows", row)
    return accepted, msgspec.json.decode(row, type=ownership.Usage)


@given(st.lists(st.tuples(KEYS, st.booleans()), max_size=30))
def test_each_row_has_one_key_that_the_usage_names(claims):
    accepted, usage = claim_all(claims)
    for key, is_nested in accepted:
        assert not (is_nested and any(other.startswith(key + b"/") for other, _ in accepted))
        for row in (key + b"/a", key + b"/a/b") if is_nested else (key,):
            assert key in ownership.list_possible_keys(row, usage)


@given(st.integers(0, 20), st.sampled_from([(b"user-%d", b"N/A"), (b"plant/%d", b"unknown")]))
def test_an_odd_key_shuts_out_no_other(position, keys):
    pattern, odd_key = keys
    good = [(pattern % number, True) for number in range(20)]
    accepted, _ = claim_all([*good[:position], (odd_key, True), *good[position:]])
    assert set(good) <= set(accepted)
