# Eight workers on spot nodes, for as long as the run of kubernetes.yaml lasts: `anabranch stop` completes the job.
#
#   kubectl -n anabranch apply -f deploy/kubernetes-job.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: anabranch-spot
spec:
  completionMode: Indexed
  completions: 8
  parallelism: 8
  backoffLimit: 100
  podFailurePolicy:
    rules:
      - action: Ignore # an evicted pod is always replaced, under the same worker name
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
          # A preempted worker exits with status 0, which would mark its index as complete. Exit with 1 so that the
          # pod is replaced.
          command:
            - sh
            - -c
            - |
              trap 'asked=1; kill -TERM $!' TERM
              anabranch "$@" & wait $!; status=$?
              if [ "$asked" ]; then wait $!; status=1; fi
              exit $status
            - anabranch
          args: [worker, --name, spot-$(INDEX), --metrics-host, 0.0.0.0, --metrics-port, "9100"]
          env:
            - name: INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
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
