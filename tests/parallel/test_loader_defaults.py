"""With its defaults, ``hvd.DataLoader`` has independent seeds, and counts each sample once."""

from contextlib import nullcontext, suppress

import pytest
import torch
import torch.distributed as dist
from support.loader_seeds import start_anew
from torch.nn.parallel import DistributedDataParallel
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import MismatchError, OptionError

pytestmark = [pytest.mark.ranks(2), pytest.mark.ranks(3, suite="slow")]
ALONE = {"rank": 0, "size": 1}


@pytest.fixture(autouse=True)
def folder(tmp_path):
    hvd.init()
    start_anew(hvd.rank())
    return hvd.broadcast_object(tmp_path)


class Augmented(data.Dataset):
    def __len__(self):
        return 36

    def __getitem__(self, index):
        return torch.tensor([index, torch.rand(())])


def epoch_of(loader):
    """Return the order and the random numbers."""
    return tuple(map(tuple, torch.cat(list(loader)).T.tolist()))


def test_gathered_batches_are_the_dataset():
    for samples in range(2 * hvd.size(), 30):
        for sampler in (
            None,
            data.DistributedSampler(range(samples), hvd.size(), hvd.rank(), False),
        ):
            loader = hvd.DataLoader(range(samples), 4, sampler=sampler)
            assert torch.cat([hvd.allgather(x) for x in loader]).tolist() == [*range(samples)]


def test_only_a_shuffled_loader_pads():
    for options in ({}, {"sampler": [*range(7)]}, {"batch_sampler": [[0, 1]] * 7}):
        with pytest.raises(OptionError, match="remainder='uneven'"):
            hvd.DataLoader(range(7), **options)
        hvd.DataLoader(range(7), **options, remainder="uneven")
    for options in ({"shuffle": True}, {"sampler": data.SubsetRandomSampler(range(7))}):
        assert len(list(hvd.DataLoader(range(7), **options))) == -(-7 // hvd.size())
    assert len(hvd.DataLoader(range(7), drop_last=True)) == 7 // hvd.size()


def test_loaders_are_independent_and_leave_the_random_numbers_alone():
    before = torch.get_rng_state()
    dataset = Augmented()
    epochs = [epoch_of(hvd.DataLoader(dataset, 3, shuffle=True)) for _ in range(4)]
    assert [len(set(each)) for each in zip(*epochs, strict=True)] == [4, 4]
    sampler = data.DistributedSampler(dataset, hvd.size(), hvd.rank())
    for options in ({}, {"sampler": sampler}):
        views = [epoch_of(hvd.DataLoader(dataset, 3, **options)) for _ in range(2)]
        assert [len(set(each)) for each in zip(*views, strict=True)] == [1, 2]
    assert torch.equal(torch.get_rng_state(), before)


def test_equal_seeds_or_generators_pair_up():
    def epochs(options):
        return {epoch_of(hvd.DataLoader(Augmented(), 3, True, **options())) for _ in range(2)}

    shared = torch.Generator()
    assert len(epochs(lambda: {"seed": 5})) == 1
    assert len(epochs(lambda: {"generator": torch.Generator().manual_seed(5)})) == 1
    assert len(epochs(lambda: {"generator": shared})) == 2


@pytest.mark.parametrize("ranks", [{}, ALONE, {"rank": 3, "size": 4}])
def test_loaders_that_one_rank_has_made_alone_change_nothing(ranks):
    expected = epoch_of(hvd.DataLoader(Augmented(), 3, True, **ranks))
    start_anew(hvd.rank())
    if hvd.rank() == 0:
        list(hvd.DataLoader(Augmented(), 3, True, **(ranks or ALONE)))
    assert epoch_of(hvd.DataLoader(Augmented(), 3, True, **ranks)) == expected
    assert len(set(hvd.allgather_object(expected))) == (1 if ranks else hvd.size())


def test_two_loaders_of_unknown_ranks_cannot_be_mixed_without_seeds():
    def create(**options):
        return hvd.DataLoader(Augmented(), 3, True, **ALONE, **options)

    with pytest.raises(OptionError, match="a different seed= to each"):
        list(zip(create(), create(), strict=True))
    assert len(list(zip(create(seed=1), create(seed=1), strict=True))) == 12
    assert len([len(list(create())) for step, _ in enumerate(create()) if step == 5]) == 1


@pytest.mark.parametrize("way", ["all", "epochs", "set_epoch", "unshuffled", "look", None])
def test_a_loop_of_one_rank_does_not_make_the_ranks_train_on_different_epochs(way):
    mean = torch.nn.Parameter(torch.zeros(()))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([mean], 0.5))
    loader = hvd.DataLoader(torch.arange(12.0), 2, shuffle=way != "unshuffled")
    if hvd.rank() == 0 or way == "all":
        next(iter(loader)) if way == "look" else list(loader)

    def train():
        for epoch in loader.epochs(1) if way == "epochs" else range(1):
            if way == "set_epoch":
                loader.sampler.set_epoch(epoch)
            for x in loader:
                optimizer.zero_grad()
                (mean - x).square().mean().backward()
                optimizer.step()
                yield from hvd.allgather(x).tolist()

    if way is None:
        with pytest.raises(MismatchError, match=r"loader\.epochs"):
            list(train())
    else:
        assert sorted(train()) == [*range(12)]


class KilledError(Exception):
    pass


@pytest.mark.parametrize("ranks", [{}, ALONE])
def test_a_loader_that_is_created_in_each_epoch_resumes_exactly(folder, ranks):
    def train(name, kill=None):
        start_anew(hvd.rank())
        log = []
        with suppress(KilledError), Checkpointer(folder / name, async_save=False) as checkpoint:
            for epoch in range(checkpoint.track(log=log).restore() or 0, 4):
                log.append(torch.cat(list(hvd.DataLoader(Augmented(), 3, True, **ranks))).tolist())
                if epoch == kill:
                    raise KilledError
                checkpoint.save(epoch + 1)
        return log

    whole = train("whole")
    assert len(set(map(str, whole))) == 4
    for epoch in range(1, 4):
        train(str(epoch), kill=epoch)
        assert train(str(epoch)) == whole


@pytest.mark.parametrize("way", ["weight", "relax", None])
def test_batches_by_costs_under_ddp_give_the_mean_of_one_process_or_an_error(way, folder):
    sizes = torch.tensor([7.0, 1, 1, 1]).repeat(hvd.size() * 6)
    loader = hvd.DataLoader(sizes, 12, global_batch=True, costs=sizes)
    store = dist.FileStore(str(folder / "store"), hvd.size())
    dist.init_process_group("gloo", store=store, rank=hvd.rank(), world_size=hvd.size())
    try:
        model = DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
        position = torch.ones(1, requires_grad=True)
        optimizer = torch.optim.SGD([position] if way == "relax" else model.parameters(), 0.5)
        with pytest.raises(OptionError, match=r"sampler\.weight") if way is None else nullcontext():
            for x in loader:
                optimizer.zero_grad()
                loss = (model(position) - x).square().mean()
                (loss * loader.sampler.weight if way == "weight" else loss).backward()
                optimizer.step()
        assert way != "weight" or model.module.weight.item() == pytest.approx(2.5)
    finally:
        model = loss = None
        hvd.barrier()
        dist.destroy_process_group()


@pytest.mark.parametrize("way", ["weight", "count", "sum", None])
def test_batches_by_costs_give_the_mean_of_one_process_or_an_error(way):
    sizes = torch.tensor([7.0, 1, 1, 1]).repeat(hvd.size() * 6)
    mean = torch.nn.Parameter(torch.zeros(()))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([mean], 0.5))
    loader = hvd.DataLoader(sizes, 12, global_batch=True, costs=sizes, check_weight=way != "sum")

    def train():
        for x in loader:
            optimizer.zero_grad()
            loss = (mean - x).square().mean()
            if way == "count":
                optimizer.count_samples(len(x))
            elif way is not None:
                loss = loss * (
                    loader.sampler.weight if way == "weight" else len(x) * hvd.size() / 12
                )
            loss.backward()
            optimizer.step()

    if way is None:
        with pytest.raises(OptionError, match=r"sampler\.weight"):
            train()
    else:
        train()
        assert mean.item() == pytest.approx(2.5)
