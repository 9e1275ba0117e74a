# promtool test rules dhara.test.yml
rule_files: [dhara.rules.yml]
evaluation_interval: 1m
tests:
  - name: two sites say the same, and the alert is one
    interval: 1m
    input_series:
      - {series: 'dhara_workers{instance="site-1", job="site", backend="default", status="alive"}', values: "2x3 0x10"}
      - {series: 'dhara_workers{instance="site-2", job="site", backend="default", status="alive"}', values: "2x3 0x10"}
    alert_rule_test:
      - {alertname: DharaNoWorker, eval_time: 4m}
      - alertname: DharaNoWorker
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, backend: default, status: alive}
            exp_annotations:
              summary: "No worker of default lives"
              description: "Tasks are accepted and nothing runs them. Start `manage.py dhara_worker`, or see why it ends."
  - name: a queue that falls behind, and one that is paused
    interval: 1m
    input_series:
      - {series: 'dhara_queue_oldest_ready_seconds{instance="site-1", backend="default", queue="email"}', values: "0+60x20"}
      - {series: 'dhara_queue_paused{instance="site-1", backend="default", queue="email"}', values: "0x20"}
      - {series: 'dhara_queue_oldest_ready_seconds{instance="site-1", backend="default", queue="held"}', values: "0+60x20"}
      - {series: 'dhara_queue_paused{instance="site-1", backend="default", queue="held"}', values: "1x20"}
    alert_rule_test:
      - {alertname: DharaQueueBehind, eval_time: 10m}
      - alertname: DharaQueueBehind
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, backend: default, queue: email}
            exp_annotations:
              summary: "Queue email is 12m 0s behind"
              description: "Its oldest ready task waits for that long. More workers, or --queues that serves it."
  - name: a schedule whose slot nobody takes
    interval: 1m
    input_series:
      - {series: 'dhara_schedule_late_seconds{instance="site-1", backend="default"}', values: "0+60x20"}
    alert_rule_test:
      - {alertname: DharaScheduleLate, eval_time: 7m}
      - alertname: DharaScheduleLate
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, backend: default}
            exp_annotations:
              summary: "A schedule of default is 8m 0s late"
              description: "No worker takes its slot. `manage.py dhara_doctor` names the schedule and the cause."
  - name: dead tasks of two workers add up
    interval: 1m
    input_series:
      - {series: 'dhara_worker_info{instance="w-1"}', values: "1x25"}
      - {series: 'dhara_worker_info{instance="w-2"}', values: "1x25"}
      - {series: 'dhara_tasks_dead_total{instance="w-1", backend="default", queue="q", function="f"}', values: "0x5 3x20"}
      - {series: 'dhara_tasks_dead_total{instance="w-2", backend="default", queue="q", function="f"}', values: "0x5 3x20"}
      - {series: 'dhara_tasks_dead_total{instance="w-2", backend="default", queue="q", function="g"}', values: "7x25"}
    promql_expr_test:
      - expr: count by (function) (ALERTS{alertname="DharaTasksDead"})
        eval_time: 10m
        exp_samples: [{labels: '{function="f"}', value: 1}]
  - name: the first death of a function in a queue that nobody knew, then quiet
    interval: 1m
    input_series:
      - {series: 'dhara_worker_info{instance="w-1"}', values: "1x60"}
      - {series: 'dhara_tasks_dead_total{instance="w-1", backend="default", queue="q", function="f"}', values: "_x19 1x40"}
    alert_rule_test:
      - {alertname: DharaTasksDead, eval_time: 18m}
      - alertname: DharaTasksDead
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, backend: default, queue: q, function: f}
            exp_annotations:
              summary: "f: 1 tasks died in 15 minutes"
              description: "They will not run again by themselves. The admin shows dead letters by error, and revives them."
      - {alertname: DharaTasksDead, eval_time: 40m}
  - name: a death and a rescue before a new worker is scraped first
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{instance="w-1"}', values: "_x19 1190x40"}
      - {series: 'dhara_tasks_dead_total{instance="w-1", backend="default", queue="q", function="f"}', values: "_x19 1x40"}
      - {series: 'dhara_tasks_rescued_total{instance="w-1", backend="default", queue="q"}', values: "_x19 1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="DharaTasksDead"}', value: 1}
          - {labels: '{alertname="DharaWorkersLost"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 40m}
  - name: Prometheus meets a worker that has counted for days
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{instance="w-1"}', values: "_x19 -900000x40"}
      - {series: 'dhara_worker_info{instance="w-1"}', values: "_x19 1x40"}
      - {series: 'dhara_tasks_dead_total{instance="w-1", backend="default", queue="q", function="f"}', values: "_x19 7x40"}
      - {series: 'dhara_tasks_rescued_total{instance="w-1", backend="default", queue="q"}', values: "_x19 7x40"}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 20m}
      - {expr: ALERTS, eval_time: 40m}
  - name: the first task that is taken back from a lost worker
    interval: 1m
    input_series:
      - {series: 'dhara_worker_info{instance="w-1"}', values: "1x60"}
      - {series: 'dhara_tasks_rescued_total{instance="w-1", backend="default", queue="q"}', values: "_x19 1x40"}
      - {series: 'dhara_tasks_rescued_total{instance="w-1", backend="other", queue="q"}', values: "0x19 1x40"}
    alert_rule_test:
      - {alertname: DharaWorkersLost, eval_time: 18m}
      - alertname: DharaWorkersLost
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, backend: default}
            exp_annotations:
              summary: "1 tasks were taken back from lost workers in 10 minutes"
              description: "A worker was killed, ran out of memory, or was cut off from the database."
          - exp_labels: {severity: warning, backend: other}
            exp_annotations:
              summary: "1 tasks were taken back from lost workers in 10 minutes"
              description: "A worker was killed, ran out of memory, or was cut off from the database."
      - {alertname: DharaWorkersLost, eval_time: 40m}
  - name: a function that fails nearly always, and one that fails now and then
    interval: 1m
    input_series:
      - {series: 'dhara_runs_failed_total{backend="default", queue="q", function="bad"}', values: "0+9x40"}
      - {series: 'dhara_tasks_completed_total{backend="default", queue="q", function="bad"}', values: "0+1x40"}
      - {series: 'dhara_runs_failed_total{backend="default", queue="q", function="good"}', values: "0+1x40"}
      - {series: 'dhara_tasks_completed_total{backend="default", queue="q", function="good"}', values: "0+99x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="DharaFunctionFails", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - labels: >-
              ALERTS{alertname="DharaFunctionFails", alertstate="firing", severity="warning",
              backend="default", queue="q", function="bad"}
            value: 1
  - name: a worker that hangs, and one without its database
    interval: 30s
    input_series:
      - {series: 'dhara_worker_silent_seconds{instance="w-1"}', values: "0.1x4 30+30x10"}
      - {series: 'dhara_worker_silent_seconds{instance="w-2"}', values: "0.1x14"}
      - {series: 'dhara_database_up{instance="w-1"}', values: "1x14"}
      - {series: 'dhara_database_up{instance="w-2"}', values: "1x3 0x11"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="DharaWorkerHangs", instance="w-1"}', value: 1}
          - {labels: '{alertname="DharaWorkerWithoutDatabase", instance="w-2"}', value: 1}
  - name: held tasks that wait for long
    interval: 1m
    input_series:
      - {series: 'dhara_line_oldest_seconds{instance="s", backend="default", function="slow"}', values: "0+60x80"}
      - {series: 'dhara_line_oldest_seconds{instance="s", backend="default", function="busy"}', values: "600x80"}
      - {series: 'dhara_limit_paused{instance="s", backend="default", limit="pdf"}', values: "1x80"}
      - {series: 'dhara_limit_paused{instance="s", backend="default", limit="api"}', values: "0x80"}
      - {series: 'dhara_function_paused{instance="s", backend="default", function="mail"}', values: "1x80"}
      - {series: 'dhara_tasks_behind_dead{instance="s", backend="default"}', values: "2x80"}
      - {series: 'dhara_breaker_open_seconds{instance="s", backend="default", limit="crm", error="E"}', values: "0+60x80"}
      - {series: 'dhara_breaker_open_seconds{instance="s", backend="default", limit="hook", per="id"}', values: "0+60x80"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="DharaLineBehind"}', value: 1}
          - {labels: '{alertname="DharaBreakerOpen"}', value: 1}
          - {labels: '{alertname="DharaPauseLasts"}', value: 2}
          - {labels: '{alertname="DharaFlowsHeldUp"}', value: 1}
  - name: a table that vacuum does not keep up with
    interval: 1m
    input_series:
      - {series: 'dhara_table_rows{instance="s", database="default", kind="dead"}', values: "900000x60"}
      - {series: 'dhara_table_rows{instance="s", database="default", kind="live"}', values: "1000000x60"}
      - {series: 'dhara_table_rows{instance="s", database="archive", kind="dead"}', values: "200000x60"}
      - {series: 'dhara_table_rows{instance="s", database="archive", kind="live"}', values: "9000000x60"}
    promql_expr_test:
      - expr: count by (database) (ALERTS{alertname="DharaTableBloated", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{database="default"}', value: 1}]
  - name: gauges that are above their limit from the first time they are told
    interval: 1m
    input_series:
      - {series: 'dhara_queue_paused{instance="s", backend="default", queue="held"}', values: "_x9 1x90"}
      - {series: 'dhara_worker_abandoned_threads{instance="w-1"}', values: "_x9 1x90"}
      - {series: 'dhara_worker_waiting_signals{instance="w-1"}', values: "_x9 1001x90"}
      - {series: 'dhara_oldest_snapshot_seconds{instance="s", database="default"}', values: "_x9 3601x90"}
      - {series: 'dhara_look_failed{instance="s", database="default", part="tables"}', values: "_x9 1x90"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 26m
        exp_samples:
          - {labels: '{alertname="DharaThreadsAbandoned"}', value: 1}
          - {labels: '{alertname="DharaReceiversSlow"}', value: 1}
          - {labels: '{alertname="DharaOldSnapshot"}', value: 1}
          - {labels: '{alertname="DharaMetricsIncomplete"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertname="DharaQueuePaused", alertstate="firing"})
        eval_time: 71m
        exp_samples: [{labels: '{alertname="DharaQueuePaused"}', value: 1}]
  - name: an open breaker alerts once for all pods, but once for each environment
    interval: 1m
    input_series:
      - {series: 'dhara_breaker_open_seconds{namespace="a", pod="web-1", backend="default", limit="crm"}', values: "600x3"}
      - {series: 'dhara_breaker_open_seconds{namespace="a", pod="web-2", backend="default", limit="crm"}', values: "600x3"}
      - {series: 'dhara_breaker_open_seconds{namespace="b", pod="web-3", backend="default", limit="crm"}', values: "600x3"}
    promql_expr_test:
      - expr: count by (namespace) (ALERTS{alertname="DharaBreakerOpen"})
        eval_time: 2m
        exp_samples: [{labels: '{namespace="a"}', value: 1}, {labels: '{namespace="b"}', value: 1}]
  - name: the workers of one environment do not hide that another has none
    interval: 1m
    input_series:
      - {series: 'dhara_workers{env="production", backend="default", status="alive"}', values: "0x5"}
      - {series: 'dhara_workers{env="staging", backend="default", status="alive"}', values: "1x5"}
    promql_expr_test:
      - expr: count by (env) (ALERTS{alertname="DharaNoWorker"})
        eval_time: 4m
        exp_samples: [{labels: '{env="production"}', value: 1}]
  - name: tasks that keep failing, and an unhealthy worker
    interval: 1m
    input_series:
      - {series: 'dhara_tasks_failing{pod="web-1", backend="default", function="shop.ship"}', values: "3x10"}
      - {series: 'dhara_worker_healthy{instance="w-1"}', values: "1x4 0x6"}
    alert_rule_test:
      - {alertname: DharaWorkerUnhealthy, eval_time: 6m}
      - alertname: DharaWorkerUnhealthy
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, instance: w-1}
            exp_annotations:
              summary: "A worker on w-1 is unhealthy"
              description: "It claims no tasks. Its log and its page in the admin give the reason."
      - alertname: DharaTasksKeepFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, backend: default, function: shop.ship}
            exp_annotations:
              summary: "3 tasks of shop.ship keep failing"
              description: "They are retried until their attempts are used up. The admin's overview names the error."
