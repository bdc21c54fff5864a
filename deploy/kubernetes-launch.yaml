# A host, and four workers that share a training script. An evicted pod is replaced, and joins again.
#
#   kubectl create namespace anabranch
#   kubectl -n anabranch create secret generic anabranch --from-literal=password=$(openssl rand -hex 24)
#   kubectl -n anabranch apply -f deploy/kubernetes-launch.yaml
#   kubectl -n anabranch port-forward anabranch-host-0 8765    # then open http://127.0.0.1:8765/
#   kubectl -n anabranch exec anabranch-host-0 -- anabranch export runs/run runs/weights
#
# Build both images from the Dockerfile (--target orchestrator, --target worker), add your script to the second, and put
# their names and your command in below. A pod's files end with it, so write to a volume, or use the export. For another
# experiment, delete the Job and apply the file again. Connections within the cluster are not encrypted.
apiVersion: v1
kind: Service
metadata:
  name: anabranch-host
spec:
  selector: {app: anabranch-host}
  ports:
    - port: 6379
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: anabranch-host
spec:
  serviceName: anabranch-host
  selector:
    matchLabels: {app: anabranch-host}
  template:
    metadata:
      labels: {app: anabranch-host}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      terminationGracePeriodSeconds: 120 # merges finish, and a checkpoint is written (--drain-s)
      containers:
        - name: host
          image: anabranch-orchestrator
          # `up` takes its password from the run directory. Its standard output has the join command, and so that password.
          command:
            - sh
            - -c
            - mkdir -p -m 700 runs/run && printenv ANABRANCH_PASSWORD >runs/run/password && exec anabranch "$@" >/dev/null
            - anabranch
          args: [up, --stay, --host=0.0.0.0, --port=6379, --no-tls, --payloads=none, --page-port=8765, --drain-s=90]
          env:
            - name: ANABRANCH_PASSWORD
              valueFrom:
                secretKeyRef: {name: anabranch, key: password}
          ports:
            - containerPort: 6379
          resources:
            requests: {cpu: "1", memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: runs, mountPath: /home/anabranch/runs}
            - {name: scratch, mountPath: /tmp}
            - {name: scratch, mountPath: /home/anabranch/.cache}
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
apiVersion: batch/v1
kind: Job
metadata:
  name: anabranch-launch
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimit: 8
  podFailurePolicy:
    rules:
      - action: Ignore # an eviction does not count as a failure of the script
        onPodConditions:
          - {type: DisruptionTarget}
  template:
    metadata:
      labels: {app: anabranch-worker}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      terminationGracePeriodSeconds: 25 # the shortest preemption notice is 30 s
      containers:
        - name: worker
          image: anabranch-worker
          args: [launch, --name, pod-$(INDEX), --group, $(JOB), --, python, train.py, --output, .cache/output]
          env:
            - name: INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
            - name: JOB
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}
            - name: ANABRANCH_PASSWORD
              valueFrom:
                secretKeyRef: {name: anabranch, key: password}
            - name: ANABRANCH_URL
              value: redis://:$(ANABRANCH_PASSWORD)@anabranch-host:6379/0?run=run
          resources:
            requests: {cpu: "1", memory: 4Gi}
            limits: {nvidia.com/gpu: 1}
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
