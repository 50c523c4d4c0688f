"""Settings, site profiles, grids and times: what is not understood is refused by name."""

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_dl.cli.sweep import grid
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm import site
from hpc_dl.launch.slurm.jobs import duration, seconds
from hpc_dl.launch.slurm.settings import Settings, check, merge, read


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"nodez": 1}, "unknown setting in here 'nodez'; valid: .*nodes"),
        ({"nodes": "two"}, "expected an integer"),
        ({"nodes": True}, "expected an integer"),
        ({"nodes": 0}, "must be 1 or more"),
        ({"preflight": "yes"}, "expected true or false"),
        ({"modules": "gcc"}, "expected a list of strings"),
        ({"launcher": "ssh"}, "valid: srun, mpirun"),
        ({"environment": {"A-B": 1}}, "not a valid variable name"),
        ({"environment": "A=1"}, "expected a table of variables"),
        ({"gpus_per_node": "four"}, "expected a number"),
        ({"gpus-per-nod": 4}, "did you mean 'gpus_per_node'"),
        ({"time": 1.5}, "expected a string"),
        ({"nodes": 1, "NODES": 2}, "nodes is given twice, once as 'NODES'"),
        ({"slurm": {"partition": "main"}}, r"no section \[slurm\]; put settings at the top"),
        ({"environment": {"A": ["x"]}}, "A must be text, a number, or true or false"),
    ],
)
def test_a_bad_setting_is_refused(given: dict[str, object], message: str) -> None:
    with pytest.raises(OptionError, match=message):
        check(given, "here")


def test_later_settings_win_and_variables_one_by_one() -> None:
    first = read(["nodes=2", "time=5", "environment.A=1", "environment.B=1"])
    second = read(["nodes=3", "environment.B=2"])
    merged = merge(first, second)
    assert (merged.nodes, merged.time) == (3, "5")
    assert merged.environment == {"A": "1", "B": "2"}


def test_a_list_is_not_split_within_an_option() -> None:
    masks, words = "--cpu-bind=mask_cpu:fe,fe00", "--mca,btl,tcp"
    assert read([f"launch_args={masks},--label"])["launch_args"] == (masks, "--label")
    assert read([f"launch_args={words}"])["launch_args"] == ("--mca", "btl", "tcp")
    assert read(["sbatch_args=--exclude=n1,n2"])["sbatch_args"] == ("--exclude=n1,n2",)


def test_options_of_sbatch_add_up() -> None:
    merged = merge(site.load("juwels-like").settings, {"sbatch_args": ("--nice=10",)})
    assert merged.sbatch_args == ("--gres=gpu:4", "--nice=10")


def test_settings_survive_json() -> None:
    """They are kept in the run directory."""
    settings = merge(read(["modules=a,b", "environment.X=1", "nodes=3", "gpus_per_node=a100:4"]))
    assert merge(check(json.loads(json.dumps(vars(settings))), "submit.json")) == settings


def test_every_site_of_the_package_is_valid() -> None:
    for name in site.sites():
        loaded = site.load(name)
        assert loaded.about
        assert isinstance(merge(loaded.settings), Settings)


def test_ones_own_site_comes_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    own = tmp_path / "hpc_dl" / "sites"
    own.mkdir(parents=True)
    (own / "generic-cpu.toml").write_text('partition = "mine"')
    assert site.load("generic-cpu").settings == {"partition": "mine"}
    (own / "other.toml").write_text("partitoin = 1")
    with pytest.raises(OptionError, match=r"other\.toml 'partitoin'; valid: .*partition"):
        site.load("other")
    (own / "other.toml").write_text("partition = ")
    with pytest.raises(OptionError, match=r"other\.toml is not valid TOML"):
        site.load(str(own / "other.toml"))
    with pytest.raises(OptionError, match=r"unknown site 'none'; valid: .*generic-gpu"):
        site.load("none")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("time = 02:00:00", {"time": "02:00:00"}),
        ("time = 30\nmem = 4000", {"time": "30", "mem": "4000"}),  # minutes and MB, as in sbatch
        ("gpus-per-node = 4\nTasks_Per_Node = '4'", {"gpus_per_node": "4", "tasks_per_node": 4}),
        ("preflight = 'false'", {"preflight": False}),
        (
            "[environment]\nA = true\nB = 1\nC = 0.5\nMEM = 'x'",
            {"environment": {"A": "true", "B": "1", "C": "0.5", "MEM": "x"}},
        ),
    ],
)
def test_a_profile_is_read_as_people_write_it(
    text: str, expected: dict[str, object], tmp_path: Path
) -> None:
    (tmp_path / "own.toml").write_text(text)
    assert site.load(str(tmp_path / "own.toml")).settings == expected


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_profile_is_read_as_editors_save_it(encoding: str, tmp_path: Path) -> None:
    """Whatever the locale is."""
    (tmp_path / "own.toml").write_bytes('partition = "größe"\r\n'.encode(encoding))
    assert site.load(str(tmp_path / "own.toml")).settings == {"partition": "größe"}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (
            b"[environment]\nA = 1\npartition = 'x'",
            "partition is below the line .environment., which",
        ),
        (b"[environment]\ngpus-per-node = 4", "move it above that line"),
        (b"nodes = 1\npartition = main", "line 2.*'partition = main'; strings need quotes"),
        (b"partition = 'gr\xf6\xdfe'", "save it as UTF-8"),
    ],
)
def test_a_profile_that_means_something_else_is_refused(
    content: bytes, message: str, tmp_path: Path
) -> None:
    (tmp_path / "own.toml").write_bytes(content)
    with pytest.raises(OptionError, match=message):
        site.load(str(tmp_path / "own.toml"))


@given(st.integers(1, 400 * 86400))
def test_a_time_is_read_as_slurm_writes_it(total: int) -> None:
    days, rest = divmod(total, 86400)
    clock = f"{rest // 3600:02}:{rest // 60 % 60:02}:{rest % 60:02}"
    assert seconds(f"{days}-{clock}") == total
    if not days:
        assert seconds(clock) == total
    assert duration(total)


@pytest.mark.parametrize(
    ("text", "expected"),
    [("30", 1800), ("90:30", 5430), ("1-12", 129600), ("unlimited", float("inf"))],
)
def test_short_times(text: str, expected: float) -> None:
    assert seconds(text) == expected


@pytest.mark.parametrize("text", ["", "0", "ten", "1:2:3:4", "-5", "00:00:00"])
def test_no_time(text: str) -> None:
    with pytest.raises(OptionError, match="HH:MM:SS"):
        seconds(text)


def test_a_grid_has_every_combination_once() -> None:
    found = grid(["lr=1,2,2", "--seed=1,2,3", "compression=qsgd:levels=4,bits=2,none"])
    assert len(found) == len({tuple(point.items()) for point in found}) == 2 * 3 * 2
    assert {point["compression"] for point in found} == {"qsgd:levels=4,bits=2", "none"}


@pytest.mark.parametrize("texts", [["lr"], ["lr="], ["lr=1,,2"], ["=1"], ["lr=1", "lr=2"]])
def test_a_bad_grid_is_refused(texts: list[str]) -> None:
    with pytest.raises(OptionError, match="--grid"):
        grid(texts)
