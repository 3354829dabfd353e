"""The labeling page's server, on stores and on directories of files."""

import base64
import http.client
import io
import json
import threading
import wave
from contextlib import closing, contextmanager

import numpy as np
import pytest
import soundfile
from fleetfed_testing.small_models import with_output
from PIL import Image

from fleetfed.device import Examples, cli
from fleetfed.device.labeling.desk import Desk
from fleetfed.device.labeling.server import Server
from fleetfed.device.serving.sampler import sampler_of
from fleetfed.models import zoo
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Task
from fleetfed.shared.model.pixels import Pixels
from tests.shared.data.examples import card, write_image

CARD = card(class_names=("cat", "../dog", "test"))
PICTURE = np.array([[0, 51], [102, 255]], np.uint8)


def desk_of(path, model=CARD):
    if (path / "examples.db").exists():
        sampler_of(str(path)).flush()
    return Desk(DataConfig(path=path), model)


def ids(desk, label=None):
    return [each["id"] for each in desk.state()["inputs"] if each["label"] == label]


def read(path):
    data = load(DataConfig(path=path), CARD)
    x, y = data.batch(np.arange(len(data)))
    return (x * 255).round()[..., 0].tolist(), sorted(y.tolist())


def png():
    Image.fromarray(PICTURE).save(file := io.BytesIO(), "png")
    return file.getvalue()


@contextmanager
def served(desk):
    with Server(desk, 0) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()

        def ask(method, target, **changes):
            headers = {"X-Token": server.token, "Origin": f"http://127.0.0.1:{server.port}"} | changes
            with closing(http.client.HTTPConnection(*server.server_address)) as connection:
                connection.request(method, target, headers={k: v for k, v in headers.items() if v is not None})
                response = connection.getresponse()
                return response.status, response.read().decode()

        try:
            yield server, ask
        finally:
            server.shutdown()


def test_only_the_holder_of_the_token_on_this_machine_gets_anything(tmp_path):
    write_image(tmp_path / ".inbox/a.png", PICTURE)
    with served(desk_of(tmp_path)) as (server, ask):
        assert server.server_address[0] == "127.0.0.1"
        status, page = ask("GET", "/", **{"X-Token": None})
        assert (status, server.token in page, "cat" in page.split()) == (200, False, False)
        for changes in ({"X-Token": "wrong"}, {"X-Token": None}, {"Host": "evil.example"}, {"Origin": "null"}):
            assert ask("GET", "/view?id=1", **changes)[0] == ask("POST", "/label?id=1&label=0", **changes)[0] == 403
        assert ask("POST", "/label?id=1&label=0", Origin=None)[0] == 403
        assert ask("POST", "/file?name=a.png", **{"Content-Length": str(1 << 30)})[0] == 413
        for target in ("/label?id=1&label=3&before=null", "/label?id=../a&label=0&before=null", "/file?name=a.py"):
            assert ask("POST", target)[0] == 400
        for stale in ("/label?id=9&label=0&before=null", "/label?id=1&label=0&before=2"):
            assert ask("POST", stale)[0] == 409
        assert ask("GET", "/label?id=1&label=0")[0] == 400
        tunnel = {"Host": "localhost:9999", "Origin": "http://localhost:9999"}
        assert json.loads(ask("GET", "/state", **tunnel)[1])["inputs"] == [{"id": 1, "label": None}]


@pytest.mark.parametrize("source", ["offer", "inbox", "inbox of a store", "upload", "upload to a store"])
def test_label_correct_and_undo_reach_what_the_device_reads(tmp_path, source):
    if "store" in source or source == "offer":
        examples = Examples(tmp_path)
    if source == "offer":
        examples.offer(PICTURE.reshape(1, 2, 2, 1) / 255)
    elif "inbox" in source:
        write_image(tmp_path / ".inbox/a.png", PICTURE)
    desk = desk_of(tmp_path)
    if "upload" in source:
        desk.add_file("../../mine.PNG", png())
    (number,) = ids(desk)
    assert desk.view(number)[0]["kind"] == "picture"
    for label in (0, 1, 2):
        desk.label(number, label)
        assert read(tmp_path) == ([PICTURE.tolist()], [label])
        assert (ids(desk), ids(desk, label)) == ([], [number])
        assert set(base64.b64decode(desk.view(number)[0]["bytes"])) == set(PICTURE.flat)
    desk.label(number, None)
    assert ids(desk) == [number]
    assert [each["count"] for each in desk.state()["classes"]] == [0, 0, 0]


def test_files_join_the_existing_classes_of_the_training_split_and_replace_none(tmp_path):
    for name in ("train/Cat/a.png", "val/Cat/b.png", ".inbox/a.png", ".inbox/c.png"):
        write_image(tmp_path / name, PICTURE)
    desk = desk_of(tmp_path)
    for number, label in zip(ids(desk), (0, 1), strict=True):
        desk.label(number, label)
    files = sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*.png"))
    assert files == ["train/1/c.png", "train/Cat/a-2.png", "train/Cat/a.png", "val/Cat/b.png"]


@pytest.mark.parametrize("label", [0, "cat", [1.0, 0.0, 0.0]])
def test_added_examples_are_corrected_in_their_own_form(tmp_path, label):
    Examples(tmp_path).extend([PICTURE, PICTURE], [label, label])
    desk = desk_of(tmp_path)
    desk.label(ids(desk, 0)[0], 2)
    desk.label(desk.add_file("a.png", png()), 1)
    assert read(tmp_path) == ([PICTURE.tolist()] * 3, [0, 1, 2])


def test_a_store_refuses_a_file_that_it_would_store_wrongly(tmp_path):
    Examples(tmp_path / "floats").add(PICTURE.astype(np.float32), 0)
    with pytest.raises(ConfigError, match="which a file cannot become"):
        desk_of(tmp_path / "floats").add_file("a.png", png())
    Examples(tmp_path / "sound")
    soundfile.write(file := io.BytesIO(), np.zeros(16_000), 8000, format="wav")
    with pytest.raises(ConfigError, match="longer than one input"):
        desk_of(tmp_path / "sound", card(shape=(8000,), sample_rate=8000)).add_file("a.wav", file.getvalue())
    with pytest.raises(ConfigError, match=r"does not say how a \.png file"):
        desk_of(tmp_path / "sound", card(shape=(49, 10, 1), pixels=Pixels())).add_file("a.png", png())
    assert not list(tmp_path.glob("*/.inbox/*"))


def test_a_requested_input_is_kept_and_comes_first(tmp_path):
    examples = Examples(tmp_path, sample_size=1)
    examples.offer(np.zeros((2, 2)))
    desk = desk_of(tmp_path)
    desk.request_next_input(True)
    sampler = sampler_of(str(tmp_path))
    sampler._random, sampler._checked_at = lambda: 1.0, 0.0
    assert examples.offer(PICTURE / 255)
    assert examples.offer(PICTURE / 255) is None
    sampler.flush()
    requested, _ = ids(desk)
    desk.label(requested, 1)
    assert read(tmp_path) == ([PICTURE.tolist()], [1])


def test_features_are_shown_by_their_preview_and_windows_as_a_plot(tmp_path):
    samples = np.array([0, 16384, -32768], np.int16)
    Examples(tmp_path / "sound").offer(np.zeros((2, 2)), preview=(samples, 8000))
    desk = desk_of(tmp_path / "sound")
    with wave.open(io.BytesIO(base64.b64decode(desk.view(ids(desk)[0])[0]["wav"]))) as played:
        assert played.getframerate() == 8000
        np.testing.assert_allclose(np.frombuffer(played.readframes(3), "<i2"), samples, atol=1)
    window = np.arange(60.0).reshape(1, 20, 3)
    Examples(tmp_path / "window").offer(window)
    desk = desk_of(tmp_path / "window", card(shape=(20, 3)))
    assert desk.view(ids(desk)[0])[0]["lines"] == window[0].T.tolist()


def test_a_corrupt_file_costs_only_itself(tmp_path):
    write_image(tmp_path / ".inbox/b.png", PICTURE)
    (tmp_path / ".inbox/a.png").write_bytes(b"<script>")
    desk = desk_of(tmp_path)
    corrupt, intact = ids(desk)
    with pytest.raises(ConfigError, match=r"a\.png"):
        desk.view(corrupt)
    with pytest.raises(ConfigError):
        desk.add_file("c.png", b"text")
    assert desk.view(intact)
    assert len(ids(desk)) == 2


def test_command_says_what_it_cannot_label(tmp_path, capsys, monkeypatch):
    def problem(model, directory=tmp_path):
        (tmp_path / "model.card").write_bytes(model.encode())
        assert cli.main(["label", str(directory), "--model", str(tmp_path)]) == 2
        return capsys.readouterr().err

    model = zoo.load_card("digits")
    assert "does not give an input one class" in problem(with_output(model, task=Task.REGRESSION, classes=0))
    assert "is not a directory" in problem(model, tmp_path / "model.card")
    monkeypatch.setattr("os.access", lambda *_: False)
    assert "this user may not write to" in problem(model)
