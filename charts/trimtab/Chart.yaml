apiVersion: v2
name: trimtab
description: Load balancer and autoscaling controller for AI model servers
type: application
version: 0.12.0
appVersion: 0.12.0
