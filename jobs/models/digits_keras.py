"""A small convolutional network for 8 x 8 digit images, in Keras 3."""

import keras


def digits_cnn(classes: int = 10) -> keras.Model:
    """Build a network that maps (batch, 8, 8, 1) images to (batch, classes) logits.

    With Keras set to channels_first, the images are (batch, 1, 8, 8). The layers match those of
    ``hpc_dl.jobs.models.digits_torch``.
    """
    last = keras.config.image_data_format() == "channels_last"
    return keras.Sequential(
        [
            keras.Input((8, 8, 1) if last else (1, 8, 8)),
            keras.layers.Conv2D(32, 3, padding="same", activation="relu"),
            keras.layers.Conv2D(64, 3, padding="same", activation="relu"),
            keras.layers.MaxPooling2D(2),
            keras.layers.Flatten(),
            keras.layers.Dense(128, activation="relu"),
            keras.layers.Dense(classes),
        ]
    )
