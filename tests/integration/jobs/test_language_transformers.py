"""The language job trains Transformers' models to the same result under every layout."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import in_turn
import numpy as np
import pytest
from click.testing import CliRunner
from job_runs import ROOT, TIMEOUT, Finished
from tiny_language_models import SENTENCE, save_tokenizer, tiny_model

from hpc_dl.cli import main
from hpc_dl.data import Bytes, TokenizerFile, load_tokens, split_text
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.pack import pack
from hpc_dl.errors import OptionError
from hpc_dl.jobs import language
from hpc_dl.observe import read_metrics

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun"), pytest.mark.timeout(900)]

Runs = Mapping[str, Finished]
CONTEXT, STEPS = 16, 3
BRIEFLY = ("--context", CONTEXT, "--steps", STEPS, "--lr", 0.01, "--generate-tokens", 20)
TUNE = ("--pretrained", "base", "--data", "text.txt", *BRIEFLY, "--epochs", 2, "--generate", "She")
NEW = ("--layers", 2, "--width", 16, "--heads", 2, *BRIEFLY, "--epochs", 2, "--batch-size", 4)


def prepare(folder: Path) -> Path:
    """Write a pretrained Llama with tied embeddings, and its text in each form."""
    tiny_model(tie_word_embeddings=True).save_pretrained(folder / "base")
    save_tokenizer(folder / "base")
    words = np.random.default_rng(0).choice(SENTENCE.split(), 2000)
    (folder / "text.txt").write_text(" ".join(words))
    rows = (json.dumps({"text": " ".join(row)}) + "\n" for row in words.reshape(20, -1))
    (folder / "text.jsonl").write_text("".join(rows))
    options = PackOptions(tokenizer=str(folder / "base"), length=CONTEXT + 1)
    pack(folder / "text.jsonl", folder / "packed", options)
    return folder


def launch(folder: Path, runs: Mapping[str, tuple[object, ...]], ranks: int = 2) -> Runs:
    job = ROOT / "jobs" / "language.py"
    scripts = {
        name: in_turn.Script(folder, [job, "--run-dir", name, *options])
        for name, options in runs.items()
    }
    said = in_turn.run(scripts, ranks, TIMEOUT)
    assert not any("FAILED" in out for out in said.values()), list(said.items())[-1]
    return {name: Finished(False, out, "", folder / name) for name, out in said.items()}


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Runs:
    """Train with a global batch of 8 in several layouts, in one launch."""
    runs = {
        "replicas": (*TUNE, "--batch-size", 4, "--shard", "optimizer"),
        "fsdp": (*TUNE, "--batch-size", 2, "--accumulate", 2, "--fsdp", 2, "--checkpoint-every", 0),
        "tensor": (*TUNE, "--batch-size", 8, "--tensor", 2, "--activation-checkpointing"),
        "pipeline": (*TUNE, "--batch-size", 8, "--pipeline", 2, "--microbatches", 4),
        "new": ("--config", "llama", "--data", "packed", *NEW, "--fsdp", 2, "--precision", "bf16"),
    }
    return launch(prepare(tmp_path_factory.mktemp("transformers")), runs)


def reload(folder: Path) -> Any:
    model, report = transformers.AutoModelForCausalLM.from_pretrained(
        folder, output_loading_info=True
    )
    assert not any(report.values()), report
    return model


def losses(run: Finished) -> list[float]:
    return [record["loss"] for record in read_metrics(run.folder / "metrics.jsonl")]


def assert_same_training(run: Finished, reference: Finished) -> None:
    assert losses(run) == pytest.approx(losses(reference), rel=1e-4)
    ours, theirs = (reload(each.folder / "model").state_dict() for each in (run, reference))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-3)  # A step changes them by 0.01.


@pytest.mark.parametrize("layout", ["fsdp", "tensor", "pipeline"])
@pytest.mark.slow
def test_every_layout_trains_the_same_model(trained: Runs, layout: str) -> None:
    run = trained[layout]
    assert_same_training(run, trained["replicas"])
    assert run.summary["tokens_per_second"] > 0
    assert run.summary["peak_memory_bytes"] > 1e8
    assert "peak memory" in run.out
    assert not (run.folder / "model.partial").exists()


@pytest.mark.slow
def test_the_reported_loss_is_that_of_the_saved_model(trained: Runs) -> None:
    run = trained["pipeline"]
    tokenizer = transformers.AutoTokenizer.from_pretrained(run.folder / "model")
    words = TokenizerFile(run.folder / "model/tokenizer.json", 20, tokenizer.eos_token_id)
    text = load_tokens([run.folder.parent / "text.txt"], "utf-8", words, run.folder)
    tested = split_text(text, CONTEXT, words.size, seed=1, most_tested=STEPS * 8).test
    tokens = torch.from_numpy(tested.batch(np.arange(len(tested))).images)
    with torch.no_grad():
        loss = reload(run.folder / "model")(tokens, labels=tokens).loss
    assert loss.item() == pytest.approx(run.summary["test_loss"], rel=1e-5)


@pytest.mark.parametrize("layout", ["fsdp", "tensor", "pipeline"])
@pytest.mark.slow
def test_ranks_generate_what_one_process_does_later(trained: Runs, layout: str) -> None:
    text = trained[layout].folder / "generated.txt"
    together = text.read_text()
    text.unlink()
    options = ["--run-dir", str(text.parent), "--generate", "She", "--comm", "serial"]
    assert CliRunner().invoke(language.main, options).exit_code == 0
    assert text.read_text().startswith(together)
    assert len(together) > len("She")


@pytest.mark.slow
def test_a_new_model_is_exported_with_the_tokenizer_of_its_data(trained: Runs) -> None:
    run = trained["new"]
    out = run.folder / "out"
    words = ["checkpoint", "export", "--format", "transformers", "--to", str(out), str(run.folder)]
    assert CliRunner().invoke(main, words).exit_code == 0
    ours, theirs = map(
        transformers.AutoTokenizer.from_pretrained, (out, run.folder.parent / "base")
    )
    assert ours.encode(SENTENCE) == theirs.encode(SENTENCE)
    config = reload(out).config
    assert (config.model_type, config.hidden_size, config.vocab_size) == ("llama", 16, len(theirs))
    assert losses(run)[1] < losses(run)[0]


@pytest.mark.slow
def test_larger_layouts_resume_each_other_and_compress(tmp_path: Path) -> None:
    saving = ("--checkpoint-every", 2, "--run-dir", "resumed")
    runs = {
        "replicas": (*TUNE, "--batch-size", 2, "--activation-checkpointing"),
        "first": (*TUNE, "--batch-size", 4, "--pipeline", 2, "--fsdp", 2, *saving),
        "resumed": (*TUNE, "--batch-size", 4, "--tensor", 2, "--resume", 4, *saving),
        "compressed": (*TUNE, "--batch-size", 2, "--fsdp", 2, "--compression", "fp16"),
        "experts": ("--config", "mixtral", "--data", "text.jsonl", *NEW, "--pipeline", 2),
        "fp16": (*TUNE, "--batch-size", 4, "--pipeline", 2, "--fsdp", 2, "--precision", "fp16"),
    }
    done = launch(prepare(tmp_path), runs, ranks=4)
    assert "resumes" in done["resumed"].out
    assert_same_training(done["resumed"], done["replicas"])
    for name in ("compressed", "fp16"):
        assert losses(done[name]) == pytest.approx(losses(done["replicas"]), rel=1e-2)
    summary = done["compressed"].summary
    assert summary["bytes_sent"] == pytest.approx(summary["bytes_dense"] / 2, rel=0.1)
    assert reload(done["experts"].folder / "model").config.model_type == "mixtral"


@pytest.mark.slow
def test_sharded_workers_train_like_whole_ones_and_resume(tmp_path: Path) -> None:
    rounds = (*TUNE, "--strategy", "diloco:every=2")
    saving = ("--batch-size", 2, "--fsdp", 2, "--checkpoint-every", 2, "--run-dir", "resumed")
    runs = {
        "fsdp": (*rounds, "--batch-size", 2, "--fsdp", 2),
        "tensor": (*rounds, "--batch-size", 4, "--tensor", 2),
        "pipeline": (*rounds, "--batch-size", 4, "--pipeline", 2),
        "first": (*rounds, *saving),
        "resumed": (*rounds, *saving, "--resume", 4),
        "sparse": (*TUNE, "--strategy", "sparseloco:every=2", "--batch-size", 2, "--fsdp", 2),
    }
    done = launch(prepare(tmp_path), runs, ranks=4)
    whole = launch(tmp_path, {"whole": (*rounds, "--batch-size", 4)})["whole"]
    for name in ("tensor", "pipeline"):  # With --fsdp, the sampler deals out other batches.
        assert_same_training(done[name], whole)
    assert "resumes" in done["resumed"].out
    assert losses(done["resumed"]) == losses(done["fsdp"])
    assert_same_training(done["resumed"], done["fsdp"])
    assert 0 < done["sparse"].summary["bytes_sent"] < done["fsdp"].summary["bytes_sent"]


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs torch 2.9")
def test_muon_trains_the_same_model_under_every_layout_and_resumes(tmp_path: Path) -> None:
    muon = (*TUNE, "--optimizer", "muon")
    saving = ("--batch-size", 4, "--fsdp", 2, "--checkpoint-every", 2, "--run-dir", "resumed")
    runs = {
        "replicas": (*muon, "--batch-size", 4),
        "zero": (*muon, "--batch-size", 4, "--shard", "optimizer"),
        "fsdp": (*muon, "--batch-size", 4, "--fsdp", 2),
        "tensor": (*muon, "--batch-size", 8, "--tensor", 2),
        "pipeline": (*muon, "--batch-size", 8, "--pipeline", 2),
        "first": (*muon, *saving),
        "resumed": (*muon, *saving, "--resume", 4),
        "bundled": ("--data", "text.txt", *NEW, "--optimizer", "muon", "--pipeline", 2),
        "diloco": (*muon, "--batch-size", 4, "--fsdp", 2, "--strategy", "diloco:every=2"),
    }
    done = launch(prepare(tmp_path), runs)
    alone = launch(tmp_path, {"alone": (*muon, "--batch-size", 8)}, ranks=1)["alone"]
    for name in ("replicas", "zero", "fsdp", "tensor", "pipeline"):
        assert_same_training(done[name], alone)
    assert "resumes" in done["resumed"].out
    assert losses(done["resumed"]) == losses(done["fsdp"])
    for name in ("bundled", "diloco"):
        assert losses(done[name])[1] < losses(done[name])[0]


@pytest.mark.slow
def test_long_packed_sequences_train_alike_under_every_layout(tmp_path: Path) -> None:
    sizes = ("--layers", 2, "--width", 16, "--heads", 2, "--context", 1100, "--steps", 2)
    packed = ("--config", "llama", "--data", "text.jsonl", "--packing", "isolated", *sizes)
    packed += ("--epochs", 1, "--lr", 0.01, "--generate-tokens", 2, "--batch-size", 2)
    runs = {
        "tensor": (*packed, "--tensor", 2, "--activation-checkpointing"),
        "pipeline": (*packed, "--pipeline", 2),
    }
    done = launch(prepare(tmp_path), runs)
    assert losses(done["pipeline"]) == pytest.approx(losses(done["tensor"]), rel=1e-4)
    assert "quadratic" not in done["pipeline"].out


@pytest.mark.slow
def test_a_gpt2_run_keeps_its_implementation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(prepare(tmp_path))
    tiny_model("gpt2").save_pretrained("base")
    saving = ("--checkpoint-every", 2, "--run-dir", "resumed")
    one_microbatch = ("--pipeline", 2, "--microbatches", 1)  # too few for 1F1B
    runs = {
        "whole": (*TUNE, "--batch-size", 2, "--fsdp", 2),
        "first": (*TUNE, "--batch-size", 2, "--fsdp", 2, *saving),
        "resumed": (*TUNE, "--batch-size", 4, *one_microbatch, "--resume", 4, *saving),
        "bundled": (*TUNE, "--batch-size", 2),
    }
    done = launch(tmp_path, runs)
    assert "resumes" in done["resumed"].out
    assert_same_training(done["resumed"], done["whole"])
    words = "--pretrained base --run-dir bundled --activation-checkpointing --comm serial"
    result = CliRunner().invoke(language.main, words.split(), catch_exceptions=False)
    assert result.exit_code == 2
    assert "not of a Transformers model" in " ".join(result.output.split())


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--fsdp 2", "add --config llama"),
        ("--config llama --pretrained base", "remove it or --pretrained"),
        ("--config llama --tensor 2", "that works is --pipeline 1 --tensor 1 --fsdp 1"),
        ("--config llama --fsdp 2 --shard optimizer", "needs the whole model on every rank"),
        ("--config llama --fsdp 2 --strategy gossip", "needs the whole model on every rank"),
        ("--config bert", "does not predict the next token"),
        ("--config base/config.json --context 16", "has a vocabulary of 48 tokens"),
        ("--config base --layers 3", "has its own sizes"),
        ("--config base", "takes at most 32 tokens"),
        ("--pretrained base", "has no model.safetensors"),
    ],
)
def test_bad_models_and_layouts_are_refused_before_the_data_is_read(
    options: str, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    tiny_model().config.save_pretrained("base")
    words = [*options.split(), "--data", "missing.txt", "--comm", "serial"]
    result = CliRunner().invoke(language.main, words, catch_exceptions=False)
    assert result.exit_code == 2
    assert said in " ".join(result.output.split())
    assert not Path("runs").exists()


def configured(name: str) -> Any:
    from hpc_dl.jobs.models.gpt_torch import Sizes
    from hpc_dl.jobs.training.causal_lm import CausalLM

    source = CausalLM(name, pretrained=False)
    source.configure(Bytes(), Sizes(Bytes().size, CONTEXT, 2, 16, 2), dropout=0.25)
    return source


@pytest.mark.slow
def test_the_options_apply_to_the_text_model_of_a_multimodal_config(tmp_path: Path) -> None:
    assert configured("gemma3").skeleton.num_parameters() < 100_000
    assert configured("gemma4").skeleton.num_parameters() < 1_000_000
    transformers.Gemma3Config().save_pretrained(tmp_path)
    assert configured(str(tmp_path)).config.text_config.attention_dropout == 0.25


def test_the_nearest_layout_is_one_that_the_model_supports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpc_dl.world.size", lambda: 2)
    with pytest.raises(OptionError, match="that works is --pipeline 1 --tensor 1 --fsdp 2"):
        configured("bloom").make_mesh(1, 4, 1)
