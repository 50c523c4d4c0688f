"""JAX over the devices of all processes.

hpc-dl launch -n 2 --resumes examples/scripts/train_jax.py
"""

import os

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

jax.distributed.initialize()
rank, size = jax.process_index(), jax.process_count()
shards = NamedSharding(Mesh(jax.devices(), ("data",)), PartitionSpec("data"))


@jax.jit
def train(weights, x):
    """Return new weights, and the mean loss of all processes."""

    def mean_loss(weights):
        return jnp.mean((x @ weights - x.sum(axis=1)) ** 2)

    loss, gradient = jax.value_and_grad(mean_loss)(weights)
    return weights - 0.05 * gradient, loss


start, weights = 0, np.zeros(16, np.float32)
if os.path.exists("checkpoints/jax.npz"):  # resumes
    saved = np.load("checkpoints/jax.npz")
    start, weights = int(saved["step"]), saved["weights"]

for step in range(start, 200):
    own = jax.random.normal(jax.random.key(step * size + rank), (32, 16))
    weights, loss = train(weights, jax.make_array_from_process_local_data(shards, own))
    if step % 50 == 0:
        print(f"step {step}, rank {rank} of {size}: loss {loss:.4f}")
    if rank == 0 and step % 50 == 49:
        os.makedirs("checkpoints", exist_ok=True)
        np.savez("checkpoints/jax.part.npz", step=step + 1, weights=weights)
        os.replace("checkpoints/jax.part.npz", "checkpoints/jax.npz")
