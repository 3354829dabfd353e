"""What is rendered is what Prometheus reads."""

import math
import subprocess

import pytest
from fleetfed_testing.scraping import parsed
from prometheus_client import generate_latest

from fleetfed.shared.monitoring.catalog import CATALOG, MetricSource, MetricType, of_role
from fleetfed.shared.monitoring.samples import Samples, make_histogram


def page(role: MetricSource) -> tuple[dict[str, float], bytes]:
    """Every metric of a role with some value, and what is rendered of it."""
    samples, values = Samples(role), {}
    for number, (name, metric) in enumerate(of_role(role).items()):
        if metric.kind is MetricType.HISTOGRAM:
            histogram = make_histogram(name)
            histogram.observe(0.3)
            histogram.observe(1e9)
            samples.add_histogram(name, histogram)
        else:
            values[name] = number + 0.5
            samples.set(name, values[name], *metric.labels)
    return values, generate_latest(samples)


@pytest.mark.long_cases
@pytest.mark.needs("promtool")
@pytest.mark.parametrize("role", MetricSource)
def test_rendered_metrics_pass_promtool_check(role: MetricSource) -> None:
    done = subprocess.run(["promtool", "check", "metrics"], input=page(role)[1], capture_output=True, check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, b"")


@pytest.mark.parametrize("role", MetricSource)
def test_every_catalog_metric_round_trips_through_the_text_format(role: MetricSource) -> None:
    values, rendered = page(role)
    read = parsed(rendered.decode())
    assert list(read.kinds) == list(of_role(role))
    for name, metric in of_role(role).items():
        assert read.kinds[name] == metric.kind
        assert read.helps[name] == CATALOG[name].help
        if metric.kind is MetricType.HISTOGRAM:
            assert read.value(f"{name}_count") == 2
            assert read.value(f"{name}_sum") == pytest.approx(1e9)
            assert read.value(f"{name}_bucket", le="0.25") == 0
            assert read.value(f"{name}_bucket", le="0.5") == 1
            assert read.value(f"{name}_bucket", le="+Inf") == 2
        else:
            assert read.value(name, **{label: label for label in metric.labels}) == values[name]


@pytest.mark.parametrize("label", ['a"b', "a\\b", "a\nb", "a\\nb", "größe", "", "a,b=c}"])
def test_arbitrary_label_value_round_trips_through_the_text_format(label: str) -> None:
    samples = Samples(MetricSource.GATEWAY)
    samples.set("fleetfed_device_model_lag_versions", 3, label)
    assert parsed(generate_latest(samples).decode()).value("fleetfed_device_model_lag_versions", device=label) == 3


@pytest.mark.parametrize("value", [0, -1, 0.1, 1e-9, 1e300, 2.0**63, math.inf, -math.inf, 1763728533123])
def test_sample_value_round_trips_through_the_text_format(value: float) -> None:
    samples = Samples(MetricSource.COORDINATOR)
    samples.set("fleetfed_model_version", value)
    assert parsed(generate_latest(samples).decode()).value("fleetfed_model_version") == value


def test_nan_sample_round_trips_through_the_text_format() -> None:
    samples = Samples(MetricSource.COORDINATOR)
    samples.set("fleetfed_model_loss", math.nan, "validation")
    found = parsed(generate_latest(samples).decode()).value("fleetfed_model_loss", data="validation")
    assert found is not None
    assert math.isnan(found)


def test_sample_with_unknown_metric_wrong_role_or_missing_label_is_rejected() -> None:
    samples = Samples(MetricSource.GATEWAY)
    with pytest.raises(KeyError):
        samples.set("fleetfed_made_up", 1)
    with pytest.raises(AssertionError, match="not gateway's"):
        samples.set("fleetfed_privacy_epsilon", 1)
    with pytest.raises(AssertionError, match="fleetfed_rejected_total"):
        samples.set("fleetfed_rejected_total", 1, "late")


def test_named_task_metrics_have_a_task_label_and_omit_process_metrics() -> None:
    samples, camera = Samples(MetricSource.COORDINATOR), Samples(MetricSource.COORDINATOR)
    samples.tasks = {"camera": camera}
    for version, each in enumerate((samples, camera), 1):
        each.set("fleetfed_model_version", version)
        each.set("fleetfed_ready", 1)
    found = [(each.name, each.labels, each.value) for family in samples.collect() for each in family.samples]
    versions = [("fleetfed_model_version", {}, 1), ("fleetfed_model_version", {"task": "camera"}, 2)]
    assert found == [("fleetfed_ready", {}, 1), *versions]
