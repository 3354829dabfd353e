"""Lists of classes, as labeling tools and people write them."""

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.data.formats.folders.boxes.class_lists import may_have_names, read_names
from fleetfed.shared.errors import ConfigError

AWKWARD = ["16:9 screen", "no", "null", "007", "12:30", "a, #b", "it's", "- dash", "rüst", "long name " * 12 + "end"]


def read(directory, file, text):
    (directory / file).write_text(text)
    assert may_have_names(directory / file)
    names = read_names([directory / file])
    return names and names.by_number


@given(st.lists(st.sampled_from(AWKWARD), min_size=1, max_size=5), st.booleans(), st.booleans())
@settings(derandomize=True, max_examples=30, deadline=None)
def test_names_that_a_yaml_library_writes_are_read_back(tmp_path_factory, names, is_flow, is_mapping):
    text = yaml.safe_dump({"names": dict(enumerate(names)) if is_mapping else names}, default_flow_style=is_flow)
    assert read(tmp_path_factory.mktemp("export"), "data.yaml", text) == dict(enumerate(names))


@pytest.mark.parametrize(
    ("file", "text", "names"),
    [
        ("data.yaml", "names: [no, 010, 1.50]", {0: "no", 1: "010", 2: "1.50"}),
        ("data.yaml", "all: &all [cat, dog]\nnames: *all\n---\n- other", {0: "cat", 1: "dog"}),
        ("args.yaml", "size: !!python/tuple [1, 2\n", None),
        ("data.yaml", "names:\n", None),
        ("DATA.YAML", "names: [cat]", {0: "cat"}),
        ("labels.txt", "0 dog\n1 cat\n", {0: "dog", 1: "cat"}),
        ("labels.txt", "1: cat\n0: dog\n", {0: "dog", 1: "cat"}),
        ("labels.txt", "1 dog\n2 cat\n", {0: "1 dog", 1: "2 cat"}),
        ("labels.txt", "0 euro\n1 euro\n", {0: "0 euro", 1: "1 euro"}),
    ],
)
def test_names_are_text_and_lose_only_their_numbering(tmp_path, file, text, names):
    assert read(tmp_path, file, text) == names


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("names: " + "[" * 2000 + "]" * 2000, "more than 32 levels"),
        ("names:\n  0: cat\n  0: dog", "line 3 names the class 0 again"),
        ("names:\n- cat\n- size: large", "line 3 .* in quotes"),
        ("names: &self [*self]", "instead of a name"),
        ("names: [cat, dog", "at line 1"),
    ],
    ids=["deep", "twice", "mapping", "recursive", "torn"],
)
def test_doubtful_yaml_is_an_error_that_names_the_file(tmp_path, text, message):
    with pytest.raises(ConfigError, match=rf"data\.yaml: .*{message}"):
        read(tmp_path, "data.yaml", text)


def test_lists_agree_if_they_differ_only_in_spelling(tmp_path):
    (tmp_path / "classes.txt").write_text("Ru\u0308st\n")
    (tmp_path / "data.yaml").write_text("names: [r\u00fcst]")
    assert len(read_names(sorted(tmp_path.iterdir())).by_number) == 1
