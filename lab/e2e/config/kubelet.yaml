apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { x509: { clientCAFile: "$pki/ca.crt" }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
clusterDNS: ["$node_ip"]
clusterDomain: cluster.local
resolvConf: ""
syncFrequency: 5s # an edited ConfigMap reaches its pods within seconds instead of a minute
volumePluginDir: /var/lib/kubelet/volume-plugins
# The node must leave the host's cgroups alone, and ignore the state of its memory and disks.
cgroupsPerQOS: false
enforceNodeAllocatable: []
featureGates: { KubeletInUserNamespace: true }
failSwapOn: false
evictionHard: { memory.available: "0%" }
imageGCHighThresholdPercent: 100
