"""Which mutants `make mutants` draws, and which tests it chooses, without running them."""

from __future__ import annotations

import pytest

from bench import mutants

OLD = "def size(a):\n    b = 'é'\n    c = b\n    {}\n"
NEW = '\n\ndef size(a: int) -> int:\n    """Moved, with types."""\n    b = "é"\n    c = b\n    {}\n'


@pytest.mark.parametrize(
    ("line", "mutated"),
    [
        ("f('é', a < b)", ["f('é', (a >= b))"]),
        ("f(a and b)", ["f((a or b))"]),
        ("a += 1", ["a -= 1", "a += 2"]),
        ("if a: f(True)", ["if (not (a)): f(True)"]),
        ("return a - b", ["return None", "return (a + b)"]),
    ],
)
def test_both_builds_get_the_same_mutant(line: str, mutated: list[str]) -> None:
    new, old = (mutants.functions({"a.py": source.format(line)}) for source in (NEW, OLD))
    [(key, _)] = mutants.draw(new, old, seed=1)
    for source, found in ((NEW, new), (OLD, old)):
        assert [mutants.mutate(source.format(line), each) for each in found[key].changes] == [
            source.format(each) for each in mutated
        ]


def test_a_function_that_differs_or_exists_twice_is_not_drawn() -> None:
    source = OLD.format("return a")
    for other in ({"a.py": OLD.format("return b")}, {"a.py": source, "b.py": source}):
        assert mutants.draw(mutants.functions({"a.py": source}), mutants.functions(other), seed=1) == []


def test_the_closest_test_file_runs_first() -> None:
    tests = {
        "tests/test_other.py": "size()",
        "tests/bus/test_a.py": "",
        "tests/test_b.py": "from sixfold.bus import (\n    base,\n    segment,\n)",
        "tests/test_c.py": "from sixfold.bus.segment import size\nsize()",
    }
    function = mutants.Function("runtime/sixfold/bus/segment.py", "size", [])
    assert mutants.related(function, tests) == ["tests/test_c.py", "tests/test_b.py", "tests/bus/test_a.py"]
