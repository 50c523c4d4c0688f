"""32 real ranks on 8 test hosts train and save, and 24 resume. ``pytest -s`` prints the counts."""

import json
import sys
from pathlib import Path

import pytest
import torch
from network_hosts import Hosts

from hpc_dl.comm.torch.tree import Tree
from hpc_dl.launch.driver.request import Request, launch
from scale import phases_start, real_rank
from scale.harness import node_of

pytestmark = pytest.mark.system

TESTS = Path(__file__).parents[1]
PER_NODE, TIMEOUT = 4, 900


def run(nodes, directory):
    with Hosts(nodes, None) as hosts:
        request = Request(
            script=real_rank.__file__,
            arguments=[str(directory)],
            ranks=nodes * PER_NODE,
            mpirun_options=hosts.mpirun_options(PER_NODE),
            timeout=TIMEOUT,
            environment={
                "MASTER_ADDR": hosts.address(0),
                "MASTER_PORT": "29533",
                "OMP_NUM_THREADS": "1",
                "PYTHONPATH": f"{TESTS}:{TESTS / 'support'}",
            },
        )
        assert launch(request, sys.stdout.buffer, sys.stderr.buffer).code == 0
    files = [directory / f"{request.ranks}-{rank}.json" for rank in range(request.ranks)]
    return [json.loads(file.read_text()) for file in files]


@pytest.mark.slow  # It imports torch 56 times, and needs 10 GB of memory.
@pytest.mark.timeout(2 * TIMEOUT + 60)
@pytest.mark.needs("hosts")
def test_real_ranks_have_the_counts_of_the_simulation(tmp_path):
    model, optimizer = real_rank.new_model()
    gradient_bytes = sum(p.nbytes for p in model.parameters())
    for nodes, first in ((8, 0), (6, real_rank.STEPS)):
        ranks = run(nodes, tmp_path)
        for step in range(first, first + real_rank.STEPS):
            real_rank.train_step(model, optimizer, step)
        expected = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
        weights = [rank.pop("weights") for rank in ranks]
        assert all(own == weights[0] for own in weights)
        torch.testing.assert_close(torch.tensor(weights[0]), expected)

        most = {key: max(rank[key] for rank in ranks) for key in ranks[0]}
        opens, simulated = sum(rank["opens"] for rank in ranks), phases_start.init(len(ranks))
        print(f"{len(ranks)} ranks: at most {most}; {opens} opens in all; simulated: {simulated}")
        assert (most["nodes"], most["first_step"]) == (nodes, first)
        assert most["store_operations"] <= simulated["store_operations"]
        assert most["sockets"] <= 64
        assert most["threads"] <= 16
        assert opens <= 4 * len(ranks)
        hosts = [node_of(number, PER_NODE) for number in range(len(ranks))]
        for number, rank in enumerate(ranks):
            # The simulated start makes no collective, which adds a thread per tree neighbor.
            # One more thread of rank 0 waits for the store's process.
            neighbors = len(Tree(None, number, hosts).children) + (number > 0)
            assert rank["threads_at_start"] == simulated["threads"] + neighbors + (number == 0)
            agreement, gradients = rank["allreduce_bytes"]
            assert agreement == 32
            assert gradients >= gradient_bytes
