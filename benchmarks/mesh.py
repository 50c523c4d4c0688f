"""Measure ``hvd.parallelize``: memory while loading, step time, and building a 70B layout.

    hpc-dl launch -n 2 benchmarks/mesh.py load [--model NAME]
    hpc-dl launch -n 2 benchmarks/mesh.py step [--steps 40]
    python benchmarks/mesh.py meta
    hpc-dl launch -n 2 benchmarks/mesh.py loss

``load`` reports how far a rank's resident memory rises while it loads a pretrained model. ``step``
alternates between two copies of a Llama, one on plain FSDP2. ``meta`` builds single ranks of a
512-GPU job on the meta device, with a fake process group; the training state is the float32
weights, their gradients and Adam's moments. ``loss`` needs GPUs, and reports how far their
allocated memory rises from the start of the output layer to the end of its backward pass.

With ``shard=2``, FSDP frees about 0.8 GB during ``loss``, which lowers both of its figures. To run
``loss`` on mock GPUs, set the variables that ``test_loss_memory.py`` sets.
"""

import argparse
import ctypes
import functools
import gc
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import printing
import torch
import torch.distributed as dist
import transformers
from torch.distributed.fsdp import fully_shard

import hpc_dl.torch as hvd
from hpc_dl.errors import OptionError
from hpc_dl.torch.parallel import chunked_loss
from hpc_dl.torch.parallel.blueprint import Blueprint
from hpc_dl.torch.parallel.build import Settings, check_model, distribute
from hpc_dl.torch.parallel.sharding import PIPELINE, REPLICATE, SHARD, TENSOR, make_device_mesh
from hpc_dl.world.layout import check_layout
from hpc_dl.world.process_mesh import place

CPU = torch.device("cpu")


def llama(layers: int, width: int, heads: int, kv_heads: int, mlp: int, vocabulary: int) -> Any:
    """Return the config of a Llama."""
    return transformers.LlamaConfig(
        num_hidden_layers=layers,
        hidden_size=width,
        num_attention_heads=heads,
        num_key_value_heads=kv_heads,
        intermediate_size=mlp,
        vocab_size=vocabulary,
    )


def own_elements(model: torch.nn.Module) -> int:
    """Return the number of parameter elements on this rank."""
    return sum(getattr(p, "_local_tensor", p).numel() for p in model.parameters())


def resident(key: str) -> int:
    """Return ``VmRSS`` or ``VmHWM`` of this process, in bytes."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * int(next(line for line in lines if line.startswith(key)).split()[1])


def load(name: str) -> printing.Results:
    """Compare the peak memory while loading with the rank's share plus the largest tensor."""
    rows = []
    for kind in ("shard", "pipeline", "tensor"):
        mesh = hvd.mesh(**{kind: hvd.size()})
        try:
            hvd.parallelize(name, mesh, device=CPU, num_hidden_layers=hvd.size())  # loads the code
        except OptionError as error:
            if hvd.rank() == 0:
                print(error)
            continue
        gc.collect()
        ctypes.CDLL(None).malloc_trim(0)  # Memory that is reused would not count.
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        before = resident("VmRSS")
        model = hvd.parallelize(name, mesh, device=CPU).module
        peak, share = resident("VmHWM") - before, 4 * own_elements(model)
        largest = max(hvd.allgather_object(max(4 * p.numel() for p in model.parameters())))
        for rank, sizes in enumerate(hvd.allgather_object((share, largest, share + largest, peak))):
            rows.append([f"{kind}={hvd.size()}", str(rank), *(f"{n / 1e6:.0f}" for n in sizes)])
        del model
    columns = ("layout", "rank", "own share", "largest tensor", "bound", "peak")
    return printing.Results(f"MB per rank while loading {name} in float32", columns, rows)


def step(steps: int) -> printing.Results:
    """Time steps of ``hvd.parallelize`` and of plain FSDP2, in turn."""
    config, device = llama(4, 256, 8, 4, 704, 2048), hvd.device()
    ours = hvd.parallelize(config, hvd.mesh(shard=-1))
    torch.manual_seed(0)
    plain = transformers.AutoModelForCausalLM.from_config(config).to(device)
    for module in (*plain.model.layers, plain):
        fully_shard(module, mesh=ours.device_mesh[SHARD])
    tokens = torch.randint(config.vocab_size, (4, 128), device=device)
    batch = {"input_ids": tokens, "labels": tokens}
    ways = [
        (lambda: plain(**batch, use_cache=False).loss.backward(), plain),
        (lambda: ours.step(batch), ours),
    ]
    optimizers = [torch.optim.AdamW(model.parameters(), 1e-4) for _, model in ways]
    seconds = np.zeros((3 + steps, 2))
    for number in range(len(seconds)):
        for way in (number % 2, 1 - number % 2):
            hvd.barrier()
            start = time.perf_counter()
            ways[way][0]()
            optimizers[way].step()
            optimizers[way].zero_grad()
            if device != CPU:
                torch.accelerator.synchronize()
            hvd.barrier()
            seconds[number, way] = time.perf_counter() - start
    seconds = seconds[3:]
    low, middle, high = statistics.quantiles(100 * (seconds[:, 1] / seconds[:, 0] - 1))
    medians = [f"{1e3 * each:.1f}" for each in np.median(seconds, axis=0)]
    row = [f"shard={hvd.size()}", *medians, f"{middle:+.1f} % ({low:+.1f} to {high:+.1f})"]
    columns = ("layout", "FSDP2", "parallelize", "difference: median (quartiles)")
    return printing.Results(f"ms/step of a 4M Llama, {steps} pairs of steps", columns, [row])


def meta() -> printing.Results:
    """Build the first and the last rank of some layouts of Llama 3 70B on 512 GPUs."""
    from torch.testing._internal.distributed.fake_pg import FakeStore

    config, size, rows = llama(80, 8192, 64, 8, 28672, 128256), 512, []
    settings = Settings(activation_checkpointing=True, dtype=torch.bfloat16, microbatches=16)
    for degrees, rank in [((1, 8, 64), 0), ((1, 1, 128), 0), ((4, 8, 8), 0), ((4, 8, 8), 511)]:
        dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=size)
        start, layout = time.process_time(), check_layout(size, *degrees)
        ranks = place([str(each // 8) for each in range(size)], layout)
        replica, stage, shard, tensor = np.argwhere(ranks == rank)[0].tolist()
        data = hvd.ProcessSet(ranks[:, stage, :, tensor].flatten())
        pipeline = hvd.ProcessSet(ranks[replica, :, shard, tensor])
        place_in_data = replica * layout.shard + shard, layout.replicas * layout.shard
        mesh = hvd.Mesh(data, pipeline, *place_in_data, stage, layout.pipeline)
        mesh.ranks, mesh.tensor_size, mesh.shard_size = ranks, layout.tensor, layout.shard
        model = Blueprint(config, None, {}, in_float32=True).model
        total, plan = own_elements(model), check_model(model, mesh, settings)
        grid = make_device_mesh(ranks, "cpu", (PIPELINE, REPLICATE, SHARD, TENSOR))
        distribute(model, mesh, grid, plan, settings, CPU)
        seconds, own = time.process_time() - start, own_elements(model)
        figures = f"{own / 1e6:.0f}", f"{16 * own / 1e9:.2f}", f"{seconds:.1f}"
        rows.append([f"{layout}, replicas={layout.replicas}", str(rank), *figures])
        dist.destroy_process_group()
    columns = ("layout", "rank", "M parameters", "GB of training state", "CPU s to build")
    return printing.Results(f"Llama with {total / 1e9:.1f}B parameters on 512 ranks", columns, rows)


def loss_bytes(head: torch.nn.Module, step: Callable[[], Any]) -> int:
    """Return the peak memory of the output layer and the loss, including the layer's gradients."""
    marks = []

    def begin(module: torch.nn.Module, args: Any) -> None:
        torch.accelerator.reset_peak_memory_stats()
        marks.append(torch.accelerator.memory_allocated())
        args[0].register_hook(lambda _: marks.append(torch.accelerator.max_memory_allocated()))

    with head.register_forward_pre_hook(begin):
        step()
    return marks[1] - marks[0]


def loss() -> printing.Results:
    """Compare the memory of the loss with whole logits and in chunks, in bfloat16."""
    config = llama(1, 2048, 2, 2, 64, 128_000)
    config.tie_word_embeddings = True
    tokens = torch.zeros(8, 1024, dtype=torch.int64, device=hvd.device())
    batch = {"input_ids": tokens, "labels": tokens}

    def autocast_step() -> None:
        with torch.autocast(tokens.device.type, torch.bfloat16), chunked_loss.chunked_loss(model):
            found = model(**batch, use_cache=False).loss
        found.backward()

    rows, threshold = [], chunked_loss.MOST_WHOLE
    for layout in ("autocast", "shard", "tensor"):
        if layout == "autocast":
            with hvd.device():
                model = transformers.LlamaForCausalLM(config)
            head, step = model.lm_head, autocast_step
        else:
            model = hvd.parallelize(config, hvd.mesh(**{layout: hvd.size()}), dtype=torch.bfloat16)
            head, step = model.module.lm_head, functools.partial(model.step, batch)
        sizes = []
        for most_whole in (1 << 62, threshold):
            chunked_loss.MOST_WHOLE = most_whole
            sizes.append(loss_bytes(head, step))
            model.zero_grad()
        name = layout if layout == "autocast" else f"{layout}={hvd.size()}"
        rows.append([name, *(f"{x / 1e9:.2f}" for x in sizes), f"{sizes[1] / sizes[0]:.3f}"])
    title = "The loss of 8,192 tokens, with a vocabulary of 128,000 and a width of 2,048"
    return printing.Results(title, ("layout", "whole logits, GB", "in chunks, GB", "ratio"), rows)


def main() -> None:
    """Run one measurement."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("what", choices=("load", "step", "meta", "loss"))
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=40)
    options = parser.parse_args()
    hvd.init()
    if options.what == "load":
        results = load(options.model)
    elif options.what == "loss":
        results = loss()
    else:
        results = step(options.steps) if options.what == "step" else meta()
    if hvd.rank() == 0:
        printing.show(results)


if __name__ == "__main__":
    main()
