"""The patches of a method run in the order of their list."""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
from collections.abc import Callable, Sequence
from types import SimpleNamespace

import pytest

from sixfold.bus.kafka.client import aiokafka_internals
from sixfold.bus.kafka.client.patches import PatchList

PATCHES = PatchList("send", ("a", "b", "c"))


def append_name(name: str, send: Callable[[str], str], text: str) -> str:
    return send(text + name)


@pytest.mark.parametrize("names", [*itertools.permutations("abc"), *itertools.permutations("abc", 2)], ids="".join)
def test_the_order_is_that_of_the_list_and_not_of_the_calls(names: Sequence[str]) -> None:
    owner = SimpleNamespace(send=str.upper)
    for name in names:
        PATCHES.add(owner, name, functools.partial(append_name, name))
    assert owner.send("") == "".join(sorted(names)).upper()


def test_a_patch_that_is_not_listed_is_rejected() -> None:
    owner = SimpleNamespace(send=str.upper)
    with pytest.raises(ValueError, match="found 'd'"):
        PATCHES.add(owner, "d", append_name)
    assert owner.send is str.upper


def test_a_patch_is_never_replaced() -> None:
    owner = SimpleNamespace(send=str.upper)
    PATCHES.add(owner, "a", functools.partial(append_name, "first"))
    with pytest.raises(ValueError, match="a second one"):
        PATCHES.add(owner, "a", functools.partial(append_name, "second"))
    assert owner.send("") == "FIRST"


def test_no_method_with_a_list_is_patched_beside_it() -> None:
    """The next `add` would drop such a patch."""
    methods = {value.method for value in vars(aiokafka_internals).values() if isinstance(value, PatchList)}
    nodes = list(ast.walk(ast.parse(inspect.getsource(aiokafka_internals))))
    assigned = {node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)}
    assert methods
    assert methods & assigned == set()
