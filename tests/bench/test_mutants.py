"""`make mutants` compares two builds by the same mutants."""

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
