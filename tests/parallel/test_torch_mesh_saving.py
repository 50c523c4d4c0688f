"""``save_pretrained`` and ``frozen_base=True`` of a model on a mesh, against one process."""

# The fixtures are imported.
# ruff: noqa: F811

import os

import pytest
import torch
from test_torch_mesh_models import folder, meshes, saved, tiny  # noqa: F401
from tiny_language_models import save_custom_model, save_tokenizer

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.errors import OptionError, UnsupportedError

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore::UserWarning:peft"),
]
TOKENS = torch.arange(12).reshape(2, 6)


def lora(**options):
    peft = pytest.importorskip("peft")

    def adapt(model):
        torch.manual_seed(1)
        return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM", **options))

    return adapt


def train(tiny, model, steps=range(2), optimizer=None):
    optimizer = optimizer or tiny.adam(model)
    for step in steps:
        loss = model.step(tiny.batch(step, model.mesh.data_rank, model.mesh.data_size))
        model.clip_grad_norm_(1.0)
        optimizer.step()
        optimizer.zero_grad()
    return loss.item()


def assert_holds(tiny, path, alone, **options):
    found, report = tiny.transformers.AutoModelForCausalLM.from_pretrained(
        path, output_loading_info=True, **options
    )
    assert not any(report.values()), report
    with torch.no_grad():
        torch.testing.assert_close(found(TOKENS).logits, alone(TOKENS).logits, rtol=0, atol=1e-4)


@pytest.mark.parametrize("kind", ["gpt2", "mixtral"])
def test_a_saved_model_has_its_tokenizer_and_the_trained_outputs(kind, tiny, folder, device):
    alone = tiny.tiny_model(kind)
    if hvd.rank() == 0:
        save_tokenizer(folder / "model")
    source = saved(alone, folder)
    tiny.train_alone(alone, 2)
    options = {"experts_implementation": "eager"} if kind == "mixtral" else {}
    for number, mesh in enumerate(meshes()):
        model, out = hvd.parallelize(source, mesh, device=device, **options), folder / str(number)
        train(tiny, model)
        model.save_pretrained(out, max_shard_size="30KB")
        assert_holds(tiny, out, alone)
        found, wanted = ({x for x in os.listdir(f) if "-of-" not in x} for f in (out, source))
        assert found == wanted


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("llama", {"target_modules": ["q_proj", "lm_head"]}),
        ("llama", {"modules_to_save": ["embed_tokens", "lm_head"], "ensure_weight_tying": True}),
        ("gpt2", {"target_modules": "all-linear", "bias": "all", "fan_in_fan_out": True}),
        ("mixtral", {"target_modules": "all-linear"}),
    ],
)
def test_an_adapter_of_a_frozen_base_is_saved_alone_or_merged(kind, options, tiny, folder, device):
    alone, adapt = tiny.tiny_model(kind, tie_word_embeddings=True), lora(**options)
    source = saved(alone, folder)
    tiny.train_alone(alone := adapt(alone), 2)
    given = {"experts_implementation": "eager"} if kind == "mixtral" else {}
    for mesh in (mesh for mesh in meshes() if kind != "mixtral" or mesh.tensor_size == 1):
        model = hvd.parallelize(source, mesh, adapt=adapt, frozen_base=True, device=device, **given)
        train(tiny, model)
        out = folder / str(mesh.layout)
        for merge in (False, True):  # The merged model replaces the adapter.
            model.save_pretrained(out, merge=merge)
            assert (out / "adapter_config.json").exists() != merge
            assert_holds(tiny, out, alone)


def test_a_frozen_base_is_not_saved_and_must_be_the_same_on_resume(tiny, folder, device):
    alone = tiny.tiny_model("llama", tie_word_embeddings=True)
    source, mesh = saved(alone, folder), meshes()[-1]
    alone.model.layers[1].mlp.up_proj.weight.data[-1, -1] += 0.1
    other = saved(alone, folder / "other")

    def run(name, base, mesh, frozen_base=True):
        options = {"dtype": torch.bfloat16, "frozen_base": frozen_base, "device": device}
        model = hvd.parallelize(base, mesh, adapt=lora(), **options)
        for p in model.parameters():
            assert (p.dtype == torch.bfloat16) == (frozen_base and not p.requires_grad)
        optimizer = tiny.adam(model)
        with Checkpointer(folder / name).track(model=model, optimizer=optimizer) as checkpoint:
            if checkpoint.restore() is None:
                train(tiny, model, range(1), optimizer)
                checkpoint.save(1)
        return train(tiny, model, range(1, 3), optimizer)

    loss = run("whole", source, mesh, frozen_base=False)
    assert run("trained", source, mesh) == loss
    assert run("whole", source, mesh) == loss
    assert run("trained", source, meshes()[0]) == pytest.approx(loss, rel=1e-2)
    for name in ("trained", "whole"):
        with pytest.raises(CheckpointError, match="trained on other frozen weights"):
            run(name, other, mesh)
    with pytest.raises(CheckpointError, match="pass --lora, or frozen_base=True"):
        run("trained", source, mesh, frozen_base=False)


def test_custom_code_and_a_given_tokenizer_are_saved(tiny, folder, tmp_path, monkeypatch):
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "m"))
    monkeypatch.syspath_prepend(tmp_path / "m")
    if hvd.rank() == 0:
        save_custom_model(folder / "base")
        save_tokenizer(folder / "base")
    hvd.barrier()
    auto, trust = tiny.transformers, {"trust_remote_code": True}
    tokenizer = auto.AutoTokenizer.from_pretrained(folder / "base", **trust)
    tokenizer.add_tokens(["<new>"])
    model = hvd.parallelize(folder / "base", **trust)
    model.save_pretrained(folder / "out", tokenizer=tokenizer)
    alone = auto.AutoModelForCausalLM.from_pretrained(folder / "base", **trust)
    assert_holds(tiny, folder / "out", alone, **trust)
    assert "<new>" in auto.AutoTokenizer.from_pretrained(folder / "out", **trust).get_vocab()


def test_what_cannot_be_saved_is_refused_on_all_ranks(tiny, folder):
    source, mesh = saved(tiny.tiny_model("llama", tie_word_embeddings=True), folder), meshes()[0]
    with pytest.raises(OptionError, match="frozen_base=True needs files"):
        hvd.parallelize(tiny.tiny_config("llama"), mesh, frozen_base=True)
    tied = lora(target_modules=["embed_tokens", "lm_head"], ensure_weight_tying=True)
    with pytest.raises(OptionError, match="ensure_weight_tying=False"):
        hvd.parallelize(source, mesh, adapt=tied)
    with pytest.raises(UnsupportedError, match="hpc-dl checkpoint export"):
        hvd.parallelize(torch.nn.Linear(4, 4)).save_pretrained(folder / "out")
    model = hvd.parallelize(source, mesh, adapt=lora(), frozen_base=True)
    with pytest.raises(CheckpointError, match="holds the frozen base model"):
        model.save_pretrained(source, merge=True)
    for name, p in model.named_parameters():
        if name.endswith("model.norm.weight"):
            p.requires_grad_()
    with pytest.raises(CheckpointError, match="was unfrozen, but checkpoints leave it out"):
        model.save_pretrained(folder / "out")
