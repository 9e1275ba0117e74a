# Alerts for django_dhara. `promtool check rules` and `promtool test rules dhara.test.yml` pass in the tests.
#
# What the sites read from the database (dhara_queue_*, dhara_tasks, dhara_workers, ...) is the same on every site, so
# the rules take its maximum. What a worker counts (dhara_*_total, dhara_task_*_seconds) is added up. If your sites differ in
# further labels, add those to `without`.
#
# `increase()` is 0 for a series that begins with a value, such as that of a queue whose name nobody knew. So a new series
# counts whole where its worker was scraped before it, or began in the same minutes.
#
# Some alerts wait longer than the overview and the doctor do (django_dhara/stats/), because an alert interrupts someone.
# When an alert about the age of a task, a schedule or a snapshot fires, the doctor already reports the problem.
groups:
  - name: dhara-queues
    rules:
      - alert: DharaNoWorker
        expr: max without (instance, job, pod, node, container) (dhara_workers{status="alive"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No worker of {{ $labels.backend }} lives"
          description: "Tasks are accepted and nothing runs them. Start `manage.py dhara_worker`, or see why it ends."
      - alert: DharaQueueBehind
        expr: >
          max without (instance, job, pod, node, container) (dhara_queue_oldest_ready_seconds) > 300
          unless max without (instance, job, pod, node, container) (dhara_queue_paused) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }} is {{ $value | humanizeDuration }} behind"
          description: "Its oldest ready task waits for that long. More workers, or --queues that serves it."
      - alert: DharaQueuePaused
        expr: max without (instance, job, pod, node, container) (dhara_queue_paused) == 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "Queue {{ $labels.queue }} has been paused for an hour"
          description: "Nothing is claimed from it until somebody resumes it, in the admin or by `resume`."
      - alert: DharaLineBehind
        expr: max without (instance, job, pod, node, container) (dhara_line_oldest_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Tasks of {{ $labels.function }} have waited under a limit for {{ $value | humanizeDuration }}"
          description: "The limit is too low, or no worker takes them. The admin shows which tasks hold the permits."
      - alert: DharaBreakerOpen
        # With `per`, an open key is usually one customer's outage.
        expr: max without (instance, job, pod, node, container, error) (dhara_breaker_open_seconds{per=""}) > 300
        labels: {severity: warning}
        annotations:
          summary: "The breaker {{ $labels.limit }} has been open for {{ $value | humanizeDuration }}"
          description: "Its service is down. Its tasks are held until a probe succeeds. The admin shows the error."
      - alert: DharaPauseLasts
        expr: max without (instance, job, pod, node, container) (dhara_limit_paused or dhara_function_paused) == 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.limit }}{{ $labels.function }} has been paused for an hour"
          description: "None of its tasks starts until the pause ends. The admin shows the reason."
      - alert: DharaFlowsHeldUp
        expr: max without (instance, job, pod, node, container) (dhara_tasks_behind_dead) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} tasks of {{ $labels.backend }} wait for dead tasks"
          description: "Retry the dead tasks to let their flows go on, or discard them. The overview names them."
      - alert: DharaScheduleLate
        expr: max without (instance, job, pod, node, container) (dhara_schedule_late_seconds) > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A schedule of {{ $labels.backend }} is {{ $value | humanizeDuration }} late"
          description: "No worker takes its slot. `manage.py dhara_doctor` names the schedule and the cause."
      - alert: DharaTasksDead
        expr: >
          sum by (cluster, namespace, backend, queue, function) (
            (dhara_tasks_dead_total unless dhara_tasks_dead_total offset 15m)
              and on (instance, job) (dhara_worker_info offset 15m or process_start_time_seconds > time() - 900)
            or increase(dhara_tasks_dead_total[15m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.function }}: {{ $value | humanize }} tasks died in 15 minutes"
          description: "They will not run again by themselves. The admin shows dead letters by error, and revives them."
      - alert: DharaFunctionFails
        expr: >
          sum by (cluster, namespace, backend, queue, function) (rate(dhara_runs_failed_total[10m]))
          / (sum by (cluster, namespace, backend, queue, function) (rate(dhara_runs_failed_total[10m]))
             + sum by (cluster, namespace, backend, queue, function) (rate(dhara_tasks_completed_total[10m]))) > 0.5
          and sum by (cluster, namespace, backend, queue, function) (increase(dhara_runs_failed_total[10m])) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.function }} fails in {{ $value | humanizePercentage }} of its runs"
          description: "They are tried again until their attempts are used up. Then they are DEAD."
      - alert: DharaTasksKeepFailing
        expr: max without (instance, job, pod, node, container) (dhara_tasks_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} tasks of {{ $labels.function }} keep failing"
          description: "They are retried until their attempts are used up. The admin's overview names the error."
  - name: dhara-workers
    rules:
      - alert: DharaWorkerUnhealthy
        expr: dhara_worker_healthy == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A worker on {{ $labels.instance }} is unhealthy"
          description: "It claims no tasks. Its log and its page in the admin give the reason."
      - alert: DharaWorkerHangs
        expr: dhara_worker_silent_seconds > 30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The control loop of a worker on {{ $labels.instance }} has not turned for {{ $value | humanizeDuration }}"
          description: "Its tasks are rescued by others. Take its stacks (kill -ABRT with faulthandler), and restart it."
      - alert: DharaWorkerWithoutDatabase
        expr: dhara_database_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A worker on {{ $labels.instance }} is without its database"
          description: "It keeps what its functions have done until the database is back: do not restart it for this."
      - alert: DharaWorkersLost
        expr: >
          sum by (cluster, namespace, backend) (
            (dhara_tasks_rescued_total unless dhara_tasks_rescued_total offset 10m)
              and on (instance, job) (dhara_worker_info offset 10m or process_start_time_seconds > time() - 600)
            or increase(dhara_tasks_rescued_total[10m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} tasks were taken back from lost workers in 10 minutes"
          description: "A worker was killed, ran out of memory, or was cut off from the database."
      - alert: DharaThreadsAbandoned
        expr: dhara_worker_abandoned_threads > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} overdue functions on {{ $labels.instance }} cannot be stopped"
          description: "Past MAX_ABANDONED the worker ends. Functions that must be stoppable run with --processes."
      - alert: DharaReceiversSlow
        expr: dhara_worker_waiting_signals > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} signals wait for their receivers on {{ $labels.instance }}"
          description: "With 10,000 the worker claims nothing more. A receiver, or a handler of the log, is slow."
  - name: dhara-database
    rules:
      - alert: DharaOldSnapshot
        expr: max without (instance, job, pod, node, container) (dhara_oldest_snapshot_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A transaction in database {{ $labels.database }} is {{ $value | humanizeDuration }} old"
          description: "While it lasts no dead row can be removed, and claims become slower. `manage.py dhara_doctor`."
      - alert: DharaTableBloated
        expr: >
          max without (instance, job, pod, node, container) (dhara_table_rows{kind="dead"}) > 100000
          and ignoring (kind) max without (instance, job, pod, node, container) (dhara_table_rows{kind="dead"})
              > ignoring (kind) 0.5 * max without (instance, job, pod, node, container) (dhara_table_rows{kind="live"})
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} dead rows wait for vacuum in database {{ $labels.database }}"
          description: "Autovacuum does not keep up, or something holds an old snapshot."
      - alert: DharaMetricsIncomplete
        expr: max without (instance, job, pod, node, container) (dhara_look_failed) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.part }} in database {{ $labels.database }} cannot be read for the metrics"
          description: "A statement failed or timed out: see the site's log. If migrations are missing, run `manage.py migrate`."
