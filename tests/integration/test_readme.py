"""Covers README: its example has the scores that it quotes, and its picture and the inventory for it are real."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
import yaml
from fleetfed_testing.documents import ROOT
from fleetfed_testing.readme import README, SCORE, improve_deployed_model

from fleetfed.shared.wire import topics


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.timeout(1800)
def test_example_improves_the_deployed_file_as_much_as_the_readme_says(tmp_path: Path) -> None:
    quoted_before, quoted_after = map(int, SCORE.findall(README.read_text()))
    before, after = improve_deployed_model(tmp_path, Path(sys.prefix))
    # Processors round differently, and on a busy machine some rounds have partial work.
    assert before == pytest.approx(quoted_before, abs=4)
    assert after == pytest.approx(quoted_after, abs=20)
    assert after >= 265


def test_every_topic_on_the_front_page_is_in_the_topic_tree() -> None:
    shown = re.findall(rf"{topics.ROOT_TOPIC_LEVEL}/[^\s<`]+", (ROOT / "docs/images/overview.svg").read_text())
    assert shown
    for topic in shown:
        topics.parse(topic.format(hash="0" * 32, index=0))


def test_inventory_has_the_groups_of_the_example_and_only_variables_of_the_roles() -> None:
    guide = (ROOT / "docs/how-to/ansible.md").read_text()
    (inventory,) = re.findall(r"```yaml\n(# my-fleet/hosts.yml\n.*?)```", guide, re.DOTALL)
    groups = yaml.safe_load(inventory)
    assert groups.keys() == yaml.safe_load((ROOT / "ansible/inventories/example/hosts.yml").read_text()).keys()
    for name, group in groups.items():
        specification = ROOT / "ansible/roles" / name.removesuffix("s") / "meta/argument_specs.yml"
        options = yaml.safe_load(specification.read_text())["argument_specs"]["main"]["options"]
        for variables in group["hosts"].values():
            assert variables.keys() <= options.keys()
