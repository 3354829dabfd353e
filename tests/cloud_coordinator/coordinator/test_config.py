"""The coordinator's settings."""

from __future__ import annotations

import inspect
import textwrap
from pathlib import Path

import pytest

from fleetfed.cloud_coordinator.coordinator import config
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.messages import TrainingFor


def load(tmp_path: Path, text: str) -> CoordinatorConfig:
    path = tmp_path / "coordinator.toml"
    path.write_text(text)
    return CoordinatorConfig.load(path)


BASE = 'identity = "i"\nstate = "s"\n[broker]\nhost = "localhost"\n'


def test_the_documented_example_loads(tmp_path: Path) -> None:
    document = inspect.getdoc(config)
    assert document is not None
    loaded = load(tmp_path, textwrap.dedent(document.split("Example::")[1]))
    assert loaded.rounds.training.epochs == 2
    assert loaded.state == tmp_path / "state"
    assert loaded.model is not None
    assert loaded.model.card_file == tmp_path / "digits.card"
    assert loaded.connection("c").tls is not None
    assert loaded.database_url == f"sqlite:///{tmp_path}/state/coordinator.db"


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("[rounds]\nexpires = 5.0\ndeadline = 6.0\n", "must be later than `deadline`"),
        ("[rounds]\ndeadline = 6.0\ntraining.seconds = 5.5\n", "Raise `deadline` to 6.6 or more"),
        ("[rounds]\nquorum_minimum = 20\nselection.cohort_cap = 10\n", "exceeds cohort_cap"),
        ("[rounds]\nallow_low_score = true\n", "`allow_low_score`"),
        ("[tasks.camera.rounds]\nallow_low_score = true\n", "`allow_low_score`"),
        ("[patch]\nbits = 12\n", "`bits` must be 0, 16 or between 2 and 8"),
        ("[storage]\nkeep_versions = 1\n", "not between 2 and"),
        ("[rounds.training]\nepoch = 2\n", "did you mean 'epochs'"),
    ],
)
def test_invalid_setting_error_names_the_setting(tmp_path: Path, text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        load(tmp_path, BASE + text)


def test_training_for_overrides_load_and_require_labels(tmp_path: Path) -> None:
    tables = '[[rounds.training_for]]\nlabels = {class = "pi3"}\nepochs = 3\nsamples = 100\n'
    (weak,) = load(tmp_path, BASE + tables).rounds.training_for
    assert weak == TrainingFor(labels={"class": "pi3"}, epochs=3, samples=100)
    with pytest.raises(ConfigError, match=r"rounds.training_for.0.labels: this value is missing"):
        load(tmp_path, BASE + "[[rounds.training_for]]\nepochs = 3\n")


def test_an_unknown_log_level_is_rejected_before_the_log_is_set_up(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="log_level: 'loud' is not one of: debug, info, warning, error"):
        load(tmp_path, 'log_level = "loud"\n' + BASE)


def test_remote_broker_without_tls_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="only for a broker on this machine"):
        load(tmp_path, BASE.replace("localhost", "broker.example.org") + "tls = false\n")


SECURE = '[rounds.aggregation]\nmode = "secure"\n'


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (
            "minimum_cohort = 6\n[rounds.selection]\ncohort_cap = 5\n",
            r"exceeds cohort_cap \(5\). Raise selection.cohort_cap",
        ),
        ("minimum_owners = 6\n", r"minimum_owners \(6\) exceeds minimum_cohort \(5\), .* Raise minimum_cohort"),
        ("minimum_cohort = 1\n", "not between 2 and"),
        ('robust = "mean"\n', "robust"),
    ],
)
def test_invalid_secure_settings_are_rejected_with_a_remedy(tmp_path: Path, text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        load(tmp_path, BASE + SECURE + text)


def test_secure_only_settings_are_rejected_in_plain_mode(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"use rounds.aggregation.update_bytes with mode = 'secure'"):
        load(tmp_path, BASE + '[rounds.aggregation]\nmode = "plain"\nupdate_bytes = 4000\n')


def test_valid_secure_aggregation_settings_load(tmp_path: Path) -> None:
    text = 'minimum_cohort = 20\nrobust = "trimmed_mean"\n'
    rounds = load(tmp_path, BASE + SECURE + text).rounds
    assert (rounds.aggregation.minimum_cohort, rounds.aggregation.robust.value) == (20, "trimmed_mean")


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("[rounds]\nfraction = 0.5", "rounds.selection.fraction"),
        ("[rounds.training]\ndeadline = 5", "rounds.deadline"),
        ("[rounds.selection]\nrobust = 'median'", "rounds.aggregation.robust"),
        ("[rounds.privacy]\nsums = 4", "rounds.privacy.sums with mechanism = 'gateways'"),
        ("[tasks.camera.rounds]\nmode = 'plain'", "tasks.camera.rounds.aggregation.mode"),
    ],
)
def test_key_in_the_wrong_table_or_kind_gets_an_error_that_names_its_place(
    tmp_path: Path, text: str, place: str
) -> None:
    with pytest.raises(ConfigError, match=f"no such setting here; use {place}$"):
        load(tmp_path, BASE + text)
