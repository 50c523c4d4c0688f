"""MultiWorkerMirroredStrategy with a custom training loop.

hpc-dl launch -n 2 --resumes examples/scripts/train_tf_distribute.py
"""

import tempfile

import tensorflow as tf

strategy = tf.distribute.MultiWorkerMirroredStrategy()  # before any other operation
rank, size = strategy.cluster_resolver.task_id, strategy.num_replicas_in_sync

with strategy.scope():
    weights = tf.Variable(tf.zeros((16, 1)))
    step = tf.Variable(0, dtype=tf.int64)


@tf.function
def train(x):
    """Run a step on all workers, and return this worker's loss."""

    def on_replica(x):
        with tf.GradientTape() as tape:
            error = x @ weights - tf.reduce_sum(x, axis=1, keepdims=True)
            loss = tf.reduce_mean(error**2)
        gradient = tape.gradient(loss, weights)
        mean = tf.distribute.get_replica_context().all_reduce("MEAN", gradient)
        weights.assign_sub(0.05 * mean)
        return loss

    return strategy.run(on_replica, args=(x,))


# All workers must save, but only the first worker's files are used.
folder = "checkpoints/tf_distribute"
saved = tf.train.Checkpoint(weights=weights, step=step)
saved.restore(tf.train.latest_checkpoint(folder))  # resumes
own = folder if rank == 0 else tempfile.mkdtemp()
manager = tf.train.CheckpointManager(saved, own, max_to_keep=3)

while step < 200:
    loss = train(tf.random.normal((32, 16)))
    if step % 50 == 0:
        print(f"step {step.numpy()}, rank {rank} of {size}: loss {loss.numpy():.4f}")
    step.assign_add(1)
    if step % 50 == 0:
        manager.save()
