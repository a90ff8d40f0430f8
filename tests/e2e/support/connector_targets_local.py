"""The directory from which the source `file` reads."""

import itertools
import json

from connector_suite import SourceTarget


class Directory(SourceTarget):
    connector = "file"

    def __init__(self, folder):
        super().__init__(folder)
        self.path, self.away, self.numbers = self.folder / "input", self.folder / "away", itertools.count()
        self.away.mkdir()

    def start(self):
        self.away.rename(self.path)

    def stop(self):
        self.path.rename(self.away)

    def close(self):
        pass

    def configs(self):
        return {"inputDirectory": str(self.path), "pollingInterval": 50}

    def put(self, name, content):
        (self.folder / "partial").write_bytes(content)
        (self.folder / "partial").rename(self.path / name)

    def write(self, rows):
        self.put(f"{next(self.numbers):06}.json", "".join(json.dumps(row) + "\n" for row in rows).encode())

    def parse(self, message):
        return tuple(json.loads(message.data()))


TARGETS = [Directory]
