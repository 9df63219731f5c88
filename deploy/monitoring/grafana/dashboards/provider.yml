# Loads the JSON files of this directory. Their queries need the recording rules of ../../prometheus/rules.yml.
apiVersion: 1
providers:
  - name: quorate
    type: file
    options: { path: /etc/grafana/provisioning/dashboards }
