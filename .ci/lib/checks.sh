# shellcheck shell=bash
# The stage of the checks that need no tests: lint, types, imports, the package, the manual and the workflows.

stage_checks() {
  if has tools; then
    step "ruff check" .venv/bin/ruff check
    step "ruff format" .venv/bin/ruff format --check
    step "mypy" .venv/bin/mypy
    step "lint-imports" .venv/bin/lint-imports pyproject.toml .ci/celery-imports.toml
    step "package" .ci/package "$work/dist"
    step "docs: site" .venv/bin/sphinx-build -q -W -b html docs build/docs
  else
    not_run+=("lint, format, types, imports, package, site: the tools could not be installed")
  fi
  step "docs" .venv/bin/python docs/generate.py --check
  step "makemigrations" .venv/bin/python manage.py makemigrations --check --dry-run
  step "manage.py check" .venv/bin/python manage.py check --fail-level WARNING
  if command -v micromamba >/dev/null; then
    step "workflows" lint_workflows
  else
    cannot_run "actionlint: micromamba is not installed"
  fi
}

# actionlint also passes the commands in the workflows to shellcheck.
lint_workflows() {
  micromamba create -q -y -p "$work/actionlint" -c conda-forge actionlint shellcheck && PATH=$work/actionlint/bin:$PATH actionlint
}
