"""``hvd.fit``: Keras' ``fit`` with the arguments of one process, run by all ranks.

`training` prepares the model and the callbacks, and calls ``model.fit``. `division` checks the data
and turns it into `shares`, which each rank reads itself, or into data that rank 0 reads (`readers`)
and deals out (`dealing`) over a `channel`. `seeds` gives each rank its own random numbers.

`marks` tells the step the size of the whole batch. `whole_batch`, `losses` and `logs` then make the
ranks' shares count as that batch, and `batch_axis` finds the losses that need all its rows.
`validation` identifies the validation samples for a restart.
"""
