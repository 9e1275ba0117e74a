# These hooks use the tools in `.venv`, so that they agree with CI. To enable them, run `.venv/bin/pre-commit install`.
repos:
  - repo: local
    hooks:
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: import-linter
        name: lint-imports
        entry: .venv/bin/lint-imports pyproject.toml .ci/celery-imports.toml
        language: system
        types: [python]
        pass_filenames: false
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types: [python]
        pass_filenames: false
      - id: migrations
        name: makemigrations --check
        entry: .venv/bin/python manage.py makemigrations --check --dry-run
        language: system
        files: ^django_dhara/(models|migrations)/
        pass_filenames: false
      - id: docs
        name: docs/generate.py
        entry: .venv/bin/python docs/generate.py --check
        language: system
        files: ^(docs/|django_dhara/)
        pass_filenames: false
