"""``--lora`` trains the same adapter under every layout, and keeps the base model out of runs."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from test_language_transformers import TUNE, Runs, launch, losses, prepare, reload
from tiny_language_models import tiny_model

from hpc_dl.checkpoint import Store
from hpc_dl.checkpoint.format.reader import CheckpointFiles
from hpc_dl.cli import main
from hpc_dl.errors import OptionError
from hpc_dl.jobs.training.lora import LoraOptions

torch = pytest.importorskip("torch")
pytest.importorskip("peft")
pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun"), pytest.mark.timeout(900)]

LORA = (*TUNE, "--lora", 2)
TOKENS = torch.arange(12).reshape(2, 6)


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Runs:
    """Train with a global batch of 8 in several layouts, in one launch."""
    half = ("--batch-size", 4, "--precision", "bf16")
    runs = {
        "replicas": (*LORA, "--batch-size", 4, "--merge"),
        "fsdp": (*LORA, "--batch-size", 4, "--fsdp", 2, "--merge", "--checkpoint-every", 0),
        "tensor": (*LORA, "--batch-size", 8, "--tensor", 2, "--activation-checkpointing"),
        "pipeline": (*LORA, "--batch-size", 8, "--pipeline", 2, "--merge"),
        "zero-bf16": (*LORA, *half, "--shard", "optimizer", "--activation-checkpointing"),
        "fsdp-bf16": (*LORA, *half, "--fsdp", 2),
    }
    return launch(prepare(tmp_path_factory.mktemp("lora")), runs)


def logits(folder: Path) -> Any:
    with torch.no_grad():
        return reload(folder)(TOKENS).logits


@pytest.mark.parametrize("layout", ["fsdp", "tensor", "pipeline", "zero-bf16", "fsdp-bf16"])
def test_every_layout_trains_the_same_adapter(trained: Runs, layout: str) -> None:
    run, reference = trained[layout], trained["replicas"]
    is_exact = "bf16" not in layout
    assert losses(run) == pytest.approx(losses(reference), rel=1e-4 if is_exact else 1e-2)
    ours, theirs = logits(run.folder / "model"), logits(reference.folder / "model")
    learned = (theirs - logits(run.folder.parent / "base")).abs().max()
    assert (ours - theirs).abs().max() < learned * (0.01 if is_exact else 0.3)


@pytest.mark.parametrize("layout", ["replicas", "fsdp", "pipeline"])
def test_the_merged_model_equals_the_adapted_one(trained: Runs, layout: str) -> None:
    folder = trained[layout].folder
    torch.testing.assert_close(logits(folder / "merged"), logits(folder / "model"))
    own = {"tokenizer.json", "tokenizer_config.json", "chat_template.jinja"}
    adapter = {"adapter_config.json", "adapter_model.safetensors"}
    whole = {"config.json", "generation_config.json", "model.safetensors"}
    assert {path.name for path in (folder / "model").iterdir()} == own | adapter
    assert {path.name for path in (folder / "merged").iterdir()} == own | whole


@pytest.mark.parametrize("layout", ["replicas", "tensor", "pipeline", "fsdp-bf16"])
def test_a_checkpoint_holds_only_what_trains(trained: Runs, layout: str) -> None:
    entry = Store(trained[layout].folder / "checkpoints").entries()[0]
    places = CheckpointFiles(entry.folder, entry.manifest).tensors()
    names = [place[1] for place in places if place[0] == "model"]
    assert len(names) == 2 * 7 * 2
    assert all(".lora_" in name for name in names)


def test_a_later_merge_needs_the_same_base(trained: Runs, tmp_path: Path) -> None:
    run = trained["tensor"].folder
    moved, other = shutil.copytree(run.parent / "base", tmp_path / "moved"), tmp_path / "other"
    model = reload(moved)
    model.model.norm.weight.data[3] += 1e-3
    model.save_pretrained(other)
    command = ["checkpoint", "export", "--format", "transformers", "--to", str(tmp_path / "out")]
    done = CliRunner().invoke(main, [*command, "--base", str(other), str(run)])
    assert "was trained on other weights" in " ".join(done.stderr.split())
    done = CliRunner().invoke(main, [*command, "--base", str(moved), str(run)])
    assert done.exit_code == 0, done.output
    torch.testing.assert_close(logits(tmp_path / "out"), logits(run / "model"))


def test_a_completed_run_generates_with_its_adapter(trained: Runs) -> None:
    from hpc_dl.jobs.training.causal_lm import CausalLM, load_decoder

    folder = trained["replicas"].folder / "model"
    with torch.no_grad():
        found, _ = load_decoder(folder)[0].extend(TOKENS, None)
    torch.testing.assert_close(found, logits(folder)[:, -1, : found.shape[1]])
    with pytest.raises(OptionError, match="holds an adapter; pass a merged model"):
        CausalLM(str(folder), pretrained=True)


def test_a_run_resumes_under_another_layout(trained: Runs) -> None:
    first = trained["pipeline"].folder
    copy = shutil.copytree(first, first.with_name("again"))
    step = json.loads((first / "options.json").read_text())["steps"] * 2
    shutil.rmtree(copy / "model")
    run = launch(first.parent, {"again": (*LORA, "--batch-size", 4, "--resume", step)})["again"]
    torch.testing.assert_close(logits(run.folder / "model"), logits(first / "model"))


@pytest.mark.system
def test_bad_options_name_the_remedy() -> None:
    given = {"lora": None, "lora_alpha": None, "lora_targets": None, "merge": False}
    with pytest.raises(OptionError, match="--merge needs an adapter; add --lora"):
        LoraOptions.of({**given, "merge": True, "pretrained": "base"})
    with pytest.raises(OptionError, match="add --pretrained"):
        LoraOptions.of({**given, "lora": 4, "pretrained": None})
    with pytest.raises(OptionError, match="did you mean 'v_proj'"):
        LoraOptions(2, 4, "q_proj, v_prj").adapt(tiny_model())
