"""The moves of a ref that are not in the log yet, and the parser of git's wire protocol."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sixfold_functions.git.storage import reflog
from sixfold_functions.git.transport import pkt_line

ZERO = reflog.NO_COMMIT
A, B, C, D = (letter * 40 for letter in "abcd")
REF = "refs/heads/main"
LINE_BYTES = 100


def build_log(*pairs: tuple[str, str]) -> list[reflog.ReflogLine]:
    return [
        reflog.ReflogLine(*pair, "operator:bootstrap", 1000 * index, index * LINE_BYTES)
        for index, pair in enumerate(pairs, 1)
    ]


@pytest.mark.parametrize(
    ("published", "current", "before", "lines", "moves"),
    [
        pytest.param((A, 100, 1), A, A, [(A, B)], [], id="a move that did not happen"),
        pytest.param((A, 100, 1), C, A, [(A, B), (A, C)], [(A, C)], id="one that did not happen and one that did"),
        pytest.param((A, 100, 1), C, A, [(A, C), (C, B)], [(A, C)], id="one that did and one that did not happen"),
        pytest.param((B, 200, 2), ZERO, None, [], [(B, ZERO)], id="a deleted ref"),
        pytest.param((ZERO, 0, 3), C, ZERO, [(ZERO, C)], [(ZERO, C)], id="a re-created ref"),
        pytest.param((B, 200, 2), C, None, [(ZERO, C)], [(B, ZERO), (ZERO, C)], id="deleted and made again"),
        pytest.param((A, 100, 1), D, A, [], [(A, D)], id="a lost log"),
        pytest.param((A, 100, 1), D, A, [(C, D)], [(A, C), (C, D)], id="a lost line"),
        pytest.param((B, 100, 1), D, None, [(A, B), (B, D)], [(B, D)], id="a new log"),
    ],
)
def test_a_ref_has_the_moves_that_happened_whatever_its_log_lacks_or_adds(
    published: tuple[str, int, int], current: str, before: str | None, lines: list[tuple[str, str]], moves: list[object]
) -> None:
    updates, after = reflog.find_unpublished_updates(
        REF, reflog.PublishedPosition(*published), current, before, build_log(*lines), 7
    )
    assert [(move.old, move.new) for move in updates] == moves
    assert [move.index for move in updates] == list(range(published[2], after.update_count))
    assert (after.commit, after.update_count) == (current, published[2] + len(updates))


def test_a_torn_last_line_is_not_read() -> None:
    complete_line = f"{ZERO} {A} operator:bootstrap <sixfold@localhost> 1415811600 +0000\tpush\n".encode()
    (line,) = reflog.parse_log(complete_line + complete_line[:50], 10)
    assert line == reflog.ReflogLine(ZERO, A, "operator:bootstrap", 1415811600000, 10 + len(complete_line))


@given(st.lists(st.sampled_from([ZERO, A, B, C, D]), min_size=1, max_size=12), st.data())
def test_whenever_it_is_published_every_move_comes_once_in_order(values: list[str], data: st.DataObject) -> None:
    history = [(ZERO, next((value for value in values if value != ZERO), A))]
    for value in values:
        if value not in (ZERO, history[-1][1]):
            history.append((history[-1][1], value))
    lines = build_log(*history)
    published: list[tuple[str, str]] = []
    published_position = reflog.PublishedPosition()
    position = 0
    while position < len(lines):
        position = data.draw(st.integers(position + 1, len(lines)))
        line_index = published_position.log_bytes // LINE_BYTES
        moves, published_position = reflog.find_unpublished_updates(
            REF, published_position, lines[position - 1].new, published_position.commit, lines[line_index:position], 7
        )
        published += [(move.old, move.new) for move in moves]
    assert published == history


def test_names_that_could_lead_elsewhere_are_rejected() -> None:
    for name in ("web", "a.b_c-d", "x" * 100, "0"):
        assert reflog.check_name(name) == ""
    for name in ("", ".", "..", "../x", "a/b", "-x", ".x", "x.git", "x.GIT", "x.lock", "x" * 101, "ä", "a b", "a\n"):
        assert reflog.check_name(name), name


OLD = b"a" * 40
NEW = b"b" * 40
HEAD = (
    pkt_line.encode_packet(OLD + b" " + NEW + b" refs/heads/main\0 report-status side-band-64k agent=git/2.39")
    + pkt_line.encode_packet(OLD + b" " + NEW + b" refs/tags/v1\n")
    + pkt_line.FLUSH
)


def cut(data: bytes, points: list[int]) -> list[bytes]:
    edges = sorted({min(point, len(data)) for point in points} | {0, len(data)})
    return [data[start:end] for start, end in itertools.pairwise(edges)]


@given(st.lists(st.integers(0, len(HEAD) + 8)))
def test_commands_are_read_however_the_bytes_are_cut(points: list[int]) -> None:
    commands = pkt_line.PushCommands(10_000)
    for part in cut(HEAD + b"PACKzzzz", points):
        commands.feed(part)
    assert (commands.refs, commands.side_band, commands.is_complete) == (
        ["refs/heads/main", "refs/tags/v1"],
        True,
        True,
    )


@pytest.mark.parametrize("line", [b"push-cert\0", b"%s %s refs/heads/x" % (OLD, b"A" * 40), b"%s %s a\nb" % (OLD, NEW)])
def test_a_line_that_is_not_understood_never_reaches_git(line: bytes) -> None:
    with pytest.raises(pkt_line.ProtocolError, match="expected the update of a ref"):
        pkt_line.PushCommands(1000).feed(pkt_line.encode_packet(line))


def test_a_head_without_end_is_rejected() -> None:
    commands = pkt_line.PushCommands(1000)
    for _ in range(10):
        commands.feed(pkt_line.encode_packet(OLD + b" " + NEW + b" refs/heads/x"))
    with pytest.raises(pkt_line.ProtocolError, match="push fewer"):
        commands.feed(pkt_line.encode_packet(OLD + b" " + NEW + b" refs/heads/x"))


@given(st.lists(st.integers(0, 200)))
def test_progress_passes_and_the_report_waits(points: list[int]) -> None:
    progress = pkt_line.encode_band(2, "Resolving deltas")
    report = pkt_line.encode_packet(b"\x01unpack ok\n")
    gate = pkt_line.ReportBuffer(10_000)
    gate.side_band = True
    passed = b"".join(gate.feed(part) for part in cut(progress + report + progress + pkt_line.FLUSH, points))
    assert passed == progress + progress
    assert gate.release() == report + pkt_line.FLUSH


def test_without_side_bands_nothing_passes_before_the_end() -> None:
    gate = pkt_line.ReportBuffer(10_000)
    assert gate.feed(b"000eunpack ok\n0000") == b""
    assert gate.release() == b"000eunpack ok\n0000"
