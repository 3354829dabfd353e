"""Before training, users see what a model makes of their pictures."""

import re
from pathlib import Path

import pytest
from fleetfed_testing.command_line import call
from fleetfed_testing.deployed import DIGITS_INT8, digit_pictures, imported, save_pictures

import fleetfed
from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError

NAMES = ("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine")


@pytest.fixture
def cameras(tmp_path):
    x, y = digit_pictures(0, 80)
    return save_pictures(tmp_path / "cameras", x, [NAMES[each] for each in y], devices=2)


def model(**options) -> Run:
    built = imported(DIGITS_INT8.read_bytes(), **options)
    return Run(model=built.data, card=built.card)


@pytest.mark.long
def test_simulation_shows_resizing_range_classes_and_the_first_score(cameras, capsys) -> None:
    fleetfed.simulate(model(class_names=NAMES), cameras, 1)
    before, _ = capsys.readouterr().out.split("round   1")
    for fact in ("8 x 8 pixels (gray", "become 0 to 1", "zero = 0, one = 1", "100.0% on 80 of your examples"):
        assert fact in before


def test_only_an_untrained_head_takes_its_class_order_from_the_alphabet(cameras) -> None:
    with pytest.raises(ConfigError, match=r"order is not known.*--label-file"):
        fleetfed.simulate(model(), cameras, 1)
    assert fleetfed.simulate(model(classes=10), cameras, 1).card.class_names == tuple(sorted(NAMES))


@pytest.mark.long
def test_trained_head_near_chance_stops_a_simulation_unless_that_is_allowed(cameras) -> None:
    wrong = model(class_names=sorted(NAMES))
    with pytest.raises(ConfigError, match=r"near chance.*pixel range.*class order.*allow_low_score"):
        fleetfed.simulate(wrong, cameras, 1)
    assert fleetfed.simulate(wrong, cameras, 1, allow_low_score=True).history


@pytest.mark.long
def test_stop_names_labeled_mistakes_only_if_the_model_is_wrong_on_nearly_all_examples() -> None:
    original, (x, y) = model(), digit_pictures(600, 900, shift=1)
    is_right = original.predict(x).argmax(axis=1) == y
    with pytest.raises(ConfigError, match=r"near chance.*only its mistakes were labeled"):
        fleetfed.simulate(original, [(x[~is_right], y[~is_right])] * 2, 1)
    mixed = ~is_right | (is_right.cumsum() <= 25)
    with pytest.raises(ConfigError, match="near chance") as caught:
        fleetfed.simulate(original, [(x[mixed], y[mixed])] * 2, 1)
    assert "mistakes were labeled" not in str(caught.value)


@pytest.mark.long
def test_constant_answer_is_near_chance_even_if_half_of_the_data_has_that_class() -> None:
    dark, (x, y) = model(input_range=(0, 0.001)), digit_pictures(0, 200)
    answer = dark.predict(x[:1]).argmax()
    kept = (y == answer) | (y == (answer + 1) % 10)
    with pytest.raises(ConfigError, match="near chance"):
        fleetfed.simulate(dark, [(x[kept], y[kept])] * 2, 1)


@pytest.mark.parametrize("command", ["model check MODEL --data", "simulate MODEL", "quickstart MODEL"])
@pytest.mark.long
def test_command_stops_before_training_with_a_wrong_range(command, cameras, tmp_path, capsys, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "names.txt").write_text("\n".join(NAMES))
    words = [DIGITS_INT8 if each == "MODEL" else each for each in command.split()]
    code, said = call(capsys, *words, cameras, "--label-file", "names.txt", "--input-range", "0", "0.001")
    assert (code, "near chance" in said["detail"]) == (2, True)
    assert not (tmp_path / "fleet").exists()


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:the last version is worse")
def test_examples_of_an_added_class_do_not_count_as_a_low_score(capsys) -> None:
    x, y = digit_pictures(0, 100)
    y[10:] = 10
    fleetfed.simulate(model(add_classes=1), [(x, y)] * 2, 1)
    assert "100.0% on 20 of your examples" in capsys.readouterr().out


@pytest.mark.long
def test_data_that_lacks_classes_gives_a_warning() -> None:
    x, y = digit_pictures(0, 80)
    with pytest.warns(UserWarning, match=r"lacks 2 of the model's classes \(eight = 8, nine = 9\).*--rehearse"):
        fleetfed.simulate(model(class_names=NAMES), [(x[y < 4], y[y < 4]), (x[y < 8], y[y < 8])], 1)


@pytest.mark.long
def test_check_stops_at_two_swapped_classes_and_warns_of_a_corrupt_picture(cameras, capsys) -> None:
    (cameras / "camera-0/zero/bad.png").write_text("x")
    names = [f"--class-name={each}" for each in ("one", "zero", *NAMES[2:])]
    code, said = call(capsys, "model", "check", DIGITS_INT8, "--data", cameras, *names)
    assert (code, "the labels one and zero" in said["detail"]) == (2, True)
    named = re.findall(r" at (\S+), labeled (\w+)", said["detail"])
    assert {(Path(file).is_file(), Path(file).parent.name, label) for file, label in named} == {
        (True, "one", "one"),
        (True, "zero", "zero"),
    }
    code, said = call(capsys, "model", "check", DIGITS_INT8, "--data", cameras, *names, "--allow-low-score")
    assert code == 0
    assert "bad.png cannot be decoded" in said["warnings"][0]
