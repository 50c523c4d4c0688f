"""ResNet-50 from ``keras.applications``, initialized for large-batch training."""

import keras


def resnet50(
    size: int,
    classes: int = 1000,
    norm: type[keras.layers.BatchNormalization] = keras.layers.BatchNormalization,
) -> keras.Model:
    """Build a ResNet-50 that maps ``size`` x ``size`` images to (batch, classes) logits.

    This variant has biases and strides in its 1 x 1 convolutions, so it has 25,583,592 trainable
    parameters for 1000 classes. The last batch-norm scale of each block starts at zero (Goyal et
    al., "Accurate, large minibatch SGD", 2017).

    Args:
        size: The image height and width, at least 32.
        classes: The number of classes.
        norm: The normalization layer, such as ``hvd.SyncBatchNormalization``.
    """
    last = keras.config.image_data_format() == "channels_last"
    model = keras.applications.ResNet50(
        weights=None,
        input_shape=(size, size, 3) if last else (3, size, size),
        classes=classes,
        classifier_activation=None,
    )
    if norm is not keras.layers.BatchNormalization:
        model = keras.models.clone_model(model, clone_function=lambda layer: _remake(layer, norm))
    for layer in model.layers:
        if layer.name.endswith("_3_bn"):
            layer.gamma.assign(keras.ops.zeros_like(layer.gamma))
    return model


def _remake(
    layer: keras.layers.Layer, norm: type[keras.layers.BatchNormalization]
) -> keras.layers.Layer:
    kind = norm if type(layer) is keras.layers.BatchNormalization else type(layer)
    return kind.from_config(layer.get_config())
