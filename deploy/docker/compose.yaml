# docker compose -f deploy/docker/compose.yaml up; POSTGRES_PASSWORD comes from the environment or a file .env.
name: shop

x-app: &app
  image: shop
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
  environment: &environment
    DJANGO_SETTINGS_MODULE: shop.settings
    DATABASE_URL: postgresql://shop:${POSTGRES_PASSWORD:?}@database/shop
  restart: unless-stopped

services:
  database:
    image: postgres:18
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?}
      POSTGRES_DB: shop
    volumes:
      - database:/var/lib/postgresql
    healthcheck:
      # Over TCP, because the temporary server that sets up a new volume answers on the Unix socket.
      test: ["CMD", "pg_isready", "--host", "127.0.0.1", "--username", "shop", "--dbname", "shop"]
      interval: 2s
      retries: 30
    # The server ends its sessions and writes a checkpoint; 10 s may be too few for that.
    stop_grace_period: 1m
    shm_size: 256mb

  migrate:
    <<: *app
    command: ["python", "manage.py", "dhara_migrate", "--allow-newer"]
    restart: "no"
    depends_on:
      database:
        condition: service_healthy

  web:
    <<: *app
    command: ["gunicorn", "shop.wsgi", "--bind", "0.0.0.0:8000"]
    ports:
      - "127.0.0.1:8000:8000"
    depends_on:
      migrate:
        condition: service_completed_successfully
    healthcheck:
      test: ["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/dhara/livez', timeout=3)"]
      interval: 15s
      timeout: 5s

  worker:
    <<: *app
    environment:
      <<: *environment
      DHARA_HEARTBEAT_FILE: /run/dhara/heartbeat
    tmpfs:
      - /run/dhara:uid=10001,mode=0700
    depends_on:
      migrate:
        condition: service_completed_successfully
    # More than DRAIN_SECONDS (25) and 4 s for its last words.
    stop_grace_period: 40s
    # No interpreter is started for it: the worker touches the file each second, and at least each 5 s.
    healthcheck:
      test: ["CMD-SHELL", "find /run/dhara/heartbeat -newermt '-30 seconds' | grep -q ."]
      interval: 15s
      timeout: 5s
      start_period: 60s
    deploy:
      replicas: 2

volumes:
  database:
