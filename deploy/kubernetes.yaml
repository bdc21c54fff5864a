# A run in a Kubernetes cluster: Redis, the synchronizer with its status page, and any number of workers.
#
#   kubectl create namespace anabranch
#   kubectl -n anabranch create secret generic anabranch --from-literal=password=$(openssl rand -hex 24)
#   kubectl -n anabranch apply -f deploy/kubernetes.yaml
#   kubectl -n anabranch port-forward service/anabranch 8765    # then open http://127.0.0.1:8765/
#
# Build both images from the Dockerfile (--target orchestrator, --target worker) and put their names in below.
# Workers can be evicted and scaled at any time. kubernetes-job.yaml adds workers that exit when the run stops.
apiVersion: v1
kind: Service
metadata:
  name: anabranch-redis
spec:
  selector: {app: anabranch-redis}
  ports:
    - port: 6379
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: anabranch-redis
spec:
  serviceName: anabranch-redis
  selector:
    matchLabels: {app: anabranch-redis}
  template:
    metadata:
      labels: {app: anabranch-redis}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: redis
          image: redis:7.4
          command: [redis-server]
          args:
            - --appendonly
            - "yes"
            - --appendfsync
            - everysec
            - --auto-aof-rewrite-min-size # avoids frequent rewrites; the file reaches this size for any model
            - 2gb
            - --save
            - ""
            - --maxmemory-policy
            - noeviction
            - --requirepass
            - $(ANABRANCH_PASSWORD)
          env:
            - name: ANABRANCH_PASSWORD
              valueFrom:
                secretKeyRef: {name: anabranch, key: password}
          ports:
            - containerPort: 6379
          # No liveness probe: Redis does not answer while it loads a large run, and must not be restarted then.
          readinessProbe:
            exec:
              command: [sh, -c, 'REDISCLI_AUTH="$ANABRANCH_PASSWORD" redis-cli ping | grep -q PONG']
            timeoutSeconds: 3
          resources:
            requests: {cpu: "1", memory: 2Gi} # `anabranch doctor URL --parameters 7B --workers 16` estimates this
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: anabranch
spec:
  selector: {app: anabranch}
  ports:
    - port: 8765
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: anabranch
spec:
  serviceName: anabranch
  selector:
    matchLabels: {app: anabranch}
  template:
    metadata:
      labels: {app: anabranch}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      terminationGracePeriodSeconds: 120 # merges finish, and a checkpoint is written (--drain-s)
      containers:
        - name: synchronizer
          image: anabranch-orchestrator
          # Use a subfolder: a run directory needs mode 0700, and this user does not own the volume's root.
          args:
            - synchronizer
            - --dir=/home/anabranch/runs/kubernetes
            - --page-host=0.0.0.0
            - --page-port=8765
            - --drain-s=90
          env:
            - name: ANABRANCH_PASSWORD
              valueFrom:
                secretKeyRef: {name: anabranch, key: password}
            - name: ANABRANCH_URL
              value: redis://:$(ANABRANCH_PASSWORD)@anabranch-redis:6379/0?run=kubernetes
          ports:
            - containerPort: 8765
          # No liveness probe: /healthz fails while Redis does not answer, and a restart would not fix that.
          readinessProbe:
            httpGet: {path: /healthz, port: 8765}
            timeoutSeconds: 3
          resources:
            requests: {cpu: "1", memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: runs, mountPath: /home/anabranch/runs}
            - {name: scratch, mountPath: /tmp}
      volumes:
        - name: scratch
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: runs
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: anabranch-worker
spec:
  replicas: 3
  selector:
    matchLabels: {app: anabranch-worker}
  template:
    metadata:
      labels: {app: anabranch-worker}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      terminationGracePeriodSeconds: 30 # time to finish the step and send the last updates (--drain-s, 10 s)
      containers:
        - name: worker
          image: anabranch-worker
          args: [worker, --name, $(POD), --metrics-host, 0.0.0.0, --metrics-port, "9100"]
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: ANABRANCH_PASSWORD
              valueFrom:
                secretKeyRef: {name: anabranch, key: password}
            - name: ANABRANCH_URL
              value: redis://:$(ANABRANCH_PASSWORD)@anabranch-redis:6379/0?run=kubernetes
          ports:
            - containerPort: 9100
          readinessProbe: # ready once the worker has joined the run
            httpGet: {path: /metrics, port: 9100}
          resources:
            requests: {cpu: "1", memory: 4Gi}
            # limits: {nvidia.com/gpu: 1}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: scratch, mountPath: /tmp}
            - {name: scratch, mountPath: /home/anabranch/.cache}
      volumes:
        - name: scratch
          emptyDir: {}
