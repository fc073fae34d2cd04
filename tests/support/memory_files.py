"""An in-memory file system with the operations that most parts of an agent use."""

from collections.abc import Mapping


class MemoryFiles:
    """Implements the read methods of `Files`, plus `write_atomic`. A directory exists if it contains a file."""

    def __init__(self, contents: Mapping[str, str | bytes] | None = None) -> None:
        self.contents = {
            path: text.encode() if isinstance(text, str) else text for path, text in (contents or {}).items()
        }

    def exists(self, path: str) -> bool:
        return self.is_file(path) or self.is_dir(path)

    def is_file(self, path: str) -> bool:
        return path in self.contents

    def is_dir(self, path: str) -> bool:
        return any(name.startswith(f"{path.rstrip('/')}/") for name in self.contents)

    def list_dir(self, path: str) -> list[str]:
        if not self.is_dir(path):
            raise FileNotFoundError(2, "No such file or directory", path)
        begin = f"{path.rstrip('/')}/"
        return sorted({name[len(begin) :].partition("/")[0] for name in self.contents if name.startswith(begin)})

    def read(self, path: str, *, bytes_max: int = -1) -> bytes:
        if path not in self.contents:
            raise FileNotFoundError(2, "No such file or directory", path)
        return self.contents[path] if bytes_max < 0 else self.contents[path][:bytes_max]

    def write_atomic(self, path: str, data: bytes, **_: object) -> None:
        self.contents[path] = data
