"""``hpc-dl plan --model``; benchmarks/planned_memory.py compares it with real peaks."""

import json
import shlex

import pytest
import torch
import transformers
from click.testing import CliRunner
from harness.components import missing

from hpc_dl.cli import main
from hpc_dl.jobs import language
from hpc_dl.planning import mesh
from hpc_dl.planning.transformer import describe
from hpc_dl.world.layout import Layout, check_layout, limits_of

pytestmark = pytest.mark.system

LLAMA_70B = {
    "model_type": "llama",
    "hidden_size": 8192,
    "intermediate_size": 28672,
    "num_hidden_layers": 80,
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
    "max_position_embeddings": 8192,
}
CLUSTER = ["--memory", "80GB", "--ranks", "512", "--ranks-per-node", "8"]
TINY = {"hidden_size": 64, "num_attention_heads": 4, "vocab_size": 96, "num_hidden_layers": 2}
GROUPED = {**TINY, "num_key_value_heads": 2, "intermediate_size": 160, "head_dim": 16}


@pytest.fixture
def config(tmp_path):
    (folder := tmp_path / "my model").mkdir()
    (folder / "config.json").write_text(json.dumps(LLAMA_70B))
    return str(folder)


def plan(*options):
    return CliRunner().invoke(main, ["plan", *options])


def chosen(*options):
    done = plan("--json", *options)
    assert done.exit_code == 0, done.output
    (row,) = (row for row in json.loads(done.stdout) if row["best"])
    return row


@pytest.mark.slow
@pytest.mark.parametrize("bandwidth", ["100Gbit", "3200Gbit"])
def test_the_job_accepts_the_printed_command_which_keeps_the_global_batch(config, bandwidth):
    said = plan("--model", config, *CLUSTER, "--bandwidth", bandwidth, "--batch", "2").stdout
    assert "70.6B parameters in 80 layers" in said
    (command,) = (shlex.split(line) for line in said.splitlines() if "hpc-dl submit" in line)
    assert command[3:7] == ["--nodes", "64", "--tasks-per-node", "8"]
    job = language.main.make_context("language", command[command.index("--") + 1 :]).params
    assert str(job["config"]) == config
    layout = check_layout(512, job["pipeline"], job["tensor"], job["fsdp"], limits_of(LLAMA_70B))
    assert job["batch_size"] * job["accumulate"] * layout.shard * layout.replicas == 2 * 512
    assert job["batch_size"] % (job["microbatches"] or 1) == 0
    # FSDP would send the weights over a slow network three times per step.
    assert (layout.pipeline > 1) == (bandwidth == "100Gbit")


@pytest.mark.slow
def test_lora_needs_the_frozen_weights_in_16_bits_and_state_only_for_its_adapters(config):
    pytest.importorskip("peft")
    row = chosen("--model", config, "--memory", "80GB", "--ranks-per-node", "4", "--lora", "16")
    adapters = 80 * 16 * (4 * 8192 + 2 * (8192 + 1024) + 3 * (8192 + 28672))
    assert (row["ranks"], row["mesh"]["replicas"]) == (4, 1)
    assert row["optimizer"] == pytest.approx(8 * adapters / 4)
    assert row["weights"] == pytest.approx((2 * 70.55e9 + 4 * adapters) / 4, rel=0.02)
    job = language.main.make_context("language", row["job_options"]).params
    assert (job["lora"], job["config"]) == (16, None)
    assert "--lora needs the layers" in plan("--params", "7B", *CLUSTER, "--lora", "8").stderr


@pytest.mark.slow
def test_the_loss_of_a_long_sequence_does_not_grow_with_the_vocabulary():
    from hpc_dl.torch.parallel import chunked_loss

    assert (mesh.MOST_WHOLE, mesh.CHUNK) == (chunked_loss.MOST_WHOLE, chunked_loss.CHUNK)
    model, layout = described("llama"), mesh.MeshLayout(Layout(1, 1, 8, 1), False, 1, 1)
    small, large = (
        mesh.mesh_memory(mesh.Training(model._replace(vocabulary=size), 1, 8192), layout)
        for size in (32_000, 128_000)
    )
    assert small == large


@pytest.mark.slow
def test_a_70b_model_fits_512_gpus_also_if_only_its_size_is_known():
    row = chosen("--params", "70B", *CLUSTER, "--batch", "4", "--context", "4096")
    assert (row["ranks"], row["fits"], row["activation_checkpointing"]) == (512, True, True)
    assert row["mesh"]["shard"] > 8


@pytest.mark.slow
def test_too_few_ranks_get_the_number_that_is_enough(config):
    row = chosen("--model", config, "--memory", "80GB", "--ranks", "8", "--ranks-per-node", "8")
    assert row["fits"]
    assert 70.6 * 16 / 80 < row["ranks"] <= 24


def test_a_model_without_a_tp_plan_gets_no_tensor_parallelism(tmp_path):
    transformers.AutoConfig.for_model("bloom", n_layer=2).save_pretrained(tmp_path)
    said = plan("--model", str(tmp_path), *CLUSTER).stdout
    assert "No tensor parallelism: BloomForCausalLM has no tp_plan" in said
    assert "--tensor" not in said


def described(kind, **entries):
    if kind not in transformers.CONFIG_MAPPING:
        missing(f"this Transformers has no {kind}; run `make venv`")
    config = transformers.AutoConfig.for_model(kind, num_hidden_layers=2, **entries)
    with torch.device("meta"):
        return describe(transformers.AutoModelForCausalLM.from_config(config))


def test_activations_that_a_plan_gathers_are_not_split():
    llama, phi = described("llama"), described("phi3")
    assert (llama.split_over(4), phi.split_over(4)) == (llama.split / 4, phi.split)


def test_tensor_parallelism_is_not_planned_if_it_would_replicate_the_experts():
    assert "would replicate" in str(described("llama4_text").limits.no_tensor)


@pytest.mark.slow
def test_a_config_may_have_other_sizes_for_each_layer():
    assert described("gemma4_text").layers == 2


@pytest.mark.slow
def test_the_probe_does_not_pad_its_tokens_to_the_chunks_of_a_state_space_layer():
    """Real chunks take minutes and gigabytes; these could not be allocated at all."""
    assert described("mamba2", chunk_size=2**50).limits.no_pipeline is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "sizes"),
    [
        ("llama", GROUPED),
        ("qwen3", {**GROUPED, "tie_word_embeddings": True}),
        ("gemma2", GROUPED),  # has no fused attention
        ("gpt2", {**TINY, "attn_pdrop": 0.0, "resid_pdrop": 0.0, "bos_token_id": 0}),
    ],
)
def test_a_block_saves_the_planned_activations(kind, sizes):
    def saved_bytes(layers):
        config = transformers.AutoConfig.for_model(kind, **{**sizes, "num_hidden_layers": layers})
        model, saved = transformers.AutoModelForCausalLM.from_config(config), {}
        weights = {p.data_ptr() for p in model.parameters()}

        def pack(x):
            saved[x.untyped_storage().data_ptr()] = x
            return x

        with torch.autograd.graph.saved_tensors_hooks(pack, lambda x: x):
            model(torch.zeros(1, 32, dtype=torch.long), use_cache=False)
        assert describe(model).params == sum(p.numel() for p in model.parameters())
        kept = (x.untyped_storage().nbytes() for at, x in saved.items() if at not in weights)
        return sum(kept), describe(model)

    (one, _), (two, shape) = saved_bytes(1), saved_bytes(2)
    planned = 32 * 4 * (shape.replicated + shape.split + shape.in_float32)
    planned += 32 * mesh._score_bytes(mesh.Training(shape, 1, 32))[0]
    assert planned == pytest.approx(two - one, rel=0.06)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--ranks", "8"], "--model needs the memory of a rank"),
        ([*CLUSTER, "--params", "7B"], "--model replaces --params and --from"),
        ([*CLUSTER, "--layers", "3"], "--layers follows from the config of --model"),
        ([*CLUSTER, "--context", "9000"], "takes at most 8192 tokens"),
        ([*CLUSTER, "--compute", "1s", "--tflops", "9"], "--tflops replaces --compute"),
    ],
)
def test_contradicting_options_are_refused(config, options, said):
    done = plan("--model", config, *options)
    assert done.exit_code == 2
    assert said in " ".join(done.stderr.split())


@pytest.mark.slow
@pytest.mark.parametrize("text", [None, "{", "[]", '{"model_type": "resnet"}', '{"layers": 3}'])
def test_a_file_that_is_no_language_model_config_is_refused(tmp_path, text):
    if text is not None:
        (tmp_path / "config.json").write_text(text)
    done = plan("--model", str(tmp_path / "config.json"), *CLUSTER)
    assert done.exit_code == 2
    assert ("no such file" if text is None else "causal language") in " ".join(done.stderr.split())
