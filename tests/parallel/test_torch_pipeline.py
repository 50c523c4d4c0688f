"""Models whose layers lie on different ranks; true for any number of them."""

import copy
import time
import weakref

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

import hpc_dl.torch as hvd
from hpc_dl.errors import HpcDlError, OptionError, UnsupportedError
from hpc_dl.torch.pipelining.partition import Cost, balance

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
]

WIDTH = 6


@pytest.fixture(autouse=True)
def _world():
    hvd.init()


@pytest.fixture(autouse=True, scope="module")
def _process_group():
    yield
    if torch.distributed.is_initialized():  # Other tests make groups of their own.
        torch.distributed.destroy_process_group()


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.linear = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x, mask):
        return x + torch.tanh(self.linear(self.norm(x))) * mask


class Model(nn.Module):
    """Gives all its blocks a mask, adds a parameter of its own, and recomputes activations."""

    def __init__(self, tied=False):
        super().__init__()
        self.embed = nn.Embedding(10, WIDTH)
        self.position = nn.Parameter(torch.randn(4, WIDTH))
        self.blocks = nn.ModuleList(Block() for _ in range(7))
        self.head = nn.Linear(WIDTH, 10, bias=False)
        self.register_buffer("scale", torch.tensor([1.0, 0.5, 0.25, 2.0]))
        if tied:
            self.head.weight = self.embed.weight
        self.apply(self._initialize)

    def _initialize(self, module):
        if isinstance(module, nn.Linear):
            nn.init.trunc_normal_(module.weight, std=0.5)

    def forward(self, tokens):
        mask = (tokens > 2)[..., None] * self.scale[:, None]
        x = self.embed(tokens) + self.position
        for block in self.blocks:
            x = checkpoint(block, x, mask, use_reentrant=False)
        return {"logits": self.head(x)}


def loss_fn(result, target):
    return nn.functional.cross_entropy(result["logits"].flatten(0, 1), target.flatten())


def tokens(step, rows):
    return torch.randint(0, 10, (rows, 4), generator=torch.Generator().manual_seed(step))


def train_alone(steps, rows, device, make=Model):
    torch.manual_seed(3)
    model = make().to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(steps):
        x = tokens(step, rows).to(device)
        loss = loss_fn(model(x), x)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return model, loss.detach()


def train_divided(steps, rows, device, make=Model, reduction=None, **options):
    torch.manual_seed(3)
    mesh = options["mesh"]
    stage = hvd.pipeline(make, example_inputs=tokens(0, rows).to(device), **options)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.AdamW(stage.parameters(), lr=0.01),
        stage.named_parameters(),
        process_set=mesh.data,
        **(reduction or {}),
    )
    for step in range(steps):
        x = tokens(step, rows * mesh.data_size)[mesh.data_rank :: mesh.data_size].to(device)
        loss = stage.step(x, x, loss_fn)
        optimizer.step()
        optimizer.zero_grad()
    return stage, loss


SCHEDULES = [("1f1b", 1), ("gpipe", 1), ("interleaved", 2), ("zero-bubble", 1), ("zbv", 2)]


@pytest.mark.system
@pytest.mark.promise("pipeline parallelism")
@pytest.mark.parametrize(("schedule", "per_rank"), SCHEDULES)
def test_stages_train_like_one_process(schedule, per_rank, device):
    size = hvd.size()
    stage, loss = train_divided(
        *(3, 4 * size),
        split=per_rank * size,
        microbatches=2 * size,
        schedule=schedule,
        device=device,
        mesh=hvd.mesh(pipeline=size),
    )
    alone, expected = train_alone(3, 4 * size, device)
    torch.testing.assert_close(loss, expected)
    own, whole = stage.state_dict(), alone.state_dict()
    torch.testing.assert_close(own, {name: whole[name] for name in own}, atol=1e-5, rtol=1e-4)
    everywhere = [name for names in hvd.allgather_object(list(own)) for name in names]
    assert sorted(everywhere) == sorted(whole)  # each on one rank
    x = tokens(9, 4 * size).to(device)
    result = stage(x)
    assert (result is not None) == stage.has_result
    if result is not None:
        torch.testing.assert_close(result, alone(x), atol=1e-4, rtol=1e-4)
    torch.testing.assert_close(stage.evaluate(x, x, loss_fn), loss_fn(alone(x), x).detach())


@pytest.mark.parametrize(
    ("schedule", "reduction"),
    [
        ("1f1b", {}),
        ("zbv", {}),
        ("1f1b", {"shard": "gradients"}),
        ("interleaved", {"shard": "optimizer"}),
    ],
    ids=str,
)
def test_copies_average_their_gradients(schedule, reduction, device):
    mesh = hvd.mesh(pipeline=1)
    options = {"schedule": schedule, "split": 2 if schedule == "interleaved" else None}
    stage, _ = train_divided(
        3, 4, device, reduction=reduction, microbatches=2, mesh=mesh, **options
    )
    alone, _ = train_alone(3, 4 * hvd.size(), device)
    torch.testing.assert_close(stage.state_dict(), alone.state_dict(), atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize(
    ("schedule", "per_rank"),
    [SCHEDULES[0], *(pytest.param(*case, marks=pytest.mark.slow) for case in SCHEDULES[1:])],
)
def test_tied_weights_of_a_traced_model_train_like_one_process(schedule, per_rank, device):
    size, make = hvd.size(), lambda: Model(tied=True)
    split = [f"blocks.{number}" for number in range(7)][7 - per_rank * size + 1 :]
    options = {"split": split, "microbatches": 2 * size, "schedule": schedule}
    stage, loss = train_divided(3, 4 * size, device, make, mesh=hvd.mesh(pipeline=size), **options)

    def make_on_device():
        model = make().to(device)  # This unties the weights on the simulated accelerator.
        model.head.weight = model.embed.weight
        return model

    alone, expected = train_alone(3, 4 * size, device, make_on_device)
    torch.testing.assert_close(loss, expected)
    own, whole = stage.state_dict(), alone.state_dict()
    torch.testing.assert_close(own, {name: whole[name] for name in own}, atol=1e-5, rtol=1e-4)
    assert sorted(sum(hvd.allgather_object(list(own)), [])) == sorted(whole)  # noqa: RUF017


def test_a_function_may_move_and_convert_its_model(device):
    def make():
        layers = (nn.Conv2d(2, 2, 3, padding=1) for _ in range(hvd.size()))
        model = nn.Sequential(*layers).to(device, memory_format=torch.channels_last)
        return model.double()

    torch.manual_seed(0)
    whole = make().state_dict()
    torch.manual_seed(0)
    x = torch.ones(hvd.size(), 2, 3, 3, dtype=torch.float64, device=device)
    stage = hvd.pipeline(make, microbatches=hvd.size(), example_inputs=x)
    own = dict(stage.state_dict())
    assert len(own) == 2
    torch.testing.assert_close(own, {name: whole[name] for name in own}, check_stride=True)
    assert stage.step(x, x, nn.functional.mse_loss) > 0


def layers_of_ranks(stage):
    """Return for each rank the numbers of its layers in a ``Sequential``."""
    own = {int(name.partition(".")[0]) for name, _ in stage.named_parameters()}
    return hvd.allgather_object(sorted(own))


def test_a_function_chooses_where_stages_begin():
    size = hvd.size()
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(size + 2)))
    x = torch.ones(size, WIDTH)
    stage = hvd.pipeline(model, split=lambda names: names[3:], microbatches=size, example_inputs=x)
    assert layers_of_ranks(stage) == [[0, 1, 2], *([n] for n in range(3, size + 2))]


class Slow(nn.Linear):
    def forward(self, x):
        time.sleep(0.1)
        return super().forward(x)


def test_stages_are_balanced_by_measured_time():
    """Each slow layer gets a stage, though equally many layers would put them together."""
    size = hvd.size()
    fast = [nn.Linear(WIDTH, WIDTH) for _ in range(3 * size)]
    model = nn.Sequential(*(Slow(WIDTH, WIDTH) for _ in range(size)), *fast)
    stage = hvd.pipeline(model, microbatches=size, example_inputs=torch.ones(size, WIDTH))
    assert [numbers[0] for numbers in layers_of_ranks(stage)] == list(range(size))


def test_of_equally_fast_divisions_that_with_least_memory_is_taken():
    free, heavy = Cost(0.0, 10, 0), Cost(1.0, 1, 0)
    assert balance([heavy, *[free] * 4, heavy], range(1, 6), 2, 4) == [3]
    # The first stage keeps the activations of two micro-batches.
    assert balance([heavy, *[Cost(0.0, 0, 10)] * 3, heavy], range(1, 5), 2, 4) == [2]


class Returns(nn.Module):
    """Returns something else than a tensor, for the layer after it."""

    def __init__(self, kind):
        super().__init__()
        self.linear, self.kind = nn.Linear(WIDTH, WIDTH), kind

    def forward(self, x):
        x = x if isinstance(x, torch.Tensor) else x.result
        x = self.linear(x)
        return type("Result", (), {"result": x})() if self.kind else x


class Skips(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.c = (nn.Linear(WIDTH, WIDTH) for _ in range(3))

    def forward(self, x):
        x = self.a(x)
        return self.c(self.b(x) + x)


class Branches(Skips):
    def forward(self, x):
        x = self.a(x)
        return self.b(x) if x.sum() > 0 else self.c(x)


def linears():
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH))


def shared_late():
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4)))
    model[3].weight = model[2].weight
    return model


MODELS = [
    (linears, {"split": 3}, "can be divided into 2 at most.*calls 2 layers"),
    (linears, {"microbatches": 3}, "8 samples cannot be divided into 3 equal micro-batches"),
    (linears, {"microbatches": 0}, "give 1 or more"),
    (linears, {"split": ["1"]}, "unknown layer in split= '1'; valid: 0, 2"),
    (linears, {"schedule": "1f1"}, "did you mean '1f1b'"),
    (linears, {"example_inputs": torch.zeros(8, 2)}, "example_inputs do not fit the model"),
    (lambda: nn.Sequential(Returns(True), Returns(False)), {"split": 2}, "of type 'Result'"),
    (Skips, {"split": ["b"]}, "c uses what layers before 'b' have computed.*Possible: c"),
    (Branches, {}, "branches on what layers compute"),
    (shared_late, {"split": ["3"]}, "2.weight = 3.weight is used before and after.*of its own"),
]


@pytest.mark.system
@pytest.mark.parametrize(("make", "options", "message"), MODELS)
@pytest.mark.parametrize("by_function", [False, True])
def test_bad_input_is_refused_on_all_ranks(make, options, message, by_function):
    given = {"microbatches": 2, "example_inputs": torch.zeros(8, WIDTH), **options}
    with pytest.raises((OptionError, UnsupportedError), match=f"(?s){message}"):
        hvd.pipeline(make if by_function else make(), **given)
    hvd.barrier()  # no rank waits in another call


def test_bad_steps_are_refused_on_all_ranks():
    size, loss = hvd.size(), nn.functional.mse_loss
    x = torch.ones(2 * size, WIDTH)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(size)))
    stage = hvd.pipeline(model, microbatches=size, example_inputs=x)
    with pytest.raises(OptionError, match="pass the same number of both"):
        stage.step(x, torch.ones(2 * size + 1, WIDTH), loss)
    if size > 1:
        with pytest.raises(OptionError, match="drop_last=True"):
            stage.step(x[1:], x[1:], loss)
        with pytest.raises(HpcDlError, match="call the pipeline instead of the model"):
            stage.module(x)
    assert stage.step(x, x, loss) > 0


def test_the_function_of_torch_clips_by_the_norm_of_all_stages():
    size, x = hvd.size(), torch.ones(hvd.size(), WIDTH)
    torch.manual_seed(0)
    layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(size)))
    alone = copy.deepcopy(layers)
    stage = hvd.pipeline(layers, microbatches=size, example_inputs=x)
    stage.step(x, x, nn.functional.mse_loss)
    nn.functional.mse_loss(alone(x), x).backward()
    norms = [nn.utils.clip_grad_norm_(model.parameters(), 0.1) for model in (stage, alone)]
    torch.testing.assert_close(*norms)
    for name, p in stage.named_parameters():
        norm = nn.utils.clip_grad_norm_(p, 1.0)  # A single tensor needs no other stage.
        torch.testing.assert_close(norm, alone.get_parameter(name).grad.norm())
    if size > 1:
        with pytest.raises(HpcDlError, match=r"model.clip_grad_norm_\(max_norm\)"):
            nn.utils.clip_grad_norm_(stage.parameters(), 0.1, norm_type=1)


@pytest.mark.parametrize("shard", [None, "gradients"])
@pytest.mark.parametrize("schedule", ["interleaved", "zero-bubble", "zbv"])
def test_replicas_are_reduced_before_clipping_under_every_schedule(schedule, shard):
    torch.manual_seed(0)
    alone, loss = linears(), nn.functional.mse_loss
    x, target = torch.randn(2, hvd.size(), 4, WIDTH)
    mesh, own = hvd.mesh(pipeline=1), (x[hvd.rank()], target[hvd.rank()])
    stage = hvd.pipeline(copy.deepcopy(alone), ["2"], 2, schedule, example_inputs=x[0], mesh=mesh)
    plain, optimizer = (torch.optim.SGD(net.parameters(), 0.5) for net in (alone, stage))
    options = {"process_set": mesh.data} | ({"shard": shard} if shard else {})
    optimizer = hvd.DistributedOptimizer(optimizer, stage.named_parameters(), **options)
    for _ in range(3):
        loss(alone(x), target).backward()
        stage.step(*own, loss)
        expected = nn.utils.clip_grad_norm_(alone.parameters(), 0.1)
        torch.testing.assert_close(stage.clip_grad_norm_(0.1), expected)
        for each in (plain, optimizer):
            each.step()
            each.zero_grad()
    torch.testing.assert_close(stage.state_dict(), alone.state_dict())


def test_gradients_are_clipped_by_the_norm_of_all_stages(device):
    size, loss = hvd.size(), nn.functional.mse_loss
    torch.manual_seed(0)
    layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(size))).to(device)
    x = torch.ones(size, WIDTH, device=device)
    loss(layers(x), x).backward()
    expected = torch.nn.utils.clip_grad_norm_(layers.parameters(), 0.1)
    clipped = {name: p.grad.clone() for name, p in layers.named_parameters()}
    layers.zero_grad()
    stage = hvd.pipeline(layers, microbatches=size, example_inputs=x)
    stage.step(x, x, loss)
    torch.testing.assert_close(stage.clip_grad_norm_(0.1), expected)
    own = {name: p.grad for name, p in stage.named_parameters()}
    torch.testing.assert_close(own, {name: clipped[name] for name in own})


def test_gradients_that_the_copies_have_divided_are_clipped():
    torch.manual_seed(0)
    x, norms, mesh = torch.ones(2, WIDTH), [], hvd.mesh(pipeline=1)
    for shard in (None, "optimizer"):
        stage = hvd.pipeline(nn.Linear(WIDTH, WIDTH), example_inputs=x, mesh=mesh)
        nn.init.ones_(stage.module.weight)
        nn.init.zeros_(stage.module.bias)
        optimizer = torch.optim.SGD(stage.parameters(), lr=0.1)
        options = {"process_set": mesh.data, "shard": shard}
        optimizer = hvd.DistributedOptimizer(optimizer, stage.named_parameters(), **options)
        stage.step(x, x, nn.functional.mse_loss)
        norms.append(stage.clip_grad_norm_(0.1))
        optimizer.step()
    torch.testing.assert_close(*norms)


def test_a_change_of_precision(device):
    size = hvd.size()
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(size))).to(device)
    x = torch.ones(size, WIDTH, device=device)
    stage = hvd.pipeline(model, microbatches=size, example_inputs=x)
    loss = stage.step(x, x, nn.functional.mse_loss)
    with torch.autocast(device.type, torch.bfloat16):  # ranks send bfloat16
        rounded = stage.step(x, x, lambda y, x: nn.functional.mse_loss(y.float(), x))
    torch.testing.assert_close(rounded, loss, rtol=0.05, atol=0.05)


def test_a_model_without_memory_is_filled():
    with torch.device("meta"):
        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH))
        unknown = Model()
    x = torch.randn(8, WIDTH)
    stage = hvd.pipeline(model, example_inputs=x, mesh=hvd.mesh(pipeline=1))
    assert stage.step(x, x, nn.functional.mse_loss) > 0
    with pytest.raises(OptionError, match=r"'scale' is on the device 'meta'; pass .* a function"):
        hvd.pipeline(unknown, example_inputs=tokens(0, 8))


@pytest.mark.parametrize("by_function", [False, True])
def test_no_rank_ever_holds_all_layers(by_function):
    size, side = hvd.size(), 100

    def make():
        return nn.Sequential(*(nn.Linear(side, side) for _ in range(2 * size)))

    with torch.device("meta"):
        model = make if by_function else make()
    x, split = torch.ones(size, side), [str(2 * rank) for rank in range(1, size)]
    with Weights((side, side)) as weights:
        stage = hvd.pipeline(model, split=split, microbatches=size, example_inputs=x)
    # Beside its own two, with gradients: one that is made only to draw its random numbers.
    assert 2 <= weights.most <= 5
    assert layers_of_ranks(stage) == [[2 * rank, 2 * rank + 1] for rank in range(size)]
    assert stage.step(x, x, nn.functional.mse_loss) > 0


class Weights(TorchDispatchMode):
    """Counts the most tensors of one shape that have memory at a time."""

    def __init__(self, shape):
        super().__init__()
        self.shape, self.most, self.alive = shape, 0, weakref.WeakSet()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        x = func(*args, **(kwargs or {}))
        if type(x) is torch.Tensor and x.shape == self.shape and not x.is_meta:
            self.alive.add(x.untyped_storage())
            self.most = max(self.most, sum(one.nbytes() > 0 for one in self.alive))
        return x


def test_a_mesh_divides_the_ranks():
    size = hvd.size()
    mesh = hvd.mesh(pipeline=size)
    assert (mesh.pipeline_rank, mesh.pipeline_size) == (hvd.rank(), size)
    assert (mesh.data_rank, mesh.data_size, mesh.data.ranks) == (0, 1, [hvd.rank()])
    assert hvd.mesh(pipeline=size) == mesh  # the same process sets
    with pytest.raises(OptionError, match=f"{size} ranks cannot be divided into .* of {size + 1}"):
        hvd.mesh(pipeline=size + 1)
