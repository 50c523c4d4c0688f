"""``hvd.DataLoader`` with real streams and transforms: a resume is exact, or says otherwise."""

import io
import json
import os
import subprocess
import sys
import tarfile

import numpy as np
import pytest
import torch
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.training import omissions

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("ecosystem"),
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.parametrize("workers", [0, 2]),
]
SHARDS, PER_SHARD = 4, 20
STOP = 7


@pytest.fixture(autouse=True)
def offline(tmp_path, monkeypatch):
    monkeypatch.setenv("NO_ALBUMENTATIONS_UPDATE", "1")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(omissions, "reported", {})
    hvd.init()
    yield
    hvd.shutdown()


def train(folder, make, workers, stop=None, **options):
    """Return the batches of two epochs, including those from before a resume."""
    torch.manual_seed(0)
    context = "fork" if workers else None
    dataset = make()
    loader = hvd.DataLoader(
        dataset, 4, num_workers=workers, multiprocessing_context=context, **options
    )
    log = []
    with Checkpointer(folder, every_steps=STOP, async_save=False, may_change=["break"]) as saver:
        saver.track(loader=loader, log=log).restore()
        for epoch in loader.epochs(2):
            getattr(dataset, "set_epoch", lambda _: None)(epoch)
            for batch in loader:
                if len(log) == stop:
                    return None
                log.append(batch.tolist())
                saver.step()
    return log


def resumes(folder, make, workers, stop=STOP + 1, **options):
    """Return whether a resumed run has the batches of an uninterrupted one."""
    whole = train(folder / "whole", make, workers, **options)
    train(folder / str(stop), make, workers, stop, **options)
    return train(folder / str(stop), make, workers, **options) == whole, whole


def has_warned():
    return any("yields other samples" in message for message in omissions.reported)


def is_each_sample_once(batches):
    return sorted(x for batch in batches for x in batch) == sorted(2 * [*range(SHARDS * PER_SHARD)])


@pytest.mark.parametrize("shuffle", [None, {"seed": 1}, {}], ids=["in order", "seeded", "clock"])
def test_webdataset(tmp_path, workers, shuffle):
    import webdataset

    for shard in range(SHARDS):
        with tarfile.open(tmp_path / f"{shard}.tar", "w") as archive:
            for number in range(shard * PER_SHARD, (shard + 1) * PER_SHARD):
                member = tarfile.TarInfo(f"{number}.cls")
                member.size = len(content := str(number).encode())
                archive.addfile(member, io.BytesIO(content))

    def make():
        stream = webdataset.WebDataset(str(tmp_path / "{0..3}.tar"), shardshuffle=False)
        stream = stream if shuffle is None else stream.shuffle(30, **shuffle)
        return stream.decode().map(lambda sample: sample["cls"])

    is_exact, whole = resumes(tmp_path, make, workers)
    assert is_each_sample_once(whole)
    assert (is_exact, has_warned()) == (shuffle != {}, shuffle == {})


@pytest.mark.parametrize(("is_shuffled", "skips"), [(False, False), (True, True), (True, False)])
def test_hugging_face(tmp_path, workers, is_shuffled, skips, capfd, caplog):
    import datasets

    files = [tmp_path / f"{shard}.jsonl" for shard in range(SHARDS)]
    for shard, file in enumerate(files):
        numbers = range(shard * PER_SHARD, (shard + 1) * PER_SHARD)
        file.write_text("".join(json.dumps({"x": number}) + "\n" for number in numbers))

    def make():
        rows = datasets.Dataset.from_json(list(map(str, files)), cache_dir=tmp_path / "cache")
        stream = rows.to_iterable_dataset(SHARDS)
        return stream.shuffle(seed=1, buffer_size=12) if is_shuffled else stream

    def collate(rows):
        return torch.tensor([row["x"] for row in rows])

    if is_shuffled and workers and not skips:  # It fails with torchdata's loader, too.
        with pytest.raises(IndexError):
            resumes(tmp_path, make, workers, collate_fn=collate)
        return
    is_exact, whole = resumes(tmp_path, make, workers, collate_fn=collate, skip_ahead=skips)
    assert is_each_sample_once(whole)
    assert is_exact == (skips or not is_shuffled)
    assert is_exact or "shuffle buffer" in capfd.readouterr().err + caplog.text  # Its own warning.
    assert not has_warned()


@pytest.mark.parametrize("stop", [STOP + 1, 4 * STOP + 1], ids=["first epoch", "second epoch"])
@pytest.mark.parametrize("shuffle", [False, True])
def test_litdata(tmp_path, workers, shuffle, stop):
    import litdata

    script = f"""
import litdata
def same(number): return number
if __name__ == "__main__":
    inputs = list(range({SHARDS * PER_SHARD}))
    litdata.optimize(same, inputs, "chunks", chunk_size={PER_SHARD}, num_workers=1)"""
    (tmp_path / "pack.py").write_text(script)
    environ = os.environ | {"DATA_OPTIMIZER_CACHE_FOLDER": str(tmp_path / "packing")}
    subprocess.run([sys.executable, "pack.py"], cwd=tmp_path, env=environ, timeout=240, check=True)

    def make():
        return litdata.StreamingDataset(str(tmp_path / "chunks"), shuffle=shuffle)

    is_exact, whole = resumes(tmp_path, make, workers, stop)
    assert is_each_sample_once(whole)
    assert is_exact
    assert not has_warned()


class Augmented(data.Dataset):
    def __init__(self, transform):
        self.transform = transform

    def __len__(self):
        return 24


class WithMonai(Augmented):
    def __getitem__(self, index):
        self.transform.set_random_state(seed=np.random.randint(2**31))
        return float(self.transform(torch.zeros(1, 4, 4))[0, 0, 0])


class WithAlbumentations(Augmented):
    def __getitem__(self, index):
        self.transform.set_random_seed(np.random.randint(2**31))
        return float(self.transform(image=np.full((4, 4, 3), 0.5, np.float32))["image"][0, 0, 0])


@pytest.mark.parametrize("library", ["monai", "albumentations"])
def test_the_guides_recipe_for_transforms_with_their_own_generator(tmp_path, workers, library):
    def make():
        if library == "monai":
            from monai import transforms

            return WithMonai(transforms.Compose([transforms.RandGaussianNoise(prob=1.0)]))
        import albumentations

        transform = albumentations.RandomBrightnessContrast(p=1.0)
        return WithAlbumentations(albumentations.Compose([transform]))

    is_exact, whole = resumes(tmp_path, make, workers)
    assert is_exact
    assert len({x for batch in whole for x in batch}) == 48
