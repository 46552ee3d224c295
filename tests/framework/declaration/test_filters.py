"""EventBridge's pattern language, by a table of patterns, events that match and events that do not."""

from __future__ import annotations

import functools
import json
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from sixfold.declaration.filters import PatternError, compile_pattern

ROWS: list[tuple[dict[str, Any], list[Any], list[Any]]] = [
    # pattern of field "f"; values of it that match; values that do not (... is a field that is not there)
    ({"f": ["a", 5, None, True]}, ["a", 5, 5.0, None, True, ["x", "a"]], ["b", "5", 1, False, ..., [], {"a": 1}]),
    ({"f": [1]}, [1, 1.0, [3, 1]], [True, "1", 2]),
    ({"f": [{"prefix": "eu-"}]}, ["eu-west", "eu-"], ["us", "EU-west", 5, None, ...]),
    ({"f": [{"prefix": {"equals-ignore-case": "Eu-"}}]}, ["EU-west", "eu-"], ["us"]),
    ({"f": [{"suffix": ".png"}]}, ["a.png", ["b.gif", "c.png"]], ["a.PNG", "png"]),
    ({"f": [{"suffix": {"equals-ignore-case": ".PnG"}}]}, ["a.png", "a.PNG"], ["a.gif"]),
    ({"f": [{"equals-ignore-case": "AliCe"}]}, ["alice", "ALICE"], ["alic", "alice "]),
    ({"f": [{"wildcard": "*.txt"}]}, [".txt", "a.b.txt"], ["a.txt.gz", "txt"]),
    ({"f": [{"wildcard": "a*b*c"}]}, ["abc", "a-b-c", "abbc", "axbcbc"], ["acb", "ab", "abcd"]),
    ({"f": [{"wildcard": "aba*aba"}]}, ["abaaba", "aba-aba"], ["ababa", "aba"]),
    ({"f": [{"wildcard": "5\\*\\\\*"}]}, ["5*\\", "5*\\x"], ["5x\\", "5*x"]),
    ({"f": [{"numeric": ["=", 300]}]}, [300, 3.0e2], [301, "300", True, None]),
    ({"f": [{"numeric": [">", 0, "<=", 5]}]}, [0.1, 5, [9, 3]], [0, 5.1, -1, True]),
    ({"f": [{"numeric": [">=", 0, "<", 5]}]}, [0, 4.9], [-0.1, 5]),
    ({"f": [{"cidr": "10.0.0.0/24"}]}, ["10.0.0.1", "10.0.0.255"], ["10.0.1.0", "::1", "no address", 10]),
    ({"f": [{"cidr": "2001:db8::/32"}]}, ["2001:db8::1"], ["2001:db9::1", "10.0.0.1"]),
    ({"f": [{"exists": True}]}, ["", 0, None, False, [1]], [..., [], {"inner": 1}, {}]),
    ({"f": [{"exists": False}]}, [..., [], {"inner": 1}], ["", 0, None, [1]]),
    ({"f": [{"exists": False}, "a"]}, [..., "a"], ["b"]),
    ({"f": [{"anything-but": "a"}]}, ["b", 5, None, ["a", "b"]], ["a", ..., ["a"], {"x": 1}]),
    ({"f": [{"anything-but": [4, 5]}]}, ["b", 6, True], [4, 5, 5.0, ...]),
    ({"f": [{"anything-but": {"prefix": "init"}}]}, ["done", 5], ["initial", ...]),
    ({"f": [{"anything-but": {"suffix": ["a", "b"]}}]}, ["c", "ab c"], ["a", "xb"]),
    ({"f": [{"anything-but": {"equals-ignore-case": ["A", "b"]}}]}, ["c"], ["a", "B"]),
    ({"f": [{"anything-but": {"wildcard": "*/lib/*"}}]}, ["/bin/x"], ["/lib/x"]),
    ({"f": {"inner": ["a"]}}, [{"inner": "a"}, [{"inner": "b"}, {"inner": "a"}]], ["a", {"inner": "b"}, {}, ...]),
    # One object of an array must match the whole: what several of them have between them does not count.
    ({"f": {"x": [1], "y": [2]}}, [{"x": 1, "y": 2}, [{"x": 1, "y": 2}]], [[{"x": 1, "y": 3}, {"x": 0, "y": 2}]]),
    ({"f": {"inner": [{"exists": False}]}}, [{}, {"other": 1}, ..., "a"], [{"inner": 1}]),
    # $or stands beside fields, at any depth, and within itself.
    ({"f": {"x": [1], "$or": [{"a": [1]}, {"b": [1]}]}}, [{"x": 1, "a": 1}, {"x": 1, "b": 1}], [{"x": 1}, {"a": 1}]),
    ({"f": {"$or": [{"a": [1]}, {"$or": [{"b": [1]}, {"b": [2]}]}]}}, [{"a": 1}, {"b": 2}], [{"a": 2, "b": 3}]),
]  # fmt: skip


@pytest.mark.parametrize(("pattern", "right", "wrong"), ROWS)
def test_a_pattern_matches_what_eventbridge_says(pattern: dict[str, Any], right: list[Any], wrong: list[Any]) -> None:
    matches = [compile_pattern(pattern)({} if value is ... else {"f": value}) for value in right + wrong]
    assert matches == [True] * len(right) + [False] * len(wrong)


AWS = json.loads(Path(__file__).with_name("event_patterns.json").read_text())
"""What AWS's own library (event-ruler 2.1.0) makes of patterns and events."""


@pytest.mark.parametrize("case", AWS)
def test_a_pattern_does_what_it_does_on_aws(case: dict[str, Any]) -> None:
    """But for the differences that `filters.py` and the guide name."""
    if case["expected"] == "rejected":
        with pytest.raises(PatternError):
            compile_pattern(case["pattern"])
    else:
        assert compile_pattern(case["pattern"])(case.get("event", {})) is case.get("sixfold", case["expected"])


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ({}, "the pattern is empty"),
        ([], "the pattern: expected an object, found []"),
        ({"f": "a"}, "f: expected an array of alternatives or an object of fields, found 'a'"),
        ({"f": {}}, "f: an empty object"),
        ({"f": []}, "f: an empty array matches nothing"),
        ({"f": [["a"]]}, r"f[0]: expected a value or an operator"),
        ({"f": [{"prefix": "a", "suffix": "b"}]}, "f[0]: expected one operator"),
        ({"f": {"g": [{"like": "a"}]}}, "f.g[0]: unknown operator 'like'; expected one of anything-but, cidr"),
        ({"f": [{"prefix": 5}]}, "f[0].prefix: expected a text, found 5"),
        ({"f": [{"prefix": {"suffix": "a"}}]}, "f[0].prefix: expected a text or {'equals-ignore-case': text}"),
        ({"f": [{"wildcard": "a**"}]}, "two stars in a row"),
        ({"f": [{"wildcard": "a\\b"}]}, "a backslash must be followed by *"),
        ({"f": [{"wildcard": "*a" * 17}]}, "17 stars"),
        ({"f": [{"numeric": [">"]}]}, "f[0].numeric: expected an array such as"),
        ({"f": [{"numeric": ["!", 5]}]}, "expected one of = < <= > >=, found '!'"),
        ({"f": [{"numeric": ["=", "5"]}]}, "expected a number, found '5'"),
        ({"f": [{"cidr": "10.0.0.0/99"}]}, "expected a network such as 10.0.0.0/24"),
        ({"f": [{"exists": "yes"}]}, "expected true or false, found 'yes'"),
        ({"f": [{"anything-but": {"numeric": ["=", 1]}}]}, "expected a value, an array of values, or one of prefix"),
        ({"f": [{"anything-but": []}]}, "expected a text or a number, or an array of either"),
        ({"f": [{"anything-but": {"prefix": []}}]}, "expected a text or an array of texts, found []"),
        ({"$or": [{"f": ["a"]}]}, "$or: expected an array of two or more patterns"),
        ({"$or": [{"f": ["a"]}, 5]}, "$or[1]: expected an object, found 5"),
        (functools.reduce(lambda inner, name: {name: inner}, "f" * 5000, dict[str, Any]()), "nested deeper than 32"),
    ],
)
def test_a_malformed_pattern_is_rejected_with_its_path(pattern: Any, message: str) -> None:
    """PatternError says where, what was expected and what was found."""
    with pytest.raises(PatternError) as raised:
        compile_pattern(pattern)
    assert message in str(raised.value)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("fgh"), inner, max_size=3),
    max_leaves=8,
)


@example(event={"f": [None, []]})
@given(event=JSON)
def test_no_event_raises_and_exists_true_and_false_are_opposites(event: Any) -> None:
    """No event makes a test raise, and `exists` true and false part all events between them."""
    for pattern, _, _ in ROWS:
        compile_pattern(pattern)(event)
    present, absent = (compile_pattern({"f": [{"exists": side}]})(event) for side in (True, False))
    assert present is not absent


@given(wildcard=st.text(alphabet="ab*", min_size=1, max_size=9), text=st.text(alphabet="ab", max_size=9))
def test_a_wildcard_agrees_with_a_regular_expression(wildcard: str, text: str) -> None:
    matches = compile_pattern({"f": [{"wildcard": re.sub(r"\*+", "*", wildcard)}]})
    assert matches({"f": text}) is bool(re.fullmatch(wildcard.replace("*", ".*"), text))
