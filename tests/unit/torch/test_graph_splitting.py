"""A graph that is split at bucket boundaries computes what the whole graph does.

A stand-in for the optimizer has tiny buckets, so that a split is wanted before every layer.
"""

import copy
import gc
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import nn
from torch._dynamo.utils import counters
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.checkpoint import checkpoint

from hpc_dl.torch.sync import patches

# torch.compile causes these itself.
pytestmark = [
    pytest.mark.system,
    pytest.mark.filterwarnings(
        "ignore:.*(should not be instantiated|torch.jit.script_method):DeprecationWarning"
    ),
]

WIDTH = 8
Forward = Callable[[Any, torch.Tensor], torch.Tensor]


class Owner:
    """Stands for an optimizer whose buckets hold one layer."""

    def __init__(self, net: nn.Module):
        self._net = net
        patches.split_compiled_graphs(self.overlapped)

    def overlapped(self) -> list[tuple[torch.Tensor, int]]:
        return [(p, WIDTH * WIDTH * 4) for p in self._net.parameters()]


class Attention(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner, self.outer = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        with sdpa_kernel(SDPBackend.MATH):
            x = self.inner(x)[None, None]
            x = nn.functional.scaled_dot_product_attention(x, x, x)[0, 0]
        return self.outer(x)


class Net(nn.Module):
    def __init__(self, forward: Forward):
        super().__init__()
        torch.manual_seed(0)
        self.a, self.b, self.c, self.d = (nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.first, self.second, self.norm = Attention(), Attention(), nn.BatchNorm1d(WIDTH)
        self.register_buffer("scale", torch.full((WIDTH,), 2.0))
        self.function, self.factor = forward, 0.5

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.function(self, x)


class Cube(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: torch.Tensor) -> torch.Tensor:
        context.save_for_backward(x)
        return x**3

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> torch.Tensor:
        return 3 * gradient * context.saved_tensors[0] ** 2


def chain(m, x):
    return m.d(m.c(m.b(m.a(x).relu()).tanh()))


def sizes(m, x):
    shape, rows = x.shape, len(x) * 2
    x = m.b(m.a(x) * m.factor).view(rows, -1).view(shape)
    return m.d(m.c(x)).view(rows, -1)


def pair(m, x):
    largest = m.a(x).sort(dim=1)
    return m.d(m.c(m.b(largest[0])) + largest[1])


def checkpointed(m, x):
    for layer in m.a, m.b, m.c, m.d:
        x = checkpoint(lambda x, layer=layer: layer(x).tanh(), x, use_reentrant=False)
    return x


def custom_function(m, x):
    return m.d(Cube.apply(m.c(Cube.apply(m.b(m.a(x))))))


def autocast(m, x):
    x = m.a(x)
    with torch.autocast("cpu", torch.bfloat16):
        x = m.c(m.b(x))
    return m.d(x.float())


def no_grad(m, x):
    x = m.a(x)
    with torch.no_grad():
        target = m.c(m.b(x))
    return m.d(m.c(x)) - target


def tied(m, x):
    return nn.functional.linear(m.c(m.b(m.a(x))), m.a.weight.t())


def changed_activation(m, x):
    x = m.b(m.a(x))
    shifted = (x + 1).sin()  # Inductor saves x, and adds again in backward.
    x += m.c(shifted)
    return m.d(x)


def changed_buffer(m, x):
    x = m.c(m.b(m.a(x) * (m.scale + 1)))
    m.scale.mul_(1.5)
    return m.d(x)


def changed_input(m, x):
    x.mul_(2)
    return m.d(m.c(m.norm(m.b(m.a(x))).relu_()))


def towers(m, x):
    left = nn.functional.dropout(m.a(x))
    right = nn.functional.dropout(m.b(x))
    return m.d(m.c(right) * left)


def unused_head(m, x):
    x = m.a(x)
    head = m.b(x)
    return m.d(m.c(x.tanh())) + head.argmax()


def attention_kernel(m, x):
    return m.second(m.first(x))


def selected_rows(m, x):
    x = m.b(m.a(x))
    rows = x[x[:, 0] > x[:, 0].min()]
    return m.d(m.c(rows).sum(0) + x)


def mapped(m, x):
    return m.d(torch.vmap(lambda row: m.c(m.b(row)))(m.a(x)))


def branch(m, x):
    x = m.b(m.a(x))
    return m.d(torch.cond(x.sum() > 0, lambda x: m.c(x), lambda x: -m.c(x), (x,)))


#: The number of subgraphs of each forward pass.
SUBGRAPHS = {
    chain: 4,
    sizes: 3,
    pair: 2,
    checkpointed: 4,
    custom_function: 4,
    autocast: 4,
    no_grad: 3,
    tied: 3,
    changed_activation: 3,
    changed_buffer: 2,
    changed_input: 4,
    towers: 3,
    unused_head: 2,
    attention_kernel: 4,
    selected_rows: 4,
    mapped: 3,
    branch: 4,
}


@pytest.fixture(autouse=True)
def _fresh(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(patches, "_warned", False)
    with torch._dynamo.config.patch(capture_dynamic_output_shape_ops=True):
        yield
    torch.compiler.reset()


def compiled(function: Any, backend: Any = "aot_eager", **options: Any) -> Any:
    torch.compiler.reset()
    counters.clear()
    return torch.compile(function, backend=backend, **options)


def graphs() -> int:
    return counters["aot_autograd"]["total"]


def results(net: nn.Module, rows: tuple[int, ...] = (5, 5), **options: Any) -> list[Any]:
    """Return everything that some passes through a compiled network compute or change."""
    model, found = compiled(net, fullgraph=True, **options), []
    torch.manual_seed(1)
    for count in rows:
        x = torch.randn(count, *getattr(net, "sample", (WIDTH,)))
        y = model(x)
        y.square().sum().backward()
        found += [x, y]
    return [*found, net.state_dict(), {name: p.grad for name, p in net.named_parameters()}]


def compare(net: nn.Module, **options: Any) -> int:
    """Assert that splitting changes no result, and return the number of graphs."""
    expected = results(copy.deepcopy(net), **options)
    _owner = Owner(net)
    exact = {} if options.get("backend") == "inductor" else {"rtol": 0, "atol": 0}
    torch.testing.assert_close(results(net, **options), expected, **exact)
    return graphs()


#: One case of each rule; the others are slow.
QUICK = mapped, autocast, changed_activation, towers, unused_head, attention_kernel


@pytest.mark.slow
@pytest.mark.parametrize(
    "forward", [f if f in QUICK else pytest.param(f, marks=pytest.mark.slow) for f in SUBGRAPHS]
)
def test_splitting_changes_no_result(forward: Forward) -> None:
    assert compare(Net(forward)) >= SUBGRAPHS[forward]


@pytest.mark.parametrize(
    "forward", [f if f is sizes else pytest.param(f, marks=pytest.mark.slow) for f in SUBGRAPHS]
)
def test_dynamic_shapes(forward: Forward) -> None:
    assert compare(Net(forward), rows=(5, 7), dynamic=True) >= SUBGRAPHS[forward]


@pytest.mark.slow
@pytest.mark.parametrize("forward", [sizes, checkpointed, changed_activation, selected_rows])
def test_inductor(forward: Forward) -> None:
    assert compare(Net(forward), rows=(5, 7), backend="inductor") >= 2 * SUBGRAPHS[forward]


@pytest.mark.slow
def test_inductor_may_change_the_memory_format_between_subgraphs() -> None:
    layers = [(nn.Conv2d(16, 16, 3), nn.BatchNorm2d(16), nn.ReLU(True)) for _ in range(3)]
    net = nn.Sequential(*sum(layers, ()), nn.Flatten(), nn.Linear(64, 2)).double()
    net.register_forward_pre_hook(lambda _, inputs: inputs[0].double())
    net.sample = 16, 8, 8
    with torch._inductor.config.patch(force_layout_optimization=True):
        assert compare(net, backend="inductor") == 7


@pytest.mark.slow
def test_a_llama_with_dynamic_shapes() -> None:
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=9, num_hidden_layers=2, use_cache=False, **sizes)
    net, tokens = transformers.LlamaForCausalLM(config), torch.arange(14).view(2, 7) % 9
    eager, _owner = copy.deepcopy(net), Owner(net)
    for model in eager, compiled(net, dynamic=True):
        model(input_ids=tokens, labels=tokens).loss.backward()
    torch.testing.assert_close(*([p.grad for p in x.parameters()] for x in (net, eager)))
    assert graphs() > 4


def test_graphs_without_gradients_for_the_optimizer_stay_whole() -> None:
    net, x = Net(chain), torch.ones(2, WIDTH)
    teacher, _owner = copy.deepcopy(net), Owner(net)
    compiled(teacher)(x)
    assert graphs() == 1
    for mode in torch.no_grad, torch.inference_mode:
        with mode():
            compiled(net)(x)
        assert graphs() == 1
    net(x).sum().backward()
    compiled(torch.optim.SGD(net.parameters(), 0.1).step)()
    assert graphs() == 1


@pytest.mark.parametrize(
    "setting",
    [
        False,
        pytest.param("no_optimization", marks=pytest.mark.slow),
        pytest.param("python_reducer", marks=pytest.mark.slow),
    ],
)
def test_optimize_ddp_turns_it_off(setting: Any) -> None:
    net = Net(chain)
    _owner = Owner(net)
    with torch._dynamo.config.patch(optimize_ddp=setting):
        compiled(net)(torch.ones(2, WIDTH))
    assert graphs() == 1


def test_it_ends_with_the_optimizer() -> None:
    net = Net(chain)
    Owner(net)
    gc.collect()
    compiled(net)(torch.ones(2, WIDTH))
    assert graphs() == 1


@pytest.mark.parametrize("strict", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_export_gets_one_graph(strict: bool) -> None:
    net, x = Net(chain), torch.ones(2, WIDTH)
    _owner = Owner(net)
    assert torch.equal(torch.export.export(net, (x,), strict=strict).module()(x), net(x))


def test_a_graph_whose_parts_fail_is_compiled_whole() -> None:
    def backend(graph: torch.fx.GraphModule, inputs: list[torch.Tensor]) -> Any:
        inputs[0].tolist()[0][0].hex()  # Subgraphs get fake inputs.
        return graph

    net, x = Net(chain), torch.ones(2, WIDTH)
    _owner = Owner(net)
    with pytest.warns(UserWarning, match=r"DistributedOptimizer cannot split.*block\.compile\(\)"):
        assert torch.equal(compiled(net, backend)(x), net(x))
    compiled(net, backend)(x)  # A second warning would be an error.


def test_an_indivisible_graph_gets_a_warning() -> None:
    def forward(m: Any, x: torch.Tensor) -> torch.Tensor:
        with sdpa_kernel(SDPBackend.MATH):
            return chain(m, x)

    with pytest.warns(UserWarning, match="spans every bucket boundary.*compile each block"):
        assert compare(Net(forward)) == 1


def test_an_error_of_the_whole_graph_is_the_backend_s() -> None:
    net = Net(chain)
    _owner = Owner(net)
    with pytest.raises(torch._dynamo.exc.BackendCompilerFailed, match="ZeroDivisionError"):
        compiled(net, lambda graph, inputs: 1 / 0)(torch.ones(2, WIDTH))
