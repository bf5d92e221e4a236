"""Enqueue a task for each line of JSON on standard input, and confirm it with an empty line. usage: APP"""

import json
import sys
from importlib import import_module

if __name__ == "__main__":
    app = import_module(f"{sys.argv[1]}_app")
    for line in sys.stdin:
        app.submit(**json.loads(line))
        sys.stdout.write("\n")
        sys.stdout.flush()
