"""The language job trains on texts, resumes within an epoch, and writes what it has learned."""

import json
import re
from collections.abc import Mapping
from pathlib import Path

import in_turn
import numpy as np
import pytest
from click.testing import CliRunner
from job_runs import ROOT, TIMEOUT, Finished

from hpc_dl.cli import main
from hpc_dl.data import Bytes, load_tokens, split_text
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.pack import pack
from hpc_dl.jobs import language
from hpc_dl.observe import read_metrics

torch = pytest.importorskip("torch")

from torch.nn.functional import cross_entropy  # noqa: E402

from hpc_dl.jobs.training.gpt2_files import load_model, open_pretrained  # noqa: E402

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

#: A model that learns the text in seconds.
SMALL = ("--context", 16, "--layers", 2, "--width", 32, "--heads", 2, "--batch-size", 8)
SENTENCE = "She sells sea shells by the sea shore. "


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Mapping[str, Finished]:
    """Train on two ranks in several ways, in one launch."""
    folder = tmp_path_factory.mktemp("language")
    text = folder / "text.txt"
    text.write_text(SENTENCE * 120, newline="\r\n")
    every = ("--data", text, *SMALL, "--lr", 0.01, "--epochs", 2, "--checkpoint-every", 5)
    straight = folder / "straight"
    rows = folder / "text.jsonl"
    rows.write_text((json.dumps({"id": "zzzz", "text": SENTENCE * 6}) + "\n") * 20)
    pack(rows, folder / "tokens", PackOptions(tokenizer="bytes", length=16))
    briefly = (*SMALL, "--lr", 0.01, "--epochs", 1, "--generate-tokens", 0)
    runs: Mapping[str, tuple[object, ...]] = {
        "straight": (*every, "--dropout", 0.05, "--generate", "She sells"),
        "resumed": (*every, "--dropout", 0.05, "--resume", 25, "--run-dir", straight),
        "sharded": (*every, "--dropout", 0.05, "--shard", "gradients"),
        "pipeline": (*every, "--steps", 3, "--pipeline", 2, "--generate", "She sells"),
        "packed": ("--data", folder / "tokens", *briefly),
        "rows": ("--data", rows, *briefly),
        "tuned": (
            *("--pretrained", straight / "model", "--data", text, "--context", 16),
            *("--epochs", 1, "--steps", 2, "--strategy", "local_sgd:every=2"),
        ),
    }
    job = ROOT / "jobs" / "language.py"
    said = in_turn.run(
        {
            name: in_turn.Script(folder, [job, "--run-dir", folder / name, *options])
            for name, options in runs.items()
        },
        ranks=2,
        timeout=TIMEOUT,
    )
    return {name: Finished("FAILED" in out, out, "", folder / name) for name, out in said.items()}


def weights(run: Finished) -> str:
    """Return the digest that a run has printed."""
    return re.findall(r"weights +│ (\w+)", run.out)[0]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_it_learns_and_writes_a_text(trained: Mapping[str, Finished]) -> None:
    run = trained["straight"]
    assert run.summary["test_perplexity"] < 8  # 13 would be that of the frequencies
    assert run.summary["tokens_per_second"] > 0
    assert "tokens/s" in run.out
    assert "\n[0] She sells" in run.out
    assert (run.folder / "generated.txt").exists()
    assert len(read_metrics(run.folder / "metrics.jsonl")) == 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["packed", "rows"])
def test_it_trains_on_the_text_of_tables(trained: Mapping[str, Finished], name: str) -> None:
    run = trained[name]
    assert set((run.folder / "generated.txt").read_text()) <= {*SENTENCE, "\0"}
    assert run.summary["test_perplexity"] < 16
    assert run.summary["context"] == (15 if name == "packed" else 16)


@pytest.mark.slow
def test_it_resumes_to_the_same_weights(trained: Mapping[str, Finished]) -> None:
    assert "resumes after step 8 of 17" in trained["resumed"].out
    assert weights(trained["resumed"]) == weights(trained["straight"])


@pytest.mark.slow
def test_a_sharded_optimizer_gives_the_same_weights(trained: Mapping[str, Finished]) -> None:
    assert weights(trained["sharded"]) == weights(trained["straight"])


@pytest.mark.slow
def test_the_layers_of_a_pipeline_become_one_model(trained: Mapping[str, Finished]) -> None:
    run = trained["pipeline"]
    model = load_model(open_pretrained(str(run.folder / "model")))
    text = load_tokens([run.folder.parent / "text.txt"], "utf-8", Bytes(), run.folder)
    tested = split_text(text, 16, Bytes.size, seed=1, most_tested=3 * 8).test
    tokens, following = map(torch.from_numpy, tested.batch(np.arange(len(tested))))
    with torch.no_grad():
        loss = cross_entropy(model(tokens).flatten(0, 1), following.flatten())
    assert loss.item() == pytest.approx(run.summary["test_loss"], rel=1e-5)


@pytest.mark.slow
def test_ranks_generate_together_what_the_whole_model_does(trained: Mapping[str, Finished]) -> None:
    """Asked later, one process continues the text, and needs nothing but the folder of the run."""
    folder = trained["pipeline"].folder
    together = (folder / "generated.txt").read_bytes()
    (folder / "generated.txt").unlink()
    options = ["--run-dir", str(folder), "--generate", "She sells", "--comm", "serial"]
    assert CliRunner().invoke(language.main, options).exit_code == 0
    assert (folder / "generated.txt").read_bytes() == together
    assert together.startswith(b"She sells")


@pytest.mark.slow
def test_a_checkpoint_is_exported_for_transformers(trained: Mapping[str, Finished]) -> None:
    transformers, folder = pytest.importorskip("transformers"), trained["straight"].folder
    options = ["--format", "transformers", "--dtype", "bfloat16", "--to", str(folder / "out")]
    assert CliRunner().invoke(main, ["checkpoint", "export", *options, str(folder)]).exit_code == 0
    ours = load_model(open_pretrained(str(folder / "out")))
    theirs = transformers.AutoModelForCausalLM.from_pretrained(folder / "out").float()
    tokens = torch.tensor([list(b"She sells")])
    with torch.no_grad():
        torch.testing.assert_close(ours(tokens), theirs(tokens).logits, atol=1e-4, rtol=1e-4)


@pytest.mark.slow
def test_it_goes_on_from_a_trained_model(trained: Mapping[str, Finished]) -> None:
    summary = trained["tuned"].summary
    assert (summary["layers"], summary["width"], summary["lr"]) == (2, 32, 5e-5)
    assert summary["test_perplexity"] < 8


@pytest.mark.slow  # It downloads 350 MB.
def test_a_pretrained_model_by_name_computes_what_transformers_does() -> None:
    from transformers import AutoModelForCausalLM

    name = "distilbert/distilgpt2"
    ours = load_model(open_pretrained(name)).eval()
    theirs, tokens = AutoModelForCausalLM.from_pretrained(name), torch.arange(100, 116)[None]
    with torch.no_grad():
        torch.testing.assert_close(ours(tokens), theirs(tokens).logits, atol=1e-3, rtol=1e-4)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--framework", "keras"], "'keras' is not 'torch'"),
        (["--encoding", "utf-9"], "'utf-9' is not a known encoding"),
        (["--width", "10"], "--width 10 is not divisible by --heads 4"),
        (["--data", "missing.txt"], "missing.txt: cannot be read"),
        (["--data", "short.txt"], "has 0 sequences of 128 tokens for 1 ranks; use more text"),
        (["--pretrained", "."], "config.json does not describe a model"),
    ],
)
def test_bad_options_are_refused_before_training(
    options: list[str], said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("short.txt").write_text("short")
    result = CliRunner().invoke(language.main, [*options, "--comm", "serial"])
    assert result.exit_code == 2
    assert said in " ".join(result.output.split())
    assert not Path("runs").exists()
