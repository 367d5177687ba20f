#!/usr/bin/env python3
"""Reads the commands of a documentation page, and compares their real output with what the page shows.

    guide.py block PAGE MARKER              Prints the code block that contains MARKER.
    guide.py check PAGE MARKER < OUTPUT     Fails unless OUTPUT matches the output that follows that block.
    guide.py complete PAGE MARKER...        Fails if the page shows an output that follows none of these blocks.

A `text` block is the output of the `sh` block before it. In an output, `...` stands for any text within a line, or for
any number of lines if it is alone. Column widths are ignored, and so are the values in VARYING and the order of agents.
"""

import itertools
import re
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path

# Values that differ between two correct runs.
VARYING = {
    "time": r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?(Z| UTC| \+00:00)|(?<=@\[)[\d.]+",
    "id": r"\b(agt|grp|cus|gwy|tok)-[0-9a-z]{10}\b",
    "hash": r"\b[0-9a-f]{64}\b|\b([0-9a-f]{4}-){7}[0-9a-f]{4}\b",
    "duration": r"\bnow\b|\b(\d+(\.\d+)? ?(ms|s|m|h|d)\b ?)+(ago\b)?",
}
# The start of a table row whose position is not fixed.
UNORDERED_ROW = re.compile(r"(\d+ )?agent-|<id>")


class Mismatch(Exception):
    """The page and the test, or the page and the real output, disagree."""


@dataclass
class Block:
    language: str
    text: str
    line: int


class Page:
    def __init__(self, path, replacements=None):
        """`replacements` maps the page's example names to those of the test."""
        self.path = path
        self.checked = set()

        source = Path(path).read_text()
        for example, actual in (replacements or {}).items():
            source = source.replace(example, actual)

        self.blocks = []
        for found in re.finditer(r"^( *)```(\w*)\n(.*?)^\1```$", source, re.DOTALL | re.MULTILINE):
            line = source.count("\n", 0, found.start()) + 1
            self.blocks.append(Block(found[2], textwrap.dedent(found[3]), line))

    def block(self, marker):
        """Returns the text of the first block that contains `marker` and is no output. `marker#2` is the second."""
        return self.blocks[self._index(marker)].text

    def check(self, marker, output):
        """Raises Mismatch unless `output` matches what the page shows for a block. It may show nothing."""
        self.checked.add(marker)
        shown = self._output(marker)
        if shown is None or matches(shown.text, output):
            return
        raise Mismatch(f"{self.path}:{shown.line} shows:\n\n{shown.text}\nbut the command printed:\n\n{output}")

    def assert_complete(self):
        """Raises Mismatch if the page shows an output that has not been checked."""
        checked = [self._output(marker) for marker in self.checked]
        for block in self.blocks:
            if block.language == "text" and block not in checked:
                raise Mismatch(f"{self.path}:{block.line} shows an output that no test compares")

    def _index(self, marker):
        text, _, number = marker.partition("#")
        found = [index for index, block in enumerate(self.blocks) if block.language != "text" and text in block.text]
        position = int(number or 1)
        if len(found) < position:
            raise Mismatch(f"{self.path} has no code block with `{marker}`")
        return found[position - 1]

    def _output(self, marker):
        following = self.blocks[self._index(marker) + 1 :]
        if following and following[0].language == "text":
            return following[0]
        return None


def matches(shown, output):
    pattern = ""
    for line in normalize(shown):
        if line == "...":
            pattern += r"(.*\n)*?"
        else:
            pattern += ".*".join(map(re.escape, line.split("..."))) + r"\n"

    return re.fullmatch(pattern, "".join(f"{line}\n" for line in normalize(output))) is not None


def normalize(text):
    """Returns the lines that are not blank, with single spaces, and with a placeholder for each varying value."""
    for name, pattern in VARYING.items():
        text = re.sub(pattern, f" <{name}> ", text)

    lines = [" ".join(line.split()) for line in text.splitlines() if line.strip()]
    ordered = []
    for is_unordered, rows in itertools.groupby(lines, lambda line: UNORDERED_ROW.match(line) is not None):
        ordered += sorted(rows) if is_unordered else rows
    return ordered


def main(arguments):
    match arguments:
        case ["block", path, marker]:
            print(Page(path).block(marker), end="")
        case ["check", path, marker]:
            Page(path).check(marker, sys.stdin.read())
        case ["complete", path, *markers]:
            page = Page(path)
            page.checked.update(markers)
            page.assert_complete()
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except Mismatch as error:
        sys.exit(str(error))
