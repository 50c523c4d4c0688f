"""Decide whether Transformers builds a causal language model from a config, and which one."""

import logging
from typing import Any

from hpc_dl.world import rank

log = logging.getLogger("hpc_dl")


def is_transformers_config(config: object) -> bool:
    """Return whether an object is a config of Transformers, without importing that package."""
    return hasattr(config, "model_type")


def why_not_causal(config: Any) -> str | None:
    """Describe a model for which ``AutoModelForCausalLM`` is wrong; return None for all others."""
    import transformers

    kind = type(config)
    if kind in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        # The causal heads of BERT, BART and their like attend in both directions by default.
        is_encoder = kind in transformers.MODEL_FOR_MASKED_LM_MAPPING or config.is_encoder_decoder
        if not is_encoder or getattr(config, "is_decoder", False):
            return None
    elif kind in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        return (
            f"a multimodal {config.model_type} model, which Transformers cannot load as a language "
            "model with AutoModelForCausalLM"
        )
    return f"a {config.model_type} model, which does not predict the next token"


def warn_if_text_only(config: Any, model: Any) -> None:
    """Warn on rank 0 if a model has only the text part of its multimodal config."""
    if type(model.config) is not type(config) and rank() == 0:
        log.warning(
            "%s is multimodal, but only its language model is loaded. The result is a text-only "
            "%s, without the other parts, such as a vision tower",
            *(config.name_or_path or config.model_type, type(model).__name__),
        )
