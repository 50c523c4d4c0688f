"""Which layouts of a model fit a memory, and what ``hpc-dl plan --memory`` says of them."""

import json
from typing import Any

import pytest
import torch
from click.testing import CliRunner, Result
from torch.nn import functional

from hpc_dl.cli import main
from hpc_dl.planning.layout import (
    BUCKET_BYTES,
    BUCKETS,
    ParallelLayout,
    Scenario,
    layouts,
    memory_use,
    predict_step,
)
from hpc_dl.planning.scenario import PRECISIONS, VOCABULARY, Cluster, ModelSize
from hpc_dl.sync.auto.cost import Network, Prediction, StepLoad, network_of_link

pytestmark = pytest.mark.system


#: 1 GB of weights in 10 layers, with Adam, and 1 GB of activations.
MODEL = ModelSize(250e6, 10, PRECISIONS["float32"], 2, 1e9)
CLUSTER = Cluster(16, 4, 1e9, 0.0, 1e10)
COMPUTE = 3.0


def plan(*options: str) -> Result:
    return CliRunner().invoke(main, ["plan", "--params", "7B", *options])


def rows(*options: str) -> dict[str, dict[str, Any]]:
    done = plan("--json", *options)
    assert done.exit_code == 0, done.output
    return {row["layout"]: row for row in json.loads(done.stdout)}


# --- memory -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("layout", "expected"),
    [
        (ParallelLayout(), (1, 1, 2, 0.1, 1)),
        (ParallelLayout(shard="optimizer"), (1, 1 / 16, 2 / 16, 0.1, 1)),
        (ParallelLayout(shard="gradients"), (1, 1 / 16, 2 / 16, 0.1, 1)),
        (ParallelLayout(shard="node"), (1 / 4, 1 / 4, 2 / 4, 0.3, 1)),
        (ParallelLayout(2, "", 8), (1 / 2, 1 / 2, 1, 0.1, 1 / 4)),
        (ParallelLayout(2, "optimizer", 8), (1 / 2, 1 / 2, 1 / 8, 0.1, 1 / 4)),
        (ParallelLayout(2, "gradients", 2), (1 / 2, 1 / 16, 1 / 8, 0.1, 1)),
    ],
    ids=lambda it: it.name if isinstance(it, ParallelLayout) else "",
)
def test_bytes_of_a_rank(layout: ParallelLayout, expected: tuple[float, ...]) -> None:
    found = memory_use(MODEL, layout, CLUSTER)
    assert found == pytest.approx([1e9 * part for part in expected], abs=BUCKETS * BUCKET_BYTES)


def test_gradients_that_are_added_up_or_compressed_are_kept_whole() -> None:
    """With ``shard="gradients"`` they are reduced in each pass instead."""
    several, sparse = MODEL._replace(passes=4), MODEL._replace(compression=4)
    optimizer, gradients = ParallelLayout(shard="optimizer"), ParallelLayout(shard="gradients")
    assert memory_use(several, optimizer, CLUSTER).gradients == 1e9
    assert memory_use(several, gradients, CLUSTER).gradients == 1e9 / 16
    assert predicted(gradients, several).sent > 2 * predicted(optimizer, several).sent
    assert memory_use(sparse, optimizer, CLUSTER).gradients == 1e9
    assert memory_use(sparse, optimizer, CLUSTER).buffers == pytest.approx(1.1e9)
    assert gradients not in layouts(sparse, CLUSTER, None)


@pytest.mark.parametrize("precision", PRECISIONS)
def test_a_gpt_keeps_what_is_planned(precision: str) -> None:
    """By the tensors that autograd saves; the logits are counted apart."""
    width, layers, batch, context = 64, 3, 2, 128
    dtype = torch.bfloat16 if precision == "bfloat16" else torch.float32
    blocks = torch.nn.Sequential(*[Block(width) for _ in range(layers)]).to(dtype)
    weights = {p.data_ptr() for p in blocks.parameters()}
    saved: dict[int, torch.Tensor] = {}

    def pack(x: torch.Tensor) -> torch.Tensor:
        saved[x.untyped_storage().data_ptr()] = x
        return x

    with (
        torch.autograd.graph.saved_tensors_hooks(pack, lambda x: x),
        torch.autocast("cpu", torch.bfloat16, enabled=precision == "mixed"),
    ):
        blocks(torch.ones(batch, context, width, dtype=dtype))
    kept = sum(x.untyped_storage().nbytes() for at, x in saved.items() if at not in weights)
    form = PRECISIONS[precision]
    model = ModelSize(12 * layers * width**2, layers, form, 0).with_tokens(batch, context)
    logits = batch * context * VOCABULARY * 8
    copies = form.copy * model.params
    assert kept - copies == pytest.approx(model.activations - logits, rel=0.05)


class Block(torch.nn.Module):
    """A layer of a GPT."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norms = torch.nn.ModuleList([torch.nn.LayerNorm(width) for _ in range(2)])
        self.attend, self.out = torch.nn.Linear(width, 3 * width), torch.nn.Linear(width, width)
        self.up, self.down = torch.nn.Linear(width, 4 * width), torch.nn.Linear(4 * width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        shape = (*x.shape[:2], 2, -1)
        parts = [
            part.view(shape).transpose(1, 2) for part in self.attend(self.norms[0](x)).chunk(3, -1)
        ]
        mixed = functional.scaled_dot_product_attention(*parts, is_causal=True)
        x = x + self.out(mixed.transpose(1, 2).reshape(x.shape))
        return x + self.down(functional.gelu(self.up(self.norms[1](x))))


def test_micro_batches_divide_the_samples_of_a_pipeline() -> None:
    for batch in (1, 3, 6, 7, 12):
        for layout in layouts(MODEL._replace(batch=batch), CLUSTER, None):
            assert batch * layout.stages % layout.microbatches == 0
            assert layout.stages == 1 or layout.microbatches >= min(4, batch) * layout.stages
    given = layouts(MODEL._replace(batch=1), CLUSTER, 8)
    assert {layout.stages for layout in given} == {1, 8}


# --- time ---------------------------------------------------------------------------


def predicted(layout: ParallelLayout, model: ModelSize = MODEL, **changes: float) -> Prediction:
    """Predict a step in which gradients take what the network does, and nothing hides it."""

    def reduction(nbytes: float, network: Network, load: StepLoad) -> Prediction:
        seconds = network.allreduce.seconds(nbytes)
        sent = 2 * (network.size - 1) / network.size * nbytes
        return Prediction("none", sent, seconds, 0.0, load.compute + seconds)

    cluster = CLUSTER._replace(**changes)
    return predict_step(Scenario(model, cluster, StepLoad(COMPUTE, 2.0)), layout, reduction)


def test_a_sharded_optimizer_sends_no_more_and_hides_half_behind_forward() -> None:
    whole, shared = predicted(ParallelLayout()), predicted(ParallelLayout(shard="optimizer"))
    assert shared.sent == pytest.approx(whole.sent)
    assert shared.network == pytest.approx(whole.network)
    assert whole.step - shared.step == pytest.approx(min(1.0, whole.network / 2))


def test_fsdp_sends_between_nodes_what_the_whole_model_does() -> None:
    """Each of 4 ranks a quarter, over a link that they share."""
    slow = {"node_bandwidth": 1e15}
    assert predicted(ParallelLayout(shard="node"), **slow).network == pytest.approx(
        predicted(ParallelLayout(), **slow).network
    )


@pytest.mark.parametrize(("stages", "microbatches"), [(2, 8), (4, 4), (16, 64)])
def test_a_pipeline_is_idle_while_it_fills_and_empties(stages: int, microbatches: int) -> None:
    layout = ParallelLayout(stages, "", microbatches)
    slots = microbatches + stages - 1
    assert layout.idle == pytest.approx((stages - 1) / slots)
    fast = {"bandwidth": 1e18, "node_bandwidth": 1e18}
    assert predicted(layout, **fast).step == pytest.approx(COMPUTE * slots / microbatches)


def test_stages_are_in_one_node_as_far_as_they_fit() -> None:
    """So a node sends all stages once, whatever their number: the whole model."""
    whole = CLUSTER._replace(node_bandwidth=1e15).network().allreduce.seconds(1e9)
    for stages in (2, 4):
        part = CLUSTER._replace(node_bandwidth=1e15).network(stages).allreduce.seconds(1e9 / stages)
        assert part == pytest.approx(whole)
    assert CLUSTER.network(8).size == 2


def test_ranks_of_a_node_share_its_link() -> None:
    alone, shared = network_of_link(4, 1e9, 1e-5), network_of_link(16, 1e9, 1e-5, 4, 1e15)
    assert shared.allreduce == pytest.approx(alone.allreduce)  # a node sends its sum once
    assert shared.alltoall.rate == pytest.approx(4 * 12 / 15 / 1e9)
    assert shared.allgather.rate == pytest.approx(12 / 1e9)
    inside = network_of_link(4, 1.0, 1.0, 4, 1e9)
    assert inside.allreduce == pytest.approx((0.0, 2 * 3 / 4 / 1e9))


# --- the command --------------------------------------------------------------------


def test_the_fastest_that_fits_is_marked() -> None:
    found = rows("--memory", "80GB", "--ranks", "8")
    fitting = {name: row for name, row in found.items() if row["memory"] <= 80e9}
    assert {name for name, row in found.items() if row["fits"]} == fitting.keys()
    assert "whole model" in found.keys() - fitting.keys()
    (chosen,) = (row for row in found.values() if row["best"])
    assert chosen["fits"]
    assert chosen["step"] <= 1.031 * min(row["step"] for row in fitting.values())


def test_without_a_number_of_ranks_it_takes_the_fewest() -> None:
    assert {row["ranks"] for row in rows("--memory", "30GB").values()} == {4}
    less = rows("--memory", "30GB", "--ranks", "3").values()
    assert not any(row["fits"] for row in less if row["ranks"] == 3)
    in_nodes = rows("--memory", "30GB", "--ranks-per-node", "3").values()
    assert {row["ranks"] for row in in_nodes} == {6}


@pytest.mark.slow
def test_where_nothing_fits_it_says_how_many_ranks_do() -> None:
    said = plan("--memory", "20GB", "--ranks", "4").stdout
    assert "Nothing fits 20 GB on 4 ranks: pipeline=4, microbatches=16 needs 8.85 GB more" in said
    assert "6 ranks are enough, with pipeline=6, microbatches=24." in said
    (enough,) = (row for row in rows("--memory", "20GB", "--ranks", "4").values() if row["best"])
    assert (enough["ranks"], enough["fits"]) == (6, True)
    said = plan("--memory", "20GB", "--ranks", "4", "--activations", "90GB").stdout
    assert "ranks are enough, with" in said
    assert "--activation-checkpointing" in said
    said = plan("--memory", "20GB", "--ranks", "4", "--activations", "9000GB").stdout
    assert "More ranks do not help: 2250.00 GB of it are activations." in said


def test_it_says_what_it_assumes() -> None:
    said = plan("--memory", "80GB").stdout
    assert "Assumed: --compute 300ms and --bandwidth 100Gbit.\nWithout activations" in said
    given = ["--compute", "1s", "--bandwidth", "1Gbit", "--batch", "1", "--context", "1024"]
    said = plan("--memory", "80GB", *given).stdout
    assert "Assumed" not in said
    assert "Without" not in said


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--memory", "80"], "'80' is not a valid size; use a value such as 80GB or 64GiB"),
        (["--memory", "80GB", "--batch", "4"], "--batch and --context must be given together"),
        (["--layers", "2", "--ranks", "4"], "add --memory, as in --memory 80GB"),
        (["--memory", "80GB", *["--compression", "fp16"] * 2], "with one --compression"),
        (["--memory", "80GB", "--ranks", "6", "--ranks-per-node", "4"], "is not a multiple of"),
        (["--ranks", "6"], "Missing option '--bandwidth'."),
        (["--bandwidth", "1Gbit"], "Missing option '--ranks'."),
    ],
)
def test_bad_options_are_one_message(options: list[str], said: str) -> None:
    done = plan(*options)
    assert done.exit_code == 2
    assert said in " ".join(done.stderr.split())
    assert done.stdout == ""
