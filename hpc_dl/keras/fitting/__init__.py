"""``hvd.fit``: Keras' ``fit`` with the arguments of one process, run by all ranks.

`training` prepares the model and the callbacks, and calls ``model.fit``. `division` checks that the
ranks have passed the same data, and turns it into `shares`, or into `pipelines` of ``tf.data``.
`seeds` gives each rank its own random numbers.
"""
