"""Language models that are split by module names, against the same models in one process."""

import copy
import logging
import os

import mock_gpus
import pytest
import simulator
import torch

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import OptionError, UnsupportedError

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
]
VOCABULARY = 24
NO_DROPOUT = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
OPTIONS = {
    "gpt2": NO_DROPOUT,
    "mixtral": {"output_router_logits": True, "router_aux_loss_coef": 1.0, "num_local_experts": 4},
    "gemma2": {"head_dim": 8, "sliding_window": 3},
    "opt": {"dropout": 0.0, "ffn_dim": 16, "word_embed_proj_dim": 8},
}


@pytest.fixture(autouse=True, scope="module")
def _world():
    hvd.init()
    yield
    if torch.distributed.is_initialized():  # Other tests make groups of their own.
        torch.distributed.destroy_process_group()


@pytest.fixture
def _stages():
    if hvd.size() == 1:
        pytest.skip("a single stage can compute everything")


@pytest.fixture(autouse=True)
def _no_fake_tensors(monkeypatch, request):
    if "traced" not in request.node.name:
        name = "hpc_dl.torch.pipelining.forward_pass.GuardedFakes"
        monkeypatch.setattr(name, lambda: pytest.fail("the model is traced"))


def language_model(kind, **options):
    transformers = pytest.importorskip("transformers")
    if kind == "mixtral" and (os.environ.get(simulator.DEVICE) == "sim" or mock_gpus.IS_ACTIVE):
        # Both lack CUDA's histc of integers.
        options["experts_implementation"] = "eager"
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    sizes |= {"num_key_value_heads": 2, "num_hidden_layers": 2 * hvd.size()}
    sizes |= {"vocab_size": VOCABULARY, "tie_word_embeddings": True, "initializer_range": 0.3}
    config = transformers.AutoConfig.for_model(kind, **sizes | OPTIONS.get(kind, {}) | options)
    torch.manual_seed(0)
    return transformers.AutoModelForCausalLM.from_config(config)


def batch(step, device="cpu"):
    """Return a padded batch whose length depends on the step; its first rows have no labels."""
    generator, rows, length = torch.Generator().manual_seed(step), 8 * hvd.size(), 5 + step
    ids = torch.randint(2, VOCABULARY, (rows, length), generator=generator)
    mask = (torch.arange(length) < torch.randint(2, 9, (rows, 1), generator=generator)).long()
    labels = ids.masked_fill(mask == 0, -100)
    labels[:4] = -100
    return {
        "input_ids": ids.to(device),
        "attention_mask": mask.to(device),
        "labels": labels.to(device),
    }


def part(x, mesh):
    return {key: value.chunk(mesh.data_size)[mesh.data_rank] for key, value in x.items()}


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def meshes():
    """Return the ranks as one pipeline, and as replicas of the shortest one."""
    return {"stages": hvd.size(), "replicas": 2 if hvd.size() % 4 == 0 else 1}


def assert_same_weights(stage, alone):
    if (state := stage.full_state_dict()) is not None:
        expected = {name: x.cpu() for name, x in alone.state_dict().items()}
        torch.testing.assert_close(state, expected, atol=2e-5, rtol=1e-4)


def train(stage, alone, optimizer, device="cpu", before_step=lambda step, model: None):
    """Take three steps with both, and return the losses of the last."""
    reference = sgd(alone)
    for step in range(3):
        before_step(step, alone)
        before_step(step, stage.module)
        x = batch(step, device)
        expected = alone(**x).loss
        expected.backward()
        loss = stage.step(part(x, stage.mesh))
        getattr(optimizer, "synchronize", lambda: None)()
        norm = torch.nn.utils.clip_grad_norm_(alone.parameters(), 0.5)
        torch.testing.assert_close(stage.clip_grad_norm_(0.5), norm, rtol=1e-4, atol=1e-5)
        with getattr(optimizer, "skip_synchronize", torch.no_grad)():
            optimizer.step()
        reference.step()
        optimizer.zero_grad()
        reference.zero_grad()
    assert_same_weights(stage, alone)
    return loss, expected.detach()


def both(model, schedule="1f1b", layout="stages", device="cpu"):
    mesh, model = hvd.mesh(pipeline=meshes()[layout]), model.to(device)
    alone, example = copy.deepcopy(model), part(batch(0, device), mesh)
    split = mesh.pipeline_size * (2 if schedule in ("interleaved", "zbv") else 1)
    microbatches = 2 * mesh.pipeline_size
    return hvd.pipeline(
        model, split, microbatches, schedule, example_inputs=example, mesh=mesh
    ), alone


def distributed(stage, **options):
    named = stage.named_parameters()
    return hvd.DistributedOptimizer(sgd(stage), named, process_set=stage.mesh.data, **options)


@pytest.mark.parametrize(
    ("kind", "schedule"),
    [
        *(
            (kind, "1f1b")
            for kind in ("llama", "qwen2", "gpt2", "mixtral", "gemma2", "opt", "bloom")
        ),
        *(("mixtral", schedule) for schedule in ("gpipe", "interleaved", "zero-bubble", "zbv")),
    ],
)
def test_tied_models_train_like_one_process(kind, schedule, device, caplog):
    stage, alone = both(language_model(kind), schedule, device=device)
    torch.testing.assert_close(*train(stage, alone, sgd(stage), device))
    x = batch(3, device)
    with torch.no_grad():
        expected = alone.eval()(**x)
    torch.testing.assert_close(stage.eval().evaluate(x), expected.loss)
    if (output := stage(x)) is not None:
        torch.testing.assert_close(output.logits, expected.logits, atol=1e-4, rtol=1e-4)
    assert "pipeline:" not in caplog.text


@pytest.mark.parametrize(
    ("kind", "shard"), [("mixtral", None), ("gpt2", "optimizer"), ("llama", "gradients")]
)
def test_replicas_are_weighted_by_their_labels(kind, shard, device):
    stage, alone = both(language_model(kind), layout="replicas", device=device)
    train(stage, alone, distributed(stage, shard=shard), device)


def test_a_replica_returns_its_own_loss_and_may_step_alone_with_a_loss_function():
    stage, alone = both(language_model("llama"), layout="replicas")
    x = part(batch(0), stage.mesh)
    torch.testing.assert_close(stage.step(x), alone(**x).loss.detach())
    if stage.mesh.data_rank == 0:  # as after the others have called join()
        torch.testing.assert_close(
            stage.step(x, None, lambda y, _: y.loss), alone(**x).loss.detach()
        )


def unfreeze(step, model):
    """Train the last block, then also the tied embeddings, then everything."""
    last = f"layers.{2 * hvd.size() - 1}."
    for name, p in model.named_parameters():
        p.requires_grad_(step == 2 or last in name or (step == 1 and "embed" in name))


@pytest.mark.parametrize("schedule", ["1f1b", "zero-bubble"])
def test_layers_and_tied_weights_can_be_unfrozen(schedule):
    stage, alone = both(language_model("llama"), schedule)
    train(stage, alone, sgd(stage), before_step=unfreeze)


@pytest.mark.parametrize("targets", [["q_proj", "v_proj"], ["q_proj", "lm_head"]], ids="+".join)
@pytest.mark.filterwarnings(
    "ignore:.*tie_word_embeddings", "ignore:.*gradient_checkpointing_enable"
)
def test_lora_with_activation_checkpointing(targets):
    peft, model = pytest.importorskip("peft"), language_model("llama")
    model.gradient_checkpointing_enable({"use_reentrant": False})
    config = peft.LoraConfig(task_type="CAUSAL_LM", target_modules=targets, init_lora_weights=False)
    stage, alone = both(peft.get_peft_model(model, config))
    torch.testing.assert_close(*train(stage, alone, sgd(stage)))


def test_the_counting_pass_draws_the_same_router_noise_and_keeps_autocast_intact():
    stage, _ = both(
        language_model("mixtral", router_jitter_noise=0.5, experts_implementation="eager")
    )
    seen = []
    for module in stage.module.modules():
        if type(module).__name__ == "MixtralSparseMoeBlock":
            module.register_forward_hook(lambda _, __, y: seen.append(y.detach().clone()))
    with torch.autocast("cpu", torch.bfloat16):
        stage.step(batch(0))
    torch.testing.assert_close(seen[: len(seen) // 2], seen[len(seen) // 2 :])
    assert all(p.grad is not None for p in stage.parameters())


@pytest.mark.parametrize(
    ("kind", "schedule"), [("mixtral", "1f1b"), ("gpt2", "gpipe"), ("llama", "interleaved")]
)
def test_stages_that_fsdp_shards(kind, schedule, device):
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    from hpc_dl.torch.backend.default_group import make_default_group
    from hpc_dl.torch.pipelining.by_name import split_model

    mesh = hvd.mesh(pipeline=2 if hvd.size() % 2 == 0 else 1)
    model = language_model(kind, use_cache=False).to(device)
    alone, split = copy.deepcopy(model), split_model(model, mesh, schedule, device=device)
    make_default_group(device.type)
    ranks = sorted({tuple(ranks) for ranks in hvd.allgather_object(mesh.data.ranks)})
    shards = DeviceMesh(device.type, ranks, mesh_dim_names=("stage", "shard"))["shard"]
    for module in (*map(model.get_submodule, split.blocks), model):
        fully_shard(module, mesh=shards)
    stage = split.pipeline(4, device)
    before_step = unfreeze if kind == "llama" else lambda step, model: None
    torch.testing.assert_close(*train(stage, alone, sgd(stage), device, before_step))
    x = batch(3, device)
    torch.testing.assert_close(stage.evaluate(part(x, mesh)), alone(**x).loss.detach())


def test_a_checkpoint_holds_tied_weights_once_and_fits_one_process(tmp_path):
    folder = hvd.broadcast_object(str(tmp_path))
    stage, alone = both(language_model("gpt2"))
    optimizer = sgd(stage)
    train(stage, alone, optimizer)
    with Checkpointer(folder).track(model=stage, optimizer=optimizer) as checkpoint:
        checkpoint.save(3)
    for model in (language_model("gpt2"), both(language_model("gpt2"))[0]):
        with Checkpointer(folder).track(model=model, optimizer=sgd(model)) as checkpoint:
            assert checkpoint.restore() == 3
        loss = model.evaluate(batch(0)) if hasattr(model, "step") else model(**batch(0)).loss
        torch.testing.assert_close(loss.detach(), alone(**batch(0)).loss.detach())


@pytest.mark.usefixtures("_stages")
def test_scripts_and_hooks_see_no_values_of_other_stages(caplog):
    stage, _ = both(language_model("gpt2"))
    seen = []
    for module in stage.module.modules():
        module.register_forward_hook(lambda _, x, y: seen.extend((*x, y)))
    with caplog.at_level(logging.WARNING, "hpc_dl"):
        stage.step(batch(0))
    assert all(type(x) is torch.Tensor and x.isfinite().all() for x in seen if torch.is_tensor(x))
    computes_the_loss = hvd.rank() == hvd.size() - 1
    assert ("a forward hook runs only in the stage" in caplog.text) == computes_the_loss
    absent = stage.module.transformer.h[-1 if hvd.rank() == 0 else 0].ln_1.weight
    torch.nn.init.ones_(absent.data[:4])
    for read in (absent.sum, absent.tolist, absent.numpy, lambda: torch.ones(16) + absent):
        with pytest.raises(OptionError, match="on another rank"):
            read()


def share_state(model):
    """Let the last block add what the first has stored, as models that share keys and values do."""
    first, last = model.model.layers[0].mlp, model.model.layers[-1].mlp
    first.state = last.state = {}

    class Storing(type(first)):
        def forward(self, x):
            self.state["x"] = x
            return super().forward(x)

    class Adding(type(last)):
        def forward(self, x):
            return super().forward(x) + self.state["x"]

    first.__class__, last.__class__ = Storing, Adding
    return model


@pytest.mark.usefixtures("_stages")
@pytest.mark.parametrize(
    ("make", "split", "reason"),
    [
        (
            lambda: share_state(language_model("llama")),
            ["model.layers.1"],
            "'model.layers.0' passes on",
        ),
        (lambda: language_model("opt", layerdrop=0.1), None, "skips layers at random"),
        (
            lambda: share_state(language_model("llama")),
            None,
            "blocks can be divided into 1 at most",
        ),
        (lambda: language_model("llama"), 99, "can be divided into .* at most"),
        (lambda: language_model("llama"), ["lm_head"], "nothing to train"),
        (lambda: language_model("llama"), "model.layers.1", "is a string; pass a list"),
    ],
)
def test_a_model_that_cannot_be_split_is_refused_without_weights(make, split, reason):
    from hpc_dl.torch.pipelining.by_name import split_model

    with torch.device("meta"):
        model = make()
    count = len(list(model.parameters()))
    with pytest.raises((OptionError, UnsupportedError), match=reason):
        split_model(model, hvd.mesh(pipeline=hvd.size()), split=split)
    assert len(list(model.parameters())) == count


@pytest.mark.usefixtures("_stages")
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf")
def test_an_unknown_load_balancing_loss_is_refused_also_if_traced(monkeypatch):
    model = language_model("mixtral")

    def other(gate_logits, num_experts, top_k, attention_mask):
        return torch.cat(gate_logits).logsumexp(-1).mean().square()

    monkeypatch.setattr(f"{type(model).__module__}.load_balancing_loss_func", other)
    with pytest.raises(UnsupportedError, match="not that of the Switch Transformer"):
        both(model)
