apiVersion: v2
name: trimtab
description: Load balancer and autoscaling controller for AI model servers
type: application
version: 0.14.0
appVersion: 0.14.0
