# shellcheck shell=bash
# The stages that run the tiers of tests. Between them, they run every test.

stage_quick() {
  step "README: tests" measured .venv/bin/pytest
  step "README: demo" .venv/bin/python manage.py dhara_demo
}

stage_thorough() {
  has tools
  has deploy_tools
  run_tier thorough quick,thorough
}

stage_slow() {
  has tools
  has deploy_tools
  run_tier slow slow
  browser_tests slow
}

# run_tier TIER TIERS
# Run one tier in parallel, and then the tests of TIERS that are marked `alone`, which plain `pytest` leaves out.
run_tier() {
  step "$1 tests" measured .venv/bin/pytest -q -rfEs -n 4 --durations=10 --tier "$1"
  step "$1 tests, alone" .venv/bin/pytest -q -rfEs -n 0 --tier "$2" -m alone
}

stage_browser() { browser_tests quick,thorough; }

# browser_tests TIERS
# Playwright leaves an event loop running, under which other tests would not see Django's guards for async code.
browser_tests() {
  if ! command -v chromium-headless-shell chromium >/dev/null; then
    cannot_run "tests marked browser: no Chromium here"
  elif has tools && has browser_tools; then
    step "browser: $1" .venv/bin/pytest -q -rfEs -n 2 --tier "$1" -m browser tests/browser
  fi
}

# The libraries need Django 5 and no Celery worker, so they have an environment of their own.
stage_libraries() { peer_tests celery-libraries quick,thorough; }

stage_peers() { peer_tests peers slow; }

# peer_tests GROUP TIERS
peer_tests() {
  has tools && step "install $1" install_peers "$1" || return
  step "$1" "$work/$1/bin/pytest" -q -rfEs -n 2 --tier "$2" -m peers
}

stage_coverage() {
  if "$python" -c 'import sys; sys.exit(sys.version_info < (3, 14))'; then
    local -x COVERAGE_FILE=$PWD/build/coverage/data
    rm -rf build/coverage
  else
    cannot_run "coverage: no Python 3.14 here, and older versions take too long to measure"
  fi
  stage_quick
  stage_thorough
  [[ -v COVERAGE_FILE ]] && step "coverage" check_coverage
}

# measured COMMAND...
# Run the command. In the stage `coverage`, record its coverage and that of its workers.
measured() {
  [[ -v COVERAGE_FILE ]] && export COVERAGE_PROCESS_START=$PWD/pyproject.toml
  "$@"
}

check_coverage() {
  .venv/bin/coverage combine -q || return
  # List all files, so that those that no test imports count too.
  git ls-files "django_dhara/*.py" | xargs .venv/bin/coverage json -q -o "$work/coverage.json" || return
  .venv/bin/python -m tests.support.coverage_floors "$work/coverage.json"
}
