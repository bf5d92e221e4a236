#!/bin/sh
# In rootless mode, runc tolerates read-only cgroups.
exec runc --rootless=true "$@"
