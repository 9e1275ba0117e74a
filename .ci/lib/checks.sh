# shellcheck shell=bash
# The checks that need no tests: lint, types, imports, the package, the manual and the workflows.

checks() {
  if [[ -x .venv/bin/ruff ]]; then
    step "ruff check" .venv/bin/ruff check
    step "ruff format" .venv/bin/ruff format --check
    step "mypy" nice .venv/bin/mypy
    step "types of examples" nice .venv/bin/pytest -q -n 0 -m slow tests/static_types
    step "lint-imports" .venv/bin/lint-imports pyproject.toml .ci/celery-imports.toml
    step "package" .ci/package "$work/dist"
    step "docs: site" nice .venv/bin/sphinx-build -q -W -b html docs build/docs
  else
    not_run+=("lint, format, types, imports, package, site, tox: the tools could not be installed")
  fi
  step "docs" .venv/bin/python docs/generate.py --check
  step "makemigrations" .venv/bin/python manage.py makemigrations --check --dry-run
  step "manage.py check" .venv/bin/python manage.py check --fail-level WARNING
  if command -v micromamba >/dev/null; then
    step "workflows" lint_workflows
  else
    not_run+=("actionlint: micromamba is not installed")
  fi
}

# actionlint also passes the commands in the workflows to shellcheck.
lint_workflows() {
  micromamba create -q -y -p "$work/actionlint" -c conda-forge actionlint shellcheck && PATH=$work/actionlint/bin:$PATH actionlint
}

# Check the files in deploy/. The README's tests have skipped this, because the linters were not installed yet.
deploy() {
  if [[ -x .venv/bin/uv ]] && prepare "deploy: tools" install_deploy_tools; then
    step "deploy" .venv/bin/pytest -q -rs -m "not slow" tests/processes/test_deploy.py
  else
    not_run+=("the linters of deploy/: they could not be installed")
  fi
}
