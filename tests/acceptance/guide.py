"""Follow a document as written, on the machines that it names."""

from __future__ import annotations

import re
from typing import Final

from tests.acceptance.machine import Machine
from tests.ansible.bed import ROOT

_PART: Final = re.compile(
    r"^## (?P<heading>[^\n]+)|^\*\*On (?:the|each) (?P<place>\w+)\*\*|^```(?P<language>\w*)\n(?P<block>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)


class Guide:
    """A document in ``docs/``. ``places`` has the machines for words such as "**On the box**"."""

    def __init__(self, path: str, **places: list[Machine]) -> None:
        self._text = (ROOT / "docs" / path).read_text()
        self._places = places
        self._invitation = ""

    def follow(self, *headings: str) -> str:
        """Save the files and run the commands of these sections; return everything that they print."""
        assert all(f"\n## {each}\n" in self._text for each in headings)
        heading = place = printed = ""
        for part in _PART.finditer(self._text):
            heading = part["heading"] or heading
            place = part["place"] or place
            if part["block"] and heading in headings:
                for machine in self._places[place.lower()]:
                    printed += self._follow_block(machine, part["language"], part["block"])
        return printed

    def _follow_block(self, machine: Machine, language: str, block: str) -> str:
        if language:
            if named := re.match(r"# (\S+)\n", block):
                machine.type(f"cat > {named[1]}", stdin=block)
            return ""
        # The laptop has the packages already, from the same build functions.
        script = re.sub(r"^make packages .*\n", "", block).replace("INVITATION", self._invitation)
        done = machine.type(script)
        print(f"\n{machine.name}$ {block}{done.stdout}{done.stderr}", flush=True)
        if invitation := re.search(r"ff1\.\S+", done.stdout):
            self._invitation = invitation[0]
        return done.stdout + done.stderr
