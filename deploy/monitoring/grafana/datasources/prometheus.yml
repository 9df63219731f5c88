apiVersion: 1
datasources:
  - name: Prometheus
    uid: prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    # The boards name no data source, so they use the default one.
    isDefault: true
    # The scrape interval, from which Grafana computes $__rate_interval.
    jsonData: { timeInterval: 5s }
