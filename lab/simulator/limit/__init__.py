"""The queue's concurrency limit in a closed loop with workers, beside the configured limit held fixed."""
