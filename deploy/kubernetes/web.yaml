# The probes of a site that has path("dhara/", include("django_dhara.probes")). What is left out here is yours.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-web
  labels: {app.kubernetes.io/name: shop, app.kubernetes.io/component: web}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: shop, app.kubernetes.io/component: web}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shop, app.kubernetes.io/component: web}
    spec:
      terminationGracePeriodSeconds: 40
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: web
          image: registry.example.com/shop:2026-11-30
          args: ["gunicorn", "shop.wsgi", "--bind", "0.0.0.0:8000"]
          ports:
            - {name: http, containerPort: 8000}
          envFrom:
            - secretRef: {name: shop}
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # gunicorn does not start without a temporary folder.
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
          # DHARA = {"OBSERVE_NETWORKS": "10.0.0.0/8"} lets the kubelet see readyz; the Host header is one of ALLOWED_HOSTS.
          readinessProbe:
            httpGet: {path: /dhara/readyz, port: http, httpHeaders: [{name: Host, value: shop.example.com}]}
            periodSeconds: 10
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /dhara/livez, port: http, httpHeaders: [{name: Host, value: shop.example.com}]}
            periodSeconds: 15
            timeoutSeconds: 5
            failureThreshold: 4
      volumes:
        - {name: tmp, emptyDir: {}}
