"""A pretrained model embeds 20,000 texts through a time limit, a dead node and a resize."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from disturbances import log_of, wait_for_the_end
from slurm_cluster import TIMEOUT, Cluster
from waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs("slurm")]

MODEL = "sentence-transformers/all-MiniLM-L6-v2"


@pytest.mark.timeout(2400, method="signal")
def test_the_embeddings_equal_those_of_one_process(cluster: Cluster, tmp_path: Path) -> None:
    import embedding
    import pyarrow.parquet as pq
    import torch
    from transformers import AutoModel, AutoTokenizer

    model = tmp_path / "model"  # The nodes cannot reach the Hub.
    for kind in (AutoModel, AutoTokenizer):
        kind.from_pretrained(MODEL).save_pretrained(model)
    shutil.copy(embedding.__file__, tmp_path)
    run = tmp_path / "run"
    (tmp_path / "hold").touch()

    def wait_for(text: str, times: int = 1) -> None:
        assert wait_until(lambda: log_of(run).count(text) >= times, 2 * TIMEOUT), log_of(run)

    def journals(start: int) -> dict[Path, int]:
        return {x: x.stat().st_size for x in tmp_path.glob(f"out.partial/*-{start}.journal")}

    def wait_for_journals(start: int) -> None:
        assert wait_until(lambda: len(journals(start)) >= 2, 2 * TIMEOUT), log_of(run)

    options = ("--nodes=2", "--time=120", "--set=warn_seconds=1800", "--set=preflight=false")
    cluster.submit(tmp_path, "embedding.py", *options, "--run-dir=run", "--", model, "out")
    (job,) = json.loads((run / "submit.json").read_text())["jobs"]
    wait_for_journals(1)
    cluster.slurm("scontrol", "update", f"JobId={job}", "TimeLimit=30")  # The warning is now due.
    wait_for("saved; requeued")
    cluster.slurm("scontrol", "update", f"JobId={job}", "TimeLimit=120")

    wait_for_journals(2)
    first_records = journals(2)
    assert wait_until(lambda: journals(2) != first_records, TIMEOUT), log_of(run)
    (status,) = json.loads(cluster.hpc_dl(tmp_path, "status", "run", "--json").stdout)
    assert any(re.match(r"[1-9]\d? %", str(x)) for x in status.values()), status
    nodes = cluster.slurm("squeue", "--noheader", "--format=%N", "-j", job).strip()
    lost = cluster.slurm("scontrol", "show", "hostnames", nodes).split()[0]  # It holds the lock.
    cluster.power_off(lost)
    try:
        wait_for_journals(3)
    finally:
        cluster.power_on(lost)

    assert cluster.hpc_dl(tmp_path, "cancel", "run").returncode == 0
    assert wait_until(cluster.is_idle, TIMEOUT)
    assert not (tmp_path / "out").exists()
    (tmp_path / "hold").unlink()
    resumed = cluster.hpc_dl(tmp_path, "resume", "run", "--nodes=3")
    assert resumed.returncode == 0, resumed.stderr

    texts = embedding.texts()
    embed = embedding.embedder(model)
    size = embedding.BATCH_SIZE
    with torch.no_grad():
        expected = torch.cat([embed(texts[i : i + size]) for i in range(0, len(texts), size)])
    wait_for("hpc-dl: finished")
    wait_for_the_end(run)

    log = log_of(run)
    assert re.findall(r"embedding on (\d) ranks", log) == ["2", "2", "2", "3"], log
    stopped = [int(x) for x in re.findall(r"stored (\d+) of the 313 batches", log)]
    continued = [int(x) for x in re.findall(r"continuing \S+ after (\d+) of 313", log)]
    assert stopped[0] == continued[0] < continued[1] < continued[2] == stopped[-1], log
    table = pq.read_table(tmp_path / "out")
    assert table["index"].to_pylist() == list(range(20_000))
    assert table["text"].to_pylist() == texts
    found = np.stack(table["embedding"].to_numpy())
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-6)
    files = list(tmp_path.glob("out/*.parquet"))
    assert len(files) <= 12
    assert not (tmp_path / "out.partial").exists()
    print(log, f"{len(files)} files, largest difference {abs(found - expected.numpy()).max():g}")
