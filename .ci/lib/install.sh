# shellcheck shell=bash
# Finds or installs Python, the project, its tools, and the programs that some tests need.

# Debian packages. If one is missing, the tests that need it fail.
PROGRAMS="chromium-headless-shell etcd-server faketime gcc haproxy iproute2 libc6-dev patroni pgbouncer postgresql prometheus redis-server"

python_of() { command -v "python3.$1"; }

newest_python() {
  local minor
  for minor in 15 14 13 12 11; do python_of "$minor" && return; done
  return 1
}

# install_python VERSION
# Install that version of Python from conda-forge.
install_python() {
  command -v micromamba >/dev/null && micromamba create -q -y -p "$work/python$1" -c conda-forge "python=$1" && PATH+=:$work/python$1/bin
}

# optimized PYTHON
# Print that interpreter, or the same version from conda-forge if it was built without optimizations.
optimized() {
  # pyenv builds without optimizations by default, which makes the tests take about a third longer.
  local version
  version=$("$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
  if "$1" -c 'import sys, sysconfig; sys.exit("--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS"))' &&
    command -v micromamba >/dev/null && micromamba create -q -y -p "$work/python" -c conda-forge "python=$version" >&2; then
    echo "$work/python/bin/python"
  else
    echo "$1"
  fi
}

programs() {
  if [[ $(id -u) == 0 ]] && command -v apt-get >/dev/null; then
    step "install programs" install_programs
  fi
}

install_programs() {
  # shellcheck disable=SC2086  # the variable has several names
  apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends $PROGRAMS >/dev/null
}

install_as_the_readme_says() { "$python" -m venv --clear .venv && .venv/bin/pip install -q -e '.[test]'; }

install_tools() {
  .venv/bin/pip install -q uv && .venv/bin/uv pip install -q --python .venv/bin/python --group lint --group matrix --group docs --group bench
}

install_browser_tools() { .venv/bin/uv pip install -q --python .venv/bin/python --group themes playwright axe-playwright-python pillow; }

# Install the linters for the files in deploy/.
install_deploy_tools() {
  .venv/bin/uv pip install -q --python .venv/bin/python --group deploy || return
  command -v systemd-analyze >/dev/null || apt-get -qq install -y --no-install-recommends systemd >/dev/null
}

# install_peers GROUP
# Install other queues into a separate environment, because they may require Django 5.2, which does not support Python 3.15.
install_peers() {
  python_of 14 >/dev/null || install_python 3.14
  .venv/bin/uv venv -q --python "$(python_of 14 || echo "$python")" "$work/$1" && .venv/bin/uv pip install -q --python "$work/$1" -e '.[test]' --group "$1"
}
