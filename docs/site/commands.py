"""MkDocs hook that generates the reference of ``hpc-dl``, and lays out commands and outputs."""

import inspect
import re
from collections.abc import Iterator
from typing import Any

import click

from hpc_dl.cli import main

MARKER = "<!-- generated: commands -->"
_INLINE_CODE = re.compile(r"(?s)<pre\b.*?</pre>|<code>(?P<text>[^<]*)</code>")
#: A word with a hyphen, if it is short enough for a line on a phone.
_HYPHENATED = re.compile(r"(?<!\S)(?=\S*-)\S{2,30}(?!\S)")
_OUTPUT = re.compile(r'(<!-- output: \S+ -->\s*<div class="highlight)')


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Replace the marker with one section per command."""
    if MARKER not in markdown:
        return markdown
    root = click.Context(main, info_name="hpc-dl")
    return markdown.replace(MARKER, "\n\n".join(_subcommands(root, level=2)))


def on_page_content(html: str, **_: Any) -> str:
    """Mark for style.css the words that must not break at a hyphen, and the captured outputs."""

    def protect(code: re.Match[str]) -> str:
        if code["text"] is None:
            return code[0]
        text = _HYPHENATED.sub(r'<span class="word">\g<0></span>', code["text"])
        return f"<code>{text}</code>"

    return _OUTPUT.sub(r"\1 output", _INLINE_CODE.sub(protect, html))


def _subcommands(parent: click.Context, level: int) -> Iterator[str]:
    if not isinstance(parent.command, click.Group):
        return
    for name in parent.command.list_commands(parent):
        command = parent.command.get_command(parent, name)
        assert command is not None
        context = click.Context(command, parent, info_name=name)
        yield f"{'#' * level} {context.command_path}"
        yield _code(" ".join([context.command_path, *command.collect_usage_pieces(context)]))
        yield from _description(command)
        yield _options(context)
        yield from _subcommands(context, level + 1)


def _description(command: click.Command) -> Iterator[str]:
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        if paragraph.startswith("\b\n"):  # Click's mark of preformatted text: a title, then lines.
            _, title, body = paragraph.split("\n", 2)
            yield f"**{title}**"
            yield _code(inspect.cleandoc("\n" + body))
        else:
            yield paragraph


def _options(context: click.Context) -> str:
    records = filter(None, (option.get_help_record(context) for option in context.command.params))
    rows = [f"| {_cell(names, code=True)} | {_cell(text)} |" for names, text in records]
    return "\n".join(["| Option | Description |", "|---|---|", *rows]) if rows else ""


def _cell(text: str, code: bool = False) -> str:
    text = text.replace("<", "&lt;").replace("|", "&#124;").replace("[", "&#91;")
    if not code:
        return text
    # A non-breaking element per name, so that a line never ends between two dashes.
    return " ".join(f"<code>{word}</code>" for word in text.replace("&#124;", " &#124; ").split())


def _code(text: str) -> str:
    return f"```text\n{text}\n```"
