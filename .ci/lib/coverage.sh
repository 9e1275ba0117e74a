# shellcheck shell=bash
# Measures the coverage of all quick and thorough tests. That takes longer than one stage may, so two stages share the work.

# The first stage runs the tests of `quick` and `thorough-core`. The second one runs those of `thorough`, and checks the sum.
stage_coverage_core() { record_coverage core core_tests; }

core_tests() {
  stage_quick
  stage_thorough_core
}

stage_coverage() {
  if [[ ! -e $(coverage_file core) ]]; then
    cannot_run "coverage: the stage coverage-core has to run first, with the same files"
  elif record_coverage rest stage_thorough; then
    step "coverage" check_coverage
  fi
}

# coverage_file PART
# The path contains the hash of the files, so that the data of an older package or of older tests never counts.
coverage_file() { echo "$PWD/build/coverage/$(hash_of_files)/$1/data"; }

# record_coverage PART COMMAND...
record_coverage() {
  if "$python" -c 'import sys; sys.exit(sys.version_info >= (3, 14))'; then
    cannot_run "coverage: no Python 3.14 or later here, and older versions take too long to measure"
    return
  fi
  local -x COVERAGE_FILE
  COVERAGE_FILE=$(coverage_file "$1")
  rm -rf "${COVERAGE_FILE%/*}"
  "${@:2}"
  step "combine the coverage" .venv/bin/coverage combine -q
}

# measured COMMAND...
# Run the command. Within `record_coverage`, record its coverage and that of its workers.
measured() {
  [[ -v COVERAGE_FILE ]] && export COVERAGE_PROCESS_START=$PWD/pyproject.toml
  "$@"
}

check_coverage() {
  local -x COVERAGE_FILE=$work/coverage-data
  .venv/bin/coverage combine -q --keep "$(coverage_file core)" "$(coverage_file rest)" || return
  # List all files, so that those that no test imports count too.
  git ls-files "django_dhara/*.py" | xargs .venv/bin/coverage json -q -o "$work/coverage.json" || return
  .venv/bin/python -m tests.support.coverage_floors "$work/coverage.json"
}
