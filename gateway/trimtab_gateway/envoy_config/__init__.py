"""Optional features, each of which edits the shipped `envoy.yaml`. `serve` and `gateway --envoy-dir` apply them."""
