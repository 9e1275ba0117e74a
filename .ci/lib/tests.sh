# shellcheck shell=bash
# The stages that run the tiers of tests. Between them, they run every test.

# The slow tests that keep a core busy for minutes. Beside them, real workers get too little time to finish their tests.
COMPUTING_TESTS=(tests/{admin,flows,lifecycle,search,stats,upgrades/test_squash.py,worker})

stage_quick() {
  step "README: tests" measured .venv/bin/pytest
  step "README: demo" .venv/bin/python manage.py dhara_demo
}

# On a slow machine, the thorough tests take longer than one stage may. So the first stage runs these, and the second one the rest.
CORE_TESTS=(tests/{access,alerts,flows,lifecycle,limits,management,operate,processes,run,steps})

stage_thorough_core() { thorough_tests "${CORE_TESTS[@]}"; }

stage_thorough() { thorough_tests "${CORE_TESTS[@]/#/--ignore=}"; }

# thorough_tests ARGUMENT...
thorough_tests() {
  has tools
  has deploy_tools
  parallel_tests thorough "$@"
}

stage_deadlines() { serial_tests "deadlines" --tier quick,thorough -m deadline; }

stage_slow() {
  has tools
  has deploy_tools
  parallel_tests slow "${COMPUTING_TESTS[@]/#/--ignore=}"
  serial_tests "slow tests, alone" --tier slow -m "alone or deadline"
  browser_tests slow
}

stage_computing() { parallel_tests slow -n 2 "${COMPUTING_TESTS[@]}"; }

stage_chaos() { serial_tests "chaos: the mixed profile" --tier quick,thorough -m chaos tests/chaos; }

stage_chaos_profiles() { serial_tests "chaos: other profiles" --tier slow -m chaos -k "not planted" tests/chaos; }

stage_chaos_plants() { serial_tests "chaos: planted bugs" --tier slow -m chaos -k "planted and not mixed" tests/chaos; }

stage_chaos_mixed_plants() { serial_tests "chaos: planted bugs, mixed" --tier slow -m chaos -k "planted and mixed" tests/chaos; }

# parallel_tests TIER ARGUMENT...
parallel_tests() { step "$1 tests" measured .venv/bin/pytest -q -rfEs -n 4 --durations=10 --tier "$1" "${@:2}"; }

# serial_tests NAME ARGUMENT...
# Run one test at a time, and without coverage, so that nothing else slows it down.
serial_tests() { step "$1" .venv/bin/pytest -q -rfEs -n 0 --durations=5 "${@:2}"; }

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
