"""The accelerator's arithmetic gives the payloads of the host's codecs, bit for bit."""

import numpy as np
import pytest
import torch

from hpc_dl.compress import make
from hpc_dl.compress.device import Shard, kernels_of

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

CODECS = (
    "onebit",
    "int8",
    "int8:stochastic=true,block=64",
    "int4",
    "qsgd:norm=l2",
    "fp8",
    "natural",
)


@pytest.mark.parametrize("spec", CODECS)
def test_payloads_are_those_of_the_host(device, spec) -> None:
    codec, rng = make(spec).compressor, np.random.default_rng(0)
    for length, scale in ((1, 1), (1000, 1e-30), (1000, 1e29), (100_003, 1e-3)):
        x = (rng.standard_normal(length) * scale).astype(np.float32)
        sent = torch.from_numpy(x).to(device)
        (payload,) = kernels_of(codec).encode(sent, None, [Shard(0, length, 7)])
        assert payload.tobytes() == codec.encode(x, 7).tobytes(), (length, scale)
