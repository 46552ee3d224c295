"""Changes files in a tree, and makes the new trees."""

from __future__ import annotations

from sixfold_functions.git import client
from sixfold_functions.git.objects.database import FILE, FOLDER, Entry, ObjectDatabase

KEEP = ".gitkeep"
"""The empty file that keeps a folder, since git has no empty folders."""
DEPTH_MAX = 200
"""Maximum number of folders in a path that is changed."""

_Folder = dict[str, "Entry | _Folder"]


class PathConflictError(client.GitError):
    """A file cannot be written, because another entry is in the way. `mode` is the mode of that entry."""

    def __init__(self, path: str, mode: int) -> None:
        super().__init__(f"{path} is {'a folder' if mode == FOLDER else 'not a folder'}; choose another path")
        self.mode = mode


class TreeEditor:
    """A tree with changes. Only the folders on the changed paths are read."""

    def __init__(self, objects: ObjectDatabase, tree: str) -> None:
        """Starts from the git tree with the id `tree`. An empty id means a tree without files."""
        self._objects = objects
        self._root: _Folder = dict(objects.tree(tree))

    def _folders(self, path: str) -> tuple[list[_Folder], list[str]]:
        """Returns the existing folders on `path`, starting with the root, and the parts of `path`."""
        folders, names = [self._root], path.split("/")
        if len(names) > DEPTH_MAX:
            raise client.TooLargeError(f"a path has {len(names)} parts; the limit is {DEPTH_MAX}; use a clone")
        for name in names[:-1]:
            inner = folders[-1].get(name)
            if isinstance(inner, Entry) and inner.mode == FOLDER:
                inner = folders[-1][name] = dict(self._objects.tree(inner.oid))
            if not isinstance(inner, dict):
                break
            folders.append(inner)
        return folders, names

    def file(self, path: str) -> Entry | None:
        """Returns the file, link or submodule at a path; None for a folder or nothing."""
        folders, names = self._folders(path)
        found = folders[-1].get(names[-1]) if len(folders) == len(names) else None
        return found if isinstance(found, Entry) and found.mode != FOLDER else None

    def put(self, path: str, entry: Entry) -> None:
        """Adds or replaces a file. Raises PathConflictError."""
        folders, names = self._folders(path)
        folder, rest = folders[-1], names[len(folders) - 1 :]
        if (found := folder.get(rest[0])) is not None:
            mode = found.mode if isinstance(found, Entry) else FOLDER
            if len(rest) > 1 or mode == FOLDER:
                raise PathConflictError("/".join(names[: len(folders)]), mode)
        for name in rest[:-1]:
            inner: _Folder = {}
            folder[name], folder = inner, inner
        folder[rest[-1]] = entry

    def delete(self, path: str, *, keep_folder: bool = False) -> None:
        """Removes what is at a path. A folder that becomes empty is removed too, unless `keep_folder`."""
        folders, names = self._folders(path)
        if len(folders) < len(names):
            return
        for folder, name in reversed(list(zip(folders, names, strict=True))):
            folder.pop(name, None)
            if keep_folder and not folder and folder is not self._root:
                folder[KEEP] = Entry(FILE, self._objects.add_blob(b""))
            if folder:
                break

    def write(self) -> str:
        """Adds the changed git trees to the object database, and returns the id of the root tree."""
        return self._written(self._root).oid

    def _written(self, item: Entry | _Folder) -> Entry:
        if isinstance(item, Entry):
            return item
        return Entry(FOLDER, self._objects.add_tree({name: self._written(each) for name, each in item.items()}))
