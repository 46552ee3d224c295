"""The elements of a dashboard page, called blocks: tables, texts, charts and more. `static/blocks.js` draws them.

Blocks are data. They contain no markup, so no text in them can run as code. Only a link in a `Document` can lead to
another site.
"""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from sixfold.machine import times

TEXT_CHARS_MAX = 200_000
"""Maximum length of a `Text` that `text` creates."""

Tone = Literal["", "good", "busy", "warning", "bad"]

_TONES: dict[str, Tone] = {
    **dict.fromkeys(
        ("ok", "sleeping", "up", "running", "succeeded", "success", "enabled", "merged", "approved"), "good"
    ),
    **dict.fromkeys(("inprogress", "starting", "stopping", "catching up", "baking", "open"), "busy"),
    **dict.fromkeys(("skipping", "waiting", "paused", "ready", "stopped", "joining"), "warning"),
    **dict.fromkeys(("older epoch", "missing", "unknown", "warning"), "warning"),
    **dict.fromkeys(("failed", "failure", "error", "critical", "stalled", "halted", "gone"), "bad"),
    **dict.fromkeys(("failing", "blocked", "down", "damaged", "full", "pendingdeletion"), "bad"),
}


class _Tagged(msgspec.Struct, tag_field="kind", tag=str.lower, omit_defaults=True):
    """Base class of page elements whose JSON has a field `kind` with their class name in lower case."""


# Cells: the values in tables and facts. Texts and numbers are cells too.


class Link(_Tagged):
    """A link to a dashboard page. The field `panel` names the panel, and `query` has the parameters passed to it."""

    text: str
    panel: str
    query: dict[str, str] = {}


class Status(_Tagged):
    """A status word such as "running". Its `tone`, such as "good" or "bad", selects a colour and a symbol."""

    text: str
    tone: Tone = ""


class Time(_Tagged):
    """A moment, shown in the reader's time zone."""

    at_ms: int


class Age(_Tagged):
    """A moment, shown as the time since then, such as "3 days ago"."""

    at_ms: int


class Copy(_Tagged):
    """An address or a command, with a button that copies it to the clipboard."""

    text: str


class Code(_Tagged):
    """An id or other data, shown in a fixed-width font. In a table, a long text is collapsed."""

    text: str
    summary: str = ""
    """If it is set, the text is always collapsed, and this is shown instead."""


class Sentence(_Tagged):
    """Running text with commands in it."""

    parts: Sequence[str | Code]


class Action(_Tagged):
    """A button on a dashboard page. Create it only with a method of `View`, such as `View.action`."""

    id: str
    label: str
    about: dict[str, Cell]
    confirm: str
    prompt: str = ""
    tone: Tone = ""
    text: str = ""
    rows: Sequence[str] | None = None
    """For a button of a table: the name of each row's object. It is empty if the button does not apply to the row."""
    has_key: bool = False
    """Whether its dialog also has a field for the key of a record."""


type Cell = str | int | float | Link | Status | Time | Age | Copy | Code | Sentence | Action | list[Cell] | None


def sentence(text: str) -> Sentence:
    """Converts a message whose commands are between backticks."""
    return Sentence([Code(part) if index % 2 else part for index, part in enumerate(text.split("`")) if part])


def link(text: str, panel: str, /, **query: str) -> Link:
    """Creates a link. Empty values are left out of its query."""
    return Link(text, panel, {name: value for name, value in query.items() if value})


def status(word: str) -> Status:
    """Creates a `Status` that shows `word` in the usual colour for it, such as the colour of errors for "failed"."""
    return Status("In progress" if word == "InProgress" else word, _TONES.get(word.lower(), ""))


def time(moment: datetime.datetime | None) -> Time | None:
    """Converts a datetime, as AWS APIs return it, to a `Time` that a page can show. None stays None."""
    return None if moment is None else Time(round(moment.timestamp() * 1000))


def shorten(content: str, chars_max: int = 200) -> str:
    """Returns the beginning of `content`, with an ellipsis if there is more."""
    return content if len(content) <= chars_max else f"{content[:chars_max]}…"


def duration(seconds: float | None) -> str:
    """Formats a duration with a suitable unit; empty for None and 0."""
    return times.format_duration(seconds or None)


# Blocks.


class Tile(msgspec.Struct, omit_defaults=True):
    """A box on a page that highlights one value, such as a count, with its label."""

    label: str
    value: Cell
    tone: Tone = ""


class Tiles(_Tagged):
    """A row of boxes on a page, each of which highlights one value."""

    tiles: Sequence[Tile]


class Grid(_Tagged):
    """Many small boxes under one title, such as the partitions of a topic. `caption` follows the title."""

    title: str
    tiles: Sequence[Tile]
    caption: str = ""


class DescriptionList(_Tagged):
    """A list of names and their values on a page. Entries with an empty value are not shown."""

    title: str
    facts: dict[str, Cell]


class Table(_Tagged):
    """A dashboard table that the user can filter and sort. Without rows, it shows the text in the field `empty`."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[Cell]]
    empty: str = "None."
    actions: Sequence[Action] = ()


class Text(_Tagged):
    """A block of text on a page.

    The style "code" adds line numbers, "log" shows the end of the text, and "diff" is for the output of `git diff`.
    """

    title: str
    text: str
    style: Literal["prose", "code", "log", "diff"] = "prose"


class Note(_Tagged):
    """A highlighted message on a page, such as a warning."""

    text: Cell
    tone: Tone = ""


class Field(msgspec.Struct, omit_defaults=True):
    """A text field of a `Search`. `text` is its content, and `example` is shown while it is empty."""

    label: str
    parameter: str
    text: str = ""
    example: str = ""


class Search(_Tagged):
    """Text fields with a button. The button opens the page `link`, and adds each field's `parameter` to its query."""

    link: Link
    fields: Sequence[Field]


class TreeNode(msgspec.Struct):
    """An item of a `Tree`: a time, one line, and further lines below it."""

    depth: int
    time: Time | None
    summary: Cell
    details: Sequence[Cell]


class Tree(_Tagged):
    """An indented list. Its `nodes` are in depth-first order."""

    title: str
    nodes: Sequence[TreeNode]


class Step(msgspec.Struct, omit_defaults=True):
    """One step in a progress diagram (`Stages`), such as an action of a pipeline, with its status."""

    name: Cell
    status: Status
    detail: Cell = None


class Stage(msgspec.Struct, omit_defaults=True):
    """One column of a progress diagram: a named group of steps, with its status and its buttons."""

    name: str
    status: Status
    steps: Sequence[Step]
    actions: Sequence[Action] = ()
    detail: Cell = None
    """What the stage works on, such as a commit."""


class Stages(_Tagged):
    """A progress diagram for a pipeline or a deployment. It shows its stages side by side, in their order."""

    title: str
    stages: Sequence[Stage]


class QuorumNode(msgspec.Struct):
    """One node of a replicated log in a `Quorum` chart: its location, status and log sequence number (LSN)."""

    name: str
    location: str
    status: Status
    lsn: int


class Quorum(_Tagged):
    """A bar chart of a replicated log, with one bar for each node, grouped by location.

    A line marks the log sequence number (LSN) up to which the log is durable.
    """

    title: str
    nodes: Sequence[QuorumNode]
    durable_lsn: int
    caption: str


class Node(msgspec.Struct, omit_defaults=True):
    """A node in a `Graph` diagram. A click on the node opens the page that its field `link` names."""

    link: Link
    detail: str = ""
    tone: Tone = ""
    round: bool = False


class Graph(_Tagged):
    """A directed graph. Each edge has two indexes into `nodes`, and a flag that says whether data flows now."""

    title: str
    nodes: Sequence[Node]
    edges: Sequence[tuple[int, int, bool]]
    tabs: Sequence[Link] = ()


class Chart(_Tagged):
    """A chart of values over time, with one value for each time in `times_s`."""

    title: str
    times_s: Sequence[int]
    values: Sequence[float]


class Bar(msgspec.Struct, array_like=True):
    """A period in a `Timeline`. `start` and `end` are percentages of the axis. If they are equal, it is a moment."""

    start: float
    end: float
    tone: Tone | Literal["idle"]
    label: str


class Track(msgspec.Struct, omit_defaults=True):
    """A row of a `Timeline`. A click on it shows `facts`. `key` identifies it when the page changes."""

    key: str
    category: str
    name: str
    status: Status
    duration: str
    bars: Sequence[Bar]
    facts: dict[str, Cell]


class Timeline(_Tagged):
    """A Gantt chart. `ticks` are labelled percentages of the axis, and `breaks` are its shortened parts."""

    title: str
    tracks: Sequence[Track]
    ticks: Sequence[tuple[float, str | Time]]
    breaks: Sequence[Bar]
    tabs: Sequence[Link] = ()


class Span(NamedTuple):
    """A part of source code. Its `colour` is empty, or one of the classes `syntax-*` in `static/style.css`."""

    colour: str
    text: str


class Source(_Tagged):
    """Source code with colours and line numbers. The query `at=L12` marks a line. `details` follow the title."""

    title: str
    spans: Sequence[Span]
    details: Sequence[str | Link] = ()


class Element(msgspec.Struct, omit_defaults=True):
    """A part of a `Document`. `tag` is a name from HTML. For a tag that the script does not list, it draws the children."""

    tag: str
    children: list[Element | str] = []
    link: Link | None = None
    """The target of "a" or "img" in the dashboard."""
    url: str = ""
    """Their target elsewhere. The script accepts only HTTP, HTTPS and mailto, and loads nothing from there."""
    spans: Sequence[Span] = ()
    """The content of "pre"."""
    anchor: str = ""
    """The name of a heading. The query `at=NAME` scrolls to it."""
    align: str = ""
    start: int = 1


class Document(_Tagged):
    """Formatted text, such as a README. `details` follow the title."""

    title: str
    children: list[Element | str]
    images: dict[str, bytes] = {}
    """The content of raster images, by the parameter `file` of their element's link."""
    details: Sequence[str | Link] = ()


class DirectoryEntry(msgspec.Struct):
    """A row of a `Directory`. Its `type` selects the icon: "directory", "file", "symlink" or "submodule"."""

    type: str
    name: Cell
    commit: Cell
    age: Cell


class Directory(_Tagged):
    """A list of files, with a summary above it and a remark below it."""

    summary: Cell
    entries: Sequence[DirectoryEntry]
    remark: str = ""


class Menu(msgspec.Struct):
    """A button that opens groups of links, by heading. `prompt` labels the field that filters them."""

    label: str
    prompt: str
    groups: dict[str, list[Link]]


class Toolbar(_Tagged):
    """A row with a menu, breadcrumbs, and labelled addresses to copy."""

    menu: Menu
    path: Sequence[Cell] = ()
    addresses: dict[str, Copy] = {}


type Block = (Tiles | DescriptionList | Table | Text | Note | Search | Stages | Quorum | Graph | Chart) | (
    Source | Document | Directory | Toolbar | Tree | Timeline | Grid
)


def text(title: str, content: str | bytes, style: Literal["code", "log", "diff"]) -> Text:
    """Creates a `Text` block with at most `TEXT_CHARS_MAX` characters of `content`.

    If the content is longer, the style "log" keeps its end, and the other styles keep its beginning.
    """
    excerpt = content[-TEXT_CHARS_MAX:] if style == "log" else content[:TEXT_CHARS_MAX]
    if len(excerpt) < len(content):
        title += f" (only its {'end' if style == 'log' else 'beginning'})"
    return Text(title, excerpt if isinstance(excerpt, str) else excerpt.decode(errors="replace"), style)


class Page(msgspec.Struct, omit_defaults=True):
    """One page of the dashboard: its title, blocks of content, links and buttons. A panel builds it for a request."""

    title: str
    blocks: Sequence[Block]
    status: Status | None = None
    trail: Sequence[Link] = ()
    """Links to the pages above this one."""
    tabs: Sequence[Link] = ()
    actions: Sequence[Action] = ()
    refresh_s: float | None = 2.0
    """The page is built again after this time, and what has changed is sent to the browser. None: never."""
