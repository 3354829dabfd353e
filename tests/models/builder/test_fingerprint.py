import subprocess
import sys

import numpy as np
import pytest

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]


def net(*, slope=0.1, rate=0.2, norm=3.0, penalty=0.01, cell="tanh", backward=False, frozen=1.0, loss="mse", seed=0):
    import keras

    keras.utils.set_random_seed(seed)
    layers = keras.layers
    model = keras.Sequential(
        [
            keras.Input((10, 3)),
            layers.Dense(4, trainable=False, kernel_initializer=keras.initializers.Constant(frozen)),
            layers.SimpleRNN(4, activation=cell, go_backwards=backward),
            layers.LeakyReLU(slope),
            layers.Dropout(rate),
            layers.Dense(
                2, kernel_constraint=keras.constraints.MaxNorm(norm), kernel_regularizer=keras.regularizers.L2(penalty)
            ),
        ]
    )
    model.compile("sgd", loss)
    return model


def key_of(model, *, batch=4, clip=False):
    from fleetfed.models.builder.fingerprint import fingerprint
    from fleetfed.models.builder.programs import trace_model

    return fingerprint(trace_model(model, batch=batch), clip=clip, base=None)


def test_key_ignores_trained_weights_and_layer_names_but_nothing_that_the_file_computes():
    import keras

    first = key_of(net())
    assert key_of(net(seed=1)) == first
    changes = (
        {"slope": 0.2},
        {"rate": 0.3},
        {"norm": 2.0},
        {"penalty": 0.02},
        {"cell": "relu"},
        {"backward": True},
        {"frozen": 1.0001},
        {"loss": "mae"},
        {"loss": keras.losses.MeanSquaredError(reduction="sum")},
    )
    others = [key_of(net(**each)) for each in changes] + [key_of(net(), batch=5), key_of(net(), clip=True)]
    assert len({first, *others}) == len(others) + 1


def test_key_covers_the_bounds_of_random_integers():
    import tensorflow as tf

    from fleetfed.models.builder.fingerprint import _hash_program
    from fleetfed.models.builder.trace import Program

    def key(high):
        return _hash_program(Program(lambda: [tf.random.stateless_uniform((2,), (1, 2), 0, high, tf.int32)], [], []))

    assert key(3) == key(3) != key(4)


def test_second_build_converts_nothing_and_has_its_own_weights_and_names(tmp_path, monkeypatch):
    import keras

    from fleetfed.models import builder
    from fleetfed.shared.model.runtime.interpreter import Model

    monkeypatch.setenv("FLEETFED_CACHE", str(tmp_path))
    first, second = (keras.Sequential([keras.Input((3,)), keras.layers.Dense(2, "softmax")]) for _ in range(2))
    lines: list[str] = []
    builder.build(first, batch_size=4, on_progress=lines.append)
    built = builder.build(second, batch_size=4, on_progress=lines.append)
    assert sum(line.startswith("Converting") for line in lines) == 1
    assert built.card.tensors[-1].name.startswith(second.layers[-1].name)
    x = np.random.default_rng(0).normal(size=(5, 3)).astype(np.float32)
    assert Model(built.data, built.card).infer(x) == pytest.approx(second(x).numpy(), abs=1e-5)


def test_saved_model_builds_without_log_noise_and_then_without_tensorflow(tmp_path, monkeypatch):
    import keras

    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(2, "softmax")])
    model.save(tmp_path / "net.keras")
    monkeypatch.setenv("FLEETFED_CACHE", str(tmp_path / "cache"))
    monkeypatch.delenv("TF_CPP_MIN_LOG_LEVEL", raising=False)
    script = (
        "import sys, fleetfed; run = fleetfed.build(sys.argv[1], batch_size=int(sys.argv[2])); "
        "print('tensorflow' in sys.modules, run.card.batch, run.sha256)"
    )

    def build(batch):
        command = [sys.executable, "-c", script, tmp_path / "net.keras", str(batch)]
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        assert done.stderr == ""
        return done.stdout.split()

    first, second, other = build(4), build(4), build(5)
    assert (first[0], second, other[:2]) == ("True", ["False", *first[1:]], ["True", "5"])
