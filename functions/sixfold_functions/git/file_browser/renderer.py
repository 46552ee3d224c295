"""A program that reads a `Job` and writes its block, both as JSON: Markdown by markdown-it-py, colours by Pygments.

It uses only their tokens, never their HTML. Sources: CommonMark, and tables and task lists of GitHub Flavored Markdown.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import os
import posixpath
import re
import signal
import sys
from collections.abc import Callable
from html.parser import HTMLParser
from typing import Any
from urllib.parse import unquote, urlsplit

import msgspec
from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode
from pygments import lexers
from pygments.token import Comment, Generic, Keyword, Literal, Name, Operator, String
from pygments.util import ClassNotFound

from sixfold.dashboard.blocks import Document, Element, Link, Source, Span, link
from sixfold.machine import platform
from sixfold_functions.git.file_browser.job import Job

MEMORY_BYTES_MAX = 512 << 20
DEPTH_MAX = 40
"""Deeper elements of a paragraph are reduced to their text."""
_EXTERNAL = re.compile(r"https?://|mailto:", re.IGNORECASE | re.ASCII)
_SHEBANG = re.compile(r"#! ?\S*/(?:env +(?:-\S+ +)*)?([a-z]+)")
_LANGUAGES = {"node": "javascript", "dash": "sh", "ash": "sh"}
"""The interpreters whose names Pygments does not know as languages."""
_TASKS = {"[ ] ": "☐ ", "[x] ": "☑ ", "[X] ": "☑ "}
_COLOURS = {
    **dict.fromkeys((Comment, Generic.Output), "comment"),
    **dict.fromkeys((Keyword, Operator.Word, Comment.Preproc, Generic.Deleted), "keyword"),
    **dict.fromkeys((String, Literal.Scalar), "string"),
    **dict.fromkeys((Literal, Keyword.Constant, Name.Builtin, Name.Constant, Name.Attribute, Name.Variable), "value"),
    **dict.fromkeys((Name.Function, Name.Class, Name.Decorator, Generic.Heading, Generic.Subheading), "name"),
    **dict.fromkeys((Name.Tag, Generic.Inserted), "tag"),
}

Content = list[Element | str]


def highlight(text: str, find_lexer: Callable[..., Any], name: str) -> list[Span]:
    """Splits `text` into coloured parts, with the lexer that `find_lexer` has for `name`."""
    try:
        tokens = find_lexer(name, stripnl=False).get_tokens(text.removesuffix("\n") + "\n")
    except ClassNotFound:
        return [Span("", text)]
    groups = itertools.groupby(tokens, key=lambda token: _get_colour(token[0]))
    spans = [Span(colour, "".join(part for _, part in group)) for colour, group in groups]
    # Some lexers drop or replace characters. A reader must see the real text.
    is_intact = "".join(span.text for span in spans).removesuffix("\n") == text.removesuffix("\n")
    return spans if is_intact else [Span("", text)]


def _get_colour(token_type: Any) -> str:
    while token_type is not None and token_type not in _COLOURS:
        token_type = token_type.parent
    return _COLOURS.get(token_type, "")


class _HtmlReader(HTMLParser):
    """Reduces HTML to its text, its line breaks and its images."""

    def __init__(self, convert_image: Callable[[str, str], Element]) -> None:
        super().__init__()
        self.content: Content = []
        self._convert_image = convert_image

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag == "br":
            self.content.append(Element("br"))
        elif tag == "img":
            attributes = dict(attrs)
            self.content.append(self._convert_image(attributes.get("src") or "", attributes.get("alt") or ""))

    def handle_data(self, data: str) -> None:
        if self.cdata_elem not in ("script", "style"):
            self.content.append(data)


class _Converter:
    """Converts the syntax tree of one Markdown file to elements."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._anchors = collections.Counter[str]()

    def convert_children(self, node: SyntaxTreeNode) -> Content:
        return [part for child in node.children for part in self._convert(child)]

    def _convert(self, node: SyntaxTreeNode) -> Content:
        if node.type in ("text", "softbreak") or node.level > DEPTH_MAX:
            return [_get_text(node)]
        if node.type == "inline" or node.hidden:
            return self.convert_children(node)
        if node.type == "html_inline":
            return self._convert_html(node.content)
        return [self._convert_element(node)]

    def _convert_element(self, node: SyntaxTreeNode) -> Element:
        match node.type:
            case "code_inline":
                return Element("code", [node.content])
            case "fence" | "code_block":
                language = next(iter(node.info.split()), "text")
                return Element("pre", spans=highlight(node.content, lexers.get_lexer_by_name, language))
            case "html_block":
                return Element("p", self._convert_html(node.content))
            case "image":
                return self._convert_image(str(node.attrs["src"]), _get_text(node))
            case "link":
                return self._convert_link(str(node.attrs["href"]), self.convert_children(node))
            case "heading":
                return Element(node.tag, self.convert_children(node), anchor=self._create_anchor(_get_text(node)))
        children = self.convert_children(node)
        if node.type == "list_item":
            _mark_task(children)
        align = str(node.attrs.get("style", "")).removeprefix("text-align:")
        return Element(node.tag, children, align=align, start=int(node.attrs.get("start", 1)))

    def _convert_html(self, text: str) -> Content:
        reader = _HtmlReader(self._convert_image)
        reader.feed(text)
        reader.close()
        return reader.content

    def _convert_link(self, target: str, children: Content) -> Element:
        if _EXTERNAL.match(target):
            return Element("a", children, url=target)
        return Element("a", children, link=self._resolve(target))

    def _convert_image(self, target: str, description: str) -> Element:
        """Returns a link to the image. The page shows the image instead if the document has its content."""
        element = self._convert_link(target, [description or posixpath.basename(target) or "image"])
        return msgspec.structs.replace(element, tag="img")

    def _resolve(self, target: str) -> Link | None:
        """Returns the page that a relative URL names; None for all other URLs, and for paths above the root."""
        try:
            url = urlsplit(target)
        except ValueError:
            return None
        directory = "" if url.path.startswith("/") else posixpath.dirname(self._job.path)
        path = posixpath.normpath(posixpath.join(directory, unquote(url.path).lstrip("/")))
        if url.scheme or url.netloc or path.partition("/")[0] == "..":
            return None
        if not url.path:
            file = self._job.path
        elif path == ".":
            file = ""
        else:
            file = path
        return link("", self._job.root.panel, **self._job.root.query, file=file, at=unquote(url.fragment))

    def _create_anchor(self, heading: str) -> str:
        """Returns the name that GitHub gives to a heading, so that existing links work."""
        anchor = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        count = self._anchors[anchor]
        self._anchors[anchor] += 1
        return f"{anchor}-{count}" if count else anchor


def _get_text(node: SyntaxTreeNode) -> str:
    leaves = (leaf for leaf in node.walk() if leaf.type in ("text", "code_inline", "softbreak"))
    return "".join("\n" if leaf.type == "softbreak" else leaf.content for leaf in leaves)


def _mark_task(item: Content) -> None:
    """Replaces the `[ ]` or `[x]` at the start of a list item with a box."""
    match item:
        case [str(text), *_] if text[:4] in _TASKS:
            item[0] = _TASKS[text[:4]] + text[4:]
        case [Element(tag="p", children=children), *_]:
            _mark_task(children)


def render(job: Job) -> Document | Source:
    """Returns the block for a job, without a title."""
    if not job.is_markdown:
        name = posixpath.basename(job.path)
        if not lexers.find_lexer_class_for_filename(name) and (shebang := _SHEBANG.match(job.text)):
            language = _LANGUAGES.get(shebang[1], shebang[1])
            return Source("", highlight(job.text, lexers.get_lexer_by_name, language))
        return Source("", highlight(job.text, lexers.get_lexer_for_filename, name))
    parser = MarkdownIt("commonmark", {"maxNesting": DEPTH_MAX}).enable(["table", "strikethrough"])
    return Document("", _Converter(job).convert_children(SyntaxTreeNode(parser.parse(job.text))))


def main() -> None:
    """Renders one job. The kernel ends the process at its limit of CPU time, also if the gateway has gone."""
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=Job)
    signal.setitimer(signal.ITIMER_PROF, job.cpu_s_max)
    with contextlib.suppress(OSError):  # its limit is lower already
        platform.limit_memory(os.getpid(), MEMORY_BYTES_MAX)
    try:
        output = msgspec.json.encode(render(job))
    except MemoryError, RecursionError:
        sys.exit(1)
    if len(output) > job.output_bytes_max:
        sys.exit(1)
    sys.stdout.buffer.write(output)


if __name__ == "__main__":
    main()
