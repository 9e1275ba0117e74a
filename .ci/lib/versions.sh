# shellcheck shell=bash
# The stages that run some of the tests on other versions of Python, Django and PostgreSQL.

# The other stages use Python 3.15, the newest Django, and the PostgreSQL of this machine.
OTHER_VERSIONS=(py311-dj52 py312-dj60 py313-dj61 py314-dj52 pg15 pg16 pg17 pg18)

# on_version STAGE
on_version() {
  if [[ $1 == pg* ]]; then
    if [[ -x /usr/lib/postgresql/${1#pg}/bin/postgres ]] || command -v micromamba >/dev/null; then
      step "PostgreSQL ${1#pg}" on_postgresql "${1#pg}"
    else
      cannot_run "PostgreSQL ${1#pg}: neither the distribution's nor micromamba is here"
    fi
  elif python_of "${1:3:2}" >/dev/null || install_python "3.${1:3:2}"; then
    # An earlier run may have left an unfinished environment, or one whose interpreter was in its temporary folder.
    has tools && step "tox $1" .venv/bin/tox run -q --recreate -e "$1" -- -q -n 3
  else
    cannot_run "tox $1: no Python 3.${1:3:2} here"
  fi
}

# on_postgresql VERSION
on_postgresql() {
  mkdir -p -m 711 "$work/postgresql" && WHERE=$work/postgresql .ci/postgresql "$1" -q -n 3 --tier quick,thorough -m "postgresql and not deadline"
}
