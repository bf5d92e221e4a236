apiVersion: v2
name: trimtab
description: Load balancer and autoscaling controller for AI model servers
type: application
version: 0.13.0
appVersion: 0.13.0
