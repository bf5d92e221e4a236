"""Small parts that every layer uses: tasks, timers, signals and child processes."""
