"""Stop within an epoch, and resume on another number of ranks without missing an image.

hpc-dl launch -n 2 examples/data/resume.py --stop-after 10
hpc-dl launch -n 3 examples/data/resume.py
"""

import argparse

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import digits


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument(
        "--folder", default="checkpoints", help="a directory that all ranks can access"
    )
    parser.add_argument("--stop-after", type=int, metavar="STEPS")
    options = parser.parse_args()

    hvd.init()
    device = hvd.device()  # this rank's GPU, or the CPU
    torch.manual_seed(0)
    train = digits().train
    numbers = torch.arange(len(train))
    data = TensorDataset(torch.from_numpy(train.images), torch.from_numpy(train.labels), numbers)
    # 30 = 15 x 2 = 10 x 3: a step has the same images on 2 and on 3 ranks.
    loader = hvd.DataLoader(data, 30 // hvd.size(), shuffle=True, num_workers=1, remainder="drop")

    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    model.register_buffer("trained_on", torch.zeros(len(data)))  # how often each image was used
    model.to(device)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    hvd.broadcast_parameters(model.state_dict())

    checkpoint = Checkpointer(options.folder, may_change=["--stop-after", "break"])
    with checkpoint.track(model=model, optimizer=optimizer, sampler=loader):
        first = step = checkpoint.restore() or 0
        for _ in loader.epochs(1):
            for batch in loader:
                images, labels, chosen = (x.to(device) for x in batch)
                optimizer.zero_grad()
                cross_entropy(model(images), labels).backward()
                optimizer.step()
                model.trained_on[hvd.allgather(chosen)] += 1
                step += 1
                checkpoint.step()
                if step == options.stop_after:
                    break
            if step == options.stop_after:
                break  # Otherwise the loader would move on to the next epoch.

    if hvd.rank() == 0:
        print(f"steps {first + 1} to {step} on {hvd.size()} ranks")
        once, again = int((model.trained_on == 1).sum()), int((model.trained_on > 1).sum())
        print(f"{once} of {len(data)} images once, {again} more often")


# From Python 3.14 on, the loader's workers import this script.
if __name__ == "__main__":
    main()
