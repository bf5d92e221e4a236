"""Count the cost of each kind of request, and rewrite `recorded.json`."""

import json

from lab.counts.in_envoy import count_in_envoy
from lab.counts.in_picker import count_in_picker
from lab.counts.record import RECORD
from lab.counts.workloads import WORKLOADS

if __name__ == "__main__":
    counts = {name: count_in_picker(each) | count_in_envoy(each) for name, each in WORKLOADS.items()}
    RECORD.write_text(json.dumps(counts, indent=2) + "\n", encoding="utf-8")
