# KEDA asks Prometheus, which scrapes /metrics of the site: for how many seconds has the oldest ready task waited?
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: shop-worker
spec:
  scaleTargetRef: {name: shop-worker}
  pollingInterval: 15
  cooldownPeriod: 300
  minReplicaCount: 1
  maxReplicaCount: 10
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleDown:
          stabilizationWindowSeconds: 300
          policies: [{type: Pods, value: 1, periodSeconds: 60}]
        scaleUp:
          policies: [{type: Pods, value: 2, periodSeconds: 30}]
  triggers:
    - type: prometheus
      metricType: Value
      metadata:
        serverAddress: http://prometheus.monitoring.svc:9090
        # Each site that is scraped says the same of the database: max, not sum. Where nothing waits it says nothing of
        # it, and that is 0; where nobody is scraped there is no answer, and KEDA leaves the pods as they are.
        # Tasks with limits count only while all workers are full. Otherwise they wait for their limit.
        query: |
          max((dhara_queue_oldest_ready_seconds{backend="default"} unless dhara_queue_paused == 1)
              or (dhara_line_oldest_seconds{backend="default"}
                  and on (backend) (dhara_slots{status="busy"} >= ignoring (status) dhara_slots{status="all"})))
            or 0 * max(dhara_workers{backend="default"})
        threshold: "10"
        activationThreshold: "1"
        ignoreNullValues: "false"
