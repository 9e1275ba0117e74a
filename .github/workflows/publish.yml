# Publishes a tag such as v1.1.0 to PyPI. "Release" in MAINTAINING.md explains how to set up trusted publishing.
name: Publish

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  all:
    uses: ./.github/workflows/ci.yml
    with:
      arguments: --all

  build:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m venv .venv && .venv/bin/pip install -e '.[demo]' uv
      - name: Add this repository's address to the README and the metadata
        run: python .ci/prepare_for_pypi.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_REF_NAME"
      - run: .ci/package dist
      - name: Check that the tag is the version
        run: test -e "dist/django_dhara-${GITHUB_REF_NAME#v}.tar.gz"
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist/django_dhara-*

  publish:
    needs: [all, build]
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write # only this job, which runs none of the project's code, can get a token from PyPI
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
