# Scraping and alerts for the Prometheus operator. It uses a PodMonitor so that standby replicas are scraped too.
# In an overlay: `components: [../../components/monitoring]`. Label these objects to match your Prometheus' selectors.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - podmonitor.yaml
  - prometheusrule.yaml
