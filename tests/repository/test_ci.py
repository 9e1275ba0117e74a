"""`.ci/run --all` continues with the stages that have not passed. The stages themselves are replaced here."""

import os
import shutil
import subprocess

import pytest

from example_project.localdb.place import PROJECT

pytestmark = pytest.mark.thorough

#: Each stage adds its name to a file, and then runs the script of that name in `build/`, if there is one.
STAND_INS = """
set_up() { work=build; }
programs() { :; }
install_as_the_readme_says() { :; }
no_server_is_left() { :; }
export -f install_as_the_readme_says no_server_is_left
ALL=(checks slow chaos) USUAL=(checks)
for name in "${ALL[@]}"; do
  eval "stage_$name() { echo $name >>build/ran; [[ ! -e build/$name ]] || source build/$name; }"
done
main "$@"
"""


@pytest.fixture
def ci(tmp_path):
    """Returns a function that runs CI in a small repository, and returns its exit code and the stages that have run."""
    shutil.copytree(PROJECT / ".ci", tmp_path / ".ci")
    script, ran = tmp_path / ".ci/run", tmp_path / "build/ran"
    script.write_text(script.read_text().replace('\nmain "$@"\n', STAND_INS))
    (tmp_path / ".gitignore").write_text("build/\n")
    (tmp_path / "build").mkdir()
    environ = {"PATH": os.environ["PATH"]}
    setup = "git init && git add . && git -c user.name=test -c user.email=test@example.com commit -m Start"
    subprocess.run(setup, shell=True, cwd=tmp_path, env=environ, check=True, capture_output=True)

    def ci(*words, **env):
        ran.write_text("")
        return subprocess.run(["bash", script, *words], env=environ | env).returncode, ran.read_text().split()

    return ci


@pytest.mark.parametrize(
    "problem",
    ["step tests false", "cannot_run 'no browser'", "exit 1"],
)
def test_only_the_stages_that_have_not_passed_run_again(ci, tmp_path, problem):
    (tmp_path / "build/chaos").write_text(problem)
    assert ci("--all") == (1, ["checks", "slow", "chaos"])
    (tmp_path / "build/chaos").unlink()
    assert ci("--all") == (0, ["chaos"])
    assert ci("--all") == (0, [])


def test_a_stage_whose_tools_are_missing_has_not_passed(ci, tmp_path):
    (tmp_path / "build/checks").write_text("install_tools() { false; }; export -f install_tools; has tools")
    (tmp_path / "build/slow").write_text("has tools")
    assert [ci("--all") for _ in range(2)] == [(1, ["checks", "slow", "chaos"]), (1, ["checks", "slow"])]


def test_the_usual_stages_always_run_and_count_for_all(ci):
    assert [ci(), ci(), ci("slow"), ci("--all")] == [(0, ["checks"]), (0, ["checks"]), (0, ["slow"]), (0, ["chaos"])]


@pytest.mark.parametrize("name", [".gitignore", "not committed.py"])
def test_all_stages_run_again_after_a_file_has_changed(ci, tmp_path, name):
    ci("--all")
    (tmp_path / name).write_text("build/\n\n")
    assert ci("--all") == (0, ["checks", "slow", "chaos"])


def test_a_stage_does_not_count_if_a_file_has_changed_while_it_ran(ci, tmp_path):
    (tmp_path / "build/chaos").write_text("touch edited")
    ci("--all")
    (tmp_path / "edited").unlink()
    assert ci("--all") == (0, ["chaos"])


def test_a_failure_cancels_an_earlier_pass(ci, tmp_path):
    ci("--all")
    (tmp_path / "build/slow").write_text("step tests false")
    assert ci("slow") == ci("--all") == (1, ["slow"])


def test_a_chaos_run_with_another_seed_is_neither_left_out_nor_remembered(ci):
    ci("--all", CHAOS_SEED="random")
    assert ci("--all") == ci("--all", CHAOS_SEED="random") == (0, ["chaos"])


def test_a_stage_fails_when_its_time_is_up(ci, tmp_path):
    (tmp_path / "build/slow").write_text("stage_began=$((SECONDS - 45 * 60)); step tests sleep 600")
    assert ci("slow") == (1, ["slow"])


def test_coverage_needs_the_data_of_its_first_stage_for_the_same_files(ci, tmp_path):
    (tmp_path / "build/checks").write_text('install -D /dev/null "$(coverage_file core)"')
    (tmp_path / "build/slow").write_text("record_coverage() { echo $1 >>build/ran; false; }; stage_coverage")
    assert ci("slow") == (1, ["slow"])
    assert ci("checks", "slow") == (0, ["checks", "slow", "rest"])
    (tmp_path / "test_new.py").touch()
    assert ci("slow") == (1, ["slow"])
