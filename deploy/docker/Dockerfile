# syntax=docker/dockerfile:1
# A Django project whose requirements are in requirements.txt. One image for the site, the workers and the migrations.
# List psycopg[binary]>=3.2.3 there. It has libpq 17 or later, without which a slow cancel request freezes a worker.
FROM python:3.15-slim-bookworm AS build
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
WORKDIR /build
RUN python -m venv /venv
COPY requirements.txt .
RUN /venv/bin/pip install --requirement requirements.txt

FROM python:3.15-slim-bookworm
# tini is process 1 and collects the orphans of functions that start programs; a worker collects its own children only.
RUN apt-get update \
 && apt-get install --yes --no-install-recommends tini=0.19.* \
 && rm -rf /var/lib/apt/lists/* \
 && useradd --system --uid 10001 --no-create-home shop
COPY --from=build /venv /venv
COPY . /app
WORKDIR /app
# gunicorn and some libraries write to the home folder.
ENV PATH=/venv/bin:$PATH HOME=/tmp PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
USER 10001
# The exec form: in the shell form SIGTERM reaches a shell, which does not pass it on.
ENTRYPOINT ["/usr/bin/tini", "--"]
CMD ["python", "manage.py", "dhara_worker", "--no-reload"]
