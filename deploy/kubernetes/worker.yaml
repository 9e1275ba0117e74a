apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-worker
  labels: {app.kubernetes.io/name: shop, app.kubernetes.io/component: worker}
spec:
  # No `replicas`: each deploy would undo the scaling of KEDA. Without KEDA, use `kubectl scale`.
  selector:
    matchLabels: {app.kubernetes.io/name: shop, app.kubernetes.io/component: worker}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shop, app.kubernetes.io/component: worker}
    spec:
      # More than DRAIN_SECONDS (25) and 4 s for its last words; after it the pod is killed.
      terminationGracePeriodSeconds: 40
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: registry.example.com/shop:2026-11-30
          # The image's entrypoint is an init; without one: shareProcessNamespace: true in the pod.
          args: ["python", "manage.py", "dhara_worker", "--no-reload"]
          env:
            - name: DHARA_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: DHARA_HEARTBEAT_FILE
              value: /run/dhara/heartbeat
          envFrom:
            - secretRef: {name: shop}
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            # No limit of CPU: a throttled control loop renews its leases late.
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: heartbeat, mountPath: /run/dhara}
            - {name: tmp, mountPath: /tmp}
          # Until the migrations are applied, by the Job; about a second of CPU each time.
          startupProbe:
            exec: {command: ["python", "manage.py", "dhara_migrate", "--check", "--allow-newer"]}
            periodSeconds: 10
            timeoutSeconds: 20
            failureThreshold: 60
          # Stops a rollout whose workers are unhealthy, or have another environment's name.
          readinessProbe:
            exec: {command: ["grep", "-qv", "unhealthy", "/run/dhara/heartbeat"]}
            initialDelaySeconds: 10
            periodSeconds: 15
            timeoutSeconds: 5
          # The control loop turns. It does not ask the database: a database that is away is no reason to restart.
          livenessProbe:
            exec: {command: ["sh", "-c", "find /run/dhara/heartbeat -newermt '-60 seconds' | grep -q ."]}
            periodSeconds: 15
            timeoutSeconds: 5
            failureThreshold: 2
      volumes:
        - {name: heartbeat, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
        - {name: tmp, emptyDir: {}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop-worker
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: shop, app.kubernetes.io/component: worker}
