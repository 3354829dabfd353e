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


@pytest.mark.needs("promtool")
@pytest.mark.parametrize("role", MetricSource)
def test_prometheus_own_tool_finds_nothing_wrong(role: MetricSource) -> None:
    done = subprocess.run(["promtool", "check", "metrics"], input=page(role)[1], capture_output=True, check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, b"")


@pytest.mark.parametrize("role", MetricSource)
def test_everything_in_the_catalog_can_be_read_back(role: MetricSource) -> None:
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
def test_any_text_can_be_a_label(label: str) -> None:
    samples = Samples(MetricSource.GATEWAY)
    samples.set("fleetfed_device_model_lag_versions", 3, label)
    assert parsed(generate_latest(samples).decode()).value("fleetfed_device_model_lag_versions", device=label) == 3


@pytest.mark.parametrize("value", [0, -1, 0.1, 1e-9, 1e300, 2.0**63, math.inf, -math.inf, 1763728533123])
def test_a_value_comes_back_as_it_was(value: float) -> None:
    samples = Samples(MetricSource.COORDINATOR)
    samples.set("fleetfed_model_version", value)
    assert parsed(generate_latest(samples).decode()).value("fleetfed_model_version") == value


def test_not_a_number_is_one_of_prometheus_values() -> None:
    samples = Samples(MetricSource.COORDINATOR)
    samples.set("fleetfed_model_loss", math.nan, "validation")
    found = parsed(generate_latest(samples).decode()).value("fleetfed_model_loss", data="validation")
    assert found is not None
    assert math.isnan(found)


def test_what_is_not_in_the_catalog_cannot_be_exposed() -> None:
    samples = Samples(MetricSource.GATEWAY)
    with pytest.raises(KeyError):
        samples.set("fleetfed_made_up", 1)
    with pytest.raises(AssertionError, match="not gateway's"):
        samples.set("fleetfed_privacy_epsilon", 1)
    with pytest.raises(AssertionError, match="fleetfed_rejected_total"):
        samples.set("fleetfed_rejected_total", 1, "late")


def test_a_named_task_gets_a_label_and_does_not_repeat_the_metrics_of_the_process() -> None:
    samples, camera = Samples(MetricSource.COORDINATOR), Samples(MetricSource.COORDINATOR)
    samples.tasks = {"camera": camera}
    for version, each in enumerate((samples, camera), 1):
        each.set("fleetfed_model_version", version)
        each.set("fleetfed_ready", 1)
    found = [(each.name, each.labels, each.value) for family in samples.collect() for each in family.samples]
    versions = [("fleetfed_model_version", {}, 1), ("fleetfed_model_version", {"task": "camera"}, 2)]
    assert found == [("fleetfed_ready", {}, 1), *versions]
