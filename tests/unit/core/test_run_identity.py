"""A checkpoint's author stores no secret, and still tells commands apart."""

import json
import shlex
from pathlib import Path

import pytest

from hpc_dl.checkpoint.storage.ownership import Origin
from hpc_dl.core.redaction import redact_command, redact_words
from hpc_dl.core.run_identity import Author, is_same_command, may_continue

pytestmark = pytest.mark.system

SECRET = "s3cr3t"


def author(command: str, run: str = "a", submitted: str = "") -> Author:
    return Author(f"/{run}", run, submitted=submitted).with_command(shlex.split(command))


def stored(one: Author) -> Author:
    return Author.from_facts(json.loads(json.dumps(one.facts())))


@pytest.mark.parametrize(
    "arguments",
    [
        f"--hub_token {SECRET}",
        f"--hub_token={SECRET}",
        f"--db postgres://me:{SECRET}@host/db",
        f"--db 'postgres://me:{SECRET}@host/my db?token={SECRET}'",
        f""""--note=it's --api-key={SECRET}" --lr 1""",
    ],
)
def test_commands_that_differ_only_in_a_secret_are_told_apart(arguments: str) -> None:
    command = f"train.py {arguments}"
    words = shlex.split(command)
    assert shlex.split(redact_command(words)) == redact_words(words)
    assert SECRET not in json.dumps(author(command).facts())
    saved = stored(author(command))
    assert saved.words[0] == "train.py"
    assert is_same_command(saved, author(f"elsewhere/{command}"))
    assert not is_same_command(saved, author(command.replace(SECRET, "other")))
    assert stored(saved) == saved


def test_the_hash_of_a_submission_is_stored_with_a_salt(monkeypatch: pytest.MonkeyPatch) -> None:
    this = author("train.py /job-1", submitted="0123456789abcdef")
    first = this.facts()
    monkeypatch.setattr("hpc_dl.core.run_identity._SALT", "another process")
    for key in ("command_digest", "submitted_digest"):
        assert first[key].partition(":")[2] != this.facts()[key].partition(":")[2]
    assert this.submitted not in json.dumps(first)
    saved = Author.from_facts(first)
    assert is_same_command(saved, author("train.py /job-2", submitted=this.submitted))
    assert not is_same_command(saved, author("train.py /job-1", submitted="other"))


def test_saving_a_checkpoint_of_0_5_0_again_drops_its_secrets() -> None:
    command = f"train.py --hub_token {SECRET}"
    trial = {"number": "0", "overrides": f"['token={SECRET}']"}
    old = {"run": "/a", "run_id": "a", "command": command, "submitted": "12ab34cd", "trial": trial}
    facts = Origin.of(1, old, "").facts
    assert SECRET not in json.dumps(facts)
    assert "submitted" not in facts
    for saved in (Author.from_facts(old), Author.from_facts(facts)):
        assert is_same_command(saved, author(command))
        assert is_same_command(saved, author("train.py", submitted="12ab34cd"))
        assert not is_same_command(saved, author(command, submitted="other"))


def test_a_hidden_path_that_both_commands_name_continues_nothing(tmp_path: Path) -> None:
    saved = stored(author(f"train.py --token_dir {tmp_path} --lr 1"))
    assert not may_continue(tmp_path, saved, author(f"train.py --token_dir {tmp_path}", "b"))
    assert may_continue(tmp_path, saved, author(f"train.py --from {tmp_path}", "b"))
    plain = stored(author("train.py"))
    assert may_continue(tmp_path, plain, author(f"train.py --token_dir {tmp_path}", "b"))
