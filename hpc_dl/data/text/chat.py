"""Tokenize conversations with a chat template, and find the tokens of the assistant's answers.

Transformers renders the template. If it has ``{% generation %}`` markers, they delimit the answers.
Otherwise an answer is the text that its message adds to the prompt that asks for it.
"""

import logging
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.core.hub import TOKENIZER_PATTERNS, import_transformers, model_folder
from hpc_dl.data.text.files import read_text
from hpc_dl.data.text.schema import LOSS_FLAGS, REASONING, Conversation, Message, RowError
from hpc_dl.data.text.tokens import TOKENIZER_CONFIG, TOKENIZER_FILE, Bytes, TokenizerFile, Tokens
from hpc_dl.errors import OptionError

log = logging.getLogger("hpc_dl")

#: The value of ``--chat-template`` that concatenates a prompt and its completion.
NO_TEMPLATE = "none"
#: The file in a model's directory from which Transformers reads the template.
TEMPLATE_FILE = "chat_template.jinja"
_MARKERS = re.compile(r"\{%-?\s*generation\s*-?%\}")
_ADD_MARKERS = (
    "pass --chat-template FILE with a template that encloses each answer and its end token in "
    "{% generation %} and {% endgeneration %}"
)
_NOT_FOUND = f"has an answer that cannot be found in what the chat template renders; {_ADD_MARKERS}"
#: The fields of a message that are read or checked here.
_KNOWN_FIELDS = {"role", "content", "tool_calls", *REASONING, *LOSS_FLAGS}


class Example(NamedTuple):
    """The tokens of a conversation."""

    tokens: Tokens
    trained: NDArray[np.bool_]
    """Whether each token is a target of the loss."""


@dataclass(frozen=True)
class ChatEncoder:
    """Converts conversations to examples. It is picklable, and loads its tokenizer on first use."""

    path: Path | None
    """The tokenizer's file, or None for the byte-level tokenizer."""
    end: int
    template: str | None
    """None concatenates the prompt and the completion, as for a base model."""
    _rendered: set[str] = field(default_factory=set, repr=False, compare=False)
    """The checks that need not be repeated for other rows."""

    def encode(self, chat: Conversation) -> list[Example]:
        """Return the examples of a conversation; several if the template rewrites earlier turns.

        Raises:
            RowError: The template rejects the conversation or drops a part of it, or the answers
                cannot be found.
        """
        self._report_unused_fields(chat)
        self._report_unused_flags(chat)
        if self.template is None:
            return [self._concatenated(chat)]
        if _MARKERS.search(self.template):
            examples = [self._marked(chat)]
        else:
            examples = [*self._by_prefixes(chat)][::-1]
            self._check_end(chat)
        self._check_complete(chat)
        for example in examples:
            example.trained[:1] = False  # Nothing predicts the first token.
            if not example.trained.any():
                raise RowError(_NOT_FOUND)
        return examples

    def _apply(self, messages: Sequence[Message], tools: object, **options: Any) -> Any:
        tokenizer = _transformers_tokenizer(self.path)
        try:
            return tokenizer.apply_chat_template(
                list(messages), tools=tools, chat_template=self.template, **options
            )
        except ImportError:
            raise
        except Exception as error:  # A template can raise anything.
            raise RowError(
                f"is rejected by the chat template ({error}); correct it, or pass --chat-template"
            ) from error

    def _text(self, messages: Sequence[Message], tools: object, asks: bool = False) -> str:
        return str(self._apply(messages, tools, tokenize=False, add_generation_prompt=asks))

    def _marked(self, chat: Conversation) -> Example:
        options = {"return_dict": True, "return_assistant_tokens_mask": True}
        found = self._apply(chat.messages, chat.tools, **options)
        trained = np.array(found["assistant_masks"], bool)
        answers = [n for n, message in enumerate(chat.messages) if message["role"] == "assistant"]
        if answers != chat.trained:
            spans = np.flatnonzero(np.diff(trained, prepend=False, append=False)).reshape(-1, 2)
            if len(spans) != len(answers):
                raise RowError(_NOT_FOUND)
            for number, (begin, end) in zip(answers, spans, strict=True):
                trained[begin:end] = number in chat.trained
        return Example(np.array(found["input_ids"], np.int64), trained)

    def _by_prefixes(self, chat: Conversation) -> Iterator[Example]:
        """Yield examples, the last first, in which each answer follows its inference-time prompt.

        Templates such as Qwen3's render an answer differently once another turn follows. Such an
        answer ends an example of its own.
        """
        text, spans = self._text(chat.messages, chat.tools), list[tuple[int, int]]()
        for number in reversed(chat.trained):
            if number == 0:
                raise RowError("starts with an answer of the assistant, which has no prompt")
            prompt = self._text(chat.messages[:number], chat.tools, asks=True)
            answered = self._text(chat.messages[: number + 1], chat.tools)
            if answered == prompt or not answered.startswith(prompt):
                raise RowError(_NOT_FOUND)
            if not text.startswith(answered):
                if spans:
                    yield self._tokenized(text, spans)
                text = answered
                spans = []
            spans.append((len(prompt), len(answered)))
        yield self._tokenized(text, spans)

    def _tokenized(self, text: str, spans: Sequence[tuple[int, int]]) -> Example:
        """Tokenize a rendered text, and train on the tokens that overlap spans of characters."""
        tokenizer = _transformers_tokenizer(self.path)
        found = tokenizer(
            text, add_special_tokens=False, return_offsets_mapping=True, verbose=False
        )
        begins, ends = np.array(found["offset_mapping"], np.int64).reshape(-1, 2).T
        trained = np.any([(ends > begin) & (begins < end) for begin, end in spans], axis=0)
        return Example(np.array(found["input_ids"], np.int64), trained)

    def _check_end(self, chat: Conversation) -> None:
        """Refuse a template in which only the next turn ends an answer, such as GLM's."""
        if "end" not in self._rendered:
            answer = {"role": "assistant", "content": "last words"}
            messages = [*chat.messages[: chat.trained[0]], answer]
            if self._text(messages, chat.tools).rstrip().endswith(answer["content"]):
                raise RowError(
                    "has an answer after which the chat template puts no end token, so the model "
                    f"would not learn to stop; {_ADD_MARKERS}"
                )
            self._rendered.add("end")

    def _check_complete(self, chat: Conversation) -> None:
        """Refuse a template that drops a part of a conversation, as many do without an error.

        What it drops may depend on the position and on the other messages, so each row is rendered
        once more, with a unique tag in each of its texts.
        """
        messages = chat.messages[: chat.trained[-1] + 1]
        if chat.tools and "tools" not in self._rendered:
            if self._probe(messages, None) == self._text(messages, chat.tools):
                raise _not_rendered("tools")
            self._rendered.add("tools")
        tagged, tags = _tagged(messages)
        text = self._probe(tagged, chat.tools)
        for tag, (number, what) in tags.items():
            if text is None or tag in text:
                continue
            if what in REASONING and number != chat.trained[-1]:
                # That of earlier turns is dropped on purpose, but markers train those turns too.
                if number in chat.trained and _MARKERS.search(self.template or ""):
                    self._report_lost_reasoning()
                continue
            end = next(answer for answer in chat.trained if answer >= number) + 1
            if end < len(tagged) and not _MARKERS.search(self.template or ""):
                # It may be in an earlier example, which ends with the next answer.
                earlier = self._probe(tagged[:end], chat.tools)
                if earlier is None or tag in earlier:
                    continue
            raise _not_rendered(what, f" (in message {number + 1})")

    def _report_lost_reasoning(self) -> None:
        if "lost reasoning" not in self._rendered:
            self._rendered.add("lost reasoning")
            log.warning(
                "the chat template drops the reasoning of earlier answers, which are therefore "
                'trained without their reasoning; give them "weight": 0, and each a row of its own'
            )

    def _probe(self, messages: Sequence[Message], tools: object) -> str | None:
        """Render changed messages. None means that the template has noticed the change."""
        try:
            return self._text(messages, tools)
        except RowError:
            return None

    def _report_unused_fields(self, chat: Conversation) -> None:
        """Warn once of each field of an answer that has no effect; it might be meant as a mask."""
        for number in chat.trained:
            for name, value in chat.messages[number].items():
                key = f"field {name}"
                if name in _KNOWN_FIELDS or key in self._rendered or value in ("", [], {}):
                    continue
                self._rendered.add(key)
                if not re.search(rf"\b{re.escape(str(name))}\b", self.template or ""):
                    log.warning(
                        "the field %r of the answers is ignored, because the chat template does "
                        'not read it; to leave an answer out of the loss, give it "weight": 0',
                        name,
                    )

    def _report_unused_flags(self, chat: Conversation) -> None:
        """Warn once of each flag that asks to train on a message other than an answer."""
        for message in chat.messages:
            for name in LOSS_FLAGS:
                key = f"flag {name}"
                is_ignored = message["role"] != "assistant" and message.get(name)
                if is_ignored and key not in self._rendered:
                    self._rendered.add(key)
                    log.warning(
                        "the field %r of %s messages is ignored, because only the assistant's "
                        "messages are trained on",
                        name,
                        message["role"],
                    )

    def _concatenated(self, chat: Conversation) -> Example:
        has_more = chat.tools or any(map(chat.messages[-1].get, ("tool_calls", *REASONING)))
        if [message["role"] for message in chat.messages] != ["user", "assistant"] or has_more:
            raise RowError(
                f"is more than a prompt and its completion, which --chat-template {NO_TEMPLATE} "
                "needs; pass a template"
            )
        tokenizer, (prompt, answer) = _plain_tokenizer(self.path), chat.messages
        asked = np.array([*tokenizer.start, *tokenizer.encode(prompt["content"])], np.int64)
        both = tokenizer.encode(prompt["content"] + answer["content"])
        tokens = np.array([*tokenizer.start, *both, self.end], np.int64)
        # A token that spans the boundary belongs to the completion.
        shared = min(len(asked), len(tokens) - 1)
        begin = int(np.argmax(np.append(tokens[:shared] != asked[:shared], True)))
        return Example(tokens, np.arange(len(tokens)) >= max(begin, 1))

    def prompt(self, text: str) -> Tokens:
        """Return the tokens that ask the model to answer a user's message."""
        if self.template is None:
            tokenizer = _plain_tokenizer(self.path)
            return np.array([*tokenizer.start, *tokenizer.encode(text)], np.int64)
        rendered = self._text([{"role": "user", "content": text}], None, asks=True)
        return self._tokenized(rendered, [(0, 0)]).tokens


def _not_rendered(what: str, where: str = "") -> RowError:
    return RowError(
        f"has {what}, which the chat template does not render{where}; remove them, or pass "
        "--chat-template"
    )


def _tagged(messages: Sequence[Message]) -> tuple[list[Message], dict[str, tuple[int, str]]]:
    """Return messages with a tag in each text and tool call, and each tag's message and kind."""
    tags: dict[str, tuple[int, str]] = {}

    def new_tag(number: int, what: str) -> str:
        tag = f"90817{len(tags):06}26354"  # Digits survive quoting and changes of case.
        tags[tag] = number, what
        return tag

    tagged = []
    for number, message in enumerate(messages):
        copy, calls = dict(message), message.get("tool_calls")
        if message["content"].strip():
            what = "text beside tool calls" if calls else f"{message['role']} messages"
            copy["content"] += new_tag(number, what)
        # A dataset may repeat the reasoning under several names, for several templates.
        if names := [name for name in REASONING if message.get(name)]:
            tag = new_tag(number, names[0])
            copy |= {name: f"{message[name]}{tag}" for name in names}
        if calls:
            copy["tool_calls"] = _with_tag(calls, partial(new_tag, number, "tool calls"))
        tagged.append(copy)
    return tagged, tags


def _with_tag(calls: Any, new_tag: Callable[[], str]) -> Any:
    """Tag each tool call in its name and in its arguments; a template may show only one of them."""
    if isinstance(calls, list):
        return [_with_tag(call, new_tag) for call in calls]
    if not isinstance(calls, dict):
        return f"{calls}{new_tag()}"
    if isinstance(calls.get("function"), dict):
        return {**calls, "function": _with_tag(calls["function"], new_tag)}
    tag, arguments = new_tag(), calls.get("arguments")
    tagged = {**calls, "name": f"{calls.get('name', '')}{tag}"}
    return (
        {**tagged, "arguments": {**arguments, tag: tag}} if isinstance(arguments, dict) else tagged
    )


def chat_encoder(path: Path | None, end: int, template: str | None, data: str) -> ChatEncoder:
    """Return the encoder for a tokenizer.

    Args:
        path: The tokenizer's file, or None for the byte-level tokenizer.
        end: Its end-of-text token.
        template: The value of ``--chat-template``; None selects the tokenizer's own.
        data: The first row with a conversation, for error messages.

    Raises:
        OptionError: There is no template.
    """
    if template == NO_TEMPLATE:
        return ChatEncoder(path, end, None)
    plain = f"--chat-template {NO_TEMPLATE} to concatenate each prompt and its completion"
    if path is None:
        raise OptionError(
            f"{data} is a conversation, but the byte-level tokenizer takes no chat template; train "
            f"on conversations with the tokenizer of a pretrained model, or pass {plain}"
        )
    if template is not None and Path(template).is_file() and not template.endswith(".json"):
        return ChatEncoder(path, end, "".join(read_text(Path(template))))
    owner = path
    if template is not None:
        if template.endswith((".jinja", ".json")):
            raise OptionError(
                f"--chat-template {template} is not a Jinja file that exists; pass one, or a model"
            )
        owner = model_folder(template, TOKENIZER_PATTERNS) / TOKENIZER_FILE
    try:
        return ChatEncoder(path, end, _transformers_tokenizer(owner).get_chat_template())
    except ValueError as error:
        raise OptionError(
            f"{data} is a conversation, but the tokenizer in {owner.parent} has no chat template; "
            f"pass --chat-template with a Jinja file or an instruction-tuned model, or {plain}"
        ) from error


@cache
def _transformers_tokenizer(path: Path) -> Any:
    transformers = import_transformers("a chat template")
    try:
        if path.name == TOKENIZER_FILE and path.with_name(TOKENIZER_CONFIG).exists():
            return transformers.AutoTokenizer.from_pretrained(path.parent, trust_remote_code=False)
        return transformers.PreTrainedTokenizerFast(tokenizer_file=str(path))
    except Exception as error:  # Its errors have no common base class.
        raise OptionError(
            f"Transformers cannot load the tokenizer {path} ({' '.join(str(error).split())}); "
            "pass a directory that save_pretrained has written"
        ) from error


@cache
def _plain_tokenizer(path: Path | None) -> Bytes | TokenizerFile:
    return Bytes() if path is None else TokenizerFile(path, 0, 0)
