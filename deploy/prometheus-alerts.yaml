# Alert rules for Prometheus. The synchronizer exports its findings; docs/reference/runbook.md has an entry for each kind.
groups:
  - name: anabranch
    rules:
      - alert: AnabranchNobodyLeads
        expr: absent(anabranch_leader) or max(anabranch_leader) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: no synchronizer leads the run; workers keep training, but nothing is merged
      - alert: AnabranchNeedsSomebody
        expr: anabranch_finding{tone="bad"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.kind }}: the status page of {{ $labels.instance }} shows the remedy"
      - alert: AnabranchIsNotAsItShouldBe
        expr: anabranch_finding{tone="warn"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.kind }}: the status page of {{ $labels.instance }} shows the remedy"
      - alert: AnabranchCheckpointIsOld
        # An unchanged model is not saved again, so a run that merges nothing needs no new checkpoint.
        expr: >-
          time() - anabranch_checkpoint_timestamp_seconds > 3600 and anabranch_leader == 1
          and increase(anabranch_tokens_merged_total[1h]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: the last checkpoint is {{ $value | humanizeDuration }} old
      - alert: AnabranchSynchronizerIsBusy
        expr: histogram_quantile(0.99, rate(anabranch_loop_lag_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: the synchronizer's event loop lags by half a second; give its machine more CPU
