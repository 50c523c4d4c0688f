"""Transformers' models train on every layout as in one process, and resume under another.

``make bench-mesh`` runs the first test on 4 and 8 ranks, on CPUs and on the simulated accelerator.
"""

import json

import mock_gpus
import optimizer_guard
import pytest
import torch
import torch.distributed as dist

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.compress import only
from hpc_dl.errors import OptionError

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(4),
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, suite="slow"),
    pytest.mark.ranks(1, 2, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
    pytest.mark.timeout(900),
]

#: Pipeline, tensor and shard, by world size. Each resumes the checkpoint of the one before it.
LAYOUTS = {
    1: [(1, 1, 1)],
    2: [(2, 1, 1), (1, 2, 1), (1, 1, 2)],
    4: [(2, 2, 1), (2, 1, 2), (1, 2, 2)],
    8: [(2, 2, 2), (1, 2, 2)],
}
MODELS = {"llama": {}, "qwen2": {}, "gpt2": {}, "mixtral": {"output_router_logits": True}}
_LATENT = {"q_lora_rank": 8, "kv_lora_rank": 8, "qk_rope_head_dim": 8, "qk_nope_head_dim": 8}
#: Further architectures: the entries that make them tiny, and what they do not support.
OTHERS = {
    **{kind: ({}, "") for kind in ("gemma2", "gemma3_text", "phi", "phi3", "qwen3", "mistral")},
    **{kind: ({}, "") for kind in ("gpt_neox", "qwen2_moe", "qwen3_moe", "olmo2", "olmoe")},
    **{kind: ({}, "") for kind in ("cohere", "starcoder2", "granite")},
    **{kind: ({}, "tensor") for kind in ("falcon", "bloom", "gpt_oss", "gpt_bigcode", "stablelm")},
    "gptj": ({"rotary_dim": 4}, ""),
    "opt": ({"ffn_dim": 48, "word_embed_proj_dim": 32}, "tensor"),
    "mamba": ({"state_size": 4}, "tensor"),
    "deepseek_v3": (
        {**_LATENT, "v_head_dim": 8, "num_key_value_heads": 4, "first_k_dense_replace": 1}
        | {"n_group": 1, "topk_group": 1},
        "",
    ),
}


@pytest.fixture(autouse=True, scope="module")
def tiny():
    pytest.importorskip("transformers")
    import language_models

    hvd.init()
    if hvd.size() not in LAYOUTS:
        pytest.skip("the tiny models have two layers and two key-value heads")
    yield language_models
    optimizer_guard.remove()
    _meshes.clear()
    if dist.is_initialized():  # Other tests make groups of their own.
        dist.destroy_process_group()


@pytest.fixture
def folder(tmp_path):
    return hvd.broadcast_object(tmp_path)


def saved(model, folder):
    if hvd.rank() == 0:
        model.save_pretrained(folder / "model", max_shard_size="30KB")  # several files
    hvd.barrier()
    return folder / "model"


_meshes = {}


def mesh_of(pipeline=1, tensor=1, shard=1):
    """Return this file's one mesh of a layout.

    Each new mesh creates process groups, whose threads would add up to hundreds per rank.
    Destroying the groups after each test is not enough, since some of Gloo's threads outlive that.
    """
    layout = pipeline, tensor, shard
    if layout not in _meshes:
        _meshes[layout] = hvd.mesh(*layout)
    return _meshes[layout]


def meshes():
    return [mesh_of(*layout) for layout in LAYOUTS[hvd.size()]]


@pytest.mark.parametrize("kind", MODELS)
def test_three_steps_equal_one_process_and_resume_under_another_layout(kind, tiny, folder, device):
    alone = tiny.tiny_model(kind, **MODELS[kind])
    source, reference = saved(alone, folder), tiny.train_alone(alone, 4)
    models, errors = [], []
    for number, mesh in enumerate(meshes()):
        options = {"microbatches": 2, "activation_checkpointing": number % 2 == 0}
        if kind == "mixtral" and (device.type == "sim" or mock_gpus.IS_ACTIVE):
            # Both lack CUDA's histc of integers.
            options["experts_implementation"] = "eager"
        models.append(model := hvd.parallelize(source, mesh, device=device, **options))
        optimizer = tiny.adam(model)
        errors.append(tiny.train(model, optimizer, range(3), reference))
        with Checkpointer(folder / str(number)).track(
            model=model, optimizer=optimizer
        ) as checkpoint:
            checkpoint.save(3)
    for number, model in enumerate(models):
        with torch.no_grad():
            for p in model.parameters():
                p.zero_()
        optimizer, other = tiny.adam(model), folder / str((number - 1) % len(models))
        with Checkpointer(other).track(model=model, optimizer=optimizer) as checkpoint:
            assert checkpoint.restore() == 3
        errors.append(tiny.train(model, optimizer, range(3, 4), reference))
    largest = max(hvd.allgather_object(max(errors)))
    if hvd.rank() == 0:
        print(f"{kind} on {hvd.size()} ranks ({device.type}): largest weight error {largest:.1e}")


@pytest.mark.parametrize("scheme", ["none", "topk:ratio=1.0"])
@pytest.mark.parametrize("split", ["pipeline", "tensor", "shard"])
def test_replicas_of_a_split_model_train_like_one_process(split, scheme, tiny, folder, device):
    """Top-k takes the path of compressed gradients, and is exact if it keeps every entry."""
    if hvd.size() < 4:
        pytest.skip("needs two replicas of two ranks")
    alone = tiny.tiny_model("gpt2")
    source, reference = saved(alone, folder), tiny.train_alone(alone, 3, 16)
    compression = scheme if scheme == "none" else only("*", scheme, min_bytes=0)
    options = {"microbatches": 2, "compression": compression, "device": device}
    model = hvd.parallelize(source, mesh_of(**{split: 2}), **options)
    tiny.train(model, tiny.adam(model), range(3), reference, 16)
    assert scheme == "none" or model.compression.traffic().steps == 3


def test_pipelines_as_workers_equal_whole_models_and_resume(tiny, folder):
    if hvd.size() != 4:
        pytest.skip("needs two replicas of two ranks")
    mesh, strategy = mesh_of(pipeline=2), "diloco:every=2"
    whole = tiny.tiny_model("gpt2")
    source = saved(whole, folder)
    reference = hvd.DistributedOptimizer(tiny.adam(whole), strategy=strategy, process_set=mesh.data)
    for steps in (range(3), range(3, 5)):  # The second model resumes in the middle of a round.
        model = hvd.parallelize(source, mesh, strategy=strategy)
        optimizer = hvd.DistributedOptimizer(tiny.adam(model))
        with Checkpointer(folder / "run").track(model=model, optimizer=optimizer) as checkpoint:
            assert (checkpoint.restore() or 0) == steps.start
            for step in steps:
                batch = tiny.batch(step, mesh.data_rank, mesh.data_size)
                loss = whole(**batch, use_cache=False).loss
                loss.backward()
                torch.testing.assert_close(model.step(batch), loss.detach())
                for each in (optimizer, reference):
                    each.step()
                    each.zero_grad()
            checkpoint.save(steps.stop)
        with pytest.raises(OptionError, match=r"call optimizer.finish\(\) first"):
            model.save_pretrained(folder / "trained")
        optimizer.finish()
    reference.finish()
    own, expected = tiny.weights_of(model), whole.state_dict()
    torch.testing.assert_close(own, {name: expected[name] for name in own}, rtol=1e-4, atol=2e-5)
    model.save_pretrained(folder / "trained")


def test_an_interleaved_schedule_trains_like_one_process(tiny, folder, device):
    alone = tiny.tiny_model("qwen2", num_hidden_layers=4, tie_word_embeddings=True)
    source, reference = saved(alone, folder), tiny.train_alone(alone, 3)
    for mesh in (mesh for mesh in meshes() if mesh.pipeline_size > 1):
        options = {"microbatches": 2, "schedule": "interleaved", "device": device}
        model = hvd.parallelize(source, mesh, **options)
        tiny.train(model, tiny.adam(model), range(3), reference)


@pytest.mark.parametrize("checkpointing", [False, True])
def test_a_rank_whose_experts_get_no_tokens_runs_the_same_collectives(
    checkpointing, tiny, folder, device
):
    alone = tiny.tiny_model("mixtral", num_experts_per_tok=1)
    for layer in alone.model.layers:
        torch.nn.init.zeros_(layer.mlp.gate.weight)  # All tokens choose the same expert.
    source, reference = saved(alone, folder), tiny.train_alone(alone, 1)
    for mesh in (mesh for mesh in meshes() if mesh.tensor_size > 1):
        options = {"activation_checkpointing": checkpointing, "experts_implementation": "eager"}
        model = hvd.parallelize(source, mesh, microbatches=2, device=device, **options)
        tiny.train(model, tiny.adam(model), range(1), reference)


def test_an_overflow_on_one_rank_skips_the_step_on_all(tiny, folder):
    alone = tiny.tiny_model("llama")
    source, reference = saved(alone, folder), tiny.train_alone(alone, 1)
    for mesh in meshes():
        model = hvd.parallelize(source, mesh, microbatches=2, device="cpu")
        optimizer, scaler = tiny.adam(model), torch.amp.GradScaler("cpu", init_scale=1024.0)
        for overflows in (True, False):
            model.step(tiny.batch(0, mesh.data_rank, mesh.data_size), scaler)
            if overflows and hvd.rank() == hvd.size() - 1:
                gradient = next(model.parameters()).grad
                getattr(gradient, "to_local", gradient.detach)().fill_(float("inf"))
            scaler.unscale_(optimizer)
            model.clip_grad_norm_(1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        assert scaler.get_scale() == 512.0
        own, whole = tiny.weights_of(model), reference.weights[0]
        torch.testing.assert_close(own, {name: whole[name] for name in own}, rtol=1e-4, atol=2e-5)


@pytest.mark.filterwarnings("ignore:FSDP2-wrapped module")  # Logits with a bias are a view.
@pytest.mark.parametrize("kind", OTHERS)
def test_other_architectures_are_right_or_refused(kind, tiny, folder):
    entries, unsupported = OTHERS[kind]
    if kind not in tiny.transformers.CONFIG_MAPPING:
        pytest.skip("needs a newer Transformers")
    alone = tiny.tiny_model(kind, **entries)
    source, reference = saved(alone, folder), tiny.train_alone(alone, 2)
    for mesh in meshes():
        if any(getattr(mesh.layout, name) > 1 for name in unsupported.split()):
            with pytest.raises(OptionError, match=r"the model .* The nearest layout that works"):
                hvd.parallelize(source, mesh)
            continue
        model = hvd.parallelize(source, mesh, microbatches=2, activation_checkpointing=True)
        tiny.train(model, tiny.adam(model), range(2), reference)


@pytest.mark.parametrize(("kind", "copies"), [("llama", ["lm_head"]), ("gpt2", None)])
def test_lora_trains_like_one_process(kind, copies, tiny, folder, device):
    peft = pytest.importorskip("peft")

    def adapt(model):
        options = {"fan_in_fan_out": kind == "gpt2", "modules_to_save": copies}
        config = peft.LoraConfig(r=2, target_modules="all-linear", **options)
        torch.manual_seed(1)
        return peft.get_peft_model(model, config)

    alone = tiny.tiny_model(kind)
    source = saved(alone, folder)
    reference = tiny.train_alone(adapt(alone), 3)
    for mesh in meshes():
        options = {"microbatches": 2, "activation_checkpointing": True, "device": device}
        model = hvd.parallelize(source, mesh, adapt=adapt, **options)
        tiny.train(model, tiny.adam(model, fused=device.type != "sim"), range(3), reference)


@pytest.mark.parametrize("kind", ["llama", "gpt2", "mixtral"])
def test_a_config_gives_the_same_random_weights_under_every_layout(kind, tiny, device):
    config, found = tiny.tiny_config(kind), []
    for mesh in meshes():
        torch.manual_seed(hvd.rank())
        own = tiny.weights_of(hvd.parallelize(config, mesh, device=device))
        found.append({name: x for each in hvd.allgather_object(own) for name, x in each.items()})
        torch.testing.assert_close(found[-1], found[0], rtol=0, atol=0)
    for name, x in tiny.transformers.AutoModelForCausalLM.from_config(config).state_dict().items():
        own = found[0][name]
        assert own.std().item() == pytest.approx(x.std().item(), rel=0.25), name
        assert own.mean().item() == pytest.approx(x.mean().item(), abs=0.05), name
        assert torch.equal(own == 0, x == 0), name  # such as the row of the padding token


def test_bfloat16_weights_without_the_prefix_are_read_in_chunks(tiny, folder, monkeypatch):
    monkeypatch.setattr("hpc_dl.checkpoint.export.source._CHUNK", 50)
    alone = tiny.tiny_model("gpt2").to(torch.bfloat16)
    source = saved(alone.transformer, folder)
    for mesh in meshes():
        own, whole = tiny.weights_of(hvd.parallelize(source, mesh)), alone.state_dict()
        torch.testing.assert_close(own, {name: whole[name].float() for name in own}, rtol=0, atol=0)


def test_a_label_count_is_not_rounded_to_the_dtype_of_the_weights(tiny):
    model = hvd.parallelize(tiny.tiny_config("llama"), dtype=torch.float16, microbatches=2)
    ids = torch.arange(2, 10).view(2, 4)
    batch = {"input_ids": ids, "labels": ids}
    loss = model.evaluate({**batch, "num_items_in_batch": torch.tensor(600_000)})
    assert loss.item() * 100_000 == pytest.approx(model.evaluate(batch).item(), rel=1e-3)


def test_bad_layouts_are_refused_before_any_weights_are_read(tiny, folder):
    if hvd.size() == 1:
        pytest.skip("one rank has one layout")
    odd = {"num_attention_heads": 1, "num_key_value_heads": 1, "num_hidden_layers": 3}
    if hvd.rank() == 0:
        tiny.tiny_config("llama", **odd).save_pretrained(folder)  # without weights
    hvd.barrier()
    nearest = ". The nearest layout that works is pipeline=1, tensor=1, shard=2"
    for layout, message in [
        ({"tensor": 2}, "does not divide the model's 1 attention heads" + nearest),
        ({"pipeline": 2}, "does not divide the model's 3 layers" + nearest),
        ({"shard": 2}, "found neither model.safetensors nor"),
    ]:
        with pytest.raises(OptionError, match=message):
            hvd.parallelize(folder, mesh_of(**layout))
    config = tiny.tiny_config("llama", num_hidden_layers=2)
    with pytest.raises(OptionError, match="only 2 blocks; use schedule='1f1b'"):
        hvd.parallelize(config, mesh_of(pipeline=2), schedule="interleaved")


def test_files_that_do_not_fit_raise_on_all_ranks(tiny, folder):
    source, mesh = saved(tiny.tiny_model("mixtral"), folder), meshes()[0]
    for options, message in [
        ({"vocab_size": 128}, r"has the shape \[64, 32\] in"),
        ({"num_hidden_layers": 4}, r"'model.layers.2.\S+' is missing"),
        ({"hiden_size": 4}, "neither one of its options nor an entry of MixtralConfig"),
    ]:
        with pytest.raises(OptionError, match=message):
            hvd.parallelize(source, mesh, **options)
    with pytest.raises(OptionError, match=r"cannot load the model .*config\.json"):
        hvd.parallelize(folder, mesh)
    if hvd.rank() == 0:
        index = json.loads((source / "model.safetensors.index.json").read_text())
        file = source / min(index["weight_map"].values())
        file.write_bytes(file.read_bytes()[:-8])
    hvd.barrier()
    with pytest.raises(OptionError, match="is damaged"):
        hvd.parallelize(source, mesh)


def test_tied_weights_that_are_stored_with_different_values_are_refused(tiny, folder):
    """Merging an adapter leaves such files, and ``from_pretrained`` unties them."""
    alone, mesh = tiny.tiny_model("llama", tie_word_embeddings=True), meshes()[0]
    alone.lm_head.weight = torch.nn.Parameter(alone.lm_head.weight.clone())
    hvd.parallelize(saved(alone, folder / "equal"), mesh)
    alone.lm_head.weight.data[-1] += 1
    source = saved(alone, folder)
    with pytest.raises(OptionError, match=r"different values.*tie_word_embeddings"):
        hvd.parallelize(source, mesh)
    model = hvd.parallelize(source, mesh, tie_word_embeddings=False)
    tiny.train(model, tiny.adam(model), range(1), tiny.train_alone(alone, 1))


def test_a_saved_adapter_keeps_its_trained_copies_of_modules(tiny, folder):
    peft = pytest.importorskip("peft")
    alone = tiny.tiny_model("llama")
    source = saved(alone, folder)
    alone = peft.get_peft_model(alone, peft.LoraConfig(r=2, modules_to_save=["lm_head"]))
    tiny.train_alone(alone, 1)
    adapter = saved(alone, folder / "adapter")

    def adapt(model):
        return peft.PeftModel.from_pretrained(model, adapter, is_trainable=True)

    model = hvd.parallelize(source, meshes()[0], adapt=adapt)
    tiny.train(model, tiny.adam(model), range(1), tiny.train_alone(alone, 1))


@pytest.mark.parametrize("change", [torch.nn.init.zeros_, torch.nn.init.normal_])
def test_adapt_must_not_modify_weights_that_are_not_loaded(change, tiny):
    def adapt(model):
        change(model.lm_head.weight)
        return model

    with pytest.raises(OptionError, match=r"modifies .* not loaded yet"):
        hvd.parallelize(tiny.tiny_config("llama"), adapt=adapt)


@pytest.mark.filterwarnings("ignore:Unsupported layer type")
def test_lora_on_fused_experts_is_right_or_refused(tiny, folder):
    peft = pytest.importorskip("peft")

    def adapt(model):
        torch.manual_seed(1)
        return peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules="all-linear"))

    alone = tiny.tiny_model("mixtral", output_router_logits=True)
    source = saved(alone, folder)
    reference = tiny.train_alone(adapt(alone), 2)
    for mesh in meshes():
        options = {"microbatches": 2, "activation_checkpointing": True, "adapt": adapt}
        if mesh.tensor_size > 1:
            with pytest.raises(OptionError, match=r"target_modules. The nearest layout"):
                hvd.parallelize(source, mesh, **options)
            continue
        model = hvd.parallelize(source, mesh, **options)
        tiny.train(model, tiny.adam(model), range(2), reference)


def test_options_reach_the_text_config_of_a_multimodal_model(tiny):
    if "qwen3_5" not in tiny.transformers.CONFIG_MAPPING:
        pytest.skip("needs a newer Transformers")
    text = tiny.tiny_config("qwen3_5_text").to_dict()
    config = tiny.transformers.Qwen3_5Config(text_config=text)
    assert hvd.parallelize(config, tie_word_embeddings=True).config.tie_word_embeddings
    assert hvd.parallelize(config, attention_dropout=0.25).config.attention_dropout == 0.25


def test_a_multimodal_model_keeps_its_name_and_warns_of_what_it_loses(tiny, caplog):
    if "qwen3_5" not in tiny.transformers.CONFIG_MAPPING:
        pytest.skip("needs a newer Transformers")
    text = tiny.tiny_config("qwen3_5_text").to_dict()
    config = tiny.transformers.Qwen3_5Config(text_config=text, name_or_path="base")
    assert hvd.parallelize(config).module.name_or_path == "base"
    assert hvd.rank() or "text-only" in caplog.text


@pytest.mark.parametrize("kind", ["bert", "esm", "t5", "vit"])
def test_a_config_that_is_not_of_a_causal_model_is_refused(kind, tiny):
    with pytest.raises(OptionError, match=f"a {kind} model, which does not predict.* that module$"):
        hvd.parallelize(tiny.transformers.AutoConfig.for_model(kind))


def test_an_initializer_may_compute_on_the_device_of_another_parameter(tiny):
    config = tiny.tiny_config("rwkv")
    whole = tiny.transformers.AutoModelForCausalLM.from_config(config).state_dict()
    name = "rwkv.blocks.1.attention.time_mix_value"
    torch.testing.assert_close(tiny.weights_of(hvd.parallelize(config))[name], whole[name])
