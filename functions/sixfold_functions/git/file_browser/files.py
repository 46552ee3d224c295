"""The page of a directory, with the last commit of each entry and its README, and the page of a file."""

from __future__ import annotations

import asyncio
import contextlib
import posixpath
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from sixfold.dashboard.blocks import (
    TEXT_CHARS_MAX,
    Age,
    Block,
    Cell,
    Code,
    Directory,
    DirectoryEntry,
    Document,
    Element,
    Link,
    Note,
    Source,
    Span,
    shorten,
)
from sixfold.dashboard.panel import View
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold_functions.git import client
from sixfold_functions.git.file_browser import last_commits, renderer_client, repository
from sixfold_functions.git.file_browser.job import Job
from sixfold_functions.git.storage import lfs, object_database
from sixfold_functions.git.storage.object_database import Commit

ENTRIES_MAX = 2000
HISTORY_S_MAX = 2.0
"""Time for finding the last commits of a directory. Entries whose commit is too far back are shown without one."""
WALKS_MAX = 2
"""Maximum number of such searches in one gateway at a time. Each uses a thread."""
IMAGES_MAX = 20
IMAGE_BYTES_MAX = 4 << 20
"""Maximum number and total size of the images in a document. Further ones are links."""
SUBJECT_CHARS_MAX = 200
_KINDS = {"subFolders": "directory", "subModules": "submodule", "files": "file", "symbolicLinks": "symlink"}
_MARKDOWN = (".md", ".markdown")
_IMAGES = (".png", ".jpg", ".jpeg", ".gif", ".webp", ".avif")
_READMES = ("readme.md", "readme.markdown", "readme", "readme.txt", "readme.rst")


def _create_walk_limit(process: Process) -> asyncio.Semaphore:
    return asyncio.Semaphore(WALKS_MAX)


class FilesPage:
    """One request for a directory or a file. All of the page shows the same commit, also during a push."""

    def __init__(self, view: View, metadata: Mapping[str, Any]) -> None:
        self._view = view
        self._metadata = metadata
        self._name: str = metadata["repositoryName"]
        self._revision = repository.get_revision(view, metadata)

    async def render(self) -> list[Block]:
        """Returns the blocks of the page. Raises AwsError."""
        file = self._view.query.get("file", "").strip("/")
        path = file or self._view.query.get("directory", "").strip("/")
        content: list[Block] = []
        try:
            if file:
                content = await self._render_file(file)
            # A link in a document does not say whether it names a file or a directory.
            content = content or await self._render_directory(path)
        except AwsError as error:
            if error.code != "FolderDoesNotExistException":
                raise
            content = [Note(["This revision has no", Code(path)], "warning")]
        return [await repository.render_toolbar(self._view, self._metadata, self._list_breadcrumbs(path)), *content]

    def _link(self, text: str = "", **query: str) -> Link:
        return repository.link_repository(self._name, text, ref=self._view.query.get("ref", ""), **query)

    def _list_breadcrumbs(self, path: str) -> list[Cell]:
        if not path:
            return []
        *parents, last = path.split("/")
        links = [self._link(part, directory="/".join(parents[: index + 1])) for index, part in enumerate(parents)]
        return [self._link(), *links, last]

    async def _read(self, operation: str, **parameters: str) -> Any:
        response = await self._view.call(
            "codecommit", operation, repositoryName=self._name, commitSpecifier=self._revision, **parameters
        )
        self._revision = response["commitId"]
        return response

    async def _render_directory(self, path: str) -> list[Block]:
        listing = await self._read("GetFolder", folderPath=path or "/")
        files = {entry["relativePath"].lower(): entry["absolutePath"] for entry in listing["files"]}
        readme = next((files[name] for name in _READMES if name in files), "")
        if not readme or not await repository.is_allowed(self._view, "GetFile", self._name):
            return await self._render_listing(listing)
        table, document = await asyncio.gather(self._render_listing(listing), self._render_file(readme))
        return [*table, *document]

    async def _render_listing(self, listing: Mapping[str, Any]) -> list[Block]:
        all_entries = [(kind, entry) for member, kind in _KINDS.items() for entry in listing[member]]
        shown = all_entries[:ENTRIES_MAX]
        head = None
        commits = dict[str, Commit]()
        if await repository.is_allowed(self._view, "GitPull", self._name):
            names = {entry["relativePath"] for _, entry in shown}
            head, commits = await self._find_last_commits(listing["folderPath"], names)
        entries = []
        for kind, entry in shown:
            name = entry["relativePath"]
            target = {"directory" if kind == "directory" else "file": entry["absolutePath"]}
            label = f"{name} @ {entry['commitId'][:12]}" if kind == "submodule" else self._link(name, **target)
            commit = commits.get(name)
            entries.append(DirectoryEntry(kind, label, commit and self._link_commit(commit), commit and _age(commit)))
        remarks = []
        if len(shown) < len(all_entries):
            remarks.append(f"Only {len(shown):,} of {len(all_entries):,} entries are shown.")
        if head and any(entry["relativePath"] not in commits for _, entry in shown):
            remarks.append("The search for the last commits has ended early. `git log` in a clone finds the others.")
        summary: Cell = head and [_shorten(head.author.name), self._link_commit(head), Code(head.oid[:12]), _age(head)]
        return [Directory(summary, entries, " ".join(remarks))]

    async def _find_last_commits(self, path: str, names: Collection[str]) -> tuple[Commit | None, dict[str, Commit]]:
        """Returns the page's commit, and the last commits of `names`. The caller must be allowed to clone."""
        process = self._view.process
        deadline_s = process.clock.monotonic() + HISTORY_S_MAX

        def is_late() -> bool:
            return process.clock.monotonic() >= deadline_s

        def find() -> tuple[Commit | None, dict[str, Commit]]:
            with client.open_repositories(process).open_objects(self._name) as objects:
                with contextlib.suppress(client.TooLargeError):  # a huge old commit must not hide the files
                    if head := objects.commit(self._revision):
                        return head, last_commits.find(objects, head, path, names, is_late)
                return None, {}

        async with await process.resources.get(_create_walk_limit):
            return await asyncio.to_thread(find)

    def _link_commit(self, commit: Commit) -> Link:
        subject = _shorten(commit.message.lstrip().partition("\n")[0])
        return repository.link_repository(self._name, subject or "(no message)", commit=commit.oid)

    async def _render_file(self, path: str) -> list[Block]:
        """Returns the blocks of a file; none if there is no such file."""
        name = posixpath.basename(path)
        try:
            file = await self._read("GetFile", filePath=path)
        except AwsError as error:
            if error.code == "FileDoesNotExistException":
                return []
            if error.code == "FileTooLargeException":
                return [Note(f"{name} is too large for this page. Clone the repository to read it.", "busy")]
            raise
        content: bytes = file["fileContent"]
        if file["fileMode"] == "SYMLINK":
            return [Note([f"{name} is a symbolic link to", Code(content[:4096].decode(errors="replace"))], "busy")]
        if pointer := lfs.parse_pointer(content):
            return [Note(f"{name} has {pointer[1]:,} bytes in Git LFS. Clone the repository to get it.", "busy")]
        if not object_database.is_binary(content):
            return await self._render_text(path, content)
        if name.lower().endswith(_IMAGES):
            image = Element("img", [name], link=self._link(file=path))
            return [Document(name, [image], {path: content}, [f"{len(content):,} bytes"])]
        return [Note(f"{name} is a binary file of {len(content):,} bytes.", "busy")]

    async def _render_text(self, path: str, content: bytes) -> list[Block]:
        name = posixpath.basename(path)
        text = content.decode("utf-8-sig", errors="replace").replace("\r\n", "\n")
        notes: list[Block] = []
        if len(text) > TEXT_CHARS_MAX:
            notes.append(Note(f"Only the first {TEXT_CHARS_MAX:,} characters of {name} are shown.", "warning"))
        details: list[str | Link] = [f"{len(content):,} bytes"]
        is_markdown = name.lower().endswith(_MARKDOWN)
        if is_markdown and self._view.query.get("source"):
            is_markdown = False
            details.append(self._link("Preview", file=path))
        elif is_markdown:
            details.append(self._link("Source", file=path, source="1"))
        job = Job(path=path, text=text[:TEXT_CHARS_MAX], is_markdown=is_markdown, root=self._link())
        block = await renderer_client.render(self._view.process, job)
        if block is None:
            notes.append(Note(f"{name} is shown as plain text, because formatting it has failed or was too slow."))
            block = Source("", [Span("", job.text)])
        elif isinstance(block, Document):
            block.images = await self._read_images(block)
        return [*notes, msgspec.structs.replace(block, title=name, details=details)]

    async def _read_images(self, document: Document) -> dict[str, bytes]:
        images = {}
        size_bytes = 0
        for path in list(dict.fromkeys(_list_image_paths(document.children)))[:IMAGES_MAX]:
            with contextlib.suppress(AwsError):  # the image stays a link, whose page says what is wrong
                content = (await self._read("GetFile", filePath=path))["fileContent"]
                size_bytes += len(content)
                if size_bytes > IMAGE_BYTES_MAX:
                    break
                if object_database.is_binary(content):
                    images[path] = content
        return images


def _list_image_paths(content: Sequence[Element | str]) -> Iterator[str]:
    for element in content:
        if isinstance(element, Element):
            path = element.link.query.get("file", "") if element.tag == "img" and element.link else ""
            if path.lower().endswith(_IMAGES):
                yield path
            yield from _list_image_paths(element.children)


def _shorten(text: str) -> str:
    return shorten(text, SUBJECT_CHARS_MAX).encode(errors="replace").decode()


def _age(commit: Commit) -> Age:
    return Age(commit.committer.time_s * 1000)
