"""Download files from the Hugging Face Hub."""

from pathlib import Path

from hpc_dl.errors import MissingComponentError, OptionError


def download(repository: str, file: str, subject: str, remedy: str) -> Path:
    """Download a file of a model repository unless it is cached, and return its path.

    Args:
        repository: A name on the Hub, such as ``distilbert/distilgpt2``.
        file: The file's name in the repository.
        subject: The start of an error message, such as ``"NAME is not a directory"``.
        remedy: What to do on a machine without internet access.

    Raises:
        MissingComponentError: huggingface_hub is not installed.
        OptionError: The download failed.
    """
    try:
        from huggingface_hub import hf_hub_download
    except ImportError as error:
        raise MissingComponentError(
            f"{subject}, and downloading it requires huggingface_hub, which is not installed; run "
            "`pip install 'hpc_dl[transformers]'`"
        ) from error
    try:
        return Path(hf_hub_download(repository, file))
    except Exception as error:  # Network errors and invalid names have no common base class.
        reason = (str(error).strip() or repr(error)).splitlines()[0]
        raise OptionError(
            f"{subject} and cannot be downloaded ({reason}); without internet access, {remedy}"
        ) from error
