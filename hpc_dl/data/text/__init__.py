"""Text datasets for language models: files, tokenizers and token windows."""
