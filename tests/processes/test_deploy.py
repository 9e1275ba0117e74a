"""The files in deploy/ pass their linters, and those that can run here are started.

Install the linters with `uv pip install --group deploy`, and systemd and pgbouncer from Debian.
"""

import configparser
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import psycopg
import pytest
from django.core.management import load_command_class

from django_dhara import Limit, Rate, limits, pause, task
from django_dhara.conf import Options
from django_dhara.database import sql
from django_dhara.health.heartbeat_file import HeartbeatFile
from django_dhara.limits import rules
from django_dhara.management.commands import dhara_doctor, dhara_migrate, dhara_worker
from example_project.localdb.place import PROJECT
from tests.chaos.cluster.network import NoNamespace, isolated
from tests.support.admin import a_worker
from tests.support.breakers import HOOKS, a_recovering_key, an_open_key, send_webhook
from tests.support.polling import NEVER, until
from tests.support.processes import Process, url_of

pytestmark = pytest.mark.thorough

DEPLOY = PROJECT / "deploy"
UNIT = DEPLOY / "systemd/dhara-worker@.service"
DOCUMENTS = [*DEPLOY.glob("kubernetes/*.yaml"), *DEPLOY.glob("docker/*.yaml")]
#: The seconds that a worker needs for its final writes after the drain time.
LAST_WORDS = 4


def tool(name):
    """Find a program next to this Python or on the PATH, or skip the test."""
    places = [str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"]
    found = shutil.which(name, path=os.pathsep.join(places))
    return found or pytest.skip(f"needs {name}: uv pip install --group deploy, or apt-get install {name}")


def says(*words, **options):
    """Run a program, assert that it succeeds, and return its output."""
    ended = subprocess.run([str(word) for word in words], capture_output=True, text=True, cwd=PROJECT, **options)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout + ended.stderr


def documents(path):
    yaml = pytest.importorskip("yaml", reason="needs PyYAML: uv pip install --group deploy")
    return [document for document in yaml.safe_load_all(path.read_text()) if document]


@pytest.fixture
def units(tmp_path):
    """Copies of the systemd units that point to an existing interpreter."""
    for path in UNIT.parent.glob("dhara-worker*"):
        text = path.read_text().replace("/srv/shop/.venv/bin/python", sys.executable)
        (tmp_path / path.name).write_text(text)
    return tmp_path


def test_the_systemd_units_pass_verification(units):
    verify = [tool("systemd-analyze"), "verify", "--man=no"]
    assert says(*verify, units / "dhara-worker@1.service", units / "dhara-worker.target") == ""


def test_the_unit_has_the_documented_exposure_score(units):
    page = (PROJECT / "docs/reference/deployment.md").read_text()
    told = re.search(r"exposure at ([\d.]+) of 10", page)[1]
    security = [tool("systemd-analyze"), "security", "--offline=true", "--no-pager"]
    assert f": {told} OK" in says(*security, units / "dhara-worker@.service")


def test_the_dockerfile_passes_hadolint():
    says(tool("hadolint"), DEPLOY / "docker/Dockerfile")


def test_the_compose_file_follows_the_specification():
    schema = ["--builtin-schema", "vendor.compose-spec"]
    says(tool("check-jsonschema"), *schema, DEPLOY / "docker/compose.yaml")


@pytest.mark.parametrize("name", ["worker", "web", "migrate"])
def test_the_kubernetes_manifests_are_valid(name):
    says(tool("kubernetes-validate"), "--strict", DEPLOY / f"kubernetes/{name}.yaml")


def test_the_keda_manifests_use_only_known_fields():
    """No package ships KEDA's schemas, so these names were taken from its repository."""
    known = {"postgresql": {"query", "targetQueryValue", "activationTargetQueryValue"}}
    known["prometheus"] = {"serverAddress", "query", "threshold", "activationThreshold", "ignoreNullValues"}
    for path in DEPLOY.glob("kubernetes/keda-*.yaml"):
        scaled, worker = documents(path)[0], documents(DEPLOY / "kubernetes/worker.yaml")[0]
        assert scaled["spec"]["scaleTargetRef"]["name"] == worker["metadata"]["name"]
        assert "replicas" not in worker["spec"], "each deploy would undo the scaling"
        [trigger] = scaled["spec"]["triggers"]
        assert trigger["metadata"].keys() == known[trigger["type"]]
        assert all(isinstance(value, str) for value in trigger["metadata"].values())
        assert "fallback" not in scaled["spec"], "it needs AverageValue"


def keda_query(source):
    [trigger] = documents(DEPLOY / f"kubernetes/keda-{source}.yaml")[0]["spec"]["triggers"]
    return trigger["metadata"]["query"]


def test_the_prometheus_query_counts_limited_tasks_while_the_workers_are_full(tmp_path):
    series = {
        'dhara_queue_oldest_ready_seconds{backend="default",queue="mail"}': "2 2 90",
        'dhara_line_oldest_seconds{backend="default",function="export"}': "60 60 60",
        'dhara_slots{backend="default",status="all"}': "10 10 10",
        'dhara_slots{backend="default",status="busy"}': "3 10 10",
    }
    expected = [
        {"expr": keda_query("prometheus"), "eval_time": f"{minute}m", "exp_samples": [{"labels": "{}", "value": value}]}
        for minute, value in enumerate([2, 60, 90])
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    case = {"interval": "1m", "input_series": inputs, "promql_expr_test": expected}
    (tmp_path / "test.yml").write_text(json.dumps({"tests": [case]}))
    says(tool("promtool"), "test", "rules", tmp_path / "test.yml")


def test_yaml_is_well_formed():
    rules = "braces: {max-spaces-inside: 0}, comments: disable, document-start: disable, line-length: {max: 130}"
    says(tool("yamllint"), "--strict", "-d", f"{{extends: default, rules: {{{rules}}}}}", DEPLOY)


def test_the_procfile_is_valid():
    assert "release, web, worker, reports" in says(tool("honcho"), "check", "-f", DEPLOY / "Procfile")


def test_stop_timeouts_are_longer_than_the_drain_time():
    patience = [int(re.search(r"^TimeoutStopSec=(\d+)$", UNIT.read_text(), re.MULTILINE)[1])]
    compose = documents(DEPLOY / "docker/compose.yaml")[0]
    patience.append(int(compose["services"]["worker"]["stop_grace_period"].removesuffix("s")))
    worker = documents(DEPLOY / "kubernetes/worker.yaml")[0]
    patience.append(worker["spec"]["template"]["spec"]["terminationGracePeriodSeconds"])
    assert all(seconds > Options().drain_seconds + LAST_WORDS for seconds in patience)
    ini = configparser.ConfigParser()
    ini.read(DEPLOY / "pgbouncer/pgbouncer.ini")
    assert int(ini["pgbouncer"]["query_wait_timeout"]) < Options().drain_seconds


def commands():
    """Yield the file name and the arguments of each Dhara command that deploy/ calls."""
    for path in [UNIT, DEPLOY / "Procfile", DEPLOY / "docker/Dockerfile", *DOCUMENTS]:
        for line in path.read_text().splitlines():
            if not line.lstrip().startswith("#") and (found := re.search(r"manage\.py\W+(dhara_\w+[^\]#;}]*)", line)):
                yield path.name, re.sub('[",]', " ", found[1]).split()


def test_commands_and_their_flags_exist():
    modules = {"dhara_worker": dhara_worker, "dhara_migrate": dhara_migrate, "dhara_doctor": dhara_doctor}
    found = list(commands())
    assert len(found) >= 8
    for file, (name, *flags) in found:
        modules[name].Command().create_parser("manage.py", name).parse_args(flags), file


def test_variables_exist():
    code = "".join(path.read_text() for path in PROJECT.glob("django_dhara/**/*.py"))
    known = {f"DHARA_{name.upper()}" for name in Options.__dataclass_fields__} | set(re.findall(r"DHARA_[A-Z_]+", code))
    files = [UNIT, UNIT.parent / "worker.env", *DOCUMENTS, *PROJECT.glob("docs/**/*.md")]
    files.remove(PROJECT / "docs/reference/commands.md")  # generated from the flags, whose variables are computed
    used = {name for path in files for name in re.findall(r"\bDHARA_[A-Z_]+", path.read_text())}
    assert used - known == set()


@pytest.mark.parametrize("file", ["docker/compose.yaml", "kubernetes/worker.yaml"])
def test_the_probe_fails_for_a_missing_or_stale_heartbeat_file(file, tmp_path):
    [command] = re.findall(r'"(find /run/dhara/heartbeat .*)"', (DEPLOY / file).read_text())
    beat = tmp_path / "heartbeat"
    command = command.replace("/run/dhara/heartbeat", str(beat))
    answers = [subprocess.run(command, shell=True, capture_output=True).returncode]
    beat.touch()
    answers.append(subprocess.run(command, shell=True).returncode)
    os.utime(beat, (beat.stat().st_atime, beat.stat().st_mtime - 70))
    answers.append(subprocess.run(command, shell=True).returncode)
    assert answers == [1, 0, 1]


@pytest.mark.parametrize("problem", ["", "the database belongs to another environment"])
def test_an_unhealthy_worker_is_not_ready(tmp_path, problem):
    [words] = re.findall(r'\["grep".*\]', (DEPLOY / "kubernetes/worker.yaml").read_text())
    file = HeartbeatFile(str(tmp_path / "heartbeat"))
    file.report(problem)
    file.begin()
    assert subprocess.run(json.loads(words.replace("/run/dhara", str(tmp_path)))).returncode == bool(problem)


def test_honcho_starts_a_worker_and_lets_it_drain(database, tmp_path):
    words = [tool("honcho"), "start", "-f", DEPLOY / "Procfile", "-d", PROJECT, "worker"]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {"DHARA_TEST_DB": database.parameters["dbname"], "DHARA_DRAIN_SECONDS": 4, "PATH": path}
    honcho = Process(words, tmp_path / "log", **env)
    try:
        task = database.add("doze", "long", 2.0)
        until(lambda: database.effects("long") == 1)
        os.kill(honcho.pid, signal.SIGTERM)
        honcho.ends()
        assert database.states(task) == ["COMPLETED"]
        assert database.value("SELECT stopped_at IS NOT NULL AND draining_at IS NOT NULL FROM dhara_worker")
        assert "stopped." in honcho.log
    finally:
        honcho.kill()


def test_the_command_of_the_unit_drains_on_its_signal(crew, database):
    [command] = re.findall(r"^ExecStart=\S+ manage.py (.*)$", UNIT.read_text(), re.MULTILINE)
    worker = crew.start(*shlex.split(command.replace("%H:%i", "host:1"))[1:])
    assert database.value("SELECT name FROM dhara_worker") == "host:1"
    task = database.add("doze", "long", 1.0)
    until(lambda: database.effects("long") == 1)
    [name] = re.findall(r"^KillSignal=(\w+)$", UNIT.read_text(), re.MULTILINE)
    worker.signal(signal.Signals[name])
    assert worker.ends() == 0
    assert database.states(task) == ["COMPLETED"]


def test_the_keda_query_returns_the_latency_and_uses_the_index(database):
    query = keda_query("postgresql")
    assert database.value(query) == 0.0
    for queue, seconds in (("mail", 30), ("paused", 3600), ("later", -600)):
        id_ = database.add("count", queue=queue)
        database.rows("UPDATE dhara_task SET run_at = now() - make_interval(secs => %s) WHERE id = %s", seconds, id_)
    database.rows("INSERT INTO dhara_queue (backend, name, paused_at) VALUES ('default', 'paused', now())")
    assert 30 <= database.value(query) < 60
    database.rows(
        "INSERT INTO dhara_task (id, backend, queue, function, payload, priority)"
        " SELECT gen_random_uuid(), 'default', 'mail', 'x', '{}', n %% 3 FROM generate_series(1, %s) AS n",
        20_000,
    )
    database.rows("ANALYZE dhara_task")
    plan = "\n".join(line for (line,) in database.rows(f"EXPLAIN {query}"))
    assert "dhara_task_ready" in plan
    assert "Seq Scan on dhara_task" not in plan


@task(limits=[Limit(1, per="tenant", name="keda"), Rate(1, timedelta(hours=1), name="keda rate")])
def export(tenant):
    pass


def test_the_keda_query_counts_limited_tasks_that_wait_only_for_a_worker(database):
    def is_counted(change="SELECT"):
        with database.connection.transaction(force_rollback=True):
            database.rows(change)
            return database.value(keda_query("postgresql")) >= 600

    worker = a_worker(concurrency=1, lease_seconds=3600)
    rules.declare(sql.on("default"), "default", rules.limits_in_code("default"), [worker.id])
    first, _ = export.enqueue("a"), export.enqueue("a")
    database.rows("UPDATE dhara_task SET run_at = now() - interval '10 min'")
    assert not is_counted(), "the worker has room"
    assert is_counted("""UPDATE dhara_worker SET queues = '["mail"]'""")
    start = "UPDATE dhara_task SET state = 'RUNNING', worker_id = %s, lease = 1, lease_until = now() WHERE id = %s"
    database.rows(start, worker.id, first.id)
    assert not is_counted(), "the tenant is at its limit"
    limits.set("keda", 2)
    assert is_counted()
    key = "INSERT INTO dhara_limit_key (key, backend, stamp, kept_until, {}) "
    key += "VALUES ('keda rate', 'default', gen_random_uuid(), now(), {})"
    assert is_counted(key.format("tokens", 1))
    assert not is_counted(key.format("tokens", 0))
    assert not is_counted(key.format("throttled_until", "now() + interval '1 hour'"))
    assert not is_counted("UPDATE dhara_override SET paused_at = now()")
    limits.pause(export)
    assert not is_counted()
    limits.resume(export)
    pause("default")
    assert not is_counted()


@pytest.mark.parametrize("make_key", [an_open_key, a_recovering_key])
def test_the_keda_query_leaves_out_a_breakers_backlog(database, make_key):
    rules.declare(sql.on("default"), "default", rules.limits_in_code("default"))
    for endpoint, seconds in (("down", 600), ("up", 20)):
        id_ = send_webhook.enqueue(endpoint).id
        database.rows("UPDATE dhara_task SET run_at = now() - make_interval(secs => %s) WHERE id = %s", seconds, id_)
    assert database.value(keda_query("postgresql")) >= 600
    make_key(HOOKS, "down")
    assert 20 <= database.value(keda_query("postgresql")) < 600


#: Runs in a network namespace, where 127.0.0.2 stands for the address that a platform's router connects to.
REQUEST = """
import sys, time, urllib.request
while True:
    try:
        request = urllib.request.Request("http://127.0.0.2:8000/admin/login/", headers={"Host": "localhost"})
        sys.exit(f"answered {urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).status}")
    except OSError:
        time.sleep(0.2)
"""


@pytest.mark.parametrize("file", ["Procfile", "kubernetes/web.yaml"])
def test_the_site_starts_and_can_be_reached(file, database, tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/wsgi.py").write_text("from django.core.wsgi import *\napplication = get_wsgi_application()")
    if file == "Procfile":
        [command] = re.findall(r"^web: (.*)$", (DEPLOY / file).read_text(), re.MULTILINE)
    else:
        [container] = documents(DEPLOY / file)[0]["spec"]["template"]["spec"]["containers"]
        assert container["args"] == documents(DEPLOY / "docker/compose.yaml")[0]["services"]["web"]["command"]
        writable = {mount["mountPath"] for mount in container.get("volumeMounts", ())}
        read_only = sorted({"/tmp", "/var/tmp", str(PROJECT)} - writable)  # where Python looks for a temporary folder
        steps = [shlex.join(["mount", "-o", "bind,ro", path, path]) for path in read_only]
        command = " && ".join([*steps, 'cd "$PWD"', shlex.join(["exec", *container["args"]])])
    try:
        words = isolated(["unshare", "--mount", "sh", "-c", f"python -c {shlex.quote(REQUEST)} & {command}"])
    except NoNamespace as error:
        pytest.skip(f"needs a network namespace: {error}")
    env = {"PATH": f"{Path(tool('gunicorn')).parent}:{os.environ['PATH']}", "PYTHONPATH": f"{tmp_path}:{PROJECT}"}
    env |= {"DATABASE_URL": url_of(database.parameters), "HOME": tmp_path, "PORT": 8000, "TMPDIR": ""}
    site = Process(words, tmp_path / "log", **env)
    try:
        until(lambda: "answered" in site.log or not site.lives)
        assert "answered 200" in site.log
        assert site.stop() == 0
    finally:
        site.kill()


def test_the_database_check_of_compose_does_not_use_the_unix_socket(database):
    """The image's temporary server has only that socket."""
    _, program, *flags = documents(DEPLOY / "docker/compose.yaml")[0]["services"]["database"]["healthcheck"]["test"]
    env = os.environ | {"PGHOST": database.parameters["host"], "PGPORT": str(database.parameters["port"])}
    try:
        words = isolated([tool(program), *flags])
    except NoNamespace as error:
        pytest.skip(f"needs a network namespace: {error}")
    assert subprocess.run(words, env=env).returncode == 2


def test_no_file_with_secrets_gets_into_the_image(tmp_path):
    """Docker matches its patterns from the root of the context, as `glob()` does."""
    secrets = {tmp_path / name for name in (".env", ".env.local", "deploy/docker/.env", "deploy/systemd/worker.env")}
    for path in secrets:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    patterns = (DEPLOY / "docker/Dockerfile.dockerignore").read_text().split()
    assert {path for pattern in patterns for path in tmp_path.glob(pattern)} == secrets


def test_postgresql_accepts_the_recommended_settings(database):
    lines = re.findall(r"^(\w+) = (\S+)$", (DEPLOY / "postgresql/dhara.conf").read_text(), re.MULTILINE)
    assert len(lines) >= 5
    database.rows("SELECT pg_reload_conf()")
    for name, value in lines:
        database.rows(f"ALTER SYSTEM SET {name} = '{value}'")  # fails for an unknown name or an invalid value
        database.rows(f"ALTER SYSTEM RESET {name}")


def test_a_worker_runs_behind_pgbouncer_with_the_example_config(crew, database, pooler):
    where, text = database.parameters, (DEPLOY / "pgbouncer/pgbouncer.ini").read_text()
    leads = f"{where['dbname']} = host={where['host']} port={where['port']} user={where['user']}"
    changes = {"shop = ": leads, "listen_port": f"listen_port = {pooler.port}", "auth_type": "auth_type = any"}
    changes["auth_file"] = "unix_socket_dir ="
    for line, value in changes.items():
        text = re.sub(rf"^{line}.*$", value, text, flags=re.MULTILINE)
    pooler.use(text)
    worker = crew.start(
        "--poll-interval", str(NEVER), **pooler.env, DHARA_LISTEN_DSN=psycopg.conninfo.make_conninfo(**where)
    )
    task = database.add("count", "behind")
    until(lambda: database.states(task) == ["COMPLETED"])  # long before a poll
    assert "LISTEN receives no notifications" not in worker.log
    assert worker.stop() == 0


def test_the_manuals_scrape_job_sends_its_token_over_https(tmp_path):
    [text] = re.findall(
        r"```yaml\n(scrape_configs.*?)```", (DEPLOY / "../docs/howto/monitoring.md").read_text(), re.DOTALL
    )
    (tmp_path / "prometheus.yml").write_text(text)
    says(tool("promtool"), "check", "config", "--syntax-only", tmp_path / "prometheus.yml")
    jobs = documents(tmp_path / "prometheus.yml")[0]["scrape_configs"]
    assert [job.get("scheme") for job in jobs if "authorization" in job] == ["https"]


def test_the_variable_that_kubernetes_sets_for_a_service_is_not_taken_for_a_port(monkeypatch):
    monkeypatch.setenv("DHARA_METRICS_PORT", "tcp://10.96.0.7:9401")
    parser = load_command_class("django_dhara", "dhara_worker").create_parser("manage.py", "dhara_worker")
    assert parser.parse_args([]).metrics_port is None
