"""``hpc-dl checkpoint export`` to the formats of Transformers and torch.distributed.checkpoint."""

import json
import os
import pickle
import shutil
import tracemalloc
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner, Result
from safetensors.torch import load_file
from tiny_language_models import SENTENCE, save_custom_model, save_tokenizer, tiny_model
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.checkpoint.export.dcp import load_dcp
from hpc_dl.cli import main

transformers = pytest.importorskip("transformers")
pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore:torch.distributed is")]
TOKENS = torch.arange(12).reshape(2, 6)


def save(run: Path, **things: object) -> Path:
    with Checkpointer(run / "checkpoints") as checkpoint:
        checkpoint.track(**things).save(5)
    return run


def export(source: Path, target: Path, *options: object, code: int = 0) -> Result:
    words = ["checkpoint", "export", "--to", target, *options, source]
    done = CliRunner().invoke(main, list(map(str, words)), catch_exceptions=False)
    assert done.exit_code == code, done.output
    return done


def reload(folder: Path) -> Any:
    model, report = transformers.AutoModelForCausalLM.from_pretrained(
        folder, output_loading_info=True
    )
    assert not any(report.values()), report
    return model


def stored(folder: Path) -> dict[str, torch.Tensor]:
    return {k: x for file in folder.glob("*.safetensors") for k, x in load_file(file).items()}


def assert_same_logits(first: Any, second: Any) -> None:
    with torch.no_grad():
        torch.testing.assert_close(first(TOKENS).logits, second(TOKENS).logits)


def trained(model: Any) -> torch.optim.Optimizer:
    groups = [{"params": [p for p in model.parameters() if p.ndim == n]} for n in (2, 1)]
    optimizer = torch.optim.AdamW(groups, 0.01)
    train_step(model, optimizer)
    return optimizer


def train_step(model: Any, optimizer: torch.optim.Optimizer) -> None:
    model(TOKENS, labels=TOKENS).loss.backward()
    optimizer.step()
    optimizer.zero_grad()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("llama", {"tie_word_embeddings": True}),
        ("gpt2", {}),
        ("gpt_neox", {}),
        ("mixtral", {"num_local_experts": 3}),
    ],
)
def test_the_files_hold_what_save_pretrained_writes(
    kind: str, settings: dict[str, Any], tmp_path: Path
) -> None:
    model, out = tiny_model(kind, **settings), tmp_path / "out"
    export(save(tmp_path, model=model), out, "--format", "transformers", "--max-shard-size", "9kB")
    model.save_pretrained(tmp_path / "theirs")
    torch.testing.assert_close(stored(out), stored(tmp_path / "theirs"), rtol=0, atol=0)
    files = json.loads((out / "model.safetensors.index.json").read_text())["weight_map"]
    assert len(set(files.values())) > 2
    assert_same_logits(reload(out), model)


def test_the_tokenizer_and_generation_config_come_from_the_source(tmp_path: Path) -> None:
    base, out = tmp_path / "base", tmp_path / "out"
    tiny_model().save_pretrained(base)
    save_tokenizer(base)
    model = reload(base)
    model.generation_config.max_length = 17
    export(save(tmp_path, model=model), out, "--format", "transformers", "--dtype", "bfloat16")
    ours, theirs = map(transformers.AutoTokenizer.from_pretrained, (out, base))
    assert ours.encode(SENTENCE) == theirs.encode(SENTENCE)
    assert ours.chat_template == theirs.chat_template is not None
    assert reload(out).generation_config.max_length == 17
    rounded = {name: x.bfloat16() for name, x in model.state_dict().items()}
    torch.testing.assert_close(stored(out), rounded, rtol=0, atol=0)
    assert "bfloat16" in (out / "config.json").read_text()


@pytest.mark.slow
def test_a_cast_spares_what_transformers_keeps_in_float32(tmp_path: Path) -> None:
    model = tiny_model("glm4_moe", n_routed_experts=2, moe_intermediate_size=8)
    model.model.layers[1].mlp.gate.e_score_correction_bias += 5.001
    out, theirs = tmp_path / "out", tmp_path / "theirs"
    export(save(tmp_path, model=model), out, "--format", "transformers", "--dtype", "bfloat16")
    model.save_pretrained(tmp_path / "base")
    type(model).from_pretrained(tmp_path / "base", dtype=torch.bfloat16).save_pretrained(theirs)
    torch.testing.assert_close(stored(out), stored(theirs), rtol=0, atol=0)


def test_embeddings_that_were_trained_apart_are_untied(tmp_path: Path) -> None:
    model = tiny_model(tie_word_embeddings=True)
    model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight + 1)
    export(save(tmp_path, model=model), tmp_path / "out", "--format", "transformers")
    assert_same_logits(reload(tmp_path / "out"), model)


QUERIES, EMBEDDINGS = {"target_modules": ["q_proj"]}, ["embed_tokens", "lm_head"]
TIED = {"tie_word_embeddings": True}
#: The method of peft and its options, and the model with its settings.
ADAPTERS = {
    "all-linear": ("LORA", {"target_modules": "all-linear"}, "llama", TIED),
    "dora": ("LORA", {**QUERIES, "use_dora": True, "modules_to_save": ["lm_head"]}, "llama", {}),
    "ranks": ("LORA", {"use_rslora": True, "rank_pattern": {"v_proj": 3}}, "llama", {}),
    "biases": ("LORA", {"bias": "all", "lora_bias": True}, "qwen2", {}),
    "conv1d": ("LORA", {"target_modules": "all-linear", "fan_in_fan_out": True}, "gpt2", {}),
    "experts": ("LORA", {"target_modules": "all-linear"}, "mixtral", {"num_local_experts": 3}),
    "embeddings": ("LORA", {"target_modules": EMBEDDINGS}, "llama", TIED),
    "tied": ("LORA", {"target_modules": EMBEDDINGS, "ensure_weight_tying": True}, "llama", TIED),
    "head": ("LORA", {"target_modules": ["lm_head"]}, "llama", TIED),
    "copies": ("LORA", {"modules_to_save": EMBEDDINGS}, "llama", TIED),
    "tied-copies": (
        "LORA",
        {"modules_to_save": EMBEDDINGS, "ensure_weight_tying": True},
        "llama",
        TIED,
    ),
    "scaled-embedding": ("LORA", {"target_modules": ["embed_tokens"]}, "gemma2", {"head_dim": 8}),
    "tokens": ("LORA", {"trainable_token_indices": [1, 2]}, "llama", TIED),
    "pissa": ("LORA", {"init_lora_weights": "pissa"}, "llama", {}),
    "olora": ("LORA", {"init_lora_weights": "olora"}, "llama", {}),
    "replicated": ("LORA", {"layer_replication": [(0, 2), (1, 2)]}, "llama", {}),
    "activated": ("LORA", {"alora_invocation_tokens": [2, 3]}, "llama", {}),
    "adalora": ("ADALORA", {"total_step": 10}, "llama", {}),
    "ia3": ("IA3", {}, "llama", {}),
    "loha": ("LOHA", QUERIES, "llama", {}),
    "lokr": ("LOKR", QUERIES, "llama", {}),
    "oft": ("OFT", {**QUERIES, "oft_block_size": 4}, "llama", {}),
    "vera": ("VERA", QUERIES, "llama", {}),
    "fourier": ("FOURIERFT", {**QUERIES, "n_frequency": 8}, "llama", {}),
    "norms": ("LN_TUNING", {}, "llama", {}),
}
NOT_MERGED = ("activated", "oft", "fourier")


def adapted(base: Path, method: str, **options: Any) -> Any:
    """Return a model with an adapter that has been trained for a few large steps."""
    peft = pytest.importorskip("peft")
    config = peft.get_peft_config({"peft_type": method, "task_type": "CAUSAL_LM", **options})
    model = peft.get_peft_model(reload(base), config)
    optimizer = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], 0.05)
    for _ in range(3):
        train_step(model, optimizer)
    return model.eval()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning:peft")
@pytest.mark.parametrize("name", ADAPTERS)
def test_an_adapter_is_merged_or_written_alone(name: str, tmp_path: Path) -> None:
    peft = pytest.importorskip("peft")
    method, options, kind, settings = ADAPTERS[name]
    base, folder = tmp_path / "base", ("--format", "transformers")
    tiny_model(kind, **settings).save_pretrained(base)
    model = adapted(base, method, **options)
    run = save(tmp_path, model=model)
    export(run, tmp_path / "adapter", *folder, "--adapter")
    assert_same_logits(peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter"), model)
    if name in NOT_MERGED:
        assert "(--adapter)" in export(run, tmp_path / "merged", *folder, code=1).stderr
        assert not (tmp_path / "merged").exists()
    else:
        export(run, tmp_path / "merged", *folder)
        assert_same_logits(reload(tmp_path / "merged"), model)


def test_an_adapter_that_lacks_trained_weights_is_refused(tmp_path: Path) -> None:
    tiny_model().save_pretrained(tmp_path / "base")
    model = adapted(tmp_path / "base", "LORA")
    model.base_model.model.model.norm.requires_grad_()
    options = ("--format", "transformers", "--adapter")
    said = export(save(tmp_path, model=model), tmp_path / "out", *options, code=2).stderr
    assert "norm.weight' was trained, but is not part of the adapter" in " ".join(said.split())


@pytest.mark.parametrize("change", ["none", "vocabulary", "end"])
def test_a_tokenizer_that_may_be_outdated_is_reported(change: str, tmp_path: Path) -> None:
    tiny_model().save_pretrained(tmp_path / "base")
    save_tokenizer(tmp_path / "base")
    model = reload(tmp_path / "base")
    if change == "vocabulary":
        model.resize_token_embeddings(50, mean_resizing=False)
    elif change == "end":
        model.config.eos_token_id = 30
    said = export(save(tmp_path, model=model), tmp_path / "out", "--format", "transformers").stderr
    assert "pass --tokenizer" in said
    assert ("Warning" in said) == (change != "none")


def test_a_processor_is_copied_with_the_tokenizer(tmp_path: Path) -> None:
    base, out = tmp_path / "base", tmp_path / "out"
    tiny_model().save_pretrained(base)
    save_tokenizer(base)
    for name in ("preprocessor_config.json", "processor_config.json", "train.py"):
        (base / name).write_text("{}")
    export(save(tmp_path, model=reload(base)), out, "--format", "transformers")
    assert set(os.listdir(base)) - set(os.listdir(out)) == {"train.py"}


def test_custom_code_is_run_on_request_and_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "m"))
    monkeypatch.syspath_prepend(tmp_path / "m")
    base, out, folder = tmp_path / "base", tmp_path / "out", ("--format", "transformers")
    save_custom_model(base)
    load = partial(transformers.AutoModelForCausalLM.from_pretrained, trust_remote_code=True)
    model = load(base)
    trained(model)
    run = save(tmp_path, model=model)
    assert "--trust-remote-code" in export(run, out, *folder, code=2).stderr
    export(run, out, *folder, "--trust-remote-code")
    shutil.rmtree(base)
    assert_same_logits(load(out), model)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["transformers", "dcp"])
def test_the_model_is_never_in_memory(kind: str, tmp_path: Path) -> None:
    model = tiny_model(hidden_size=256, intermediate_size=1024, num_hidden_layers=10)
    export(save(tmp_path / "small", model=tiny_model()), tmp_path / "imports", "--format", kind)
    run = save(tmp_path, model=model)
    tracemalloc.start()  # Weights are read into NumPy's arrays, which it traces.
    try:
        export(run, tmp_path / "out", "--format", kind)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < model.num_parameters() * 4 / 3


def test_bad_requests_name_the_remedy(tmp_path: Path) -> None:
    model, out = tiny_model(), tmp_path / "out"
    run = save(tmp_path / "run", model=model, plain=model.lm_head)
    tiny_model(hidden_size=8).config.save_pretrained(tmp_path / "other")
    folder = ("--format", "transformers")
    for target, options, code, said in (
        (out, ["--adapter"], 2, "--adapter needs --format transformers"),
        (out, [*folder, "--adapter"], 2, "records no PEFT adapter"),
        (out, [*folder, "--part", "plain"], 2, "pass --config"),
        (out, [*folder, "--config", tmp_path / "other"], 1, "does not fit LlamaForCausalLM"),
        (out, [*folder, "--tokenizer", tmp_path / "other"], 2, "has no tokenizer"),
        (run, folder, 2, "already exists"),
        (run, [], 2, "is a directory"),
    ):
        assert said in " ".join(export(run, target, *options, code=code).stderr.split())
        assert not out.exists()


def test_torch_resumes_from_an_exported_dcp_checkpoint(tmp_path: Path) -> None:
    model, again = tiny_model(), tiny_model()
    optimizer, other = trained(model), trained(again)
    train_step(model, optimizer)
    export(save(tmp_path, model=model, optimizer=optimizer), tmp_path / "dcp", "--format", "dcp")
    state = dict(zip(("model", "optimizer"), get_state_dict(again, other), strict=True))
    dcp.load(state, checkpoint_id=tmp_path / "dcp")
    set_state_dict(
        again, other, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
    )
    train_step(model, optimizer)
    train_step(again, other)
    torch.testing.assert_close(again.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("place", [None, "app/model"])
def test_a_dcp_checkpoint_is_exported(place: str | None, tmp_path: Path) -> None:
    model = tiny_model().bfloat16()
    state = {"app": {"model": model.state_dict()}} if place else {**model.state_dict(), "step": 3}
    dcp.save(state, checkpoint_id=tmp_path / "dcp")
    model.config.save_pretrained(tmp_path)
    options = ("--format", "transformers", "--config", tmp_path, "--part", place or "model")
    export(tmp_path / "dcp", tmp_path / "out", *options)
    torch.testing.assert_close(stored(tmp_path / "out"), dict(model.state_dict()), rtol=0, atol=0)


class MakesDirectory:
    """Creates a directory when it is unpickled."""

    def __init__(self, path: Path):
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.path),)


def test_dcp_files_cannot_run_code(tmp_path: Path) -> None:
    layer, folder, mark = torch.nn.Linear(2, 2), tmp_path / "dcp", tmp_path / "mark"
    state = {"model": {**layer.state_dict(), "extra": MakesDirectory(mark)}}
    dcp.save(state, checkpoint_id=folder)
    with pytest.raises(CheckpointError, match="neither a tensor nor a plain value"):
        load_dcp(folder, model=layer)
    (folder / ".metadata").write_bytes(pickle.dumps(MakesDirectory(mark)))
    with pytest.raises(CheckpointError, match="mkdir, which is not allowed"):
        load_dcp(folder, model=layer)
    assert not mark.exists()


def test_dcp_metadata_of_python_before_3_11_5_is_read(tmp_path: Path, monkeypatch) -> None:
    """These versions pickle a member of an enum as ``getattr(cls, name)``."""
    kind = dcp.metadata._MEM_FORMAT_ENCODING
    monkeypatch.setattr(kind, "__reduce_ex__", lambda self, _: (getattr, (kind, self.name)))
    saved, loaded = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
    dcp.save({"model": saved.state_dict()}, checkpoint_id=tmp_path)
    assert b"getattr" in (tmp_path / ".metadata").read_bytes()
    load_dcp(tmp_path, model=loaded)
    assert torch.equal(loaded.weight, saved.weight)


def test_damaged_and_foreign_dcp_checkpoints_are_refused(tmp_path: Path) -> None:
    layer = torch.nn.Linear(2, 2)
    dcp.save({"model": layer.state_dict()}, checkpoint_id=tmp_path)
    with pytest.raises(CheckpointError, match="bias"):
        load_dcp(tmp_path, model=torch.nn.Linear(2, 2, bias=False))
    (data,) = tmp_path.glob("*.distcp")
    data.write_bytes(data.read_bytes()[:100])
    with pytest.raises(CheckpointError, match="is damaged"):
        load_dcp(tmp_path, model=layer)
