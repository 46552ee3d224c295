"""`make bench NAME=mysql`: the judge of crashes finds each fault, and ONLY selects keys."""

from __future__ import annotations

import pytest
from bench.mysql import history
from bench.mysql.__main__ import BARS, select_keys
from bench.mysql.history import ACCOUNTS, CENTS, Account, History, Tables, Transfer

FIRST = Transfer(1, 0, 0, 1, 0, 10)
SECOND = Transfer(2, 1, 1, 2, 0, 5)
STALE = SECOND._replace(source_version=0)
"""It read account 1 before `FIRST` changed it."""


def tables(transfers: list[Transfer], *changed: tuple[int, int]) -> Tables:
    """`changed` has the version and the gain of the first accounts."""
    rows = [*changed, *[(0, 0)] * (ACCOUNTS - len(changed))]
    accounts = (Account(number, version, CENTS + gain) for number, (version, gain) in enumerate(rows))
    return Tables(frozenset(accounts), frozenset(transfers))


ONE = tables([FIRST], (1, -10), (1, 10))
BOTH = tables([FIRST, SECOND], (1, -10), (2, 5), (1, 5))
IN_DOUBT = {FIRST, SECOND}, {FIRST}


@pytest.mark.parametrize(
    ("observed", "servers", "faults"),
    [
        (History(*IN_DOUBT), [ONE, ONE], ""),
        (History(*IN_DOUBT, {Account(1, 1, CENTS + 10)}, [ACCOUNTS * CENTS]), [BOTH, BOTH], ""),
        (History({FIRST, SECOND}, {FIRST, SECOND}), [ONE, ONE], "lost lost_updates"),
        (History({FIRST, SECOND}, {FIRST, SECOND}), [BOTH, ONE], "lost lost_updates servers_differ"),
        (History({FIRST, STALE}), [tables([FIRST, STALE], (1, -10), (2, 5), (1, 5))], "lost_updates"),
        (History({FIRST}), [tables([FIRST], (1, -10))], "lost_updates wrong_sums"),
        (History(*IN_DOUBT, sums=[ACCOUNTS * CENTS - 10]), [ONE], "wrong_sums"),
        (History(*IN_DOUBT, reads={Account(2, 1, CENTS + 5)}), [ONE], "wrong_reads"),
        (History({FIRST}), [BOTH], "unexplained_rows"),
    ],
)
def test_the_judge_of_crashes_finds_each_fault(observed: History, servers: list[Tables], faults: str) -> None:
    assert [name for name, count in history.judge(observed, servers).items() if count] == faults.split()


def test_only_selects_keys_by_name_pattern_and_part() -> None:
    assert set(BARS) <= set(select_keys([], "embedded"))
    keys = select_keys(["slow_commits_??_vs_galera", "restore", "lost"], "embedded")
    assert keys == ("slow_commits_16_vs_galera", "slow_commits_64_vs_galera", "restore_s", "clone_s", "lost")
    with pytest.raises(ValueError, match="found slow_"):
        select_keys(["slow_*"], "kafka")
