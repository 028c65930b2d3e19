# Each alert has a test case in which it fires and a test case in which it does not. tests/features/observability checks this.
rule_files: [../rules/slo.yml]
evaluation_interval: 2m

tests:
  - name: one request in twenty fails for an hour and a half
    interval: 1m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0+5700x120
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="500"}
        values: 0+300x120
    promql_expr_test:
      - expr: ALERTS{alertname="MosecErrorBudgetBurnsFast", alertstate="firing"}
        eval_time: 90m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecErrorBudgetBurnsFast", alertstate="firing", severity="critical", pipeline="ocr"}'
            value: 1
  - name: a pipeline that failed is deleted
    interval: 1m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="500"}
        values: 0+300x10 stale
    promql_expr_test:
      - expr: ALERTS{alertname=~"MosecErrorBudget.*", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: one request in a hundred times out for eight hours
    interval: 1m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0+5940x500
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="408"}
        values: 0+60x500
    promql_expr_test:
      - expr: ALERTS{alertname="MosecErrorBudgetBurnsFast", alertstate="firing"}
        eval_time: 8h
        exp_samples:
          - labels: 'ALERTS{alertname="MosecErrorBudgetBurnsFast", alertstate="firing", severity="critical", pipeline="ocr"}'
            value: 1
  - name: one request in two thousand fails, and clients use wrong paths or disconnect
    interval: 1m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0+4000x120
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="500"}
        values: 0+2x120
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="404"}
        values: 0+1000x120
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="499"}
        values: 0+1000x120
    promql_expr_test:
      - expr: ALERTS{alertname="MosecErrorBudgetBurnsFast", alertstate="firing"}
        eval_time: 90m
        exp_samples: []
  - name: one request in twenty failed until forty minutes ago
    interval: 1m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0+5700x80 456000+6000x45
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="500"}
        values: 0+300x80 24000x45
    promql_expr_test:
      - expr: ALERTS{alertname="MosecErrorBudgetBurnsFast", alertstate="firing"}
        eval_time: 122m
        exp_samples: []
  - name: a pipeline with very few requests has one failure
    interval: 1m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0x30 1x90
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="500"}
        values: 0x80 1x40
    promql_expr_test:
      - expr: ALERTS{alertname="MosecErrorBudgetBurnsFast", alertstate="firing"}
        eval_time: 83m
        exp_samples: []
  - name: a pipeline that started twelve minutes ago has two failures
    interval: 1m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: _x80 0+1x20
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="500"}
        values: _x80 0x8 1 2x20
    promql_expr_test:
      - expr: mosec:gateway_error_budget:burn_rate1h > bool 14.4 and mosec:gateway_error_budget:burn_rate5m > 14.4
        eval_time: 92m
        exp_samples:
          - labels: '{pipeline="ocr"}'
            value: 1
      - expr: ALERTS{alertname="MosecErrorBudgetBurnsFast"}
        eval_time: 92m
        exp_samples: []
  - name: a pipeline that started twelve minutes ago fails half of its requests
    interval: 1m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: _x80 0+60x20
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="500"}
        values: _x80 0+60x20
    promql_expr_test:
      - expr: ALERTS{alertname="MosecErrorBudgetBurnsFast", alertstate="firing"}
        eval_time: 92m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecErrorBudgetBurnsFast", alertstate="firing", severity="critical", pipeline="ocr"}'
            value: 1
  - name: one request in two hundred fails for a day
    interval: 2m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0+11940x1000
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="503"}
        values: 0+60x1000
    promql_expr_test:
      - expr: ALERTS{alertname="MosecErrorBudgetBurns", alertstate="firing"}
        eval_time: 30h
        exp_samples:
          - labels: 'ALERTS{alertname="MosecErrorBudgetBurns", alertstate="firing", severity="warning", pipeline="ocr"}'
            value: 1
  - name: one request in five hundred is rejected for three days
    interval: 2m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0+11976x2500
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="429"}
        values: 0+24x2500
    promql_expr_test:
      - expr: ALERTS{alertname="MosecErrorBudgetBurns", alertstate="firing"}
        eval_time: 80h
        exp_samples:
          - labels: 'ALERTS{alertname="MosecErrorBudgetBurns", alertstate="firing", severity="warning", pipeline="ocr"}'
            value: 1
  - name: one request in two thousand fails
    interval: 2m
    input_series:
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0+11994x2500
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="500"}
        values: 0+6x2500
    promql_expr_test:
      - expr: ALERTS{alertname="MosecErrorBudgetBurns", alertstate="firing"}
        eval_time: 80h
        exp_samples: []
