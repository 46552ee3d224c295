"""The parsers of what comes from outside raise what they declare and nothing else: on every seed, and on mutations."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from tests.models.fuzz import targets

CORPUS = Path(__file__).with_name("corpus")
SEEDS = sorted(path for path in CORPUS.rglob("*") if path.is_file())
MUTATIONS = 40


def mutate(data: bytes, rng: random.Random) -> bytes:
    """One to four bytes changed, dropped, doubled or cut off."""
    changed = bytearray(data)
    for _ in range(rng.randint(1, 4)):
        position = rng.randrange(len(changed) + 1)
        match rng.randrange(4):
            case 0:
                changed[position : position + 1] = bytes([rng.randrange(256)])
            case 1:
                del changed[position : position + rng.randint(1, 8)]
            case 2:
                changed[position:position] = changed[position : position + rng.randint(1, 16)]
            case _:
                del changed[rng.randrange(len(changed) + 1) :]
    return bytes(changed)


def test_every_target_has_seeds_and_every_seed_a_target() -> None:
    """The directories of the corpus are the targets' names."""
    assert {path.parent.name for path in SEEDS} == set(targets.TARGETS)


@pytest.mark.parametrize("seed", SEEDS, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_a_parser_raises_only_what_it_declares(seed: Path) -> None:
    """The seed itself, which may be what once was too much, and some of what it may become."""
    target = targets.TARGETS[seed.parent.name]
    data = seed.read_bytes()
    target(data)
    rng = random.Random(seed.name)
    for _ in range(MUTATIONS):
        target(mutate(data, rng))
