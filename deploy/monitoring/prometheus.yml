# Scrapes one group. For more groups, add an entry to static_configs for each.
global:
  scrape_interval: 10s
  evaluation_interval: 10s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: quorate
    # The file may hold the viewer-token instead, which can change nothing.
    authorization: { credentials_file: admin-token }
    # With tls-admin:
    # scheme: https
    # tls_config: { ca_file: ca.crt }
    static_configs:
      - targets: ["db1:8001", "db2:8001", "db3:8001"]
        labels: { group: main }
