"""The language job and `data pack` read documents and conversations alike, never on a guess."""

import csv
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from chat_tokenizer import BEGIN, END, SIZE, TEMPLATE, save_chat_tokenizer, turns
from click.testing import CliRunner

from hpc_dl.cli import main
from hpc_dl.data import Bytes, PackedDataset, TokenizerFile, Windows
from hpc_dl.data.packing import destination
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.text import loading
from hpc_dl.data.text.chat import Example
from hpc_dl.data.text.loading import Examples, TextLoader, find_text_files, split_examples
from hpc_dl.data.text.sequences import IGNORED, IsolatedDocuments, describe_example
from hpc_dl.data.text.token_shards import packed_context, packed_corpus
from hpc_dl.errors import DataError, HpcDlError, OptionError
from unit.data.packing_sources import json_lines, packed, write

pytestmark = pytest.mark.system


pytest.importorskip("transformers")

Rows = list[dict[str, Any]]
CHATS = [turns("Hi", 'Grüße,\n"you"'), turns("2+2?", "4", "Halve 3", "1.50")]
SHOWN = [
    '<s>u:Hi</s>a:[[Grüße,\n"you"</s>]]',
    "<s>u:2+2?</s>a:[[4</s>]]u:Halve 3</s>a:[[1.50</s>]]",
]
MARKED = TEMPLATE.replace(
    "{{ m.content }}</s>",
    "{% if m.role == 'assistant' %}{% generation %}{{ m.content }}</s>{% endgeneration %}"
    "{% else %}{{ m.content }}</s>{% endif %}",
)


@pytest.fixture(scope="module")
def words(tmp_path_factory: pytest.TempPathFactory) -> TokenizerFile:
    folder = save_chat_tokenizer(tmp_path_factory.mktemp("tokenizer"))
    return TokenizerFile(folder / "tokenizer.json", SIZE, END)


def load(source: Path, words: Any, skip_broken: bool = False, **chosen: Any) -> Any:
    options = PackOptions(**chosen)
    files = find_text_files([source], options)
    loader = TextLoader(files, options, words, source.parent / "cache", skip_broken)
    return loader.load(words.start)


def marked(example: Example, words: Any) -> str:
    return describe_example(example, words).partition("\n")[2]


def through_job(source: Path, words: Any, **options: Any) -> list[str]:
    found = load(source, words, **options)
    assert isinstance(found, Examples)
    return sorted(marked(found.example(n), words) for n in range(len(found.ends)))


def examples_in(tokens: Any, positions: Any, labels: Any, words: Any) -> list[str]:
    """Decode the examples of packed sequences, without the padding after their last label."""
    assert np.all((labels == IGNORED) | (labels == tokens))
    cuts, found = np.flatnonzero(positions.ravel() == 0)[1:], []
    for own, targets in zip(*(np.split(x.ravel(), cuts) for x in (tokens, labels)), strict=True):
        end = np.flatnonzero(targets != IGNORED)[-1] + 1
        found.append(marked(Example(own[:end], targets[:end] != IGNORED), words))
    return sorted(found)


def through_pack(source: Path, words: Any, **options: Any) -> list[str]:
    out = source.parent / "out"
    packed(source, out, tokenizer=str(words.path.parent), **options)
    data = PackedDataset(out)
    batch = data.batch(np.arange(len(data)))
    return examples_in(batch["input_ids"], batch["position_ids"], batch["labels"], words)


BOTH = pytest.mark.parametrize("read", [through_job, through_pack])


def save(path: Path, rows: Rows, serialize: Callable[[Any], str] = json.dumps) -> Path:
    if path.suffix == ".jsonl":
        return json_lines(path, rows)
    if path.suffix == ".json":
        return write(path, json.dumps(rows, indent=1))
    if path.suffix == ".parquet":
        table = pytest.importorskip("pyarrow").Table.from_pylist(rows)
        pytest.importorskip("pyarrow.parquet").write_table(table, path)
        return path
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        for row in rows:
            writer.writerow({k: x if isinstance(x, str) else serialize(x) for k, x in row.items()})
    return path


def share_gpt(chat: Rows) -> Rows:
    speakers = {"user": "human", "assistant": "gpt"}
    return [{"from": speakers[m["role"]], "value": m["content"]} for m in chat]


@BOTH
@pytest.mark.parametrize("ending", ["jsonl", "json", "csv", "parquet"])
@pytest.mark.parametrize("layout", ["messages", "sharegpt", "strings", "lists"])
def test_every_layout_in_every_format(layout, ending, read, words, tmp_path: Path) -> None:
    last = "<s>u:2+2?</s>a:4</s>u:Halve 3</s>a:[[1.50</s>]]"
    rows, expected = {
        "messages": ([{"source": "web", "prompt": "x", "messages": c} for c in CHATS], SHOWN),
        "sharegpt": ([{"id": "a", "conversations": share_gpt(c)} for c in CHATS], SHOWN),
        "strings": (
            [{"Prompt": "Halve 3", "Completion": "1.50"}],
            ["<s>u:Halve 3</s>a:[[1.50</s>]]"],
        ),
        "lists": ([{"prompt": c[:-1], "completion": c[-1:]} for c in CHATS], [SHOWN[0], last]),
    }[layout]
    assert read(save(tmp_path / f"a.{ending}", rows), words) == sorted(expected)


@BOTH
def test_lists_as_pandas_writes_them(read, words, tmp_path: Path) -> None:
    source = save(tmp_path / "a.csv", [{"id": n, "talk": c} for n, c in enumerate(CHATS)], repr)
    assert read(source, words, column=("talk",)) == sorted(SHOWN)


@BOTH
def test_options_name_columns_and_roles(read, words, tmp_path: Path) -> None:
    rows = [
        {"instruction": "Add", "input": "1, 2", "output": 3, "system": "Be brief", "label": 1},
        {"instruction": [{"role": "Me", "content": "Hi"}], "input": "", "output": "Yes"},
    ]
    options = {"prompt_column": ("instruction", "input"), "completion_column": "output"}
    assert read(save(tmp_path / "a.jsonl", rows), words, role=("me=user",), **options) == [
        "<s>s:Be brief</s>u:Add\n\n1, 2</s>a:[[3</s>]]",
        "<s>u:Hi</s>a:[[Yes</s>]]",
    ]


@pytest.mark.parametrize("template", [TEMPLATE, MARKED])
def test_markers_and_prefixes_find_the_same_answers(template, words, tmp_path: Path) -> None:
    weighted = turns("a", "b", "c", "d", "e")
    weighted[1]["weight"], weighted[2]["content"] = 0, [{"type": "text", "text": "c"}]
    source = save(tmp_path / "a.jsonl", [{"messages": chat} for chat in (*CHATS, weighted)])
    found = through_job(source, words, chat_template=str(write(tmp_path / "t.jinja", template)))
    assert found == sorted([*SHOWN, "<s>u:a</s>a:b</s>u:c</s>a:[[d</s>]]u:e</s>"])


def test_a_template_that_rewrites_earlier_turns_gives_an_example_for_each(words, tmp_path) -> None:
    think = "{% if loop.last and m.role == 'assistant' %}hm {% endif %}{{ m.content }}"
    template = write(tmp_path / "t.jinja", TEMPLATE.replace("{{ m.content }}", think))
    source = save(tmp_path / "a.jsonl", [{"messages": turns("a", "b", "c", "d")}])
    assert through_job(source, words, chat_template=str(template)) == [
        "<s>u:a</s>a:[[hm b</s>]]",
        "<s>u:a</s>a:b</s>u:c</s>a:[[hm d</s>]]",
    ]


@BOTH
def test_a_base_model_needs_a_template_or_none(read, words, tmp_path: Path) -> None:
    base = TokenizerFile(save_chat_tokenizer(tmp_path / "base", None) / "tokenizer.json", SIZE, END)
    source = save(tmp_path / "a.jsonl", [{"prompt": "1+1=", "completion": "2"}])
    with pytest.raises(OptionError, match=r"a\.jsonl.* has no chat template; pass --chat-template"):
        read(source, base)
    assert read(source, base, chat_template="none") == ["<s>1+1=[[2</s>]]"]
    borrowed = through_job(source, base, chat_template=str(words.path.parent))
    assert borrowed == ["<s>u:1+1=</s>a:[[2</s>]]"]


CALL = {"role": "assistant", "content": None, "tool_calls": [{"function": {"name": "f"}}]}


@BOTH
def test_a_tool_call_in_parquet_has_only_its_own_arguments(read, words, tmp_path: Path) -> None:
    calls = "{% for c in m.tool_calls %}{{ c.function.arguments | tojson }}{% endfor %}</s>"
    template = write(tmp_path / "t.jinja", TEMPLATE.replace("</s>", calls))
    answers = [{**CALL, "tool_calls": [{"function": {"arguments": {key: 1}}}]} for key in "xy"]
    source = save(tmp_path / "a.parquet", [{"messages": [*turns("a"), m]} for m in answers])
    expected = [f'<s>u:a</s>a:[[{{"{key}": 1}}</s>]]' for key in "xy"]
    assert read(source, words, chat_template=str(template)) == expected


SYSTEM = {"role": "system", "content": "Be brief"}
#: Like gpt-oss, it renders only the first tool call; like Llama 3.1, no text beside it.
FIRST_CALL = TEMPLATE.replace(
    "{{ m.content }}", "{{ m.tool_calls[0].function.name if m.tool_calls else m.content }}"
)
FIRST_SYSTEM = TEMPLATE.replace(
    "{{ m.content }}", "{{ m.content if loop.first or m.role != 'system' }}"
)


def answer(content: str, **fields: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": content, **fields}


@pytest.mark.parametrize("template", [TEMPLATE, MARKED], ids=["plain", "marked"])
@pytest.mark.parametrize("flag", ["weight", "train", "training", "loss"])
def test_an_answer_can_be_left_out_of_the_loss(flag, template, words, tmp_path: Path) -> None:
    messages = [*turns("a"), answer("b", **{flag: False}), *turns("c"), answer("d", **{flag: True})]
    source = save(tmp_path / "a.jsonl", [{"messages": messages}])
    found = through_job(source, words, chat_template=str(write(tmp_path / "t.jinja", template)))
    assert found == ["<s>u:a</s>a:b</s>u:c</s>a:[[d</s>]]"]


def test_an_answer_that_loses_its_reasoning_is_reported(words, tmp_path: Path, caplog) -> None:
    rows = [{"messages": [*turns("a"), answer("b", thinking="c"), *turns("d", "e")]}] * 2
    template = str(write(tmp_path / "t.jinja", MARKED))
    through_job(save(tmp_path / "a.jsonl", rows), words, chat_template=template)
    assert sum("trained without their reasoning" in text for text in caplog.messages) == 1


def test_a_field_without_effect_is_named_once(words, tmp_path: Path, caplog) -> None:
    rows = [{"messages": [*turns("a"), answer("b", loss_mask=0, annotations=[])]}] * 3
    through_job(save(tmp_path / "a.jsonl", rows), words)
    (warning,) = (text for text in caplog.messages if "is ignored" in text)
    assert "'loss_mask'" in warning


@pytest.mark.parametrize("weight", [0, 1])
def test_a_weight_that_asks_to_train_on_a_user_is_named(weight, words, tmp_path, caplog) -> None:
    rows = [{"messages": [{"role": "user", "content": "a", "weight": weight}, answer("b")]}] * 2
    through_job(save(tmp_path / "a.jsonl", rows), words)
    assert sum("'weight'" in text for text in caplog.messages) == weight


def test_the_job_names_a_column_of_weights(words, tmp_path: Path, caplog) -> None:
    rows = [{"messages": turns("a", "b"), "weight": weight} for weight in (0.5, 1)]
    through_job(save(tmp_path / "a.jsonl", rows), words)
    assert sum("'weight'" in text for text in caplog.messages) == 1


@pytest.mark.parametrize(
    ("messages", "template", "said"),
    [
        ([*turns("a"), answer("b", thinking="c")], TEMPLATE, "thinking"),
        ([*turns("a"), answer("", tool_calls=CALL["tool_calls"] * 2)], FIRST_CALL, "tool calls"),
        ([*turns("a"), {**CALL, "content": "b"}], FIRST_CALL, "text beside tool calls"),
        ([*turns("a", "b"), SYSTEM, *turns("c", "d")], FIRST_SYSTEM, "system messages"),
    ],
)
def test_each_row_is_checked_for_parts_that_the_template_drops(
    messages, template, said, words, tmp_path: Path
) -> None:
    fine = [SYSTEM, *turns("a"), CALL if template is FIRST_CALL else answer("b")]
    source = save(tmp_path / "a.jsonl", [{"messages": fine}, {"messages": messages}])
    with pytest.raises(DataError, match=f"row 2: has {said}, which the chat template does not"):
        through_job(source, words, chat_template=str(write(tmp_path / "t.jinja", template)))


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv"])
def test_a_prompt_or_a_completion_may_be_json(name: str, words, tmp_path: Path) -> None:
    values = [
        [{"value": 3, "unit": "kg"}],
        [{"role": "author", "content": "A"}],
        [{"from": "Rome", "to": "Oslo"}],
        [{"content": "x"}, 1],
    ]
    pairs = [(json.dumps(value),) * 2 for value in values]
    pairs += [("Write a dialogue", json.dumps(turns("a", "b"))), ("Go on", '[{"value": 3')]
    source = save(tmp_path / name, [{"prompt": a, "completion": b} for a, b in pairs])
    assert through_job(source, words) == sorted(f"<s>u:{a}</s>a:[[{b}</s>]]" for a, b in pairs)


@BOTH
@pytest.mark.parametrize(
    ("messages", "template", "said"),
    [
        ([{"from": "bot", "value": "a"}], TEMPLATE, "unknown role 'bot'; pass --role bot=ROLE"),
        (turns("a"), TEMPLATE, "nothing to train on"),
        ([*turns("a"), answer("b", train="no")], TEMPLATE, "train 'no', which must be 0 or 1"),
        ([*turns("a"), answer([{"text": "b", "train": False}])], TEMPLATE, "only whole messages"),
        ([*turns("a", "b", "c"), answer("", thinking="d")], TEMPLATE, "has thinking, which"),
        ([{**SYSTEM, "function_call": {"name": "f"}}], TEMPLATE, "convert it to tool_calls"),
        (
            [*turns("a"), {"role": "assistant", "content": "b", "reasoning_content": "c"}],
            TEMPLATE,
            "reasoning_content, which the chat template does not render",
        ),
        (turns("", "b"), TEMPLATE, "no text in message 1"),
        (turns("a", " "), TEMPLATE, "nothing to train on"),
        ([{"role": "user", "text": "a"}], TEMPLATE, "the fields role, text"),
        ([{"role": "user", "content": [{"type": "image"}]}], TEMPLATE, "instead of text"),
        (turns("a", "b"), "{{ messages[0].content }}", "cannot be found.*--chat-template"),
        (turns("a", "b"), TEMPLATE.replace("a:", "b:"), "cannot be found.*--chat-template"),
        (turns("a", "b"), TEMPLATE.replace("</s>", "\n"), "would not learn to stop"),
        (turns("a", "b"), "{{ raise_exception('no') }}", r"rejected by the chat template \(no\)"),
        ([*turns("a"), CALL], TEMPLATE, "tool calls, which the chat template does not render"),
        (
            [SYSTEM, *turns("a", "b")],
            TEMPLATE.replace("in messages", "in messages if m.role != 'system'"),
            "system messages, which the chat template does not render",
        ),
    ],
)
def test_a_bad_row_is_named(messages, template, said, read, words, tmp_path: Path) -> None:
    source = write(tmp_path / "a.jsonl", "\n" + json.dumps({"messages": messages}) + "\n")
    with pytest.raises(DataError, match=rf"a\.jsonl, row 2: .*{said}"):
        read(source, words, chat_template=str(write(tmp_path / "t.jinja", template)))


@BOTH
@pytest.mark.parametrize(
    "row",
    [
        {"id": "a", "turns": CHATS[0]},
        {"id": 1, "name": "a"},
        {"prompt": "a", "chosen": CHATS[0], "rejected": CHATS[1]},
        {"messages": CHATS[0], "chosen": CHATS[0], "rejected": CHATS[1]},
        {"messages": CHATS[0], "label": False},
        {"instruction": "a", "output": "b"},
        {"text": "a", "messages": CHATS[0]},
        {"role": "user", "content": "a"},
    ],
)
def test_no_column_is_picked_on_a_guess(row, read, words, tmp_path: Path) -> None:
    with pytest.raises(
        OptionError, match=rf"a\.jsonl has the columns {', '.join(row)}, .*--column"
    ):
        read(save(tmp_path / "a.jsonl", [row, row]), words)


@BOTH
def test_structured_data_is_not_taken_for_prose(read, words, tmp_path: Path) -> None:
    source = json_lines(tmp_path / "a.txt", [{"messages": chat} for chat in CHATS])
    with pytest.raises(OptionError, match="looks like JSON; pass --format jsonl"):
        read(source, words)
    assert read(source, words, format="jsonl") == sorted(SHOWN)


@BOTH
def test_files_of_different_kinds_are_not_mixed(read, words, tmp_path: Path) -> None:
    json_lines(tmp_path / "all" / "a.jsonl", [{"messages": chat} for chat in CHATS])
    write(tmp_path / "all" / "README.md", "About the data")
    assert read(tmp_path / "all", words) == sorted(SHOWN)
    json_lines(tmp_path / "all" / "b.jsonl", [{"text": "a"}])
    with pytest.raises(HpcDlError, match=r"files of one kind|text and messages may each be meant"):
        read(tmp_path / "all", words)


def test_long_and_broken_rows_are_counted(words, tmp_path: Path, monkeypatch) -> None:
    chats = [turns("a", "b"), turns("a", "b" * 20), turns("a" * 20, "b"), turns("a")]
    source = save(tmp_path / "a.jsonl", [{"messages": chat} for chat in chats])
    with pytest.raises(DataError, match=r"row 4: has nothing to train on.*--skip-broken"):
        load(source, words, length=12)
    with pytest.raises(DataError, match=r"row 1: has nothing to train on.*--context 28"):
        load(source, words, skip_broken=True, length=4)
    found = load(source, words, skip_broken=True, length=12)
    assert (found.counts.truncated, found.counts.dropped, found.counts.broken) == (1, 1, 1)
    assert marked(found.example(1), words) == "<s>u:a</s>a:[[bbbbb]]"

    monkeypatch.setattr(loading, "SMALL", 1)
    for _ in range(2):
        cached = load(source, words, skip_broken=True, length=12)
        assert isinstance(cached.values, np.memmap)
        np.testing.assert_equal(tuple(cached), tuple(found))
        monkeypatch.setattr(loading, "read_json", None)  # A cache hit reads no row.

    options = ["--tokenizer", str(words.path.parent), "--length", "12", "--no-shuffle"]
    said = CliRunner().invoke(main, ["data", "pack", str(source), str(tmp_path / "out"), *options])
    assert "<s>u:a</s>a:[[bbbbb]]\nexamples truncated to 12 tokens: 1; dropped: 2" in said.output


@pytest.mark.parametrize("packing", ["isolated", "none"])
def test_packing_keeps_every_example_once(packing: str, words, tmp_path: Path) -> None:
    sizes = np.random.default_rng(0).integers(1, 20, (100, 2))
    chats = [turns("q" * q + str(n), "a" * a) for n, (q, a) in enumerate(sizes)]
    source = save(tmp_path / "a.jsonl", [{"messages": chat} for chat in chats])
    found, expected = load(source, words, length=64), through_job(source, words)
    assert through_pack(source, words, length=64, packing=packing) == expected
    assert packed_context(tmp_path / "out", 128, is_default=True) == 64
    with pytest.raises(OptionError, match="packed to 64 tokens"):
        packed_context(tmp_path / "out", 128)
    own = split_examples(found, words, 64, packing == "isolated", None)
    for corpus in (own, packed_corpus(tmp_path / "out", 64)):
        batches = [part.batch(np.arange(len(part))) for part in corpus]
        inputs, labels = map(np.concatenate, zip(*batches, strict=True))
        positions = inputs[:, 1] if packing == "isolated" else np.tile(np.arange(64), 100)
        assert examples_in(inputs[:, 0], positions, labels, words) == expected
        assert packing == "none" or len(found.values) > 0.9 * labels.size


def test_isolated_documents_restart_their_positions() -> None:
    windows = Windows(np.array([5, 0, 6, 7, 0, 0, 8]), [(0, 7)], 6, 9)
    inputs, labels = IsolatedDocuments(windows, end=0).batch(np.zeros(1, np.int64))
    assert inputs.tolist() == [[[5, 0, 6, 7, 0, 0], [0, 1, 0, 1, 2, 0]]]
    assert labels.tolist() == [[IGNORED, 0, IGNORED, 7, 0, IGNORED]]


@pytest.mark.parametrize("name", ["a.txt", "a.jsonl", "a.json", "a.csv", "a.parquet"])
def test_documents_begin_as_the_tokenizer_begins_them(name: str, words, tmp_path: Path) -> None:
    texts = ["one\n" * 30] if name == "a.txt" else ["one", "two, three"]
    rows = [{"id": "x" + text, "text": text} for text in texts]
    source = write(tmp_path / name, *texts) if name == "a.txt" else save(tmp_path / name, rows)
    expected = [token for text in texts for token in (BEGIN, *text.encode(), END)]
    assert load(source, words).tolist() == expected
    # Small shards cut the text file into parts, of which only the first begins a document.
    options = {"length": 8, "shuffle": False, "shard_size": 200 if name == "a.txt" else 10**6}
    packed(source, tmp_path / "out", tokenizer=str(words.path.parent), **options)
    stored = np.concatenate([sample["tokens"] for sample in PackedDataset(tmp_path / "out")])
    assert stored[stored != END].tolist() == [token for token in expected if token != END]


def test_the_configuration_can_ask_for_the_first_token(tmp_path: Path) -> None:
    path = save_chat_tokenizer(tmp_path) / "tokenizer.json"
    write(path, json.dumps({**json.loads(path.read_text()), "post_processor": None}))
    assert TokenizerFile(path, SIZE, END).start == Bytes.start == ()
    write(tmp_path / "tokenizer_config.json", '{"add_bos_token": true, "bos_token": "<s>"}')
    assert TokenizerFile(path, SIZE, END).start == (BEGIN,)


def test_an_earlier_pack_resumes_with_its_tokens(words, tmp_path: Path, monkeypatch) -> None:
    source, out = save(tmp_path / "a.jsonl", [{"n": 1, "body": "ab"}]), tmp_path / "out"
    options = {"tokenizer": str(words.path.parent), "length": 3}

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(destination, "finish", interrupt)
        with pytest.raises(KeyboardInterrupt):
            packed(source, out, legacy_tokens=True, **options)
    arguments = out / ".packing" / "arguments.json"
    write(arguments, re.sub(r', "--prompt-column".*', "}", arguments.read_text()))
    for _ in ("unfinished", "finished"):
        assert "start" not in packed(source, out, **options).details["tokenizer"]
        assert PackedDataset(out)[0]["tokens"].tolist() == [*b"ab", END]
