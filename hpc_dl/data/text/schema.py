"""Decide which columns of a table hold its documents or conversations, and read them from a row.

Only conventional column names are recognized. Anything else needs an option, because a model that
is trained on the wrong column still reports a falling loss.
"""

import ast
import json
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from hpc_dl.data.listing import shortened
from hpc_dl.data.packing.options import ROLES, PackOptions, named_types, unknown_column
from hpc_dl.errors import OptionError

Message = dict[str, Any]
#: Columns with a document, in order of preference.
_TEXT = ("text", "content")
#: Columns with a list of messages.
_CHAT = ("messages", "conversations", "conversation")
#: ShareGPT's names for roles.
_SPEAKERS = {"human": "user", "gpt": "assistant"}
#: Columns that change what the others mean, and the kind of dataset that they indicate.
_OTHER_KINDS = {
    "role": "each row seems to be one message, not a conversation",
    "rejected": "it seems to hold preferences, which are not supported",
    **dict.fromkeys(("image", "images", "videos", "audios"), "its media would be ignored"),
}
#: The start of a list of messages that is stored as a string, as in a CSV file.
_SERIALIZED = re.compile(r"""\s*\[\s*\{\s*["']""")
#: The start of such a list if its first field is a usual role.
_CONVERSATION = re.compile(
    _SERIALIZED.pattern + rf"""(role|from)["']\s*:\s*["']({"|".join([*ROLES, *_SPEAKERS])})["']"""
)
#: The fields that leave a message out of the loss: OpenAI's, axolotl's and ms-swift's.
LOSS_FLAGS = ("weight", "train", "training", "loss")
#: The fields in which datasets keep the reasoning before an answer.
REASONING = ("reasoning_content", "reasoning", "thinking")


class RowError(ValueError):
    """A row cannot be trained on. The caller adds the file and the row to the message."""


class Conversation(NamedTuple):
    """The messages of a row, in the form that chat templates take."""

    messages: list[Message]
    trained: list[int]
    """The indices of the assistant's messages to train on."""
    tools: list[Any] | None = None


class Schema(NamedTuple):
    """The columns that hold a table's text: ``text``, ``messages``, or a prompt and its answer."""

    text: str | None = None
    messages: str | None = None
    prompt: tuple[str, ...] = ()
    completion: str | None = None
    system: str | None = None
    tools: str | None = None

    @property
    def columns(self) -> list[str]:
        """All columns that are read."""
        names = (self.text, self.messages, *self.prompt, self.completion, self.system, self.tools)
        return list(dict.fromkeys(name for name in names if name is not None))

    def conversation(self, row: Mapping[str, Any], roles: Mapping[str, str]) -> Conversation:
        """Return the conversation in a row; ``roles`` translates further names of roles.

        Raises:
            RowError: The row is malformed, or has nothing to train on.
        """
        if self.messages is not None:
            given, answers = [], _messages(row.get(self.messages), self.messages, roles)
        else:
            assert self.completion is not None
            given = _turns(row, self.prompt, "user", roles)
            is_chat = any(_holds_turns(row.get(name), "user", roles, False) for name in self.prompt)
            answers = _turns(row, (self.completion,), "assistant", roles, is_chat)
            if not given:
                raise RowError(f"has no value in the column {self.prompt[0]}")
        system = _turns(row, (self.system,), "system", roles) if self.system else []
        own = [m["content"] for m in (*given, *answers) if m["role"] == "system"]
        if system and own and system[0]["content"] != own[0]:
            raise RowError(f"has a system message, and another one in the column {self.system}")
        given = given if own else [*system, *given]
        trained = [n for n, message in enumerate(answers, len(given)) if _is_trained(message)]
        if not trained:
            raise RowError("has nothing to train on: it has no answer of the assistant")
        tools = _parsed(row.get(self.tools) or None, self.tools) if self.tools else None
        return Conversation([*given, *answers], trained, tools or None)


def has_conversations(names: Collection[str], options: PackOptions) -> bool:
    """Return whether the options or the names of a table's columns indicate conversations."""
    lower = {name.lower() for name in named_types(options.column) or names}
    is_pair = {"prompt", "completion"} <= lower and "label" not in lower
    is_named = len(options.column) < 2 and (is_pair or not lower.isdisjoint(_CHAT))
    return bool(options.prompt_column) or is_named


def find_schema(
    path: str, types: Mapping[str, str], first: Callable[[str], Any], options: PackOptions
) -> Schema:
    """Return the columns to train on.

    Args:
        path: The table, for error messages.
        types: The type of each of its columns.
        first: Returns the first value of a column, or None.
        options: The options that select columns.

    Raises:
        OptionError: The meaning of the table is not certain, or an option names no column of it.
    """
    named = {
        name.lower(): name for name in types if name == name.lower() or name.lower() not in types
    }
    options = options.spelled_as(types)
    chosen = named_types(options.column)
    for name in (*chosen, *options.prompt_column, *filter(None, [options.completion_column])):
        if name not in types:
            raise OptionError(f"{path}: {unknown_column(name, types)}")
    if options.prompt_column:
        schema = Schema(prompt=options.prompt_column, completion=options.completion_column)
    elif chosen or len(types) == 1:
        schema = Schema(text=next(iter(chosen or types)))
    else:
        schema = _by_convention(path, named)
    if schema.text is not None and chosen.get(schema.text) not in ("text", "tokens"):
        name = schema.text
        if name.lower() in _CHAT or _is_list_of_messages(first(name)):
            schema = Schema(messages=name)
        elif types[name] != "text":
            raise OptionError(
                f"{path} needs a text column, but not all values of {name} are strings; correct "
                f"them, or pass --column {name}:text to train on them as they are written in JSON"
            )
    if schema.text is not None:
        options.check_documents(path)
        return schema
    others = {key: name for key, name in named.items() if name not in schema.columns}
    system = others.get("system", others.get("system_prompt"))
    return schema._replace(system=system, tools=others.get("tools"))


def _by_convention(path: str, named: Mapping[str, str]) -> Schema:
    """Return the only schema that the names of the columns allow; ``named`` has lowercase keys."""
    found = [Schema(text=named[name]) for name in _TEXT if name in named][:1]
    found += [Schema(messages=named[name]) for name in _CHAT if name in named]
    problems = [problem for name, problem in _OTHER_KINDS.items() if name in named]
    if "prompt" in named and "completion" in named:
        found.append(Schema(prompt=(named["prompt"],), completion=named["completion"]))
    if "label" in named and any(each.text is None for each in found):
        problems.append("its labels may mark answers as bad")
    if len(found) > 1:
        problems.append(f"{' and '.join(each.columns[-1] for each in found)} may each be meant")
    if len(found) == 1 and not problems:
        return found[0]
    raise OptionError(
        f"{path} has the columns {shortened(list(named.values()), 12)}, and "
        f"{problems[0] if problems else 'none is named text, messages or completion'}. Pass "
        "--column NAME for a column of documents or of conversations, or --prompt-column NAME "
        "(repeatable) and --completion-column NAME"
    )


def _is_list_of_messages(value: object) -> bool:
    """Return whether a value has the form of a list of messages, whatever their roles are."""
    if isinstance(value, str):
        return _CONVERSATION.match(value) is not None or bool(_serialized_speakers(value))
    return isinstance(value, list) and bool(value) and isinstance(value[0], dict)


def _serialized_speakers(text: str) -> list[str]:
    """Return the names of the roles if a string is a list with messages, and not other JSON."""
    try:
        listed = _parsed(text, "") if _SERIALIZED.match(text) else None
    except RowError:
        return []
    if not isinstance(listed, list) or not all(isinstance(each, dict) for each in listed):
        return []
    return [
        str(each[speaker])
        for each in listed
        for speaker, content in (("role", "content"), ("from", "value"))
        if each.get(speaker) is not None and (content in each or each.get("tool_calls"))
    ]


def _role(name: str, roles: Mapping[str, str]) -> str:
    name = name.strip().lower()
    return roles.get(name, _SPEAKERS.get(name, name))


def _holds_turns(value: object, role: str, roles: Mapping[str, str], is_chat: bool) -> bool:
    """Return whether a prompt or a completion is a list of messages, rather than their text.

    The text may be JSON itself, as in an extraction task. After a prompt that is text, only a list
    that starts with a message of the assistant can be meant as messages.
    """
    if is_chat or not isinstance(value, str):
        return _is_list_of_messages(value)
    speakers = [_role(name, roles) for name in _serialized_speakers(value)]
    if role == "assistant":
        return speakers[:1] == [role]
    return _CONVERSATION.match(value) is not None or any(name in ROLES for name in speakers)


def _parsed(value: Any, column: str) -> Any:
    """Decode a value that is stored as JSON, or as the Python literal that pandas writes."""
    if not isinstance(value, str):
        return value
    try:
        return json.loads(value, strict=False)
    except (ValueError, RecursionError) as error:
        try:
            return ast.literal_eval(value.strip())
        except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            raise RowError(f"has invalid JSON in {column} ({error})") from error


def _turns(
    row: Mapping[str, Any],
    columns: Collection[str],
    role: str,
    roles: Mapping[str, str],
    is_chat: bool = False,
) -> list[Message]:
    """Return the messages in a column, or one message with the strings of several columns."""
    values = {name: row[name] for name in columns if row.get(name) not in (None, "")}
    if len(values) == 1 and _holds_turns(next(iter(values.values())), role, roles, is_chat):
        ((name, value),) = values.items()
        return _messages(value, name, roles)
    texts = [_content(value, f"the column {name}") for name, value in values.items()]
    return [{"role": role, "content": "\n\n".join(texts)}] if texts else []


def _messages(value: Any, column: str, roles: Mapping[str, str]) -> list[Message]:
    if value is None:
        raise RowError(f"has no value in the column {column}")
    listed, found = _parsed(value, column), []
    if not isinstance(listed, list) or not all(isinstance(each, dict) for each in listed):
        raise RowError(f'has no list of {{"role": ..., "content": ...}} in the column {column}')
    for number, given in enumerate(listed, 1):
        # Parquet gives every message the fields of all others, as nulls.
        message = {key: x for key, x in given.items() if x is not None}
        keys = ("role", "content") if "role" in message else ("from", "value")
        if keys[0] not in message or not (keys[1] in given or message.get("tool_calls")):
            raise RowError(
                f"has a message with the fields {', '.join(given)}, which needs role and content, "
                "or from and value"
            )
        name = str(message.pop(keys[0])).strip()
        role = _role(name, roles)
        if role not in ROLES:
            raise RowError(
                f"has the unknown role {name!r}; pass --role {name}=ROLE, where ROLE is one of "
                f"{', '.join(ROLES)}"
            )
        if "function_call" in message:
            raise RowError("has a function_call, which templates ignore; convert it to tool_calls")
        content = _content(message.pop(keys[1], ""), f"message {number}")
        if role == "user" and not content.strip():
            raise RowError(f"has no text in message {number}, which is the user's")
        for call in message.get("tool_calls") or ():
            # OpenAI's format has the arguments as a string, which templates would quote again.
            function = call.get("function") if isinstance(call, dict) else None
            if isinstance(function, dict) and function.get("arguments"):
                function["arguments"] = _parsed(function["arguments"], f"message {number}")
        found.append({**message, "role": role, "content": content})
    return found


def _content(value: Any, where: str) -> str:
    if isinstance(value, list):
        texts = [part.get("text") if isinstance(part, dict) else None for part in value]
        if all(isinstance(text, str) for text in texts):
            if any(part.get(name) == 0 for part in value for name in LOSS_FLAGS):
                raise RowError(
                    f"leaves a part of {where} out of the loss, but only whole messages can be "
                    "left out; put the field on the message, or remove it"
                )
            value = "".join(map(str, texts))
    if type(value) is int:
        return str(value)
    if not isinstance(value, str):
        raise RowError(f"has {repr(value)[:40]} instead of text in {where}")
    return without_surrogates(value)


def _is_trained(message: Message) -> bool:
    """Return whether a message is an answer, unless one of the `LOSS_FLAGS` excludes it."""
    flags = {name: message[name] for name in LOSS_FLAGS if name in message}
    for name, value in flags.items():
        if value not in (0, 1):
            raise RowError(
                f"has a message of {name} {value!r}, which must be 0 or 1, or false or true"
            )
    is_empty = not message["content"].strip() and not any(
        map(message.get, ("tool_calls", *REASONING))
    )
    return message["role"] == "assistant" and all(flags.values()) and not is_empty


def without_surrogates(text: str) -> str:
    """Replace halves of surrogate pairs, which JSON allows and UTF-8 does not, by U+FFFD."""
    if text.isascii():
        return text
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
