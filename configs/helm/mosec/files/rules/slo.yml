# Service level objective: 99.9 % of each pipeline's requests within 30 days succeed or fail because of the client.
#
# Responses with 5xx, 408 (timeout) and 429 (queue full) are failures. Other 4xx responses and cancelled requests (499)
# count as successful.
#
# A burn rate of 1 uses up the error budget of 0.1 % in exactly 30 days. Windows and factors come from Google's "The
# Site Reliability Workbook", chapter 5, "Multiwindow, Multi-Burn-Rate Alerts". The long window shows that the problem
# is significant, and the short window shows that the problem still exists.
groups:
  - name: mosec-slo
    rules:
      # The other rules use this value.
      - record: mosec:slo_objective:ratio
        expr: vector(0.999)

      - record: mosec:gateway_requests:rate5m
        expr: sum by (pipeline) (rate(mosec_gateway_requests_total[5m]))
      # Use 0 for pipelines without failures, because their gateways have no metric for them yet.
      - record: mosec:gateway_failed_requests:rate5m
        expr: |
          sum by (pipeline) (rate(mosec_gateway_requests_total{code=~"5..|408|429"}[5m]))
            or 0 * mosec:gateway_requests:rate5m

      # Longer windows average both rates before dividing them. This gives each request the same weight and reads few
      # time series.
      - record: mosec:gateway_error_budget:burn_rate5m
        expr: |
          mosec:gateway_failed_requests:rate5m / (mosec:gateway_requests:rate5m > 0)
            / (1 - scalar(mosec:slo_objective:ratio))
      - record: mosec:gateway_error_budget:burn_rate30m
        expr: |
          avg_over_time(mosec:gateway_failed_requests:rate5m[30m]) / (avg_over_time(mosec:gateway_requests:rate5m[30m]) > 0)
            / (1 - scalar(mosec:slo_objective:ratio))
      - record: mosec:gateway_error_budget:burn_rate1h
        expr: |
          avg_over_time(mosec:gateway_failed_requests:rate5m[1h]) / (avg_over_time(mosec:gateway_requests:rate5m[1h]) > 0)
            / (1 - scalar(mosec:slo_objective:ratio))
      - record: mosec:gateway_error_budget:burn_rate2h
        expr: |
          avg_over_time(mosec:gateway_failed_requests:rate5m[2h]) / (avg_over_time(mosec:gateway_requests:rate5m[2h]) > 0)
            / (1 - scalar(mosec:slo_objective:ratio))
      - record: mosec:gateway_error_budget:burn_rate6h
        expr: |
          avg_over_time(mosec:gateway_failed_requests:rate5m[6h]) / (avg_over_time(mosec:gateway_requests:rate5m[6h]) > 0)
            / (1 - scalar(mosec:slo_objective:ratio))
      - record: mosec:gateway_error_budget:burn_rate1d
        expr: |
          avg_over_time(mosec:gateway_failed_requests:rate5m[1d]) / (avg_over_time(mosec:gateway_requests:rate5m[1d]) > 0)
            / (1 - scalar(mosec:slo_objective:ratio))
      - record: mosec:gateway_error_budget:burn_rate3d
        expr: |
          avg_over_time(mosec:gateway_failed_requests:rate5m[3d]) / (avg_over_time(mosec:gateway_requests:rate5m[3d]) > 0)
            / (1 - scalar(mosec:slo_objective:ratio))

      # Require five failures in the long window, because one failure is a large share of few requests. Count them
      # instead of using the average rate, which ignores the time before a new pipeline had requests. The last
      # condition ends the alert when the pipeline is deleted.
      - alert: MosecErrorBudgetBurnsFast
        expr: |
          (
            mosec:gateway_error_budget:burn_rate1h > 14.4 and mosec:gateway_error_budget:burn_rate5m > 14.4
              and sum by (pipeline) (increase(mosec_gateway_requests_total{code=~"5..|408|429"}[1h])) >= 5
              and group by (pipeline) (mosec_gateway_requests_total)
          ) or (
            mosec:gateway_error_budget:burn_rate6h > 6 and mosec:gateway_error_budget:burn_rate30m > 6
              and sum by (pipeline) (increase(mosec_gateway_requests_total{code=~"5..|408|429"}[6h])) >= 5
              and group by (pipeline) (mosec_gateway_requests_total)
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Pipeline {{ $labels.pipeline }} fails requests
          description: >-
            {{ $labels.pipeline }} uses up its error budget {{ $value | printf "%.0f" }} times as fast as allowed: 2 % of the monthly budget within
            an hour, or 5 % within six hours.
          action: >-
            Check "Failed requests by revision" and "Requests by code" on the pipeline dashboard. If only one revision fails, run `mosectl
            rollback {{ $labels.pipeline }}`. For 500, run `mosectl logs {{ $labels.pipeline }}`. For 429 or 408, add replicas. For 503, run
            `mosectl describe {{ $labels.pipeline }}` to see which replicas are missing.
      - alert: MosecErrorBudgetBurns
        expr: |
          (
            mosec:gateway_error_budget:burn_rate1d > 3 and mosec:gateway_error_budget:burn_rate2h > 3
              and sum by (pipeline) (increase(mosec_gateway_requests_total{code=~"5..|408|429"}[1d])) >= 5
              and group by (pipeline) (mosec_gateway_requests_total)
          ) or (
            mosec:gateway_error_budget:burn_rate3d > 1 and mosec:gateway_error_budget:burn_rate6h > 1
              and sum by (pipeline) (increase(mosec_gateway_requests_total{code=~"5..|408|429"}[3d])) >= 5
              and group by (pipeline) (mosec_gateway_requests_total)
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Pipeline {{ $labels.pipeline }} will miss its objective
          description: >-
            {{ $labels.pipeline }} has used up its error budget {{ $value | printf "%.1f" }} times as fast as allowed for one to three days.
          action: >-
            Check "Requests by code" on the pipeline dashboard over three days. Look for a deploy, a load change or a node that caused the failures.
