"""Job scripts: they are as they were, and every value arrives as it was given."""

import json
import shlex
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from slurm_scripts import GOLDEN, golden_names, kept
from slurm_scripts import script as script_for

from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm.render import JobSpec, expanded, option, prepared, render, templates, words
from hpc_dl.launch.slurm.settings import Settings, merge, read
from hpc_dl.launch.slurm.submission import apply_sbatch_arguments


def bash(text: str, **variables: str) -> str:
    done = subprocess.run(
        ["bash", "-c", text], capture_output=True, timeout=60, env=variables, check=True
    )
    return done.stdout.decode()


@pytest.mark.parametrize(("template", "site"), golden_names())
def test_a_script_is_as_it_was(template: str, site: str) -> None:
    """If the change is meant: `python tests/support/slurm_scripts.py`."""
    assert script_for(template, site) == kept(template, site).read_text()


def test_there_is_no_golden_file_too_many() -> None:
    assert {path.name for path in GOLDEN.iterdir()} == {kept(*pair).name for pair in golden_names()}


@given(st.lists(st.text(st.characters(codec="utf-8", exclude_characters="\0"))))
def test_words_arrive_in_bash_as_they_were(several: list[str]) -> None:
    marked = bash(f"printf '%s\\0' start {words(several)}")
    assert marked.split("\0")[1:-1] == several


@given(st.text(st.characters(codec="ascii", exclude_categories=["Cc"], exclude_characters="$!")))
def test_only_variables_are_expanded_in_values(text: str) -> None:
    value = f"$GREETING{text}" if text[:1] in " -/:" else f"${{GREETING}}{text}"
    assert bash(f"printf %s {expanded(value)}", GREETING="hello") == f"hello{text}"


@given(st.text(st.characters(codec="utf-8", exclude_categories=["C", "Z"]), min_size=1))
def test_a_path_arrives_in_sbatch_as_it_was(name: str) -> None:
    """Which reads quotes and backslashes as a shell does."""
    for path in (Path("/a", name), Path("/a b", name)):
        assert shlex.split(f"--chdir={option(path)} # more", comments=True) == [f"--chdir={path}"]


def test_users_may_quote_options_themselves() -> None:
    assert option("--comment='two words'") == "--comment='two words'"
    assert option(r"--constraint=a\|b") == r"--constraint=a\|b"
    assert option("--comment=two words") == '"--comment=two words"'
    assert option("--comment=it's") == '"--comment=it\'s"'


def test_a_command_in_a_value_is_not_run() -> None:
    assert bash(f"printf %s {expanded('$(id) `id` $((1+1))')}") == "$(id) `id` $((1+1))"


def some_work(**other: object) -> JobSpec:
    here = Path("/here")
    facts = {"name": "a", "title": "a", "command": ["a.py"], "folder": here, "run": here}
    return JobSpec(**{**facts, "log": here / "log", "python": here} | other)  # type: ignore[arg-type]


def script(template: str = "train", **given: object) -> str:
    return render(template, merge(given), some_work())


def test_an_environment_is_activated_as_people_write_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path.parent))
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "activate").touch()
    (tmp_path / "my activate").touch()
    for activate, command in (
        ("$HOME/env/bin/activate", "source $HOME/env/bin/activate || {"),
        (str(tmp_path), f"source {tmp_path}/bin/activate || {{"),
        (f"~/{tmp_path.name}", f"source {tmp_path}/bin/activate || {{"),
        (f"{tmp_path}/my activate", f"source '{tmp_path}/my activate' || {{"),
        ("source env/bin/activate", "\nsource env/bin/activate || {"),
        ("micromamba activate dl", 'shell hook --shell bash)"\nmicromamba activate dl || {'),
    ):
        text = script(activate=activate)
        assert command in text
        assert "export PATH" not in text


def test_an_environment_that_the_setup_activates_stays_active() -> None:
    for line in (
        "conda activate dl",
        "module load conda && conda activate dl",
        ". env/activate",
        "if [ -d e ]; then . e/bin/activate; fi",
        'source "$HOME/my env/bin/activate"',
        r". my\ env/bin/activate",
    ):
        assert "export PATH" not in script(setup=("module purge", line))
    others = ("conda deactivate", "export MODE=activate", ". /opt/activate-cuda.sh", "module purge")
    for line in others:
        text = script(setup=(line,))
        assert f"\n{line}\n" in text
        assert "export PATH" in text


@pytest.mark.parametrize(
    "line",
    [
        "conda activate {}",
        "module load conda && conda activate {};",
        "if module load conda; then conda activate {}; fi  # ours",
    ],
)
def test_conda_is_set_up_after_the_commands_before_it(line: str) -> None:
    known = "conda() { echo 'conda() { echo $2; [ $2 = dl ]; }'; }"
    shell = f"module() {{ {known}; }}" if "module" in line else known
    for name, message in (("dl", "dl\n"), ("gone", "gone\nfailed\n")):
        assert bash(f"{shell}\n{prepared(line.format(name))} || echo failed") == message


@pytest.mark.parametrize(
    ("argument", "nodes", "ranks"),
    [
        ("--ntasks=8", 2, 8),
        ("-n 4", 2, 4),
        ("--nodes=4", 4, 4),
        ("-N4", 4, 4),
        ("--ntasks-per-node 3", 2, 6),
        ("--nodes=2-4", 2, 2),
        ("--nice=10", 2, 2),
    ],
)
def test_sbatch_arguments_change_the_settings_of_the_script(
    argument: str, nodes: int, ranks: int
) -> None:
    """Else the preflight takes ranks that were asked for for a fault of MPI."""
    settings = apply_sbatch_arguments(merge({"nodes": 2, "sbatch_args": (argument,)}))
    assert settings.nodes == nodes
    assert f"preflight --ranks={ranks} " in render("train", settings, some_work())


def test_ranks_that_do_not_spread_evenly_are_refused() -> None:
    with pytest.raises(OptionError, match=r"--ntasks=5 ranks do not spread evenly over 2 nodes"):
        apply_sbatch_arguments(merge({"nodes": 2, "sbatch_args": ("--ntasks=5",)}))


def test_a_folder_that_cannot_be_mounted_is_refused() -> None:
    with pytest.raises(OptionError, match="colon or comma"):
        render("container", merge({"image": "a.sif"}), some_work(run=Path("/runs/lr=1,2")))


def test_pyxis_gets_only_its_own_options() -> None:
    """Those of a site profile may be apptainer's."""
    given = {
        "container": "pyxis",
        "image": "a.sif",
        "container_args": ("--nv", "--container-name=a"),
    }
    assert "--container-workdir=/here --container-name=a)\n" in script("container", **given)


def test_the_signal_before_the_time_limit() -> None:
    assert "--signal=B:USR1@120\n" in render("train", Settings(time="UNLIMITED"), some_work())
    assert "--signal=B:USR1@30\n" in render("train", Settings(time="1"), some_work())
    assert "--signal" not in render("train", Settings(warn_seconds=0), some_work())


def test_an_option_without_a_value_is_left_out() -> None:
    assert "--partition" not in render("train", Settings(), some_work())
    assert "#SBATCH --partition=big\n" in render("train", Settings(partition="big"), some_work())


def test_a_line_break_cannot_add_an_option() -> None:
    for key in ("partition", "time", "sbatch_args", "activate"):
        with pytest.raises(OptionError, match="line break"):
            read([f"{key}=x\n#SBATCH --uid=0"])
    with pytest.raises(OptionError, match="contains control characters"):
        render("train", Settings(), some_work(folder=Path("/x\n#SBATCH --uid=0")))


def test_a_setting_without_use_is_refused() -> None:
    for setting, own in (("links", "chain"), ("spare_nodes", "elastic"), ("image", "container")):
        asked = read([f"{setting}=2"])
        for template in set(templates()) - {own}:
            with pytest.raises(OptionError, match=f"does not use {setting}; remove"):
                render(template, merge(asked), some_work(), asked)


@pytest.mark.parametrize(
    ("template", "given", "message"),
    [
        ("array", {}, "--array 0-7"),
        ("container", {}, "--set image=FILE"),
        ("server", {"server_mem": "9G"}, "--mem"),
        ("server", {"launcher": "mpirun"}, "launcher=srun"),
    ],
)
def test_a_template_names_the_missing_setting(
    template: str, given: dict[str, object], message: str
) -> None:
    with pytest.raises(OptionError, match=message):
        render(template, merge(given), some_work())


def test_each_component_of_a_job_has_its_own_node_options() -> None:
    """Slurm hands on memory from the first to the second, and forgets other things."""
    given = {"constraint": "gpu", "sbatch_args": ("--gres=gpu:4",), "mem": "8G"}
    text = render("server", merge(given, {"server_mem": "90G", "server_cpus": 8}), some_work())
    first, second = text.split("#SBATCH hetjob\n")
    for part, mem, cores in ((first, "90G", 8), (second, "8G", 1)):
        for line in ("constraint=gpu", "gres=gpu:4", f"mem={mem}", f"cpus-per-task={cores}"):
            assert f"#SBATCH --{line}\n" in part


def test_a_template_of_ones_own(tmp_path: Path) -> None:
    own = tmp_path / "my.sbatch.j2"
    own.write_text('#!/bin/bash\n{% include "_node.j2" %}\nsrun {{ command | words }}\n')
    text = render(str(own), merge({"partition": "big"}), some_work())
    assert "#SBATCH --partition=big\n" in text
    assert text.endswith("srun a.py\n")
    own.write_bytes(b"\xef\xbb\xbf" + own.read_bytes().replace(b"\n", b"\r\n"))  # from Windows
    assert render(str(own), merge({"partition": "big"}), some_work()) == text
    own.write_text("srun {{ comand }}")
    with pytest.raises(OptionError, match=r"'comand' is undefined.*known: .*command"):
        render(str(own), Settings(), some_work())
    with pytest.raises(OptionError, match="no template '/none"):
        render("/none.j2", Settings(), some_work())


def test_settings_survive_json() -> None:
    """They are read back from the run directory."""
    settings = merge(read(["modules=a,b", "environment.X=1", "nodes=3"]))
    assert merge(read([]), json.loads(json.dumps(vars(settings)))).nodes == 3
