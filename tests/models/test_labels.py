import tracemalloc
import zipfile
from contextlib import suppress

import numpy as np
import pytest
from fleetfed_testing.deployed import imported, perceptron
from fleetfed_testing.picture_models import classifier, metadata_with, packed
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.models.labels import packed_labels, parse_labels
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.untrained import is_untrained

NAMES = "nut", "hex bolt", "washer"
TEXT = "\n".join(NAMES)
LITERAL = repr({"imgsz": [192, 192], "names": dict(enumerate(NAMES))})


@pytest.mark.parametrize(
    "text",
    [
        TEXT,
        "\ufeffnut\r\nhex bolt \r\nwasher\r\n\r\n",
        "0 nut\n1 hex bolt\n2 washer\n",
        "2:washer\n0: nut\n1\thex bolt",
        "   1  nut\n   2  hex bolt\n   3  washer",
    ],
)
def test_usual_label_files_give_the_names_in_the_order_of_the_classes(text) -> None:
    assert parse_labels(text.encode()) == NAMES


@pytest.mark.parametrize(
    "names", [("1 euro", "2 euro"), ("2 people", "1 person"), ("30 zone", "50 limit"), ("0", "1", "NaN")]
)
def test_number_that_is_part_of_a_name_stays(names) -> None:
    assert parse_labels("\n".join(names).encode()) == names


@pytest.mark.parametrize("content", [b"", b"a\n\nb", b"\na", b"a\x1b[2J", b"\xff", b"a\n" * 70_000], ids=range(6))
def test_file_with_a_gap_a_control_character_or_too_many_lines_is_rejected(content) -> None:
    with pytest.raises(ValueError, match=r"line|decode"):
        parse_labels(content)


@given(st.binary() | st.text("012 :,ab\n\r\t\x00²").map(str.encode))
def test_any_content_gives_short_printable_names_or_a_value_error(content) -> None:
    with suppress(ValueError):
        assert all(name.isprintable() and 0 < len(name) <= 100 for name in parse_labels(content))


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("files", "declared", "expected"),
    [
        ({"labels.txt": TEXT, "README": "a\nb\nc"}, "", NAMES),
        ({"labels_de.txt": "a\nb\nc", "en.txt": TEXT}, "en.txt", NAMES),
        ({"metadata.json": '{"names": {"1": "hex bolt", "0": "nut", "2": "washer"}}'}, "", NAMES),
        ({"labels_de.txt": "a\nb\nc", "labels_en.txt": TEXT}, "", ()),
        ({"temp_meta.txt": LITERAL}, "", NAMES),
        ({"meta.txt": "Exported in May", "labels.txt": TEXT}, "", NAMES),
        ({"meta.txt": TEXT}, "meta.txt", NAMES),
        ({"labels.txt": "a\nb"}, "", ()),
        ({"labels.txt": TEXT}, "missing.txt", ()),
    ],
)
def test_import_takes_the_packed_label_file_only_if_it_is_clear_and_fits(files, declared, expected) -> None:
    built = imported(packed(classifier(metadata=metadata_with([0], [255], declared)), files))
    assert built.card.class_names == expected
    assert any("label file is ignored" in note for note in built.notes) != bool(expected)


@pytest.mark.long
def test_names_come_from_the_user_then_the_archive_then_a_nearby_file_and_never_for_a_new_head(tmp_path) -> None:
    nearby, file = tmp_path / "labels.txt", packed(classifier(), {"labels.txt": TEXT})
    nearby.write_text("x\ny\nz")
    assert imported(file, nearby_labels=nearby, class_names="abc").card.class_names == tuple("abc")
    assert imported(file, nearby_labels=nearby).card.class_names == NAMES
    assert imported(classifier(), nearby_labels=nearby).card.class_names == tuple("xyz")
    assert imported(file, nearby_labels=nearby, classes=3).card.class_names == ()


def test_class_names_show_that_an_output_without_a_softmax_holds_logits() -> None:
    assert imported(perceptron(5, 3), class_names=NAMES).card.classes == 3


@pytest.mark.long_cases
@pytest.mark.parametrize("method", [zipfile.ZIP_DEFLATED, zipfile.ZIP_BZIP2])
def test_zip_bomb_is_rejected_without_unpacking_it(method) -> None:
    bomb = packed(b"", {"labels.txt": "a" * 20_000_000}, method)
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=r"more than|Deflate"):
            packed_labels(bomb, 3)
        assert tracemalloc.get_traced_memory()[1] < 8_000_000
    finally:
        tracemalloc.stop()


def test_mutated_archive_gives_the_right_names_none_or_a_value_error() -> None:
    valid, rng = packed(b"model", {"labels.txt": TEXT}), np.random.default_rng(0)
    for _ in range(2000):
        data = np.frombuffer(valid, np.uint8).copy()
        data[rng.integers(0, len(data), 2)] = rng.integers(0, 256, 2)
        with suppress(ValueError):
            assert packed_labels(data.tobytes(), 3) in (NAMES, ())


def test_label_matches_a_first_synonym_or_a_name_like_a_number_but_not_two_classes() -> None:
    targets = Targets(imported(perceptron(5, 4), class_names=["tabby, tabby cat", "crane", "crane", "NaN"]).card)
    assert [targets.number(each) for each in ("Tabby", "tabby, tabby cat", "2", "NaN")] == [0, 0, 2, 3]
    with pytest.raises(ValueError, match="several of the model's classes"):
        targets.number("crane")


def test_added_class_cannot_reorder_the_packed_ones() -> None:
    file = packed(classifier(), {"labels.txt": TEXT})
    assert imported(file, add_classes=1, class_names=[*NAMES, "pin"]).card.classes == 4
    with pytest.raises(ConfigError, match="class 0 is 'nut', not 'hex bolt'"):
        imported(file, add_classes=1, class_names=sorted([*NAMES, "pin"]))


def test_trained_head_with_a_constant_bias_counts_as_trained() -> None:
    graph = perceptron(50, 3)
    graph.body.operators[0].inputs[2] = graph.add_constant(np.zeros(3, np.float32))
    built = imported(graph, objective="classification")
    assert not is_untrained(built.data, built.card)


def test_numbered_file_with_a_few_gaps_keeps_each_number() -> None:
    names = parse_labels("\n".join(f"{number}  kind{number}" for number in range(20) if number != 11).encode())
    assert names[10:13] == ("kind10", "???", "kind12")


@pytest.mark.parametrize(
    "value",
    ["[" * 30_000, "-" * 60_000 + "1", "1+" * 30_000 + "1", "9" * 60_000, "{[]: 1}", "open('x')", f"'{'a' * 70_000}'"],
    ids=range(7),
)
def test_hostile_python_literal_is_a_value_error(value) -> None:
    with pytest.raises(ValueError, match=r"Python literal|more than"):
        packed_labels(packed(b"", {"temp_meta.txt": f"{{'names': {value}}}"}), 3)


@pytest.mark.long
@given(st.integers(2, len(LITERAL)), st.integers(0, 9), st.text("{}[]()'\":,\\-+.01jbx \n\x00é"))
def test_mutated_python_literal_gives_printable_names_or_a_value_error(start, removed, inserted) -> None:
    file = packed(b"", {"temp_meta.txt": LITERAL[:start] + inserted + LITERAL[start + removed :]})
    with suppress(ValueError):
        assert all(name.isprintable() for name in packed_labels(file, 3))
