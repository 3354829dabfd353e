"""Record runs in MLflow: from a callback, or by mirroring a running fleet."""

from __future__ import annotations

import hashlib
import re
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

from fleetfed.sdk.callbacks import Callback, Row, scalars
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.models import download_version
from fleetfed.sdk.client.pages import ask_rounds
from fleetfed.sdk.run import Run
from fleetfed.shared.clock import Milliseconds, unix_ms
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.control.replies import ReleaseRow
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system import extras

T = TypeVar("T")

_MIRROR_TAG: Final = "fleetfed.mirror"
_ROUND_TAG: Final = "fleetfed.round"
_VERSION_TAG: Final = "fleetfed.version"
_STATE_TAG: Final = "fleetfed.state"
_RELEASE_ALIASES: Final = ("active", "canary")
"""The states of releases that are also aliases in the model registry."""


class _Tracker:
    """An MLflow client for one experiment.

    Raises:
        ConfigError: The ``mlflow`` extra is not installed.
    """

    def __init__(self, experiment: str, tracking_uri: str | None) -> None:
        extras.require("mlflow", "mlflow", purpose="tracking with MLflow")
        from mlflow import MlflowClient

        self.client = MlflowClient(tracking_uri)
        self._experiment = experiment

    def experiment_id(self) -> str:
        """Return the id of the experiment, which is created if needed."""
        experiment = self.client.get_experiment_by_name(self._experiment)
        return str(self.client.create_experiment(self._experiment) if experiment is None else experiment.experiment_id)

    def log_round(self, run_id: str, row: Mapping[str, Any], *, at: Milliseconds) -> None:
        """Log a round's numbers, with the round as the step. ``at`` is in unix milliseconds."""
        from mlflow.entities import Metric

        metrics = [Metric(name, value, at, row["round"]) for name, value in _with_clean_names(scalars(row)).items()]
        self.client.log_batch(run_id, metrics=metrics)

    def log_model(self, run_id: str, run: Run, directory: str) -> None:
        """Log a model file and its card as artifacts."""
        with tempfile.TemporaryDirectory(prefix="fleetfed-") as scratch:
            run.save(Path(scratch) / f"model{run.card.suffix}")
            self.client.log_artifacts(run_id, scratch, directory)


class MLflowCallback(Callback):
    """Record a run in MLflow: its settings, the numbers of each round, and its last and its best model.

    Inside ``with mlflow.start_run()``, and without ``tracking_uri``, it logs to that run and leaves it open.

    Args:
        experiment: The name of the experiment. It is created if needed.
        run_name: The name of the run. By default, MLflow chooses one.
        tracking_uri: The tracking store, such as ``sqlite:///mlflow.db``. Defaults to MLflow's current one.

    Attributes:
        run_id: The id of the MLflow run, once it has begun.

    Raises:
        ConfigError: The ``mlflow`` extra is not installed.

    Examples:
        >>> import fleetfed
        >>> from mlflow import MlflowClient
        >>> callback = fleetfed.MLflowCallback("digits", tracking_uri="sqlite:///mlflow.db")
        >>> run = fleetfed.simulate("digits", "data", rounds=2, callbacks=[callback], progress=False)
        >>> MlflowClient("sqlite:///mlflow.db").get_run(callback.run_id).data.params
        {'rounds': '2'}
    """

    def __init__(self, experiment: str = "fleetfed", *, run_name: str = "", tracking_uri: str = "") -> None:
        self._tracker = _Tracker(experiment, tracking_uri or None)
        self._run_name = run_name
        self._joins_active_run = not tracking_uri
        self._owns_run = False
        self.run_id = ""

    def on_run_begin(self, settings: Mapping[str, Any]) -> None:
        """Begin the MLflow run, and log the settings as its parameters."""
        import mlflow

        client = self._tracker.client
        run = mlflow.active_run() if self._joins_active_run else None
        self._owns_run = run is None
        run = run or client.create_run(self._tracker.experiment_id(), run_name=self._run_name or None)
        self.run_id = run.info.run_id
        # MLflow rejects a second value for a parameter, as when a joined run is continued. Log those as tags.
        with self._failing_on_error():
            logged_params = client.get_run(self.run_id).data.params
            for name, value in _parameters(settings).items():
                (client.set_tag if name in logged_params else client.log_param)(self.run_id, name, value)

    def on_round_end(self, row: Row) -> None:
        """Log the round's numbers."""
        self._tracker.log_round(self.run_id, row, at=unix_ms())

    def on_run_end(self, run: Run | None) -> None:
        """Log the models under ``model`` and ``best``, and end the MLflow run."""
        if run is not None:
            with self._failing_on_error():
                self._tracker.log_model(self.run_id, run, "model")
                if run.best_model:
                    self._tracker.log_model(self.run_id, run.best, "best")
        self._end_run("FAILED" if run is None else "FINISHED")

    @contextmanager
    def _failing_on_error(self) -> Iterator[None]:
        """Mark the run as failed if the block raises. No `on_run_end` follows, so it would stay RUNNING."""
        try:
            yield
        except BaseException:
            self._end_run("FAILED")
            raise

    def _end_run(self, status: str) -> None:
        if self._owns_run:
            self._tracker.client.set_terminated(self.run_id, status)


def _with_clean_names(table: Mapping[str, T]) -> dict[str, T]:
    """Replace the characters that MLflow rejects in a name. Users choose the names of classes and custom metrics.

    Names that become equal, such as ``a<b`` and ``a>b``, get further underscores, so that no value is lost.
    """
    cleaned: dict[str, T] = {}
    for name, value in table.items():
        key = re.sub(r"[^\w -]", "_", str(name))
        while key in cleaned:
            key += "_"
        cleaned[key] = value
    return cleaned


def _parameters(table: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """Return the values of nested tables as strings, by clean names that are joined with dots."""
    flat: dict[str, str] = {}
    for name, value in _with_clean_names(table).items():
        key = f"{prefix}{name}"
        flat |= _parameters(value, f"{key}.") if isinstance(value, Mapping) else {key: str(value)}
    return flat


class FleetConnector(Protocol):
    """Connects to a fleet for one exchange."""

    def __call__(self, use: Callable[[ControlClient], Awaitable[T]], /) -> T:
        """Return the result of ``use``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorResult:
    """The result of one pass of an `MLflowMirror`.

    Attributes:
        run_id: The MLflow run.
        rounds: The number of rounds that were added.
        releases: The fleet's versions that were added to the model registry.
        not_kept: The releases that cannot be added, because the coordinator no longer has their files.
    """

    run_id: str
    rounds: int
    releases: tuple[int, ...]
    not_kept: tuple[int, ...]


class MLflowMirror:
    """Copy a fleet's rounds into one MLflow run, and its releases into one registered model.

    It only reads from the fleet, and stores its progress in MLflow, so it can be stopped and restarted at any time.

    Args:
        name: The name of the experiment, the run and the registered model.
        connected: Connects to the fleet.
        tracking_uri: As in `MLflowCallback`.

    Raises:
        ConfigError: The name has characters other than letters, digits, ``_`` and ``-``, or MLflow is not installed.
    """

    def __init__(self, name: str, connected: FleetConnector, *, tracking_uri: str = "") -> None:
        if not re.fullmatch(r"[\w-]+", name):
            raise ConfigError(f"the name {name!r} must contain only letters, digits, _ and -")
        self._name = name
        self._connected = connected
        self._uri = tracking_uri or None
        extras.require("mlflow", "mlflow", purpose="tracking with MLflow")

    def update(self) -> MirrorResult:
        """Copy what is new.

        Raises:
            CommandFailedError: MLflow failed.
            ConfigError: The MLflow run belongs to another fleet.
            NoAnswerError, RejectedError: As `ControlClient.request`.
        """
        from mlflow.exceptions import MlflowException

        try:
            return self._update(_Tracker(self._name, self._uri))
        except MlflowException as error:
            raise CommandFailedError(f"MLflow failed: {error.message}") from error

    def _update(self, tracker: _Tracker) -> MirrorResult:
        client = tracker.client
        name = self._name
        experiment = tracker.experiment_id()
        runs = client.search_runs([experiment], f"tags.`{_MIRROR_TAG}` = '{name}'")
        run = runs[0] if runs else client.create_run(experiment, run_name=name, tags={_MIRROR_TAG: name})
        rounds = self._copy_rounds(tracker, run.info.run_id, after=int(run.data.tags.get(_ROUND_TAG, 0)))
        if not client.search_registered_models(f"name = '{name}'"):
            client.create_registered_model(name)
        # A version may have been released more than once. Its latest release counts.
        listed = self._connected(lambda fleet: fleet.ask(commands.ListReleases())).releases
        releases = {row.version: row for row in reversed(listed)}
        numbers = dict[str, str]()
        added = list[int]()
        lost = list[int]()
        for version, release in releases.items():
            registered = client.search_model_versions(f"name = '{name}' and tags.`{_VERSION_TAG}` = '{version}'")
            entry = registered[0] if registered else self._register(tracker, run.info, release)
            if entry is None:
                lost.append(version)
                continue
            if not registered:
                added.append(version)
            if entry.tags.get(_STATE_TAG) != release.state:
                client.set_model_version_tag(name, entry.version, _STATE_TAG, release.state)
            numbers[release.state] = str(entry.version)
        self._set_aliases(client, numbers)
        return MirrorResult(run_id=run.info.run_id, rounds=rounds, releases=tuple(added), not_kept=tuple(lost))

    def _copy_rounds(self, tracker: _Tracker, run_id: str, *, after: int) -> int:
        page = self._connected(lambda fleet: fleet.ask(commands.ListRounds(limit=1))).rounds
        last = page[0].round if page else 0
        if last < after:
            raise ConfigError(
                f"the MLflow run {self._name} has {after} rounds, but this fleet has only {last}. Use another name"
            )
        rows = self._connected(lambda fleet: ask_rounds(fleet, limit=last - after, below=last + 1))
        new = [row for row in reversed(rows) if row.round > after]
        for row in new:
            numbers = {key: value for key, value in to_table(row).items() if key not in ("opened", "closed")}
            # Use the round's own timestamp, so that logging a round again after a crash adds no duplicate.
            tracker.log_round(run_id, numbers | {"version": row.version or None}, at=row.closed)
            tracker.client.set_tag(run_id, _ROUND_TAG, row.round)
        return len(new)

    def _register(self, tracker: _Tracker, run: Any, release: ReleaseRow) -> Any:
        """Add a release to the model registry, and return its entry; None if its file is no longer kept."""
        details = self._connected(lambda fleet: fleet.ask(commands.ShowVersion(version=release.version)))
        if not details.kept:
            return None
        fetched = self._connected(lambda fleet: download_version(fleet, release.version))
        if hashlib.sha256(fetched.data).hexdigest() != details.sha256:
            raise CommandFailedError(f"version {release.version}: SHA-256 mismatch after the download")
        directory = f"releases/{release.version}"
        tracker.log_model(run.run_id, Run(model=fetched.data, card=ModelCard.decode(fetched.card)), directory)
        # MLflow assigns its own version numbers, so the fleet's version is stored as a tag.
        tags = {_VERSION_TAG: str(release.version), "fleetfed.sha256": details.sha256}
        score = {release.metric: str(release.score)} if release.metric else {}
        return tracker.client.create_model_version(
            self._name, f"{run.artifact_uri}/{directory}", run.run_id, tags=tags | score
        )

    def _set_aliases(self, client: Any, numbers: Mapping[str, str]) -> None:
        """Point each alias at the registered version whose release has that state. Remove an alias that has none."""
        before = client.get_registered_model(self._name).aliases
        for alias in _RELEASE_ALIASES:
            if alias in numbers and str(before.get(alias)) != numbers[alias]:
                client.set_registered_model_alias(self._name, alias, numbers[alias])
            elif alias in before and alias not in numbers:
                client.delete_registered_model_alias(self._name, alias)
