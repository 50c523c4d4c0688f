"""Predict energies and forces with the weights from forces.py, in plain PyTorch.

python examples/science/predict.py potential.safetensors
"""

import argparse

import torch
from potential import Potential, clusters, collate, describe, error_sums
from safetensors.torch import load_file

parser = argparse.ArgumentParser()
parser.add_argument("weights", help="the file from `hpc-dl checkpoint export`")

model = Potential().eval()
model.load_state_dict(load_file(parser.parse_args().weights))
batch = collate(clusters(100, seed=1))
with torch.no_grad():
    print(describe(error_sums(model, batch)))
