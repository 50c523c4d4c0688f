"""The manual's recipe for tf.data resumes exactly, and the advice for each mistake leads to it."""

import pytest
from local_rehearsal import assert_exact, edited, follow_advice, prepare, rehearse_here
from rehearsed_scripts import TF_DATA_FIT, TF_DATA_LOOP

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

BATCH = "return data.batch(32)"
SLICES = "data = tf.data.Dataset.from_tensor_slices((images, labels))"
LAYER_IN_MAP = {
    BATCH: f"flip = keras.layers.RandomFlip(seed=1); {BATCH}.map(lambda x, y: (flip(x), y))"
}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    prepare(tmp_path, monkeypatch)


@pytest.mark.parametrize("script", [TF_DATA_FIT, TF_DATA_LOOP], ids=["fit", "loop"])
def test_the_recipe_is_exact(script):
    check = """
data = dataset(0)
passes = [sorted(np.concatenate([x for x, _ in data]).sum((1, 2, 3))) for _ in range(2)]
assert not np.allclose(*passes), "the augmentation repeats"
"""
    assert "Not compared" not in assert_exact(script + check)


@pytest.mark.parametrize("script", [TF_DATA_FIT, TF_DATA_LOOP], ids=["fit", "loop"])
def test_the_recipe_is_exact_with_a_directory_of_images(script):
    files = """
for number, image in enumerate(images):
    tf.io.write_file(f"images/{number % 2}/{number}.png", tf.io.encode_png(np.uint8(255 * image)))
files = keras.utils.image_dataset_from_directory(
    "images", "inferred", "binary", None, "grayscale", None, (4, 4), shuffle=False
)
def augment"""
    assert_exact(edited(script, {"def augment": files, SLICES: "data = files"}))


def test_two_stages_with_a_cache_and_an_unknown_length_are_exact():
    edits = {"data.shuffle(": "data.filter(lambda x, y: True).cache().shuffle("}
    second = TF_DATA_FIT[TF_DATA_FIT.index("optimizer = ") :]
    assert "from step 13 of stage 2" in assert_exact(edited(TF_DATA_FIT, edits) + second)


def test_a_seeded_layer_in_map():
    output = follow_advice(TF_DATA_FIT, LAYER_IN_MAP, ["data differs first", "into the model"])
    assert "Seed whatever" not in output


def test_the_first_epoch_alone_proves_nothing():
    code, output = rehearse_here(edited(TF_DATA_FIT, LAYER_IN_MAP), "--steps 4")
    assert code == 2, output
    assert "only within its first epoch" in output


def test_a_second_shuffle():
    mistake = {BATCH: f"{BATCH}.shuffle(2, seed=1)"}
    follow_advice(TF_DATA_FIT, mistake, ["data differs first", "shuffle only once"])


def test_a_tracked_iterator_that_reads_ahead():
    edits = {
        "seed=seed)": "seed=seed).repeat()",
        ".track(": ".track(batches=(batches := iter(dataset(0))), ",
        "dataset(seed=epoch).skip(": "(next(batches) for _ in range(4 - ",
        '["batch"]):': '["batch"])):',
    }
    assert "directly after shuffle()" in assert_exact(edited(TF_DATA_LOOP, edits))


def test_a_loop_that_starts_its_epoch_over():
    skip = '.skip(position["batch"])'
    output = follow_advice(TF_DATA_LOOP, {skip: ""}, [skip])
    assert "sampler" not in output
    assert "DataLoader" not in output


def test_noise_in_a_custom_step():
    remedy = {
        "tf.random.normal": "rng.normal",
        "position = ": "rng = tf.random.Generator.from_seed(1 + hvd.rank())\nposition = ",
        ".track(": ".track(rng=rng, ",
    }
    mistake = {"model(x, ": "model(x + tf.random.normal([]), "}
    follow_advice(TF_DATA_LOOP, mistake, ["tf.random.Generator.from_seed"], remedy)


def test_noise_in_a_layer():
    layer = """
class Noise(keras.Layer):
    def __init__(self):
        super().__init__()
    def call(self, x):
        return x + tf.random.normal([])

def build_model"""
    remedy = {
        ".__init__()": ".__init__(); self.seeds = keras.random.SeedGenerator(hvd.rank())",
        "tf.random.normal([])": "keras.random.normal([], seed=self.seeds)",
    }
    mistake = {"def build_model": layer, "keras.layers.RandomFlip()": "Noise()"}
    follow_advice(TF_DATA_FIT, mistake, ["batches are equal", "SeedGenerator"], remedy)


def test_a_generator_in_a_py_dataset():
    dataset = """
class Batches(keras.utils.PyDataset):
    epoch = 0
    rng = np.random.default_rng(0)
    def __len__(self):
        return 4
    def __getitem__(self, index):
        return images[index::4][:8] + self.rng.normal(), labels[index::4][:8]
    def on_epoch_end(self):
        self.epoch += 1

seed = 0
model.fit(Batches(),"""
    advice = "np.random.default_rng([seed, hvd.rank(), self.epoch, index])"
    follow_advice(
        TF_DATA_FIT, {"model.fit(dataset(seed=0),": dataset}, [advice], {"self.rng": advice}
    )
