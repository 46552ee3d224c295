"""An object store in memory."""

from __future__ import annotations

from sixfold_functions.shared.stores.object_store import ObjectInfo, ObjectMissingError


class MemoryStore:
    url = "memory:///"

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}

    def names(self, prefix: str = "", after: str = "") -> list[ObjectInfo]:
        directory = prefix.rstrip("/") + "/" if prefix else ""
        names = sorted(name for name in self.objects if name.startswith(directory) and name > after)
        return [ObjectInfo(name, len(self.objects[name])) for name in names]

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        if name not in self.objects:
            raise ObjectMissingError(f"{self.url} has no object {name}")
        return self.objects[name][start : None if size is None else start + size]

    def create(self, name: str, data: bytes) -> bool:
        if name in self.objects:
            return False
        self.objects[name] = data
        return True

    def replace(self, name: str, data: bytes) -> None:
        self.objects[name] = data

    def delete(self, name: str) -> None:
        self.objects.pop(name, None)
