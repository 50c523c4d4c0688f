"""Hide the settings and arguments that look like secrets, in text that others may read."""

import re
import shlex
from collections.abc import Sequence

HIDDEN = "(hidden)"
_SECRET = re.compile(r"secret|passw|credential|(api|private|access).?key", re.IGNORECASE)
_TOKEN = re.compile(r"token(?!iz)", re.IGNORECASE)
_SPECIAL_TOKEN = re.compile(r"(?<![a-z])(bos|eos|pad|unk|sep|cls|mask).?token", re.IGNORECASE)
#: A count such as 512, 1e9 or 10B, or a flag.
_HARMLESS = re.compile(r"-?[\d_.,]{1,16}(e\+?\d{1,2}|[kmbgt])?|true|false|none", re.IGNORECASE)
_URL_PASSWORD = re.compile(r"(?<=://)[^/@\s]+(?=@)")


def is_secret(name: str, value: str) -> bool:
    """Guess whether a setting is a secret. Options about language-model tokens are not.

    >>> is_secret("--hf-token", "hf_abc"), is_secret("--max-tokens", "512")
    (True, False)
    """
    if _SECRET.search(name):
        return True
    if not _TOKEN.search(_SPECIAL_TOKEN.sub("", name)):
        return False
    return name.lower().endswith("token") or not _HARMLESS.fullmatch(value)


def redact(name: str, value: str) -> str:
    """Return the value of a setting without secrets."""
    return HIDDEN if is_secret(name, value) else _URL_PASSWORD.sub(HIDDEN, value)


def redact_words(command: Sequence[str]) -> list[str]:
    """Return the words of a command without secrets."""
    shown = []
    option = ""
    for word in map(str, command):
        # A word may hold several assignments, as in --env=API_KEY=abc.
        ends = [match.end() for match in re.finditer("=", word)]
        secret = next((end for end in ends if is_secret(word[: end - 1], word[end:])), None)
        if not word.startswith("--") and is_secret(option, word):
            shown.append(HIDDEN)
        else:
            rest = word if secret is None else word[:secret] + HIDDEN
            shown.append(_URL_PASSWORD.sub(HIDDEN, rest))
        option = word if word.startswith("-") and "=" not in word else ""
    return shown


def redact_command(command: Sequence[str]) -> str:
    """Return a command line without secrets, which ``shlex.split`` divides into `redact_words`.

    >>> redact_command(["train.py", "--token", "abc", "--env=API_KEY=abc"])
    'train.py --token (hidden) --env=API_KEY=(hidden)'
    """
    return " ".join(map(_quote, redact_words(command)))


def _quote(word: str) -> str:
    """Quote a word for the shell, unless only the parentheses of `HIDDEN` need it."""
    plain = word.replace(HIDDEN, "x")
    return word if shlex.quote(plain) == plain else shlex.quote(word)
